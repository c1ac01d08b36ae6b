//! Checkpoint versions of a persistent directory (`--persist`). They are taken often and mostly repeat the last one, so a file that
//! has not changed is neither copied, hashed nor sent again. Of a file that has only grown, only the rest is sent.
//!
//! Such a shard is a stored tree like any other, but in place of an index it has a [`catalog`] with the digest of each
//! file. The shard's digest is that of its catalog. Trees on one node share equal files through hard links, so deleting
//! one tree never affects another.
//!
//! - [`survey`] tells whether the directory has changed, and whether it is being written.
//! - [`capture`] makes a tree from the work directory, and [`recopy`] deals with the files that change meanwhile.
//! - [`assembly`] makes one from a catalog, the node's other trees, and the files that those lack.

mod assembly;
mod capture;
mod catalog;
mod content;
mod pages;
mod pool;
mod recopy;
mod recorded;
mod survey;
#[cfg(test)]
mod tests;
mod writer;

pub(super) use assembly::for_each_wanted;
pub use assembly::{Assemble, Assembly, FindMissing, Layout, Wanted};
pub use capture::{BackgroundCapture, Capture, Captured, Moment};
pub use catalog::{CatalogChecksum, unchanged_files};
pub use recopy::{FREEZE, THAW};
pub use survey::{Activity, Probe, Tolerance};
