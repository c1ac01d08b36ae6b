//! Values of keys, as JSON: names in lower_snake, enums as UPPER strings, tokens as decimal strings, since they can
//! exceed 2^53. Fields that do not apply are absent.

use serde_json::{Map, Value, json};

use crate::id::*;
use crate::jobs::view::{LeaseView, TaskView};
use crate::nodes::selector::Selector;
use crate::record::*;
use crate::spec::{After, Container, HostResources, JobOptions, JobSpec, Mount, Shape};
use crate::state::State;

/// Leaves out fields that are null.
fn object(fields: Value) -> String {
    let Value::Object(fields) = fields else { return fields.to_string() };
    let kept: Map<String, Value> = fields.into_iter().filter(|(_, value)| !value.is_null()).collect();
    Value::Object(kept).to_string()
}

fn exit(exit: Option<Exit>) -> Value {
    exit.map_or(Value::Null, |exit| json!({ "code": exit.code, "signal": exit.signal }))
}

fn token(token: Option<Token>) -> Value {
    token.map_or(Value::Null, |token| Value::String(token.to_string()))
}

/// The spec, with only the names of environment variables, as their values may be secrets. Without a body the reader
/// may see neither that nor the labels.
pub(super) fn job(state: &State, id: JobId, job: &Job, body: Option<&Body>) -> String {
    let JobSpec { name, priority, shape, limit_ms, lease_ttl_ms, kill_grace_ms, retry, labels, terms } = &job.spec;
    let no_terms = JobOptions::default();
    let JobOptions {
        begin_wall_ms,
        deadline_wall_ms,
        after: parents,
        class: _,
        checkpoint_signal: _,
        reservation,
        array,
        doublings: _,
        nice,
        no_requeue: _,
        stall: _,
        licenses,
        again_of,
        abroad: policy,
        partitions,
        wait_for_nodes: _,
        wants_no_limit: _,
        lone_task: _,
    } = terms.as_deref().unwrap_or(&no_terms);
    // Only an open shape can be doubled.
    let doublings = job.spec.doublings();
    let types = state.requested_gpu_types(shape);
    let mut value = json!({
        "job_id": id.0,
        "name": name,
        "user": state.user_name(job.user),
        "tenant": state.tenants.get(&job.tenant).map(|tenant| &tenant.name),
        "queue": state.queues.get(&job.queue).map(|queue| &queue.name),
        "priority": priority,
        "nice": (*nice != 0).then_some(nice),
        "nodes": shape.nodes,
        "ranks_per_node": shape.ranks_per_node,
        "gpus_per_rank": shape.gpus_per_rank,
        "doublings": (doublings > 0).then_some(doublings),
        "gpu_types": types,
        "mix_types": shape.mix_types,
        "cores_per_rank": shape.cores_per_rank,
        "mem_mib_per_rank": shape.mem_mib_per_rank,
        "min_bandwidth_mbps": shape.min_bandwidth_mbps,
        "topology": shape.topology.map(|topology| topology.to_string()),
        "machines": machines(shape),
        "devices": shape.devices(),
        "licenses": (!licenses.is_empty()).then_some(licenses),
        "limit_ms": limit_ms,
        "lease_ttl_ms": lease_ttl_ms,
        "kill_grace_ms": kill_grace_ms,
        "retry": {
            "max": retry.max,
            "initial_ms": retry.initial_ms,
            "mult_milli": retry.mult_milli,
            "max_ms": retry.max_ms,
            "on_exit": retry.on_exit,
        },
        "labels": body.map(|_| labels),
        "begin_wall_ms": (*begin_wall_ms != 0).then_some(begin_wall_ms),
        "deadline_wall_ms": (*deadline_wall_ms != 0).then_some(deadline_wall_ms),
        "after": after(parents),
        "again_of": (again_of.0 != 0).then_some(again_of.0),
        "abroad": policy.as_ref().map(|policy| json!({ "clusters": policy.clusters, "region": policy.region })),
        "reservation": (!reservation.is_empty()).then_some(reservation),
        "array": array.as_ref().map(|array| json!({ "ranges": array.ranges, "throttle": array.throttle })),
        "array_job_id": job.element().map(|element| element.array.0),
        "array_index": job.element().map(|element| element.index),
        "argv": body.map(|body| &body.argv),
        "env_names": body.map(|body| body.env.keys().collect::<Vec<_>>()),
        "cwd": body.map(|body| &body.cwd),
        "container": body.map(|body| container(&body.container)),
        "request_id": job.request.map(|id| id.to_string()),
        "submitted_clock_ms": job.submitted_clock_ms,
        "submitted_wall_ms": job.submitted_wall_ms,
    });
    if let Some(body) = body.filter(|body| !body.persist.is_empty() && !body.persists_by_default) {
        value["persist"] = body.persist.as_str().into();
    }
    if let Some(body) = body.filter(|body| !body.ready.is_empty()) {
        value["ready"] = body.ready.as_str().into();
    }
    if !partitions.is_empty() {
        value["partitions"] = json!(partitions);
    }
    if shape.host == HostResources::Whole {
        value["whole_nodes"] = true.into();
    }
    match shape.gpu_share() {
        None => {}
        Some(ShareSize::Milli(milli)) => value["gpu_share_milli"] = milli.into(),
        Some(ShareSize::MemMib(mib)) => value["gpu_share_mib"] = mib.into(),
    }
    object(value)
}

