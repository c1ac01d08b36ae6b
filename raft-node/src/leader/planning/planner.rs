//! The planning loop: wakes when a change could let a job start, plans on an O(1) clone, and proposes the plan.
//! Policy never runs inside apply, so a slow plan can't stall the log; apply checks every placement again.
//!
//! While few jobs wait, it also plans on the preview of an entry, and the plan then travels in that entry.
//! [`Cycles`] decides when a cycle runs, and how far it looks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use scheduling::plan::{Cache, plan};
use statemachine::command::Preempt;
use statemachine::{Cmd, Command, NodeId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::cycles::{Cost, Cycles, IDLE_INTERVAL, MAX_FRONT_JOBS, PreviousPlan};
use super::replan::SettledPlan;
use crate::leader::histogram::DurationHistogram;
use crate::leader::timer::{ACTOR, ROUND_INTERVAL};
use crate::leader::{LeaderContext, PlannerCache, rate_limiter};
use crate::proposer::Preview;
use crate::replica::Applied;

/// Previews are used only after a quick cycle, and with at most this many queued jobs.
const MAX_PREVIEW_JOBS: usize = 64;

pub(crate) async fn run(context: Arc<LeaderContext>, kept: PlannerCache, times: Arc<DurationHistogram>) {
    while context.is_taking_over() {
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    let mut applied = context.replica.applied();
    let take = move || kept.lock().map(|mut cache| std::mem::take(&mut *cache)).unwrap_or_default();
    let mut cache = tokio::task::spawn_blocking(take).await.unwrap_or_default();
    let (mut cycles, clock) = (Cycles::new(MAX_FRONT_JOBS), Instant::now());
    let mut settled: Option<SettledPlan> = None;
    cache = take_over(&context, &mut cycles, cache, BTreeSet::new()).await;
    // Whether nothing more can start until the state changes.
    let mut waits = false;
    loop {
        if cycles.must_take_over_again(clock.elapsed()) {
            let dead = context.unusable(&context.replica.state());
            cache = take_over(&context, &mut cycles, cache, dead).await;
            (settled, waits) = (None, false);
        }
        let takes_preview =
            cycles.is_quick() && context.replica.with_state(|state| state.index.queue.len() <= MAX_PREVIEW_JOBS);
        let idle = cycles.idle(clock.elapsed());
        let woken = if waits { wait(&context, &mut applied, takes_preview, idle).await } else { WakeReason::Change };
        waits = true;
        let (state, preview) = match woken {
            WakeReason::End => return,
            WakeReason::Preview(preview) => match preview.applied_to(context.replica.state()) {
                Some(state) if !state.index.queue.is_empty() => (state, Some(preview)),
                _ => continue,
            },
            WakeReason::Change => {
                rate_limiter::sleep(cycles.pause(clock.elapsed())).await;
                cycles.wake(clock.elapsed());
                // Mark before reading the state, so that a later change wakes the loop again.
                applied.mark_unchanged();
                match next_action(&context, &mut settled) {
                    NextAction::Empty => {
                        cycles.queue_is_empty();
                        context.set_planned(cycles.carryover());
                        continue;
                    }
                    NextAction::Settled => continue,
                    NextAction::Plan => (context.replica.state_now(Some(&context.leadership)), None),
                }
            }
        };
        let silent_nodes = context.unusable(&state);
        let began = Instant::now();
        let within = cycles.limits();
        let planned = tokio::task::spawn_blocking(move || {
            let plan = plan(&state, &mut cache, &within, &silent_nodes);
            let carryover = plan.carryover(&state);
            let settled = SettledPlan::after(&plan, &within, &state, silent_nodes);
            (plan, cache, settled, carryover)
        })
        .await;
        let took = began.elapsed();
        let Ok((plan, kept, nothing_more, carryover)) = planned else {
            tracing::error!("the planner panicked; restarting it with an empty cache");
            (cache, waits) = (Cache::default(), false);
            cycles.failed();
            tokio::time::sleep(IDLE_INTERVAL).await;
            continue;
        };
        times.observe(took);
        cache = kept;
        // The real entry may have other revisions than its preview.
        settled = nothing_more.filter(|_| preview.is_none());
        cycles.planned(&plan, carryover, Cost::from_plan(&plan, took), clock.elapsed());
        context.set_planned(cycles.carryover());
        // Placements go first: preemptions were planned on top of them.
        let placed = propose(&context, plan.commands()).await;
        let preempted = preempt(&context, plan.preempts).await;
        waits = cycles.applied(placed + preempted);
    }
}

/// Lets `cycles` continue from the previous leader's planned starts, and returns the cache.
async fn take_over(context: &LeaderContext, cycles: &mut Cycles, mut cache: Cache, dead: BTreeSet<NodeId>) -> Cache {
    let state = context.replica.state_now(Some(&context.leadership));
    if state.index.queue.is_empty() {
        return cache;
    }
    let reconstruct = move || (PreviousPlan::reconstruct(&state, &mut cache, &dead), cache);
    let Ok((previous, cache)) = tokio::task::spawn_blocking(reconstruct).await else {
        tracing::error!("the planner panicked; starting it without the previous leader's planned starts");
        return Cache::default();
    };
    cycles.take_over(previous);
    cache
}

/// What the loop should do next.
enum NextAction {
    /// No job waits.
    Empty,
    /// Jobs wait, but none of them could start.
    Settled,
    Plan,
}

/// Reads the state in place: under a stream of submissions this runs after nearly every entry, and a clone would cost
/// too much.
fn next_action(context: &LeaderContext, settled: &mut Option<SettledPlan>) -> NextAction {
    let (now_ms, clock_ms, tracker) = (context.now_ms(), context.leadership.clock_ms(), context.lease_tracker());
    context.replica.with_state(|state| {
        if state.index.queue.is_empty() {
            return NextAction::Empty;
        }
        let Some(settled) = settled.as_mut().filter(|settled| settled.is_valid_at(clock_ms)) else {
            return NextAction::Plan;
        };
        let unusable = tracker.unusable(state, now_ms);
        if settled.still_holds(state, &unusable) { NextAction::Settled } else { NextAction::Plan }
    })
}

enum WakeReason {
    Change,
    Preview(Preview),
    /// The replica stops.
    End,
}

/// Waits for a change that may matter to the plan, at most for `idle`.
async fn wait(
    context: &LeaderContext,
    applied: &mut watch::Receiver<Applied>,
    takes_preview: bool,
    idle: Duration,
) -> WakeReason {
    let preview = async { if takes_preview { context.replica.proposer().preview().await.ok() } else { None } };
    tokio::select! {
        biased;
        changed = applied.changed() => if changed.is_ok() { WakeReason::Change } else { WakeReason::End },
        () = context.heard.notified() => WakeReason::Change,
        Some(preview) = preview => WakeReason::Preview(preview),
        () = tokio::time::sleep(idle) => WakeReason::Change,
    }
}

/// Proposes preemptions; returns how many apply accepted.
async fn preempt(context: &LeaderContext, preempts: Vec<Preempt>) -> usize {
    let mut made = 0;
    for preempt in preempts {
        let cmd = Cmd { request: None, actor: ACTOR.to_owned(), body: Command::Preempt(preempt) };
        match context.replica.propose_in(cmd, context.leadership.term).await {
            Ok((statemachine::Outcome::Rejected(refusal), _)) => {
                tracing::debug!(code = refusal.code.name(), detail = refusal.detail, "a preemption was refused");
            }
            Ok(_) => made += 1,
            Err(error) => tracing::debug!(%error, "a preemption was not committed"),
        }
    }
    made
}

/// Proposes the plans one after the other; returns how many placements apply accepted.
async fn propose(context: &LeaderContext, plans: Vec<statemachine::command::Plan>) -> usize {
    let mut placed = 0;
    for plan in plans {
        let cmd = Cmd { request: None, actor: ACTOR.to_owned(), body: Command::Plan(plan) };
        match context.replica.propose_in(cmd, context.leadership.term).await {
            Ok((statemachine::Outcome::Done(statemachine::Reply::Plan(answers)), _)) => {
                for refusal in answers.iter().filter_map(|answer| answer.as_ref().err()) {
                    tracing::debug!(code = refusal.code.name(), detail = refusal.detail, "a placement was refused");
                }
                placed += answers.iter().filter(|answer| answer.is_ok()).count();
            }
            Ok((other, _)) => tracing::warn!(?other, "unexpected response to a plan"),
            Err(error) => tracing::debug!(%error, "a plan was not committed"),
        }
    }
    placed
}
