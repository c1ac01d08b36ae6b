//! The auditor checks the invariants from outside the cluster. It follows the log with a simple model of its own, and
//! the simulated machines report which process ran where and when.

mod access_rules;
mod accounts;
mod attempts;
mod blame;
mod convergence;
mod fairness;
pub mod files;
mod host_resources;
mod node_crasher;
pub mod planned_starts;
mod services;
pub mod versions;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use gpu_agent::ipc::record::Exit;
use proto::gpu_share::MILLI_PER_GPU;
use proto::v1::DesiredLease;
use raft_node::leader::agents::desired_set::gpu_uuids;
use statemachine::command::{Code, Outcome, Reply, StallChange};
use statemachine::event::Change;
use statemachine::record::{AttemptRow, Element, Part, PartState, StoredReply, TaskOutcome, VerdictKind};
use statemachine::spec::{AfterKind, HostResources};
use statemachine::{Command, Entry, JobId, NodeId, RequestId, Revision, SessionId, State, TaskKey, Token};

use super::coverage::{DEVICE_GIVEN, GPU_SHARED};
use super::event::Event;
use super::model::agent::AGENTS_PER_RACK;
use super::model::node::Key;
use super::world::{TURN_RUN_MS, World};

/// How long a process may survive after its node resumes: the shim's timer must fire and SIGKILL take effect.
const WAKING_US: u64 = 2_500_000;

/// The ground truth about one rank's process.
#[derive(Clone, Debug)]
struct Rank {
    job: u64,
    number: u32,
    world: u32,
    nodes: u32,
    gpus: Vec<String>,
    /// The share of each GPU, in thousandths.
    milli: u32,
    devices: HashMap<String, u64>,
    began_us: Option<u64>,
    excused_until: u64,
}

impl Rank {
    fn shares_a_device(&self, other: &Self) -> bool {
        self.devices.iter().any(|(of, bits)| other.devices.get(of).is_some_and(|others| others & bits != 0))
    }
}

type Id = (usize, u64, u32);

/// What the auditor has learnt from the log.
#[derive(Clone, Default)]
pub struct LogModel {
    /// Entries followed.
    pub applied: u64,
    /// Newest epoch of each node.
    pub epochs: BTreeMap<u32, u64>,
    token: Token,
    lock_token: Token,
    /// The jobs seen in the log, and whether each has ended.
    pub jobs: BTreeMap<JobId, bool>,
    /// Which job each task of an array became.
    tasks: BTreeMap<(JobId, u32), JobId>,
    requests: BTreeMap<RequestId, (Arc<Entry>, usize, StoredReply)>,
    results: BTreeMap<JobId, Token>,
    ended_sessions: BTreeSet<SessionId>,
    pub rights: super::model::security::Rights,
    open: BTreeMap<Token, attempts::OpenAttempt>,
    /// The attempts that were followed from `open` to their close.
    closed: BTreeSet<Token>,
    /// The thousandths of GPUs that each part blocked, by its node's report after a restore.
    reported_blocked_milli: BTreeMap<(Token, NodeId), u64>,
    /// Jobs that must get no token above this one.
    final_jobs: BTreeMap<JobId, Token>,
    /// Attempts that were blamed on a healthy cluster.
    excuses: BTreeMap<JobId, u32>,
    nodes_out: BTreeSet<NodeId>,
    /// Tasks for which others were preempted, with the time and the newest token then.
    preemptors: BTreeMap<TaskKey, (u64, Token)>,
    /// The jobs and arrays that had a claim after the last entry.
    claimants: BTreeSet<JobId>,
    /// The GPU time of the ended jobs.
    charged_ms: BTreeMap<statemachine::TenantId, u64>,
    pub files: files::FileModel,
}

