//! A data directory's lock and IDENTITY file. Rejects a directory that belongs to another cluster, lost its identity,
//! or has an identity that differs from the copy kept with its log. The log, the vote and the image are checked by
//! their own modules.

use std::fmt;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock, syncfs};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::copy_detection::{self, DirOrigin};
use super::handle::OpenDir;
use super::{IDENTITY, IMAGE_DIR, LOG_DIR, SNAPSHOT_DIR, hard_links};

/// Version of the directory's layout: the date on which it was fixed.
const FORMAT: u32 = 20_261_125;
const LOCK: &str = "LOCK";
/// An agent keeps the id of its machine in this file, beside its lock.
const AGENTS: &str = "machine";
const AGENTS_LOCK: &str = "lock";

/// The cluster's id: random, drawn once when the group is founded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterId(pub [u8; 16]);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::str::FromStr for ClusterId {
    type Err = String;

    /// Reads 32 hex digits.
    fn from_str(text: &str) -> Result<Self, String> {
        let id = hex::FromHex::from_hex(text).map(Self);
        id.map_err(|_| format!("{text:?} is not a cluster ID: expected 32 hex digits"))
    }
}

/// How far this replica's membership has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// The replica is bootstrapping the group. The first entry may not be written yet.
    Founding,
    /// The replica has requested to join. Its log may still be empty.
    Joining,
    /// The group's membership includes it: an empty log means that entries were lost.
    Member,
}

/// A replica's identity. Ids are never reused: if the directory is lost, so is its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    /// Random, never 0.
    pub replica: u64,
    pub stage: Stage,
}

impl Identity {
    /// The identity of a new replica, with a random id.
    pub fn new(cluster: ClusterId, stage: Stage) -> Self {
        Self { cluster, replica: rand::random_range(1..=u64::MAX), stage }
    }
}

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    /// In hex.
    cluster: String,
    /// Decimal text, since some JSON readers lose precision above 2^53.
    replica: String,
    stage: Stage,
}

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("{}: cannot {doing}: {source}", path.display())]
    Io { doing: &'static str, path: PathBuf, source: io::Error },
    #[error("{} is in use by another process", .0.display())]
    InUse(PathBuf),
    #[error(
        "{} contains files, but no {IDENTITY}. Use another directory. If a replica has lost this file, remove it \
         from the group and let it join again with an empty directory, as a new member",
        .0.display()
    )]
    Missing(PathBuf),
    #[error(
        "{} is missing or damaged, but the log directory has a copy: restore it with cp {} {}, and start the \
         replica again",
        path.display(), copy.display(), path.display()
    )]
    Lost { path: PathBuf, copy: PathBuf },
    #[error(
        "{} belongs to replica {found}, but the log belongs to replica {own}: one of them was copied or mounted \
         from another replica, so voting is unsafe. If it is the file, restore it with cp {} {}; otherwise \
         restore the right log",
        path.display(), copy.display(), path.display()
    )]
    Mixed { path: PathBuf, found: u64, copy: PathBuf, own: u64 },
    #[error("{} can't be read: {what}. Restore it from a backup, or remove this replica from the group and let it \
         join again with an empty directory", path.display())]
    Damaged { path: PathBuf, what: String },
    #[error("{} has format {found}, but this version supports {FORMAT}: use the newer version that wrote it", path.display())]
    Format { path: PathBuf, found: u32 },
    #[error("{} belongs to cluster {found}, the group is cluster {wanted}: use another directory, or join its own \
         cluster", path.display())]
    Foreign { path: PathBuf, found: ClusterId, wanted: ClusterId },
    #[error(
        "{} belongs to replica {replica} of cluster {cluster} already. Start it without --bootstrap, or use \
         another directory for a new cluster",
        path.display()
    )]
    Founded { path: PathBuf, cluster: ClusterId, replica: u64 },
    #[error("{} is an agent's directory (it contains {AGENTS}): give the replica another one", .0.display())]
    Agents(PathBuf),
    #[error("{} is not empty, it has {found:?}: use a new or empty directory", path.display())]
    NotEmpty { path: PathBuf, found: String },
    #[error(
        "{} is not a replica's directory: start the first replica of a group with --bootstrap, others with \
         --join. If a replica ran here before, its disk is not mounted: mount it, and start the replica as before",
        .0.display()
    )]
    NoReplica(PathBuf),
}

/// A locked directory. Dropping this value releases the lock.
#[derive(Debug)]
pub struct DataDir {
    dir: PathBuf,
    lock: File,
    /// Holds a shared lock on the directory, which stops systemd-tmpfiles from removing old files.
    _directory: Option<File>,
}

impl Drop for DataDir {
    /// Closing alone would not do: a child that another thread has just forked holds the lock, too, until its exec.
    fn drop(&mut self) {
        let _ = flock(&self.lock, FlockOperation::Unlock);
    }
}

