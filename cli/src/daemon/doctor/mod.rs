//! `ares doctor`: checks this node and prints a fix for each problem. It changes nothing.

mod backups;
mod bundle;
mod cluster;
mod gpus;
mod job_account;
mod network;
mod redact;
mod system;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use client::connect::local_replica::{data_dir, list_setting, setting};
use client::connect::runtime;
use client::exit::{FAILURE, Failure, Outcome};
use client::global::Global;
use client::output::{self, Format};
use gpu_agent::agent::containers::{self, EngineStatus, subprocess};
use job_runtime::atomic_file::PRIVATE_MODE;
use serde::Serialize;
use serde_json::json;

use super::lifecycle::Service;
use job_account::Account;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Run it with sudo to include the agent's files. The exit code is 1 if a check fails; warnings do not count. With --bundle \
it is 0 once the file is written.")]
pub struct Args {
    /// The agent's directory [default: dir in /etc/ares/agent.toml]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Also write a new text file for a bug report: these checks, the settings, the daemons' logs and the cluster's state.
    /// It has names and addresses, but no tokens, keys, variables or output of jobs
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

/// The result of one check.
#[derive(Debug, Serialize)]
struct Finding {
    status: Status,
    detail: String,
    fix: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Ok,
    Skipped,
    Warning,
    Failed,
}

impl Finding {
    fn ok(detail: impl Into<String>) -> Self {
        Self { status: Status::Ok, detail: detail.into(), fix: None }
    }

    fn skipped(detail: impl Into<String>) -> Self {
        Self { status: Status::Skipped, ..Self::ok(detail) }
    }

    fn warning(detail: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { status: Status::Warning, detail: detail.into(), fix: Some(fix.into()) }
    }

    /// A warning that lists the problems and their fixes, or `ok` if there are none.
    fn of_problems(problems: Vec<(String, String)>, ok: impl Into<String>) -> Self {
        let (details, fixes): (Vec<_>, Vec<_>) = problems.into_iter().unzip();
        if details.is_empty() { Self::ok(ok) } else { Self::warning(details.join("; "), fixes.join("; ")) }
    }

    fn failed(detail: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { status: Status::Failed, ..Self::warning(detail, fix) }
    }
}

/// The node's files and programs; tests substitute both.
struct Host<'a> {
    root: &'a Path,
    /// Runs a command whose words are separated by spaces, and returns its output if it succeeds.
    run: &'a dyn Fn(&str) -> Option<String>,
}

impl Host<'_> {
    /// Empty if the file cannot be read.
    fn read(&self, path: impl AsRef<Path>) -> String {
        std::fs::read_to_string(self.root.join(path)).unwrap_or_default().trim().to_owned()
    }

    fn list(&self, dir: &str) -> Vec<PathBuf> {
        self.root.join(dir).read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect()
    }

    /// Runs one of systemd's tools, if systemd manages this node.
    fn systemd(&self, command: &str) -> Option<String> {
        self.root.join("run/systemd/system").exists().then(|| (self.run)(command))?
    }
}

fn run_command(line: &str) -> Option<String> {
    let mut words = line.split(' ');
    subprocess::run(subprocess::clean_command(words.next()?).args(words), COMMAND_TIMEOUT, || true).ok()
}

