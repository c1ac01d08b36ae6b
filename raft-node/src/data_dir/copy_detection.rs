//! Detects whether a data directory is the original or a copy. The file `PLACE` records its own inode and creation time
//! and is never rewritten, so in a copy the record does not match. `raft::election_guards::copy_guard` restricts what a copy
//! may do.
//!
//! An older copy may also overwrite the existing files, which keep their inodes. That sets a file's mtime back and
//! advances its ctime. A backup tool or `chown` also advances the ctime, so a replica that is running or shut down
//! cleanly compares the mtimes with those that it last saw.
//!
//! An overlay, or a tmpfs that is populated at boot, may revert to its initial contents on reboot. A log on such a file
//! system therefore counts as a copy if `PLACE` was written during another boot.
//!
//! Other copies of a whole disk or file system leave all files as they were: they can't be detected here.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;

use job_runtime::atomic_file::{DEFAULT_MODE, Durability, Replacement};
use serde::{Deserialize, Serialize};

use super::{IDENTITY, LOG_DIR};

const FILE: &str = "PLACE";
/// Records the state of the log's files at a clean shutdown.
const SHUTDOWN_FILE: &str = "PLACE.rest";
/// A replica writes a file and renames it within this many nanoseconds, unless the disk hangs.
const RENAME_TOLERANCE_NS: u64 = 3_000_000_000;

/// Whether a data directory is the original or a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirOrigin {
    /// The replica wrote it here.
    Own,
    /// It was copied or restored, or a reboot may have set it back.
    Copy,
    /// It has no `PLACE` file yet.
    Unknown,
}

/// Identifies one file of a file system.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FileId {
    inode: u64,
    /// Creation time in Unix nanoseconds, if the file system knows it.
    #[serde(default)]
    made: Option<u64>,
}

impl FileId {
    fn of(file: &File) -> io::Result<Self> {
        let meta = file.metadata()?;
        let since = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).ok();
        let made = meta.created().ok().and_then(since).and_then(|since| u64::try_from(since.as_nanos()).ok());
        Ok(Self { inode: meta.ino(), made })
    }

    /// Compares creation times if both are known: no copy is created in the same nanosecond, while inode numbers are
    /// reused, and some file systems assign them anew at each mount.
    fn is_same(&self, other: &Self) -> bool {
        match (self.made, other.made) {
            (Some(made), Some(other)) => made == other,
            _ => self.inode == other.inode,
        }
    }
}

/// The file `PLACE`.
#[derive(Serialize, Deserialize)]
struct OriginRecord {
    #[serde(flatten)]
    mark: FileId,
    /// The boot ID when the file was written. Earlier releases omit it.
    #[serde(default)]
    boot: Option<String>,
}

/// Explains why the directory's file system is not persistent, if it is not.
pub fn does_not_last(dir: &Path) -> Option<&'static str> {
    const TMPFS: u32 = 0x0102_1994;
    const OVERLAY: u32 = 0x794c_7630;
    match u32::try_from(rustix::fs::statfs(dir).ok()?.f_type) {
        Ok(TMPFS) => Some("it is in memory (tmpfs), and is lost at a reboot"),
        Ok(OVERLAY) => Some("it is in a container's writable layer (overlayfs), and is deleted with the container"),
        _ => None,
    }
}

/// [`boot`] in the form in which agents register it.
pub(crate) fn boot_id() -> Option<[u8; 16]> {
    hex::FromHex::from_hex(boot()?.replace('-', "")).ok()
}

/// The kernel's random ID for the current boot.
fn boot() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok().map(|id| id.trim().to_owned())
}

/// Whether a reboot since `noted` may have brought back an older state of the directory.
fn may_be_set_back(dir: &Path, noted: Option<String>) -> bool {
    let has_booted = noted.is_some_and(|noted| boot().is_some_and(|now| now != noted));
    has_booted && does_not_last(dir).is_some()
}

/// Determines the directory's origin without changing anything.
pub fn detect(dir: &Path) -> io::Result<DirOrigin> {
    let (settled, boot) = match settled(dir)? {
        Ok(settled) => settled,
        Err(place) => return Ok(place),
    };
    let (files_at_shutdown, files) = (files_at_shutdown(dir)?, files(dir)?);
    let is_own = |file: &LogFile| {
        !file.is_touched(settled) || files_at_shutdown.get(&file.name) == Some(&(file.written, file.bytes))
    };
    let is_whole = files.is_empty() || files.iter().all(is_own) && !may_be_set_back(dir, boot);
    Ok(if is_whole { DirOrigin::Own } else { DirOrigin::Copy })
}

