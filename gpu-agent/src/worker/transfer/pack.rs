//! Writes a tree's archive, to send it or to compute its digest.

use std::fs::{File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tar::{Builder, EntryType, Header};

use super::persist::{Wanted, for_each_wanted};
use super::source::{Handles, Item, Source, Visitor, truncated};
use super::{CHUNK_BYTES, Digest, MIN_ENTRY_BYTES, Summary};
use crate::worker::file_map::FileMap;
use crate::worker::unpack::{SPARSE_ENTRY, copied_mode};
use crate::worker::{Channel, Class, Operation};

const TAR_BLOCK_BYTES: u64 = 512;

/// Sends the archive in data frames.
#[derive(Serialize, Deserialize)]
pub struct Pack {
    pub source: Source,
    pub with_digest: bool,
    pub holes: Holes,
    /// For a tree with a catalog.
    pub wanted: Option<Wanted>,
}

/// Which holes an archive leaves out.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holes {
    /// Those that the tree has recorded, so that its archive is the same on every node.
    Recorded,
    /// Also those that the file system reports.
    Any,
}

#[derive(Serialize, Deserialize)]
pub struct Packed {
    pub digest: Option<Digest>,
    pub is_file: bool,
}

impl Operation for Pack {
    const NAME: &'static str = "pack";
    const CLASS: Class = Class::Download;
    const IS_BULK: bool = true;
    type Handles = Handles;
    type Output = Packed;

    fn open(&self) -> io::Result<Self::Handles> {
        self.source.open()
    }

    fn run(self, handles: Self::Handles, channel: &mut Channel) -> io::Result<Self::Output> {
        if let Some(wanted) = &self.wanted {
            let visit_all = |visit: Visitor<'_>| for_each_wanted(handles.0, wanted, visit).map(|()| false);
            archive(visit_all, self.holes, &mut |chunk| channel.send(chunk))?;
            return Ok(Packed { digest: None, is_file: false });
        }
        let mut hasher = self.with_digest.then(blake3::Hasher::new);
        let (_, is_file) = pack(&self.source, handles, self.holes, &mut |chunk| {
            if let Some(hasher) = &mut hasher {
                hasher.update(chunk);
            }
            channel.send(chunk)
        })?;
        Ok(Packed { digest: hasher.map(|hasher| hasher.finalize().into()), is_file })
    }
}

#[derive(Serialize, Deserialize)]
pub struct Checksum(pub Source);

impl Operation for Checksum {
    const NAME: &'static str = "checksum";
    const CLASS: Class = Class::Sync;
    type Handles = Handles;
    type Output = Summary;

    fn open(&self) -> io::Result<Self::Handles> {
        self.0.open()
    }

    fn run(self, handles: Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        let mut hasher = blake3::Hasher::new();
        let (bytes, _) = pack(&self.0, handles, Holes::Recorded, &mut |chunk| hasher.write_all(chunk))?;
        Ok(Summary { bytes, digest: hasher.finalize().into() })
    }
}

type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

/// Returns the tree's size, and whether the source is a single file that its attempt wrote.
pub(super) fn pack(source: &Source, handles: Handles, holes: Holes, sink: Sink<'_>) -> io::Result<(u64, bool)> {
    archive(|visit| source.for_each(handles, visit), holes, sink)
}

pub(super) fn archive(
    visit_all: impl FnOnce(Visitor<'_>) -> io::Result<bool>,
    holes: Holes,
    sink: Sink<'_>,
) -> io::Result<(u64, bool)> {
    let (mut archive, mut bytes) = (Builder::new(Chunks { buffer: vec![0; CHUNK_BYTES], len: 0, sink }), 0);
    let is_file = visit_all(&mut |path, item| {
        bytes += MIN_ENTRY_BYTES;
        match item {
            Item::Directory => archive.append_data(&mut header(EntryType::Directory), path, io::empty()),
            Item::Link(target) => archive.append_link(&mut header(EntryType::Symlink), path, target),
            Item::Bytes(content) => {
                let mut header = header(EntryType::Regular);
                header.set_size(content.len() as u64);
                archive.append_data(&mut header, path, content.as_slice())
            }
            Item::File(file, meta, recorded) => {
                let map = match recorded {
                    Some(map) => map,
                    None if holes == Holes::Any => FileMap::find(&file, meta.len()),
                    None => FileMap::dense(meta.len()),
                };
                bytes += append_file(&mut archive, path, &file, &meta, &map)?.saturating_sub(MIN_ENTRY_BYTES);
                Ok(())
            }
        }
    })?;
    archive.into_inner()?.flush()?;
    Ok((bytes, is_file))
}

/// Returns the size of the entry's content.
fn append_file(
    archive: &mut Builder<Chunks<'_>>,
    path: &Path,
    file: &File,
    meta: &Metadata,
    map: &FileMap,
) -> io::Result<u64> {
    let (kind, encoded_map) =
        if map.is_sparse() { (EntryType::new(SPARSE_ENTRY), map.encode()) } else { (EntryType::Regular, Vec::new()) };
    let (mut header, size) = (header(kind), encoded_map.len() as u64 + map.data_bytes());
    header.set_size(size);
    header.set_mode(copied_mode(meta.mode()));
    header.set_mtime(u32::try_from(meta.mtime()).unwrap_or(0).into());
    // The builder would copy the content through a small buffer.
    archive.append_data(&mut header, path, io::empty())?;
    if archive.get_mut().append(encoded_map.as_slice().chain(map.reader(file)))? < size {
        return Err(truncated(path));
    }
    archive.get_mut().append(io::repeat(0).take(size.next_multiple_of(TAR_BLOCK_BYTES) - size))?;
    Ok(size)
}

fn header(kind: EntryType) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(0);
    header.set_mode(0o755);
    header
}

/// Cuts the archive into equal chunks, on which BLAKE3 is fastest.
struct Chunks<'a> {
    buffer: Vec<u8>,
    len: usize,
    sink: Sink<'a>,
}

impl Chunks<'_> {
    fn append(&mut self, mut reader: impl Read) -> io::Result<u64> {
        let mut total = 0;
        loop {
            if self.len == self.buffer.len() {
                self.flush()?;
            }
            match reader.read(&mut self.buffer[self.len..])? {
                0 => return Ok(total),
                count => (self.len, total) = (self.len + count, total + count as u64),
            }
        }
    }
}

impl Write for Chunks<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.append(data).map(|_| data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        (self.sink)(&self.buffer[..std::mem::take(&mut self.len)])
    }
}