fn container(container: &Container) -> Value {
    let Container { image, mounts, workdir, env } = container;
    if image.is_empty() {
        return Value::Null;
    }
    let mount = |Mount { source, target, read_only }: &Mount| json!({ "source": source, "target": target, "read_only": read_only });
    json!({
        "image": image,
        "mounts": mounts.iter().map(mount).collect::<Vec<_>>(),
        "workdir": workdir,
        "env_names": env.keys().collect::<Vec<_>>(),
    })
}

/// The nodes that the job may use.
fn machines(shape: &Shape) -> Value {
    let requested =
        shape.node_selector.as_ref().map(|selector| Selector { devices: Counts::new(), ..selector.user_specified() });
    requested.filter(|selector| !selector.is_empty()).map_or(Value::Null, |selector| {
        let mut value = json!({
        "constraint": selector.constraint.to_string(),
            "nodelist": selector.only,
            "exclude": selector.without,
        });
        if selector.gpu_memory.min_mib > 0 {
            value["min_gpu_mem_mib"] = selector.gpu_memory.min_mib.into();
        }
        value
    })
}

fn after(parents: &[After]) -> Value {
    let one = |after: &After| match after.kind.delay_ms() {
        None => json!({ "kind": after.kind.name(), "job_id": after.job.0 }),
        Some(delay_ms) => json!({ "kind": after.kind.name(), "job_id": after.job.0, "delay_ms": delay_ms }),
    };
    let parents: Vec<Value> = parents.iter().map(one).collect();
    if parents.is_empty() { Value::Null } else { Value::Array(parents) }
}

impl EndCause {
    pub fn name(self) -> &'static str {
        match self {
            EndCause::Deadline => "DEADLINE",
            EndCause::Parent(_) => "PARENT",
            EndCause::Stalled => "STALLED",
            EndCause::OutOfMemory => "OUT_OF_MEMORY",
            EndCause::GpuMemory => "GPU_MEMORY",
        }
    }

    /// The parent that did not end as the job required.
    pub fn parent(self) -> Option<JobId> {
        match self {
            EndCause::Parent(job) => Some(job),
            EndCause::Deadline | EndCause::OutOfMemory | EndCause::Stalled | EndCause::GpuMemory => None,
        }
    }
}

pub(super) fn state(id: JobId, view: &TaskView) -> String {
    let holds = view.holds.names();
    object(json!({
        "job_id": id.0,
        "state": view.state.name(),
        "attempt": view.attempt,
        "token": token(view.token),
        "ending": view.ending.map(VerdictKind::name),
        "not_before_ms": view.not_before_ms,
        "holds": if holds.is_empty() { Value::Null } else { json!(holds) },
        "exit": exit(view.exit),
    }))
}

pub(super) fn lease(state: &State, name: Token, view: &LeaseView) -> String {
    let parts = view.parts.iter().map(|part| {
        let known = state.nodes.get(&part.node).map(|node| node.value.gpus.as_slice()).unwrap_or_default();
        let name =
            |uuid: &GpuUuid| known.iter().find(|gpu| gpu.uuid == *uuid).map_or_else(|| uuid.to_string(), Gpu::name);
        let mut value = json!({
            "node": state.node_name(part.node),
            "first_rank": part.first_rank,
            "ranks": part.ranks,
            "gpus": part.gpus.iter().map(name).collect::<Vec<_>>(),
        });
        if part.share_milli > 0 {
            value["gpu_share_milli"] = part.share_milli.into();
        }
        value
    });
    let phase = match view.phase {
        LeasePhase::Prepare => "PREPARE",
        LeasePhase::Go => "GO",
        LeasePhase::Running => "RUNNING",
    };
    let master = view.master.map(|master| json!({ "node": state.node_name(master.node), "port": master.port }));
    object(json!({
        "token": name.to_string(),
        "job_id": view.task.job.0,
        "attempt": view.attempt,
        "phase": phase,
        "verdict": view.verdict.map(VerdictKind::name),
        "master": master,
        "granted_ms": view.granted_ms,
        "started_ms": view.started_ms,
        "ttl_ms": view.ttl_ms,
        "parts": parts.collect::<Vec<_>>(),
    }))
}

