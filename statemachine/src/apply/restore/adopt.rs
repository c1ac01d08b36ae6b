//! Rebuilds the lease of an attempt that was granted after the backup, from what its nodes report (`reconcile`). If it still
//! runs it goes on under its old token; otherwise the lease closes at once, with the verdict that its exits give.

use crate::apply::leases::{grant, report};
use crate::command::context::Ctx;
use crate::id::*;
use crate::nodes::fit::MAX_GPUS;
use crate::record::*;
use crate::state::State;

pub(super) fn if_complete(state: &mut State, ctx: &mut Ctx<'_>, id: JobId, token: Token) {
    let Some(Recovered::Parts(reported)) = state.recovered(id) else { return };
    // If a node has registered again, its part may have ended meanwhile, so wait for its new report.
    let current = reported.iter().filter(|(node, (epoch, part))| {
        state.nodes.get(node).is_some_and(|node| node.value.epoch == *epoch || !part.is_running)
    });
    let mut gang: Vec<(NodeId, PastPart)> = current.map(|(node, (_, part))| (*node, part.clone())).collect();
    if gang.first().is_none_or(|(_, part)| gang.len() < part.nodes as usize) {
        return;
    }
    gang.sort_by_key(|(_, part)| part.first_rank);
    state.change_job(ctx, id, |state, _| state.set_recovered(id, None));
    let Some(lease) = rebuild(state, id, token, &gang) else { return };
    let is_running = |part: &&Part| part.state == PartState::Started;
    let running: Vec<Part> = lease.parts.iter().filter(is_running).cloned().collect();
    for part in &running {
        let orphans = state.allocs.get(&part.node).into_iter().flat_map(|alloc| &alloc.orphans);
        let others = orphans.filter(|orphan| orphan.token != token).cloned().collect();
        state.set_orphans(ctx, part.node, others);
        state.allocs.update(&part.node, |alloc| alloc.take(token, part));
    }
    state.change_job(ctx, id, |state, ctx| {
        grant::fence_gpus(state, ctx, token, &running);
        open(state, ctx, token, lease, !running.is_empty());
        for (node, part) in &gang {
            report::exited(state, ctx, token, *node, &part.exits);
        }
        for (node, part) in gang.iter().filter(|(node, _)| running.iter().all(|part| part.node != *node)) {
            state.consume(token, *node, &part.consumed);
            state.release_part(ctx, token, *node);
        }
    });
    if !running.is_empty() {
        tolerate_excess(state, id);
    }
}

/// Rebuilds the lease. Returns `None` if the attempt does not match the backup's job or nodes; the job then runs again.
fn rebuild(state: &State, id: JobId, token: Token, gang: &[(NodeId, PastPart)]) -> Option<Lease> {
    let (task, spec) = (TaskKey::only(id), &state.jobs.get(&id)?.value.spec);
    let shape = spec.shape_of(gang.len(), gang.iter().map(|(_, part)| part.gpus.len()).sum())?;
    let fits = |((_, part), nth): (&(NodeId, PastPart), u32)| {
        (part.nodes, part.ranks) == (shape.nodes.into(), shape.ranks_per_node)
            && part.first_rank == nth.saturating_mul(part.ranks.into())
            && part.gpus.len() == shape.gpus_per_node() as usize
    };
    if gang.len() != usize::from(shape.nodes) || !gang.iter().zip(0..).all(fits) || state.leases.contains(&token) {
        return None;
    }
    let parts = gang.iter().map(|(node, part)| rebuild_part(state, spec, *node, part)).collect::<Option<Vec<_>>>()?;
    let now_ms = state.meta.real_ms();
    let began_ms =
        gang.iter().map(|(_, part)| part.began_ms).max().filter(|ms| (1..now_ms).contains(ms)).unwrap_or(now_ms);
    let granted_ms = state.meta.restored_ms?.min(began_ms);
    Some(Lease {
        task,
        attempt: state.tasks.get(&task)?.value.attempt,
        phase: LeasePhase::Running,
        granted_ms,
        go_ms: Some(granted_ms),
        started_ms: Some(granted_ms),
        ttl_ms: gang.iter().map(|(_, part)| part.ttl_ms).fold(spec.lease_ttl_ms, u64::max),
        verdict: None,
        master: None,
        amounts: state.amounts_of(parts.iter().map(Part::takes)),
        parts,
        paused_ms: began_ms - granted_ms,
        told_start_ms: began_ms,
        consumed: Consumption::default(),
        idle_warning: None,
        fetch: ImagePull::default(),
        stalled_since_wall_ms: 0,
        killed: false,
        grace_cap: None,
        server: None,
        ready_urls: Vec::new(),
        returned: Vec::new(),
    })
}

