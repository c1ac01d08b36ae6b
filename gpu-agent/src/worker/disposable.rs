//! Recognises virtual environments and caches, which are not results.

use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, statat};

/// A directory is renamed to this before it is deleted, since it would look like a result once its marker is gone.
pub const DELETING: &str = ".ares-deleting";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposable {
    /// An environment, or a tool's private cache.
    Delete,
    /// A cache that may hold something of value, such as cargo's `target` or a downloaded model.
    Skip,
}

/// `path` is that of `dir`, relative to the work directory.
pub fn classify(dir: impl AsFd, path: &Path) -> Option<Disposable> {
    let contains = |name: &str| statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok();
    let name = path.file_name()?;
    if name == "__pycache__" || name == DELETING || contains("pyvenv.cfg") || contains("conda-meta") {
        Some(Disposable::Delete)
    } else if name == ".cache" {
        Some(Disposable::Skip)
    } else {
        let is_hidden = name.as_bytes().starts_with(b".");
        contains("CACHEDIR.TAG").then_some(if is_hidden { Disposable::Delete } else { Disposable::Skip })
    }
}
