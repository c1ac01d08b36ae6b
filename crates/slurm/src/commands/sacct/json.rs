//! The jobs of `sacct --json`, each with its steps.

use client::output::humanize::signal_name;
use job_runtime::slurm_env::{CLUSTER, hostlist};
use proto::v1;
use serde_json::{Value, json};

use super::fields::Row;
use crate::format::json::{Record, empty_list, limit, number, optional, seconds, unset};
use crate::query::job_view::{SlurmJob, or};
use crate::query::resources::Resources;
use crate::query::usage::Usage;

/// `rows`: those of the job's steps, and its own, which is skipped.
pub fn job(seen: &SlurmJob, rows: &[Row]) -> Record {
    let requested = Resources::requested(seen);
    let unknown_exit = || json!({ "status": "PENDING", "return_code": 0 });
    let mut record = Record::default();
    record
        .fill("block comment/administrator comment/system extra failed_node mcs/label script used_gres", "")
        .fill("association/partition submit_line wckey/wckey", "")
        .fill("flags wckey/flags", empty_list())
        .fill("het/job_id reservation/id", 0)
        .fill("het/job_offset required/memory_per_cpu", unset())
        .set("job_id", seen.job.id)
        .set("name", seen.spec.name.as_str())
        .set("comment/job", seen.comment())
        .fill("cluster association/cluster", CLUSTER)
        .fill("account association/account", seen.account())
        .fill("user association/user", seen.job.user.as_str())
        .set("group", seen.group_name().unwrap_or_default())
        .set("partition", seen.partition())
        .set("qos", seen.qos())
        .set("priority", number(seen.spec.priority))
        .set("array/job_id", seen.array_id().unwrap_or(0))
        .set("array/task_id", optional(seen.task_index()))
        .set("array/task", seen.unstarted_indexes())
        .set("array/limits/max/running/tasks", seen.spec.array.as_ref().map_or(0, |array| array.throttle))
        .set("state/current", seen.recorded().name())
        .set("state/reason", seen.reason())
        .set("hold", seen.is_held())
        .set("exit_code", exit_code(seen.exit()))
        .set("derived_exit_code", seen.derived_exit().map_or_else(unknown_exit, exit_code))
        .set("kill_request_user", seen.job.result.as_ref().map_or("", |result| result.cancelled_by.as_str()))
        .set("nodes", or(&seen.node_list(), "None assigned"))
        .set("allocation_nodes", seen.nodes().len())
        .set("constraints", seen.shape.constraint.as_str())
        .set("licenses", seen.licenses())
        .set("reservation/name", seen.spec.reservation.as_str())
        .set("required/CPUs", requested.cpus)
        .set("required/memory", seen.node_mem_mib())
        .set("required/memory_per_node", number(seen.node_mem_mib()))
        .set("tres/requested", resources(requested))
        .set("tres/allocated", Resources::allocated(seen).map(resources).unwrap_or_default())
        .set("container", seen.spec.image.as_str())
        .set("working_directory", seen.work_dir())
        .set("time/submission", seconds(seen.job.submitted_unix_ms))
        .set("time/eligible", seconds(seen.eligible_ms()))
        .set("time/limit", limit(seen.spec.limit_ms))
        .set("steps", rows.iter().filter_map(|row| step(seen, row)).collect::<Vec<_>>());
    add_times(&mut record, [seen.started_ms(), seen.recorded_end_ms()], seen.run_s(), Usage::of_job(seen).as_ref());
    record
}