#[derive(Default)]
pub struct Audit {
    /// Array tasks that have started, each with a peer that had succeeded by then. A restore keeps this.
    satisfied_peers: BTreeSet<(JobId, JobId)>,
    pub log: LogModel,
    commands: std::collections::HashSet<std::mem::Discriminant<Command>>,
    pub leaderships: u64,
    /// When a user or operator last changed what the planner relies on.
    changed_us: u64,
    /// When a job last ended, or used up one of its retries.
    pub progress_us: u64,
    /// The ranks that must exit with 0 for a success.
    leases: BTreeMap<Token, u32>,
    ranks: BTreeMap<Id, Rank>,
    alive: BTreeSet<Id>,
    /// Exits by token and number of the rank in its gang.
    exits: BTreeMap<(u64, u32), Exit>,
    /// Attempts that lost a rank to a node shutdown.
    pub gave_way: BTreeSet<u64>,
    pub truth: BTreeMap<u64, attempts::Truth>,
    /// The GPU time that attempts have only blocked, with that of attempts that a restore has undone.
    blocked_ms: u64,
    pub versions: versions::VersionLedger,
    pub files: files::FileLedger,
    services: services::ServiceLedger,
    convergence: convergence::Convergence,
    crasher: node_crasher::NodeCrasher,
    pub started: u64,
    /// The run is over.
    pub over: bool,
}

impl Audit {
    /// Whether a process of this attempt is alive on this node.
    pub fn runs(&self, agent: usize, token: u64) -> bool {
        self.alive.range((agent, token, 0)..=(agent, token, u32::MAX)).next().is_some()
    }
}

impl World {
    /// Compares the outcome on the first replica to apply this entry with the model's.
    pub fn audit_entry(&mut self, at: usize, index: u64, seen: Revision, entry: Option<&Entry>, outcomes: &[Outcome]) {
        self.audit.log.applied = index;
        let state = &self.replicas[at].state.clone();
        if entry.is_some() && self.raft.log[index as usize - 1].entry.is_some() {
            let shared = self.raft.log[index as usize - 1].entry.clone().unwrap_or_else(|| unreachable!());
            for (place, outcome) in outcomes.iter().enumerate() {
                self.audit_command(&shared, place, outcome);
                self.audit_rights(&shared.cmds[place], outcome);
                self.audit_freed(at, &shared.cmds[place].body);
                if matches!(outcome, Outcome::Done(_)) {
                    self.note_applied(state, &shared.cmds[place].body);
                    self.note_file_command(state, &shared.cmds[place].body, outcome, outcomes.len() == 1);
                }
            }
        }
        self.audit_services(state, entry, outcomes);
        self.audit_attempts(state);
        self.audit_claims(state);
        self.audit_versions(state);
        self.audit.log.files.sets = state.checkpoints.clone();
        let Ok(events) = state.events_since(seen) else {
            // A restore drops the events of its entry.
            let ended = state.jobs.iter().filter(|(_, job)| job.value.ended.is_some());
            return self.audit.log.jobs.extend(ended.map(|(id, _)| (*id, true)));
        };
        for event in events {
            self.audit_change(at, state, &event.what);
        }
        self.audit_runs();
        // Only now: within an entry the events come before their commands here.
        let ended = entry.iter().flat_map(|entry| entry.cmds.iter().zip(outcomes));
        for (cmd, outcome) in ended {
            if let (Command::EndSession { session }, Outcome::Done(_)) = (&cmd.body, outcome) {
                self.audit.log.ended_sessions.insert(*session);
            }
        }
    }

    fn note_applied(&mut self, state: &State, command: &Command) {
        if self.audit.commands.insert(std::mem::discriminant(command)) {
            self.sometimes.hit(&super::completeness::condition_of(command));
        }
        match command {
            Command::Cancel { job } | Command::Kill { job, .. } => {
                self.audit.log.final_jobs.entry(*job).or_insert(state.meta.token);
            }
            Command::Stall { token, change: StallChange::End { .. } } => self.note_stall(state, *token),
            Command::ReportCheckpoints { .. } => self.note_checkpoint_report(state),
            Command::History(history) => self.note_history(state, history),
            Command::Release { job } => self.note_release(state, *job),
            Command::RemoveFiles(remove) => self.note_removal(state, remove),
            Command::Preempt(preempt) => self.note_preemption(state, preempt, false),
            Command::ReclaimIdle(preempt) => self.note_preemption(state, preempt, true),
            Command::SetTenant(_)
            | Command::ApplySite(_)
            | Command::SetPartition { .. }
            | Command::UpdateJob(_)
            | Command::RemoveNode { .. } => self.audit.changed_us = self.now,
            Command::Hold { job } | Command::HoldTasks { array: job, .. } | Command::CancelTasks { array: job, .. } => {
                self.audit.log.preemptors.retain(|task, _| state.body_id(task.job) != *job);
            }
            _ => {}
        }
    }

