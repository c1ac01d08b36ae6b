//! The jobs and steps of `squeue --json` and `scontrol --json show`.

use job_runtime::slurm_env::{CLUSTER, hostlist};
use proto::v1;
use serde_json::{Value, json};

use crate::format::json::{Record, empty_list, limit, number, optional, seconds, unset};
use crate::query::job_view::{NOBODY, SlurmJob, gres_of_part};
use crate::query::nodes::GpuTypes;
use crate::query::resources::Resources;
use crate::query::states::State;
use crate::query::steps::JobStep;

const EMPTY_TEXTS: &str = "admin_comment allocating_node batch_features burst_buffer burst_buffer_state \
    cluster_features container_id cpus_per_tres cron extra failed_node federation_origin federation_siblings_active \
    federation_siblings_viable het_job_id_set mcs_label memory_per_tres network prefer scheduled_nodes selinux_context \
    system_comment tres_bind tres_freq tres_per_socket tres_per_task wckey";
const ZEROS: &str = "association_id core_spec last_sched_evaluation maximum_switch_wait_time \
    pre_sus_time preempt_time preemptable_time resize_time sockets_per_board suspend_time thread_spec";
const UNSET_NUMBERS: &str = "cores_per_socket cpu_frequency_governor cpu_frequency_maximum cpu_frequency_minimum \
    memory_per_cpu sockets_per_node tasks_per_board tasks_per_core tasks_per_socket tasks_per_tres threads_per_core";
const ZERO_NUMBERS: &str = "delay_boot het_job_id het_job_offset max_cpus max_nodes minimum_tmp_disk_per_node \
    time_minimum";
const EMPTY_LISTS: &str = "flags job_size_str power/flags profile show_flags";

pub fn job(seen: &SlurmJob, gpu_types: &GpuTypes) -> Record {
    let mut record = Record::default();
    record
        .fill(EMPTY_TEXTS, "")
        .fill(ZEROS, 0)
        .fill(UNSET_NUMBERS, unset())
        .fill(ZERO_NUMBERS, number(0))
        .fill(EMPTY_LISTS, empty_list())
        .fill("contiguous oversubscribe reboot", false);
    add_identity(&mut record, seen);
    add_progress(&mut record, seen);
    add_resources(&mut record, seen, gpu_types);
    add_command(&mut record, seen);
    record
}

fn add_identity(record: &mut Record, seen: &SlurmJob) {
    let (user, array) = (seen.local_user(), seen.spec.array.as_ref());
    record
        .set("job_id", seen.job.id)
        .set("name", seen.spec.name.as_str())
        .set("comment", seen.comment())
        .set("cluster", CLUSTER)
        .set("partition", seen.partition())
        .set("account", seen.account())
        .set("qos", seen.qos())
        .set("user_name", seen.job.user.as_str())
        .set("user_id", user.as_ref().map_or(NOBODY, |user| user.uid.as_raw()))
        .set("group_id", user.as_ref().map_or(NOBODY, |user| user.gid.as_raw()))
        .set("group_name", seen.group_name().unwrap_or_default())
        .set("array_job_id", number(seen.array_id().unwrap_or(0)))
        .set("array_task_id", optional(seen.task_index()))
        .set("array_task_string", seen.unstarted_indexes())
        .set("array_max_tasks", number(array.map_or(0, |array| array.throttle)));
}

fn add_progress(record: &mut Record, seen: &SlurmJob) {
    // Programs that validate the state do not know CONFIGURING, which in Slurm means that nodes are booting.
    let state = if seen.state() == State::Configuring { State::Running } else { seen.state() };
    let wait_status = |v1::Exit { code, signal }| (i64::from(code) << 8) | i64::from(signal);
    record
        .set("job_state", state.name())
        .set("state_reason", seen.reason())
        .set("state_description", seen.reason_details())
        .set("hold", seen.is_held())
        .set("dependency", seen.dependency())
        .set("priority", number(seen.spec.priority))
        .set("nice", seen.spec.nice)
        .set("requeue", !seen.spec.no_requeue)
        .set("restart_cnt", seen.restarts())
        .set("exit_code", number(wait_status(seen.exit())))
        .set("derived_exit_code", optional(seen.derived_exit().map(wait_status)))
        .set("submit_time", seconds(seen.job.submitted_unix_ms))
        .fill("accrue_time eligible_time", seconds(seen.eligible_ms()))
        .set("start_time", seconds(seen.starts_ms()))
        .set("end_time", seconds(seen.ends_ms()))
        .set("deadline", seconds(seen.spec.deadline_unix_ms))
        .set("time_limit", limit(seen.spec.limit_ms));
}