/// `None` for the row of the job itself.
fn step(seen: &SlurmJob, row: &Row) -> Option<Record> {
    let (id, srun_step) = (row.step_id()?, row.srun_step());
    let nodes = match srun_step {
        Some(step) => step.nodes.iter().map(String::as_str).collect(),
        None => seen.nodes(),
    };
    let usage = row.usage.as_ref();
    let memory = |mib: u64| (mib > 0).then(|| tres("mem", "", 2, mib.saturating_mul(1 << 20)));
    let highest = usage.and_then(|usage| {
        let mut tres = memory(usage.max_mem_mib)?;
        tres["node"] = usage.max_mem_node.clone().unwrap_or_default().into();
        tres["task"] = usage.max_mem_task.unwrap_or(0).into();
        Some(tres)
    });
    let mut record = Record::default();
    record
        .fill("kill_request_user pid task/distribution", "")
        .fill("CPU/requested_frequency/max CPU/requested_frequency/min statistics/energy/consumed", unset())
        .fill("CPU/governor tres/requested/min tres/consumed/max tres/consumed/min", empty_list())
        .fill("tres/consumed/average tres/consumed/total", empty_list())
        .set("statistics/CPU/actual_frequency", 0)
        .set("step/id", json!({ "job_id": seen.job.id, "step_id": id }))
        .set("step/name", row.name())
        .set("state", row.state())
        .set("exit_code", exit_code(row.exit()))
        .set("nodes/count", nodes.len())
        .set("nodes/range", hostlist(nodes.iter().copied()))
        .set("nodes/list", nodes.clone())
        .set("tasks/count", row.task_count())
        .set("tres/allocated", row.allocated().map(resources).unwrap_or_default())
        // The schema calls the values of TRESUsageIn "requested".
        .set("tres/requested/max", Vec::from_iter(highest))
        .set("tres/requested/average", Vec::from_iter(usage.and_then(|usage| memory(usage.mean().mem_mib))))
        .set("tres/requested/total", Vec::from_iter(usage.and_then(|usage| memory(usage.total().mem_mib))));
    add_times(&mut record, [row.started_ms(), row.ended_ms()], row.run_s(), usage);
    Some(record)
}

fn add_times(record: &mut Record, [started_ms, ended_ms]: [i64; 2], run_s: i64, usage: Option<&Usage>) {
    record
        .set("time/start", seconds(started_ms))
        .set("time/end", seconds(ended_ms))
        .set("time/elapsed", run_s)
        .set("time/suspended", 0);
    let cpu_ms = usage.map_or([0; 3], |usage| [usage.cpu_ms(), usage.user_cpu_ms, usage.system_cpu_ms]);
    for (kind, ms) in ["total", "user", "system"].into_iter().zip(cpu_ms) {
        record.set(&format!("time/{kind}/seconds"), ms / 1_000);
        record.set(&format!("time/{kind}/microseconds"), ms % 1_000 * 1_000);
    }
}

fn exit_code(exit: v1::Exit) -> Value {
    match exit {
        v1::Exit { code: 0, signal: 0 } => json!({ "status": "SUCCESS", "return_code": 0 }),
        v1::Exit { code, signal: 0 } => json!({ "status": "ERROR", "return_code": code }),
        v1::Exit { signal, .. } => {
            let signal = json!({ "signal_id": signal, "name": signal_name(signal).unwrap_or_default() });
            json!({ "status": "SIGNALED", "return_code": -127, "signal": signal })
        }
    }
}

/// The IDs are fixed in Slurm, up to the first generic resource.
fn resources(Resources { cpus, mem_mib, nodes, gres, gres_count }: Resources) -> Vec<Value> {
    let all = [
        ("cpu", "", 1, cpus.into()),
        ("mem", "", 2, mem_mib),
        ("node", "", 4, nodes.into()),
        ("billing", "", 5, cpus.into()),
        ("gres", gres, if gres == "gpu" { 1_001 } else { 1_002 }, gres_count.into()),
    ];
    all.into_iter()
        .filter(|(.., count)| *count > 0)
        .map(|(kind, name, id, count)| tres(kind, name, id, count))
        .collect()
}

fn tres(kind: &str, name: &str, id: u32, count: u64) -> Value {
    json!({ "type": kind, "name": name, "id": id, "count": count })
}
