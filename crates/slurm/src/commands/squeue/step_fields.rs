//! The columns of `squeue --steps`.

use job_runtime::slurm_env::CLUSTER;

use crate::format::columns::{Field, field};
use crate::format::times::{moment, short_span};
use crate::query::steps::JobStep;

pub const DEFAULT_FORMAT: &str = "%.15i %.8j %.9P %.8u %.9M %N";

pub const FIELDS: &[Field<JobStep>] = &[
    field("ArrayJobId", ' ', "ARRAY_JOB_ID", |it| it.job.base_id().to_string()),
    field("Cluster", ' ', "CLUSTER", |_| CLUSTER.to_owned()),
    field("JobId", ' ', "JOBID", |it| it.job.raw_id().to_string()),
    field("Nodes", 'N', "NODELIST", |it: &JobStep| it.step.node_list()).whole(),
    field("NumTasks", 'A', "TASKS", |it| it.step.tasks.to_string()),
    field("Partition", 'P', "PARTITION", |it| it.job.partition()),
    field("StartTime", 'S', "START_TIME", |it: &JobStep| moment(it.step.started_unix_ms, "N/A")).whole(),
    field("StepId", 'i', "STEPID", JobStep::id),
    field("StepName", 'j', "NAME", |it| it.step.name.clone()),
    field("StepState", ' ', "STATE", |it| it.step.state().to_owned()),
    field("TimeLimit", 'l', "TIME_LIMIT", |it| {
        if it.limit_s() == 0 { "UNLIMITED".to_owned() } else { short_span(it.limit_s()) }
    }),
    field("TimeUsed", 'M', "TIME", |it: &JobStep| short_span(it.run_s())).whole(),
    field("UserName", 'u', "USER", |it| it.job.job.user.clone()),
];