fn rebuild_part(state: &State, spec: &JobSpec, id: NodeId, past: &PastPart) -> Option<Part> {
    let (node, alloc) = (&state.nodes.get(&id)?.value, state.allocs.get(&id)?);
    let slot = |uuid: &GpuUuid| node.gpus.iter().take(MAX_GPUS).position(|gpu| gpu.uuid == *uuid)?.try_into().ok();
    let gpu_order: Vec<u8> = past.gpus.iter().map(slot).collect::<Option<_>>()?;
    let gpus = gpu_order.iter().fold(0u128, |mask, slot| mask | 1 << slot);
    let share = match (spec.shape.share_request(), past.share_milli) {
        (None, 0) => None,
        (Some(request), milli @ 1..=GpuShare::FULL) => Some(GpuShare { milli, user: request.user() }),
        _ => return None,
    };
    let orphan = alloc.orphans.iter().find(|orphan| orphan.token == past.token);
    if let Some(orphan) = orphan {
        let excludes = |it: &Reservation| it.begun.is_some_and(|at| at < past.token) && it.name != spec.reservation();
        let is_newest = past.gpus.iter().filter_map(|gpu| state.gpu_tokens.get(gpu)).all(|it| it.value < past.token);
        // The orphan's record omits resources that a lease from the backup still held when the node registered.
        let others: Vec<Orphan> = alloc.orphans.iter().filter(|other| other.token != past.token).cloned().collect();
        let is_taken = others.iter().any(|other| other.gpus & gpus != 0)
            || gpu_order.iter().any(|slot| alloc.holders.contains_key(slot));
        let devices = past.devices.common(&state.count_alloc(id, &alloc.leases, others)?.devices_free);
        let has_gpus = share.map_or(is_newest && !is_taken, |share| {
            // Only capacity is checked, because other shares of the GPU may be newer or still be orphans.
            let held: u32 =
                gpu_order.iter().flat_map(|slot| state.gpu_holders(id, *slot)).map(|(_, part)| part.gpu_milli()).sum();
            held + u32::from(share.milli) <= MILLI_PER_GPU
        });
        let owns_all = has_gpus && orphan.job == past.job && devices == past.devices;
        let has_room = alloc.leases.len() < state.meta.settings.leases_per_node as usize;
        if !past.is_running || !owns_all || !has_room || state.reserved_on(id).any(|(_, it)| excludes(it)) {
            return None;
        }
    }
    Some(Part {
        node: id,
        epoch: node.epoch,
        gpus,
        gpu_order,
        first_rank: past.first_rank,
        ranks: past.ranks,
        cores_by_numa: past.cores_by_numa.clone(),
        mem_mib: past.mem_mib,
        state: if orphan.is_some() { PartState::Started } else { PartState::Exited },
        exits: Vec::new(),
        devices: past.devices.clone(),
        share,
    })
}

fn open(state: &mut State, ctx: &Ctx<'_>, token: Token, lease: Lease, is_running: bool) {
    let id = lease.task.job;
    state.tasks.update(&lease.task, |task| {
        task.value.phase = Phase::Leased { token };
        // Undo the provisional count as preempted: the attempt's verdict will be counted instead.
        task.value.used.preempted = task.value.used.preempted.saturating_sub(1);
    });
    state.jobs.update(&id, |job| job.value.holds.restore &= !is_running);
    if let Some(job) = state.jobs.get(&id).map(|job| &job.value) {
        state.index.count_lease(token, &lease, job, true);
        state.charge(job.tenant, &lease);
    }
    state.note_begin(id, token);
    state.leases.insert(token, Versioned::new(ctx.rev, lease));
}

/// Lets an adopted attempt exceed quotas and licenses, as after a lowered limit. The old cluster may have admitted it
/// under higher limits than the backup has.
fn tolerate_excess(state: &mut State, id: JobId) {
    let Some(job) = state.jobs.get(&id).map(|job| job.value.clone()) else { return };
    for tenant in state.tenant_chain(job.tenant).map(|(id, _)| id).collect::<Vec<_>>() {
        state.tenants.update(&tenant, |tenant| tenant.used_at_change = tenant.used.clone());
    }
    for name in job.spec.licenses().into_iter().flat_map(|licenses| licenses.keys()) {
        let held = state.licenses_held(name);
        if let Some(license) = state.meta.licenses.get_mut(name) {
            license.held = held;
        }
    }
}
