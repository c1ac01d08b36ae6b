//! Whether a connection comes from a job on this machine. The kernel records on each socket the cgroup (v2) of the process
//! that created it, and an agent starts each rank of a secure cluster in a cgroup that the rank cannot leave.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use nix::ifaddrs::getifaddrs;
use nix::unistd::Uid;
use rustix::fs::{StatVfsMountFlags, statvfs};
use tokio::net::TcpStream;

#[cfg(target_os = "linux")]
use crate::sock_diag::cgroup_of;
use crate::socket_owner::{Owner, plain};

/// Where the hierarchy of v2 is mounted: alone, or beside those of v1.
const HIERARCHIES: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];
/// The name of the process that starts a rank.
const SHIM: &str = "ares-shim";
/// The cache is cleared at this size.
const MAX_CACHED_CGROUPS: usize = 4_096;

/// Whether each cgroup is a job's, by ID. The kernel neither renames a cgroup nor reuses its ID.
static KNOWN_CGROUPS: Mutex<BTreeMap<u64, bool>> = Mutex::new(BTreeMap::new());

/// Whether this is the name of a rank's cgroup: `ares-MACHINE-TOKEN-RANK`.
pub fn is_rank_cgroup(name: &str) -> bool {
    let words: Vec<&str> = name.split('-').collect();
    let ["ares", _, token, rank] = words[..] else { return false };
    token.parse::<u64>().is_ok() && rank.parse::<u32>().is_ok()
}

/// Also true for a connection from this machine whose origin cannot be found, since a job can hide it by closing its end.
pub async fn is_from_job(stream: &TcpStream, owner: Owner) -> bool {
    // Jobs run only on Linux.
    if !cfg!(target_os = "linux") {
        return false;
    }
    let Ok(theirs) = stream.peer_addr() else { return true };
    let Ok(ours) = stream.local_addr() else { return true };
    let lookup = tokio::task::spawn_blocking(move || is_jobs_socket(plain(theirs), plain(ours), owner));
    // After a reset the stream has no peer, and the socket that was found may be that of a new connection.
    lookup.await.unwrap_or(true) || stream.peer_addr().is_err()
}

#[cfg(not(target_os = "linux"))]
fn cgroup_of(_: SocketAddr, _: SocketAddr) -> Option<u64> {
    None
}

fn is_jobs_socket(theirs: SocketAddr, ours: SocketAddr, owner: Owner) -> bool {
    let cgroup = cgroup_of(theirs, ours);
    if cgroup.is_none() && !is_own_address(theirs.ip()) {
        return false;
    }
    let hierarchy = HIERARCHIES.into_iter().map(Path::new).find(|dir| dir.join("cgroup.controllers").exists());
    let Some(hierarchy) = hierarchy else { return may_have_job(owner) };
    let Some(cgroup) = cgroup else {
        let kernel_reports_cgroups = cgroup_of(ours, theirs).is_some();
        return kernel_reports_cgroups || may_have_job(owner);
    };
    // As in most containers, where no agent can create cgroups.
    let is_read_only = statvfs(hierarchy).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY));
    is_jobs_cgroup(hierarchy, cgroup) || is_read_only && may_have_job(owner)
}

fn is_own_address(ip: IpAddr) -> bool {
    if ip.is_loopback() {
        return true;
    }
    let Ok(interfaces) = getifaddrs() else { return true };
    interfaces.filter_map(|interface| interface.address).any(|address| match ip {
        IpAddr::V4(ip) => address.as_sockaddr_in().is_some_and(|own| own.ip() == ip),
        IpAddr::V6(ip) => address.as_sockaddr_in6().is_some_and(|own| own.ip() == ip),
    })
}

/// A cgroup that is not found counts as a job's: it is below a rank's, or was removed with its rank.
fn is_jobs_cgroup(hierarchy: &Path, id: u64) -> bool {
    let known = || KNOWN_CGROUPS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(is_jobs) = known().get(&id) {
        return *is_jobs;
    }
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = own.lines().find_map(|line| line.strip_prefix("0::")).unwrap_or_default();
    let Some(is_jobs) = search_hierarchy(hierarchy, id, own) else { return true };
    let mut known = known();
    if known.len() >= MAX_CACHED_CGROUPS {
        known.clear();
    }
    known.insert(id, is_jobs);
    is_jobs
}

