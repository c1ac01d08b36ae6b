//! Plan: grants leases for the placements that are still valid. Each placement is checked atomically, against the state
//! that the previous ones left. An invalid part rejects only its own placement.
//!
//! Per placement: TASK_GONE, ATTEMPT_MOVED, NODE_NOT_READY, EPOCH_MOVED, GPU_TAKEN, GPU_UNHEALTHY, NO_FIT (also for
//! lack of a license), LIMIT, CLAIMED (kept for another task), RESERVED (set aside in that time), QUOTA for a cap or a
//! budget. Emits the lease, the fences of its job and GPUs, and the task's state.

use std::borrow::Cow;
use std::collections::BTreeSet;

use planted::{Bug, planted};

use crate::command::context::Ctx;
use crate::command::{Code, PlacementPart, Plan, Rejection, Reply, TaskPlacement};
use crate::event::Change;
use crate::federation::loans;
use crate::id::*;
use crate::jobs::transition::{self, Trigger};
use crate::nodes::fit::{self, NoFit};
use crate::nodes::network_domain::Level;
use crate::record::*;
use crate::rules::caps::{GrantedUsage, Held};
use crate::spec::{JobSpec, Shape};
use crate::state::State;
use crate::tenants::budget::Budgets;

/// Maximum placements per command, to bound its work and events.
const MAX_PLACEMENTS: usize = 4_096;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, plan: &Plan) -> Result<Reply, Rejection> {
    if plan.places.len() > MAX_PLACEMENTS {
        let detail = format!("places has {} items, the limit is {MAX_PLACEMENTS}", plan.places.len());
        return Err(Rejection::new(Code::Limit, detail));
    }
    let mut budgets = Budgets::default();
    let mut caps = GrantedUsage::default();
    Ok(Reply::Plan(plan.places.iter().map(|place| grant(state, ctx, &mut budgets, &mut caps, place)).collect()))
}

fn grant(
    state: &mut State,
    ctx: &mut Ctx<'_>,
    budgets: &mut Budgets,
    caps: &mut GrantedUsage,
    place: &TaskPlacement,
) -> Result<Token, Rejection> {
    let job = check_task(state, place)?;
    if state.is_restore_unconfirmed() {
        return Err(Rejection::new(Code::NodeNotReady, "no node takes work until the restore is confirmed"));
    }
    let (claimant, masks) = check_room(state, &job.spec, place)?;
    let takes = Held::of_job(state.amounts_of(place.parts.iter().map(PlacementPart::takes)));
    if let Some(hit) = caps.hit(state, job, &takes, claimant) {
        return Err(Rejection::new(Code::Quota, state.quota_text(&hit)));
    }
    if let Some(lack) = state.license_lack(&job.spec) {
        return Err(Rejection::new(Code::NoFit, lack.to_string()));
    }
    let charged_milli = takes.amounts.charged_milli();
    let claimed_milli = state.claims.get(&claimant).map_or(0, |claim| claim.amounts.charged_milli());
    if let Some(shortfall) = budgets.claim_shortfall(state, job, charged_milli, claimed_milli) {
        return Err(shortfall.into());
    }
    budgets.commit(state, job, charged_milli.saturating_sub(claimed_milli));
    caps.add(state, job, &takes);
    let (ttl_ms, tenant, ranks) = (job.spec.lease_ttl_ms, job.tenant, job.spec.shape.ranks_per_node);
    let ready_urls = state.ready_urls(&job.spec);
    let token = state.mint().ok_or_else(|| Rejection::new(Code::Limit, "fencing tokens are used up"))?;

    state.book_wait(place.task.job, true);
    let new_element = state.next_element(place.task);
    state.drop_claim(claimant);
    let task = new_element.as_ref().map_or(place.task, |(id, _)| TaskKey::only(*id));
    let lease = Lease { task, amounts: takes.amounts, ready_urls, ..build_lease(state, place, &masks, ttl_ms, ranks) };
    if new_element.is_some() {
        state.count_begun(ctx, place.task.job, task.job);
    }
    state.change_job(ctx, task.job, |state, ctx| {
        if let Some((id, job)) = new_element {
            state.insert_element(ctx, id, job);
        }
        state.touch_task(task);
        state.tasks.update(&task, |task| {
            if let Some(next) = transition::next(&task.value.phase, Trigger::Grant { token }) {
                task.value.phase = next.phase;
                task.value.attempt = place.attempt;
            }
            task.value.raise_fence(token, ctx.rev);
        });
        take_parts(state, token, tenant, &lease);
        if state.is_at_latest_level() {
            state.record_partitions_in_use(task.job, &lease.parts);
        }
        if let Some(job) = state.jobs.get(&task.job) {
            state.index.count_lease(token, &lease, &job.value, true);
        }
        ctx.emit(Change::JobFenced { task, token });
        fence_gpus(state, ctx, token, &lease.parts);
        state.note_begin(task.job, token);
        state.choose_restore(task.job, token, place.attempt);
        // With this attempt a guest has used up the tokens of its loan.
        if place.attempt >= loans::MAX_GUEST_ATTEMPTS
            && state.jobs.get(&task.job).is_some_and(|job| job.value.origin().is_some())
        {
            state.stop_guest(task.job, ctx.rev);
        }
        state.leases.insert(token, Versioned::new(ctx.rev, lease));
    });
    Ok(token)
}

