//! Lexical operations on paths within an archive.

use std::ffi::OsStr;
use std::path::{Component, Path, PathBuf};

/// The way from `dir` to `path`. Neither may contain `..`.
pub fn relative(path: &Path, dir: &Path) -> PathBuf {
    if path == dir {
        return ".".into();
    }
    let common = path.iter().zip(dir).take_while(|(ours, theirs)| ours == theirs).count();
    dir.iter().skip(common).map(|_| OsStr::new("..")).chain(path.iter().skip(common)).collect()
}

/// Whether the path is absolute, or passes above its starting point.
pub fn escapes(path: &Path) -> bool {
    let step = |depth: usize, part: Component<'_>| match part {
        Component::Normal(_) => Some(depth + 1),
        Component::CurDir => Some(depth),
        Component::ParentDir => depth.checked_sub(1),
        Component::RootDir | Component::Prefix(_) => None,
    };
    path.components().try_fold(0, step).is_none()
}
