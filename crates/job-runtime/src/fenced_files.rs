//! Fencing: keeps a late attempt from writing over the work of a newer one. A target is a job's own file or directory,
//! on a file system that all attempts share, with a durable record of the highest token that it has seen.
//!
//! The record is `.NAME.fence` beside the target: lines of 32 bytes, `TOKEN CRC32`, appended and synced before anything
//! is done under a new token. It is locked with flock(2), and is only as good as the file system's flock: NFS since
//! Linux 2.6.12 and Lustre with `-o flock` share it among all clients; where locks are local to a machine, it excludes
//! only attempts on that machine. Tokens are compared as numbers, so a target must belong to jobs of one cluster.
//!
//! The parent of a mount point, or of a link into another file system, is each machine's own. The record of such a target
//! is `.fence` within the mount point, or that of the link's destination.
//!
//! The caller supplies the token (`ARES_FENCING_TOKEN`) and runs the command.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{CWD, FlockOperation, RenameFlags, Timespec, Timestamps, UTIME_NOW, flock, futimens, renameat_with};

/// Bytes of a record's line. It divides every disk's block size, so no line spans two blocks.
const LINE_BYTES: usize = 32;
/// Wait between two attempts to take a lock that another process holds.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("token {token} is older than {highest}, which {} has seen: a later attempt owns it now; nothing was \
         changed", target.display())]
    Stale { target: PathBuf, token: u64, highest: u64 },
    #[error("the fence record {} was locked by another step for {waited:?}", record.display())]
    Locked { record: PathBuf, waited: Duration },
    #[error("the fence record {} is damaged at byte {offset}: restore it, or write into it the highest token that may ever have been used (ares show JOB names them)", record.display())]
    Damaged { record: PathBuf, offset: usize },
    #[error("{}: {what}", path.display())]
    BadTarget { path: PathBuf, what: &'static str },
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Io { path, source }
}

/// A fenced file or directory. It need not exist; its parent must.
#[derive(Clone, Debug)]
pub struct Target {
    parent: PathBuf,
    name: String,
    /// The record on the target's own file system, if that is not its parent's.
    across: Option<PathBuf>,
}

/// The target's lock, held under the newest token. The lock ends when the last copy of its descriptor is closed.
#[derive(Debug)]
pub struct TargetLock {
    target: Target,
    token: u64,
    record: File,
}

impl Target {
    pub fn at(path: &Path) -> Result<Self, Error> {
        let bad = |what| Error::BadTarget { path: path.to_owned(), what };
        let name = path.file_name().ok_or_else(|| bad("does not end in a file or directory name"))?;
        let name = name.to_str().ok_or_else(|| bad("its name is not UTF-8"))?.to_owned();
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let parent = parent.canonicalize().map_err(at(parent))?;
        let across = record_across(&parent, &parent.join(&name));
        Ok(Self { parent, name, across })
    }

    pub fn path(&self) -> PathBuf {
        self.parent.join(&self.name)
    }

    pub fn record_path(&self) -> PathBuf {
        self.across.clone().unwrap_or_else(|| self.record_beside())
    }

    /// This record applies even if `across` is set: a job that an earlier release started may use only this one,
    /// and a link may be replaced.
    fn record_beside(&self) -> PathBuf {
        self.parent.join(format!(".{}.fence", self.name))
    }

    /// Where the token's holder prepares the content to publish: beside the target, so that a rename is enough.
    pub fn staging(&self, token: u64) -> PathBuf {
        self.parent.join(format!(".{}.{token}-{}.new", self.name, std::process::id()))
    }

    /// The highest token seen; `None` = no token yet.
    pub fn highest(&self) -> Result<Option<u64>, Error> {
        let highest_in = |path: &Path| match File::open(path) {
            Ok(mut file) => read(&mut file, path).map(|(highest, _)| highest),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(at(path)(error)),
        };
        Ok(highest_in(&self.record_beside())?.max(self.across.as_deref().map(highest_in).transpose()?.flatten()))
    }

    /// Refuses a token older than the newest one, and changes nothing. The answer may be outdated at once: only the
    /// lock of [`Target::admit`] excludes other attempts.
    pub fn check(&self, token: u64) -> Result<(), Error> {
        self.judge(token, self.highest()?)
    }

