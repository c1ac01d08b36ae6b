//! The columns of `squeue`.

use job_runtime::slurm_env::{CLUSTER, hostlist};

use crate::format::columns::{Field, field};
use crate::format::times::{moment, short_span};
use crate::query::job_view::{NULL, SlurmJob, exit_code, or};
use crate::query::resources::Resources;
use crate::query::states::State;

const NONE: &str = "N/A";
/// The columns that need the body of a job.
pub const OF_BODY: [&str; 5] = ["Command", "Container", "STDERR", "STDOUT", "WorkDir"];

/// The value of a field that Ares lacks.
fn none(_: &SlurmJob) -> String {
    NONE.to_owned()
}

fn null(_: &SlurmJob) -> String {
    NULL.to_owned()
}

fn zero(_: &SlurmJob) -> String {
    "0".to_owned()
}

fn reason_list(seen: &SlurmJob) -> String {
    match seen.state() {
        State::Completed | State::Cancelled | State::NodeFail => seen.node_list(),
        state if state == State::Pending || state.has_ended() => format!("({})", seen.full_reason()),
        _ => seen.node_list(),
    }
}

fn limit(seen: &SlurmJob) -> String {
    if seen.limit_s() == 0 { "UNLIMITED".to_owned() } else { short_span(seen.limit_s()) }
}

fn used(seen: &SlurmJob) -> String {
    short_span(seen.run_s())
}

fn left(seen: &SlurmJob) -> String {
    if seen.limit_s() == 0 { "UNLIMITED".to_owned() } else { short_span(seen.limit_s() - seen.run_s()) }
}

fn oversubscribe(seen: &SlurmJob) -> String {
    if seen.shape.whole_nodes { "NO" } else { "OK" }.to_owned()
}

