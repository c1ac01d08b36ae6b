//! Turns the [`Core`]'s actions into I/O, and the results into events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use job_runtime::checkpoint_log::{Checkpoint, CheckpointLog, Response};
use proto::{Client, Error, v1};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinSet, block_in_place};
use vocabulary::checkpoint::{SEQUENCE_AFTER_EXIT, is_checkpoint_path};

use super::core::{Action, Core, Key, Operation, OperationError, SEAL_RETRY_INTERVAL_MS, is_open, is_pin, key_of};
use super::results;
use super::store::{RETRY_DELAY, Store};
use super::surplus::Conditions;
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::files::inputs::copies::{InputAction, InputCopies};
use crate::agent::files::removals::Removals;
use crate::clock::boot_ms;

/// Makes up for lost notifications.
const SYNC_INTERVAL: Duration = Duration::from_secs(30);

pub(super) type SyncResult = Result<Arc<v1::SyncCheckpointsReply>, Error>;
type Waiter = oneshot::Sender<SyncResult>;

pub(super) enum Event {
    /// Repeats while the attempt runs, and so serves as a timer.
    Poll(u64),
    /// The attempt's persistent directory has changed, and is quiet.
    Periodic {
        token: u64,
        sequence: u64,
        respond: oneshot::Sender<Response>,
    },
    /// Asks for a full report.
    Sync(Option<Waiter>),
    /// As in `CheckpointsChanged`.
    Changed(Vec<u64>),
    Synced(Box<v1::SyncCheckpointsRequest>, SyncResult),
    Finished(Key, Result<v1::Shard, OperationError>),
    Suspect(Key),
    Track(v1::CheckpointDirectory),
    InputPulled {
        name: String,
        is_stored: bool,
    },
    /// A batch of removals has ended, and these have to be tried again.
    Removed(Vec<v1::FileRemoval>),
    /// Nothing is left of the files that the removals up to this token concern.
    RemovalsCompleted(u64),
}

pub(super) struct Summary {
    pub is_empty: bool,
    pub is_sealing: bool,
    pub has_inputs: bool,
    pub unreported: BTreeSet<u64>,
}

impl Summary {
    pub fn of(core: &Core, inputs: &InputCopies) -> Self {
        Self {
            is_empty: core.is_empty(),
            is_sealing: core.is_sealing(),
            has_inputs: !inputs.is_empty(),
            unreported: core.unreported(),
        }
    }
}

pub(super) struct Driver {
    core: Core,
    inputs: InputCopies,
    removals: Removals,
    store: Store,
    attempts: Attempts,
    client: Client,
    node: String,
    machine_id: Bytes,
    events: mpsc::UnboundedSender<Event>,
    tasks: JoinSet<()>,
    /// Attempts with an open request, and that request once it is read.
    open: BTreeMap<u64, Option<Checkpoint>>,
    /// The periodic requests that have no response yet.
    periodic: BTreeMap<Key, (v1::Shard, oneshot::Sender<Response>)>,
    /// Those who wait for the next sync.
    waiters: Vec<Waiter>,
    /// Those who wait for the sync in flight; `None` = there is none.
    in_flight: Option<Vec<Waiter>>,
    /// When the first sync since the last reply began.
    offline_since: Option<Instant>,
    /// As in the last reply.
    results_after: Option<u64>,
}

impl Driver {
    pub fn new(
        core: Core,
        inputs: InputCopies,
        store: Store,
        attempts: Attempts,
        client: Client,
        facts: &v1::MachineFacts,
        events: mpsc::UnboundedSender<Event>,
    ) -> Self {
        let (node, machine_id) = (facts.name.clone(), facts.machine_id.clone());
        let (tasks, open, waiters) = Default::default();
        Self {
            core,
            inputs,
            removals: Removals::default(),
            store,
            attempts,
            client,
            node,
            machine_id,
            events,
            tasks,
            open,
            periodic: BTreeMap::new(),
            waiters,
            in_flight: None,
            offline_since: None,
            results_after: None,
        }
    }