    fn audit_command(&mut self, entry: &Arc<Entry>, place: usize, outcome: &Outcome) {
        let cmd = &entry.cmds[place];
        if let Outcome::Done(Reply::Stored(StoredReply::Job(job))) = outcome
            && !matches!(cmd.body, Command::CaptureFiles(_))
            && self.audit.log.jobs.insert(*job, false).is_some()
        {
            return self.violate("request_once", format!("job {job} was submitted twice"));
        }
        let Some(request) = cmd.request else { return };
        let known = self.audit.log.requests.get(&request);
        match (known, outcome) {
            (None, Outcome::Done(Reply::Stored(reply))) => {
                self.audit.log.requests.insert(request, (entry.clone(), place, *reply));
            }
            (None, Outcome::Replayed(reply)) => {
                self.violate("request_once", format!("a new request was answered as known: {reply:?}"));
            }
            (Some((first, at, reply)), outcome) => {
                let same = first.cmds[*at].body == cmd.body;
                let fits = match outcome {
                    Outcome::Replayed(again) => same && again == reply,
                    Outcome::Rejected(no) if same => no.code == Code::RequestExpired,
                    Outcome::Rejected(no) => matches!(no.code, Code::RequestMismatch | Code::RequestExpired),
                    Outcome::Done(_) => false,
                };
                if !fits {
                    let text = format!("a request known as {reply:?} (same body: {same}) was answered {outcome:?}");
                    return self.violate("request_once", text);
                }
                if same && matches!(outcome, Outcome::Replayed(_)) {
                    self.sometimes.hit("a repeated request was answered from the table");
                }
            }
            _ => {}
        }
    }

    /// An agent's report may free only the GPUs of ranks that are gone. No other check would catch a violation, because
    /// the agent would find the GPUs in use before it starts another job.
    fn audit_freed(&mut self, at: usize, command: &Command) {
        let Command::Report(report) = command else { return };
        let state = &self.replicas[at].state;
        let Some(agent) = self.machine_of(state, report.node) else { return };
        for item in report.items.iter().filter(|item| self.audit.log.open.contains_key(&item.token)) {
            let held = state.leases.get(&item.token).is_some_and(|lease| {
                lease.value.parts.iter().any(|part| part.node == report.node && part.state != PartState::Released)
            });
            let ranks = (agent, item.token.0, 0)..=(agent, item.token.0, u32::MAX);
            let mut alive = self
                .audit
                .alive
                .range(ranks)
                .filter(|id| self.audit.ranks.get(id).is_some_and(|rank| self.counts(**id, rank)));
            if let Some((_, token, local)) = alive.next().filter(|_| !held) {
                let text = format!("GPUs of token {token} were freed on agent {agent} while its rank {local} runs");
                return self.violate("gpu_in_one_lease", text);
            }
        }
    }

