//! What agents report about their limits, as far as other programs depend on it.

/// An entry of a node's `enforced` map: whether the memory reserved for a job without `--mem` is also its limit. It could
/// be with agents of earlier releases.
pub const DEFAULT_MEMORY: &str = "default_memory";
/// The job may use more.
pub const NOT_LIMITED: &str = "open";

/// The code that begins the reason of a GPU that its node cannot isolate. That reason includes its remedy.
pub const NOT_ISOLATED: &str = "NOT_ISOLATED";
