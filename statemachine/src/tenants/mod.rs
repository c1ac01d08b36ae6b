//! The tenant tree: quotas, guarantees and fair-share usage.

pub mod borrowing;
pub mod quota;
