//! Persistent collections with O(1) clones.

pub mod ring;
pub mod table;
