//! Why a tree could not be copied.

use std::io::{self, ErrorKind};

use job_runtime::steps::is_disk_fault;
use proto::v1;
use rustix::io::Errno;
use tonic::{Code, Status};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TreeError {
    #[error("{0}")]
    NotFound(String),
    #[error("it does not match its digest")]
    Corrupt,
    #[error("it exceeds the size limit")]
    TooLarge,
    #[error("the node has too little free disk space")]
    DiskFull,
    /// The kernel reports this once and may drop the data, so a retry would succeed wrongly.
    #[error("it could not be written to the disk: {0}")]
    WritebackFailed(String),
    /// Two trees have different contents at this path.
    #[error("{0} exists with other contents")]
    Conflict(String),
    /// A retry would fail too.
    #[error("{0}")]
    Refused(String),
    /// A retry may succeed.
    #[error("{0}")]
    Unreachable(String),
    #[error("{0}")]
    Failed(String),
}

impl TreeError {
    /// An error of the receiving node.
    pub(super) fn local(error: io::Error) -> Self {
        match error.kind() {
            _ if Errno::from_io_error(&error) == Some(Errno::BADMSG) => Self::Corrupt,
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Self::DiskFull,
            // Another job's epilog may kill all of the user's processes.
            ErrorKind::UnexpectedEof => Self::Unreachable(error.to_string()),
            _ => Self::Failed(error.to_string()),
        }
    }

    pub fn of_sync(error: io::Error) -> Self {
        if is_disk_fault(&error) { Self::WritebackFailed(error.to_string()) } else { error.into() }
    }

    pub(super) fn remote(source: &v1::TreeSource, status: &Status) -> Self {
        let message = format!("node {}: {}", source.node, status.message());
        match status.code() {
            Code::NotFound => Self::NotFound(message),
            Code::DataLoss if source.tree.as_ref().is_some_and(|tree| !tree.name.is_empty()) => Self::Corrupt,
            Code::DataLoss | Code::InvalidArgument => Self::Failed(message),
            _ => Self::Unreachable(message),
        }
    }
}

impl From<io::Error> for TreeError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::NotFound => Self::NotFound(error.to_string()),
            ErrorKind::FileTooLarge => Self::TooLarge,
            _ => Self::local(error),
        }
    }
}
