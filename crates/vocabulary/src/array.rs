//! The limits of job arrays that clients check before the cluster does.

/// Maximum number of index ranges of one array.
pub const MAX_RANGES: usize = 64;