    /// Takes the lock, waiting at most `wait` (`None` = without limit), and records the token on disk as the newest.
    /// Every older token is refused from then on.
    pub fn admit(&self, token: u64, wait: Option<Duration>) -> Result<TargetLock, Error> {
        if self.across.is_some() {
            self.check(token)?;
            match self.admit_in(self.record_beside(), token, wait) {
                // Few users may write beside a mount point.
                Ok(_) | Err(Error::Io { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(TargetLock { target: self.clone(), token, record: self.admit_in(self.record_path(), token, wait)? })
    }

    /// Returns the record, locked.
    fn admit_in(&self, path: PathBuf, token: u64, wait: Option<Duration>) -> Result<File, Error> {
        let existed = path.exists();
        let mut options = OpenOptions::new();
        let mut record = options.read(true).write(true).create(true).truncate(false).open(&path).map_err(at(&path))?;
        lock(&record, &path, wait)?;
        let (highest, good) = read(&mut record, &path)?;
        self.judge(token, highest)?;
        if highest != Some(token) {
            append(&mut record, good, token).map_err(at(&path))?;
        } else {
            // Refresh the timestamps, so that age-based purges spare a record in use.
            let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
            let _ = futimens(&record, &Timestamps { last_access: now, last_modification: now });
        }
        if !existed || good == 0 {
            sync_dir(path.parent().unwrap_or(&self.parent))?;
        }
        Ok(record)
    }

    fn judge(&self, token: u64, highest: Option<u64>) -> Result<(), Error> {
        match highest.filter(|highest| *highest > token) {
            Some(highest) => Err(Error::Stale { target: self.path(), token, highest }),
            None => Ok(()),
        }
    }

    /// Refuses a target that no rename can replace.
    pub fn check_replaceable(&self) -> Result<(), Error> {
        let path = self.path();
        if is_mount_point(&path) {
            return Err(Error::BadTarget { path, what: "it is a mount point; only paths inside it can be replaced" });
        }
        Ok(())
    }

    /// The token in the name of a staging path of this target.
    fn staged_by(&self, name: &str) -> Option<u64> {
        let middle = name.strip_prefix(&format!(".{}.", self.name))?.strip_suffix(".new")?;
        let (token, pid) = middle.split_once('-')?;
        pid.parse::<u32>().ok()?;
        token.parse().ok()
    }
}

impl TargetLock {
    /// Puts `new` (a file or directory on the target's file system) in the target's place, synced and whole: readers
    /// see either the old content or the new. Also removes what older attempts left in staging.
    pub fn publish(&self, new: &Path) -> Result<(), Error> {
        sync_tree(new)?;
        let path = self.target.path();
        let exchanged = match (new.symlink_metadata(), path.symlink_metadata()) {
            (Ok(new), Ok(old)) => new.is_dir() || old.is_dir(),
            _ => false,
        };
        let flags = if exchanged { RenameFlags::EXCHANGE } else { RenameFlags::empty() };
        let renamed = if exchanged {
            renameat_with(CWD, new, CWD, &path, flags).map_err(io::Error::from)
        } else {
            fs::rename(new, &path)
        };
        renamed.map_err(at(&path))?;
        sync_dir(&self.target.parent)?;
        if exchanged {
            // The exchange put the old content under this name.
            remove(new)?;
        }
        self.tidy()
    }

    fn tidy(&self) -> Result<(), Error> {
        for entry in fs::read_dir(&self.target.parent).map_err(at(&self.target.parent))?.flatten() {
            let name = entry.file_name();
            let staged = name.to_str().and_then(|name| self.target.staged_by(name));
            if staged.is_some_and(|token| token < self.token) {
                remove(&entry.path())?;
            }
        }
        Ok(())
    }
}

impl AsFd for TargetLock {
    /// The lock's descriptor: a command that inherits it keeps the lock for as long as one of its processes lives.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.record.as_fd()
    }
}

/// The record of a target that lies on another file system than its parent.
fn record_across(parent: &Path, path: &Path) -> Option<PathBuf> {
    let real = path.canonicalize().ok()?;
    if real.is_dir() && is_mount_point(&real) {
        return Some(real.join(".fence"));
    }
    let (real_parent, name) = (real.parent()?, real.file_name()?.to_str()?);
    (device(real_parent)? != device(parent)?).then(|| real_parent.join(format!(".{name}.fence")))
}

/// Before Linux 5.8 this compares device numbers, which can miss a bind mount.
fn is_mount_point(path: &Path) -> bool {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{AtFlags, StatxAttributes, StatxFlags, statx};
        if let Ok(stat) = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())
            && stat.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT)
        {
            return stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
        }
    }
    device(path).zip(path.parent().and_then(device)).is_some_and(|(own, parents)| own != parents)
}

