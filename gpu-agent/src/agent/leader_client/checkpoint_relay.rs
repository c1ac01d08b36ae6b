//! Relays the checkpoints in each attempt's [`CheckpointLog`] to the cluster: in the background, and always before the
//! attempt's end is reported. Requests for versions are passed to [`Checkpoints`].

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use job_runtime::atomic_file;
use job_runtime::checkpoint_log::{Checkpoint, CheckpointLog, Response};
use proto::{Client, Error, reason, v1};
use tokio::runtime::Handle;

use super::session::LogThrottle;
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::files::versions::Checkpoints;
use crate::agent::files::versions::core::is_open;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Refusals of the checkpoint itself. Any other error is retried.
const PERMANENT_ERRORS: [reason::Reason; 4] =
    [reason::TOKEN_STALE, reason::INVALID_SPEC, reason::NOT_OWNER, reason::REQUEST_MISMATCH];

#[derive(Default)]
struct Progress {
    /// Retried until it has a response, so that a delayed copy can't overwrite a newer checkpoint.
    in_flight: Option<Checkpoint>,
    /// Kept here as well, in case the response can't be written.
    answered: Option<Checkpoint>,
}

type Tracked = BTreeMap<u64, Arc<tokio::sync::Mutex<Progress>>>;

/// Clones share their state.
#[derive(Clone)]
pub struct CheckpointRelay {
    pub(in crate::agent) managed: Checkpoints,
    attempts: Attempts,
    /// The runtime for file operations, which may hang.
    files: Handle,
    tracked: Arc<Mutex<Tracked>>,
    troubles: LogThrottle,
}

impl CheckpointRelay {
    pub(in crate::agent) fn new(managed: Checkpoints, attempts: Attempts, files: Handle) -> Self {
        Self { managed, attempts, files, tracked: Arc::default(), troubles: LogThrottle::default() }
    }

    /// Starts relaying for an attempt that has a directory. Blocks on the disk.
    pub fn track(&self, token: u64) -> std::io::Result<()> {
        self.tracked().entry(token).or_default();
        self.managed.watch(token)?;
        self.log(token).create(&self.attempts.work(token))
    }

    /// The cluster has acknowledged the attempt's end. Blocks on the disk.
    pub fn forget(&self, token: u64) {
        self.tracked().remove(&token);
        // A restored cluster may need its checkpoints.
        let _ = self.log(token).remove_if_empty();
    }

    pub async fn run(self, client: Client) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let tokens = self.tracked().keys().copied().collect();
            if let Err(error) = self.relay(&client, tokens).await {
                tracing::debug!(%error, "failed to relay a checkpoint; retrying");
            }
        }
    }

    /// Returns when the cluster has responded to the newest checkpoint of each attempt.
    pub async fn flush(&self, client: &Client, tokens: Vec<u64>) -> Result<(), Error> {
        // A refusal, as of an unknown node, must not block the registration.
        if self.managed.has_unreported(&tokens)
            && let Err(
                error @ (Error::Unknown(_) | Error::Unreachable(_) | Error::Refused { retry_after: Some(_), .. }),
            ) = self.managed.sync().await
        {
            return Err(error);
        }
        self.relay(client, tokens).await
    }

    async fn relay(&self, client: &Client, mut tokens: Vec<u64>) -> Result<(), Error> {
        tokens.retain(|token| self.tracked().contains_key(token));
        if tokens.is_empty() {
            return Ok(());
        }
        let relay = self.clone();
        let pending = move || tokens.into_iter().filter(|token| relay.pending(*token).is_some()).collect::<Vec<_>>();
        for token in self.files.spawn_blocking(pending).await.map_err(stopping)? {
            let Some(progress) = self.tracked().get(&token).cloned() else { continue };
            let (mut progress, relay) = (progress.lock().await, self.clone());
            self.send(client, token, &mut progress).await?;
            let is_first = progress.answered.is_none();
            let newest = self.files.spawn_blocking(move || {
                // The job can sync the file, but not the directories that lead to it.
                let dir = relay.attempts.dir(token);
                if is_first && let Err(error) = dir.ancestors().take(2).try_for_each(atomic_file::sync_dir) {
                    tracing::warn!(token, %error, "failed to sync the attempt's directory");
                }
                relay.pending(token)
            });
            progress.in_flight = newest.await.map_err(stopping)?.filter(|it| Some(it) != progress.answered.as_ref());
            self.send(client, token, &mut progress).await?;
        }
        Ok(())
    }

    /// The attempt's newest checkpoint, if its path is still to be relayed.
    fn pending(&self, token: u64) -> Option<Checkpoint> {
        match self.log(token).newest() {
            Ok(Some((checkpoint, response))) if checkpoint.snapshot.is_some() && is_open(response.as_ref()) => {
                self.managed.poll(token);
                None
            }
            Ok(Some((checkpoint, None | Some(Response::Unmanaged)))) => Some(checkpoint),
            Ok(_) => None,
            Err(error) => {
                if error.kind() != ErrorKind::NotFound && self.troubles.should_log(&error.to_string()) {
                    tracing::warn!(token, %error, "failed to read the attempt's checkpoints");
                }
                None
            }
        }
    }

    async fn send(&self, client: &Client, token: u64, progress: &mut Progress) -> Result<(), Error> {
        let Some(checkpoint) = progress.in_flight.clone() else { return Ok(()) };
        // The job wrote these bytes. Force the UUID's version, so that no refusal for its age blocks this node's reports.
        let request_id = uuid::Uuid::new_v8(checkpoint.request_id).as_bytes().to_vec().into();
        let request =
            v1::RecordCheckpointRequest { request_id, token, path: checkpoint.path.clone(), step: checkpoint.step };
        let response = match client.record_checkpoint(request).await {
            Ok(_) => Response::Replicated,
            Err(Error::Refused { reason, message, .. }) if PERMANENT_ERRORS.iter().any(|it| it.name == reason) => {
                Response::Refused { reason, message }
            }
            // After a restore. The registration must go first, and the node's history has the checkpoint.
            Err(error) if error.reason() == reason::NOT_DUE.name => {
                progress.in_flight = None;
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        progress.answered = progress.in_flight.take();
        let log = self.log(token);
        if let Ok(Err(error)) = self.files.spawn_blocking(move || log.respond(&checkpoint, response)).await {
            tracing::warn!(token, %error, "failed to confirm a checkpoint to the job");
        }
        Ok(())
    }

    fn log(&self, token: u64) -> CheckpointLog {
        CheckpointLog::in_dir(&self.attempts.dir(token))
    }

    fn tracked(&self) -> MutexGuard<'_, Tracked> {
        self.tracked.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn stopping(error: tokio::task::JoinError) -> Error {
    Error::Unknown(format!("checkpoints were not read: {error}"))
}
