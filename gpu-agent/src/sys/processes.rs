//! Reads processes from /proc.
//!
//! A process that hangs in the kernel may hold the lock on its memory, and reading `environ` or `cmdline` then hangs too.
//! Only the functions that say so read those. A supervisor must keep enforcing its deadlines, so it uses the others.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use procfs_core::FromRead;
pub use procfs_core::process::Stat;
use procfs_core::process::StatFlags;

use super::kernel_text;

pub const PROC: &str = "/proc";

/// /proc/PID/stat, which has the name, state, parent, times and signal masks of a process.
pub fn stat(pid: i32) -> io::Result<Stat> {
    stat_in(Path::new(PROC), pid)
}

/// The same in another mount of /proc.
pub fn stat_in(proc: &Path, pid: i32) -> io::Result<Stat> {
    read_stat(&proc.join(format!("{pid}/stat")))
}

/// The same for the calling process, whose PID in /proc may differ from its own.
pub fn own_stat() -> io::Result<Stat> {
    read_stat(&Path::new(PROC).join("self/stat"))
}

/// The file is read here, because callers need the kernel's error number.
fn read_stat(path: &Path) -> io::Result<Stat> {
    let text = kernel_text::read(path)?;
    Stat::from_read(text.as_bytes()).map_err(|_| io::Error::other(format!("{}: {text:?}", path.display())))
}

/// Whether all threads have exited. A process whose main thread alone has exited also shows as a zombie.
pub fn has_ended(stat: &Stat) -> bool {
    matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1
}

/// Whether it is a fork that has not executed a program.
pub fn is_fork(stat: &Stat) -> bool {
    stat.flags & StatFlags::PF_FORKNOEXEC.bits() != 0
}

pub fn is_traced(pid: i32) -> bool {
    let status = kernel_text::read(format!("{PROC}/{pid}/status")).unwrap_or_default();
    status.lines().find_map(|line| line.strip_prefix("TracerPid:")).is_some_and(|tracer| tracer.trim() != "0")
}

/// The kernel function in which the main thread is blocked. Empty or `0` if the kernel does not expose it.
pub fn wait_channel(pid: i32) -> String {
    kernel_text::read(format!("{PROC}/{pid}/wchan")).unwrap_or_default().trim().to_owned()
}

/// `None` if it is hidden, as for another user's process.
pub fn executable(pid: i32) -> Option<PathBuf> {
    fs::read_link(format!("{PROC}/{pid}/exe")).ok()
}

/// The pipe that is the standard input of a process, such as `pipe:[4711]`.
pub fn stdin_pipe(pid: i32) -> Option<PathBuf> {
    fs::read_link(format!("{PROC}/{pid}/fd/0")).ok().filter(|file| is_pipe(file))
}

/// The pipes into which a process can write.
pub fn written_pipes(pid: i32) -> Vec<PathBuf> {
    const WRITES: u32 = 0o200;
    let open = fs::read_dir(format!("{PROC}/{pid}/fd")).into_iter().flatten().flatten();
    let writable = open.filter(|link| link.metadata().is_ok_and(|link| link.permissions().mode() & WRITES != 0));
    writable.filter_map(|link| fs::read_link(link.path()).ok()).filter(|file| is_pipe(file)).collect()
}

fn is_pipe(link: &Path) -> bool {
    link.as_os_str().as_encoded_bytes().starts_with(b"pipe:")
}

/// The variables with which a process started, unless it has overwritten them. **May block.**
pub fn environment(pid: i32) -> BTreeMap<String, String> {
    let text = kernel_text::read(format!("{PROC}/{pid}/environ")).unwrap_or_default();
    let entries = text.split('\0').filter_map(|entry| entry.split_once('='));
    entries.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Lists all PIDs.
pub fn all(proc: &str) -> io::Result<Vec<i32>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(proc)? {
        found.extend(entry?.file_name().to_str().and_then(|name| name.parse::<i32>().ok()));
    }
    if found.is_empty() {
        return Err(io::Error::other(format!("{proc} does not list this process: it is not mounted")));
    }
    Ok(found)
}

pub fn parent(pid: i32) -> Option<i32> {
    Some(stat(pid).ok()?.ppid)
}

/// The children of a process's main thread. For a supervisor that list is complete: it forks only from that thread, and
/// orphans are added to it.
pub fn children(proc: &Path, of: i32) -> Vec<i32> {
    let text = fs::read_to_string(proc.join(format!("{of}/task/{of}/children"))).unwrap_or_default();
    text.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// All descendants of a process, parents first.
pub fn descendants(of: i32) -> Vec<i32> {
    ProcessTable::now().below(of)
}

/// A listing of the node's processes, as a map from parent to children.
pub struct ProcessTable(BTreeMap<i32, Vec<i32>>);

impl ProcessTable {
    pub fn now() -> Self {
        let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
        for pid in all(PROC).unwrap_or_default() {
            if let Some(parent) = parent(pid) {
                children.entry(parent).or_default().push(pid);
            }
        }
        Self(children)
    }

    /// The descendants of `top`. Each appears once, even if PIDs were reused during the scan.
    pub fn below(&self, top: i32) -> Vec<i32> {
        let (mut found, mut at) = (vec![top], 0);
        while let Some(pid) = found.get(at).copied() {
            found.extend(self.0.get(&pid).into_iter().flatten().filter(|child| **child != top));
            at += 1;
        }
        found.split_off(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stat of a process with this name, state and number of threads.
    fn parsed(name: &[u8], state: char, threads: u32) -> Stat {
        let proc = tempfile::tempdir().unwrap();
        let rest = format!(") {state} 70 2 2 0 -1 4194368 1 2 3 4 5 6 7 8 20 0 {threads} 0 900{}\n", " 0".repeat(30));
        fs::create_dir(proc.path().join("71")).unwrap();
        fs::write(proc.path().join("71/stat"), [b"71 (", name, rest.as_bytes()].concat()).unwrap();
        stat_in(proc.path(), 71).unwrap()
    }

    #[test]
    fn proc_stat_is_parsed_whatever_the_process_name() {
        for name in [&b"a) S 1 (b"[..], b"", b"caf\xe9\n"] {
            let stat = parsed(name, 'S', 1);
            assert_eq!((stat.ppid, stat.starttime, is_fork(&stat)), (70, 900, true));
        }
    }

    #[test]
    fn a_zombie_with_other_threads_has_not_ended() {
        assert!(has_ended(&parsed(b"a", 'Z', 1)) && !has_ended(&parsed(b"a", 'Z', 2)));
    }

    #[test]
    fn a_reused_pid_does_not_make_the_list_of_descendants_endless() {
        let processes = ProcessTable([(1, vec![2, 9]), (2, vec![3, 4]), (4, vec![5]), (5, vec![2])].into());
        assert_eq!(processes.below(2), [3, 4, 5]);
    }

    #[test]
    fn listing_fails_without_proc() {
        let empty = tempfile::tempdir().unwrap();
        assert!(all(empty.path().to_str().unwrap()).is_err());
    }
}