fn device(path: &Path) -> Option<u64> {
    path.symlink_metadata().ok().map(|meta| meta.dev())
}

/// Removes a file or a whole directory; a missing path is no error.
pub fn remove(path: &Path) -> Result<(), Error> {
    let removed = match path.symlink_metadata() {
        Ok(meta) if meta.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(at(path)(error)),
        _ => Ok(()),
    }
}

fn lock(record: &File, path: &Path, wait: Option<Duration>) -> Result<(), Error> {
    let Some(wait) = wait else {
        return flock(record, FlockOperation::LockExclusive).map_err(|errno| at(path)(errno.into()));
    };
    let began = Instant::now();
    loop {
        match flock(record, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(rustix::io::Errno::WOULDBLOCK) if began.elapsed() < wait => std::thread::sleep(LOCK_POLL_INTERVAL),
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(Error::Locked { record: path.to_owned(), waited: wait }),
            Err(errno) => return Err(at(path)(errno.into())),
        }
    }
}

fn line(token: u64) -> String {
    let token = format!("{token:020}");
    format!("{token} {:08x}  \n", crc32fast::hash(token.as_bytes()))
}

/// The highest token, and the length in bytes of all whole lines. An unfinished last line does not count: its sync
/// never returned, so nothing was done under its token.
fn read(record: &mut File, path: &Path) -> Result<(Option<u64>, usize), Error> {
    let mut bytes = Vec::new();
    record.seek(SeekFrom::Start(0)).and_then(|_| record.read_to_end(&mut bytes)).map_err(at(path))?;
    let mut highest = None;
    let whole = bytes.chunks_exact(LINE_BYTES);
    let good = bytes.len() - whole.remainder().len();
    for (number, text) in whole.enumerate() {
        let token = std::str::from_utf8(text).ok().and_then(|text| text.get(..20)?.parse::<u64>().ok());
        let token = token.filter(|token| line(*token).as_bytes() == text);
        let damaged = || Error::Damaged { record: path.to_owned(), offset: number * LINE_BYTES };
        highest = highest.max(Some(token.ok_or_else(damaged)?));
    }
    Ok((highest, good))
}

fn append(record: &mut File, good: usize, token: u64) -> io::Result<()> {
    record.set_len(good as u64)?;
    record.seek(SeekFrom::Start(good as u64))?;
    record.write_all(line(token).as_bytes())?;
    record.sync_all()
}

fn sync_dir(path: &Path) -> Result<(), Error> {
    File::open(path).and_then(|dir| dir.sync_all()).map_err(at(path))
}

