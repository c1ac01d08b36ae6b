//! The planning loop: wakes when a change could let a job start, plans on an O(1) snapshot, and proposes the plan.
//! Policy never runs inside apply, so a slow plan can't stall the log; apply checks every placement again.
//!
//! While few jobs wait, it also plans on the preview of an entry, and the plan then travels in that entry.
//! While many wait, it rests after each long cycle, and meanwhile plans for the front of the queue alone
//! (docs/decisions/0059-short-cycles-between-long-ones.md).

use std::sync::Arc;
use std::time::Duration;

use scheduling::plan::{Cache, Limits, plan};
use scheduling::recall;
use statemachine::command::Preempt;
use statemachine::{Cmd, Command};
use tokio::sync::watch;
use tokio::time::Instant;

use super::duties::ACTOR;
use super::pace::Pace;
use super::replan::Settled;
use super::times::Times;
use super::{Kept, LeaderContext};
use crate::proposer::Preview;
use crate::replica::Applied;

/// While changes go on, those within this time share one cycle.
const COALESCE: Duration = Duration::from_millis(2);
/// While changes never stop, the planner rests this many times as long as its last cycle took. So long cycles use at
/// most a quarter of a core, and so do the others.
const REST: u32 = 3;
/// A cycle of more steps is long: it takes some milliseconds.
const QUICK_STEPS: u64 = 4_096;
/// A cycle for the front of the queue ends behind so many jobs that don't start.
const FRONT: usize = 128;
/// A new cycle begins after this time even without a change: a node may have gone silent.
const IDLE: Duration = Duration::from_secs(2);
/// Entries wait for their plans only after a quick cycle, and with at most so many jobs in the queue.
const FEW_JOBS: usize = 64;

pub(super) async fn run(context: Arc<LeaderContext>, kept: Kept, times: Arc<Times>) {
    let mut applied = context.replica.applied();
    let take = move || kept.lock().map(|mut cache| std::mem::take(&mut *cache)).unwrap_or_default();
    let mut cache = tokio::task::spawn_blocking(take).await.unwrap_or_default();
    let mut limits = Limits::of_leader();
    let mut settled: Option<Settled> = None;
    // The first cycle goes on with what the last leader had planned.
    let mut is_new = true;
    let mut pace = Pace::of(COALESCE);
    // Nothing more can start before a change.
    let mut waits = false;
    let mut is_quick = false;
    // The end of the rest after a long cycle.
    let mut rest: Option<Instant> = None;
    loop {
        let takes_preview = is_quick && context.replica.look(|state| state.index.queue.len() <= FEW_JOBS);
        let idle = rest.map_or(IDLE, |end| IDLE.min(end.saturating_duration_since(Instant::now())));
        let woken = if waits { wait(&context, &mut applied, takes_preview, idle).await } else { Woken::Change };
        waits = true;
        let (state, preview) = match woken {
            Woken::End => return,
            Woken::Preview(preview) => match preview.applied_to(context.replica.state()) {
                Some(state) if !state.index.queue.is_empty() => (state, Some(preview)),
                _ => continue,
            },
            Woken::Change => {
                pace.wait().await;
                rest.take_if(|end| *end <= Instant::now());
                // Marked before the look, so that a later change wakes the loop again.
                applied.mark_unchanged();
                match look(&context, &mut settled) {
                    Look::Empty => {
                        // What users had running when the last job left the queue says nothing of the next one.
                        limits.memory = Arc::default();
                        context.set_planned(Arc::default());
                        continue;
                    }
                    Look::Settled => continue,
                    Look::Plan => (context.replica.state_now(Some(&context.leadership)), None),
                }
            }
        };
        let unheard = context.unusable(&state);
        let began = Instant::now();
        let mut within = if rest.is_some() { limits.of_front(FRONT) } else { limits.clone() };
        let begins = std::mem::take(&mut is_new);
        let planned = tokio::task::spawn_blocking(move || {
            if begins {
                within.memory = recall(&state, &mut cache, &unheard);
            }
            let plan = plan(&state, &mut cache, &within, &unheard);
            let memory = plan.memory(&state);
            let settled = Settled::after(&plan, &within, &state, unheard);
            (plan, cache, settled, memory)
        })
        .await;
        let took = began.elapsed();
        let Ok((plan, kept, nothing_more, memory)) = planned else {
            tracing::error!("the planner panicked; it begins anew with an empty cache");
            (cache, waits, is_quick) = (Cache::default(), false, false);
            tokio::time::sleep(IDLE).await;
            continue;
        };
        times.note(took);
        cache = kept;
        // The real entry may have other revisions than its preview.
        settled = nothing_more.filter(|_| preview.is_none());
        let unfinished = plan.unfinished;
        let is_long = plan.steps > QUICK_STEPS;
        // A cycle within a rest may be long, too: few jobs cost many steps on many machines.
        if rest.is_some() || !is_long {
            pace.owe(took * REST);
        }
        // Such a cycle leaves memory and position alone: it knows nothing of the jobs further behind.
        let is_front = rest.is_some() && unfinished;
        if !is_front {
            rest = is_long.then(|| Instant::now() + took * REST);
            is_quick = !is_long && !unfinished;
            limits.memory = memory.clone();
            context.set_planned(memory);
        }
        // Placements go first: preemptions were planned on top of them.
        let placed = propose(&context, plan.commands()).await + preempt(&context, plan.preempts).await;
        if is_front {
            waits = placed == 0;
            continue;
        }
        // A cycle that ran out of steps continues behind the last job that it looked at, whatever it placed, so that
        // jobs behind many blocked ones get their turn. A cycle that reached its limit of placements begins again at
        // the front.
        limits.after = if unfinished && (placed == 0 || plan.steps >= limits.steps) { plan.reached } else { None };
        waits = placed == 0 && !unfinished;
    }
}

/// What the loop should do next.
enum Look {
    /// No job waits.
    Empty,
    /// Jobs wait, but none of them could start.
    Settled,
    Plan,
}

/// Reads the state in place: under a stream of submissions this runs after nearly every entry, and a clone would cost
/// too much.
fn look(context: &LeaderContext, settled: &mut Option<Settled>) -> Look {
    let (now_ms, clock_ms, keeper) = (context.now_ms(), context.leadership.clock_ms(), context.keeper());
    context.replica.look(|state| {
        if state.index.queue.is_empty() {
            return Look::Empty;
        }
        let holds = settled.as_mut().is_some_and(|settled| {
            settled.lasts(clock_ms) && settled.still_holds(state, &keeper.unusable(state, now_ms))
        });
        if holds { Look::Settled } else { Look::Plan }
    })
}

enum Woken {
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
) -> Woken {
    let preview = async { if takes_preview { context.replica.proposer().preview().await.ok() } else { None } };
    tokio::select! {
        biased;
        changed = applied.changed() => if changed.is_ok() { Woken::Change } else { Woken::End },
        () = context.heard.notified() => Woken::Change,
        Some(preview) = preview => Woken::Preview(preview),
        () = tokio::time::sleep(idle) => Woken::Change,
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
            Ok((other, _)) => tracing::warn!(?other, "an unexpected answer to a plan"),
            Err(error) => tracing::debug!(%error, "a plan was not committed"),
        }
    }
    placed
}
