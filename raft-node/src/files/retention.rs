//! Decides until when a job's files and output stay on the nodes.
//!
//! Below the latest level each agent has a retention of its own. The cluster inherits the longest, so that no site loses
//! files sooner by upgrading.

use std::collections::BTreeMap;
use std::sync::Mutex;

use proto::v1;
use statemachine::command::{Command, SetPolicy};
use statemachine::files::retention::{DEFAULT_KEEP_FILES_MS, MAX_KEEP_FILES_MS, MIN_KEEP_FILES_MS};
use statemachine::{JobId, NodeId, State};

use crate::mutex::locked;

/// The agents' `--keep-output`, from the heartbeats of this term.
#[derive(Default)]
pub struct AgentRetentions(Mutex<BTreeMap<NodeId, u64>>);

impl AgentRetentions {
    pub fn record(&self, node: NodeId, keep_ms: u64) {
        let mut known = locked(&self.0);
        if keep_ms == 0 {
            known.remove(&node);
        } else {
            known.insert(node, keep_ms);
        }
    }

    /// The command that must take effect together with the latest level, or stored versions would expire meanwhile. A
    /// node that has not reported counts as having the default.
    pub fn inherit_longest(&self, state: &State) -> Option<Command> {
        let known = locked(&self.0);
        let of_nodes = state.nodes.iter().map(|(node, _)| known.get(node).copied().unwrap_or(DEFAULT_KEEP_FILES_MS));
        let longest_ms = of_nodes.max()?;
        (longest_ms != DEFAULT_KEEP_FILES_MS).then(|| inherit(longest_ms))
    }
}

/// The command for an agent that reports a longer retention after the level has risen.
pub fn inherit_if_longer(state: &State, keep_ms: u64) -> Option<Command> {
    let is_longer = keep_ms.min(MAX_KEEP_FILES_MS) > state.meta.settings.planning.inherited_keep_ms();
    (is_longer && state.is_at_latest_level()).then(|| inherit(keep_ms))
}

fn inherit(keep_ms: u64) -> Command {
    let agents_keep_ms = Some(keep_ms.clamp(MIN_KEEP_FILES_MS, MAX_KEEP_FILES_MS));
    Command::SetPolicy(Box::new(SetPolicy { agents_keep_ms, ..SetPolicy::default() }))
}

/// `None` while each agent has a retention of its own.
pub fn cluster_keep_ms(state: &State) -> Option<u64> {
    state.is_at_latest_level().then(|| state.files_keep_ms())
}

/// Answers `Inputs.ListPinned`.
pub fn kept_jobs(state: &State, mut job_ids: Vec<u64>, wall_ms: i64) -> v1::PinnedJobs {
    let keep_ms = cluster_keep_ms(state);
    let is_kept = |id| state.is_pinned_input(id) || keep_ms.is_some() && state.is_before_files_date(id, wall_ms);
    job_ids.retain(|id| is_kept(JobId(*id)));
    v1::PinnedJobs { job_ids, keep_ms: keep_ms.unwrap_or(0) }
}
