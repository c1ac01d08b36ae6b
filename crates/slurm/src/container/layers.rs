//! Applies the layers of an OCI image to a directory, without ever changing a file outside it.

use std::cell::Cell;
use std::error::Error;
use std::fs::{self, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use tar::{Archive, Entry, EntryType};

/// Before a file name: deletes that file of the lower layers.
const WHITEOUT: &str = ".wh.";
/// After [`WHITEOUT`]: deletes all that the lower layers have in the directory.
const OPAQUE: &str = ".wh..opq";
/// Of one entry. The tar crate reads long names and attributes into memory.
const MAX_HEADER_BYTES: usize = 1 << 20;
/// Per layer, including the directories that paths imply.
const MAX_ENTRIES: usize = 10_000_000;
/// In one path, as in Linux.
const MAX_SYMLINKS: u32 = 40;

/// Fails once it has read more than the cell allows. Seeking is free.
struct Limited<'a, R>(R, &'a Cell<usize>);

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.set(self.1.get().checked_sub(count).ok_or_else(|| io::Error::other("a layer's header is too long"))?);
        Ok(count)
    }
}

impl<R: Seek> Seek for Limited<'_, R> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.0.seek(position)
    }
}

/// Reads only the headers. A layer is not compressed, so its size bounds the data that it writes.
fn check_limits(layer: impl Read + Seek, max_entries: usize) -> io::Result<()> {
    let (allowance, mut previous, mut count) = (Cell::new(MAX_HEADER_BYTES), PathBuf::new(), 0);
    for entry in Archive::new(Limited(layer, &allowance)).entries_with_seek()? {
        let path = entry?.path()?.into_owned();
        let shared = path.iter().zip(&previous).take_while(|(one, other)| one == other).count();
        count += (path.iter().count() - shared).max(1);
        if count > max_entries {
            return Err(io::Error::other(format!("a layer has more than {max_entries} entries")));
        }
        previous = path;
        allowance.set(MAX_HEADER_BYTES);
    }
    Ok(())
}

pub fn apply(mut layer: impl Read + Seek, root: &Path) -> io::Result<()> {
    let root = &root.canonicalize()?;
    check_limits(&mut layer, MAX_ENTRIES)?;
    layer.rewind()?;
    // Deletions go first, because they must not affect this layer's files.
    for entry in Archive::new(&mut layer).entries_with_seek()? {
        let entry = entry?;
        let Some(path) = resolve(root, &entry.path()?)?.filter(|path| path.parent().is_some_and(Path::is_dir)) else {
            continue;
        };
        match whiteout(&path) {
            Some(OPAQUE) => fs::read_dir(path.with_file_name(""))?.try_for_each(|child| remove(&child?.path()))?,
            Some("" | "." | "..") => return Err(io::Error::other("a layer has an invalid whiteout")),
            Some(name) => remove(&path.with_file_name(name))?,
            None if entry.header().entry_type().is_dir() && is_real_dir(&path) => {}
            None => remove(&path)?,
        }
    }
    layer.rewind()?;
    for entry in Archive::new(layer).entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        if whiteout(&path).is_some() || matches!(entry.header().entry_type(), EntryType::Char | EntryType::Block) {
            continue;
        }
        unpack(&mut entry, &path, root).map_err(|error| {
            // The tar crate displays only its own message, without the system's.
            let cause = std::iter::successors(error.source(), |&cause| cause.source()).last().unwrap_or(&error);
            io::Error::new(error.kind(), format!("cannot unpack {path:?}: {cause}"))
        })?;
    }
    Ok(())
}

fn unpack(entry: &mut Entry<'_, impl Read>, path: &Path, root: &Path) -> io::Result<()> {
    let Some(target) = resolve(root, path)? else { return Ok(()) };
    fs::create_dir_all(target.with_file_name(""))?;
    if entry.header().entry_type().is_hard_link() {
        let original = resolve(root, &entry.link_name()?.unwrap_or_default())?;
        return fs::hard_link(original.ok_or(io::ErrorKind::InvalidData)?, target);
    }
    entry.unpack(&target)?;
    // Later entries must be able to write there.
    if entry.header().entry_type().is_dir() && is_real_dir(&target) {
        fs::set_permissions(target, Permissions::from_mode(entry.header().mode()? | 0o700))?;
    }
    Ok(())
}

fn whiteout(path: &Path) -> Option<&str> {
    path.file_name()?.to_str()?.strip_prefix(WHITEOUT)
}

/// The location of an entry, with the links in its directory followed as if `root` were /. `None` if it has no name.
fn resolve(root: &Path, path: &Path) -> io::Result<Option<PathBuf>> {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(None) };
    let mut dir = PathBuf::new();
    descend(root, &mut dir, parent, &mut 0)?;
    Ok(Some(root.join(dir).join(name)))
}

