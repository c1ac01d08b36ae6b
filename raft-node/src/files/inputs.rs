//! Keeps a second copy of the results that jobs read with `--input`.
//!
//! A job needs its inputs for every restart, so they must outlive a node if its checkpoint does. An input gets a
//! [version](super::captures) once its reader has a checkpoint or is a service, or once the node that produced it is out of
//! service. All readers share it.
//!
//! The previous release's nodes cannot capture on demand. They store plain copies of inputs instead, and report them in
//! each sync. None of that is replicated, so a new leader starts from those reports.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::{self, SnapshotPhase};
use statemachine::files::versions::COPIES;
use statemachine::record::Job;
use statemachine::spec::JobInput;
use statemachine::storage::StateImage;
use statemachine::{JobId, NodeId, State, TaskKey, Token};
use vocabulary::checkpoint::INPUT_PREFIX;

use super::captures::{Origin, Results, can_order};
use super::versions::placement::{is_in_service, spread, stalled_shard};

/// How long a node that failed to store an input is passed over. A try may have filled its disk.
const RETRY_DELAY_MS: u64 = 600_000;

/// One input of an unfinished job or array.
#[derive(Clone, Copy)]
struct Read<'a> {
    reader: JobId,
    input: &'a JobInput,
    origin: &'a Origin,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Transfer {
    target: NodeId,
    reader: JobId,
    input: JobInput,
}

/// Why a node is needed for an input.
pub struct InputNeed {
    pub reader: JobId,
    pub is_being_copied: bool,
    pub is_last_copy: bool,
}

/// Copies are known by the names of their trees.
#[derive(Clone, Default)]
pub struct InputCopies {
    /// By producing job; `None` = it has no results in this cluster.
    origins: BTreeMap<JobId, Option<Origin>>,
    holders: BTreeMap<String, BTreeSet<NodeId>>,
    /// With the cluster time until which the node is passed over.
    failures: BTreeMap<(String, NodeId), u64>,
    transfers: BTreeMap<String, Transfer>,
    /// `None` before the first plan.
    in_use: Option<BTreeSet<String>>,
    /// Nodes on which `checkpoint done --wait` may be waiting for an input's copy.
    waiting: BTreeSet<NodeId>,
}

/// Named by the attempt, because a cluster that was restored from a backup may run the job again.
pub fn tree_name(token: Token, path: &str) -> String {
    format!("{INPUT_PREFIX}{token}-{:032x}", xxhash_rust::xxh3::xxh3_128(path.as_bytes()))
}

/// The inputs of unfinished jobs and arrays, with their readers, and then those of services. A service may have no job,
/// so the input's own job stands for it. A pinned input is left out, since its pin has all the copies that it needs.
fn inputs_in_use(state: &State) -> impl Iterator<Item = (JobId, &JobInput)> {
    let unfinished = state.index.inputs.iter().filter(|(_, reader)| state.may_still_run(*reader));
    let of_jobs = unfinished.flat_map(|&(source, reader)| {
        let inputs = state.body(reader).into_iter().flat_map(|body| &body.inputs);
        inputs.filter(move |input| input.job == source).map(move |input| (reader, input))
    });
    let of_services = state.services.iter().flat_map(|(_, service)| service.inputs());
    of_jobs.chain(of_services.map(|input| (input.job, input))).filter(|(_, input)| input.pin.is_none())
}

/// Reads the history if the job is no longer in memory. `None` if that fails, or the job has not ended.
pub fn find_origin(state: &State, image: Option<&StateImage>, id: JobId) -> Option<Option<Origin>> {
    Some(Results::find(state, image, id)?.map(|results| results.origin))
}

/// Whether the job, or a task of the array, has a checkpoint to resume from.
fn has_checkpoint(state: &State, reader: JobId) -> bool {
    // The IDs of an array's tasks follow its own.
    let is_member = |id: JobId, job: &Job| id == reader || job.element().is_some_and(|task| task.array == reader);
    let mut members = state.jobs.range(reader..).take_while(|(id, job)| is_member(**id, &job.value));
    members.any(|(id, _)| {
        state.checkpoints.get(id).is_some_and(|set| set.saved().next().is_some())
            || state.tasks.get(&TaskKey::only(*id)).is_some_and(|task| task.value.checkpoint.is_some())
    })
}

/// Whether the node is reachable, and not about to leave.
fn is_dependable(state: &State, node: NodeId) -> bool {
    state.serves_checkpoints(node) && is_in_service(state, node)
}

