//! A replica's data directory.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

/// The `env` file that a replica writes for clients and agents once it is a member.
#[derive(Debug)]
pub struct ReplicaEnv {
    /// This replica's API address.
    pub address: String,
    pub cluster_id: String,
    pub join_token: String,
    /// The CA's fingerprint; empty in an open cluster.
    pub ca: String,
}

impl ReplicaEnv {
    /// Returns `None` until the replica in `dir` has written the file.
    pub fn read(dir: &Path) -> Option<Self> {
        let text = std::fs::read_to_string(dir.join("env")).ok()?;
        let variables: BTreeMap<_, _> =
            text.lines().filter_map(|line| line.strip_prefix("export ")?.split_once('=')).collect();
        let get = |name: &str| variables.get(name).map(|value| value.trim_matches('\'').to_owned());
        Some(Self {
            // A replica lists itself first.
            address: get("ARES_SERVER")?.split(',').next()?.to_owned(),
            cluster_id: get("ARES_CLUSTER")?,
            join_token: get("ARES_JOIN_TOKEN")?,
            ca: get("ARES_CA").unwrap_or_default(),
        })
    }
}

/// The base URL of services at the replica in `dir`, which has started with `--service-listen`.
pub fn service_url(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("service-url")).expect("the replica listens for services").trim().to_owned()
}

/// Replaces `to` with a copy of a running replica's directory. Returns false if the replica hasn't saved its
/// membership yet, or changed a file meanwhile; poll until it succeeds.
pub fn try_copy(from: &Path, to: &Path) -> bool {
    let succeeds =
        |program, flags| Command::new(program).arg(flags).args([from, to]).status().expect("it starts").success();
    let _ = std::fs::remove_dir_all(to);
    from.join("members.json").exists() && succeeds("cp", "-a") && succeeds("diff", "-rq")
}