/// Checks that the placement fits. Returns the task whose claim it uses and the GPU masks of its parts.
fn check_room(state: &State, spec: &JobSpec, place: &TaskPlacement) -> Result<(TaskKey, Vec<u128>), Rejection> {
    let mut refusal = None;
    for task in state.claimants(place) {
        match check_parts(state, task, spec, &place.parts) {
            Ok(masks) => return Ok((task, masks)),
            Err(why) => refusal = refusal.or(Some(why)),
        }
    }
    Err(refusal.unwrap_or_else(|| Rejection::new(Code::Claimed, "no claim fits the placement")))
}

fn check_task<'a>(state: &'a State, place: &TaskPlacement) -> Result<&'a Job, Rejection> {
    let job = waiting_job(state, place.task)?;
    let next = state.tasks.get(&place.task).map_or(0, |task| task.value.attempt).saturating_add(1);
    if place.attempt != next {
        let detail = format!("attempt is {}, the next one is {next}", place.attempt);
        return Err(Rejection::new(Code::AttemptMoved, detail));
    }
    Ok(job)
}

/// The job of a task that may start; refuses any other task.
pub(super) fn waiting_job(state: &State, key: TaskKey) -> Result<&Job, Rejection> {
    let gone = |why: &str| Rejection::new(Code::TaskGone, format!("job {}: {why}", key.job));
    let job = &state.jobs.get(&key.job).ok_or_else(|| gone("unknown or ended"))?.value;
    if job.ended.is_some() || state.is_stopped(job) {
        return Err(gone("was cancelled or has ended"));
    }
    if state.is_barred(job) || state.index.stale_clients.contains(&key.job) {
        return Err(gone("is on hold"));
    }
    match state.task_to_start(key.job, 0) {
        Some(next) if next == key => {}
        Some(TaskKey { index: 0, .. }) if job.array().is_none() => return Err(gone("has one task, of index 0")),
        Some(next) => return Err(gone(&format!("its next task is {}, not {}", next.index, key.index))),
        None => return Err(gone("starts no more of its tasks now")),
    }
    if let Some((_, progress)) = job.array() {
        if state.has_orphan(key.job.nth_task(progress.next_number())) {
            return Err(gone("an attempt of its next task runs without a lease"));
        }
        if u64::try_from(state.jobs.len()).unwrap_or(u64::MAX) >= state.meta.settings.live_jobs {
            return Err(gone("no more jobs fit into memory"));
        }
    }
    if state.tasks.get(&key).is_some_and(|task| task.value.phase != Phase::Pending) {
        return Err(gone("is not PENDING"));
    }
    Ok(job)
}

impl PlacementPart {
    /// What `State::amounts_of` needs of a part.
    pub fn takes(&self) -> PartResources<'_> {
        (self.node, &self.gpu_order, self.share, &self.cores_by_numa, self.mem_mib)
    }
}

/// Checks the parts, and returns their GPU masks in order.
pub(super) fn check_parts(
    state: &State,
    task: TaskKey,
    spec: &JobSpec,
    parts: &[PlacementPart],
) -> Result<Vec<u128>, Rejection> {
    let shape = shape_for_parts(spec, parts)?;
    check_gang(state, &shape, parts, |part| {
        state.may_use(spec, part.node)?;
        check_part(state, task, &shape, part)
    })
}