impl DataDir {
    /// Creates the directory if needed, for its owner alone, and locks it.
    pub fn lock(dir: &Path) -> Result<Self, IdentityError> {
        if let Some(parent) = dir.parent() {
            fs::create_dir_all(parent).map_err(io_error("create", parent))?;
        }
        match DirBuilder::new().mode(PRIVATE).create(dir) {
            Err(err) if !dir.is_dir() => return Err(io_error("create", dir)(err)),
            _ => {}
        }
        let path = dir.join(LOCK);
        let lock =
            OpenOptions::new().create(true).truncate(false).write(true).open(&path).map_err(io_error("open", &path))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {
                let directory = File::open(dir).ok();
                if let Some(directory) = &directory {
                    let _ = flock(directory, FlockOperation::NonBlockingLockShared);
                }
                Ok(Self { dir: dir.to_owned(), lock, _directory: directory })
            }
            Err(Errno::WOULDBLOCK) => Err(IdentityError::InUse(dir.to_owned())),
            Err(err) => Err(io_error("lock", &path)(err.into())),
        }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Reads the identity; `None` in an empty directory. Fails if replica data has a missing or mismatched identity, or
    /// if the directory is an agent's.
    pub fn identity(&self) -> Result<Option<Identity>, IdentityError> {
        let path = self.dir.join(IDENTITY);
        let (copy, log_identity) = (self.copy(), self.log_identity());
        let lost = || IdentityError::Lost { path: path.clone(), copy: copy.clone() };
        match fs::read(&path) {
            Ok(bytes) => {
                let identity = match parse(&path, &bytes) {
                    Err(IdentityError::Damaged { .. }) if log_identity.is_some() => return Err(lost()),
                    parsed => parsed?,
                };
                if let Some(log) = log_identity.filter(|log| log.replica != identity.replica) {
                    return Err(IdentityError::Mixed { path, found: identity.replica, copy, own: log.replica });
                }
                // A crash may have come between the rename of the file and the sync of the directory.
                self.sync()?;
                Ok(Some(identity))
            }
            Err(err) if err.kind() == io::ErrorKind::NotFound => {
                if log_identity.is_some() {
                    Err(lost())
                } else if self.holds_other_files()? {
                    Err(IdentityError::Missing(self.dir.clone()))
                } else if [AGENTS, AGENTS_LOCK].iter().all(|name| self.dir.join(name).is_file()) {
                    Err(IdentityError::Agents(self.dir.clone()))
                } else {
                    Ok(None)
                }
            }
            Err(err) => Err(io_error("read", &path)(err)),
        }
    }

    /// Replaces the identity atomically and durably.
    pub fn write(&self, identity: &Identity) -> Result<(), IdentityError> {
        let stored = Stored {
            format: FORMAT,
            cluster: identity.cluster.to_string(),
            replica: identity.replica.to_string(),
            stage: identity.stage,
        };
        let text = serde_json::to_string_pretty(&stored).expect("plain fields always encode") + "\n";
        self.replace(IDENTITY, text.as_bytes())?;
        self.name_log(identity);
        Ok(())
    }

    /// The copy of the identity in the log's directory.
    fn copy(&self) -> PathBuf {
        self.dir.join(LOG_DIR).join(IDENTITY)
    }

    /// The identity stored with the log; `None` for a new log, or one from an earlier release.
    fn log_identity(&self) -> Option<Identity> {
        let path = self.copy();
        fs::read(&path).ok().and_then(|bytes| parse(&path, &bytes).ok())
    }

    /// Copies the identity into the log's directory, if that exists.
    pub(crate) fn name_log(&self, identity: &Identity) {
        if !self.dir.join(LOG_DIR).is_dir() || self.log_identity().as_ref() == Some(identity) {
            return;
        }
        let path = self.copy();
        if let Err(error) = fs::read(self.dir.join(IDENTITY)).and_then(|bytes| write_private(&path, &bytes)) {
            tracing::warn!(path = %path.display(), %error, "failed to record the log's owner");
        }
    }