pub fn run(args: Args, global: Global) -> Outcome {
    if let Some(dir) = args.dir.as_ref().filter(|dir| !dir.is_dir()) {
        return Err(Failure::usage(format!("--dir {} is not an accessible directory", dir.display())));
    }
    let (host, config) = (Host { root: Path::new("/"), run: &run_command }, Service::Agent.file());
    let configured_dir = data_dir(&config);
    let has_config = configured_dir.is_some() && (args.dir.is_none() || args.dir == configured_dir);
    let setting = |key| setting(&config, key).filter(|_| has_config || args.dir.is_none());
    let (allowed, account) = (setting("containers").unwrap_or_default(), Account::choose(setting("run-as")));
    let as_job = |check: &dyn Fn(&Account) -> Finding| {
        account.as_ref().map_or_else(|| Finding::skipped("no ordinary account to test with"), check)
    };
    let disabled = || Finding::skipped("disabled in agent.toml");
    let dir = args.dir.or(configured_dir);
    let steps = match allowed.as_str() {
        "off" => disabled(),
        _ => as_job(&|account| job_account::step_containers(&host, account, dir.as_deref())),
    };
    let mounts = match allowed.as_str() {
        "off" => disabled(),
        _ if has_config => as_job(&|account| job_account::mounts(&host, account, &list_setting(&config, "mount"))),
        _ => Finding::skipped("cannot read this agent's agent.toml"),
    };
    let engine = dir.as_deref().map(|dir| EngineStatus::load(&containers::dir_of(dir))).unwrap_or_default();
    let (inventory, cluster) = (gpus::inventory(), runtime()?.block_on(cluster::probe(&global, dir.as_deref())));
    let peers = if dir.is_some() { cluster.node_addresses.as_slice() } else { &[] };
    let (host_name, firewall) = runtime()?.block_on(network::check(peers));
    let (namespaces, is_root) = (system::probe_namespaces(), rustix::process::geteuid().is_root());
    let replica_dir = data_dir(&Service::Server.file());
    let findings = [
        ("driver", gpus::driver(&host, &inventory)),
        ("fabric-manager", gpus::fabric_manager(&host, &inventory)),
        ("device-permissions", gpus::device_permissions(&host)),
        ("persistence-mode", gpus::persistence_mode(&host)),
        ("compute-mode", gpus::compute_mode(&host)),
        ("cgroups", system::cgroups(&host)),
        ("namespaces", system::namespaces(&host, namespaces.clone())),
        ("persistent-path", system::persistent_path(&host, namespaces.is_ok(), is_root)),
        ("remove-ipc", system::remove_ipc(&host)),
        ("service", system::service(&host)),
        ("limits", system::limits(&host)),
        ("job-access", as_job(&|account| job_account::access(&host, account, dir.as_deref()))),
        ("containers", if matches!(&*allowed, "off" | "steps") { disabled() } else { system::containers(engine) }),
        ("step-containers", steps),
        ("mounts", mounts),
        ("clock", system::clock(&host, cluster.clock_skew_ms)),
        ("replicas", cluster.replicas),
        ("nodes", cluster.nodes),
        ("lease", cluster.lease),
        ("feature-level", cluster.level),
        ("backups", backups::check_age(&host, replica_dir.as_deref(), jiff::Timestamp::now().as_millisecond())),
        ("host-name", host_name),
        ("firewall", firewall),
    ];
    let os = host.read("etc/os-release");
    let report = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "os": os.lines().find_map(|line| Some(line.strip_prefix("PRETTY_NAME=")?.trim_matches('"'))),
        "kernel": host.read("proc/sys/kernel/osrelease"),
        "arch": std::env::consts::ARCH,
        "inventory": inventory,
        "checks": serde_json::Map::from_iter(findings.iter().map(|(name, found)| (name.to_string(), json!(found)))),
    });
    match global.output {
        Format::Json | Format::Jsonl => output::json(&report),
        Format::Name => {
            findings.iter().filter(|(_, found)| found.fix.is_some()).for_each(|(name, _)| println!("{name}"))
        }
        Format::Table => {
            for (name, Finding { status, detail, fix }) in &findings {
                println!("{:<8} {name:<19} {detail}", format!("{status:?}").to_lowercase());
                fix.iter().for_each(|fix| println!("{:<28} Fix: {fix}", ""));
            }
        }
    }
    if let Some(path) = &args.bundle {
        write_bundle(path, &bundle::collect(&report, &global, dir.as_deref()))?;
        eprintln!("Wrote {}. It has names of users, jobs and hosts: read it before you share it.", path.display());
        return Ok(ExitCode::SUCCESS);
    }
    let has_failed = findings.iter().any(|(_, found)| found.status == Status::Failed);
    Ok(if has_failed { ExitCode::from(FAILURE) } else { ExitCode::SUCCESS })
}

/// Never replaces a file or follows a link, since this runs as root and often in `/tmp`.
fn write_bundle(path: &Path, text: &str) -> Result<(), Failure> {
    let file = File::options().write(true).create_new(true).mode(PRIVATE_MODE).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes())).map_err(|error| {
        Failure::new(FAILURE, format!("--bundle {}: {error}", path.display()))
            .advise("name a new file in a directory that you can write to")
    })
}