/// The job's shape when split into these parts.
pub(super) fn shape_for_parts<'a>(spec: &'a JobSpec, parts: &[PlacementPart]) -> Result<Cow<'a, Shape>, Rejection> {
    let gpus = parts.iter().fold(0usize, |sum, part| sum.saturating_add(part.gpu_order.len()));
    spec.shape_of(parts.len(), gpus).ok_or_else(|| {
        let sizes: Vec<String> = spec.sizes().map(|size| size.to_string()).collect();
        let (parts, sizes) = (parts.len(), sizes.join(" or "));
        let detail = format!("the placement has {gpus} GPUs in {parts} parts, must have {sizes} in equal ones");
        Rejection::new(Code::NoFit, detail)
    })
}

/// Checks each part by itself, then what the parts must have in common.
pub(super) fn check_gang(
    state: &State,
    shape: &Shape,
    parts: &[PlacementPart],
    check_part: impl Fn(&PlacementPart) -> Result<(u128, Option<GpuTypeId>), Rejection>,
) -> Result<Vec<u128>, Rejection> {
    if parts.len() != usize::from(shape.nodes) {
        let detail = format!("the placement has {} parts, the gang needs {}", parts.len(), shape.nodes);
        return Err(Rejection::new(Code::NoFit, detail));
    }
    let (mut nodes, mut of_type, mut masks) = (BTreeSet::new(), None, Vec::with_capacity(parts.len()));
    for part in parts {
        if !nodes.insert(part.node) {
            return Err(Rejection::new(Code::NoFit, format!("node {} is named twice", part.node)));
        }
        let (mask, gpu_type) = check_part(part)?;
        let first = *of_type.get_or_insert(gpu_type);
        if gpu_type != first && !shape.mix_types {
            return Err(Rejection::new(Code::NoFit, "the parts' GPUs are of different types"));
        }
        masks.push(mask);
    }
    if !state.are_near_enough(shape, nodes.iter().copied()) {
        let names: Vec<&str> = nodes.iter().map(|node| state.node_name(*node)).collect();
        let level = shape.required_level().map_or("", Level::name);
        let detail = format!("the gang requires one {level}: nodes {} are not in one", names.join(", "));
        return Err(Rejection::new(Code::NoFit, detail));
    }
    Ok(masks)
}

fn check_part(
    state: &State,
    task: TaskKey,
    shape: &Shape,
    part: &PlacementPart,
) -> Result<(u128, Option<GpuTypeId>), Rejection> {
    let missing = || Rejection::new(Code::NodeNotReady, format!("there is no node {}", part.node));
    let node = &state.nodes.get(&part.node).ok_or_else(missing)?.value;
    let alloc = state.allocs.get(&part.node).ok_or_else(missing)?;
    check_epoch(node, part)?;
    check_lease(state, node, (part.node, alloc), task)?;
    if planted(Bug::TrustedPlan) {
        let empty = fit::alloc_of(node, None, std::iter::empty(), Vec::new());
        return fit::fit(node, &empty, shape, part).map_err(|why| Rejection::new(Code::NoFit, why.to_string()));
    }
    let fits = fit::fit(node, alloc, shape, part).map_err(|why| no_fit(node, &why))?;
    // Free resources may be claimed for other tasks.
    if let Cow::Owned(beside) = state.free_beside_claims(part.node, alloc, task) {
        fit::fit(node, &beside, shape, part).map_err(|why| {
            Rejection::new(Code::Claimed, format!("node {}: what is free is kept for another task: {why}", node.name))
        })?;
    }
    Ok(fits)
}

/// Rejects a part on a node that has reached its lease limit.
pub(super) fn check_lease(
    state: &State,
    node: &Node,
    (id, alloc): (NodeId, &Alloc),
    task: TaskKey,
) -> Result<(), Rejection> {
    if state.takes_lease(id, alloc.leases.len(), task) {
        return Ok(());
    }
    let (held, limit) = (alloc.leases.len(), state.meta.settings.leases_per_node);
    let detail = format!("node {}: holds {held} leases, or is kept for more; the limit is {limit}", node.name);
    Err(Rejection::new(Code::Limit, detail))
}

