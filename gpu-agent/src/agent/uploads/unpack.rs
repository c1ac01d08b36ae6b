//! Unpacks an untrusted archive. It never replaces an entry and never follows a link, so nothing lands outside.

use std::cell::Cell;
use std::fs::{self, File, Metadata};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use flate2::read::MultiGzDecoder;
use proto::v1::UploadLimits;
use tar::EntryType;

/// Of one entry. The tar crate reads long names into memory.
const MAX_HEADER_BYTES: u64 = 64 << 10;
/// Of all paths together, which bounds the manifest.
const MAX_PATH_BYTES: usize = 64 << 20;
/// Files are dated back, so that even an immediate write changes their modification time.
const BACKDATE: Duration = Duration::from_secs(2);

/// Like [`Read::take`], with a limit that can be reset while the tar crate owns the reader.
struct Limited<'a, R>(R, &'a Cell<u64>);

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.set(self.1.get().checked_sub(count as u64).ok_or_else(|| io::Error::other("a header is too long"))?);
        Ok(count)
    }
}

/// Calls `created` for each file and link, with its relative path.
pub fn unpack(
    archive: impl Read,
    root: &Path,
    limits: UploadLimits,
    mut created: impl FnMut(&Path, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let allowance = Cell::new(MAX_HEADER_BYTES);
    let mut archive =
        tar::Archive::new(Limited(BufReader::with_capacity(1 << 16, MultiGzDecoder::new(archive)), &allowance));
    let (modified, mut parent) = (SystemTime::now() - BACKDATE, PathBuf::new());
    let (mut bytes, mut path_bytes) = (0u64, 0);
    for (count, entry) in (1u64..).zip(archive.entries()?) {
        let mut entry = entry?;
        let path: PathBuf = entry.path()?.components().filter(|part| *part != Component::CurDir).collect();
        (bytes, path_bytes) = (bytes.saturating_add(entry.size()), path_bytes + path.as_os_str().len());
        if count > limits.max_files || bytes > limits.max_mib << 20 || path_bytes > MAX_PATH_BYTES {
            let UploadLimits { max_mib, max_files, .. } = limits;
            return Err(io::Error::other(format!("it exceeds the limit of {max_mib} MiB or {max_files} files")));
        }
        if !path.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(io::Error::other(format!("{path:?} is outside its directory")));
        }
        if let Some(other) = path.parent().filter(|other| *other != parent) {
            create_dirs(root, other)?;
            parent = other.to_owned();
        }
        let target = root.join(&path);
        match entry.header().entry_type() {
            EntryType::Regular => {
                let mode = entry.header().mode()? & 0o755 | 0o600;
                let mut file = File::options().write(true).create_new(true).mode(mode).open(target)?;
                allowance.set(entry.size());
                io::copy(&mut entry, &mut file)?;
                file.set_modified(modified)?;
                created(&path, &file.metadata()?)?;
            }
            EntryType::Symlink => {
                symlink(entry.link_name()?.unwrap_or_default(), &target)?;
                created(&path, &target.symlink_metadata()?)?;
            }
            EntryType::Directory => create_dirs(root, &path)?,
            // From `git archive`.
            EntryType::XGlobalHeader => {}
            _ => return Err(io::Error::other(format!("{path:?} is not a file, directory or symbolic link"))),
        }
        allowance.set(MAX_HEADER_BYTES);
    }
    Ok(())
}

fn create_dirs(root: &Path, path: &Path) -> io::Result<()> {
    let mut dir = root.to_owned();
    for name in path {
        dir.push(name);
        match dir.symlink_metadata() {
            Ok(meta) if meta.is_dir() => {}
            Ok(_) => return Err(io::Error::other(format!("{path:?} is not a directory"))),
            Err(_) => fs::create_dir(&dir)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    const LIMITS: UploadLimits = UploadLimits { max_mib: 1, max_files: 4, quota_mib: 0, keep_ms: 0 };

    /// Each entry has a type, a name, and a link's target or a file's content. Unpacks into `in`, beside `out/x`.
    fn unpacked(entries: &[(EntryType, &str, &str)]) -> (tempfile::TempDir, io::Result<()>) {
        let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (kind, name, text) in entries {
            let (link, data) = if kind.is_symlink() || kind.is_hard_link() { (*text, "") } else { ("", *text) };
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(0o6500);
            header.set_size(data.len() as u64);
            header.set_cksum();
            tar.append(&header, data.as_bytes()).unwrap();
        }
        let (archive, dir) = (tar.into_inner().unwrap().finish().unwrap(), tempfile::tempdir().unwrap());
        ["in", "out"].iter().for_each(|name| fs::create_dir(dir.path().join(name)).unwrap());
        fs::write(dir.path().join("out/x"), "kept").unwrap();
        let result = unpack(archive.as_slice(), &dir.path().join("in"), LIMITS, |_, _| Ok(()));
        (dir, result)
    }

    #[test]
    fn files_are_writable_and_never_setuid() {
        let (dir, result) = unpacked(&[(EntryType::Regular, "./a/b", "text"), (EntryType::Symlink, "c", "a/b")]);
        result.unwrap();
        assert_eq!(fs::read_to_string(dir.path().join("in/c")).unwrap(), "text");
        assert_eq!(dir.path().join("in/a/b").metadata().unwrap().mode() & 0o7777, 0o700);
    }

    #[test]
    fn limits_hold_whatever_the_compressed_size() {
        let error = |entries: &[(EntryType, &str, &str)]| unpacked(entries).1.unwrap_err().to_string();
        let large = "x".repeat((1 << 20) + 1);
        assert!(error(&[(EntryType::Regular, "a", &large)]).contains("1 MiB"));
        assert!(error(&[(EntryType::Directory, "a", ""); 5]).contains("4 files"));
        assert!(error(&[(EntryType::GNULongName, "a", &large)]).contains("header is too long"));
    }

    proptest! {
        #[test]
        fn nothing_is_written_outside(entries in prop::collection::vec((
            select(vec![EntryType::Regular, EntryType::Symlink, EntryType::Directory, EntryType::Link]),
            select(vec!["a", "a/", "a/x", "a/y", ".", "../out/y"]),
            select(vec!["../out", "../out/x", "../out/y"]),
        ), 1..5)) {
            let (dir, _) = unpacked(&entries);
            let outside = dir.path().join("out");
            prop_assert_eq!(fs::read_dir(&outside)?.count(), 1);
            prop_assert_eq!(fs::read_to_string(outside.join("x"))?, "kept");
            prop_assert_eq!(outside.join("x").metadata()?.nlink(), 1);
        }
    }
}
