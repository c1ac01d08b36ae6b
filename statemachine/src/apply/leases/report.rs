//! Report: an agent's status updates for its parts. Exits and releases of a live part are always recorded, even if the
//! lease already has a verdict and the reply is ALREADY_DECIDED. The agent must not resend a rejected item.
//!
//! Refuses NOT_FOUND (node), LIMIT (items); per item EPOCH_STALE, TOKEN_STALE, ALREADY_DECIDED, NOT_DUE (a start before
//! the barrier), INVALID_SPEC (a rank of another part, no port).

use std::collections::BTreeSet;

use planted::{Bug, planted};

use crate::command::context::Ctx;
use crate::command::*;
use crate::id::*;
use crate::jobs::blame::launch::{lacks, launch_failed, unreached};
use crate::record::*;
use crate::state::State;

/// Maximum items per command, to bound its work and events.
const MAX_ITEMS: usize = 4_096;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, report: &Report) -> Result<Reply, Rejection> {
    if report.items.len() > MAX_ITEMS {
        let detail = format!("items has {} entries, the limit is {MAX_ITEMS}", report.items.len());
        return Err(Rejection::new(Code::Limit, detail));
    }
    if let Err(rejection) = state.node_of_epoch(report.node, report.epoch) {
        return match rejection.code {
            Code::EpochStale => Ok(Reply::Report(vec![Err(rejection); report.items.len()])),
            _ => Err(rejection),
        };
    }
    state.note_contact(report.node);
    Ok(Reply::Report(report.items.iter().map(|item| apply_item(state, ctx, report.node, report.epoch, item)).collect()))
}

fn apply_item(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    node: NodeId,
    epoch: u64,
    item: &ReportItem,
) -> Result<(), Rejection> {
    let token = match () {
        () if planted(Bug::ResultWithoutToken) => any_lease(state, node, item.token),
        () if planted(Bug::ResultByAttempt) => lease_of_same_job(state, node, item.token),
        () => item.token,
    };
    let Some(part) = live_part(state, token, node) else { return orphan_gone(state, ctx, node, item) };
    if part.epoch != epoch {
        // The agent's registration did not list the part, so the agent can't know its state: only silence frees it.
        return Err(stale(token));
    }
    check(part, &item.what)?;
    let lease = &state.leases.get(&token).ok_or_else(|| stale(token))?.value;
    if let (PartReport::Started { .. }, LeasePhase::Prepare) = (&item.what, lease.phase) {
        return Err(Rejection::new(Code::NotDue, format!("lease {token} still waits at its start barrier")));
    }
    if let PartReport::Server(server) = &item.what {
        let is_server = state.body(lease.task.job).is_some_and(|body| !body.ready.is_empty());
        if !is_server || part.first_rank != 0 || server.port == 0 {
            return Err(Rejection::new(Code::InvalidSpec, format!("lease {token} has no such server on this node")));
        }
    }
    let before = lease.verdict.as_ref().map(|verdict| verdict.kind);
    let job = lease.task.job;
    state.change_job(ctx, job, |state, ctx| {
        let late = |kind: Option<VerdictKind>| kind.map_or(Ok(()), |kind| Err(decided(token, kind)));
        match &item.what {
            PartReport::Prepared { port } => {
                advance_part(state, token, node, PartState::Prepared { port: *port });
                late(before)
            }
            PartReport::Started { port } => {
                started(state, token, node, *port, item.began_ms);
                late(before)
            }
            PartReport::Exited { exits, released } => {
                let new_exits = exited(state, ctx, token, node, exits);
                state.consume(token, node, &item.consumed);
                state.redate_crashes(token, node, item.consumed.run_ms);
                if *released || planted(Bug::FreedOnFirstExit) {
                    state.release_reported(ctx, token, node);
                }
                late(before.filter(|_| new_exits.iter().any(|exit| exit.cause != ExitCause::Stopped)))
            }
            PartReport::Released => {
                state.consume(token, node, &item.consumed);
                state.redate_crashes(token, node, item.consumed.run_ms);
                state.release_reported(ctx, token, node);
                Ok(())
            }
            PartReport::LaunchFailed { fault, why, in_vain: is_permanent } => {
                launch_failed(state, ctx, (token, node), (*fault, *is_permanent), why)
            }
            PartReport::Fetching => {
                state.leases.update(&token, |lease| lease.value.fetch.nodes.insert(node));
                late(before)
            }
            PartReport::Server(server) => {
                state.record_server(token, node, server);
                Ok(())
            }
            PartReport::Lacks { what, why } => lacks(state, ctx, (token, node), what, why),
            PartReport::Unreached { why } => unreached(state, ctx, (token, node), why),
        }
    })
}

