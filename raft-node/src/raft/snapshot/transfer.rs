//! Streams snapshot files and history rows between replicas in chunks.

use std::collections::{HashSet, VecDeque};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use futures::{Stream, StreamExt};
use proto::v1::snapshot_part::What;
use proto::v1::{FileChunk, SnapshotPart};
use statemachine::storage::snapshot::MANIFEST;
use statemachine::storage::{self, Incoming, Snapshot, StorageError};
use tokio::task::JoinError;
use tonic::Status;

use crate::raft::transport::wire::{self, SnapshotHeader};
use crate::runtime::blocking;

/// Bytes of a file in one message.
const CHUNK_BYTES: usize = 1 << 20;
/// Jobs whose history one request may ask for.
pub(crate) const MAX_HISTORY_JOBS: usize = 1_024;
/// Time for another snapshot to be written in place of a damaged one.
const REBUILD_DELAY: Duration = Duration::from_secs(1);

/// A snapshot's messages: the header, then each file in chunks. The manifest comes last; without it the receiver
/// discards the rest. `missing`: the files that the receiver lacks; `None`: all.
pub fn snapshot_parts(
    header: SnapshotHeader,
    files: Snapshot,
    missing: Option<Vec<String>>,
) -> impl Stream<Item = SnapshotPart> + Send + 'static {
    let header = SnapshotPart { what: Some(What::Header(wire::encode(&header))), ca: String::new() };
    let parts = async move {
        match is_whole(files.clone()).await {
            true => parts_of(ReadProgress::new(files, missing.as_deref())).boxed(),
            false => {
                // Give the replica time to write a replacement snapshot.
                tokio::time::sleep(REBUILD_DELAY).await;
                futures::stream::empty().boxed()
            }
        }
    };
    futures::stream::once(async { header }).chain(futures::stream::once(parts).flatten())
}

/// Whether a snapshot is still as it was written, and may be sent. A damaged one is removed, and the next request gets
/// a new one.
pub(crate) async fn is_whole(files: Snapshot) -> bool {
    let look = move || {
        let Err(error) = files.verify() else { return true };
        if error.is_system_error() {
            tracing::error!(%error, "a snapshot can't be read, and is not sent");
        } else if files.dir().exists() {
            tracing::error!(%error, "the snapshot is damaged; creating a new one to send");
            if let Err(error) = files.dir().parent().map_or(Ok(()), storage::snapshot::remove_damaged) {
                tracing::error!(%error, "failed to remove the damaged snapshot");
            }
        }
        false
    };
    blocking(look).await.unwrap_or(false)
}

/// Each file in chunks, with the manifest last.
pub fn file_parts(files: Snapshot) -> impl Stream<Item = SnapshotPart> + Send + 'static {
    parts_of(ReadProgress::new(files, None))
}

fn parts_of(reading: ReadProgress) -> impl Stream<Item = SnapshotPart> + Send + 'static {
    futures::stream::unfold(Some(reading), |reading| async move {
        let mut reading = reading?;
        let dir = reading.files.dir().to_owned();
        let read = blocking(move || reading.next().map(|chunk| chunk.map(|chunk| (chunk, reading)))).await;
        match read.map_err(io::Error::other).flatten() {
            Ok(chunk) => chunk.map(|(chunk, reading)| {
                (SnapshotPart { what: Some(What::Chunk(chunk)), ca: String::new() }, Some(reading))
            }),
            Err(err) => {
                tracing::warn!(dir = %dir.display(), %err, "failed to read a snapshot while sending it");
                None
            }
        }
    })
}

/// The progress of reading a snapshot's files.
struct ReadProgress {
    files: Snapshot,
    /// Names of the files not yet opened.
    left: VecDeque<String>,
    /// The file that is being read, and the offset in it.
    open: Option<(String, File, u64)>,
}

impl ReadProgress {
    fn new(files: Snapshot, only: Option<&[String]>) -> Self {
        let only: Option<HashSet<&String>> = only.map(|only| only.iter().collect());
        let is_wanted = |name: &String| only.as_ref().is_none_or(|only| only.contains(name));
        let left = files.files().into_iter().map(|(name, _size)| name).filter(is_wanted).collect();
        Self { files, left, open: None }
    }

    /// The next chunk; `None` at the end of the last file.
    fn next(&mut self) -> io::Result<Option<FileChunk>> {
        loop {
            let Some((name, mut file, offset)) = self.open.take() else {
                let Some(name) = self.left.pop_front() else { return Ok(None) };
                let file = File::open(self.files.dir().join(&name))?;
                self.open = Some((name, file, 0));
                continue;
            };
            let mut data = Vec::with_capacity(CHUNK_BYTES);
            let read = (&mut file).take(CHUNK_BYTES as u64).read_to_end(&mut data)?;
            if read == CHUNK_BYTES {
                self.open = Some((name.clone(), file, offset + read as u64));
            }
            // An empty file is sent as one empty chunk; otherwise the receiver would lack it.
            if read > 0 || offset == 0 {
                return Ok(Some(FileChunk { name, offset, data: data.into() }));
            }
        }
    }
}

/// Writes received files below `root`. Returns the snapshot once it is whole, verified and durable.
pub async fn receive_files(
    root: &Path,
    mut parts: impl Stream<Item = Result<SnapshotPart, Status>> + Unpin,
) -> Result<Snapshot, Status> {
    let root = root.to_owned();
    let mut incoming = written(blocking(move || Incoming::new(&root)).await)?;
    let mut is_complete = false;
    while let Some(SnapshotPart { what, .. }) = parts.next().await.transpose()? {
        let Some(What::Chunk(chunk)) = what else {
            return Err(Status::invalid_argument("the snapshot has more than one header"));
        };
        is_complete |= chunk.name == MANIFEST;
        let write = move || incoming.write(&chunk.name, chunk.offset, &chunk.data).map(|()| incoming);
        incoming = written(blocking(write).await)?;
    }
    if !is_complete {
        return Err(Status::aborted("the transfer was cut short: the sender's snapshot is damaged or unreadable"));
    }
    written(blocking(move || incoming.finish()).await)
}

pub(crate) fn written<T>(done: Result<Result<T, StorageError>, JoinError>) -> Result<T, Status> {
    let done = done.map_err(|err| Status::internal(err.to_string()))?;
    done.map_err(|err| Status::internal(err.to_string()))
}
