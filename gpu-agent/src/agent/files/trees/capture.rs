//! Makes a tree with a catalog from an attempt's work directory.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use proto::v1::{self, PersistTrigger};
use rustix::io::Errno;
use tokio::task::block_in_place;

use super::freeze::Freeze;
use super::{TreeError, Trees};
use crate::agent::workers::{Frame, Owner, Worker, malformed};
use crate::worker::Operation;
use crate::worker::transfer::{BackgroundCapture, Capture, Captured, FREEZE, Moment, THAW};

/// In the attempt's directory. See [`Capture::baseline`].
const BASELINE_FILE: &str = "recorded-checkpoint";

#[derive(Clone)]
pub struct CaptureOrder<'a> {
    pub shard: &'a v1::Shard,
    pub name: &'a str,
    pub moment: Moment,
    /// The names of the job's earlier trees.
    pub bases: &'a [String],
    pub max_bytes: u64,
    /// The shard has the recorded checkpoint alone, and not the rest of the persistent directory.
    pub is_only_recorded: bool,
    /// These two are as in [`Capture`].
    pub budget: Option<u64>,
    pub saved: Option<PathBuf>,
}

/// How long a capture may freeze the job, and what became of that.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pause {
    pub limit: Duration,
    pub spent: Duration,
    pub was_cut_short: bool,
}

fn directory_gone() -> TreeError {
    TreeError::Refused("the node does not have the attempt's directory".to_owned())
}