/// The time and boot at which the directory was marked as original, if `PLACE` is still the file written then.
fn settled(dir: &Path) -> io::Result<Result<(u64, Option<String>), DirOrigin>> {
    let file = match File::open(dir.join(FILE)) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Err(DirOrigin::Unknown)),
        Err(error) => return Err(error),
    };
    let noted: Option<OriginRecord> = serde_json::from_reader(&file).ok();
    let (found, meta) = (FileId::of(&file)?, file.metadata()?);
    // `PLACE` is written once, when it is created: a later modification time means that it was overwritten.
    let settled = found.made.unwrap_or_else(|| changed(&meta));
    let is_untouched = written(&meta).saturating_sub(settled) <= RENAME_TOLERANCE_NS;
    let own = noted.filter(|noted| noted.mark.is_same(&found) && is_untouched);
    Ok(own.map(|noted| (settled, noted.boot)).ok_or(DirOrigin::Copy))
}

fn nanos(seconds: i64, nanos: i64) -> u64 {
    seconds.unsigned_abs() * 1_000_000_000 + nanos.unsigned_abs()
}

fn written(meta: &Metadata) -> u64 {
    nanos(meta.mtime(), meta.mtime_nsec())
}

fn changed(meta: &Metadata) -> u64 {
    nanos(meta.ctime(), meta.ctime_nsec())
}

/// A log file's metadata. `written` is its mtime and `changed` its ctime, in nanoseconds.
struct LogFile {
    name: String,
    written: u64,
    changed: u64,
    bytes: u64,
}

impl LogFile {
    /// Whether the file may have been restored since the directory was marked as original. A backup that resets access
    /// times, a hard link, and a new owner or mode look the same.
    fn is_touched(&self, settled: u64) -> bool {
        self.changed > settled && self.changed.saturating_sub(self.written) > RENAME_TOLERANCE_NS
    }
}

fn files(dir: &Path) -> io::Result<Vec<LogFile>> {
    let entries = match fs::read_dir(dir.join(LOG_DIR)) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry?;
        let meta = match entry.metadata() {
            Ok(meta) => meta,
            // A running replica removes log files that it does not need.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        // The identity's copy is no part of the log.
        if meta.is_file() && entry.file_name() != IDENTITY {
            let name = entry.file_name().to_string_lossy().into_owned();
            files.push(LogFile { name, written: written(&meta), changed: changed(&meta), bytes: meta.len() });
        }
    }
    Ok(files)
}

/// Modification times of the log's files, as the running replica saw them.
#[derive(Default)]
pub struct ObservedMtimes(BTreeMap<String, u64>);

impl ObservedMtimes {
    /// Marks the directory as original again if log files were touched but no mtime went backwards, as it would after a
    /// restore. Returns whether it did so.
    pub fn refresh(&mut self, dir: &Path) -> io::Result<bool> {
        let Ok((settled, _)) = settled(dir)? else { return Ok(false) };
        let (touched, untouched): (Vec<_>, Vec<_>) = files(dir)?.into_iter().partition(|file| file.is_touched(settled));
        let is_whole = |file: &LogFile| self.0.get(&file.name).is_some_and(|seen| file.written >= *seen);
        let only_touched = !touched.is_empty() && touched.iter().all(is_whole);
        if only_touched {
            mark_original(dir)?;
        }
        for file in untouched {
            let seen = self.0.entry(file.name).or_default();
            *seen = file.written.max(*seen);
        }
        Ok(only_touched)
    }
}

/// The log's files at a clean shutdown. A file that still has this mtime and size was not restored, even if it was
/// touched.
#[derive(Serialize, Deserialize)]
struct ShutdownRecord {
    /// Identifies this file itself: a copy of it is ignored.
    mark: FileId,
    /// Modification time and size of each file.
    files: BTreeMap<String, (u64, u64)>,
}

/// Records the state of the log's files at a clean shutdown. Nothing may be written after this.
pub fn record_clean_shutdown(dir: &Path) -> io::Result<()> {
    if detect(dir)? != DirOrigin::Own {
        return Ok(());
    }
    let files: BTreeMap<_, _> = files(dir)?.into_iter().map(|file| (file.name, (file.written, file.bytes))).collect();
    write_marked(dir, SHUTDOWN_FILE, |mark| serde_json::to_vec(&ShutdownRecord { mark, files }))
}

