//! Checkpoint paths. `apply` uses this check, so changing it requires a new feature level.

/// Longest path. Kernels allow 4 KiB, but each task in memory may hold a path.
const MAX_CHECKPOINT_PATH_BYTES: usize = 1_024;

pub fn check_path(path: &str) -> Result<(), String> {
    if path.is_empty() || path.len() > MAX_CHECKPOINT_PATH_BYTES {
        return Err(format!("path has {} bytes, must have 1 to {MAX_CHECKPOINT_PATH_BYTES}", path.len()));
    }
    if path.chars().any(char::is_control) {
        return Err("path has a control character".to_owned());
    }
    Ok(())
}

/// Default size limit of a managed checkpoint. It holds 70 billion parameters with Adam's state.
pub const MAX_SNAPSHOT_BYTES: u64 = 1024 << 30;

/// Whether this is a valid path of a managed checkpoint, which stays within the work directory.
pub fn is_checkpoint_path(path: &str) -> bool {
    check_path(path).is_ok() && (path == "." || path.split('/').all(|part| !matches!(part, "" | "." | "..")))
}

pub fn size_limit_message(max_bytes: u64) -> String {
    format!("it exceeds the limit of {} MiB (ares policy set --checkpoint-size)", max_bytes >> 20)
}

/// Starts the reason of a launch that failed during its restore.
pub const RESTORE_FAILED: &str = "cannot restore the checkpoint";

/// The sequence number of the version that is taken after an attempt's exit.
pub const SEQUENCE_AFTER_EXIT: u64 = u64::MAX;

/// Starts the name of each stored tree that holds a shard.
pub const TREE_PREFIX: &str = "ckpt-";

pub fn tree_name(token: u64, sequence: u64, index: u32) -> String {
    format!("{TREE_PREFIX}{token}-{sequence}-{index}")
}

/// Starts the name of each stored tree that holds a copy of an input.
pub const INPUT_PREFIX: &str = "input-";

/// A job whose directory persists only by default has no stored version if it ends for good within this time. `apply`
/// uses it, so changing it requires a new feature level.
pub const BRIEF_JOB_MS: u64 = 300_000;
