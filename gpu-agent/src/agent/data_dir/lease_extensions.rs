//! The lease extensions that the leader has announced. A cluster that is restored from an older backup needs them to know
//! how long attempts on other nodes may run.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use job_runtime::atomic_file::{self, Durability};
use proto::Message;
use proto::v1::{LeaseExtension, ReportHistoryRequest};

use super::fence::with_spare;
use crate::ipc::record::is_gone;

/// It holds a history page without parts.
const FILE: &str = "lease-extensions";

pub struct LeaseExtensions {
    dir: PathBuf,
    /// One per generation. Never locked during I/O.
    known: Mutex<Vec<LeaseExtension>>,
    /// Orders the writes.
    writer: Mutex<()>,
}

impl LeaseExtensions {
    pub fn open(dir: &Path) -> Self {
        let stored = match fs::read(dir.join(FILE)) {
            Err(error) if is_gone(&error) => Ok(ReportHistoryRequest::default()),
            read => read.and_then(|bytes| ReportHistoryRequest::decode(bytes.as_slice()).map_err(io::Error::other)),
        };
        let stored = stored.inspect_err(|error| tracing::warn!(%error, "failed to read the lease extensions"));
        let known = Mutex::new(stored.unwrap_or_default().lease_extensions);
        Self { dir: dir.to_owned(), known, writer: Mutex::default() }
    }

    pub fn all(&self) -> Vec<LeaseExtension> {
        self.known().clone()
    }

    pub fn record(&self, new: LeaseExtension) {
        let mut known = self.known();
        let covers = |old: &LeaseExtension| {
            old.generation == new.generation && old.ttl_ms >= new.ttl_ms && old.next_node_id >= new.next_node_id
        };
        if !known.iter().any(covers) {
            known.retain(|old| old.generation != new.generation);
            known.push(new);
        }
    }

    /// Blocks.
    pub fn save(&self) -> io::Result<()> {
        let _writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = ReportHistoryRequest { lease_extensions: self.all(), ..Default::default() }.encode_to_vec();
        with_spare(&self.dir, || atomic_file::write_private(&self.dir.join(FILE), &bytes, Durability::Full))
    }

    fn known(&self) -> MutexGuard<'_, Vec<LeaseExtension>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_extension_of_each_generation_survives_a_failed_write_and_a_restart() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("missing");
        let extension = |generation, ttl_ms| LeaseExtension { generation, ttl_ms, next_node_id: 3, node_id: 1 };
        let store = LeaseExtensions::open(&dir);
        let announced = [extension(0, 10), extension(0, 20), extension(0, 10), extension(7, 10)];
        announced.into_iter().for_each(|it| store.record(it));
        assert!(store.save().is_err());
        fs::create_dir(&dir).unwrap();
        store.save().unwrap();
        assert_eq!(LeaseExtensions::open(&dir).all(), [extension(0, 20), extension(7, 10)]);
    }
}