impl Trees {
    /// Stores the shard, without syncing it. A directory that does not await its capture must have been sealed, if its
    /// attempt has ended.
    pub async fn capture(&self, order: CaptureOrder<'_>, pause: &mut Pause) -> Result<Captured, TreeError> {
        let shard = order.shard;
        let name = order.name;
        let token = shard.id.unwrap_or_default().token;
        let Some(directory) = block_in_place(|| self.path_to_store(shard, token))? else {
            return Ok(Captured::Nothing);
        };
        let directory = if order.is_only_recorded { shard.path.clone().into() } else { directory };
        self.await_deletions().await;
        let owner = block_in_place(|| self.attempts().owner(token)).map_err(TreeError::local)?;
        let tree = block_in_place(|| self.temporary(&owner)).map_err(TreeError::local)?;
        let capture = block_in_place(|| self.capture_request(order, directory, tree.dir.clone()));
        let result = if matches!(capture.moment, Moment::Quiet { .. }) {
            self.run_capture(&owner, BackgroundCapture(capture), token, pause).await
        } else {
            self.run_capture(&owner, capture, token, pause).await
        };
        // A directory is renamed before it is deleted, so the worker may have seen a part of it.
        if block_in_place(|| self.is_work_gone(token)) {
            return Err(directory_gone());
        }
        match result {
            Ok(captured @ Captured::Stored { .. }) => {
                block_in_place(|| self.publish(&tree, name))?;
                Ok(captured)
            }
            Ok(captured) => Ok(captured),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::CANCELED) => Err(TreeError::Refused(format!(
                "{:?} has changed since the job recorded it, so the saved version that has it stays",
                shard.path
            ))),
            // Another try would freeze the job again.
            Err(error) if pause.was_cut_short && error.kind() == io::ErrorKind::Other => {
                Err(TreeError::Refused(error.to_string()))
            }
            Err(error) => Err(error.into()),
        }
    }

    fn is_work_gone(&self, token: u64) -> bool {
        // A run's directory may be moving, so one look proves nothing.
        let is_missing = || self.attempts().work(token).try_exists().is_ok_and(|exists| !exists);
        is_missing() && is_missing() && !self.attempts().is_packed(token)
    }

    /// What the shard holds of the work directory. `None` if the attempt has ended and left nothing.
    fn path_to_store(&self, shard: &v1::Shard, token: u64) -> Result<Option<PathBuf>, TreeError> {
        let attempts = self.attempts();
        let is_pin = shard.persist() == PersistTrigger::Pin;
        let persistent = attempts.path_to_capture(token);
        if persistent.is_none() {
            if attempts.is_packed(token) {
                return Ok(None);
            }
            // An attempt that has never started lacks the files that it was to restore.
            let is_on_demand = shard.persist() == PersistTrigger::Exit && attempts.has_ended(token);
            let has_files = attempts.has_files(token).map_err(|_| directory_gone())?;
            if !is_pin && !is_on_demand {
                return Err(directory_gone());
            }
            // Only a directory with files is marked as synced.
            if !has_files && attempts.has_exited_cleanly(token) {
                return Ok(None);
            }
        }
        let may_be_incomplete =
            if is_pin { attempts.has_unsynced_results(token) } else { attempts.may_have_lost_writes(token) };
        if may_be_incomplete {
            let message = "the node lost power or rebooted before the attempt's files were synced";
            return Err(TreeError::Refused(message.to_owned()));
        }
        Ok(Some(if is_pin { shard.path.clone().into() } else { persistent.unwrap_or_else(|| ".".into()) }))
    }

    fn capture_request(&self, order: CaptureOrder<'_>, directory: PathBuf, target: PathBuf) -> Capture {
        let CaptureOrder { shard, moment, bases, max_bytes, budget, saved, .. } = order;
        let v1::ShardId { token, index, .. } = shard.id.unwrap_or_default();
        let attempts = self.attempts();
        let is_pin = shard.persist() == PersistTrigger::Pin;
        let recorded = if is_pin { "" } else { &shard.path };
        let (source, alias) = self.recorded(token, recorded);
        let has_ended = matches!(moment, Moment::AfterExit);
        // A job that has exited with 0 is not in the middle of a save.
        let is_final = has_ended && attempts.has_exited_cleanly(token);
        Capture {
            // With a damaged record, links to the mount point are made relative when they are restored.
            seen_root: attempts.work_as_seen(token).unwrap_or_else(|_| source.root.clone()),
            source,
            alias,
            baseline: (!recorded.is_empty() && !is_final).then(|| attempts.dir(token).join(BASELINE_FILE)),
            directory,
            is_pin,
            may_be_pruned: has_ended && attempts.path_to_capture(token).is_none(),
            moment,
            token,
            is_first_node: index == 0,
            bases: self.dirs(bases),
            target,
            max_bytes,
            budget,
            saved,
        }
    }

    /// Runs the worker, and freezes the job if it asks for that. It belongs to the job's user, so it may ask only once.
    async fn run_capture<O: Operation<Output = Captured>>(
        &self,
        owner: &Owner,
        capture: O,
        token: u64,
        pause: &mut Pause,
    ) -> io::Result<Captured> {
        let mut worker = self.attempts().workers().start(owner, capture).await?;
        match worker.receive().await? {
            Frame::Done(captured) => return Ok(captured),
            Frame::Data(question) if question == [FREEZE] => {}
            Frame::Data(_) => return Err(malformed()),
        }
        match self.freeze_for(&mut worker, token, pause).await? {
            Some(captured) => Ok(captured),
            None => worker.finish().await,
        }
    }

    /// Responds to the worker's request for a freeze, and to the one that ends it. Returns its result if that comes first.
    async fn freeze_for<O: Operation<Output = Captured>>(
        &self,
        worker: &mut Worker<O>,
        token: u64,
        pause: &mut Pause,
    ) -> io::Result<Option<Captured>> {
        if pause.limit.is_zero() {
            return worker.write(&[0]).await.map(|()| None);
        }
        let _lock = self.freezes.of(&token.to_string()).acquire_owned().await;
        let began = Instant::now();
        let Some(freeze) = Freeze::begin(self.attempts(), token, pause.limit).await else {
            pause.spent = began.elapsed().min(pause.limit);
            return worker.write(&[0]).await.map(|()| None);
        };
        worker.write(&[1]).await?;
        let (frame, was_frozen) = freeze.hold_during(worker.receive()).await;
        pause.spent = began.elapsed().min(pause.limit);
        pause.was_cut_short = !was_frozen;
        tracing::debug!(token, ms = pause.spent.as_millis(), was_frozen, "froze an attempt to copy its files");
        match frame? {
            Frame::Done(captured) => Ok(Some(captured)),
            Frame::Data(question) if question == [THAW] => worker.write(&[was_frozen.into()]).await.map(|()| None),
            Frame::Data(_) => Err(malformed()),
        }
    }
}