    fn audit_change(&mut self, at: usize, state: &State, change: &Change) {
        match change {
            Change::JobFenced { token, task } if state.is_before_restore(*token) => {
                self.sometimes.hit(super::coverage::ADOPTED);
                if let Some(element) = state.jobs.get(&task.job).and_then(|job| job.value.element()) {
                    self.audit.log.tasks.insert((element.array, element.index), task.job);
                }
            }
            Change::JobFenced { token, task } => {
                if *token <= self.audit.log.token {
                    let text = format!("job {} got token {token} after {}", task.job, self.audit.log.token);
                    return self.violate("token_grows", text);
                }
                self.audit.log.token = *token;
                self.audit_finality(state, task.job, *token);
                self.audit_restore_choice(state, task.job, *token);
                self.audit_files_at_start(state, task.job, *token);
                self.audit_task_of_array(at, task.job);
                self.audit_windows(at, task.job, *token);
                self.audit_racks(at, task.job, *token);
                self.audit_sim_nodes(at, task.job, *token);
                self.audit_host_resources(at, task.job, *token);
                let ranks = self.audit_gang(at, task.job, *token);
                let attached = state.body(task.job).and_then(|body| body.attached.as_ref());
                self.audit.leases.insert(*token, if attached.is_some_and(|it| it.once) { 1 } else { ranks });
            }
            Change::NodeShown { node, record } => {
                self.audit_node_state(*node, record);
                let known = self.audit.log.epochs.insert(node.0, record.epoch).unwrap_or(0);
                if known > record.epoch {
                    self.violate("epoch_grows", format!("node {node} went from epoch {known} to {}", record.epoch));
                }
            }
            Change::ResultCommitted { task, result } => {
                let record = self.replicas[at].state.tasks.get(task);
                if result.outcome == TaskOutcome::Succeeded && record.is_some_and(|task| task.value.displaced > 0) {
                    self.sometimes.hit("a preempted job ran to its end");
                }
                let sent_away = |row: &AttemptRow| row.text.starts_with("reservation ");
                if record.is_some_and(|task| task.value.attempts.iter().any(sent_away)) {
                    self.sometimes.hit("a job that a window sent away came to its end");
                }
                self.audit.log.jobs.insert(task.job, true);
                self.audit.versions.abandon(task.job);
                let token = result.token.unwrap_or_default();
                if self.audit.log.results.insert(task.job, token).is_some() {
                    return self.violate("result_once", format!("job {} has two results", task.job));
                }
                self.audit_array(at, task.job);
                self.note_briefness(state, task.job, token);
                if result.outcome == TaskOutcome::Succeeded {
                    self.audit_success(task.job, token);
                }
                self.audit.progress_us = self.now;
                self.note_charges(state, task.job);
                self.audit_retries(at, *task);
                self.audit_turns(at, *task);
            }
            Change::LockShown { name, holder: Some(holder), .. } => {
                if self.audit.log.ended_sessions.contains(&holder.session) {
                    let text = format!("{name} was given to session {}, which has ended", holder.session);
                    return self.violate("lock_held", text);
                }
                if holder.token < self.audit.log.lock_token {
                    self.violate("token_grows", format!("{name} went back to token {}", holder.token));
                }
                self.audit.log.lock_token = holder.token;
            }
            _ => {}
        }
    }

    /// An array task always maps to the same job.
    fn audit_task_of_array(&mut self, at: usize, job: JobId) {
        let element = self.replicas[at].state.jobs.get(&job).and_then(|job| job.value.element());
        let Some(element) = element else { return };
        let known = *self.audit.log.tasks.entry((element.array, element.index)).or_insert(job);
        if known != job {
            let text = format!("task {} of array {} is job {job}, it was {known}", element.index, element.array);
            return self.violate("array_counts", text);
        }
        self.audit_peers(at, job, element);
    }

    /// A task that depends on the same index of another array starts only after that task has succeeded.
    fn audit_peers(&mut self, at: usize, job: JobId, element: Element) {
        let state = &self.replicas[at].state;
        let after = state.jobs.get(&element.array).map(|array| array.value.spec.after()).unwrap_or_default();
        let peers = after.iter().filter(|after| after.kind == AfterKind::Corr);
        // In both arrays, a task's ID has the same offset from its array's.
        let peers = peers.map(|parent| JobId(parent.job.0 + job.0 - element.array.0));
        let peers: Vec<_> = peers.map(|peer| (peer, outcome_of(state, peer))).collect();
        for (peer, outcome) in peers {
            // After a restore, a user can cancel the peer before its success is recovered.
            let had_succeeded = self.restores > 0
                && outcome == Some(TaskOutcome::Cancelled)
                && self.audit.satisfied_peers.contains(&(job, peer));
            if outcome != Some(TaskOutcome::Succeeded) && !had_succeeded {
                let text = format!("job {job} started behind job {peer}, which ended as {outcome:?}");
                return self.violate("peers_first", text);
            }
            self.audit.satisfied_peers.insert((job, peer));
            self.sometimes.hit("a task started behind the one of its index");
        }
    }