fn sync_tree(path: &Path) -> Result<(), Error> {
    let meta = path.symlink_metadata().map_err(at(path))?;
    if meta.is_dir() {
        for entry in fs::read_dir(path).map_err(at(path))? {
            sync_tree(&entry.map_err(at(path))?.path())?;
        }
    } else if !meta.is_file() {
        // A symbolic link is synced with its directory.
        return Ok(());
    }
    File::open(path).and_then(|file| file.sync_all()).map_err(at(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A child that another test has just forked holds each lock until its exec.
    const SOON: Option<Duration> = Some(Duration::from_secs(30));

    fn target() -> (tempfile::TempDir, Target) {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::at(&dir.path().join("model")).unwrap();
        (dir, target)
    }

    #[test]
    fn a_token_below_the_highest_admitted_is_rejected() {
        let (_dir, target) = target();
        target.check(5).unwrap();
        drop(target.admit(5, SOON).unwrap());
        drop(target.admit(5, SOON).unwrap());
        drop(target.admit(9, SOON).unwrap());
        assert!(matches!(target.admit(5, SOON), Err(Error::Stale { token: 5, highest: 9, .. })));
        assert!(matches!(target.check(8), Err(Error::Stale { .. })));
        assert_eq!(target.highest().unwrap(), Some(9));
    }

    #[test]
    fn the_lock_is_held_until_its_last_descriptor_closes() {
        let (_dir, target) = target();
        let held = target.admit(5, SOON).unwrap();
        let copy = held.as_fd().try_clone_to_owned().unwrap();
        drop(held);
        assert!(matches!(target.admit(9, Some(Duration::ZERO)), Err(Error::Locked { .. })));
        drop(copy);
        target.admit(9, SOON).unwrap();
    }

    #[test]
    fn publish_replaces_the_target_and_removes_stale_staging_files() {
        let (dir, target) = target();
        let stage = |token: u64, text: &str| {
            let new = target.staging(token);
            fs::create_dir(&new).unwrap();
            fs::write(new.join("weights"), text).unwrap();
            new
        };
        let (old, new) = (stage(5, "old"), stage(9, "new"));
        target.admit(9, SOON).unwrap().publish(&new).unwrap();
        assert!(!old.exists() && !new.exists());
        let newer = stage(9, "newer");
        target.admit(9, SOON).unwrap().publish(&newer).unwrap();
        assert_eq!(fs::read_to_string(target.path().join("weights")).unwrap(), "newer");
        let names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names.len(), 2, "{names:?}");
        fs::write(target.staging(9), "a file").unwrap();
        target.admit(9, SOON).unwrap().publish(&target.staging(9)).unwrap();
        assert_eq!(fs::read_to_string(target.path()).unwrap(), "a file");
    }

    #[test]
    fn a_torn_record_line_is_ignored_and_a_corrupt_one_is_an_error() {
        let (_dir, target) = target();
        drop(target.admit(5, SOON).unwrap());
        let path = target.record_path();
        let mut bytes = fs::read(&path).unwrap();
        assert_eq!(bytes.len(), LINE_BYTES);
        bytes.extend(&line(7).as_bytes()[..31]);
        fs::write(&path, &bytes).unwrap();
        assert_eq!(target.highest().unwrap(), Some(5));
        drop(target.admit(6, SOON).unwrap());
        assert_eq!(fs::read(&path).unwrap().len(), 2 * LINE_BYTES);
        bytes[3] ^= 1;
        fs::write(&path, &bytes[..LINE_BYTES]).unwrap();
        assert!(matches!(target.admit(9, SOON), Err(Error::Damaged { offset: 0, .. })));
    }

    #[test]
    fn equivalent_target_paths_share_one_fence_record() {
        let (dir, target) = target();
        assert!(matches!(Target::at(Path::new("/")), Err(Error::BadTarget { .. })));
        fs::create_dir(dir.path().join("sub")).unwrap();
        let other = Target::at(&dir.path().join("sub/../model/")).unwrap();
        assert_eq!(other.record_path(), target.record_path());
    }

    #[test]
    fn a_mount_points_fence_record_is_stored_inside_it() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/proc", dir.path().join("link")).unwrap();
        for path in [Path::new("/proc"), &dir.path().join("link")] {
            let target = Target::at(path).unwrap();
            assert_eq!(target.record_path(), Path::new("/proc/.fence"));
            assert_eq!(target.check_replaceable().is_ok(), path.is_symlink());
        }
    }

    #[test]
    fn symlinks_to_one_shared_directory_share_its_fence_record() {
        let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let shared = tempfile::tempdir_in("/dev/shm").ok();
        let Some(shared) = shared.filter(|shared| device(shared.path()) != device(first.path())) else {
            return eprintln!("SKIPPED: /dev/shm is no file system of its own");
        };
        fs::create_dir(shared.path().join("results")).unwrap();
        let link = |dir: &Path| {
            std::os::unix::fs::symlink(shared.path().join("results"), dir.join("model")).unwrap();
            Target::at(&dir.join("model")).unwrap()
        };
        drop(Target::at(&first.path().join("model")).unwrap().admit(5, SOON).unwrap());
        let (first, second) = (link(first.path()), link(second.path()));
        assert!(matches!(first.admit(4, SOON), Err(Error::Stale { highest: 5, .. })), "the record beside it counts");
        drop(second.admit(9, SOON).unwrap());
        assert!(matches!(first.admit(5, SOON), Err(Error::Stale { highest: 9, .. })));
        fs::remove_file(second.path()).unwrap();
        assert_eq!(Target::at(&second.path()).unwrap().highest().unwrap(), Some(9), "also once the link is replaced");
    }

    #[test]
    fn admitting_a_token_refreshes_the_records_mtime() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::at(&dir.path().join("model")).unwrap();
        drop(target.admit(7, None).unwrap());
        File::open(target.record_path()).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        drop(target.admit(7, None).unwrap());
        assert_ne!(fs::metadata(target.record_path()).unwrap().modified().unwrap(), std::time::UNIX_EPOCH);
    }
}
