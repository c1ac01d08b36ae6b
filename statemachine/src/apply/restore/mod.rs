//! Restore: the first command of a cluster that continues from a backup.
//!
//! # Invariants
//!
//! The old cluster may have kept running after the backup, and some of its attempts may still be alive. The restored
//! cluster must not reuse its tokens or IDs, or start a job while an earlier attempt may be running.
//!
//! | since the backup, the old cluster may have | therefore |
//! |---|---|
//! | issued tokens | the generation (their high bits) increases, so no token is reused |
//! | been restored from the same backup in the same minute | tokens are offset by the millisecond, job IDs randomly |
//! | issued job, node and session IDs, and revisions | the counters skip past any value that it can have reached |
//! | started other attempts of known jobs | each live job has the `restore` hold |
//! | added nodes, or extended leases | no job starts until an admin confirms the restore (`confirmation`) |
//! | revoked roles or tokens | replicas refuse users until then |
//! | used invitations, or signed browsers out | invitations and browser sessions are dropped |
//! | registered agents again | epochs jump: every agent must register anew and list what runs |
//! | started work on nodes | a node accepts no work until its agent has registered |
//! | saved or moved managed checkpoints | no copy is deleted until a newer checkpoint is durable |
//! | lent jobs to partners, or run theirs | rules 5 and 6 of `loans` |
//! | given locks to other clients | every session ends: a lock must be acquired again, with a new token |
//!
//! # Protocol
//!
//! - This command advances the counters, holds all live jobs, and takes the nodes out of service.
//! - Agents register again. Leases in the backup remain until their agents report their end or they expire. A lease
//!   that has not started never starts.
//! - Agents report their history, and each job's highest token wins (`reconcile`). Attempts granted after the backup
//!   are adopted (`adopt`); below level 3 they are killed as orphans.
//! - Recovered results are deferred until all nodes and partners have reported, since a later attempt may have run.
//!
//! A job's hold ends when its newest attempt is found running, or with the confirmation. Up to level 6 a restore could
//! lack `HoldRestore`. In such a log the hold ends on `Release`, or once all nodes of the backup have reported and the
//! job's lease duration has passed (`extensions`).
//!
//! Refuses GENERATION_STALE, LIMIT. Its work is not bounded: it runs once, before there are clients.

mod adopt;
pub(super) mod confirmation;
mod extensions;
pub(super) mod reconcile;

use super::auth::browser_sessions;
use super::federation::{host, lend};
use super::kv::session;
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply};
use crate::id::*;
use crate::record::*;
use crate::settings::UNLIMITED_LEASE_TTL_MS;
use crate::state::State;

/// How far job IDs skip ahead. To avoid reuse, this must exceed the submissions between a backup and its restore. It
/// covers two days at the highest measured rate.
const JOB_ID_JUMP: u64 = 1 << 32;
/// Distance in jobs, and in tokens, between the first ids of two restores in the same minute.
const JOBS_APART: u64 = 1 << 16;
const TOKENS_APART: u64 = 1 << 24;
/// Step by which node IDs skip ahead: the maximum number of nodes in a cluster.
const NODES_APART: u32 = 1 << 15;
const SESSION_ID_JUMP: u64 = 1 << 32;
const REVISION_JUMP: u64 = 1 << 32;
/// Job ids stay below this; the higher bits are reserved.
const JOB_END: u64 = 1 << 48;
/// A process is dead after its TTL plus margins for clock drift and for the kill. The leader expires leases likewise.
const DRIFT_PERCENT: u64 = 1;
const KILL_MARGIN_MS: u64 = 2_000;

