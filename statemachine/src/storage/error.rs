//! Errors of this machine's disk. Such an error stops the replica; it is never the answer to a command.

use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::codec::CodecError;

/// A failed operation on a file or directory of this replica.
#[derive(Debug, thiserror::Error)]
#[error("{operation} {}: {cause}", file.display())]
pub struct StorageError {
    pub file: PathBuf,
    /// A verb phrase: "read", "sync".
    pub operation: &'static str,
    #[source]
    pub cause: Cause,
}

#[derive(Debug, thiserror::Error)]
pub enum Cause {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// Contents that differ from what was written, or that belong elsewhere.
    #[error("{0}")]
    Damaged(String),
    /// Rows of finished jobs that can't be read. Snapshots or other replicas may have copies
    /// (`StateImage::repair_history`).
    #[error(transparent)]
    History(Box<DamagedHistory>),
    /// The image holds entries that the log has lost, although the log must be synced before the image.
    #[error(
        "the image is at log index {image}, the log ends at {log}: the log lost entries. Keep the directory for \
         inspection, remove this replica from the group and let it join again with a new id"
    )]
    AheadOfLog { image: u64, log: u64 },
    /// Written by a newer binary.
    #[error("written at level {found}, this binary knows levels up to {known}: install a newer one")]
    NewerLevel { found: u16, known: u16 },
    /// This image is being closed because a snapshot replaces it.
    #[error("it is being replaced by another replica's snapshot: try again")]
    Replaced,
    /// The image no longer holds all history of the given state: take a new clone and try again.
    #[error("history of the hour {bucket} changed under the snapshot: take a new one")]
    Superseded { bucket: u32 },
}

/// Unreadable rows of an hour of history.
#[derive(Debug, thiserror::Error)]
#[error("the history of jobs {first} to {last}, which left memory in hour {bucket}, is damaged: {what}")]
pub struct DamagedHistory {
    pub bucket: u32,
    /// Job ids.
    pub first: u64,
    pub last: u64,
    pub what: String,
}

impl StorageError {
    /// Whether the system is at fault (a full disk, a limit of the process, denied access, a server that does not
    /// answer), which says nothing about the files.
    pub fn is_system_error(&self) -> bool {
        let Cause::Io(error) = &self.cause else { return false };
        if error.to_string().contains(LOCKED) {
            return false;
        }
        match errno(error) {
            Some(errno) => !FILE_DAMAGE_ERRORS.contains(&errno),
            None => {
                let is_shut =
                    |kind| matches!(kind, io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem);
                let is_limit = |kind| matches!(kind, io::ErrorKind::OutOfMemory | io::ErrorKind::FileTooLarge);
                self.is_full() || is_shut(error.kind()) || is_limit(error.kind())
            }
        }
    }

    /// Whether the disk failed, to read or to write.
    pub(super) fn is_disk_error(&self) -> bool {
        matches!(&self.cause, Cause::Io(error) if errno(error) == Some(Errno::IO))
    }

    /// Whether the disk or the user's quota was full.
    pub fn is_full(&self) -> bool {
        let Cause::Io(error) = &self.cause else { return false };
        matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }

    /// The hour of history that is damaged or missing, if that is the cause.
    pub fn damaged_bucket(&self) -> Option<u32> {
        match &self.cause {
            Cause::History(damaged) => Some(damaged.bucket),
            Cause::Superseded { bucket } => Some(*bucket),
            _ => None,
        }
    }

    pub(crate) fn damaged(file: &Path, operation: &'static str, what: impl Into<String>) -> Self {
        Self { file: file.into(), operation, cause: Cause::Damaged(what.into()) }
    }
}

/// sled's error text for a store that is already open. Only a stopped replica of this process can still hold it, so a
/// new image is created.
pub(super) const LOCKED: &str = "could not acquire lock";

/// OS errors that indicate a damaged or missing file, or one of the wrong type. Others may be transient.
const FILE_DAMAGE_ERRORS: &[Errno] = &[
    Errno::IO,
    Errno::NODATA,
    Errno::ILSEQ,
    Errno::BADMSG,
    #[cfg(target_os = "linux")]
    Errno::UCLEAN,
    Errno::NOENT,
    Errno::NOTDIR,
    Errno::ISDIR,
    Errno::LOOP,
    Errno::INVAL,
];

/// The OS error code. Errors that sled has cloned carry it only in their text.
fn errno(error: &io::Error) -> Option<Errno> {
    Errno::from_io_error(error).or_else(|| Errno::from_io_error(&parse_os_error(&error.to_string())?))
}

/// Parses an OS error from debug text such as `Os { code: 27, kind: ...`.
pub(super) fn parse_os_error(text: &str) -> Option<io::Error> {
    let (code, _) = text.split_once("Os { code: ")?.1.split_once(',')?;
    code.parse().ok().map(io::Error::from_raw_os_error)
}

/// Adds file and operation to an error.
pub(crate) trait ErrorContext<T> {
    fn at(self, file: &Path, operation: &'static str) -> Result<T, StorageError>;
}

impl<T, E: Into<Cause>> ErrorContext<T> for Result<T, E> {
    fn at(self, file: &Path, operation: &'static str) -> Result<T, StorageError> {
        self.map_err(|err| StorageError { file: file.into(), operation, cause: err.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(error: sled::Error) -> StorageError {
        StorageError { file: "image".into(), operation: "open", cause: error.into() }
    }

    #[test]
    fn io_errors_are_classified_as_system_errors_or_file_damage() {
        use Errno as E;
        let own = [
            E::FBIG,
            E::MFILE,
            E::NFILE,
            E::NOMEM,
            E::ACCESS,
            E::PERM,
            E::ROFS,
            E::NOSPC,
            E::DQUOT,
            E::AGAIN,
            E::STALE,
        ];
        for (errno, is_own) in
            own.map(|errno| (errno, true)).into_iter().chain(FILE_DAMAGE_ERRORS.iter().map(|errno| (*errno, false)))
        {
            let error = sled::Error::Io(io::Error::from_raw_os_error(errno.raw_os_error()));
            // sled keeps the first error of a store, and answers every later call with a copy.
            for error in [error.clone(), error] {
                assert_eq!(failed(error).is_system_error(), is_own, "{errno:?}");
            }
        }
        for kind in [io::ErrorKind::OutOfMemory, io::ErrorKind::FileTooLarge, io::ErrorKind::StorageFull] {
            assert!(failed(sled::Error::Io(kind.into())).is_system_error(), "{kind}");
        }
        assert!(!failed(sled::Error::Io(io::ErrorKind::UnexpectedEof.into())).is_system_error(), "it was cut");
        let locked = io::Error::other(format!("{LOCKED} on \"db\": Os {{ code: 11, kind: WouldBlock }}"));
        assert!(!failed(sled::Error::Io(locked)).is_system_error(), "another image is made");
        assert!(!failed(sled::Error::ReportableBug("Os { code: 27, kind".into())).is_system_error());
    }
}
