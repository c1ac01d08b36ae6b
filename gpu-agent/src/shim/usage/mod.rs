//! Memory and CPU accounting of ranks.

pub(super) mod accounting;
pub mod sample;