impl Read<'_> {
    fn name(&self) -> String {
        tree_name(self.origin.token, &self.input.path)
    }

    fn is_of_service(&self) -> bool {
        self.reader == self.input.job
    }

    fn wants_second_copy(&self, state: &State) -> bool {
        let is_origin_leaving = !self.origin.nodes.iter().all(|node| is_in_service(state, *node));
        self.is_of_service() || is_origin_leaving || has_checkpoint(state, self.reader)
    }

    fn is_version_due(&self, state: &State) -> bool {
        can_order(state, self.input.job, self.origin, &self.input.covering_path()) && self.wants_second_copy(state)
    }
}

impl InputCopies {
    /// The jobs to pass to [`find_origin`] before the next plan.
    pub fn unknown_origins(&self, state: &State) -> BTreeSet<JobId> {
        inputs_in_use(state).map(|(_, input)| input.job).filter(|job| !self.origins.contains_key(job)).collect()
    }

    /// Chooses the next copy of each input. Returns the nodes to notify.
    pub fn plan(&mut self, state: &State, found: Vec<(JobId, Option<Origin>)>) -> BTreeSet<NodeId> {
        self.origins.extend(found);
        self.origins.retain(|job, _| state.is_pinned_input(*job));
        self.failures.retain(|_, until_ms| *until_ms > state.meta.clock_ms);
        let (mut transfers, mut in_use) = (BTreeMap::new(), BTreeSet::new());
        let mut notified = std::mem::take(&mut self.waiting);
        for read in self.reads(state) {
            let name = read.name();
            if !transfers.contains_key(&name)
                && let Some(target) = self.next_target(state, read)
            {
                // In every round, because a node without copies syncs only when it is told to.
                notified.insert(target);
                transfers.insert(name.clone(), Transfer { target, reader: read.reader, input: read.input.clone() });
            }
            in_use.insert(name);
        }
        (self.transfers, self.in_use) = (transfers, Some(in_use));
        notified
    }

    /// The paths that are to get a version, by job. One order at a time for a job, since it may cover the others.
    pub fn due_versions(&self, state: &State) -> BTreeMap<JobId, String> {
        let due = self.reads(state).filter(|read| read.is_version_due(state));
        due.map(|read| (read.input.job, read.input.covering_path())).collect()
    }

    fn reads<'a>(&'a self, state: &'a State) -> impl Iterator<Item = Read<'a>> {
        inputs_in_use(state)
            .filter_map(|(reader, input)| Some(Read { reader, input, origin: self.origins.get(&input.job)?.as_ref()? }))
    }

