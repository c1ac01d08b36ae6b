//! Detects that an agent's directory is a copy: a cloned image, a restored backup, a template. The lock file is never
//! replaced, and records its own identity and its directory's; neither matches in a copy. It also backs up the machine
//! id, and records the directory's location so that a restore in place does not count as a copy.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::attempts::Attempts;
use super::file_id::FileId;
use crate::agent::health::other_agents::attempt_of;
use crate::ipc::record::Pid;

/// A lock file is shorter than this.
const MAX_LOCK_FILE_BYTES: usize = 256;

/// The lock file's content: `INODE BORN INODE BORN MACHINE PLACE`, for the file and then its directory. Older agents
/// read only the first two fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockStamp {
    lock: Option<FileId>,
    dir: Option<FileId>,
    /// `None`: an agent of an earlier release wrote the note, or none did yet.
    pub machine: Option<[u8; 16]>,
    /// See [`location`].
    pub place: Option<u64>,
}

impl LockStamp {
    pub fn read(lock: &File) -> io::Result<Self> {
        let mut bytes = [0; MAX_LOCK_FILE_BYTES];
        let read = lock.read_at(&mut bytes, 0)?;
        Ok(Self::parse(std::str::from_utf8(&bytes[..read]).unwrap_or_default()))
    }

    fn parse(text: &str) -> Self {
        let words = || text.split_whitespace();
        Self {
            lock: FileId::parse(words()),
            dir: FileId::parse(words().skip(2)),
            machine: words().nth(4).and_then(|digits| hex::FromHex::from_hex(digits).ok()),
            place: words().nth(5).and_then(|place| u64::from_str_radix(place, 16).ok()),
        }
    }

    /// Whether the lock file, and so the directory, is a copy. An unstamped file counts as the original, as does one
    /// restored into the directory in which it was written.
    pub fn is_of_a_copy(&self, lock: &File, dir: &Path) -> io::Result<bool> {
        let Some(marked) = self.lock else { return Ok(false) };
        let is_at_home = || -> io::Result<bool> {
            let now = FileId::from_file(&File::open(dir)?)?;
            // Either may recur: each new file system begins with the same inode numbers, and directories that are made within a
            // few milliseconds can have the same time of birth.
            Ok(now.born_ns.is_some() && self.dir == Some(now))
        };
        Ok(FileId::from_file(lock)?.is_copy_of(marked) && !is_at_home()?)
    }
}

/// Where a directory is: its path, in this boot of this machine or container.
pub fn location(dir: &Path, boot: &[u8; 16]) -> io::Result<u64> {
    let root = fs::metadata("/")?;
    let mut hasher = DefaultHasher::new();
    (dir, boot, root.dev(), root.ino()).hash(&mut hasher);
    Ok(hasher.finish())
}

/// Marks this file as the original, in this directory of this machine.
pub fn mark(lock: &File, dir: &Path, machine: &[u8; 16], place: u64) -> io::Result<()> {
    let (own, home) = (FileId::from_file(lock)?, FileId::from_file(&File::open(dir)?)?);
    let original = format!("{} {} {}", own.text(), home.text(), hex::encode(machine));
    let text = format!("{original} {place:016x}\n");
    let mut bytes = [0; MAX_LOCK_FILE_BYTES];
    let read = lock.read_at(&mut bytes, 0)?;
    let known = &bytes[..read];
    if known == text.as_bytes() {
        return Ok(());
    }
    let write = || {
        lock.write_all_at(text.as_bytes(), 0)?;
        lock.set_len(text.len() as u64)?;
        lock.sync_all()
    };
    match write() {
        // The location changes with each boot. Failing to update it on a full disk must not prevent the agent's start.
        Err(error) if known.starts_with(original.as_bytes()) => {
            tracing::warn!(dir = %dir.display(), %error, "failed to record the location of the data directory");
            Ok(())
        }
        written => written,
    }
}

/// Moves everything except `kept` from a copied directory into a subdirectory, and returns that: it belongs to the
/// other agent.
pub fn set_aside(dir: &Path, kept: &[&str]) -> io::Result<PathBuf> {
    const ASIDE: &str = "copied-";
    let mut number = 1;
    let aside = loop {
        let aside = dir.join(format!("{ASIDE}{number}"));
        match fs::create_dir(&aside) {
            Ok(()) => break aside,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(error),
        }
    };
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let text = name.to_string_lossy();
        if !kept.contains(&text.as_ref()) && !text.starts_with(ASIDE) {
            move_to(&dir.join(&name), &aside.join(&name))?;
        }
    }
    File::open(dir)?.sync_all()?;
    Ok(aside)
}

fn move_to(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        // In the lower layer of an overlay files can be renamed, and directories can't.
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices && from.is_dir() => move_contents(from, to),
        renamed => renamed,
    }
}

/// Recreates a directory with all its contents.
fn move_contents(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        move_to(&from.join(&name), &to.join(&name))?;
    }
    fs::remove_dir(from)
}