    /// An array ended: each of its tasks has ended, or never started.
    fn audit_array(&mut self, at: usize, id: JobId) {
        let Some(job) = self.replicas[at].state.jobs.get(&id).map(|job| &job.value) else { return };
        if let Some(element) = job.element()
            && self.replicas[at].state.array_of(job).is_some_and(|array| array.stop().is_some())
            && self.audit.log.tasks.contains_key(&(element.array, element.index))
        {
            self.sometimes.hit("a cancel reached running tasks of an array");
        }
        let Some((_, progress)) = job.array() else { return };
        let state = &self.replicas[at].state;
        let begun: BTreeSet<JobId> =
            self.audit.log.tasks.range((id, 0)..=(id, u32::MAX)).map(|(_, job)| *job).collect();
        let live = |task: &&JobId| state.jobs.get(task).is_some_and(|job| job.value.ended.is_none());
        let open = begun.iter().find(live).copied();
        // The task may never have run because its dependency failed.
        let tasks = (0..progress.begun).map(|nth| id.nth_task(nth)).filter(|task| !begun.contains(task));
        let skipped = tasks.filter(|task| outcome_of(state, *task) == Some(TaskOutcome::Skipped)).count();
        let cancelled = (0..progress.begun).filter(|nth| progress.is_unstarted(*nth)).count();
        let anyway = begun.iter().any(|job| progress.is_unstarted((job.0 - id.0 - 1) as u32));
        // After a restore, the tasks before a reported one become jobs without an attempt.
        let adds_up = begun.len() + skipped + cancelled == progress.begun as usize || self.restores > 0;
        if !adds_up || open.is_some() || anyway {
            let text = format!(
                "array {id} ended with {progress:?}, {} tasks began (a cancelled one: {anyway}), {skipped} were skipped, {open:?} has not ended",
                begun.len()
            );
            return self.violate("array_counts", text);
        }
        if skipped > 0 {
            self.sometimes.hit("a task was skipped, for the one of its index had failed");
        }
        if !progress.cancelled.is_empty() {
            self.sometimes.hit("tasks of an array were cancelled before they started");
        }
        if !begun.is_empty() {
            self.sometimes.hit("an array came to its end with the last of its tasks");
        }
    }

    /// During a reservation, only jobs that name it start on its nodes.
    fn audit_windows(&mut self, at: usize, job: JobId, token: Token) {
        let state = &self.replicas[at].state;
        let own = state.jobs.get(&job).map_or("", |job| job.value.spec.reservation()).to_owned();
        let Some(lease) = state.leases.get(&token) else { return };
        let windows = state.reservations.iter().filter(|(_, window)| window.begun.is_some_and(|begun| begun < token));
        let here = windows.filter(|(_, window)| lease.value.parts.iter().any(|part| window.nodes.contains(&part.node)));
        let strange: Vec<String> = here.map(|(_, window)| window.name.clone()).filter(|name| *name != own).collect();
        if !own.is_empty() {
            self.sometimes.hit("a job started inside its reservation");
        }
        if let Some(name) = strange.first() {
            self.violate("reservation_kept", format!("job {job} got token {token} inside {name}"));
        }
    }

    /// A gang that requires one rack is placed on nodes that physically share one.
    fn audit_racks(&mut self, at: usize, job: JobId, token: Token) {
        let state = &self.replicas[at].state;
        let topology = state.jobs.get(&job).and_then(|job| job.value.spec.shape.topology);
        let Some(lease) = state.leases.get(&token).filter(|lease| lease.value.parts.len() > 1) else { return };
        let stands = |part: &Part| {
            let name = &state.nodes.get(&part.node)?.value.name;
            self.nodes.iter().position(|node| node.name == *name).map(|agent| agent / AGENTS_PER_RACK)
        };
        let racks: BTreeSet<Option<usize>> = lease.value.parts.iter().map(stands).collect();
        if topology.is_none_or(|topology| !topology.required) {
            return;
        }
        self.sometimes.hit("a gang started in the rack that it requires");
        if racks.len() > 1 {
            self.violate("gang_together", format!("job {job} got token {token} in racks {racks:?}, and requires one"));
        }
    }

    /// A job never runs on a node that it excludes by name or by location.
    fn audit_sim_nodes(&mut self, at: usize, job: JobId, token: Token) {
        let state = &self.replicas[at].state;
        let selector = state.jobs.get(&job).and_then(|job| job.value.spec.shape.node_selector.as_ref());
        let Some((selector, lease)) = selector.zip(state.leases.get(&token)) else { return };
        let constraint = selector.constraint.to_string();
        let may = |name: &str| {
            let agent = self.nodes.iter().position(|node| node.name == name);
            let rack = agent.map_or_else(String::new, |agent| format!("r{}", agent / AGENTS_PER_RACK));
            let holds = |term: &str| match term.split_once("!=") {
                Some((_, other)) => other != rack,
                None => term.strip_prefix("rack=") == Some(rack.as_str()),
            };
            let in_rack = constraint.is_empty() || constraint.split('|').any(holds);
            in_rack && (selector.only.is_empty() || selector.only.contains(name)) && !selector.without.contains(name)
        };
        let names = lease.value.parts.iter().map(|part| state.node_name(part.node));
        let wrong = names.filter(|name| !may(name)).map(str::to_owned).next();
        let text = wrong.map(|name| format!("job {job} got token {token} on {name}, in spite of {selector}"));
        let is_for_device = !selector.devices.is_empty();
        self.sometimes.hit(if is_for_device { DEVICE_GIVEN } else { "a job started on machines that it chose" });
        if let Some(text) = text {
            self.violate("machine_allowed", text);
        }
    }

