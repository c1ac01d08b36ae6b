//! The archives that this node has downloaded. A worker verifies each before it unpacks it, so none needs to be synced.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use proto::server::Quota;
use proto::upload::next_chunk;
use proto::{Client, Error, v1};
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tokio::task::{block_in_place, spawn_blocking};
use tonic::Code;

use super::node_fault;
use crate::ipc::record::Failure;
use crate::sys::disk_space::DiskSpace;

/// In the agent's directory.
const DIR: &str = "uploads";
const MAX_CACHE_BYTES: u64 = 4 << 30;
const CACHE_TTL: Duration = Duration::from_secs(24 * 3_600);
/// An archive is not evicted sooner after its last use.
const MIN_CACHE_TTL: Duration = Duration::from_secs(120);
/// How often a refused download is retried. An outage is waited out for as long as the attempt lives.
const MAX_REFUSALS: u32 = 900;
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(PartialEq, Eq)]
pub struct Archive {
    pub path: PathBuf,
    inode: u64,
}

pub struct Cache {
    dir: PathBuf,
    client: Client,
    /// A lock for each archive that is being opened.
    locks: Quota,
}

impl Cache {
    pub fn new(agent_dir: &Path, client: Client) -> Self {
        Self { dir: agent_dir.join(DIR), client, locks: Quota::new(1) }
    }

    /// Downloads the archive unless a copy other than `damaged` is here.
    pub async fn open(
        &self,
        job_id: u64,
        upload: &v1::JobUpload,
        damaged: Option<&Archive>,
    ) -> Result<Archive, Failure> {
        let digest = upload.upload.clone().unwrap_or_default().digest;
        let path = self.dir.join(hex::encode(Sha256::digest(format!("{digest} {}", upload.owner))));
        let mut refusals = 0;
        let _guard = self.locks.of(&path.to_string_lossy()).acquire_owned().await.map_err(node_fault)?;
        if let Ok(archive) = block_in_place(|| touch(&path))
            && Some(&archive) != damaged
        {
            return Ok(archive);
        }
        self.evict().await;
        // Replicas refuse larger archives, but those of a partner have limits of their own.
        let max_bytes = upload.limits.map_or(0, |limits| (limits.max_mib << 21) + (limits.max_files << 10));
        loop {
            let failure = match self.download(job_id, &path, max_bytes, &mut refusals).await {
                Ok(()) => return block_in_place(|| touch(&path)).map_err(|error| download_failure(error, false)),
                Err(failure) => failure,
            };
            if failure.node_fault || failure.is_permanent || refusals > MAX_REFUSALS {
                return Err(failure);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn download(&self, job_id: u64, path: &Path, max_bytes: u64, refusals: &mut u32) -> Result<(), Failure> {
        let mut chunks = self.client.download_upload(v1::DownloadUploadRequest { job_id }).await.map_err(|error| {
            *refusals += u32::from(matches!(error, Error::Refused { code, .. } if code != Code::Unavailable));
            download_failure(&error, matches!(error, Error::Refused { code: Code::DataLoss, .. }))
        })?;
        tokio::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir).await.map_err(node_fault)?;
        // A worker may be reading the previous copy.
        let partial = path.with_extension("partial");
        let (mut file, mut bytes) = (tokio::fs::File::create(&partial).await.map_err(node_fault)?, 0);
        while let Some(data) =
            next_chunk(&mut chunks).await.map_err(|status| download_failure(status.message(), false))?
        {
            bytes += data.len() as u64;
            if bytes > max_bytes {
                return Err(download_failure("it exceeds the size limit", true));
            }
            file.write_all(&data).await.map_err(node_fault)?;
            file.flush().await.map_err(node_fault)?;
        }
        tracing::info!(job_id, bytes, "downloaded an upload");
        block_in_place(|| fs::rename(partial, path)).map_err(node_fault)
    }

    /// Removes the least recently used archives, and all idle ones if the disk is short of space.
    pub async fn evict(&self) {
        let dir = self.dir.clone();
        let evict = move || {
            let describe = |entry: fs::DirEntry| {
                let meta = entry.metadata().ok()?;
                Some((meta.modified().ok()?.elapsed().unwrap_or_default(), meta.len(), entry.path()))
            };
            let mut archives: Vec<_> =
                fs::read_dir(&dir).into_iter().flatten().flatten().filter_map(describe).collect();
            archives.sort();
            let is_short = DiskSpace::at(&dir).is_ok_and(|space| space.to_free().is_some());
            let mut total = 0;
            for (age, bytes, path) in archives {
                total += bytes;
                if age > if is_short || total > MAX_CACHE_BYTES { MIN_CACHE_TTL } else { CACHE_TTL } {
                    let _ = fs::remove_file(path);
                }
            }
        };
        let _ = spawn_blocking(evict).await;
    }
}

pub(super) fn download_failure(error: impl std::fmt::Display, is_permanent: bool) -> Failure {
    Failure { node_fault: false, is_permanent, why: format!("cannot download the upload: {error}") }
}

/// Marks the archive as recently used.
fn touch(path: &Path) -> io::Result<Archive> {
    let file = File::open(path)?;
    file.set_modified(SystemTime::now())?;
    Ok(Archive { path: path.to_owned(), inode: file.metadata()?.ino() })
}