/// Whether the cgroup is a rank's, if it is found. Its ID is the inode number of its directory; only root could open it
/// by that. `own` is the path of this process's cgroup: to a cluster that runs inside a job, that job is the machine.
fn search_hierarchy(hierarchy: &Path, id: u64, own: &str) -> Option<bool> {
    if fs::metadata(hierarchy).ok()?.ino() == id {
        return Some(false);
    }
    let mut unvisited = vec![hierarchy.to_owned()];
    while let Some(dir) = unvisited.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                continue;
            }
            let name = entry.file_name();
            let name = name.to_string_lossy();
            let is_rank = is_rank_cgroup(&name) && !own.split('/').any(|part| part == name);
            if entry.ino() == id {
                return Some(is_rank);
            }
            if !is_rank {
                unvisited.push(entry.path());
            }
        }
    }
    None
}

/// Where cgroups cannot tell an account's jobs from its shells, all its connections count as a job's while it has one.
fn may_have_job(owner: Owner) -> bool {
    let Owner::Uid(uid) = owner else { return true };
    // They can read the CA's key, and someone must be able to administer the cluster.
    if uid == 0 || uid == Uid::effective().as_raw() {
        return false;
    }
    has_rank(Path::new("/proc"), uid)
}

/// Whether a shim has a child with this real uid. Also true if other accounts' processes are hidden.
fn has_rank(proc: &Path, uid: u32) -> bool {
    let Ok(processes) = fs::read_dir(proc) else { return true };
    if fs::read(proc.join("1/comm")).is_err() {
        return true;
    }
    let uid = uid.to_string();
    processes.flatten().any(|process| {
        // A process's name need not be UTF-8.
        let status = fs::read(process.path().join("status")).unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
        let is_shim = |pid: &str| fs::read_to_string(proc.join(pid).join("comm")).is_ok_and(|it| it.trim() == SHIM);
        field("Uid:") == Some(&uid) && field("PPid:").is_some_and(is_shim)
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn only_cgroups_outside_of_ranks_are_found_to_be_no_jobs() {
        let root = tempfile::tempdir().unwrap();
        let rank = "/system.slice/ares-7f.scope/ares-7f-12-0";
        let below = format!("{rank}/nested");
        let search = |path: &str, own| {
            let dir = root.path().join(path.trim_start_matches('/'));
            fs::create_dir_all(&dir).unwrap();
            search_hierarchy(root.path(), fs::metadata(dir).unwrap().ino(), own)
        };
        for outside in ["/", "/user.slice/session-3.scope", "/system.slice/ares-agent.service", "/ares-7f-probe"] {
            assert_eq!(search(outside, "/"), Some(false), "{outside}");
        }
        assert_eq!(search(rank, "/"), Some(true));
        assert_eq!(search(&below, "/"), None);
        assert_eq!(search(&below, rank), Some(false), "the replica runs in this job");
        assert_eq!(search(&format!("{rank}/ares-8a-1-0"), rank), Some(true), "a job of that replica's cluster");
        assert!(is_jobs_cgroup(root.path(), u64::MAX), "removed");
    }

    #[test]
    fn without_cgroups_an_account_counts_as_a_job_while_a_shim_runs_its_process() {
        let proc = tempfile::tempdir().unwrap();
        let add = |pid: u32, name: &str, parent: u32, uid: u32| {
            let dir = proc.path().join(pid.to_string());
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("comm"), format!("{name}\n")).unwrap();
            let ids = format!("\nPPid:\t{parent}\nUid:\t{uid}\t{uid}\n");
            fs::write(dir.join("status"), [b"Name:\t\xff", ids.as_bytes()].concat()).unwrap();
        };
        assert!(has_rank(proc.path(), 1_001), "processes are hidden");
        add(1, "init", 0, 0);
        add(2, SHIM, 1, 0);
        add(3, "python3", 2, 1_001);
        add(4, "bash", 1, 1_002);
        assert!(has_rank(proc.path(), 1_001));
        assert!(!has_rank(proc.path(), 1_002));
    }

    #[tokio::test]
    async fn a_local_connection_counts_as_a_jobs_once_its_origin_is_gone() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let caller = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        assert!(!is_from_job(&accepted, Owner::Uid(Uid::effective().as_raw())).await);
        caller.set_zero_linger().unwrap();
        drop(caller);
        accepted.readable().await.unwrap();
        assert!(is_from_job(&accepted, Owner::Closed).await);
    }
}