    /// Checks that the whole request is granted at once, in equal parts: the node count or, if that is flexible, the
    /// GPU count or a doubling of it. Whole nodes may come with more GPUs. Returns the ranks.
    fn audit_gang(&mut self, at: usize, id: JobId, token: Token) -> u32 {
        let state = &self.replicas[at].state;
        let job = state.jobs.get(&id).map(|job| &job.value.spec);
        let Some((spec, lease)) = job.zip(state.leases.get(&token)) else { return 0 };
        let (shape, doublings) = (&spec.shape, spec.terms.as_ref().map_or(0, |terms| terms.doublings));
        let (parts, each) = (&lease.value.parts, u32::from(shape.ranks_per_node));
        let gpus: Vec<u32> = parts.iter().map(|part| part.gpus.count_ones()).collect();
        let nodes: BTreeSet<NodeId> = parts.iter().map(|part| part.node).collect();
        let requested_gpus = u32::from(shape.nodes.max(1)) * each * u32::from(shape.gpus_per_rank);
        let apart = nodes.len() == parts.len() && (shape.nodes == 0 || nodes.len() == usize::from(shape.nodes));
        let equal = gpus.iter().all(|count| *count == gpus[0] && count.is_multiple_of(each));
        let has = gpus.iter().sum::<u32>();
        let shares_match = parts.iter().all(|part| part.share.is_some() == shape.gpu_share().is_some());
        let is_requested_size = (0..=doublings).any(|times| has == requested_gpus << times);
        let fills_nodes = shape.host == HostResources::Whole && has > requested_gpus;
        let whole = apart && equal && shares_match && (is_requested_size || fills_nodes);
        let (wish, ranks) = (shape.clone(), parts.len() as u32 * each);
        let uuids = parts.iter().filter_map(|part| Some((part, &state.nodes.get(&part.node)?.value)));
        let uuids = uuids.flat_map(|(part, node)| gpu_uuids(node, part));
        let kinds: BTreeSet<bool> = uuids.map(|uuid| uuid.starts_with("MIG-")).collect();
        if shape.nodes == 0 && parts.len() > 1 {
            self.sometimes.hit("a job was cut over several machines");
        }
        if doublings > 0 {
            let grown = has > requested_gpus;
            self.sometimes.hit(if grown {
                "an elastic job had more than its least"
            } else {
                "an elastic job had its least"
            });
        }
        self.audit_slices(id, token, &kinds, wish.gpu_types.is_empty());
        if !whole {
            self.violate("gang_whole", format!("job {id} asked for {wish:?}, token {token} has {gpus:?} GPUs"));
        }
        ranks
    }

    /// In the agent's assignment, a job that requests a slice type gets only slices, and no other job gets any.
    fn audit_slices(&mut self, job: JobId, token: Token, kinds: &BTreeSet<bool>, any_type: bool) {
        if kinds.contains(&true) {
            self.sometimes.hit("a job started on slices of GPUs");
        }
        if kinds.contains(&any_type) {
            let text = format!("job {job} got token {token} on GPUs of the wrong kind, slices: {kinds:?}");
            self.violate("machine_allowed", text);
        }
    }

    /// A success was committed: every rank of that attempt must really have ended with 0.
    fn audit_success(&mut self, job: JobId, token: Token) {
        if self.audit.gave_way.contains(&token.0) {
            let text = format!("job {job} succeeded by token {token}, which a shutdown had cut off");
            return self.violate("result_once", text);
        }
        let ranks = self.audit.leases.get(&token).copied().unwrap_or(0);
        for rank in 0..ranks {
            let exit = self.audit.exits.get(&(token.0, rank)).copied();
            if exit != Some(Exit { code: 0, signal: 0 }) {
                let text = format!("job {job} succeeded by token {token}, its rank {rank} ended as {exit:?}");
                return self.violate("result_once", text);
            }
        }
    }