/// The files in the shutdown record; empty if the record is missing or is itself a copy.
fn files_at_shutdown(dir: &Path) -> io::Result<BTreeMap<String, (u64, u64)>> {
    let file = match File::open(dir.join(SHUTDOWN_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        // Ignoring the error could make the directory look like a copy.
        opened => opened?,
    };
    let made = FileId::of(&file)?.made;
    let rest: Option<ShutdownRecord> = serde_json::from_reader(&file).ok();
    let own = rest.filter(|rest| made.is_some() && made == rest.mark.made);
    Ok(own.map(|rest| rest.files).unwrap_or_default())
}

/// Runs [`detect`] and removes the shutdown record, which becomes stale once the replica writes again.
pub fn detect_at_startup(dir: &Path) -> io::Result<DirOrigin> {
    let found = detect(dir)?;
    let rest = dir.join(SHUTDOWN_FILE);
    if rest.exists() {
        if found == DirOrigin::Own
            && let Err(error) = mark_original(dir)
        {
            tracing::warn!(dir = %dir.display(), %error, "failed to record the location of the data directory");
        }
        fs::remove_file(&rest)?;
        File::open(dir)?.sync_all()?;
    }
    Ok(found)
}

/// Marks the directory, with its current files, as the original.
pub fn mark_original(dir: &Path) -> io::Result<()> {
    write_marked(dir, FILE, |mark| serde_json::to_vec(&OriginRecord { mark, boot: boot() }))
}

/// Writes a new file that records its own `FileId`.
fn write_marked(dir: &Path, name: &str, text: impl FnOnce(FileId) -> serde_json::Result<Vec<u8>>) -> io::Result<()> {
    let replacement = Replacement::with_temp(&dir.join(name), dir.join(format!("{name}.new")), DEFAULT_MODE)?;
    let text = text(FileId::of(replacement.file())?)?;
    replacement.commit_bytes(&text, Durability::Full)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Creates an original directory with a log file modified 10 s ago, and returns that file's path.
    fn settled_log(dir: &Path) -> std::path::PathBuf {
        let segment = dir.join(LOG_DIR).join("1.log");
        fs::create_dir(dir.join(LOG_DIR)).expect("made");
        fs::write(&segment, "entries").expect("written");
        set_back(&segment, 10);
        mark_original(dir).expect("noted");
        std::thread::sleep(Duration::from_millis(20));
        segment
    }

    fn set_back(file: &Path, seconds: u64) {
        let then = SystemTime::now() - Duration::from_secs(seconds);
        File::options().append(true).open(file).and_then(|file| file.set_modified(then)).expect("set back");
    }

    #[test]
    fn a_hard_link_backup_of_a_running_replica_is_not_mistaken_for_a_copy() {
        let dir = tempfile::tempdir().expect("a directory");
        let (dir, segment) = (dir.path(), settled_log(dir.path()));
        let mut seen = ObservedMtimes::default();
        assert!(!seen.refresh(dir).expect("read"));
        fs::hard_link(&segment, dir.join("backup")).expect("linked");
        assert_eq!(detect(dir).expect("read"), DirOrigin::Copy, "by the count of links alone");
        assert!(seen.refresh(dir).expect("read"));
        assert_eq!(detect(dir).expect("read"), DirOrigin::Own);
        std::thread::sleep(Duration::from_millis(20));
        set_back(&segment, 86_400);
        assert!(!seen.refresh(dir).expect("read") && !seen.refresh(dir).expect("read"));
        assert_eq!(detect(dir).expect("read"), DirOrigin::Copy, "an older one");
    }

    #[test]
    fn after_a_clean_shutdown_only_restored_files_count_as_a_copy() {
        let dir = tempfile::tempdir().expect("a directory");
        let (dir, segment) = (dir.path(), settled_log(dir.path()));
        if FileId::of(&File::open(&segment).expect("there")).expect("read").made.is_none() {
            return;
        }
        record_clean_shutdown(dir).expect("noted");
        fs::hard_link(&segment, dir.join("backup")).expect("linked");
        assert_eq!(detect_at_startup(dir).expect("read"), DirOrigin::Own);
        assert_eq!(detect(dir).expect("read"), DirOrigin::Own, "it is settled anew");
        std::thread::sleep(Duration::from_millis(20));
        record_clean_shutdown(dir).expect("noted");
        fs::copy(dir.join(SHUTDOWN_FILE), dir.join("older")).expect("copied");
        assert_eq!(detect_at_startup(dir).expect("read"), DirOrigin::Own);
        std::thread::sleep(Duration::from_millis(20));
        set_back(&segment, 20);
        fs::rename(dir.join("older"), dir.join(SHUTDOWN_FILE)).expect("put back");
        assert_eq!(detect_at_startup(dir).expect("read"), DirOrigin::Copy);
    }

    #[test]
    fn a_copied_data_directory_is_detected_but_a_moved_one_is_not() {
        let dir = tempfile::tempdir().expect("a directory");
        let (first, copy, moved) = (dir.path().join("first"), dir.path().join("copy"), dir.path().join("moved"));
        fs::create_dir(&first).expect("made");
        assert_eq!(detect(&first).expect("read"), DirOrigin::Unknown);
        mark_original(&first).expect("noted");
        assert_eq!(detect(&first).expect("read"), DirOrigin::Own);

        let copied = std::process::Command::new("cp").arg("-a").args([&first, &copy]).status().expect("cp runs");
        assert!(copied.success());
        assert_eq!(detect(&copy).expect("read"), DirOrigin::Copy);
        fs::rename(&first, &moved).expect("renamed");
        assert_eq!(detect(&moved).expect("read"), DirOrigin::Own, "it was moved, not copied");
        fs::rename(&copy, &first).expect("put back");
        assert_eq!(detect(&first).expect("read"), DirOrigin::Copy);
        mark_original(&first).expect("noted");
        assert_eq!(detect(&first).expect("read"), DirOrigin::Own);
        fs::write(first.join(FILE), "").expect("damaged");
        assert_eq!(detect(&first).expect("read"), DirOrigin::Copy);
    }

    #[test]
    fn restoring_an_older_copy_over_the_files_is_detected() {
        let dir = tempfile::tempdir().expect("a directory");
        let segment = dir.path().join(LOG_DIR).join("1.log");
        fs::create_dir(dir.path().join(LOG_DIR)).expect("made");
        fs::write(&segment, "entries").expect("written");
        mark_original(dir.path()).expect("noted");
        fs::write(&segment, "entries and more").expect("written");
        assert_eq!(detect(dir.path()).expect("read"), DirOrigin::Own);
        // As cp -a, tar and rsync restore files, `PLACE` included.
        fs::write(&segment, "entries").expect("written");
        let yesterday = SystemTime::now() - Duration::from_secs(86_400);
        File::options().append(true).open(&segment).and_then(|file| file.set_modified(yesterday)).expect("set back");
        std::thread::sleep(Duration::from_millis(20));
        let (place, made) =
            (dir.path().join(FILE), fs::metadata(dir.path().join(FILE)).and_then(|it| it.modified()).expect("known"));
        fs::write(&place, fs::read(&place).expect("read")).expect("written");
        File::options().append(true).open(&place).and_then(|file| file.set_modified(made)).expect("set back");
        assert_eq!(detect(dir.path()).expect("read"), DirOrigin::Copy);
        mark_original(dir.path()).expect("noted");
        assert_eq!(detect(dir.path()).expect("read"), DirOrigin::Own, "the group has brought it up to date");
        // As cp -r copies files.
        let later = SystemTime::now() + Duration::from_secs(60);
        File::options()
            .append(true)
            .open(dir.path().join(FILE))
            .and_then(|file| file.set_modified(later))
            .expect("set");
        assert_eq!(detect(dir.path()).expect("read"), DirOrigin::Copy);
    }

    /// Simulates an overlay that reverts to its initial contents on reboot.
    #[test]
    fn a_log_on_volatile_storage_counts_as_a_copy_after_a_reboot() {
        let now = boot().expect("Linux tells it");
        for root in [std::path::PathBuf::from("/dev/shm"), std::env::temp_dir()] {
            let Ok(root) = tempfile::tempdir_in(root) else { continue };
            let dir = root.path();
            mark_original(dir).expect("noted");
            let note = fs::read_to_string(dir.join(FILE)).expect("read");
            fs::write(dir.join(FILE), note.replace(&now, "an earlier boot")).expect("written");
            assert_eq!(detect(dir).expect("read"), DirOrigin::Own, "without a log nothing can be lost");
            fs::create_dir(dir.join(LOG_DIR)).expect("made");
            fs::write(dir.join(LOG_DIR).join("1.log"), "entries").expect("written");
            let lasts = does_not_last(dir).is_none();
            assert_eq!(detect(dir).expect("read"), if lasts { DirOrigin::Own } else { DirOrigin::Copy }, "{dir:?}");
            mark_original(dir).expect("noted");
            assert_eq!(detect(dir).expect("read"), DirOrigin::Own, "a restart in the same boot is none");
        }
    }

    #[test]
    fn the_copy_detection_file_is_compatible_with_earlier_releases() {
        let note: OriginRecord = serde_json::from_str(r#"{"inode":7,"made":5}"#).expect("read");
        assert_eq!((note.mark, note.boot), (FileId { inode: 7, made: Some(5) }, None));
        let text = serde_json::to_string(&OriginRecord { mark: FileId { inode: 7, made: Some(5) }, boot: boot() })
            .expect("text");
        assert_eq!(serde_json::from_str::<FileId>(&text).expect("as that release reads it").made, Some(5));
    }

    #[test]
    fn inodes_are_compared_only_if_birth_times_are_unknown() {
        let mark = |inode, made| FileId { inode, made };
        assert!(mark(1, Some(5)).is_same(&mark(2, Some(5))));
        assert!(!mark(1, Some(5)).is_same(&mark(1, Some(6))));
        assert!(mark(1, None).is_same(&mark(1, Some(6))));
        assert!(!mark(1, None).is_same(&mark(2, None)));
    }
}
