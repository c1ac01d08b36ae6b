//! Tells a restarting job that the checkpoint which it recorded on shared storage is gone.
//!
//! Only the rank's own process can tell, because the path means something only with the job's credentials and mounts.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::environment::RESTORE_FROM;
use crate::ipc::record::{MISSING_CHECKPOINT, Spec};

pub struct RecordedCheckpoint {
    path: PathBuf,
    /// Receives the path if it is missing, for `ares why`.
    record: Option<File>,
}

impl RecordedCheckpoint {
    /// Runs in the shim. `None` if there is nothing to check, as for a URL or a managed checkpoint.
    pub fn of(spec: &Spec, env: &BTreeMap<String, String>) -> Option<Self> {
        let path = PathBuf::from(env.get(RESTORE_FROM).filter(|_| spec.tells)?);
        if !path.is_absolute() || path.starts_with(&spec.own_dir) {
            return None;
        }
        let record = spec.mounted_work.as_ref().unwrap_or(&spec.own_dir).with_file_name(MISSING_CHECKPOINT);
        Some(Self { path, record: File::options().create(true).append(true).mode(0o600).open(record).ok() })
    }

    /// Runs in the rank's process, just before its command.
    pub fn warn_if_missing(&self, node: &str) {
        if !is_missing(&self.path) {
            return;
        }
        if let Some(mut record) = self.record.as_ref() {
            let _ = record.write_all(self.path.as_os_str().as_bytes());
        }
        let line =
            format!("ares: warning: the recorded checkpoint {} no longer exists on {node}\n", self.path.display());
        let _ = rustix::io::write(rustix::stdio::stderr(), line.as_bytes());
    }
}

/// A checkpoint may consist of several files that start with its name: `model-7.index`, `model-7.data-0`.
fn is_missing(path: &Path) -> bool {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else { return false };
    let is_part = |file: fs::DirEntry| {
        matches!(file.file_name().as_bytes().strip_prefix(name.as_bytes()), Some([b'.' | b'-', ..]))
    };
    fs::metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
        && !fs::read_dir(dir).is_ok_and(|files| files.flatten().any(is_part))
}
