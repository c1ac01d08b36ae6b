//! The entry of a node's `enforced` map on which placement depends.

/// Whether the memory reserved for a job without `--mem` is also its limit.
pub const DEFAULT_MEMORY: &str = "default_memory";
/// The job may use more.
pub const NOT_LIMITED: &str = "open";
/// The agent runs with `--limit-memory`.
pub const LIMITED: &str = "limited";
