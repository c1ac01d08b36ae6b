//! Recognises virtual environments and caches, which are not results.

use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, statat};

use crate::sys::dir_tree;

/// A directory is renamed to this before it is deleted, since it would look like a result once its marker is gone.
pub const DELETING: &str = ".ares-deleting";
const VENV_ENTRIES: [&str; 11] =
    [".gitignore", ".lock", "CACHEDIR.TAG", "bin", "etc", "include", "lib", "lib64", "man", "pyvenv.cfg", "share"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposable {
    /// An environment, or a tool's private cache.
    Delete,
    /// A cache that may hold something of value, such as cargo's `target` or a downloaded model.
    Skip,
}

/// `path` is that of `dir`, relative to the work directory.
pub fn classify(dir: &OwnedFd, path: &Path) -> Option<Disposable> {
    let contains = |name: &str| statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok();
    let name = path.file_name()?;
    if name == "__pycache__" || name == DELETING || contains("conda-meta") {
        Some(Disposable::Delete)
    } else if contains("pyvenv.cfg") {
        (name == ".venv" || name == "venv" || holds_only_venv(dir)).then_some(Disposable::Delete)
    } else if name == ".cache" {
        Some(Disposable::Skip)
    } else {
        let is_hidden = name.as_bytes().starts_with(b".");
        contains("CACHEDIR.TAG").then_some(if is_hidden { Disposable::Delete } else { Disposable::Skip })
    }
}

/// After `python -m venv .`, an environment shares its directory with results.
fn holds_only_venv(dir: &OwnedFd) -> bool {
    let is_standard = |name: &Path| VENV_ENTRIES.iter().any(|entry| name == Path::new(entry));
    dir_tree::names(dir).is_ok_and(|mut names| names.all(|name| name.is_ok_and(|name| is_standard(&name))))
}
