//! Leases that were extended after the backup, in the logs of restores without a confirmation (up to level 6).
//!
//! Such a restore held each job until an attempt that it did not know must have lost its lease. Agents reported the
//! extensions that they had heard of, with the next node ID at the time. [`begin`] notes the first node ID that the backup
//! lacks, and [`learn`] records the reports. Until the nodes in between have reported, the hold lasts as long as the
//! extended lease.

use crate::id::NodeId;
use crate::record::{ExtensionReport, PastExtension};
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
    /// The longest extended lease that an unknown node may still hold from before the restore; 0 = none.
    pub fn unreported_extension_ms(&self) -> u64 {
        let unreported = self.meta.lease_extensions.past.values().filter(|past| has_unreported_node(past));
        unreported.map(|past| past.extension.ttl_ms).max().unwrap_or(0)
    }
}
