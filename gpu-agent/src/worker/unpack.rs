//! Unpacks an untrusted archive. It never replaces an entry and never follows a link, so nothing lands outside.

use std::cell::Cell;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, SystemTime};

use flate2::read::MultiGzDecoder;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tar::EntryType;

use super::file_map::FileMap;
use super::{Channel, Class, Operation, manifest};

/// The type of an entry that has an encoded [`FileMap`], and then the data. The tar crate would read the holes of GNU's
/// sparse entries as zeros.
pub(super) const SPARSE_ENTRY: u8 = b'H';
/// Of one entry. The tar crate reads long names into memory.
const MAX_HEADER_BYTES: u64 = 64 << 10;
/// Of all paths together, which bounds the manifest.
pub(super) const MAX_PATH_BYTES: usize = 64 << 20;
/// Files are dated back, so that even an immediate write changes their modification time. They keep their order
/// for make: each second of an archived time adds a nanosecond, which is less than 5 s in all.
const BACKDATE: Duration = Duration::from_secs(7);
const WRITE_BUFFER_BYTES: u64 = 256 << 10;
const MIN_EARLY_SYNC_BYTES: u64 = 64 << 20;
const EARLY_SYNC_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Serialize, Deserialize)]
pub struct Unpack {
    pub archive: PathBuf,
    pub digest: String,
    pub tree: PathBuf,
    pub manifest: PathBuf,
    pub limits: Limits,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Limits {
    pub max_mib: u64,
    /// Of the archive's entries, and of the files, directories and links that they create.
    pub max_files: u64,
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Unpacked,
    /// The archive is missing or does not match its digest. Nothing was created.
    BadArchive,
}

impl Operation for Unpack {
    const NAME: &'static str = "unpack";
    const CLASS: Class = Class::Launch;
    type Handles = (Option<File>, File);
    type Output = Outcome;

    fn open(&self) -> io::Result<Self::Handles> {
        Ok((File::open(&self.archive).ok(), File::options().write(true).open(&self.manifest)?))
    }

    fn run(self, (archive, entries): Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        let Some(archive) = archive.filter(|file| digest(file).is_ok_and(|digest| digest == self.digest)) else {
            return Ok(Outcome::BadArchive);
        };
        let mut entries = BufWriter::new(entries);
        let archive = BufReader::with_capacity(1 << 16, MultiGzDecoder::new(archive));
        unpack(archive, &self.tree, self.limits, Origin::Upload, |path, meta| {
            entries.write_all(&manifest::entry(path, meta))
        })?;
        entries.flush()?;
        Ok(Outcome::Unpacked)
    }
}

/// Rewinds the file afterwards.
fn digest(file: &File) -> io::Result<String> {
    let (mut reader, mut hash) = (BufReader::with_capacity(1 << 16, file), Sha256::new());
    while !reader.fill_buf()?.is_empty() {
        hash.update(reader.buffer());
        reader.consume(reader.buffer().len());
    }
    reader.rewind()?;
    Ok(hex::encode(hash.finalize()))
}

/// Like [`Read::take`], with a limit that can be reset while the tar crate owns the reader.
struct Limited<'a, R>(R, &'a Cell<u64>);

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.set(self.1.get().checked_sub(count as u64).ok_or_else(|| io::Error::other("a header is too long"))?);
        Ok(count)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Upload,
    /// Files keep their modes and modification times, which the tree's digest covers.
    Node {
        /// The tree will be synced, so large files start on that while they are written.
        is_durable: bool,
    },
}

/// A copy is never setuid, and its owner can always read and write it.
pub(super) fn copied_mode(mode: u32) -> u32 {
    mode & 0o777 | 0o600
}

/// Calls `created` for each entry of the archive, with its relative path.
pub(super) fn unpack(
    archive: impl Read,
    root: &Path,
    limits: Limits,
    origin: Origin,
    mut created: impl FnMut(&Path, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let allowance = Cell::new(MAX_HEADER_BYTES);
    let mut archive = tar::Archive::new(Limited(archive, &allowance));
    let (modified, mut last_dir) = (SystemTime::now() - BACKDATE, PathBuf::new());
    let (mut bytes, mut path_bytes) = (0u64, 0);
    let Limits { max_mib, max_files } = limits;
    let too_large = || io::Error::other(format!("it exceeds the limit of {max_mib} MiB or {max_files} files"));
    let mut inodes = 0..max_files;
    let mut count_inode = || inodes.next().map(drop).ok_or_else(too_large);
    for (count, entry) in (1u64..).zip(archive.entries()?) {
        let mut entry = entry?;
        let path: PathBuf = entry.path()?.components().filter(|part| *part != Component::CurDir).collect();
        (bytes, path_bytes) = (bytes.saturating_add(entry.size()), path_bytes + path.as_os_str().len());
        if count > max_files || bytes > max_mib << 20 || path_bytes > MAX_PATH_BYTES {
            return Err(too_large());
        }
        if !path.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(io::Error::other(format!("{path:?} is outside its directory")));
        }
        if let Some(parent) = path.parent().filter(|parent| *parent != last_dir) {
            create_dirs(root, parent, &mut last_dir, &mut count_inode)?;
        }
        let target = root.join(&path);
        let is_sparse = origin != Origin::Upload && entry.header().entry_type().as_byte() == SPARSE_ENTRY;
        match entry.header().entry_type() {
            kind if kind == EntryType::Regular || is_sparse => {
                count_inode()?;
                let mode = entry.header().mode()? & 0o755 | 0o600;
                let file = File::options().write(true).create_new(true).mode(mode).open(target)?;
                allowance.set(entry.size());
                let map = if is_sparse { FileMap::decode(&mut entry)? } else { FileMap::dense(entry.size()) };
                if origin == (Origin::Node { is_durable: true }) && entry.size() >= MIN_EARLY_SYNC_BYTES {
                    while_syncing(&file, || write_data(&mut entry, &map, &file))?;
                } else {
                    write_data(&mut entry, &map, &file)?;
                }
                let mtime = entry.header().mtime().unwrap_or(0).min(u32::MAX.into());
                if origin != Origin::Upload {
                    file.set_permissions(Permissions::from_mode(copied_mode(entry.header().mode()?)))?;
                    file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(mtime))?;
                } else {
                    file.set_modified(modified + Duration::from_nanos(mtime))?;
                }
                created(&path, &file.metadata()?)?;
            }
            EntryType::Symlink => {
                count_inode()?;
                symlink(entry.link_name()?.unwrap_or_default(), &target)?;
                created(&path, &target.symlink_metadata()?)?;
            }
            EntryType::Directory => {
                create_dirs(root, &path, &mut last_dir, &mut count_inode)?;
                created(&path, &target.symlink_metadata()?)?;
            }
            // From `git archive`.
            EntryType::XGlobalHeader => {}
            _ => return Err(io::Error::other(format!("{path:?} is not a file, directory or symbolic link"))),
        }
        allowance.set(MAX_HEADER_BYTES);
    }
    Ok(())
}

