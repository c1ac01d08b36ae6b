//! Preempt: ends running attempts as PREEMPTED and requeues them at their old positions. A claim holds their resources
//! for the preempting task until it starts or stops waiting, or the claim expires.
//!
//! The command is atomic. Refuses LIMIT, TASK_GONE, CONFLICT (the task already has a claim), TOKEN_STALE,
//! ALREADY_DECIDED, VICTIM_PROTECTED (no right or no need to preempt the victim, or its preemption limit or minimum run
//! time protects it), QUOTA, and Plan's errors for parts. Victims use no retry and keep their job IDs.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::grant;
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, PlacementPart, Preempt, Rejection, Reply, stale};
use crate::id::*;
use crate::jobs::lease::Ruling;
use crate::jobs::preemption::{Ground, PreemptionRights};
use crate::nodes::fit;
use crate::record::wording::RECLAIMED;
use crate::record::*;
use crate::rules::caps::Held;
use crate::rules::headroom::Headroom;
use crate::spec::{JobSpec, Shape};
use crate::state::State;
use crate::tenants::budget::Budgets;

/// Maximum victims per command, to bound its work and events.
const MAX_VICTIMS: usize = 1_024;
/// Maximum number of concurrent claims.
const MAX_CLAIMS: usize = 1_000;

pub(crate) fn apply(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    preempt: &Preempt,
    check_rights: impl Fn(&State, &Preempt, &Amounts) -> Result<Vec<Ground>, Rejection>,
) -> Result<Reply, Rejection> {
    let preempt = &for_next_task(state, preempt)?;
    let task = preempt.task;
    check_counts(state, preempt)?;
    let job = grant::waiting_job(state, state.front_of(task))?;
    check_room(state, preempt, &job.spec)?;
    let amounts = state.amounts_of(preempt.parts.iter().map(PlacementPart::takes));
    if let Some(shortfall) = Budgets::default().shortfall(state, job, amounts.charged_milli()) {
        return Err(shortfall.into());
    }
    let headroom = Headroom::new(state, task, &BTreeMap::new(), []);
    let asks = Held::of_job(amounts.clone());
    if let Some(hit) = headroom.hit(&asks, &preempt.victims) {
        return Err(Rejection::new(Code::Quota, state.quota_text(&hit)));
    }
    let grounds = check_rights(state, preempt, &amounts)?;
    let shape = grant::shape_for_parts(&job.spec, &preempt.parts)?;
    check_need(state, preempt, &shape, |leaving| headroom.hit(&asks, leaving).is_none())?;

    let priority = state.preemption_priority(job);
    let tenant = state.tenants.get(&job.tenant).map_or("", |tenant| &tenant.name);
    let verdict_text = |ground: Ground, victim: &Job| match ground {
        Ground::Priority => {
            format!("made room for job {}, of priority {priority} over {}", task.job, state.preemption_priority(victim))
        }
        Ground::Reclaim => format!("made room for job {}: tenant {tenant:?} takes what is guaranteed to it", task.job),
        Ground::Owner(node) => {
            format!("made room for job {}: tenant {tenant:?} owns node {}", task.job, state.node_name(node))
        }
        Ground::Idle => format!("{RECLAIMED} for job {}", task.job),
        Ground::Turn => format!("made room for job {}, whose turn it is", task.job),
    };
    let mut endings = Vec::new();
    for (token, ground) in preempt.victims.iter().zip(grounds) {
        let id = state.leases.get(token).ok_or_else(|| stale(*token))?.value.task.job;
        let victim = &state.jobs.get(&id).ok_or_else(|| stale(*token))?.value;
        endings.push((*token, id, ground, verdict_text(ground, victim)));
    }
    let until_ms =
        state.vacated_ms(&preempt.victims, &preempt.parts).saturating_add(state.meta.settings.planning.claim_ms);
    let (parts, victims) = (preempt.parts.clone(), preempt.victims.clone());
    state.keep_claim(task, Claim { parts, victims, amounts, until_ms });
    for (token, id, ground, text) in endings {
        state.change_job(ctx, id, |state, ctx| {
            if ground == Ground::Idle {
                // Hold the job, which would otherwise restart only to idle again.
                state.jobs.update(&id, |job| job.value.holds.user = true);
            }
            let cause = if ground == Ground::Idle { VerdictCause::IdleReclaim } else { VerdictCause::Other };
            let ruling = Ruling::new(VerdictKind::Preempted, text)
                .caused_by(cause)
                .making_room_for(task.job, ground == Ground::Turn);
            state.preempt_lease(ctx, token, ruling);
        });
    }
    DONE
}