/// For a planted bug: takes any lease that the node holds.
fn any_lease(state: &State, node: NodeId, token: Token) -> Token {
    let held = state.allocs.get(&node).map(|alloc| alloc.leases.as_slice()).unwrap_or_default();
    if held.contains(&token) { token } else { held.first().copied().unwrap_or(token) }
}

/// For a planted bug: mistakes a finished attempt for its successor.
fn lease_of_same_job(state: &State, node: NodeId, token: Token) -> Token {
    let held = state.allocs.get(&node).map(|alloc| alloc.leases.as_slice()).unwrap_or_default();
    let was = |lease: &Lease| {
        let task = state.tasks.get(&lease.task);
        task.is_some_and(|task| task.value.attempts.iter().any(|row| row.token == token))
    };
    let next = held.iter().copied().find(|held| state.leases.get(held).is_some_and(|lease| was(&lease.value)));
    next.unwrap_or(token)
}

/// The part of this lease on this node, unless it was released.
fn live_part(state: &State, token: Token, node: NodeId) -> Option<&Part> {
    let lease = &state.leases.get(&token)?.value;
    lease.parts.iter().find(|part| part.node == node && part.state != PartState::Released)
}

fn check(part: &Part, what: &PartReport) -> Result<(), Rejection> {
    match what {
        PartReport::Exited { exits, .. } => match exits.iter().find(|exit| !part.has_rank(exit.rank)) {
            Some(exit) => {
                let last = part.first_rank.saturating_add(u32::from(part.ranks)).saturating_sub(1);
                let detail = format!("rank is {}, this part has {} to {last}", exit.rank, part.first_rank);
                Err(Rejection::new(Code::InvalidSpec, detail))
            }
            None => Ok(()),
        },
        PartReport::Prepared { port: 0 } if part.first_rank == 0 => {
            Err(Rejection::new(Code::InvalidSpec, "port is 0, rank 0's agent must name the port it reserved"))
        }
        _ => Ok(()),
    }
}

/// An orphan is gone from the node: frees its GPUs and ends its job's hold.
fn orphan_gone(state: &mut State, ctx: &mut Ctx<'_>, node: NodeId, item: &ReportItem) -> Result<(), Rejection> {
    let gone = matches!(item.what, PartReport::Released | PartReport::Exited { released: true, .. });
    let orphans = state.allocs.get(&node).map(|alloc| alloc.orphans.clone()).unwrap_or_default();
    if !gone || !orphans.iter().any(|orphan| orphan.token == item.token) {
        return Err(stale(item.token));
    }
    let left = orphans.into_iter().filter(|orphan| orphan.token != item.token).collect();
    state.set_orphans(ctx, node, left);
    Ok(())
}

/// Records when a part's ranks started. `reported_ms` is real time; 0 = now.
pub(crate) fn date_start(state: &mut State, token: Token, reported_ms: u64) {
    let (now_ms, level) = (state.meta.real_ms(), state.meta.level);
    state.leases.update(&token, |lease| {
        let lease = &mut lease.value;
        if level >= 2 && lease.started_ms.is_none() {
            let began_ms = if reported_ms == 0 { now_ms } else { reported_ms.min(now_ms).max(lease.taken_ms()) };
            lease.told_start_ms = lease.told_start_ms.max(began_ms);
        }
    });
}

fn started(state: &mut State, token: Token, node: NodeId, port: u16, reported_ms: u64) {
    date_start(state, token, reported_ms);
    state.leases.update(&token, |lease| {
        let lease = &mut lease.value;
        if port > 0 && lease.parts.len() == 1 && lease.master.is_none() {
            lease.master = Some(Master { node, port });
        }
    });
    advance_part(state, token, node, PartState::Started);
    if state.nodes.get(&node).is_some_and(|node| !node.value.launch_fails.is_empty()) {
        state.nodes.update(&node, |node| node.value.launch_fails.clear());
    }
}