/// Moves `dir`, which is relative to `root` and has no links, along `path`.
fn descend(root: &Path, dir: &mut PathBuf, path: &Path, links: &mut u32) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, NotADirectory, NotFound};
    for component in path.components() {
        match component {
            Component::RootDir => dir.clear(),
            Component::ParentDir => _ = dir.pop(),
            Component::CurDir | Component::Prefix(_) => {}
            Component::Normal(name) => match fs::read_link(root.join(&dir).join(name)) {
                Ok(_) if *links == MAX_SYMLINKS => return Err(rustix::io::Errno::LOOP.into()),
                Ok(link) => {
                    *links += 1;
                    descend(root, dir, &link, links)?;
                }
                Err(error) if matches!(error.kind(), InvalidInput | NotADirectory | NotFound) => dir.push(name),
                Err(error) => return Err(error),
            },
        }
    }
    Ok(())
}

fn is_real_dir(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir())
}

fn remove(path: &Path) -> io::Result<()> {
    let removed = if is_real_dir(path) { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// A layer with these files and contents.
pub fn build(files: &[(&str, &str)]) -> io::Result<Vec<u8>> {
    let mut layer = tar::Builder::new(Vec::new());
    for (path, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        layer.append_data(&mut header, path.trim_start_matches('/'), text.as_bytes())?;
    }
    layer.into_inner()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(root: &Path, paths: &[&str]) -> io::Result<()> {
        apply(io::Cursor::new(build(&paths.iter().map(|path| (*path, "new")).collect::<Vec<_>>())?), root)
    }

    #[test]
    fn whiteouts_delete_only_from_lower_layers() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        add(root.path(), &["a/old", "b/old", "b/kept", "c/old"])?;
        add(root.path(), &["a/new", "a/.wh..wh..opq", "b/.wh.old", "c"])?;
        let mut files = vec!["a/old", "a/new", "b/old", "b/.wh.old", "b/kept", "c"];
        files.retain(|file| root.path().join(file).is_file());
        assert_eq!(files, ["a/new", "b/kept", "c"]);
        Ok(())
    }

    #[test]
    fn symlinks_cannot_make_a_layer_write_outside_the_image() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (root, outside) = (dir.path().join("root"), dir.path().join("file"));
        fs::create_dir(&root)?;
        fs::write(&outside, "old")?;
        std::os::unix::fs::symlink(dir.path(), root.join("out"))?;
        std::os::unix::fs::symlink(&outside, root.join("link"))?;
        add(&root, &["out/.wh.file", "out/.wh..wh..opq", "link"])?;
        std::os::unix::fs::symlink("..", root.join("up"))?;
        std::os::unix::fs::symlink("loop", root.join("loop"))?;
        add(&root, &["out/file", "up/file"])?;
        assert!(root.join("file").is_file() && root.join(outside.strip_prefix("/").unwrap()).is_file());
        assert!(add(&root, &["loop/file"]).is_err() && add(&root, &[".wh..."]).is_err());
        assert_eq!(fs::read_to_string(outside)?, "old");
        Ok(())
    }

    #[test]
    fn a_hard_link_may_name_a_dangling_symlink() -> io::Result<()> {
        let (root, mut layer) = (tempfile::tempdir()?, tar::Builder::new(Vec::new()));
        for (kind, path, target) in [(EntryType::Symlink, "a", "/absent"), (EntryType::Link, "b/c", "/a")] {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(0);
            layer.append_link(&mut header, path, target)?;
        }
        apply(io::Cursor::new(layer.into_inner()?), root.path())?;
        assert_eq!(fs::read_link(root.path().join("b/c"))?, Path::new("/absent"));
        Ok(())
    }

    #[test]
    fn a_layer_extraction_error_includes_the_os_error() -> io::Result<()> {
        let error = add(tempfile::tempdir()?.path(), &["a/b", "a"]).unwrap_err();
        assert!(error.to_string().contains("os error"), "{error}");
        Ok(())
    }

    #[test]
    fn layers_with_oversized_headers_or_too_many_paths_are_rejected() -> io::Result<()> {
        let fits = |files: &[(&str, &str)]| build(files).map(|layer| check_limits(io::Cursor::new(layer), 4).is_ok());
        let large = "x".repeat(MAX_HEADER_BYTES + 1);
        assert!(fits(&[("a/b/c", &large), ("a/b/d", "")])?);
        assert!(!fits(&[(&large, "")])?);
        for text in crate::fuzz_tests::random_texts(&["a/", "b/", "f,"]) {
            let text = text + "f";
            let files: Vec<_> = text.split(',').map(|path| (path, "")).collect();
            let names: std::collections::BTreeSet<_> =
                files.iter().flat_map(|(path, _)| Path::new(path).ancestors()).collect();
            // The names include the root.
            assert!(names.len() <= 5 || !fits(&files)?, "{text}");
        }
        Ok(())
    }
}