pub const FIELDS: &[Field<SlurmJob>] = &[
    field("Account", 'a', "ACCOUNT", SlurmJob::account),
    field("AccrueTime", ' ', "ACCRUE_TIME", |seen| moment(seen.eligible_ms(), NONE)),
    field("admin_comment", ' ', "ADMIN_COMMENT", null),
    field("AllocNodes", ' ', "ALLOC_NODES", none),
    field("AllocSID", ' ', "ALLOC_SID", zero),
    field("ArrayJobID", 'F', "ARRAY_JOB_ID", |seen| seen.base_id().to_string()),
    field("ArrayTaskID", 'K', "ARRAY_TASK_ID", |seen| or(&seen.indexes(), NONE)),
    field("AssocID", ' ', "ASSOC_ID", zero),
    field("BatchFlag", ' ', "BATCH_FLAG", |_| "1".to_owned()),
    field("BatchHost", 'B', "EXEC_HOST", |seen| seen.nodes().first().copied().unwrap_or("n/a").to_owned()),
    field("BoardsPerNode", ' ', "BOARDS_PER_NODE", none),
    field("BurstBuffer", ' ', "BURST_BUFFER", null),
    field("BurstBufferState", ' ', "BURST_BUFFER_STATE", null),
    field("Cluster", ' ', "CLUSTER", |_| CLUSTER.to_owned()),
    field("ClusterFeature", ' ', "CLUSTER_FEATURES", null),
    field("Command", 'o', "COMMAND", SlurmJob::command),
    field("Comment", 'k', "COMMENT", |seen| or(&seen.comment(), NULL)),
    field("Container", ' ', "CONTAINER", |seen| or(&seen.spec.image, NULL)),
    field("ContainerID", ' ', "CONTAINERID", null),
    field("Contiguous", 'O', "CONTIGUOUS", zero),
    field("Cores", 'I', "CORES_PER_SOCKET", |_| "*".to_owned()),
    field("CoreSpec", 'X', "CORE_SPEC", none),
    field("cpus-per-task", ' ', "CPUS_PER_TASK", |seen| seen.cpus_of_task().to_string()),
    field("cpus-per-tres", ' ', "CPUS_PER_TRES", none),
    field("Deadline", ' ', "DEADLINE", |seen| moment(seen.spec.deadline_unix_ms, NONE)),
    field("DelayBoot", ' ', "DELAY_BOOT", |_| "0:00".to_owned()),
    field("Dependency", 'E', "DEPENDENCY", |seen| or(&seen.dependency(), NULL)),
    field("DerivedEC", ' ', "DERIVED_EC", |seen| seen.derived_exit().map_or_else(|| none(seen), exit_code)),
    field("EligibleTime", ' ', "ELIGIBLE_TIME", |seen| moment(seen.eligible_ms(), NONE)),
    field("EndTime", 'e', "END_TIME", |seen| moment(seen.ends_ms(), NONE)),
    field("exit_code", ' ', "EXIT_CODE", SlurmJob::exit_code),
    field("Feature", 'f', "FEATURES", |seen| or(&seen.shape.constraint, NULL)),
    field("Gres", 'b', "TRES_PER_NODE", |seen| or(&seen.gres_of_node(), NONE)),
    field("GroupID", 'G', "GROUP", |seen| seen.local_user().map_or_else(|| none(seen), |user| user.gid.to_string())),
    field("GroupName", 'g', "GROUP", |seen| seen.group_name().unwrap_or_else(|| none(seen))),
    field("HetJobID", ' ', "HET_JOB_ID", none),
    field("HetJobIDSet", ' ', "HET_JOB_ID_SET", none),
    field("HetJobOffset", ' ', "HET_JOB_OFFSET", none),
    field("JobArrayID", 'i', "JOBID", SlurmJob::id),
    field("JobID", 'A', "JOBID", |seen| seen.job.id.to_string()),
    field("LastSchedEval", ' ', "LAST_SCHED_EVAL", none),
    field("Licenses", 'W', "LICENSES", |seen| or(&seen.licenses(), NULL)),
    field("MaxCPUs", ' ', "MAX_CPUS", |seen| seen.cpus().to_string()),
    field("MaxNodes", ' ', "MAX_NODES", |seen| seen.node_count().to_string()),
    field("mem-per-tres", ' ', "MEM_PER_TRES", none),
    field("MCSLabel", ' ', "MCSLABEL", none),
    field("MinCpus", 'c', "MIN_CPUS", |seen| Resources::requested(seen).cpus_per_node().to_string()),
    field("MinMemory", 'm', "MIN_MEMORY", |seen| seen.unit.size(seen.node_mem_mib())),
    field("MinTime", ' ', "TIME_MIN", |_| "0:00".to_owned()),
    field("MinTmpDisk", 'd', "MIN_TMP_DISK", zero),
    field("Name", 'j', "NAME", |seen| seen.spec.name.clone()),
    field("Network", ' ', "NETWORK", null),
    field("Nice", 'y', "NICE", |seen| seen.spec.nice.to_string()),
    field("NodeList", 'N', "NODELIST", SlurmJob::node_list).whole(),
    field("NTPerCore", ' ', "NTASKS_PER_CORE", none),
    field("NTPerNode", ' ', "NTASKS_PER_NODE", |seen| seen.tasks_per_node().to_string()),
    field("NTPerSocket", ' ', "NTASKS_PER_SOCKET", none),
    field("NTPerBoard", ' ', "NTASKS_PER_BOARD", none),
    field("NumCPUs", 'C', "CPUS", |seen| seen.cpus().to_string()),
    field("NumNodes", 'D', "NODES", |seen| seen.node_count().to_string()),
    field("NumTasks", ' ', "TASKS", |seen| seen.ntasks().to_string()),
    field("Origin", ' ', "ORIGIN", |_| "NA".to_owned()),
    field("OverSubscribe", 'h', "OVER_SUBSCRIBE", oversubscribe),
    field("Partition", 'P', "PARTITION", SlurmJob::partition),
    field("PendingTime", ' ', "PENDING_TIME", |seen| seen.waited_s(seen.job.submitted_unix_ms).to_string()),
    field("PreemptTime", ' ', "PREEMPT_TIME", none),
    field("Priority", 'p', "PRIORITY", |seen| seen.spec.priority.to_string()),
    field("PriorityLong", 'Q', "PRIORITY", |seen| seen.spec.priority.to_string()),
    field("Profile", ' ', "PROFILE", |_| "NotSet".to_owned()),
    field("QOS", 'q', "QOS", SlurmJob::qos),
    field("Reason", 'r', "REASON", |seen| seen.full_reason()),
    field("ReasonList", 'R', "NODELIST(REASON)", reason_list).whole(),
    field("Reboot", ' ', "REBOOT", zero),
    field("ReqNodes", 'n', "REQ_NODES", |seen| hostlist(seen.shape.nodelist.iter().map(String::as_str))),
    field("ExcNodes", 'x', "EXC_NODES", |seen| hostlist(seen.shape.exclude.iter().map(String::as_str))),
    field("ReqSwitch", ' ', "REQ_SWITCH", |seen| seen.switches().to_string()),
    field("Requeue", ' ', "REQUEUE", |seen| u8::from(!seen.spec.no_requeue).to_string()),
    field("Reservation", 'v', "RESERVATION", |seen| or(&seen.spec.reservation, NULL)),
    field("ResizeTime", ' ', "RESIZE_TIME", none),
    field("RestartCnt", ' ', "RESTART_COUNT", |seen| seen.restarts().to_string()),
    field("SchedNodes", 'Y', "SCHEDNODES", null),
    field("SCT", 'z', "S:C:T", |_| "*:*:*".to_owned()),
    field("Shared", ' ', "OVER_SUBSCRIBE", oversubscribe),
    field("Sockets", 'H', "SOCKETS_PER_NODE", |_| "*".to_owned()),
    field("SPerBoard", ' ', "SOCKETS_PER_BOARD", zero),
    field("StartTime", 'S', "START_TIME", |seen| moment(seen.starts_ms(), NONE)),
    field("State", 'T', "STATE", |seen| seen.state().name().to_owned()),
    field("StateCompact", 't', "ST", |seen| seen.state().short().to_owned()),
    field("STDERR", ' ', "STDERR", |seen| seen.output(true)),
    field("STDIN", ' ', "STDIN", |_| "/dev/null".to_owned()),
    field("STDOUT", ' ', "STDOUT", |seen| seen.output(false)),
    field("SubmitTime", 'V', "SUBMIT_TIME", |seen| moment(seen.job.submitted_unix_ms, NONE)),
    field("system_comment", ' ', "SYSTEM_COMMENT", null),
    field("Threads", 'J', "THREADS_PER_CORE", |_| "*".to_owned()),
    field("TimeLeft", 'L', "TIME_LEFT", left).whole(),
    field("TimeLimit", 'l', "TIME_LIMIT", limit).whole(),
    field("TimeUsed", 'M', "TIME", used).whole(),
    field("tres", ' ', "TRES_ALLOC", SlurmJob::tres),
    field("tres-alloc", ' ', "TRES_ALLOC", SlurmJob::tres),
    field("tres-bind", ' ', "TRES_BIND", none),
    field("tres-freq", ' ', "TRES_FREQ", none),
    field("tres-per-job", ' ', "TRES_PER_JOB", |seen| or(&seen.gres_of_job(), NONE)),
    field("tres-per-node", ' ', "TRES_PER_NODE", |seen| or(&seen.gres_of_node(), NONE)),
    field("tres-per-socket", ' ', "TRES_PER_SOCKET", none),
    field("tres-per-task", ' ', "TRES_PER_TASK", none),
    field("UserID", 'U', "UID", |seen| seen.local_user().map_or_else(|| none(seen), |user| user.uid.to_string())),
    field("UserName", 'u', "USER", |seen| seen.job.user.clone()),
    field("Wait4Switch", ' ', "WAIT4SWITCH", |_| "0:00".to_owned()),
    field("WCKey", 'w', "WCKEY", null),
    field("WorkDir", 'Z', "WORK_DIR", SlurmJob::work_dir),
];
