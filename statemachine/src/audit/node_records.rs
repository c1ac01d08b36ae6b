//! Audit records of what happens to nodes without an operator, from feature level 6 on. Three rules bound them:
//!
//! - Nodes with the same change in one log entry share a record.
//! - Each node has an allowance of records. Further changes are counted, and summarised at the next full hour.
//! - All nodes together have an allowance of bytes, so that they never fill more than half of the log.

use std::collections::{BTreeMap, BTreeSet};

use super::draft::is_machine;
use super::node_diff::{self, NodeDiff, service_cause};
use super::{MAX_LOG_BYTES, RETENTION_MS};
use crate::auth::rbac::abbreviate_names;
use crate::collections::table::Table;
use crate::command::Command;
use crate::id::*;
use crate::nodes::status::{CLUSTER_AUTHOR, FENCING_ACTOR};
use crate::record::{Node, Stamp, UnrecordedChanges, Versioned};
use crate::state::{HOUR_MS, State};
use crate::text::{clip, utc};

/// The author of what a node's agent reports.
const AGENT_AUTHOR: &str = "agent";
/// A node's allowance of records; it regains one per hour. GPU health may use only half of it, so that a flapping GPU
/// cannot hide an outage.
const MAX_RECORDS_PER_NODE: u64 = 60;
/// The allowance of all nodes. It refills so slowly that the retention period adds up to half of the log.
const MAX_BURST_BYTES: u64 = 8 << 20;
const REFILL_MS_PER_BYTE: u64 = RETENTION_MS.div_ceil(MAX_LOG_BYTES as u64 / 2 - MAX_BURST_BYTES);
const MAX_NODES_PER_RECORD: usize = 250;
const MAX_JOBS_PER_NODE: usize = 64;
/// Bounds on the changes that a summary quotes, so that they fit into its text.
const MAX_EXAMPLES: usize = 6;
const MAX_EXAMPLE_BYTES: usize = 60;

/// What a command is compared with.
pub(crate) struct NodesBefore {
    nodes: Table<NodeId, Versioned<Node>>,
    /// The jobs of a node that registers.
    jobs: Vec<JobId>,
    /// The attempts that the command gives up, which leaves no trace in the node's record.
    loss: Option<(NodeId, NodeDiff)>,
    /// The command's own audit record describes its changes.
    is_described: bool,
}

impl NodesBefore {
    pub(crate) fn timers(state: &State) -> Option<Self> {
        let before = || Self { nodes: state.nodes.clone(), jobs: Vec::new(), loss: None, is_described: false };
        (state.meta.level >= 6).then(before)
    }

    pub(crate) fn command(state: &State, command: &Command, has_record: bool) -> Option<Self> {
        let mut before = Self::timers(state)?;
        match command {
            Command::RegisterNode(register) => {
                let known = state.index.node_by_name.get(&register.name);
                before.jobs.extend(known.into_iter().flat_map(|id| state.jobs_on(*id)));
            }
            Command::NodeSilent { node, tokens, .. } => {
                let held = state.allocs.get(node).map(|alloc| alloc.leases.as_slice()).unwrap_or_default();
                let lost = tokens.iter().filter(|token| held.contains(token));
                let mut diff = NodeDiff::default();
                diff.add_with_jobs("its attempts are given up", lost.filter_map(|token| state.job_of_lease(*token)));
                before.loss = (!diff.jobs.is_empty()).then_some((*node, diff));
            }
            _ => before.is_described = has_record,
        }
        Some(before)
    }
}

/// The records that an entry has yet to write.
#[derive(Default)]
pub(crate) struct NodeRecords {
    records: Vec<PendingRecord>,
    /// The index of the newest record with each author and change.
    newest: BTreeMap<(String, String), usize>,
    newest_of_node: BTreeMap<NodeId, usize>,
}

struct PendingRecord {
    author: String,
    change: String,
    nodes: BTreeMap<NodeId, BTreeSet<JobId>>,
}

impl NodeRecords {
    /// Collects what an accepted command, or the timers, did to nodes.
    pub(crate) fn collect(&mut self, state: &mut State, before: Option<NodesBefore>, actor: &str) {
        let Some(NodesBefore { nodes, jobs, loss, is_described }) = before else { return };
        if let Some((id, diff)) = loss {
            self.add(state, id, author(actor), diff);
        }
        if state.nodes.is_same(&nodes) {
            return;
        }
        let changed: Vec<NodeId> = state.nodes.changed_since(&nodes).copied().collect();
        for id in changed {
            let Some(new) = state.nodes.get(&id).map(|node| &node.value) else { continue };
            let old = nodes.get(&id).map(|node| &node.value);
            let diff = old.filter(|_| !is_described).map(|old| node_diff::compare(state, id, old, new, &jobs));
            // A renamed node brings its stamp along.
            if old.map_or(new.history.service.is_none(), |old| service_cause(&old.admin) != service_cause(&new.admin)) {
                let stamp = Stamp { wall_ms: state.meta.wall_ms, author: clip(author(actor)) };
                state.nodes.update(&id, |node| node.value.history.service = Some(stamp));
            }
            if let Some(diff) = diff.filter(|diff| !diff.clauses.is_empty()) {
                self.add(state, id, author(actor), diff);
            }
        }
    }

