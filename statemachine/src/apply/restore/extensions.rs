//! Leases that were extended after the backup, and so outlive the TTL in their job's spec.
//!
//! A restored cluster holds each job until an attempt that it does not know must have lost its lease. If the old
//! cluster extended that lease, the TTL in the backup is too short, and the job could run twice.
//!
//! Reconciliation waits for every node of the backup, so the danger is a node that was added later and can't reach the
//! restored cluster. The other nodes must tell of it:
//!
//! 1. Before an extension takes effect, the leader announces its TTL and the next node ID to all agents.
//! 2. A restore calls [`begin`], which notes the first node ID that the backup lacks.
//! 3. Agents report the announcement with their history, and [`learn`] records it. Node IDs are consecutive, so the
//!    two IDs reveal which nodes were added.
//! 4. Until all of these have reported, the hold `restore` lasts as long as the extended lease.
//!
//! An extension therefore needs a *witness*: a node that has stored the announcement, and is in every backup that has
//! the job. Below level 4 there is no announcement, so a lease is extended only if its own nodes are in every such
//! backup.

use crate::id::NodeId;
use crate::record::{ExtensionReport, Lease, PastExtension};
use crate::state::State;

/// Files the backup's own extension under its generation. Must run before the generation changes and jobs are held.
pub(super) fn begin(state: &mut State) {
    if state.meta.level < 4 {
        return;
    }
    // Keep past extensions only if the backup was taken during the holds of an earlier restore.
    if !state.wants_history() {
        state.meta.lease_extensions.past.clear();
    }
    let extension = std::mem::take(&mut state.meta.lease_extensions.current);
    let backup = PastExtension { first_added: state.meta.next_node, ..PastExtension::default() };
    let past = state.meta.lease_extensions.past.entry(state.meta.generation).or_insert(backup);
    past.extension.merge(extension);
}

/// Records the extensions in one node's history, and that this node has reported.
pub(super) fn learn(state: &mut State, reports: &[ExtensionReport]) {
    // The backup was below level 4, so its generation is unknown. It had at least the IDs up to any awaited node.
    if state.meta.lease_extensions.past.is_empty() && !reports.is_empty() {
        let first_added = state.awaited_nodes().max().map_or(1, |node| node.0.saturating_add(1));
        state.meta.lease_extensions.past.insert(0, PastExtension { first_added, ..PastExtension::default() });
    }
    let Some(oldest) = state.meta.lease_extensions.past.keys().next().copied() else { return };
    let (generation, own) = (state.meta.generation, state.meta.lease_extensions.current);
    for report in reports {
        let is_of_past_generation = (oldest..generation).contains(&report.generation);
        // An earlier restore in the same minute had this generation too.
        let is_of_earlier_restore = report.generation == generation && !own.covers(report.extension);
        if !is_of_past_generation && !is_of_earlier_restore {
            continue;
        }
        // A generation in between may stem from another backup, so none of its IDs is known.
        let unknown = || PastExtension { first_added: 1, ..PastExtension::default() };
        let past = state.meta.lease_extensions.past.entry(report.generation).or_insert_with(unknown);
        past.extension.merge(report.extension);
        if report.node.0 >= past.first_added {
            past.reported.insert(report.node);
        }
    }
}

/// Whether a node that was added between the backup and the extension has yet to report.
fn has_unreported_node(past: &PastExtension) -> bool {
    (past.first_added..past.extension.next_node).any(|id| !past.reported.contains(&NodeId(id)))
}

impl State {
    /// `None` if the lease may be extended, given the oldest node that has stored the announcement. Otherwise a node
    /// that would suffice as a witness.
    pub fn missing_witness(&self, lease: &Lease, witness: Option<NodeId>) -> Option<NodeId> {
        let (oldest_id, oldest) = self.nodes.iter().find(|(_, node)| !node.value.admin.is_revoked())?;
        let job = self.jobs.get(&lease.task.job)?;
        // A task is in every backup that has its array.
        let array = job.value.element().and_then(|element| self.jobs.get(&element.array));
        let submitted = array.unwrap_or(job).create_rev;
        // If the job is older than all nodes, a backup that has any of them has the oldest.
        let backup_rev = submitted.max(oldest.create_rev);
        let is_in_backups = |id: NodeId| self.nodes.get(&id).is_some_and(|node| node.create_rev <= backup_rev);
        let is_safe = witness.is_some_and(is_in_backups) || lease.parts.iter().all(|part| is_in_backups(part.node));
        (!is_safe).then_some(*oldest_id)
    }

    /// The longest extended lease that an unknown node may still hold from before the restore; 0 = none.
    pub fn unreported_extension_ms(&self) -> u64 {
        let unreported = self.meta.lease_extensions.past.values().filter(|past| has_unreported_node(past));
        unreported.map(|past| past.extension.ttl_ms).max().unwrap_or(0)
    }

    /// The longest extended lease that any node may hold from before the restore; 0 = none.
    pub fn past_extension_ms(&self) -> u64 {
        self.meta.lease_extensions.past.values().map(|past| past.extension.ttl_ms).max().unwrap_or(0)
    }
}
