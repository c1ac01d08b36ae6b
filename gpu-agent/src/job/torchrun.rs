//! Defaults for torchrun, which reads `--OPTION` from `PET_OPTION`. Without them it starts a separate training on each
//! node. Its flags override them, but `--standalone` and `--nnodes 1` do not override all, so the command is checked.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use job_runtime::variables::{TORCHRUN_RENDEZVOUS, TORCHRUN_VARIABLES};
use proto::v1;

const LAUNCHERS: [&str; 3] = ["torchrun", "torch.distributed.run", "torch.distributed.launch"];
const MAX_SCRIPT_BYTES: u64 = 1 << 18;
const MAX_SCRIPTS: usize = 8;
const ERROR_FILE_VARIABLE: &str = "TORCHELASTIC_ERROR_FILE";
/// In the work directory.
pub(crate) const ERROR_FILE_PREFIX: &str = ".ares-error-";

/// Where torchrun, or a function with torch's `@record`, writes the exception that ended a rank.
pub fn error_file(attempt_dir: &Path, rank: u32) -> PathBuf {
    attempt_dir.join(format!("work/{ERROR_FILE_PREFIX}{rank}.json"))
}

/// Keeps the job's own value, unless that was inherited from the job that submitted it.
pub fn set_error_file(env: &mut BTreeMap<String, String>, attempt_dir: &Path, rank: u32) {
    if env.get(ERROR_FILE_VARIABLE).is_none_or(|path| path.contains(ERROR_FILE_PREFIX)) {
        env.insert(ERROR_FILE_VARIABLE.to_owned(), error_file(attempt_dir, rank).display().to_string());
    }
}

/// How long torchrun waits for its workers after a signal: the grace period, but no less than its own default.
pub fn shutdown_timeout_s(lease: &v1::DesiredLease) -> u64 {
    const TORCH_DEFAULT_S: u64 = 30;
    lease.kill_grace_ms.div_ceil(1_000).max(TORCH_DEFAULT_S)
}

/// Whether the command runs once on each of several nodes. Slurm sets no defaults, so its scripts get none.
pub fn applies(lease: &v1::DesiredLease, body: &v1::JobBody) -> bool {
    let is_batch = body.attached.as_ref().is_some_and(|attached| attached.once || attached.slurm);
    lease.nodes > 1 && lease.ranks == 1 && !is_batch
}

/// Adds the defaults to a rank's environment. This reads the shell scripts that the command names, so call it as the
/// job's user in the job's directory. `stored` is the script that was submitted with the job.
pub fn add_defaults(env: &mut BTreeMap<String, String>, argv: &[String], stored: Option<&Path>) {
    let command = argv.join(" ");
    let named = words(&command).filter(|word| word.ends_with(".sh")).map(Path::new);
    let scripts = stored.into_iter().chain(named).take(MAX_SCRIPTS).filter_map(read_script);
    let text = std::iter::once(command.clone()).chain(scripts).collect::<Vec<_>>().join("\n");
    if env.get("NODE_RANK").is_some_and(|rank| rank == "0") && has_endpoint_at_master(&text) {
        // Otherwise torchrun hosts the c10d store only if the node's host name resolves to the endpoint.
        env.entry(TORCHRUN_RENDEZVOUS.to_owned()).or_insert_with(|| "is_host=1".to_owned());
    }
    for (name, value) in TORCHRUN_VARIABLES.into_iter().zip(defaults(env, &text).into_iter().flatten()) {
        env.entry(name.to_owned()).or_insert(value);
    }
}

/// Whether the text names a rendezvous endpoint, and each one is `$MASTER_ADDR`.
fn has_endpoint_at_master(text: &str) -> bool {
    let words: Vec<&str> = words(text).collect();
    let options = words.windows(2).filter(|pair| ["--rdzv-endpoint", "--rdzv_endpoint"].contains(&pair[0]));
    let mut hosts = options.filter_map(|pair| pair[1].split(':').next()).peekable();
    hosts.peek().is_some() && hosts.all(|host| ["$MASTER_ADDR", "${MASTER_ADDR}"].contains(&host))
}

