//! Applies the layers of an OCI image to a directory, without ever changing a file outside it.

use std::cell::Cell;
use std::fs::{self, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tar::{Archive, EntryType};

/// Before a file name: deletes that file of the lower layers.
const WHITEOUT: &str = ".wh.";
/// After [`WHITEOUT`]: deletes all that the lower layers have in the directory.
const OPAQUE: &str = ".wh..opq";
/// Of one entry. The tar crate reads long names and attributes into memory.
const MAX_HEADER_BYTES: usize = 1 << 20;
/// Per layer, including the directories that paths imply.
const MAX_ENTRIES: usize = 10_000_000;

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
        let Some(path) = resolve(root, &entry.path()?) else { continue };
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
        entry.unpack_in(root)?;
        // Later entries must be able to write there.
        if entry.header().entry_type().is_dir()
            && let Some(dir) = resolve(root, &path).filter(|dir| is_real_dir(dir))
        {
            fs::set_permissions(dir, Permissions::from_mode(entry.header().mode()? | 0o700))?;
        }
    }
    Ok(())
}

fn whiteout(path: &Path) -> Option<&str> {
    path.file_name()?.to_str()?.strip_prefix(WHITEOUT)
}

/// The location of an entry, if its directory exists inside `root`.
fn resolve(root: &Path, path: &Path) -> Option<PathBuf> {
    let dir = root.join(path.strip_prefix("/").unwrap_or(path).parent()?).canonicalize().ok()?;
    (dir.starts_with(root) && dir.is_dir()).then_some(dir.join(path.file_name()?))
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
    fn links_do_not_lead_out_of_the_image() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (root, outside) = (dir.path().join("root"), dir.path().join("file"));
        fs::create_dir(&root)?;
        fs::write(&outside, "old")?;
        std::os::unix::fs::symlink(dir.path(), root.join("out"))?;
        std::os::unix::fs::symlink(&outside, root.join("link"))?;
        add(&root, &["out/.wh.file", "out/.wh..wh..opq", "link"])?;
        assert!(add(&root, &["out/file"]).is_err() && add(&root, &[".wh..."]).is_err());
        assert_eq!(fs::read_to_string(outside)?, "old");
        Ok(())
    }

    #[test]
    fn headers_and_implied_directories_are_bounded() -> io::Result<()> {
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
