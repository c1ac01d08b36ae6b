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
