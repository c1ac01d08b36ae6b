//! Leases that were extended after the backup, and so outlive the TTL in their job's spec.
//!
//! Reconciliation waits for every node of the backup, so the danger is a node that was added later and can't reach the
//! restored cluster. The leader therefore announces an extension to all agents before it takes effect, and they report it
//! with their history. Node IDs are consecutive, which reveals how many nodes were added. Until all of these have
//! reported, the hold `restore` lasts as long as the extended lease.

use crate::id::NodeId;
use crate::record::{ExtensionReport, PastExtension};
use crate::state::State;

/// Must run before the generation changes and jobs are held.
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
    state.meta.lease_extensions.past.entry(state.meta.generation).or_insert(backup).extension.merge(extension);
}

pub(super) fn learn(state: &mut State, reports: &[ExtensionReport]) {
    let Some(oldest) = state.meta.lease_extensions.past.keys().next().copied() else { return };
    let (generation, own) = (state.meta.generation, state.meta.lease_extensions.current);
    // An earlier restore in the same minute had this generation too.
    let is_past = |report: &&ExtensionReport| {
        (oldest..generation).contains(&report.generation)
            || report.generation == generation && !own.covers(report.extension)
    };
    for report in reports.iter().filter(is_past) {
        // A generation in between may stem from another backup, so none of its IDs is known.
        let unknown = || PastExtension { first_added: 1, ..PastExtension::default() };
        let past = state.meta.lease_extensions.past.entry(report.generation).or_insert_with(unknown);
        past.extension.merge(report.extension);
        if report.node.0 >= past.first_added {
            past.reported.insert(report.node);
        }
    }
}

fn has_unreported_node(past: &PastExtension) -> bool {
    (past.first_added..past.extension.next_node).any(|id| !past.reported.contains(&NodeId(id)))
}

impl State {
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
