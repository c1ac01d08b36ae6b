//! Clones data directories, restores stale copies, and restarts machines at other addresses.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::process::Process;
use super::{Cluster, WAIT_TIMEOUT};

impl Cluster {
    /// Copies the directory of a replica or an agent that is down to a place of its own.
    pub fn copy_of(&self, name: &str, place: &str) -> Result<PathBuf, String> {
        let to = self.path().join(place);
        if to.exists() {
            std::fs::remove_dir_all(&to).map_err(|error| format!("{}: {error}", to.display()))?;
        }
        copy(&self.path().join(name), &to).map(|()| to)
    }

    /// Restores the directory of a stopped replica or agent from the copy at `from`.
    pub fn put_back(&self, name: &str, from: &Path) -> Result<(), String> {
        let dir = self.path().join(name);
        let wrong = |error: std::io::Error| format!("{}: {error}", dir.display());
        // The directory may be a mount point, so remove only its contents.
        for entry in std::fs::read_dir(&dir).map_err(wrong)? {
            let path = entry.map_err(wrong)?.path();
            if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }.map_err(wrong)?;
        }
        copy(&from.join("."), &dir)
    }

    /// Starts a replica on a copy of `at`'s directory, on the same machine and at addresses of its own.
    pub fn replica_beside(&self, at: usize, dir: &Path) -> Process {
        let name = format!("r{at}");
        let listen = format!("{}:0", self.host(&name));
        let args = vec!["server", "--dir", path(dir), "--listen", &listen, "--peer-listen", &listen];
        self.start_on(&name, args, &[])
    }

    /// Starts an agent on a copy of a node's directory, on the same machine and under the same name.
    pub fn agent_beside(&self, name: &str, dir: &Path, gpus: &str) -> Process {
        let (servers, listen) = (self.addresses.join(","), format!("{}:0", self.host(name)));
        let mut args = vec!["agent", "--dir", path(dir), "--name", name, "-s", &servers, "--listen", &listen];
        args.extend(["--allow-root-jobs", "--join-token", &self.join_token, "--gpus", gpus]);
        self.start_on(name, args, &[])
    }

    /// Starts a stopped replica at other addresses, and waits until the group knows them. Pass the old ones to undo it.
    pub async fn restart_elsewhere(
        &mut self,
        at: usize,
        addresses: Option<(String, String)>,
    ) -> Result<(String, String), String> {
        let before = self.places_of(at)?;
        let any = format!("{}:0", self.host(&format!("r{at}")));
        let (api, peer) = addresses.unwrap_or_else(|| (any.clone(), any));
        self.start_replica(at, &["--listen", &api, "--peer-listen", &peer], &[]);
        let moved = self.try_until("it has another address", WAIT_TIMEOUT, async |_| self.env(at).address != before.0);
        moved.await.map_err(|error| format!("replica {at}: {error}\n{}", self.replica_log(at)))?;
        self.addresses[at] = self.env(at).address;
        let known = self
            .try_until("the group knows its address", WAIT_TIMEOUT, async |cluster| cluster.member(at).await.is_some());
        known.await.map_err(|error| format!("replica {at}: {error}\n{}", self.replica_log(at)))?;
        Ok(before)
    }

    /// A replica's API and Raft addresses.
    pub(super) fn places_of(&self, at: usize) -> Result<(String, String), String> {
        let file = self.replica_dir(at).join("addresses.json");
        let text = std::fs::read(&file).map_err(|error| format!("{}: {error}", file.display()))?;
        let places: serde_json::Value = serde_json::from_slice(&text).map_err(|error| error.to_string())?;
        let place = |key: &str| places[key].as_str().unwrap_or_default().to_owned();
        Ok((place("api"), place("peer")))
    }
}

fn path(dir: &Path) -> &str {
    dir.to_str().expect("a plain path")
}

fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let copied = Command::new("cp").arg("-a").args([from, to]).output().map_err(|error| format!("cp: {error}"))?;
    if copied.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&copied.stderr).into_owned()) }
}