    fn add(&mut self, state: &mut State, id: NodeId, author: &str, diff: NodeDiff) {
        let change = clip(&diff.clauses.join("; "));
        let allowance = if diff.is_gpu_health { MAX_RECORDS_PER_NODE / 2 } else { MAX_RECORDS_PER_NODE };
        if used_records(state, id) >= allowance {
            return count_unrecorded(state, id, &change, diff.jobs);
        }
        charge_node(state, id);
        let key = (author.to_owned(), change);
        // Joining an earlier record must not reorder the node's own changes.
        let may_join = |at: &usize| {
            self.records[*at].nodes.len() < MAX_NODES_PER_RECORD && self.newest_of_node.get(&id) < Some(at)
        };
        let at = self.newest.get(&key).copied().filter(may_join).unwrap_or(self.records.len());
        if at == self.records.len() {
            self.records.push(PendingRecord { author: key.0.clone(), change: key.1.clone(), nodes: BTreeMap::new() });
            self.newest.insert(key, at);
        }
        self.records[at].nodes.insert(id, diff.jobs);
        self.newest_of_node.insert(id, at);
    }

    /// Call it before any other record is written, and at the end of the entry.
    pub(crate) fn write(&mut self, state: &mut State) {
        if self.records.is_empty() {
            return;
        }
        for PendingRecord { author, change, nodes } in std::mem::take(self).records {
            if has_budget(state) {
                append(state, &author, &change, &nodes);
            } else {
                nodes.into_iter().for_each(|(id, jobs)| count_unrecorded(state, id, &change, jobs));
            }
        }
    }
}

/// Writes the summaries of unrecorded changes, if they are due.
pub(crate) fn write_summaries(state: &mut State) {
    let now_ms = state.meta.clock_ms;
    if state.meta.node_audit.summaries_due_ms.take_if(|due_ms| *due_ms <= now_ms).is_none() {
        return;
    }
    for (id, node) in state.nodes.clone().iter() {
        let Some(unrecorded) = &node.value.history.unrecorded else { continue };
        if !has_budget(state) {
            return schedule_summaries(state);
        }
        append(state, CLUSTER_AUTHOR, &summary(&node.value, unrecorded), &[(*id, unrecorded.jobs.clone())].into());
        state.nodes.update(id, |node| node.value.history.unrecorded = None);
        charge_node(state, *id);
    }
}

fn summary(node: &Node, unrecorded: &UnrecordedChanges) -> String {
    let UnrecordedChanges { since_wall_ms, count, examples, jobs: _ } = unrecorded;
    let examples: Vec<String> = examples.iter().map(|(change, times)| format!("{times} x {change}")).collect();
    let (status, since) = (node.status(node.history.is_silent).name(), utc(*since_wall_ms));
    format!("is {status}; changes without a record since {since}: {count} ({})", examples.join("; "))
}

fn author(actor: &str) -> &str {
    match actor {
        "" => CLUSTER_AUTHOR,
        FENCING_ACTOR => actor,
        _ if is_machine(actor) => AGENT_AUTHOR,
        _ => actor,
    }
}

fn append(state: &mut State, author: &str, change: &str, nodes: &BTreeMap<NodeId, BTreeSet<JobId>>) {
    let listed = |jobs: &BTreeSet<JobId>| jobs.iter().take(MAX_JOBS_PER_NODE).map(|job| job.0).collect();
    let nodes: BTreeMap<String, Vec<u64>> =
        nodes.iter().map(|(id, jobs)| (state.node_name(*id).to_owned(), listed(jobs))).collect();
    let kind = if nodes.len() == 1 { "node" } else { "nodes" };
    let subject = format!("{kind} {}", abbreviate_names(nodes.keys().map(String::as_str)));
    let bytes = state.append_node_entry(author, &subject, change, nodes) as u64;
    let (now_ms, budget) = (state.meta.clock_ms, &mut state.meta.node_audit);
    budget.charged_until_ms = budget.charged_until_ms.max(now_ms).saturating_add(bytes * REFILL_MS_PER_BYTE);
}

fn has_budget(state: &State) -> bool {
    state.meta.node_audit.charged_until_ms.saturating_sub(state.meta.clock_ms) < MAX_BURST_BYTES * REFILL_MS_PER_BYTE
}

fn used_records(state: &State, id: NodeId) -> u64 {
    let charged_until_hour = state.nodes.get(&id).map_or(0, |node| node.value.history.charged_until_hour);
    charged_until_hour.saturating_sub(state.meta.clock_ms / HOUR_MS)
}

fn charge_node(state: &mut State, id: NodeId) {
    let until_hour = (state.meta.clock_ms / HOUR_MS).saturating_add(used_records(state, id)).saturating_add(1);
    state.nodes.update(&id, |node| node.value.history.charged_until_hour = until_hour);
}

fn count_unrecorded(state: &mut State, id: NodeId, change: &str, jobs: BTreeSet<JobId>) {
    let since_wall_ms = state.meta.wall_ms;
    state.nodes.update(&id, |node| {
        let first = || Box::new(UnrecordedChanges { since_wall_ms, ..UnrecordedChanges::default() });
        let unrecorded = node.value.history.unrecorded.get_or_insert_with(first);
        unrecorded.count = unrecorded.count.saturating_add(1);
        let example = &change[..change.floor_char_boundary(MAX_EXAMPLE_BYTES)];
        if unrecorded.examples.len() < MAX_EXAMPLES || unrecorded.examples.contains_key(example) {
            let times = unrecorded.examples.entry(example.to_owned()).or_default();
            *times = times.saturating_add(1);
        }
        let room = MAX_JOBS_PER_NODE.saturating_sub(unrecorded.jobs.len());
        unrecorded.jobs.extend(jobs.into_iter().take(room));
    });
    schedule_summaries(state);
}

/// All nodes share one due time, so that summaries cost one log entry per hour.
fn schedule_summaries(state: &mut State) {
    let next_hour_ms = (state.meta.clock_ms / HOUR_MS + 1).saturating_mul(HOUR_MS);
    state.meta.node_audit.summaries_due_ms.get_or_insert(next_hour_ms);
}