    /// Replaces a file in the directory atomically and durably.
    pub(crate) fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), IdentityError> {
        let path = self.dir.join(name);
        write_private(&path, bytes).map_err(io_error("write", &path))
    }

    /// Makes the directory's file names durable.
    fn sync(&self) -> Result<(), IdentityError> {
        File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(io_error("sync", &self.dir))
    }

    /// Determines whether the directory is the original or a copy. An unmarked directory or an accepted copy is marked
    /// as original. Hard-linked files are always replaced with private copies.
    pub(crate) fn origin(&self, accepts_copy: bool) -> Result<DirOrigin, IdentityError> {
        let found = copy_detection::detect_at_startup(&self.dir).map_err(io_error("locate", &self.dir))?;
        let linked = hard_links::find(&self.dir);
        for path in &linked {
            hard_links::make_own(path).map_err(io_error("unshare the hard link", path))?;
        }
        if !linked.is_empty() {
            tracing::info!(files = linked.len(), "replaced hard links in this replica's directory with copies");
        }
        if found == DirOrigin::Copy {
            // Tools that copy files don't sync them.
            File::open(&self.dir).and_then(|dir| Ok(syncfs(&dir)?)).map_err(io_error("sync", &self.dir))?;
            if !accepts_copy {
                return Ok(found);
            }
            tracing::warn!(
                dir = %self.dir.display(),
                "this directory is a copy, and is accepted as it is: jobs, locks and results that were acknowledged after it was made are lost \
                 unless enough of the other replicas have them"
            );
        }
        if (found != DirOrigin::Own || !linked.is_empty())
            && let Err(error) = copy_detection::mark_original(&self.dir)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "failed to record the location of the data directory");
        }
        Ok(DirOrigin::Own)
    }

    /// Records the state of the log's files at a clean shutdown, after the last write.
    pub(crate) fn record_clean_shutdown(&self) {
        if let Err(error) = copy_detection::record_clean_shutdown(&self.dir) {
            tracing::warn!(dir = %self.dir.display(), %error, "failed to record the log's state at shutdown");
        }
    }

    /// Closes the subdirectories to other accounts, since they hold the jobs' environments. The directory itself may
    /// hold other files, and keeps its mode.
    pub(crate) fn close_to_others(&self) {
        let owned = OWNED.iter().chain(&SET_ASIDE).map(|name| self.dir.join(name));
        for path in owned.filter(|path| path.is_dir()) {
            let is_open = |found: fs::Metadata| found.permissions().mode() & 0o077 != 0;
            let closed = match fs::metadata(&path).map(is_open) {
                Ok(true) => fs::set_permissions(&path, Permissions::from_mode(PRIVATE)),
                found => found.map(drop),
            };
            if let Err(error) = closed {
                tracing::warn!(path = %path.display(), %error, "failed to restrict permissions; other users may be able to read this path");
            }
        }
    }

    /// Fails unless the directory is empty, apart from replica metadata, process logs, dotfiles and `lost+found`.
    pub(crate) fn check_empty(&self) -> Result<(), IdentityError> {
        const BEFORE: [&str; 8] =
            [LOCK, "env", "ca.pem", "join-token", "old-join-token", "addresses.json", "allowed-accounts", "lost+found"];
        let may_be = |name: &str| {
            let ends = [".new", ".log", ".pid", ".unfinished"];
            name.starts_with('.') || BEFORE.contains(&name) || ends.iter().any(|end| name.ends_with(end))
        };
        let entries = fs::read_dir(&self.dir).map_err(io_error("list", &self.dir))?;
        for entry in entries {
            let found = entry.map_err(io_error("list", &self.dir))?.file_name().to_string_lossy().into_owned();
            if !may_be(&found) {
                return Err(IdentityError::NotEmpty { path: self.dir.clone(), found });
            }
        }
        Ok(())
    }

    /// Whether the directory holds a replica's data. The lock, an unfinished first identity, `env` and the process's
    /// logs don't count: they may be there before the replica.
    fn holds_other_files(&self) -> Result<bool, IdentityError> {
        let entries = fs::read_dir(&self.dir).map_err(io_error("list", &self.dir))?;
        for entry in entries {
            let name = entry.map_err(io_error("list", &self.dir))?.file_name();
            if OWNED.iter().any(|owned| name == *owned) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Subdirectories of a replica. If they exist without an identity, the identity was lost.
const OWNED: [&str; 3] = [LOG_DIR, IMAGE_DIR, SNAPSHOT_DIR];
/// Damaged data that recovery set aside for inspection.
const SET_ASIDE: [&str; 2] = ["image.damaged", "snapshots.damaged"];
/// Mode of a directory that only its owner may enter.
const PRIVATE: u32 = 0o700;

/// Whether this directory's replica can start without `--bootstrap` or `--join`.
pub fn has_begun(dir: &Path) -> bool {
    let path = dir.join(IDENTITY);
    let identity = fs::read(&path).ok().and_then(|bytes| parse(&path, &bytes).ok());
    identity.is_some_and(|identity| identity.stage != Stage::Joining)
}

fn parse(path: &Path, bytes: &[u8]) -> Result<Identity, IdentityError> {
    let damaged = |what: String| IdentityError::Damaged { path: path.to_owned(), what };
    let stored: Stored = serde_json::from_slice(bytes).map_err(|err| damaged(err.to_string()))?;
    if stored.format != FORMAT {
        return Err(IdentityError::Format { path: path.to_owned(), found: stored.format });
    }
    let cluster = stored.cluster.parse().map_err(damaged)?;
    let replica = stored.replica.parse().ok().filter(|id| *id != 0);
    let replica =
        replica.ok_or_else(|| damaged(format!("replica id {:?} is not a positive number", stored.replica)))?;
    Ok(Identity { cluster, replica, stage: stored.stage })
}

fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    move |source| IdentityError::Io { doing, path: path.to_owned(), source }
}

/// Atomically writes a file that only its owner can read.
pub(crate) fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidFilename.into());
    };
    OpenDir::open(dir)?.write_private(Path::new(name), bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        Identity::new(ClusterId([7; 16]), Stage::Founding)
    }

    #[test]
    fn an_identity_round_trips_through_its_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let home = DataDir::lock(dir.path()).expect("locked");
        assert_eq!(home.identity().expect("empty"), None);
        let mine = identity();
        home.write(&mine).expect("written");
        assert_eq!(home.identity().expect("read"), Some(mine));
        let member = Identity { stage: Stage::Member, ..mine };
        home.write(&member).expect("written again");
        assert_eq!(home.identity().expect("read"), Some(member));
    }

    #[test]
    fn a_data_directory_can_be_locked_only_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let first = DataDir::lock(dir.path()).expect("locked");
        assert!(matches!(DataDir::lock(dir.path()), Err(IdentityError::InUse(_))));
        drop(first);
        DataDir::lock(dir.path()).expect("free again");
    }

    #[test]
    fn a_log_without_an_identity_file_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join(LOG_DIR)).expect("made");
        let home = DataDir::lock(dir.path()).expect("locked");
        assert!(matches!(home.identity(), Err(IdentityError::Missing(_))));
    }

    #[test]
    fn a_lost_or_foreign_identity_file_is_detected_using_its_copy_in_the_log() {
        let dir = tempfile::tempdir().expect("a directory");
        let home = DataDir::lock(dir.path()).expect("locked");
        fs::create_dir(dir.path().join(LOG_DIR)).expect("made");
        let mine = identity();
        home.write(&mine).expect("written");
        assert_eq!(home.identity().expect("read"), Some(mine));
        let path = dir.path().join(IDENTITY);
        fs::write(&path, "").expect("emptied");
        assert!(matches!(home.identity(), Err(IdentityError::Lost { .. })));
        fs::remove_file(&path).expect("removed");
        let message = home.identity().expect_err("lost").to_string();
        let copy = dir.path().join("log/IDENTITY");
        assert!(message.contains(&format!("cp {} {}", copy.display(), path.display())), "{message}");

        let (theirs, other) = (identity(), tempfile::tempdir().expect("a directory"));
        DataDir::lock(other.path()).expect("locked").write(&theirs).expect("written");
        fs::copy(other.path().join(IDENTITY), &path).expect("copied");
        let Err(IdentityError::Mixed { found, own, .. }) = home.identity() else { panic!("it is another replica's") };
        assert_eq!((found, own), (theirs.replica, mine.replica));
        fs::copy(copy, &path).expect("put back");
        assert_eq!(home.identity().expect("read"), Some(mine));
    }

    #[test]
    fn a_replica_rejects_an_agents_data_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let home = DataDir::lock(dir.path()).expect("locked");
        for before in ["env", "r1.log", "pid.pid", ".cache", "IDENTITY.new", "lock"] {
            fs::write(dir.path().join(before), "").expect("written");
        }
        fs::create_dir(dir.path().join("lost+found")).expect("made");
        assert_eq!(home.identity().expect("no replica's yet"), None);
        assert!(matches!(home.check_empty(), Err(IdentityError::NotEmpty { found, .. }) if found == "lock"));
        fs::write(dir.path().join("machine"), "").expect("written");
        assert!(matches!(home.identity(), Err(IdentityError::Agents(_))));
        for agents in ["lock", "machine"] {
            fs::remove_file(dir.path().join(agents)).expect("removed");
        }
        home.check_empty().expect("nothing foreign");
    }

    #[test]
    fn a_damaged_or_newer_identity_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let home = DataDir::lock(dir.path()).expect("locked");
        home.write(&identity()).expect("written");
        let path = dir.path().join(IDENTITY);
        let text = fs::read_to_string(&path).expect("read");
        fs::write(&path, &text[..text.len() / 2]).expect("cut");
        assert!(matches!(home.identity(), Err(IdentityError::Damaged { .. })));
        fs::write(&path, text.replace(&FORMAT.to_string(), "99999999")).expect("newer");
        assert!(matches!(home.identity(), Err(IdentityError::Format { found: 99_999_999, .. })));
    }
}