fn read_script(path: &Path) -> Option<String> {
    let mut bytes = Vec::new();
    // Opening a pipe would block.
    path.is_file().then(|| File::open(path))?.ok()?.take(MAX_SCRIPT_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// The values of [`TORCHRUN_VARIABLES`], or `None` if the job wants a separate training on each node.
fn defaults(env: &BTreeMap<String, String>, text: &str) -> Option<[String; 4]> {
    let text = text.replace("\\\n", " ");
    let lines = text.lines().map(|line| words(line).take_while(|word| !word.starts_with('#')).collect());
    let lines: Vec<Vec<&str>> = lines.collect();
    let is_launcher = |word: &&str| LAUNCHERS.contains(&word.rsplit('/').next().unwrap_or_default());
    let calls: Vec<_> = lines.iter().filter(|line| line.iter().any(is_launcher)).collect();
    let counts = lines.iter().flat_map(|line| line.windows(2)).filter(|pair| pair[0] == "--nnodes");
    let mut counts = counts.map(|pair| pair[1]).chain(env.get("PET_NNODES").map(String::as_str));
    if counts.any(|count| ["1", "1:1"].contains(&count))
        || env.get("PET_STANDALONE").is_some_and(|value| value != "0")
        || !calls.is_empty() && calls.iter().all(|call| call.contains(&"--standalone"))
    {
        return None;
    }
    let (nodes, address) = (env.get("ARES_NODES")?, env.get("MASTER_ADDR")?);
    // Given a range, the default rendezvous waits for all nodes, while --standalone starts alone after 30 s.
    let may_be_standalone = calls.is_empty() || lines.iter().any(|line| line.contains(&"--standalone"));
    Some([
        if may_be_standalone { format!("1:{nodes}") } else { nodes.clone() },
        env.get("NODE_RANK")?.clone(),
        if address.contains(':') { format!("[{address}]") } else { address.clone() },
        env.get("MASTER_PORT")?.clone(),
    ])
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| c.is_whitespace() || "=\"';&|(),[]".contains(c)).filter(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(command: &str, own: &[(&str, &str)]) -> String {
        let rank = [("ARES_NODES", "2"), ("NODE_RANK", "1"), ("MASTER_ADDR", "n1"), ("MASTER_PORT", "7")];
        let mut env = rank.iter().chain(own).map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        add_defaults(&mut env, &[command.to_owned()], None);
        TORCHRUN_VARIABLES.iter().filter_map(|name| env.remove(*name)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn rendezvous_defaults_are_not_set_for_single_node_launches() {
        for (command, expected) in [
            ("venv/bin/torchrun --nproc-per-node 8 x.py", "2 1 n1 7"),
            ("# --standalone\npython -m torch.distributed.run x.py", "2 1 n1 7"),
            ("torchrun \\\n --standalone x.py", ""),
            ("ARGS='--nnodes=1'\ntorchrun $ARGS x.py", ""),
            ("make train", "1:2 1 n1 7"),
            ("torchrun --standalone prepare.py\ntorchrun x.py", "1:2 1 n1 7"),
        ] {
            assert_eq!(variables(command, &[]), expected, "{command}");
        }
    }

    #[test]
    fn node_0_hosts_a_rendezvous_at_the_master_address() {
        for (rank, options, is_host) in [
            ("0", "--rdzv-endpoint $MASTER_ADDR:$MASTER_PORT", true),
            ("0", r#"--rdzv_endpoint="${MASTER_ADDR}:29400""#, true),
            ("1", "--rdzv-endpoint $MASTER_ADDR:$MASTER_PORT", false),
            ("0", "--rdzv-endpoint store:29400", false),
            ("0", "", false),
        ] {
            let mut env = BTreeMap::from([("NODE_RANK".to_owned(), rank.to_owned())]);
            add_defaults(&mut env, &[format!("torchrun --rdzv-backend c10d {options} x.py")], None);
            assert_eq!(env.contains_key(TORCHRUN_RENDEZVOUS), is_host, "{rank} {options}");
        }
    }

    #[test]
    fn a_jobs_own_variables_override_the_torchrun_defaults() {
        assert_eq!(variables("torchrun", &[("PET_NNODES", "1")]), "1");
        assert_eq!(variables("torchrun", &[("PET_MASTER_PORT", "9"), ("MASTER_ADDR", "::1")]), "2 1 [::1] 9");
    }
}
