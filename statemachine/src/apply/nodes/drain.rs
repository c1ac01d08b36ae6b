//! NodeAdmin: takes a node out of scheduling, with a reason, or back in. Running jobs run on, unless the command sets a
//! time: then each lease that still has a part there ends as PREEMPTED and its job returns to the queue.
//!
//! Refuses NOT_FOUND; INVALID_SPEC (a time beyond the limit); CONFLICT (the machine was revoked). Emits the node.

use crate::command::context::{Ctx, DONE, unknown_node};
use crate::command::{Code, NodeOut, Rejection, Reply};
use crate::id::*;
use crate::jobs::lease::Ruling;
use crate::record::*;
use crate::state::{State, Timer, TimerKind};
use crate::text::clip;

/// Longest time until jobs on a drained node are preempted: a month.
const MAX_EVICTION_DELAY_MS: u64 = 31 * 24 * 3_600_000;

pub(crate) fn apply(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    id: NodeId,
    out: Option<&NodeOut>,
) -> Result<Reply, Rejection> {
    let node = &state.nodes.get(&id).ok_or_else(|| unknown_node(id))?.value;
    if let Some(ms) = out.and_then(|out| out.evict_in_ms).filter(|ms| *ms > MAX_EVICTION_DELAY_MS) {
        return Err(Rejection::new(
            Code::InvalidSpec,
            format!("evict_in_ms is {ms}, the limit is {MAX_EVICTION_DELAY_MS}"),
        ));
    }
    if state.meta.level >= 2 && node.admin.is_revoked() {
        let detail = format!(
            "{} was shut out, and its certificate is revoked: run ares invite on a replica's host, then run the \
             command that it prints on the node",
            node.name
        );
        return Err(Rejection::new(Code::Conflict, detail));
    }
    let now_ms = state.meta.clock_ms;
    let admin = match out {
        Some(out) => NodeAdmin::Out {
            reason: clip(&out.reason),
            evict_ms: out.evict_in_ms.map(|ms| now_ms.saturating_add(ms)),
            back_ms: 0,
            recorded_cause: out.cause.clone(),
        },
        None => NodeAdmin::Ready,
    };
    if node.admin == admin && node.launch_fails.is_empty() {
        return DONE;
    }
    state.set_admin(id, admin);
    if out.is_none() {
        state.nodes.update(&id, |node| node.value.launch_fails.clear());
    }
    state.show_node(ctx, id);
    DONE
}

/// The grace time of a drained node is over: jobs that still run there go back to the queue.
pub(crate) fn evict(state: &mut State, ctx: &mut Ctx<'_>, id: NodeId) {
    let Some(NodeAdmin::Out { reason, recorded_cause, .. }) = state.nodes.get(&id).map(|node| node.value.admin.clone())
    else {
        return;
    };
    let tokens = state.allocs.get(&id).map(|alloc| alloc.leases.clone()).unwrap_or_default();
    for token in tokens {
        let Some(job) = state.leases.get(&token).map(|lease| lease.value.task.job) else { continue };
        let text = format!("{} is out of service: {reason}", state.node_name(id));
        // An earlier verdict stands.
        state.change_job(ctx, job, |state, ctx| {
            state.preempt_lease(ctx, token, Ruling::new(VerdictKind::Preempted, text));
        });
    }
    state.set_admin(id, NodeAdmin::Out { reason, evict_ms: None, back_ms: 0, recorded_cause });
    state.show_node(ctx, id);
}

/// Returns a node to service after failed launches. One more failure takes it out again.
pub(crate) fn try_again(state: &mut State, ctx: &mut Ctx<'_>, id: NodeId) {
    let kept = usize::from(state.meta.settings.node_launch_fails).saturating_sub(1);
    state.set_admin(id, NodeAdmin::Ready);
    state.nodes.update(&id, |node| node.value.launch_fails.truncate(kept));
    state.show_node(ctx, id);
}

impl NodeAdmin {
    pub(crate) fn timer(&self, node: NodeId) -> Option<Timer> {
        match self {
            NodeAdmin::Out { evict_ms: Some(due_ms), .. } => {
                Some(Timer { due_ms: *due_ms, what: TimerKind::Evict(node) })
            }
            NodeAdmin::Out { evict_ms: None, back_ms, .. } if *back_ms > 0 => {
                Some(Timer { due_ms: *back_ms, what: TimerKind::TryAgain(node) })
            }
            NodeAdmin::Out { .. } | NodeAdmin::Ready => None,
        }
    }
}

impl State {
    /// The state of a node that the cluster itself takes out of service, with no time of return.
    pub(crate) fn out_of_service(&self, cause: OutCause, reason: &str) -> NodeAdmin {
        NodeAdmin::Out {
            reason: reason.to_owned(),
            evict_ms: None,
            back_ms: 0,
            recorded_cause: self.storable_cause(cause),
        }
    }

    /// Sets whether the node takes work, and keeps its timer in step.
    pub(crate) fn set_admin(&mut self, id: NodeId, admin: NodeAdmin) {
        let new = admin.timer(id);
        let is_ready = admin == NodeAdmin::Ready;
        let old = self.nodes.update(&id, |node| std::mem::replace(&mut node.value.admin, admin));
        if is_ready && matches!(old, Some(NodeAdmin::Out { .. })) && self.meta.level >= 7 {
            self.lift_exclusions_of_repaired(id);
        }
        if let Some(old) = old.and_then(|admin| admin.timer(id)) {
            self.index.timers.remove(&old);
        }
        if let Some(new) = new {
            self.index.timers.insert(new);
        }
    }
}