pub(super) fn job_fence(id: JobId, last: Token) -> String {
    object(json!({ "job_id": id.0, "token": last.to_string() }))
}

pub(super) fn gpu_fence(gpu: GpuUuid, last: Token) -> String {
    object(json!({ "gpu": gpu.to_string(), "token": last.to_string() }))
}

pub(super) fn result(id: JobId, result: &TaskResult) -> String {
    object(json!({
        "job_id": id.0,
        "outcome": crate::jobs::view::ShownState::from(result.outcome).name(),
        "token": token(result.token),
        "attempt": result.attempt,
        "exit": exit(result.exit),
        "wall_ms": result.wall_ms,
        "cause": result.cause.map(EndCause::name),
        "parent": result.cause.and_then(EndCause::parent).map(|job| job.0),
    }))
}

pub(super) fn retry(id: JobId, attempt: u32, not_before_ms: u64) -> String {
    object(json!({ "job_id": id.0, "attempt": attempt, "not_before_ms": not_before_ms }))
}

pub(super) fn queue(id: JobId) -> String {
    object(json!({ "job_id": id.0 }))
}

pub(super) fn lock(name: &str, holder: Option<Holder>, waiters: usize) -> String {
    let holder = holder.map(|holder| json!({ "session": holder.session.0, "token": holder.token.to_string() }));
    object(json!({ "name": name, "holder": holder, "waiters": waiters }))
}

pub(super) fn node(state: &State, id: NodeId, node: &Node) -> String {
    let gpus = node.gpus.iter().enumerate().map(|(slot, gpu)| {
        json!({
            "slot": slot,
            "uuid": gpu.name(),
            "type": state.gpu_type_name(gpu.gpu_type),
            "mem_mib": gpu.mem_mib,
            "numa": gpu.numa,
            "health": gpu.health.name(),
            "reason": gpu.reason,
            "xid": gpu.xid,
        })
    });
    let (admin, reason) = match &node.admin {
        NodeAdmin::Ready => ("READY", None),
        NodeAdmin::Out { reason, .. } => ("OUT", Some(reason)),
    };
    let kill = match node.kill {
        KillStrength::PidNamespace => "PID_NAMESPACE",
        KillStrength::Cgroup => "CGROUP",
        KillStrength::Weak => "WEAK",
    };
    let devices = node.devices.counts();
    object(json!({
        "node_id": id.0,
        "name": node.name,
        "address": node.address,
        "host": node.host,
        "epoch": node.epoch,
        "version": node.version,
        "class": node.class.0,
        "cores_by_numa": node.cores_by_numa,
        "mem_mib": node.mem_mib,
        "simulated": node.simulated,
        "kill": kill,
        "admin": admin,
        "reason": reason,
        "labels": node.labels,
        "gpus": gpus.collect::<Vec<_>>(),
        "devices": (!devices.is_empty()).then_some(devices),
    }))
}

impl GpuHealth {
    const ALL: [GpuHealth; 6] = [
        GpuHealth::Ok,
        GpuHealth::DrainWhenIdle,
        GpuHealth::Quarantined,
        GpuHealth::Dirty,
        GpuHealth::Unresponsive,
        GpuHealth::Gone,
    ];

    /// Parses the names of [`GpuHealth::name`].
    pub fn parse(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|health| health.name() == word)
    }

    pub fn name(self) -> &'static str {
        let shared = match self {
            GpuHealth::Ok => vocabulary::GpuHealth::Ok,
            GpuHealth::DrainWhenIdle => vocabulary::GpuHealth::DrainWhenIdle,
            GpuHealth::Quarantined => vocabulary::GpuHealth::Quarantined,
            GpuHealth::Dirty => vocabulary::GpuHealth::Dirty,
            GpuHealth::Unresponsive => vocabulary::GpuHealth::Unresponsive,
            GpuHealth::Gone => vocabulary::GpuHealth::Gone,
        };
        shared.name()
    }
}