fn write_data(mut data: impl Read, map: &FileMap, file: &File) -> io::Result<()> {
    let mut writer = BufWriter::with_capacity(map.data_bytes().min(WRITE_BUFFER_BYTES) as usize, file);
    if map.is_sparse() {
        file.set_len(map.length())?;
    }
    for range in map.data() {
        if range.start > 0 {
            writer.seek(SeekFrom::Start(range.start))?;
        }
        io::copy(&mut data.by_ref().take(range.end - range.start), &mut writer)?;
    }
    writer.flush()
}

/// Keeps the disk busy during `write`. A failed sync is an error, since a later one would not report it again.
fn while_syncing<T>(file: &File, write: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    thread::scope(|scope| {
        let (writing, done) = mpsc::channel::<()>();
        let syncer = thread::Builder::new().spawn_scoped(scope, move || -> io::Result<()> {
            while done.recv_timeout(EARLY_SYNC_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                file.sync_data()?;
            }
            Ok(())
        })?;
        let written = write();
        drop(writing);
        syncer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(written)
    })
}

/// `last` is the path of the previous call. No entry is ever replaced, so what the two share needs no second check.
fn create_dirs(
    root: &Path,
    path: &Path,
    last: &mut PathBuf,
    count_inode: &mut impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let shared = path.iter().zip(last.iter()).take_while(|(new, old)| new == old).count();
    let mut dir = root.to_owned();
    dir.extend(path.iter().take(shared));
    for name in path.iter().skip(shared) {
        dir.push(name);
        match dir.symlink_metadata() {
            Ok(meta) if meta.is_dir() => {}
            Ok(_) => return Err(io::Error::other(format!("{path:?} is not a directory"))),
            Err(_) => count_inode().and_then(|()| fs::create_dir(&dir))?,
        }
    }
    *last = path.to_owned();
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

    const LIMITS: Limits = Limits { max_mib: 1, max_files: 4 };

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
        let result =
            unpack(MultiGzDecoder::new(archive.as_slice()), &dir.path().join("in"), LIMITS, Origin::Upload, |_, _| {
                Ok(())
            });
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
    fn an_upload_has_no_sparse_entries_which_would_evade_its_size_limit() {
        let map = String::from_utf8(FileMap::from_bounds(9, &[0, 9]).unwrap().encode()).unwrap();
        assert!(unpacked(&[(EntryType::new(SPARSE_ENTRY), "a", &map)]).1.is_err());
    }

    #[test]
    fn creating_directories_rejects_a_symlink_below_an_already_checked_prefix() {
        let (root, deep) = (tempfile::tempdir().unwrap(), PathBuf::from("d/".repeat(200)));
        let mut last = PathBuf::new();
        let mut create = |path: &Path| create_dirs(root.path(), path, &mut last, &mut || Ok(()));
        create(&deep.join("a/b")).unwrap();
        symlink("a", root.path().join(&deep).join("link")).unwrap();
        assert!(create(&deep.join("link/b")).is_err());
        create(&deep.join("c/b")).unwrap();
        assert!(root.path().join(&deep).join("c/b").is_dir());
    }

    #[test]
    fn size_file_count_and_header_limits_are_enforced() {
        let error = |entries: &[(EntryType, &str, &str)]| unpacked(entries).1.unwrap_err().to_string();
        let large = "x".repeat((1 << 20) + 1);
        assert!(error(&[(EntryType::Regular, "a", &large)]).contains("1 MiB"));
        assert!(error(&[(EntryType::Directory, "a", ""); 5]).contains("4 files"));
        assert!(error(&[(EntryType::GNULongName, "a", &large)]).contains("header is too long"));
    }

    proptest! {
        #[test]
        fn implied_parent_directories_count_towards_the_file_limit(paths in prop::collection::btree_set("([ab]/){0,5}f", 1..4)) {
            let names: std::collections::BTreeSet<_> = paths.iter().flat_map(|it| Path::new(it).ancestors()).collect();
            let entries: Vec<_> = paths.iter().map(|path| (EntryType::Regular, path.as_str(), "")).collect();
            let (dir, result) = unpacked(&entries);
            // Both counts include the root.
            prop_assert_eq!(result.is_ok(), names.len() <= 5);
            prop_assert!(crate::sys::dir_tree::usage(&[dir.path().join("in")]).inodes <= 5);
        }

        #[test]
        fn unpacking_writes_nothing_outside_the_target(entries in prop::collection::vec((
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
