//! Idle reclaim: decides which attempts are warned, and which are preempted for a waiting job.
//!
//! An attempt is idle if its busiest GPU stays below the threshold on average over a full window. Anything else
//! withdraws its warning and restarts the window: work, a missing sample, or a changed policy. So does a leader change,
//! because each leader starts with an empty [`IdleMonitor`].

mod instances;
mod reclaim;
mod window;

use std::collections::{BTreeMap, BTreeSet};

use statemachine::command::Preempt;
use statemachine::record::{IdleMode, IdleRule, Lease, PartState};
use statemachine::{Command, NodeId, State, Token};

use crate::plan::{Cache, Limits};
pub use instances::{YIELD_TIMEOUT_MS, instances_to_reclaim};
use reclaim::Search;
use window::Window;

/// Keeps a command within the size limit of a log entry.
const MAX_TOKENS_PER_COMMAND: usize = 4_096;

#[derive(Default)]
pub struct IdleMonitor {
    attempts: BTreeMap<Token, Attempt>,
    cache: Cache,
}

struct Attempt {
    rule: IdleRule,
    window: Window,
    /// Both the average and the latest sample are below the threshold.
    is_idle_now: bool,
    /// A dry run has reported its preemption.
    is_reported: bool,
}

impl IdleMonitor {
    /// Samples all attempts at the state's clock, and returns the commands that update their warnings. `busy_pct`
    /// returns the utilization of a GPU by node and slot, or `None` if it is unknown.
    pub fn observe(&mut self, state: &State, busy_pct: impl Fn(NodeId, u8) -> Option<u32>) -> Vec<Command> {
        let mut previous = std::mem::take(&mut self.attempts);
        let (mut warn, mut withdraw) = (Vec::new(), Vec::new());
        for (token, lease) in state.leases.iter() {
            let (lease, warning) = (&lease.value, lease.value.active_idle_warning());
            let sample = state.idle_rule(lease).and_then(|rule| Some((rule, busiest(lease, &busy_pct)?)));
            let Some((rule, pct)) = sample else {
                withdraw.extend(warning.map(|_| *token));
                continue;
            };
            let mut attempt = previous.remove(token).filter(|attempt| attempt.rule == rule).unwrap_or_else(|| {
                Attempt { rule, window: Window::new(rule.window_ms), is_idle_now: false, is_reported: false }
            });
            attempt.window.record(state.meta.clock_ms, pct);
            let is_idle = attempt.window.is_below(rule.threshold_pct);
            attempt.is_idle_now = is_idle && pct < rule.threshold_pct;
            match warning {
                Some(warning) if !is_idle || warning.rule != rule => {
                    withdraw.push(*token);
                    continue;
                }
                None if attempt.is_idle_now => warn.push(*token),
                _ => {}
            }
            self.attempts.insert(*token, attempt);
        }
        let mut commands = Vec::new();
        for (tokens, is_idle) in [(withdraw, false), (warn, true)] {
            let batches = tokens.chunks(MAX_TOKENS_PER_COMMAND);
            commands.extend(batches.map(|tokens| Command::WarnIdle { tokens: tokens.to_vec(), is_idle }));
        }
        commands
    }

    /// The preemption for the first waiting job that would start on overdue idle GPUs. Call it right after `observe`.
    pub fn reclaim(&mut self, state: &State, limits: &Limits, silent_nodes: &BTreeSet<NodeId>) -> Option<Preempt> {
        let candidates = self.overdue(state, IdleMode::Preempt);
        let mut search =
            Search { state, cache: &mut self.cache, limits, silent_nodes, freed: &[], candidates: &candidates };
        search.run(|preempt| reclaim::is_accepted(state, preempt))
    }

    /// What `reclaim` would return for the attempts in dry-run mode. Each is reported once, and then counts as gone.
    pub fn dry_run(&mut self, state: &State, limits: &Limits, silent_nodes: &BTreeSet<NodeId>) -> Option<Preempt> {
        let overdue = self.overdue(state, IdleMode::DryRun).into_iter();
        let (freed, candidates): (Vec<_>, Vec<_>) = overdue.partition(|token| self.attempts[token].is_reported);
        let mut search =
            Search { state, cache: &mut self.cache, limits, silent_nodes, freed: &freed, candidates: &candidates };
        let preempt = search.run(|_| true)?;
        for token in &preempt.victims {
            self.attempts.entry(*token).and_modify(|attempt| attempt.is_reported = true);
        }
        Some(preempt)
    }

    fn overdue(&self, state: &State, mode: IdleMode) -> Vec<Token> {
        let idle = self.attempts.iter().filter(|(_, attempt)| attempt.is_idle_now).map(|(token, _)| *token);
        idle.filter(|token| state.leases.get(token).is_some_and(|lease| state.is_idle_overdue(&lease.value, mode)))
            .collect()
    }
}

/// The highest utilization among the attempt's GPUs; `None` if any is unknown.
fn busiest(lease: &Lease, busy_pct: impl Fn(NodeId, u8) -> Option<u32>) -> Option<u32> {
    let parts = lease.parts.iter().filter(|part| part.state != PartState::Released);
    let mut gpus = parts.flat_map(|part| part.gpu_order.iter().map(|slot| (part.node, *slot)));
    gpus.try_fold(0, |max: u32, (node, slot)| Some(max.max(busy_pct(node, slot)?.min(100))))
}
