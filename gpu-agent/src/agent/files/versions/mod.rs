//! Managed checkpoints: captures the versions that jobs request, keeps the copies that the leader assigns, and restores
//! them. [`core`] decides, `driver` runs its loop, and `store` has the files. The same loop keeps `input_copies`, and takes the orders of `ares rm` (`removals`).
//! For a job with a persistent directory, `watcher` requests the versions.

pub mod core;
pub(super) mod directories;
mod driver;
mod pace;
mod restore;
mod results;
mod store;
pub mod surplus;
mod watcher;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use proto::{Client, v1};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::block_in_place;

use self::core::Core;
use super::inputs::copies::InputCopies;
use super::trees::Trees;
use crate::agent::data_dir::attempts::Attempts;
use directories::Directories;
use driver::{Driver, Event, Summary, SyncResult};
use store::{RETRY_DELAY, Store};
pub(super) use store::{summary_of, try_sources};

/// How long a registration or a shutdown waits for the report of the node's copies.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Clones share one driver.
#[derive(Clone)]
pub(crate) struct Checkpoints {
    events: mpsc::UnboundedSender<Event>,
    summary: watch::Receiver<Summary>,
    store: Store,
    attempts: Attempts,
    runtime: Handle,
}

impl Checkpoints {
    /// Blocks on the disk. The driver ends when the last clone is dropped.
    pub fn start(
        (data_dir, boot): (&Path, &str),
        facts: &v1::MachineFacts,
        attempts: Attempts,
        trees: Trees,
        client: Client,
        runtime: &Handle,
    ) -> io::Result<Self> {
        let directories = Directories::new(data_dir, attempts.clone());
        let store = Store::new(data_dir, boot, trees, directories, &attempts);
        let mut core = Core::new(store.load()?, UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64);
        store.directories.load().into_iter().for_each(|directory| core.track(directory));
        let inputs = InputCopies::new(store.load_inputs()?);
        let ((events, inbox), (publisher, summary)) =
            (mpsc::unbounded_channel(), watch::channel(Summary::of(&core, &inputs)));
        let driver = Driver::new(core, inputs, store.clone(), attempts.clone(), client, facts, events.clone());
        runtime.spawn(driver.run(inbox, publisher));
        Ok(Self { events, summary, store, attempts, runtime: runtime.clone() })
    }

    /// Starts taking versions, if the attempt has a persistent directory. Blocks on the disk.
    pub fn watch(&self, token: u64) -> io::Result<()> {
        if self.attempts.path_to_capture(token).is_none() {
            return Ok(());
        }
        let record = self.attempts.read_record(token)?;
        let directories = &self.store.directories;
        if !record.persists_by_default || directories.is_tracked(token, record.live.job_id) {
            self.track_until_captured(token)?;
        }
        if let Err(error) = directories.reserve_space() {
            tracing::debug!(%error, "failed to reserve disk space for the capture after an exit");
        }
        self.runtime.spawn(self.store.watchers.clone().watch(token, record, self.events.downgrade()));
        Ok(())
    }

    fn track_until_captured(&self, token: u64) -> io::Result<()> {
        if let Some(directory) = self.store.directories.track_until_captured(token)? {
            let _ = self.events.send(Event::Track(directory));
        }
        Ok(())
    }

    /// Seals an ended attempt's directory. One that awaits its capture is only synced, until the leader has decided about it.
    /// That of a brief attempt does not wait.
    pub async fn seal(&self, token: u64) -> io::Result<()> {
        let directories = &self.store.directories;
        let _lock = directories.lock(token).await;
        let decide = || directories.end_capture_if_brief(token).and_then(|()| self.track_until_captured(token));
        if let Err(error) = block_in_place(decide) {
            tracing::warn!(token, %error, "failed to track the directory of an attempt");
        }
        self.attempts.seal(token).await
    }

    /// As in `Consumption.left_files`.
    pub async fn has_left_files(&self, token: u64, has_succeeded: bool) -> bool {
        let directories = self.store.directories.clone();
        self.runtime.spawn(async move { directories.has_left_files(token, has_succeeded).await }).await.unwrap_or(true)
    }

    /// The attempt's log has an open request for a version.
    pub fn poll(&self, token: u64) {
        let _ = self.events.send(Event::Poll(token));
    }

    /// The leader has announced a change to these jobs' checkpoints; empty = to any.
    pub fn request_sync(&self, jobs: Vec<u64>) {
        let _ = self.events.send(Event::Changed(jobs));
    }

    /// A new leader knows no copies of inputs, so it cannot ask for them.
    pub fn report_inputs(&self) {
        if self.summary.borrow().has_inputs {
            let _ = self.events.send(Event::Sync(None));
        }
    }

    /// Whether a reboot would lose a version.
    pub fn is_sealing(&self) -> bool {
        self.summary.borrow().is_sealing
    }

    /// Lets the leader release the node's second copies, and deletes surplus ones.
    pub fn report_low_disk(&self) {
        let _ = self.events.send(Event::Sync(None));
    }

    /// The attempts in whose work directories `ares rm` has deleted files since the last call.
    pub fn take_removed(&self) -> Vec<u64> {
        self.store.remover.take_changed()
    }

    /// Whether one of these attempts has saved a version that the cluster may not know.
    pub fn has_unreported(&self, tokens: &[u64]) -> bool {
        tokens.iter().any(|token| self.summary.borrow().unreported.contains(token))
    }

    /// Returns the reply to a full report that is made after this call.
    pub async fn sync(&self) -> SyncResult {
        let (sender, reply) = oneshot::channel();
        let _ = self.events.send(Event::Sync(Some(sender)));
        reply.await.unwrap_or_else(|_| Err(proto::Error::Unknown("the agent is stopping".to_owned())))
    }

    /// Returns when the cluster has nothing more to wait for on this node, or does not respond.
    pub async fn await_release(self) {
        while tokio::time::timeout(REPORT_TIMEOUT, self.sync_until_answered()).await.is_ok_and(|it| it.is_replicating) {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// A cluster that was restored from a backup must learn of the node's copies before it restarts their jobs.
    pub async fn report_copies(&self) {
        if !self.summary.borrow().is_empty {
            let _ = tokio::time::timeout(REPORT_TIMEOUT, self.sync()).await;
        }
    }

    async fn sync_until_answered(&self) -> Arc<v1::SyncCheckpointsReply> {
        loop {
            match self.sync().await {
                Ok(reply) => return reply,
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }
}
