//! Hashes and copies the files that a catalog lists.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use proto::v1::CatalogEntry;
use rustix::fs::{Timespec, Timestamps, UTIME_OMIT, futimens};
use rustix::io::Errno;

use crate::worker::file_map::FileMap;
use crate::worker::transfer::{CHUNK_BYTES, Digest, check_space};
use crate::worker::unpack::copied_mode;

/// No other file has the digest of a sparse one. So an agent that knows no holes refuses it, whatever it is sent.
const SPARSE_CONTEXT: &str = "ares catalog: sparse file";

pub(super) struct Digests {
    pub whole: Digest,
    /// What a file that ends after the prefix would have.
    pub prefix: Digest,
}

/// As in `CatalogEntry.digest`.
pub(super) fn digests(file: &File, map: &FileMap, prefix_bytes: u64) -> io::Result<Digests> {
    let mut hasher = blake3::Hasher::new();
    if map.is_sparse() {
        hasher = blake3::Hasher::new_derive_key(SPARSE_CONTEXT);
        hasher.update(&map.encode());
    }
    let (mut data, mut buffer) = (map.reader(file), vec![0; map.data_bytes().min(CHUNK_BYTES as u64) as usize]);
    let mut hash_next = |bytes: u64| -> io::Result<Digest> {
        let mut part = data.by_ref().take(bytes);
        loop {
            match part.read(&mut buffer)? {
                0 => return Ok(hasher.finalize().into()),
                count => hasher.update(&buffer[..count]),
            };
        }
    };
    let prefix = hash_next(prefix_bytes)?;
    Ok(Digests { whole: hash_next(u64::MAX)?, prefix })
}

/// The map of a stored file. It has the file's own length, so that a wrong one changes the digest.
pub(super) fn stored_map(file: &File, entry: &CatalogEntry) -> io::Result<FileMap> {
    FileMap::from_bounds(file.metadata()?.len(), &entry.holes).ok_or_else(corrupt)
}

pub(super) fn verify(file: &File, entry: &CatalogEntry) -> io::Result<()> {
    if digests(file, &stored_map(file, entry)?, 0)?.whole == entry.digest[..] { Ok(()) } else { Err(corrupt()) }
}

/// Copies into a new file. Returns that file and its map, which is shorter than `map` if `from` is.
pub(super) fn write_file(from: &File, map: &FileMap, to: &Path) -> io::Result<(File, FileMap)> {
    check_space(to.parent().unwrap_or(to), map.data_bytes())?;
    let copy = File::create_new(to)?;
    let copied = map.copy(from, &copy)?;
    copy.set_len(copied.length())?;
    Ok((copy, copied))
}

/// `ares fetch` shows the mode and time of a stored file. Its owner must be able to read it.
pub(super) fn set_metadata(file: &File, entry: &CatalogEntry) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(copied_mode(entry.mode)))?;
    let last_access = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
    let last_modification = Timespec { tv_sec: entry.modified_s, tv_nsec: entry.modified_ns };
    Ok(futimens(file, &Timestamps { last_access, last_modification })?)
}

/// A catalog or a file does not match its digest.
pub(super) fn corrupt() -> io::Error {
    Errno::BADMSG.into()
}
