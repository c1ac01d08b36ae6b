//! Carries out the orders of `ares rm` in the attempts' work directories. Output and records stay. Stored shards go the
//! usual way, when the leader calls them obsolete.

use std::collections::BTreeMap;
use std::io::ErrorKind::{ResourceBusy, StaleNetworkFileHandle, UnexpectedEof};
use std::io::Result;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use proto::v1::FileRemoval;
use tokio::task::block_in_place;

use super::concerns;
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::files::inputs;
use crate::agent::files::versions::directories::Directories;
use crate::ipc::record::is_gone;
use crate::worker::remove::RemovePaths;

/// Clones share their state.
#[derive(Clone)]
pub(in crate::agent::files) struct Remover {
    attempts: Attempts,
    directories: Directories,
    /// The job of each attempt, so that an order does not read all records again.
    jobs: Arc<Mutex<BTreeMap<u64, u64>>>,
    /// The attempts that have lost files since [`Self::take_changed`].
    changed: Arc<Mutex<Vec<u64>>>,
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Remover {
    pub fn new(attempts: Attempts, directories: Directories) -> Self {
        Self { attempts, directories, jobs: Arc::default(), changed: Arc::default() }
    }

    pub fn take_changed(&self) -> Vec<u64> {
        std::mem::take(&mut *lock(&self.changed))
    }

    /// Returns the orders that have to be tried again.
    pub async fn run(&self, removals: Vec<FileRemoval>) -> Vec<FileRemoval> {
        let Ok(jobs) = block_in_place(|| self.jobs()) else { return removals };
        let mut postponed = Vec::new();
        for removal in removals {
            let mut is_done = inputs::cache::remove(&self.attempts, &removal).await;
            for (&token, &job_id) in &jobs {
                if concerns(&removal, job_id, token) {
                    is_done &= self.remove(token, job_id, &removal.paths).await;
                }
            }
            if !is_done {
                postponed.push(removal);
            }
        }
        postponed
    }

    /// By token. An attempt whose record cannot be read belongs to no known job, and keeps its files.
    fn jobs(&self) -> Result<BTreeMap<u64, u64>> {
        let mut known = lock(&self.jobs);
        let job_of =
            |token| known.get(&token).copied().or_else(|| Some(self.attempts.read_record(token).ok()?.live.job_id));
        let jobs: BTreeMap<u64, u64> =
            self.attempts.tokens()?.into_iter().filter_map(|token| Some((token, job_of(token)?))).collect();
        known.clone_from(&jobs);
        Ok(jobs)
    }

    /// Returns false if that has to be tried again.
    async fn remove(&self, token: u64, job_id: u64, paths: &[String]) -> bool {
        // A node that was cut off may still be stopping the attempt, and a resubmission may wait for its capture.
        if block_in_place(|| self.attempts.may_run(token) || self.directories.awaits_capture(token, job_id)) {
            return false;
        }
        match self.delete(token, paths).await {
            // An epilog may kill all of the user's processes, and the directory may have moved.
            Err(error) if matches!(error.kind(), UnexpectedEof | StaleNetworkFileHandle | ResourceBusy) => {
                return false;
            }
            Err(error) if !is_gone(&error) => tracing::warn!(token, job_id, %error, "failed to remove a job's files"),
            _ => {}
        }
        true
    }

    async fn delete(&self, token: u64, paths: &[String]) -> Result<()> {
        let _lock = self.directories.lock(token).await;
        block_in_place(|| self.attempts.unpin_work(token))?;
        if !block_in_place(|| self.attempts.has_files(token))? {
            return Ok(());
        }
        let owner = block_in_place(|| self.attempts.owner(token))?;
        let remove = RemovePaths { dir: self.attempts.home(token), paths: paths.to_vec() };
        let result = self.attempts.workers().run(&owner, remove).await;
        lock(&self.changed).push(token);
        result
    }
}