    /// Only a failure caused by the job itself consumes a retry.
    fn audit_retries(&mut self, at: usize, key: TaskKey) {
        let Some(task) = self.replicas[at].state.tasks.get(&key).map(|task| &task.value) else { return };
        // Older rows are dropped: a job with more attempts can't be recounted here.
        if u64::from(task.attempt) > task.attempts.len() as u64 {
            return;
        }
        let own = |row: &&AttemptRow| matches!(row.verdict, VerdictKind::Failed | VerdictKind::LaunchJob);
        let failed = task.attempts.iter().filter(own).count();
        if usize::from(task.used.retries) > failed {
            let text = format!("{} retries of job {} are burnt, {failed} attempts failed", task.used.retries, key.job);
            self.violate("retries_bounded", text);
        }
    }

    /// Each time slice after which a job yielded was longer than the one before.
    fn audit_turns(&mut self, at: usize, key: TaskKey) {
        let Some(had) = self.replicas[at].state.tasks.get(&key).map(|task| task.value.had) else { return };
        let given = u64::from(had.given);
        if given > 0 {
            self.sometimes.hit("a job that gave its place for another's turn came to its end");
        }
        let shape = self.replicas[at].state.jobs.get(&key.job).map(|job| &job.value.spec.shape);
        let milli = shape.filter(|shape| shape.gpu_share().is_some()).map_or(MILLI_PER_GPU, |shape| shape.gpu_milli());
        if had.gpu_ms < statemachine::record::gpu_ms(TURN_RUN_MS, milli.into()) * given * (given + 1) / 2 {
            let text = format!("job {} gave its place {given} times and had {} GPU-ms", key.job, had.gpu_ms);
            self.violate("turns_bounded", text);
        }
    }

    // -------------------------------------------------------------------------------------- what really happened

    pub fn rank_taken_up(&mut self, agent: usize, key: Key, lease: &DesiredLease) {
        let each = lease.gpus_per_rank as usize;
        let from = key.1 as usize * each;
        let gpus = lease.gpu_uuids.get(from..from + each).unwrap_or_default().to_vec();
        let rank = Rank {
            job: lease.job_id,
            number: lease.first_rank + key.1,
            world: lease.world_size,
            nodes: lease.nodes,
            gpus,
            milli: if lease.gpu_share_milli == 0 { MILLI_PER_GPU } else { lease.gpu_share_milli },
            devices: lease.devices.clone(),
            began_us: None,
            excused_until: 0,
        };
        if self.audit.ranks.insert((agent, key.0, key.1), rank).is_some() {
            self.violate("one_attempt_alive", format!("rank {} of token {} was taken up twice", key.1, key.0));
        }
    }

    pub fn rank_began(&mut self, agent: usize, key: Key) {
        let id = (agent, key.0, key.1);
        let Some(rank) = self.audit.ranks.get_mut(&id) else { return };
        if rank.began_us.replace(self.now).is_some() {
            return self.violate("one_attempt_alive", format!("rank {} of token {} was started twice", key.1, key.0));
        }
        let (world, nodes) = (rank.world, rank.nodes);
        self.audit.started += 1;
        self.audit.alive.insert(id);
        self.judge(id);
        if nodes > 1 {
            let taken = self.audit.ranks.keys().filter(|(_, token, _)| *token == key.0).count();
            if taken < world as usize {
                let text = format!("a rank of token {} began when {taken} of {world} were taken up", key.0);
                self.violate("gang_whole", text);
            }
        }
    }

    pub fn rank_ended(&mut self, agent: usize, key: Key, exit: Exit) {
        let Some(rank) = self.audit.ranks.get(&(agent, key.0, key.1)) else { return };
        self.audit.exits.insert((key.0, rank.number), exit);
    }

    pub fn rank_gone(&mut self, agent: usize, key: Key) {
        let id = (agent, key.0, key.1);
        if let Some(began_us) = self.audit.alive.take(&id).and_then(|id| self.audit.ranks[&id].began_us) {
            let longest_us = self.audit.truth.entry(key.0).or_default().ran_us.entry(agent).or_default();
            *longest_us = (*longest_us).max(self.now - began_us);
        }
    }