fn add_resources(record: &mut Record, seen: &SlurmJob, gpu_types: &GpuTypes) {
    let nodes = seen.node_count();
    let gres = |part: &v1::PlacedPart| gres_of_part(part, part.gpu_uuids.first().and_then(|uuid| gpu_types.get(uuid)));
    let with_gpus = seen.job.parts.iter().filter(|part| !part.gpu_slots.is_empty());
    record
        .set("nodes", seen.node_list())
        .set("batch_host", seen.nodes().first().copied().unwrap_or_default())
        .set("required_nodes", hostlist(seen.shape.nodelist.iter().map(String::as_str)))
        .set("excluded_nodes", hostlist(seen.shape.exclude.iter().map(String::as_str)))
        .set("features", seen.shape.constraint.as_str())
        .set("licenses", seen.licenses())
        .set("resv_name", seen.spec.reservation.as_str())
        .set("node_count", number(nodes))
        .set("cpus", number(seen.cpus()))
        .set("billable_tres", number(f64::from(seen.cpus())))
        .set("minimum_cpus_per_node", number(Resources::requested(seen).cpus_per_node()))
        .set("tasks", number(seen.ntasks()))
        .set("tasks_per_node", number(seen.tasks_per_node()))
        .set("cpus_per_task", number(seen.cpus_of_task()))
        .set("memory_per_node", optional(Some(seen.node_mem_mib()).filter(|mib| *mib > 0)))
        .set("tres_per_node", seen.gres_of_node())
        .set("tres_per_job", seen.gres_of_job())
        .set("tres_req_str", seen.requested_tres())
        .set("tres_alloc_str", seen.allocated_tres())
        .set("minimum_switches", seen.switches())
        .set("exclusive", Vec::from_iter(seen.shape.whole_nodes.then_some("true")))
        .set("shared", Vec::from_iter(seen.shape.whole_nodes.then_some("none")))
        .set("gres_detail", with_gpus.map(gres).collect::<Vec<_>>())
        .set("job_resources", allocation(seen));
}

fn allocation(seen: &SlurmJob) -> Value {
    if seen.job.parts.is_empty() {
        return json!({});
    }
    let node = |part: &v1::PlacedPart| {
        json!({
            "nodename": part.node,
            "cpus_used": part.cores,
            "memory_allocated": part.mem_mib,
            "memory_used": 0,
            "sockets": {},
        })
    };
    json!({
        "nodes": seen.node_list(),
        "allocated_cores": seen.cpus(),
        "allocated_cpus": seen.cpus(),
        "allocated_hosts": seen.node_count(),
        "allocated_nodes": seen.job.parts.iter().map(node).collect::<Vec<_>>(),
    })
}

fn add_command(record: &mut Record, seen: &SlurmJob) {
    let attached = seen.body.as_ref().and_then(|body| body.attached.as_ref());
    record
        .set("batch_flag", true)
        .set("command", seen.command())
        .set("container", seen.spec.image.as_str())
        .set("current_working_directory", seen.work_dir())
        .set("standard_input", "/dev/null")
        .set("standard_output", seen.output(false))
        .set("standard_error", seen.output(true))
        .set("mail_type", attached.map(|attached| attached.mail_types.clone()).unwrap_or_default())
        .set("mail_user", attached.map_or("", |attached| attached.mail_user.as_str()));
}

pub fn step(seen: &JobStep) -> Record {
    let JobStep { job, step } = seen;
    let mut record = Record::default();
    record
        .fill("container container_id network reserved_ports srun/host submit_line task/distribution", "")
        .fill("tres/allocation tres/binding tres/frequency tres/per/cpu tres/per/memory", "")
        .fill("tres/per/node tres/per/socket tres/per/step tres/per/task", "")
        .fill("cpu/frequency/governor cpu/frequency/max cpu/frequency/min", unset())
        .set("srun/pid", 0)
        .set("number_cpus", step.cores)
        .set("id", json!({ "job_id": job.job.id, "step_id": step.number.to_string() }))
        .set("array/job_id", job.array_id().unwrap_or(0))
        .set("array/task_id", job.task_index().unwrap_or(0))
        .set("cluster", CLUSTER)
        .set("name", step.name.as_str())
        .set("nodes", step.node_list())
        .set("number_tasks", step.tasks)
        .set("partition", job.partition())
        .set("state", step.state())
        .set("time/limit", limit(step.limit_ms))
        .set("time/running", seen.run_s())
        .set("time/start", seconds(step.started_unix_ms))
        .set("user", job.job.user.as_str());
    record
}
