//! A directory of archives, in a replica or a backup. An archive gets its final name only once it is verified and synced.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use proto::upload::{CHUNK_BYTES, next_chunk};
use proto::v1::{UploadArchive, UploadChunk};
use proto::{error, reason};
use rustix::io::Errno;
use sha2::{Digest, Sha256};
use tonic::{Status, Streaming};

use crate::mutex::locked;
use crate::runtime::blocking;

pub(crate) const DIR: &str = "uploads";
const COMPLETE: &str = "tgz";
const PARTIAL: &str = "part";
/// Uploads leave this much of the disk to the log, or a tenth of a small one.
const RESERVED_BYTES: u64 = 512 << 20;
/// An unchanged archive is not hashed again for this long, such as for each job of a sweep.
const VERIFIED_TTL: Duration = Duration::from_secs(60);

pub(crate) type Chunks = BoxStream<'static, Result<UploadChunk, Status>>;

#[derive(Clone)]
pub(crate) struct Store {
    dir: PathBuf,
    /// By serial number.
    verified: Arc<Mutex<BTreeMap<u64, (Version, Instant)>>>,
}

/// A file's inode, size and change time.
type Version = (u64, u64, i64, i64);

fn version(meta: &Metadata) -> Version {
    (meta.ino(), meta.len(), meta.ctime(), meta.ctime_nsec())
}

fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData || Errno::from_io_error(error) == Some(Errno::IO)
}

impl Store {
    /// The directory is created with the first archive.
    pub fn within(parent: &Path) -> Self {
        Self { dir: parent.join(DIR), verified: Arc::default() }
    }

