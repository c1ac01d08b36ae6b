//! Keeps a worker that has sent files for its owner's next request. Fetching from a sweep makes thousands of requests,
//! and starting a worker costs far more than sending a small file.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto::server::Quota;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::block_in_place;
use tokio::time::Instant;

use super::workers::{DOWNLOAD_TIMEOUT, Frame, MAX_DOWNLOAD_WORKERS, Owner, Worker, Workers, too_many};
use crate::worker::Operation;
use crate::worker::fetch::{Fetch, FetchError};

/// How long a worker waits for another request.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);

/// Clones share the workers.
#[derive(Clone)]
pub struct FetchWorkers {
    /// A request waits here, and not for a slot of [`Workers`], which an idle worker holds too.
    turns: Quota,
    idle: Arc<Mutex<Vec<Idle>>>,
}

struct Idle {
    owner: Owner,
    worker: Worker<Fetch>,
    until: Instant,
}

impl Default for FetchWorkers {
    fn default() -> Self {
        Self { turns: Quota::new(MAX_DOWNLOAD_WORKERS), idle: Arc::default() }
    }
}

impl FetchWorkers {
    pub async fn start(&self, workers: &Workers, owner: Owner, fetch: Fetch) -> io::Result<Download> {
        let turn = self.turns.of(&format!("{} {}", owner.credentials.uid, owner.user)).acquire_owned();
        let turn = tokio::time::timeout(DOWNLOAD_TIMEOUT, turn).await.map_err(|_| too_many())?;
        let turn = turn.map_err(io::Error::other)?;
        let worker = match self.resume(&owner, &fetch).await? {
            Some(worker) => worker,
            None => workers.start(&owner, fetch).await?,
        };
        Ok(Download { pool: self.clone(), owner, worker, _turn: turn })
    }

    /// Gives the request to an idle worker with the very same credentials, if one is still alive.
    async fn resume(&self, owner: &Owner, fetch: &Fetch) -> io::Result<Option<Worker<Fetch>>> {
        let Some(mut worker) = self.take(owner) else { return Ok(None) };
        // The worker has given up the privileges that opening takes.
        let descriptors = Fetch::descriptors(block_in_place(|| fetch.open())?);
        Ok(worker.repeat(fetch, &descriptors).await.ok().map(|()| worker))
    }

    fn take(&self, owner: &Owner) -> Option<Worker<Fetch>> {
        let mut idle = self.idle();
        let at = idle.iter().rposition(|idle| idle.owner == *owner)?;
        Some(idle.remove(at).worker)
    }

    fn keep(self, owner: Owner, worker: Worker<Fetch>) {
        let until = Instant::now() + IDLE_TIMEOUT;
        self.idle().push(Idle { owner, worker, until });
        tokio::spawn(async move {
            tokio::time::sleep_until(until).await;
            self.idle().retain(|idle| idle.until > until);
        });
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Idle>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A request in progress. Dropping it kills its worker.
pub struct Download {
    pool: FetchWorkers,
    owner: Owner,
    worker: Worker<Fetch>,
    _turn: OwnedSemaphorePermit,
}

pub enum Next {
    Piece(Vec<u8>, Download),
    End(Result<(), FetchError>),
}

impl Download {
    pub async fn next(mut self) -> io::Result<Next> {
        match self.worker.receive().await? {
            Frame::Data(data) => Ok(Next::Piece(data, self)),
            Frame::Done(result) => {
                self.pool.keep(self.owner, self.worker);
                Ok(Next::End(result))
            }
        }
    }
}