    /// The nodes that have reported this copy.
    pub fn holders(&self, name: &str) -> impl Iterator<Item = NodeId> + use<'_> {
        self.holders.get(name).into_iter().flatten().copied()
    }

    /// Whether the node may read this input although the job is not placed there.
    pub fn is_target(&self, node: NodeId, reader: JobId) -> bool {
        self.transfers.values().any(|transfer| (transfer.target, transfer.reader) == (node, reader))
    }

    /// Whether the input outlives the loss of any one node, without those that are about to leave.
    fn is_durable(&self, state: &State, read: Read<'_>) -> bool {
        let copies: Vec<NodeId> = self.holders(&read.name()).filter(|node| is_dependable(state, *node)).collect();
        let has_origin = read.origin.nodes.iter().all(|node| is_dependable(state, *node));
        copies.len() >= COPIES || has_origin && copies.iter().any(|node| !read.origin.nodes.contains(node))
    }

    /// `None` if the input needs no further copy, or no node can make one.
    fn next_target(&self, state: &State, read: Read<'_>) -> Option<NodeId> {
        let (name, origin) = (read.name(), &read.origin.nodes);
        // Only a job's placement says which nodes may store a plain copy.
        let is_wanted = !state.captures_on_demand(origin) && !read.is_of_service() && read.wants_second_copy(state);
        let serves = |node: NodeId| state.serves_checkpoints(node);
        let has_source = origin.iter().copied().all(serves) || self.holders(&name).any(serves);
        if !is_wanted || !has_source || self.is_durable(state, read) {
            return None;
        }
        let (filter, user) =
            (state.node_filter(read.reader), state.user_name(state.jobs.get(&read.reader)?.value.user));
        let is_usable = |node: &NodeId| {
            is_dependable(state, *node)
                && state.may_store(filter.as_ref(), user, *node)
                && *origin != [*node]
                && self.holders(&name).all(|holder| holder != *node)
                && !self.failures.contains_key(&(name.clone(), *node))
        };
        let current = self.transfers.get(&name).map(|transfer| transfer.target).filter(is_usable);
        let preference = |node: &NodeId| (origin.contains(node), spread(read.origin.token.0, origin[0], *node));
        current.or_else(|| state.nodes.iter().map(|(id, _)| *id).filter(is_usable).min_by_key(preference))
    }

    /// Takes a node's report. An agent that sends none cannot make the copies that it was assigned.
    pub fn record(&mut self, state: &State, node: NodeId, report: Option<&v1::InputReport>) {
        self.holders.retain(|_, holders| {
            holders.remove(&node);
            !holders.is_empty()
        });
        for name in report.iter().flat_map(|report| &report.copies) {
            self.holders.entry(name.clone()).or_default().insert(node);
        }
        for (name, _) in self.transfers.iter().filter(|(_, transfer)| transfer.target == node) {
            if report.is_none_or(|report| report.failures.contains(name)) {
                self.failures.insert((name.clone(), node), state.meta.clock_ms.saturating_add(RETRY_DELAY_MS));
            }
        }
    }

    /// Adds the node's part in copying inputs to the reply. A version is not called durable before its job's inputs are.
    pub fn complete_reply(
        &mut self,
        state: &State,
        node: NodeId,
        request: &v1::SyncCheckpointsRequest,
        reply: &mut v1::SyncCheckpointsReply,
    ) {
        for (name, Transfer { target, reader, input }) in &self.transfers {
            let is_assigned = *target == node && !self.failures.contains_key(&(name.clone(), node));
            let Some(job) = state.jobs.get(reader).filter(|_| is_assigned) else { continue };
            reply.input_assignments.push(v1::InputAssignment {
                name: name.clone(),
                job_id: reader.0,
                user: state.user_name(job.value.user).to_owned(),
                node_id: node.0,
                input: Some(v1::JobInput { job_id: input.job.0, path: input.path.clone(), ..Default::default() }),
            });
        }
        if let Some((in_use, report)) = self.in_use.as_ref().zip(request.inputs.as_ref()) {
            reply.surplus_inputs = report.copies.iter().filter(|name| !in_use.contains(*name)).cloned().collect();
        }
        for (shard, status) in request.requests.iter().zip(&mut reply.statuses) {
            if status.phase() == SnapshotPhase::Durable
                && self.is_copying(state, JobId(shard.job_id), &mut status.message)
            {
                status.set_phase(SnapshotPhase::Saved);
                self.waiting.insert(node);
            }
        }
    }

    /// Whether an input of the job is about to get a copy. Fills an empty warning if one cannot become durable.
    fn is_copying(&self, state: &State, job: JobId, warning: &mut String) -> bool {
        if !state.may_still_run(job) {
            return false;
        }
        for input in state.body(job).into_iter().flat_map(|body| &body.inputs).filter(|input| input.pin.is_none()) {
            let Some(origin) = self.origins.get(&input.job) else { return true };
            let Some(read) = origin.as_ref().map(|origin| Read { reader: job, input, origin }) else { continue };
            if self.next_target(state, read).is_some() || read.is_version_due(state) {
                return true;
            }
            let is_durable = match state.final_version(input.job, read.origin.token, &input.covering_path()) {
                Some((_, _, version)) if version.was_durable || version.nonempty_shards().next().is_none() => true,
                Some((_, set, version)) if version.is_in_progress() || stalled_shard(state, set).is_none() => {
                    return true;
                }
                _ => self.is_durable(state, read),
            };
            if warning.is_empty() && !is_durable {
                *warning =
                    format!("the input {}:{} has no second copy, which a restart may need", input.job, input.path);
            }
        }
        false
    }

    /// The jobs that could not read an input without this node.
    pub fn needs(&self, state: &State, node: NodeId) -> Vec<InputNeed> {
        let mut needs: Vec<InputNeed> = Vec::new();
        for (reader, input) in inputs_in_use(state) {
            // The next plan learns of a job that has just succeeded, but its node could be gone by then.
            let origin = self.origins.get(&input.job).cloned().or_else(|| find_origin(state, None, input.job));
            let Some(Some(origin)) = &origin else { continue };
            // The copies of a version are needs of their own.
            if state.final_version(input.job, origin.token, &input.covering_path()).is_some() {
                continue;
            }
            let read = Read { reader, input, origin };
            let name = read.name();
            let is_readable = |is_left: &dyn Fn(NodeId) -> bool| {
                read.origin.nodes.iter().all(|it| is_left(*it)) || self.holders(&name).any(is_left)
            };
            let exists = |other: NodeId| state.nodes.contains(&other);
            let is_involved = read.origin.nodes.contains(&node) || self.holders(&name).any(|holder| holder == node);
            if !is_involved || !is_readable(&exists) {
                continue;
            }
            // A copy on another drained node is enough only if there is no better place.
            let is_being_copied = self.next_target(state, read).is_some() || read.is_version_due(state);
            let is_enough = |other: NodeId| {
                other != node && state.serves_checkpoints(other) && (is_in_service(state, other) || !is_being_copied)
            };
            if !is_readable(&is_enough) {
                let is_last_copy = !is_readable(&|other| other != node && exists(other));
                needs.push(InputNeed { reader: read.reader, is_being_copied, is_last_copy });
            }
        }
        needs
    }
}
