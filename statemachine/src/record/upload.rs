//! Uploads: copies of users' directories. The state lists their archives, whose bytes are stored beside the log.

use serde::{Deserialize, Serialize};

/// The archive that a job runs in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// SHA-256 of the archive, in lowercase hex.
    pub digest: String,
    /// Relative path in which the job starts; empty = the top.
    pub directory: String,
    pub git_commit: String,
    /// Filled in at submission, so that lowering a limit breaks no queued job. Nodes enforce them while unpacking.
    pub limits: UploadLimits,
}

/// One user's archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredUpload {
    /// Names its file. It is never reused, not even for the same content, so a lagging replica that deletes an expired
    /// archive cannot hit a newer one.
    pub serial: u64,
    pub digest: String,
    pub size: u64,
    /// A majority of the replicas has synced it.
    pub is_durable: bool,
    /// Services, and jobs in memory, that name it.
    pub jobs: u64,
    /// Cluster time at which it was last offered, or one of its jobs left memory.
    pub used_ms: u64,
}

impl StoredUpload {
    /// Its key in the table. User names have no control characters.
    pub fn key(user: &str, digest: &str) -> String {
        format!("{user}\0{digest}")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadLimits {
    /// Maximum uncompressed size of one archive.
    pub max_mib: u64,
    pub max_files: u64,
    /// Maximum total size of one user's archives.
    pub quota_mib: u64,
    /// How long an archive is kept after its last use.
    pub keep_ms: u64,
}

// The defaults are part of the stored format, since an extension field omits them.
const MAX_BYTES: u64 = 256 << 20;
const MAX_FILES: u64 = 100_000;
const QUOTA_BYTES: u64 = 4 << 30;
const KEEP_MS: u64 = 7 * 24 * 3_600_000;

/// The default from level 6 on: as long as the agents keep a job's files.
const LONGER_KEEP_MS: u64 = 30 * 24 * 3_600_000;

impl UploadLimits {
    /// Moves the retention to the default of level 6, unless the site has set another.
    pub(crate) fn raise(&mut self) {
        if self.keep_ms == KEEP_MS {
            self.keep_ms = LONGER_KEEP_MS;
        }
    }
}

impl Default for UploadLimits {
    fn default() -> Self {
        Self { max_mib: MAX_BYTES >> 20, max_files: MAX_FILES, quota_mib: QUOTA_BYTES >> 20, keep_ms: KEEP_MS }
    }
}