/// A warning, with advice, about jobs that were running when the directory moved to another disk: their shims still use
/// the old path, so no agent reaches them. `aside` holds the copied files, and `name` is the node's. Returns `None` if
/// no job runs, or if the original agent still has them.
pub fn running_jobs_warning(aside: &Path, boot: &str, name: &str) -> Option<String> {
    let attempts = Attempts::open(aside).ok()?;
    let (mut jobs, mut shims) = (Vec::new(), Vec::new());
    for token in attempts.tokens().ok()? {
        let Some(kept) = attempts.read_record(token).ok().filter(|kept| kept.boot == boot) else { continue };
        for rank in kept.live.first_rank..kept.live.first_rank + kept.live.ranks {
            let shim = Pid::read(&attempts.rank_dir(token, rank)).ok().filter(Pid::is_alive);
            if let Some(shim) = shim.filter(|shim| attempt_of(shim.number).is_some_and(|dir| !dir.exists())) {
                jobs.push(kept.live.job_id.to_string());
                shims.push(shim.number.to_string());
            }
        }
    }
    jobs.dedup();
    let (jobs, shims) = (jobs.join(", "), shims.join(" "));
    (!jobs.is_empty()).then(|| {
        format!(
            "this directory was moved while jobs ran, and no agent can reach them now ({jobs}). Each is retried \
             when its lease expires. To retry them now, run on this node: kill {shims}; then, once these \
             processes are gone: ares node confirm-dead {name}"
        )
    })
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;
    use std::process::{Command, Stdio};

    use proto::v1::DesiredLease;

    use super::*;
    use crate::agent::data_dir::attempts::AttemptRecord;
    use crate::ipc::record::Containment;

    #[test]
    fn a_job_running_in_a_moved_directory_is_reported_with_how_to_stop_it() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let lease = DesiredLease { token: 7, job_id: 17, ranks: 1, ..Default::default() };
        attempts.make(7, &AttemptRecord::new(&lease, 0, true, "this boot", Containment::Weak), None).unwrap();
        let (rank_dir, _lock) = attempts.make_rank(7, 0, None).unwrap();
        // Each of these looks like a shim.
        for (at, is_moved) in [("/moved/attempts/7/0", true), (rank_dir.to_str().unwrap(), false)] {
            let mut shim =
                Command::new("sh").args(["-c", "read line", "shim", at, "none"]).stdin(Stdio::piped()).spawn().unwrap();
            let number = shim.id();
            // A process has no command line for a moment after its start.
            while fs::read(format!("/proc/{number}/cmdline")).unwrap().is_empty() {
                std::thread::yield_now();
            }
            let stat = fs::read_to_string(format!("/proc/{number}/stat")).unwrap();
            let start = stat.rsplit(')').next().unwrap().split_ascii_whitespace().nth(19).unwrap();
            fs::write(rank_dir.join("pid"), format!("{number} {start}\n")).unwrap();
            let message = running_jobs_warning(dir.path(), "this boot", "n1").unwrap_or_default();
            let other = running_jobs_warning(dir.path(), "another boot", "n1");
            shim.kill().unwrap();
            shim.wait().unwrap();
            assert_eq!(
                message.contains("(17). Each") && message.contains(&format!("kill {number};")),
                is_moved,
                "{message}"
            );
            assert!(other.is_none() && running_jobs_warning(dir.path(), "this boot", "n1").is_none());
        }
    }

    #[test]
    fn a_directory_with_the_same_birth_time_but_another_inode_is_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let lock = File::create(dir.path().join("lock")).unwrap();
        let home = FileId::from_file(&File::open(dir.path()).unwrap()).unwrap();
        if home.born_ns.is_none() {
            return eprintln!("SKIPPED: this file system does not know when a directory was made");
        }
        let is_of_a_copy = |inode| {
            let (lock_then, home) = (FileId { inode: 1, born_ns: Some(1) }, FileId { inode, ..home });
            let note = LockStamp { lock: Some(lock_then), dir: Some(home), machine: None, place: None };
            note.is_of_a_copy(&lock, dir.path()).unwrap()
        };
        assert!(!is_of_a_copy(home.inode) && is_of_a_copy(home.inode + 1));
    }

    #[test]
    fn moving_a_directorys_contents_preserves_its_files_and_mode() {
        let root = tempfile::tempdir().unwrap();
        let (from, to) = (root.path().join("attempts"), root.path().join("aside"));
        fs::create_dir_all(from.join("7/0")).unwrap();
        fs::write(from.join("7/0/log"), "output").unwrap();
        fs::set_permissions(&from, Permissions::from_mode(0o711)).unwrap();
        move_contents(&from, &to).unwrap();
        assert_eq!(fs::read_to_string(to.join("7/0/log")).unwrap(), "output");
        assert!(!from.exists() && fs::metadata(&to).unwrap().mode() & 0o777 == 0o711);
    }

    #[test]
    fn copy_detection_prefers_birth_time_to_the_inode_number() {
        let mark = |inode, born_ns| FileId { inode, born_ns };
        assert!(mark(7, Some(2)).is_copy_of(mark(7, Some(1))), "the same number in another file system");
        assert!(!mark(8, Some(1)).is_copy_of(mark(7, Some(1))), "a file system that numbers anew when it is mounted");
        assert!(mark(8, None).is_copy_of(mark(7, Some(1))) && !mark(7, None).is_copy_of(mark(7, None)));
        for mark in [mark(7, None), mark(7, Some(1))] {
            assert_eq!(FileId::parse(mark.text().split(' ')), Some(mark));
        }
        assert_eq!(LockStamp::parse(""), LockStamp::default());
        let earlier = LockStamp { lock: Some(mark(7, Some(1))), ..LockStamp::default() };
        assert_eq!(LockStamp::parse("7 1\n"), earlier, "of an earlier release");
    }
}