pub(super) fn apply(state: &mut State, ctx: &mut Ctx<'_>, generation: u32, within_ms: u16) -> Result<Reply, Rejection> {
    check_generation(state, generation)?;
    let offset = if within_ms == 0 { 0 } else { ctx.salt % (JOB_ID_JUMP / JOBS_APART) };
    let next_job = state.meta.next_job.saturating_add(JOB_ID_JUMP + offset * JOBS_APART);
    if next_job >= JOB_END {
        return Err(Rejection::new(Code::Limit, format!("job ids would go on from {next_job}, they end at {JOB_END}")));
    }
    // Keep the list only if the backup was taken while an earlier restore was being reconciled.
    if state.meta.reconciliation.is_none() && state.meta.federation.asking.is_empty() {
        state.meta.partners_without_history.clear();
    }
    extensions::begin(state);
    confirmation::forget(state);
    begin_generation(state, ctx, generation, next_job);
    state.meta.token.0 += u64::from(within_ms) * TOKENS_APART;
    if state.meta.level >= 4 {
        state.meta.restore_token = state.meta.token;
    }
    hold_live_jobs(state, ctx);
    state.distrust_checkpoints(ctx);
    if !state.meta.federation.name.is_empty() {
        state.meta.federation.generation = state.meta.token;
        lend::begin_asking(state, ctx);
        host::stop_guests(state, ctx);
    }
    distrust_nodes(state, ctx);
    if state.meta.level >= 3 {
        let awaited = state.nodes.iter().filter(|(_, node)| !node.value.admin.is_revoked()).map(|(id, _)| *id);
        state.meta.reconciliation = Some(Reconciliation { awaited: awaited.collect() });
    }
    if state.meta.level >= 7 {
        drop_invitations(state);
        browser_sessions::sign_out_all(state);
    }
    end_sessions(state, ctx)?;
    end_watches(state, ctx);
    DONE
}

fn check_generation(state: &State, generation: u32) -> Result<(), Rejection> {
    let known = state.generation();
    if generation <= known {
        let detail = format!("generation is {generation}, the backup is of generation {known}: it must be above");
        return Err(Rejection::new(Code::GenerationStale, detail));
    }
    if generation > Token::GENERATION_MAX {
        let detail = format!("generation is {generation}, the limit is {}", Token::GENERATION_MAX);
        return Err(Rejection::new(Code::Limit, detail));
    }
    Ok(())
}

fn begin_generation(state: &mut State, ctx: &mut Ctx<'_>, generation: u32, next_job: u64) {
    let meta = &mut state.meta;
    ctx.rev = Revision(meta.rev.0.saturating_add(REVISION_JUMP));
    meta.rev = ctx.rev;
    meta.generation = generation;
    meta.token = Token::first_of(generation);
    meta.next_job = next_job;
    meta.next_session = meta.next_session.saturating_add(SESSION_ID_JUMP);
    if meta.level >= 4 {
        // Otherwise an agent that joined after the backup could pass for the next new node, whose epoch is the same.
        let offset = u32::from(ctx.salt.to_le_bytes()[7]);
        meta.next_node = meta.next_node.saturating_add((1 + offset) * NODES_APART);
    }
    meta.restored_ms = Some(meta.clock_ms);
}

fn hold_live_jobs(state: &mut State, ctx: &mut Ctx<'_>) {
    let live: Vec<JobId> = state.jobs.iter().filter(|(_, job)| job.value.ended.is_none()).map(|(id, _)| *id).collect();
    for id in live {
        state.change_job(ctx, id, |state, _| {
            state.forget_readiness(id);
            let may_miss_deadline = state.jobs.update(&id, |job| {
                job.value.holds.restore = true;
                job.value.spec.deadline_wall_ms() != 0 && job.value.recovered().is_none()
            });
            // The job may have started before its deadline, so treat it as undecided instead of cancelling it.
            if state.meta.level >= 3 && may_miss_deadline == Some(true) && state.lease_of(id).is_none() {
                state.set_recovered(id, Some(Recovered::Parts(Default::default())));
            }
        });
    }
}

fn distrust_nodes(state: &mut State, ctx: &mut Ctx<'_>) {
    let nodes: Vec<NodeId> = state.nodes.iter().map(|(id, _)| *id).collect();
    for id in nodes {
        state.nodes.update(&id, |node| node.value.begin_generation());
        if state.nodes.get(&id).is_some_and(|node| node.value.admin == NodeAdmin::Ready) {
            state.set_admin(id, state.out_of_service(OutCause::Restore, wording::NOT_REGISTERED_SINCE_RESTORE));
        }
        state.show_node(ctx, id);
    }
}

