//! Jobs' files on this node: what an attempt starts with, the stored versions of its directory, and their removal.

pub mod inputs;
pub mod removals;
pub(super) mod staging;
pub mod trees;
pub mod versions;