/// Advances the part, and the lease's phase once all parts have caught up. Also updates the part to the node's epoch.
pub(crate) fn advance_part(state: &mut State, token: Token, node: NodeId, to: PartState) {
    let Some(epoch) = state.nodes.get(&node).map(|node| node.value.epoch) else { return };
    let now = state.meta.clock_ms;
    state.leases.update(&token, |lease| {
        for part in lease.value.parts.iter_mut().filter(|part| part.node == node) {
            part.epoch = epoch;
            if part.may_become(to) {
                part.state = to;
            }
        }
        lease.value.fetch.end(node, now);
        lease.value.advance(now);
    });
}

/// Records exits that are not known yet, and decides the lease by them. Returns the new exits.
pub(crate) fn exited(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    token: Token,
    node: NodeId,
    exits: &[RankExit],
) -> Vec<RankExit> {
    let (now, real_ms, level) = (state.meta.clock_ms, state.meta.real_ms(), state.meta.level);
    let new_exits = state.leases.update(&token, |lease| {
        let Some(part) = lease.value.parts.iter_mut().find(|part| part.node == node) else { return Vec::new() };
        let mut known: BTreeSet<u32> = part.exits.iter().map(|exit| exit.rank).collect();
        let fresh = exits.iter().filter(|exit| part.has_rank(exit.rank) && known.insert(exit.rank));
        let new_exits: Vec<RankExit> = fresh.copied().collect();
        part.exits.extend_from_slice(&new_exits);
        if part.all_exited() && part.may_become(PartState::Exited) {
            part.state = PartState::Exited;
        }
        if level >= 2 {
            lease.value.date_exits(real_ms);
        }
        lease.value.advance(now);
        new_exits
    });
    let new_exits = new_exits.unwrap_or_default();
    if !new_exits.is_empty() {
        state.decide_by_exits(ctx, token, &new_exits, node);
    }
    new_exits
}

impl Part {
    pub(crate) fn has_rank(&self, rank: u32) -> bool {
        rank >= self.first_rank && rank - self.first_rank < u32::from(self.ranks)
    }

    /// Reports only move a part forward. A stuck part is alive again when its agent reports on it.
    fn may_become(&self, to: PartState) -> bool {
        match (self.state, to) {
            (PartState::Held, PartState::Prepared { .. } | PartState::Started | PartState::Exited)
            | (PartState::Prepared { .. }, PartState::Started | PartState::Exited)
            | (PartState::Started, PartState::Exited)
            | (PartState::Stuck, PartState::Started | PartState::Exited) => true,
            (PartState::Prepared { port: old }, PartState::Prepared { port: new }) => old != new,
            _ => false,
        }
    }

    fn started(&self) -> bool {
        matches!(self.state, PartState::Started | PartState::Exited) || self.all_exited()
    }
}

impl ImagePull {
    /// Marks the node's image pull as finished, which any further progress of its part implies.
    fn end(&mut self, node: NodeId, now_ms: u64) {
        if self.nodes.remove(&node) {
            self.over_ms = now_ms;
        }
    }
}

impl Lease {
    /// Timestamps exits while other ranks still run. Otherwise only the time of the last report would be known at
    /// close.
    fn date_exits(&mut self, now_ms: u64) {
        if self.parts.iter().all(Part::all_exited) {
            return;
        }
        for exit in self.parts.iter_mut().flat_map(|part| &mut part.exits).filter(|exit| exit.ended_ms == 0) {
            exit.ended_ms = now_ms;
        }
    }

    /// The last prepared part opens the barrier; the last started one makes the gang RUNNING.
    fn advance(&mut self, now_ms: u64) {
        if self.verdict.is_some() {
            // The verdict arrived before the start report: the attempt did run, although it never was RUNNING.
            if self.told_start_ms != 0 && self.parts.iter().all(Part::started) {
                self.started_ms.get_or_insert(now_ms);
            }
            return;
        }
        if self.phase == LeasePhase::Prepare
            && self.parts.iter().all(|part| part.started() || matches!(part.state, PartState::Prepared { .. }))
        {
            self.phase = LeasePhase::Go;
            self.go_ms = Some(now_ms);
            self.master = self.parts.first().and_then(|part| match part.state {
                PartState::Prepared { port } => Some(Master { node: part.node, port }),
                _ => None,
            });
        }
        if self.phase == LeasePhase::Go && self.parts.iter().all(Part::started) {
            self.phase = LeasePhase::Running;
            self.started_ms = Some(now_ms);
        }
    }
}
