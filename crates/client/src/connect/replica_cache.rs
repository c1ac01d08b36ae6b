//! Remembers the replicas behind each address that the command line was given, for use when that address does not
//! answer. One file per address, in the user's cache directory; without that directory nothing is kept.

use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, io};

use job_runtime::atomic_file::{self, DEFAULT_MODE, Durability};
use job_runtime::variables::{ATTEMPT_DIR, REPLICAS_FILE};
use proto::Members;

fn dir() -> Option<PathBuf> {
    Some(super::cache_dir()?.join("replicas"))
}

/// The newest members that are kept for these addresses.
pub fn load_cached(servers: &[String]) -> Option<Members> {
    let dir = dir()?;
    read(&dir, servers)
}

/// The members that the agent of the calling job has last seen.
pub fn load_from_agent() -> Option<Members> {
    let attempt_dir = PathBuf::from(std::env::var_os(ATTEMPT_DIR)?);
    // The job's own ARES_SERVER may name another cluster.
    if std::env::var_os("ARES_CUSTOM_SERVER").is_some() {
        return None;
    }
    fs::read_to_string(attempt_dir.join(REPLICAS_FILE)).ok()?.parse().ok()
}

/// How long a command waits for the file: the user's home may hang.
const FILE_TIMEOUT: Duration = Duration::from_millis(200);

/// Keeps the members for all of these addresses. A failed write is harmless, since the next answer names them again.
pub fn save(servers: &[String], members: &Members) {
    let servers = servers.to_vec();
    let members = members.clone();
    write_in_time(move |dir| write(dir, &servers, &members));
}

/// Moves the last known leader to the front, which saves a redirect and its connection. Only the order of the given
/// addresses changes, so whoever names one replica still asks that one.
pub fn with_leader_first(mut servers: Vec<String>) -> Vec<String> {
    if servers.len() > 1
        && let Some(leader) = dir().and_then(|dir| fs::read_to_string(dir.join(leader_file(&servers))).ok())
    {
        servers.sort_by_key(|server| *server != leader);
    }
    servers
}

/// Keeps the leader if it is one of the given `servers`, but not their first.
pub fn save_leader(servers: &[String], leader: &str) {
    if !servers.iter().skip(1).any(|server| server == leader) {
        return;
    }
    let file = leader_file(servers);
    let leader = leader.to_owned();
    write_in_time(move |dir| {
        atomic_file::write(&dir.join(file), leader.as_bytes(), DEFAULT_MODE, Durability::Unsynced)
    });
}

/// The same in any order of the `servers`.
fn leader_file(servers: &[String]) -> String {
    format!("{}.leader", servers.iter().min().map_or("", String::as_str))
}

fn write_in_time(write: impl FnOnce(&Path) -> io::Result<()> + Send + 'static) {
    let Some(dir) = dir() else { return };
    let (done, kept) = mpsc::channel();
    std::thread::spawn(move || {
        if let Err(error) = write(&dir) {
            tracing::debug!(%error, dir = %dir.display(), "failed to cache the replica addresses");
        }
        let _ = done.send(());
    });
    let _ = kept.recv_timeout(FILE_TIMEOUT);
}

fn read(dir: &Path, servers: &[String]) -> Option<Members> {
    let kept = servers.iter().filter_map(|server| fs::read_to_string(dir.join(server)).ok()?.parse::<Members>().ok());
    kept.max_by_key(|members| members.age)
}

fn write(dir: &Path, servers: &[String], members: &Members) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    for server in servers {
        atomic_file::write(&dir.join(server), format!("{members}\n").as_bytes(), DEFAULT_MODE, Durability::Unsynced)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_members_are_read_back_by_server_address() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("new");
        let servers = ["a:1".to_owned(), "b:2".to_owned()];
        assert_eq!(read(&dir, &servers), None);
        let members: Members = "c0 1.7 a:1,c:3".parse().unwrap();
        write(&dir, &servers[..1], &"c0 1.2 a:1".parse().unwrap()).unwrap();
        write(&dir, &servers[1..], &members).unwrap();
        assert_eq!(read(&dir, &servers), Some(members));
    }
}