/// An invitation works once, and may have been used since the backup. A partner that has used its own may still have to
/// finish its join.
fn drop_invitations(state: &mut State) {
    state.meta.invitations.clear();
    state.meta.federation.invitations.retain(|invitation| invitation.used_by.is_some());
}

fn end_sessions(state: &mut State, ctx: &mut Ctx<'_>) -> Result<(), Rejection> {
    let sessions: Vec<SessionId> = state.sessions.iter().map(|(id, _)| *id).collect();
    for id in sessions {
        session::end(state, ctx, id)?;
    }
    Ok(())
}

/// Ends all watches, because the old cluster may have used the same revisions for other changes. Clients get a
/// compaction error and list again.
fn end_watches(state: &mut State, ctx: &mut Ctx<'_>) {
    ctx.changes.clear();
    state.drop_events_to(ctx.rev);
    state.meta.compacted_rev = ctx.rev;
}

/// A node's admin state after its agent registers: ready again if only the restore had taken it out of service.
pub(super) fn heard(admin: NodeAdmin) -> NodeAdmin {
    match admin {
        NodeAdmin::Out { evict_ms: None, .. } if admin.cause() == Some(OutCause::Restore) => NodeAdmin::Ready,
        other => other,
    }
}

/// Cluster time at which reconciliation or the first hold `restore` ends.
pub(super) fn next_due_ms(state: &State) -> Option<u64> {
    if state.meta.reconciliation.is_some() {
        return reconcile::end_ms(state);
    }
    let (span_ms, _) = state.index.restoring.get_min()?;
    Some(hold_end_ms(state, *span_ms))
}

fn hold_end_ms(state: &State, span_ms: u64) -> u64 {
    let restored_ms = state.meta.restored_ms.unwrap_or(0);
    if state.meta.restore_hold == RestoreHold::Confirmed {
        return restored_ms;
    }
    restored_ms.saturating_add(span_ms.max(lease_span_ms(state.unreported_extension_ms())))
}

/// Ends up to `limit` expired `restore` holds.
pub(super) fn end_holds(state: &mut State, ctx: &mut Ctx<'_>, limit: u32) {
    reconcile::finish(state, ctx, limit as usize);
    if state.meta.reconciliation.is_some() {
        return;
    }
    for _ in 0..limit {
        let due = next_due_ms(state).is_some_and(|due_ms| due_ms <= state.meta.clock_ms);
        let Some((_, id)) = state.index.restoring.get_min().copied().filter(|_| due) else { return };
        state.change_job(ctx, id, |state, ctx| {
            state.jobs.update(&id, |job| job.value.holds.restore = false);
            state.settle_recovered(ctx, id);
        });
    }
}

/// How long after the restore an attempt that the backup does not know may still be alive, unless it was extended.
pub(crate) fn span_ms(job: &Job) -> u64 {
    lease_span_ms(job.spec.lease_ttl_ms)
}

/// How long a process may outlive the last renewal of a lease with this TTL.
pub(crate) fn lease_span_ms(ttl_ms: u64) -> u64 {
    ttl_ms.saturating_add(ttl_ms.saturating_mul(DRIFT_PERCENT) / 100).saturating_add(KILL_MARGIN_MS)
}

impl State {
    /// Cluster time in ms until the job's hold `restore` ends; `None` without such a hold, or if only a person ends it.
    pub fn restore_hold_ms(&self, job: &Job) -> Option<u64> {
        let end_ms = hold_end_ms(self, span_ms(job));
        let ends_by_time = match self.meta.restore_hold {
            RestoreHold::None => job.spec.lease_ttl_ms.max(self.unreported_extension_ms()) < UNLIMITED_LEASE_TTL_MS,
            RestoreHold::Unconfirmed => false,
            RestoreHold::Confirmed => true,
        };
        (job.holds.restore && ends_by_time).then(|| end_ms.saturating_sub(self.meta.clock_ms))
    }

    /// Number of the cluster's generation: 0 until its first restore from a backup.
    pub fn generation(&self) -> u32 {
        self.meta.generation.max(self.meta.token.generation())
    }
}
