//! `ares ssh-config`: prints the OpenSSH options that make jobs reachable as hosts.

use std::process::{ExitCode, Stdio};

use job_runtime::own_binary;

use super::key;
use crate::connect::{client, runtime, shown_user};
use crate::exit::{FAILURE, Failure, Outcome};
use crate::global::Global;
use crate::output;
use crate::selectors::JobRef;

pub(super) const DOMAIN: &str = "ares";
/// Copied into the `ProxyCommand`, because an editor starts ssh without the shell's variables. None is a secret.
const VARIABLES: [&str; 3] = ["ARES_CA", "ARES_TOKEN_FILE", "XDG_CONFIG_HOME"];

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Log in with the account of this running job, where jobs do not run under your user name
    #[arg(value_name = "JOB")]
    job: Option<JobRef>,
    /// The last part of the host names; choose one for each cluster
    #[arg(long, default_value = DOMAIN, value_name = "NAME")]
    domain: String,
}

pub const AFTER_HELP: &str = "\
EXAMPLES:
  ares ssh-config >>~/.ssh/config  # once
  ssh 17.ares                      # job 17; 17.1.ares is its rank 1, last.ares your newest job
  rsync -a data 17.ares:           # into the job's working directory";

pub fn run(Args { job, domain }: Args, global: Global) -> Outcome {
    if domain.is_empty() || !domain.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-')) {
        return Err(Failure::usage(format!(
            "--domain {domain:?} must consist of lower-case letters, digits and hyphens"
        )));
    }
    let client = client(&global)?;
    let account = match job {
        Some(job) => job_account(&global, job, 0)?,
        None => runtime()?.block_on(shown_user(&client))?,
    };
    // The file may lack a final newline. Editors list only hosts without a wildcard.
    output::data_line(format!("\nHost last.{domain} *.{domain}\n  {}", options(&global, &account)?.join("\n  ")));
    Ok(ExitCode::SUCCESS)
}

/// Lines for ssh_config(5).
pub(super) fn options(global: &Global, account: &str) -> Result<Vec<String>, Failure> {
    // The name comes from a node, and ssh may expand it in the user's `Match exec` commands.
    let is_plain = |c: char| c.is_alphanumeric() || "._-@".contains(c);
    if account.is_empty() || account.starts_with('-') || !account.chars().all(is_plain) {
        return Err(Failure::new(FAILURE, format!("cannot use {account:?} as an SSH user name")));
    }
    let mut words = vec!["env".to_owned()];
    words.extend(VARIABLES.iter().filter_map(|name| Some(format!("{name}={}", std::env::var(name).ok()?))));
    words.push(own_binary::installed_path()?.display().to_string());
    words.push("ssh-proxy".to_owned());
    words.extend(cluster_flags(global));
    let proxy = shlex::try_join(words.iter().map(String::as_str)).map_err(|error| Failure::usage(error.to_string()))?;
    let key = key::private_key()?.display().to_string().replace('\\', "\\\\").replace('"', "\\\"");
    let mut options = vec![
        format!("User {account}"),
        format!("ProxyCommand {} '%h'", escape(&proxy)?),
        format!("IdentityFile \"{}\"", escape(&key)?),
    ];
    // Each connection has a new host key; it is the proxy that authenticates the node. A shared connection to
    // `last.ares` would lead to an earlier job.
    let fixed = [
        "IdentitiesOnly yes",
        "StrictHostKeyChecking no",
        "UserKnownHostsFile /dev/null",
        "ControlPath none",
        "LogLevel ERROR",
    ];
    options.extend(fixed.map(str::to_owned));
    Ok(options)
}

fn escape(value: &str) -> Result<String, Failure> {
    if value.contains(char::is_control) {
        return Err(Failure::usage(format!("{value:?} has a control character, which an SSH option cannot hold")));
    }
    Ok(value.replace('%', "%%"))
}

/// The flags that direct another `ares` process to the same cluster.
fn cluster_flags(global: &Global) -> impl Iterator<Item = String> {
    let timeout = global.timeout.map(|seconds| seconds.to_string()).unwrap_or_default();
    let flags =
        [("--server", global.server.join(",")), ("--cluster-id", global.cluster_id.clone()), ("--timeout", timeout)];
    flags.into_iter().filter(|(_, value)| !value.is_empty()).flat_map(|(flag, value)| [flag.to_owned(), value])
}

/// The account that a job runs as, which only its node knows.
pub(super) fn job_account(global: &Global, job: JobRef, rank: u32) -> Result<String, Failure> {
    let mut exec = own_binary::command();
    exec.args(["exec", &job.to_string(), "--rank", &rank.to_string()]).args(cluster_flags(global));
    let output = exec.args(["--", "/bin/sh", "-c", "command -p id -un"]).stdin(Stdio::null()).output()?;
    if !output.status.success() {
        let code = output.status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILURE);
        return Err(Failure::new(code, String::from_utf8_lossy(&output.stderr).trim().trim_start_matches("ares: ")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