    /// The process was suspended with its node, so nothing can stop it until its shim reads the clock.
    pub fn rank_woke(&mut self, agent: usize, key: Key) {
        if !self.audit.alive.contains(&(agent, key.0, key.1)) {
            return;
        }
        let until = self.now + WAKING_US;
        self.excuse(agent, key, until);
        self.after(WAKING_US + 1, Event::Judge { agent, key });
    }

    pub fn excuse(&mut self, agent: usize, key: Key, until: u64) {
        if let Some(rank) = self.audit.ranks.get_mut(&(agent, key.0, key.1)) {
            rank.excused_until = rank.excused_until.max(until);
        }
    }

    pub fn judge_again(&mut self, agent: usize, key: Key) {
        let id = (agent, key.0, key.1);
        if self.audit.alive.contains(&id) {
            self.judge(id);
        }
    }

    /// Checks whether this process overlaps with a conflicting one.
    fn judge(&mut self, id: Id) {
        let Some(rank) = self.audit.ranks.get(&id) else { return };
        if !self.counts(id, rank) {
            return;
        }
        let mut found = None;
        let mut others_milli = 0;
        for other_id in &self.audit.alive {
            let Some(other) = self.audit.ranks.get(other_id) else { continue };
            if other_id.1 == id.1 || !self.counts(*other_id, other) {
                continue;
            }
            let common = rank.gpus.iter().find(|gpu| other.gpus.contains(gpu));
            others_milli += common.map_or(0, |_| other.milli);
            if other.job == rank.job {
                let text = format!("job {}: tokens {} and {} run at once", rank.job, other_id.1, id.1);
                found = Some(("one_attempt_alive", text));
            } else if let Some(gpu) = common.filter(|_| rank.milli + others_milli > MILLI_PER_GPU) {
                let text = format!("{gpu} runs tokens {} and {} at once", other_id.1, id.1);
                found = Some(("gpu_in_one_lease", text));
            } else if other_id.0 == id.0 && rank.shares_a_device(other) {
                let text = format!("tokens {} and {} have a device at once", other_id.1, id.1);
                found = Some(("device_in_one_lease", text));
            }
        }
        if let Some((invariant, text)) = found {
            self.violate(invariant, text);
        } else if others_milli > 0 {
            self.sometimes.hit(GPU_SHARED);
        }
    }

    fn counts(&self, id: Id, rank: &Rank) -> bool {
        rank.excused_until <= self.now && self.nodes[id.0].asleep_until <= self.now
    }

    /// Final check: no acknowledged write is missing, and every state is consistent.
    pub fn audit_end(&mut self) {
        for at in 0..self.replicas.len() {
            if !self.replicas[at].up {
                continue;
            }
            self.replay_skipped(at);
            let state = &self.replicas[at].state;
            if let Err(violation) = state.check() {
                return self.violate(violation.invariant, violation.detail);
            }
            let found = |job: &JobId| state.jobs.contains(job) || state.ended_job(*job).is_some();
            let lost = self.users.jobs.iter().filter_map(|job| job.job).find(|job| !found(job));
            if let Some(job) = lost {
                return self.violate("nothing_lost", format!("job {job} was acknowledged, replica {at} lacks it"));
            }
        }
        if let Some(leader) = self.raft.leader {
            self.audit_accounts(&self.replicas[leader].state.clone());
        }
        self.replay();
    }

    /// A snapshot plus the log's tail must yield the same state as the full log.
    fn replay(&mut self) {
        let at = (0..self.replicas.len())
            .filter(|at| self.replicas[*at].up)
            .max_by_key(|at| (self.replicas[*at].applied, self.replicas[*at].snapshot.1));
        let Some(at) = at else { return };
        let (mut state, from) = self.replicas[at].snapshot.clone();
        let upto = self.replicas[at].applied;
        self.raft.replay(&mut state, upto);
        let (own, again) = (self.replicas[at].state.digest(), state.digest_from_scratch());
        if own != again {
            self.violate(
                "replay_equal",
                format!("replica {at}: its snapshot at {from} and the log give another state"),
            );
        }
        self.trace.note("end", upto, own as u64);
    }
}

/// How a job ended, as far as the state knows.
fn outcome_of(state: &State, job: JobId) -> Option<TaskOutcome> {
    match state.jobs.get(&job) {
        Some(job) => job.value.ended.as_ref().map(|end| end.outcome),
        None => state.ended_job(job).map(|(outcome, _)| outcome),
    }
}