    /// Runs file operations off the async runtime.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let store = self.clone();
        let done = blocking(move || work(&store)).await.map_err(|error| Status::unavailable(error.to_string()))?;
        done.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Status::not_found("this replica does not have the upload"),
            io::ErrorKind::InvalidData => error::refusal(reason::INVALID_ARGUMENT, error.to_string()),
            io::ErrorKind::StorageFull => error::refusal(reason::DISK_FULL, "too little disk space for the upload"),
            _ => Status::internal(format!("{}: {error}", self.dir.display())),
        })
    }

    fn path(&self, serial: u64, extension: &str) -> PathBuf {
        self.dir.join(format!("{serial}.{extension}"))
    }

    /// Serial numbers of the complete archives.
    pub fn list(&self) -> io::Result<BTreeSet<u64>> {
        self.serials(COMPLETE)
    }

    fn serials(&self, extension: &str) -> io::Result<BTreeSet<u64>> {
        let entries = match fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
            entries => entries?,
        };
        let serial = |name: &str| name.strip_suffix(extension)?.strip_suffix('.')?.parse().ok();
        Ok(entries.flatten().filter_map(|entry| serial(entry.file_name().to_str()?)).collect())
    }

    pub fn remove_if(&self, is_expired: impl Fn(u64) -> bool) -> io::Result<()> {
        for extension in [PARTIAL, COMPLETE] {
            for serial in self.serials(extension)?.into_iter().filter(|serial| is_expired(*serial)) {
                fs::remove_file(self.path(serial, extension))?;
            }
        }
        Ok(())
    }

    /// For startup: partial files are not synced, so a power cut may have damaged them.
    pub fn remove_partial(&self) -> io::Result<()> {
        self.serials(PARTIAL)?.into_iter().try_for_each(|serial| fs::remove_file(self.path(serial, PARTIAL)))
    }

    /// Whether the archive is here, verified and synced. A damaged one is deleted, so that it is sent or copied again.
    pub fn has_intact(&self, archive: &UploadArchive) -> io::Result<bool> {
        let reader = match self.open(archive) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            reader => reader?,
        };
        // Concurrent callers wait for one verification.
        let file = reader.file.try_clone()?;
        file.lock()?;
        let meta = file.metadata()?;
        if meta.nlink() == 0 {
            return Ok(false);
        }
        let is_current = |(known, at): &(Version, Instant)| *known == version(&meta) && at.elapsed() < VERIFIED_TTL;
        if locked(&self.verified).get(&archive.serial).is_some_and(is_current) {
            return Ok(true);
        }
        match reader.verify() {
            Ok(()) => self.mark_intact(archive.serial, &meta).map(|()| true),
            Err(error) if is_damage(&error) => self.remove_damaged(archive.serial).map(|()| false),
            Err(error) => Err(error),
        }
    }

    /// Syncs the directories, since the writer of the archive may not have got that far.
    fn mark_intact(&self, serial: u64, meta: &Metadata) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()?;
        File::open(self.dir.join(".."))?.sync_all()?;
        let mut verified = locked(&self.verified);
        verified.retain(|_, (_, at)| at.elapsed() < VERIFIED_TTL);
        verified.insert(serial, (version(meta), Instant::now()));
        Ok(())
    }

    fn remove_damaged(&self, serial: u64) -> io::Result<()> {
        tracing::error!(serial, "deleting a damaged upload");
        fs::remove_file(self.path(serial, COMPLETE))
    }

    /// Returns how many bytes are here; all of them means verified and synced. Data that would leave a gap is ignored.
    /// Writers of the same archive may overlap.
    pub fn write(&self, archive: &UploadArchive, offset: u64, data: &[u8]) -> io::Result<u64> {
        if self.has_intact(archive)? {
            return Ok(archive.size);
        }
        match DirBuilder::new().mode(0o700).create(&self.dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let partial = self.path(archive.serial, PARTIAL);
        let file = File::options().create(true).truncate(false).write(true).open(&partial)?;
        file.lock()?;
        // The previous holder of the lock may have renamed this very file.
        if self.path(archive.serial, COMPLETE).try_exists()? {
            drop(file);
            return Ok(if self.has_intact(archive)? { archive.size } else { 0 });
        }
        let (len, disk) = (file.metadata()?.len(), rustix::fs::fstatvfs(&file)?);
        let reserved = RESERVED_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 10);
        if disk.f_bavail.saturating_mul(disk.f_frsize) < archive.size.saturating_sub(len) + reserved {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if offset <= len {
            file.write_all_at(data, offset)?;
        }
        let len = file.metadata()?.len();
        if len < archive.size {
            return Ok(len);
        }
        // After a failed sync, a second one would succeed without writing.
        if let Err(error) = Reader::open(&partial, archive).and_then(Reader::verify).and_then(|()| file.sync_all()) {
            file.set_len(0)?;
            return Err(error);
        }
        fs::rename(partial, self.path(archive.serial, COMPLETE))?;
        self.mark_intact(archive.serial, &file.metadata()?).map(|()| archive.size)
    }

    pub async fn receive(&self, archive: &UploadArchive, mut chunks: Streaming<UploadChunk>) -> Result<(), Status> {
        let mut offset = 0;
        while let Some(data) = next_chunk(&mut chunks).await? {
            let (target, len) = (archive.clone(), data.len() as u64);
            if self.run(move |store| store.write(&target, offset, &data)).await? == archive.size {
                return Ok(());
            }
            offset += len;
        }
        Err(Status::unavailable("the archive ended early"))
    }

    pub fn open(&self, archive: &UploadArchive) -> io::Result<Reader> {
        Reader::open(&self.path(archive.serial, COMPLETE), archive)
    }

    /// A damaged archive ends in an error and is deleted, so that it is copied again from another replica.
    pub async fn stream(&self, archive: UploadArchive) -> Result<Chunks, Status> {
        let serial = archive.serial;
        let reader = self.run(move |store| store.open(&archive)).await?;
        let next = move |(store, mut reader): (Self, Reader)| async move {
            let read = move |store: &Self| match reader.next_chunk() {
                Ok(chunk) => Ok(chunk.map(|data| (UploadChunk { data }, (store.clone(), reader)))),
                Err(error) if is_damage(&error) => store.remove_damaged(serial).and(Err(io::Error::other(error))),
                Err(error) => Err(error),
            };
            store.run(read).await
        };
        Ok(stream::try_unfold((self.clone(), reader), next).boxed())
    }
}

/// Reads an archive, and fails with `InvalidData` in place of the last chunk if the digest differs.
pub(crate) struct Reader {
    file: File,
    hash: Sha256,
    digest: String,
    remaining: u64,
}

impl Reader {
    fn open(path: &Path, archive: &UploadArchive) -> io::Result<Self> {
        Ok(Self {
            file: File::open(path)?,
            hash: Sha256::new(),
            digest: archive.digest.clone(),
            remaining: archive.size,
        })
    }

    pub fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        if self.remaining == 0 {
            return Ok(None);
        }
        let len = self.remaining.min(CHUNK_BYTES as u64);
        let mut data = Vec::with_capacity(len as usize);
        (&self.file).take(len).read_to_end(&mut data)?;
        self.hash.update(&data);
        self.remaining -= len;
        if data.len() as u64 != len || self.remaining == 0 && hex::encode(self.hash.finalize_reset()) != self.digest {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the archive does not match its SHA-256 digest"));
        }
        Ok(Some(data.into()))
    }

    pub fn verify(mut self) -> io::Result<()> {
        while self.next_chunk()?.is_some() {}
        Ok(())
    }
}