    pub async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Event>, summary: watch::Sender<Summary>) {
        let (mut timer, mut events) = (tokio::time::interval(SYNC_INTERVAL), Vec::new());
        let mut retry_timer = tokio::time::interval(Duration::from_millis(SEAL_RETRY_INTERVAL_MS));
        loop {
            tokio::select! {
                () = summary.closed() => return,
                _ = inbox.recv_many(&mut events, usize::MAX) => {}
                _ = retry_timer.tick(), if self.core.has_failed_seals() => {
                    retry_timer.reset();
                    self.core.retry_seals();
                }
                // A periodic request must time out even if no event comes.
                () = tokio::time::sleep(RETRY_DELAY), if !self.periodic.is_empty() => {}
                _ = timer.tick(), if !self.core.is_empty() || !self.inputs.is_empty() => {
                    timer.reset();
                    self.core.request_sync();
                }
            }
            let synced: Vec<SyncResult> = events.drain(..).filter_map(|event| self.handle(event)).collect();
            block_in_place(|| self.step(&summary));
            // After the step, so that the responses are in the attempts' logs.
            for result in synced {
                self.in_flight.take().into_iter().flatten().for_each(|waiter| drop(waiter.send(result.clone())));
            }
            self.start_sync();
            self.start_removals();
            self.complete_removals();
            while self.tasks.try_join_next().is_some() {}
        }
    }

    fn handle(&mut self, event: Event) -> Option<SyncResult> {
        match event {
            Event::Poll(token) => {
                self.open.entry(token).or_default();
            }
            Event::Periodic { token, sequence, respond } => {
                if let Some(shard) = block_in_place(|| self.new_shard(token, sequence)) {
                    let shard = v1::Shard { persist: v1::PersistTrigger::Interval.into(), ..shard };
                    self.periodic.insert(key_of(&shard), (shard, respond));
                }
            }
            Event::Sync(waiter) => {
                self.waiters.extend(waiter);
                self.core.request_sync();
            }
            Event::Changed(jobs) => self.core.request_sync_of(&jobs),
            Event::Finished(key, result) => {
                if let Err(error) = &result {
                    tracing::warn!(token = key.0, shard = key.2, error = error.message, "failed to store a checkpoint");
                }
                self.core.finish(key, result);
            }
            Event::Suspect(key) => self.core.suspect(key),
            Event::Track(directory) => self.core.track(directory),
            Event::InputPulled { name, is_stored } => {
                self.inputs.finish(name, is_stored);
                self.core.request_sync();
            }
            Event::Removed(postponed) => self.removals.finish_batch(postponed),
            Event::RemovalsCompleted(token) => {
                self.removals.complete(token);
                self.core.request_sync();
            }
            Event::Synced(request, result) => {
                match &result {
                    Ok(reply) => {
                        self.offline_since = None;
                        let conditions = block_in_place(|| self.conditions());
                        if !self.core.end_sync(&request, reply, conditions) {
                            self.waiters.extend(self.in_flight.take().into_iter().flatten());
                            return None;
                        }
                        self.removals.note_answered(&request);
                        let (sent, needed_bytes) = (request.inputs.unwrap_or_default(), self.core.needed_bytes());
                        for action in self.inputs.end_sync(&sent, reply, conditions, needed_bytes) {
                            self.act_on_input(action);
                        }
                        self.receive_removals(reply);
                        self.results_after = reply.results_after;
                        if self.results_after.is_some() {
                            self.core.request_sync();
                        }
                    }
                    Err(error) => {
                        tracing::debug!(%error, "failed to report checkpoints; retrying");
                        self.core.request_sync();
                    }
                }
                return Some(result);
            }
        }
        None
    }

    fn conditions(&self) -> Conditions {
        Conditions { now_ms: boot_ms(), spare_bytes: self.store.directories.spare_bytes() }
    }

    fn step(&mut self, summary: &watch::Sender<Summary>) {
        let mut requests = Vec::new();
        for token in std::mem::take(&mut self.open).into_keys() {
            let Ok(Some((checkpoint, response))) = self.log(token).newest() else { continue };
            let Some(request) = checkpoint.snapshot.as_ref().filter(|_| is_open(response.as_ref())) else { continue };
            if response.is_none() && !self.log(token).is_awaited(request).unwrap_or(false) {
                let message = format!("{} was not saved: its caller stopped waiting", request.path);
                self.respond(token, &checkpoint, Response::Failed { message });
                continue;
            }
            match self.shard(token, &checkpoint) {
                Some(shard) => requests.push((shard, response)),
                None => self.respond(token, &checkpoint, Response::Unmanaged),
            }
            self.open.insert(token, Some(checkpoint));
        }
        requests.extend(self.periodic.values().map(|(shard, _)| (shard.clone(), None)));
        let offline_ms = self.offline_since.map_or(0, |since| since.elapsed().as_millis() as u64);
        let actions = self.core.step(requests, offline_ms);
        // Before any response, upon which the job may exit.
        summary.send_replace(Summary::of(&self.core, &self.inputs));
        for action in actions {
            self.act(action);
        }
        for token in self.open.keys().filter(|token| self.core.is_waiting(**token)) {
            let _ = self.log(*token).touch();
        }
    }

    /// `None` if the request is invalid, or the attempt's record, from an earlier release, lacks the lease.
    fn shard(&self, token: u64, checkpoint: &Checkpoint) -> Option<v1::Shard> {
        let request = checkpoint.snapshot.as_ref().filter(|request| is_checkpoint_path(&request.path))?;
        let persists = self.attempts.path_to_capture(token).is_some();
        let persist = if persists { v1::PersistTrigger::Request } else { v1::PersistTrigger::None }.into();
        Some(v1::Shard {
            path: request.path.clone(),
            step: checkpoint.step,
            persist,
            ..self.new_shard(token, request.sequence)?
        })
    }

    fn new_shard(&self, token: u64, sequence: u64) -> Option<v1::Shard> {
        let record = self.attempts.read_record(token).ok()?;
        let (grant, index) = (record.grant?, record.live.first_rank.checked_div(record.live.ranks)?);
        Some(v1::Shard {
            id: Some(v1::ShardId { token, sequence, index }),
            job_id: record.live.job_id,
            attempt: grant.attempt,
            count: grant.nodes,
            ..Default::default()
        })
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Start(key, operation) => {
                // An attempt with a version is not brief. A failure to track it shows again at its end.
                if matches!(&operation, Operation::Capture { shard, .. } if !is_pin(shard) && key.1 != SEQUENCE_AFTER_EXIT)
                    && let Ok(Some(directory)) = self.store.directories.track_until_captured(key.0)
                {
                    self.core.track(directory);
                }
                let (store, events) = (self.store.clone(), self.events.clone());
                self.tasks.spawn(async move {
                    let result = store.run(operation, || drop(events.send(Event::Suspect(key)))).await;
                    let _ = events.send(Event::Finished(key, result));
                });
            }
            // Sealing writes the descriptor again, and reports its errors.
            Action::Persist(shard) => drop(self.store.persist(&shard)),
            Action::Delete(key) => self.store.delete(key),
            Action::Prune(directory) => {
                let (directories, events) = (self.store.directories.clone(), self.events.clone());
                self.store.trees.spawn_deletion(async move {
                    if !directories.prune(directory).await {
                        let _ = events.send(Event::Track(directory));
                    }
                });
            }
            Action::Conclude(key, response) => {
                let _ = self.periodic.remove(&key).map(|(_, respond)| respond.send(response));
                // Another step withdraws the request.
                let _ = self.events.send(Event::Poll(key.0));
            }
            Action::EndCapture(token) => {
                let directories = self.store.directories.clone();
                self.tasks.spawn(async move { directories.end_capture(token).await });
            }
            Action::Untrack(directory) => self.store.directories.untrack(directory),
            Action::Respond(token, response) => {
                if let Some(Some(checkpoint)) = self.open.get(&token) {
                    self.respond(token, checkpoint, response);
                }
            }
        }
    }

    fn act_on_input(&mut self, action: InputAction) {
        match action {
            InputAction::Pull(assignment) => {
                let (store, client, events) = (self.store.clone(), self.client.clone(), self.events.clone());
                self.tasks.spawn(async move {
                    let result = store.pull_input(&client, &assignment).await;
                    if let Err(error) = &result {
                        tracing::warn!(job_id = assignment.job_id, %error, "failed to store a copy of an input");
                    }
                    let _ = events.send(Event::InputPulled { name: assignment.name, is_stored: result.is_ok() });
                });
            }
            InputAction::Delete(name) => block_in_place(|| self.store.delete_named(&name)),
        }
    }

    fn receive_removals(&mut self, reply: &v1::SyncCheckpointsReply) {
        if !self.removals.receive(reply) {
            return;
        }
        self.core.request_sync();
        for action in block_in_place(|| self.inputs.remove(|name| self.store.is_removed_input(name, &reply.removals))) {
            self.act_on_input(action);
        }
    }

    fn start_removals(&mut self) {
        let Some(batch) = self.removals.start_batch() else { return };
        let (remover, events) = (self.store.remover.clone(), self.events.clone());
        self.tasks.spawn(async move {
            let postponed = remover.run(batch).await;
            if !postponed.is_empty() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            let _ = events.send(Event::Removed(postponed));
        });
    }

    fn complete_removals(&mut self) {
        if self.core.has_pending_deletions() {
            return;
        }
        let Some(token) = self.removals.start_completion() else { return };
        let trees = self.store.trees.clone();
        let events = self.events.clone();
        self.tasks.spawn(async move {
            trees.finish_deletions().await;
            let _ = events.send(Event::RemovalsCompleted(token));
        });
    }

    fn start_sync(&mut self) {
        let Some(report) = self.in_flight.is_none().then(|| self.core.begin_sync()).flatten() else { return };
        let mut request = v1::SyncCheckpointsRequest {
            node: self.node.clone(),
            machine_id: self.machine_id.clone(),
            inputs: Some(self.inputs.report()),
            last_removal: Some(self.removals.last()),
            completed_removal: self.removals.completed(),
            lacks_space: block_in_place(|| self.store.directories.spare_bytes()) == 0,
            ..report
        };
        let (client, events, is_retry) = (self.client.clone(), self.events.clone(), self.offline_since.is_some());
        let attempts = self.attempts.clone();
        let results_after = self.results_after;
        self.in_flight = Some(std::mem::take(&mut self.waiters));
        self.offline_since.get_or_insert_with(Instant::now);
        self.tasks.spawn(async move {
            request.results = results_after.and_then(|after| block_in_place(|| results::page(&attempts, after)).ok());
            // Without the page, the leader asks for it again at once.
            if is_retry || results_after.is_some() && request.results.is_none() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            let reply = if request.only_jobs.is_empty() {
                client.sync_checkpoints(request.clone()).await
            } else {
                client.sync_job_checkpoints(request.clone()).await
            };
            let _ = events.send(Event::Synced(request.into(), reply.map(Arc::new)));
        });
    }

    fn respond(&self, token: u64, checkpoint: &Checkpoint, response: Response) {
        if let Err(error) = self.log(token).respond(checkpoint, response) {
            tracing::warn!(token, %error, "failed to confirm a checkpoint to the job");
        }
    }

    fn log(&self, token: u64) -> CheckpointLog {
        CheckpointLog::in_dir(&self.attempts.dir(token))
    }
}