/// Retargets the command at the array's first task without a claim. Several tasks may preempt concurrently, so the one
/// that it was planned for may have a claim by now.
fn for_next_task<'a>(state: &State, preempt: &'a Preempt) -> Result<Cow<'a, Preempt>, Rejection> {
    if !state.has_many_claims(preempt.task.job) {
        return Ok(Cow::Borrowed(preempt));
    }
    let task = state.unclaimed_task(preempt.task.job).ok_or_else(|| {
        let detail = format!("room is being made for all tasks of job {} that may start", preempt.task.job);
        Rejection::new(Code::Conflict, detail)
    })?;
    Ok(Cow::Owned(Preempt { task, ..preempt.clone() }))
}

fn check_counts(state: &State, preempt: &Preempt) -> Result<(), Rejection> {
    let limit = |detail: String| Err(Rejection::new(Code::Limit, detail));
    let victims = preempt.victims.len();
    if !(1..=MAX_VICTIMS).contains(&victims) {
        return limit(format!("victims has {victims} items, must have 1 to {MAX_VICTIMS}"));
    }
    if preempt.victims.iter().collect::<BTreeSet<_>>().len() < victims {
        return Err(Rejection::new(Code::InvalidSpec, "victims names a lease twice"));
    }
    if state.claims.contains(&preempt.task) {
        let detail = format!("room is being made for job {} already", preempt.task.job);
        return Err(Rejection::new(Code::Conflict, detail));
    }
    if state.claims.len() >= MAX_CLAIMS {
        return limit(format!("room is being made for {MAX_CLAIMS} tasks, the limit"));
    }
    Ok(())
}

/// Checks that the parts fit once the victims, and all leases that already have a verdict, have drained.
fn check_room(state: &State, preempt: &Preempt, spec: &JobSpec) -> Result<(), Rejection> {
    let shape = grant::shape_for_parts(spec, &preempt.parts)?;
    grant::check_gang(state, &shape, &preempt.parts, |part| {
        state.may_use(spec, part.node)?;
        fits_without(state, preempt.task, &preempt.victims, &shape, part)
    })?;
    Ok(())
}

fn fits_without(
    state: &State,
    task: TaskKey,
    leaving: &[Token],
    shape: &Shape,
    part: &PlacementPart,
) -> Result<(u128, Option<GpuTypeId>), Rejection> {
    let missing = || Rejection::new(Code::NodeNotReady, format!("there is no node {}", part.node));
    let node = &state.nodes.get(&part.node).ok_or_else(missing)?.value;
    grant::check_epoch(node, part)?;
    let alloc = state.free_after(part.node, leaving, task).ok_or_else(missing)?;
    grant::check_lease(state, node, (part.node, &alloc), task)?;
    fit::fit(node, &alloc, shape, part).map_err(|why| grant::no_fit(node, &why))
}

/// Returns the ground for preempting each victim, or rejects the first protected one.
pub(crate) fn check_rights(state: &State, preempt: &Preempt, amounts: &Amounts) -> Result<Vec<Ground>, Rejection> {
    let no_ground = || {
        let detail = format!(
            "job {} may end no other: neither its priority nor a guarantee nor a turn says so",
            preempt.task.job
        );
        Rejection::new(Code::VictimProtected, detail)
    };
    let mut rights = PreemptionRights::new(state, preempt.task, amounts, &BTreeMap::new()).ok_or_else(no_ground)?;
    rights.set_nodes(preempt.parts.iter().map(|part| part.node));
    let mut grounds = Vec::with_capacity(preempt.victims.len());
    for victim in &preempt.victims {
        grounds.push(rights.against(*victim).map_err(|why| state.refusal(*victim, why))?);
        rights.count(*victim);
    }
    Ok(grounds)
}

/// Rejects an unnecessary victim: one that could keep running while all parts fit and the tenant stays within quota.
fn check_need(
    state: &State,
    preempt: &Preempt,
    shape: &Shape,
    has_headroom: impl Fn(&[Token]) -> bool,
) -> Result<(), Rejection> {
    for victim in &preempt.victims {
        let lease = &state.leases.get(victim).ok_or_else(|| stale(*victim))?.value;
        let others: Vec<Token> = preempt.victims.iter().filter(|other| *other != victim).copied().collect();
        let shared = preempt.parts.iter().filter(|part| lease.parts.iter().any(|held| held.node == part.node));
        let fits = |part: &PlacementPart| fits_without(state, preempt.task, &others, shape, part).is_ok();
        if shared.into_iter().all(fits) && has_headroom(&others) {
            let detail = format!("job {} could be spared: the parts have room beside it", lease.task.job);
            return Err(Rejection::new(Code::VictimProtected, detail));
        }
    }
    Ok(())
}