pub(super) fn check_epoch(node: &Node, part: &PlacementPart) -> Result<(), Rejection> {
    if node.epoch == part.epoch {
        return Ok(());
    }
    let detail = format!("node {}: epoch is {}, not {}", node.name, node.epoch, part.epoch);
    Err(Rejection::new(Code::EpochMoved, detail))
}

pub(super) fn no_fit(node: &Node, why: &NoFit) -> Rejection {
    let code = match why {
        NoFit::NotReady(_) => Code::NodeNotReady,
        NoFit::Unhealthy(..) => Code::GpuUnhealthy,
        NoFit::Taken(_) => Code::GpuTaken,
        NoFit::NotAllowed(_)
        | NoFit::CpuJobShare { .. }
        | NoFit::Shape(_)
        | NoFit::Devices { .. }
        | NoFit::Cores { .. }
        | NoFit::Memory { .. } => Code::NoFit,
    };
    Rejection::new(code, format!("node {}: {why}", node.name))
}

/// Builds the lease. A single node starts at once; several wait at the barrier until all are prepared.
fn build_lease(state: &State, place: &TaskPlacement, masks: &[u128], ttl_ms: u64, ranks: u16) -> Lease {
    let alone = place.parts.len() == 1;
    let now = state.meta.clock_ms;
    let parts = place.parts.iter().zip(masks).enumerate().map(|(nth, (part, mask))| Part {
        node: part.node,
        epoch: part.epoch,
        gpus: *mask,
        gpu_order: part.gpu_order.clone(),
        first_rank: u32::try_from(nth).unwrap_or(u32::MAX).saturating_mul(u32::from(ranks)),
        ranks,
        cores_by_numa: part.cores_by_numa.clone(),
        mem_mib: part.mem_mib,
        state: PartState::Held,
        exits: Vec::new(),
        devices: part.devices.clone(),
        share: part.share,
    });
    Lease {
        task: place.task,
        attempt: place.attempt,
        phase: if alone { LeasePhase::Go } else { LeasePhase::Prepare },
        granted_ms: now,
        go_ms: alone.then_some(now),
        started_ms: None,
        ttl_ms,
        verdict: None,
        master: None,
        parts: parts.collect(),
        amounts: Amounts::default(),
        paused_ms: state.meta.paused_ms,
        told_start_ms: 0,
        consumed: Consumption::default(),
        idle_warning: None,
        fetch: ImagePull::default(),
        stalled_since_wall_ms: 0,
        killed: false,
        grace_cap: None,
        server: None,
        ready_urls: Vec::new(),
        returned: Vec::new(),
    }
}

fn take_parts(state: &mut State, token: Token, tenant: TenantId, lease: &Lease) {
    for part in &lease.parts {
        state.allocs.update(&part.node, |alloc| alloc.take(token, part));
    }
    state.charge(tenant, lease);
}

pub(crate) fn fence_gpus(state: &mut State, ctx: &mut Ctx<'_>, token: Token, parts: &[Part]) {
    let slots = parts.iter().flat_map(|part| part.gpu_order.iter().map(|slot| (part.node, *slot)));
    let mut gpus: Vec<GpuUuid> = slots.filter_map(|(node, slot)| state.gpu_uuid(node, slot)).collect();
    if parts.iter().any(|part| part.share.is_some()) {
        // After a restore the shares of a GPU are adopted in any order, and its fence must not decrease.
        gpus.retain(|gpu| state.gpu_tokens.get(gpu).is_none_or(|fence| fence.value < token));
        // One command can grant several shares of a GPU, but a key changes at most once per revision.
        if gpus.iter().any(|gpu| state.gpu_tokens.get(gpu).is_some_and(|fence| fence.mod_rev == ctx.rev)) {
            ctx.changes
                .retain(|change| !matches!(change, Change::GpusFenced { gpus: earlier, .. } if *earlier == gpus));
        }
    }
    for gpu in &gpus {
        let raised = state.gpu_tokens.update(gpu, |fence| {
            fence.value = token;
            fence.bump(ctx.rev);
        });
        if raised.is_none() {
            state.gpu_tokens.insert(*gpu, Versioned::new(ctx.rev, token));
        }
    }

    if !gpus.is_empty() {
        ctx.emit(Change::GpusFenced { token, gpus });
    }
}
