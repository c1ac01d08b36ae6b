//! The first verdict on an attempt that did not start.

use crate::command::context::Ctx;
use crate::command::{LaunchFault, Rejection, stale};
use crate::id::{NodeId, Token};
use crate::jobs::lease::Ruling;
use crate::jobs::retry::jitter;
use crate::record::{NodeAdmin, OutCause, VerdictCause, VerdictKind, wording};
use crate::state::State;
use crate::text::clip;

/// How long a node gets no work after launches failed on it.
const LAUNCH_FAILURE_COOLDOWN_MS: u64 = 600_000;

pub(crate) fn launch_failed(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    (token, node): (Token, NodeId),
    (fault, is_permanent): (LaunchFault, bool),
    why: &str,
) -> Result<(), Rejection> {
    let kind = match fault {
        LaunchFault::Job => VerdictKind::LaunchJob,
        LaunchFault::Node => VerdictKind::LaunchNode,
    };
    let cause = match fault {
        LaunchFault::Job => VerdictCause::Other,
        LaunchFault::Node => wording::node_fault_cause(why),
    };
    let no_account = state.is_of_account(cause);
    if no_account {
        state.note_no_account(token, node);
    }
    state.decide(ctx, token, Ruling::new(kind, why).caused_by(cause).on(node).permanent(is_permanent))?;
    if fault == LaunchFault::Node && !no_account {
        state.blame_launch(ctx, token, node, why);
    }
    Ok(())
}

/// Handles a missing prerequisite. The node is not blamed, since it may deliberately lack what few jobs need.
pub(crate) fn lacks(
    state: &mut State,
    ctx: &Ctx<'_>,
    (token, node): (Token, NodeId),
    what: &str,
    why: &str,
) -> Result<(), Rejection> {
    let job = state.leases.get(&token).map(|lease| lease.value.task.job).filter(|_| !what.is_empty());
    if let Some(job) = job {
        state.note_lack(token, node, what.to_owned());
        state.keep_to(job, what);
    }
    state.decide(ctx, token, Ruling::new(VerdictKind::LaunchNode, why).on(node))
}

/// Handles a node that can't reach rank 0's node. Either may be at fault, and both may be fine for single-node jobs.
/// The next attempt avoids one at random, so that retries eventually find nodes that can communicate.
pub(crate) fn unreached(
    state: &mut State,
    ctx: &Ctx<'_>,
    (token, node): (Token, NodeId),
    why: &str,
) -> Result<(), Rejection> {
    let lease = &state.leases.get(&token).ok_or_else(|| stale(token))?.value;
    let first = lease.parts.first().map_or(node, |part| part.node);
    let avoided = if jitter(ctx.salt, lease.task, lease.attempt).is_multiple_of(2) { first } else { node };
    let text = format!("{} can't reach {} {why}", state.node_name(node), state.node_name(first));
    state.decide(ctx, token, Ruling::new(VerdictKind::LaunchNode, text).on(avoided))
}

impl State {
    /// Counts a launch that failed by the node's fault. Failures of `node_launch_fails` different jobs take the node
    /// out for a while. Jobs can provoke such failures, so an agent that checks its own node decides instead.
    pub(crate) fn blame_launch(&mut self, ctx: &mut Ctx<'_>, token: Token, node: NodeId, why: &str) {
        if self.meta.level >= 4 && self.nodes.get(&node).is_none_or(|node| !node.value.has_agent_before_0_4()) {
            return;
        }
        // An array counts as one job: its tasks alone can't take a node out.
        let Some(job) = self.leases.get(&token).map(|lease| self.body_id(lease.value.task.job)) else { return };
        let limit = usize::from(self.meta.settings.node_launch_fails);
        let out = self.nodes.update(&node, |node| {
            let node = &mut node.value;
            if node.launch_fails.contains(&job) || node.launch_fails.len() >= limit {
                return false;
            }
            node.launch_fails.push(job);
            node.launch_fails.len() >= limit && node.admin == NodeAdmin::Ready
        });
        let Some(failed) = self.nodes.get(&node).filter(|_| out == Some(true)) else { return };
        let jobs: Vec<String> = failed.value.launch_fails.iter().map(ToString::to_string).collect();
        let jobs = jobs.join(", ");
        let admin = if self.meta.level < 2 {
            let reason = format!("launches of {limit} different jobs failed by its fault: {jobs}");
            NodeAdmin::Out { reason, evict_ms: None, back_ms: 0, recorded_cause: None }
        } else {
            let reason =
                format!("jobs {jobs} could not be started here, the last one: {why}; it is tried again by itself");
            let back_ms = self.meta.clock_ms.saturating_add(LAUNCH_FAILURE_COOLDOWN_MS);
            let recorded_cause = self.storable_cause(OutCause::LaunchFailures);
            NodeAdmin::Out { reason: clip(&reason), evict_ms: None, back_ms, recorded_cause }
        };
        self.set_admin(node, admin);
        self.show_node(ctx, node);
    }
}
