//! A job.

mod array;
mod attempt;
mod efficiency;
mod note;
mod outcome;
mod retention;
mod run_time;

use std::collections::HashMap;

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use vocabulary::JobState;

use super::federation::{Loan, price};
use super::format::{Timestamp, gpu_share, non_empty, non_zero, token};

pub use array::*;
pub use attempt::*;
pub use efficiency::*;
use note::JobNote;
pub use note::describe_hold;
pub use outcome::*;
pub use retention::*;
pub use run_time::*;

/// A job, as in `ares show JOB -o json` but without the location of its output.
#[derive(Serialize, JsonSchema)]
pub struct Job {
    /// The job's ID, which is never reused.
    pub id: u64,
    /// The given name, or the name of the file that the job runs.
    pub name: String,
    /// For an array, its progress; for a task, its array and index.
    pub array: Option<Array>,
    /// The user that submitted it.
    pub user: String,
    /// The tenant that is charged.
    pub tenant: String,
    /// Always default: there is one queue.
    pub queue: String,
    /// Higher numbers go first.
    pub priority: i32,
    /// Among jobs of equal priority, lower numbers go first.
    pub nice: i32,
    /// It fails instead of restarting after a preemption, a lost node or a GPU fault.
    pub no_requeue: bool,
    /// The priority class; null if the priority is only a number.
    pub priority_class: Option<String>,
    /// SUCCEEDED and the states listed after it are final.
    #[schemars(extend("enum" = JobState::names(JobState::ALL)))]
    pub state: String,
    /// The attempt's verdict while its processes are stopping, such as CANCELLED.
    pub ending: Option<String>,
    /// Why the job is waiting.
    pub reason: Option<String>,
    /// The reason as a stable code.
    pub reason_code: Option<String>,
    /// Its holds, cancels and latest requeue that have a reason, and operators' holds; oldest first.
    pub notes: Vec<JobNote>,
    /// The operator who put it at the top of the queue.
    pub top_by: Option<String>,
    /// The site's named rules that match it, until it ends.
    pub rules: Vec<String>,
    /// The values that its user left open. They are recorded only at a site with named rules.
    pub defaults: Vec<super::GivenDefault>,
    /// What its running attempt counts as, if its cores or memory block further GPUs.
    pub charged_gpus: Option<f64>,
    /// The warning that its GPUs are idle.
    pub idle_warning: Option<String>,
    /// A waiting job's latest start, assuming that other jobs keep to their time limits; null if unknown.
    pub latest_start: Option<Timestamp>,
    /// The latest attempt's number, starting at 1; 0 before the first.
    pub attempt: u32,
    /// The running attempt's fencing token, as a decimal string.
    pub token: Option<String>,
    /// Maximum retries after the job's own failures.
    pub retries: Option<u32>,
    /// Retries used so far.
    pub retries_used: u32,
    /// Attempts that were preempted for another job.
    pub made_room: u32,
    /// The newest checkpoint that an attempt recorded.
    pub checkpoint: Option<Checkpoint>,
    /// The managed checkpoints that are kept, newest first.
    pub checkpoint_snapshots: Vec<CheckpointSnapshot>,
    /// Failed saves, missing copies and fallbacks to an older checkpoint.
    pub checkpoint_warnings: Vec<String>,
    /// The removals of its files.
    pub removals: Vec<Removal>,
    /// When the files in its own directory are deleted; null until it has ended.
    pub files_kept_until: Option<Timestamp>,
    /// An unfinished job or a service reads those files, which keeps them beyond that date.
    pub files_have_reader: bool,
    /// Time limit per attempt; 0 means no limit.
    pub limit_ms: u64,
    /// How long an attempt keeps running without reaching the replicas.
    pub lease_ttl_ms: u64,
    /// Time between SIGTERM and SIGKILL.
    pub kill_grace_ms: u64,
    /// Longest time without output or a checkpoint; null is the site's default, and 100 years is off.
    pub stall_timeout_ms: Option<u64>,
    /// Run time before which the stall timeout ends no attempt; null is the site's default.
    pub stall_startup_ms: Option<u64>,
    /// Only lines that match this regular expression reset the stall timeout.
    pub stall_pattern: Option<String>,
    /// Changes of this file reset the stall timeout.
    pub stall_file: Option<String>,
    /// Its last output or checkpoint, while it is flagged as stalled.
    pub stalled_since: Option<Timestamp>,
    /// The HTTP path of its readiness probe.
    pub ready: Option<String>,
    /// The server of the live attempt, once it has a port.
    pub server: Option<JobServer>,
    /// Signal that asks a preempted attempt to save its work; null means SIGTERM.
    pub checkpoint_signal: Option<u32>,
    /// The job may run in any of these.
    pub partitions: Vec<String>,
    /// Of several partitions, the one that it runs or ran in. A gang may span more than one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub partitions_in_use: Vec<String>,
    /// What each node and GPU did in the newest attempt that has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub efficiency: Option<Efficiency>,
    /// It was accepted whether or not the present nodes can run it.
    pub wait_for_nodes: bool,
    /// The reservation that the job runs in.
    pub reservation: Option<String>,
    /// Earliest start time.
    pub begin: Option<Timestamp>,
    /// The job is cancelled if it cannot finish by this time.
    pub deadline: Option<Timestamp>,
    /// The job's dependencies.
    pub after: Vec<Dependency>,
    /// The job that this one is a resubmission of.
    pub again_of: Option<u64>,
    /// Other devices per node, and cluster-wide licenses.
    pub devices: HashMap<String, u32>,
    /// Labels, which listings can filter by.
    pub labels: HashMap<String, String>,
    /// The program and its arguments.
    pub command: Option<Vec<String>>,
    /// The submission's request ID.
    pub request_id: Option<String>,
    /// When the cluster accepted it.
    pub submitted: Timestamp,
    /// When it ended; null until then.
    pub ended: Option<Timestamp>,
    /// The running attempt's nodes; empty if none is running.
    pub placement: Vec<Part>,
    /// Why these GPUs were chosen, one line per node.
    pub placement_why: Vec<String>,
    /// How it ended; null until then.
    pub result: Option<JobResult>,
    /// The last 20 finished attempts, oldest first.
    pub attempts: Vec<Attempt>,
    /// The revision of its submission.
    pub create_revision: u64,
    /// The revision of its newest change.
    pub mod_revision: u64,
    /// Requested nodes; null lets the scheduler choose.
    pub nodes: Option<u32>,
    /// Ranks per node.
    pub ranks_per_node: u32,
    /// GPUs per rank. If nodes is null, the job's total is this times ranks_per_node.
    pub gpus_per_rank: u32,
    /// For a GPU range, the limit up to which gpus_per_rank is doubled.
    pub most_gpus_per_rank: Option<u32>,
    /// The share of one GPU that it requests, such as 0.25; gpus_per_rank is then 1.
    pub gpu_share: Option<f64>,
    /// The same for a share by memory.
    pub gpu_mem_mib: Option<u64>,
    /// Acceptable GPU types in order of preference; empty allows any.
    pub gpu_types: Vec<String>,
    /// Minimum usable memory per GPU.
    pub min_gpu_mem_mib: Option<u64>,
    /// Whether the job's nodes may have different GPU types.
    pub mix_types: bool,
    /// Minimum bandwidth between the job's GPUs on a node.
    pub min_bandwidth_mbps: Option<u32>,
    /// Whether the job shares its nodes with no other, as after sbatch --exclusive.
    pub whole_nodes: bool,
    /// Cores per rank; null means up to its GPUs' share of the node, or 1.
    pub cores_per_rank: Option<u32>,
    /// Memory per rank; null means up to its GPUs' share of the node, or 1024.
    pub mem_mib_per_rank: Option<u64>,
    /// How close together the nodes must be, such as rack:require.
    pub topology: Option<String>,
    /// Selects nodes by label.
    pub constraint: Option<String>,
    /// Allowed nodes; empty allows any.
    pub nodelist: Vec<String>,
    /// Excluded nodes.
    pub exclude: Vec<String>,
    /// The container image.
    pub image: Option<String>,
    /// The version of the image's tag that all nodes and attempts run: its digest, or the ID of a local image.
    pub image_digest: Option<String>,
    /// Node paths mounted in the container.
    pub mounts: Vec<Mount>,
    /// Working directory in the container.
    pub workdir: Option<String>,
    /// Results of other jobs that it reads.
    pub inputs: Vec<JobInput>,
    /// The job from whose own directory it was submitted.
    pub parent: Option<ParentJob>,
    /// The directory that the job asked to keep from one attempt to the next; `.` = all results. Null if it named none.
    pub persist: Option<String>,
    /// Digest of the upload that it runs in.
    pub upload: Option<String>,
    /// Working directory within the upload; null means its root.
    pub upload_directory: Option<String>,
    /// The upload's commit, ending in -dirty if tracked files had changed.
    pub git_commit: Option<String>,
    /// Working directory; null means a new directory.
    pub directory: Option<String>,
    /// File that receives the output instead of the log.
    pub stdout: Option<String>,
    /// Separate file for stderr.
    pub stderr: Option<String>,
    /// How CUDA_VISIBLE_DEVICES identifies GPUs: uuid or index.
    pub gpu_ids: &'static str,
    /// Whether RANK, WORLD_SIZE and related variables are set.
    pub rank_variables: bool,
    /// Whether they are omitted from an attempt with a single rank.
    pub auto_rank_variables: bool,
    /// Which processes of a rank get stop and warning signals: auto, first or all.
    pub signal_scope: String,
    /// Whether the warning signal goes only to the first process of rank 0.
    pub batch_signal: bool,
    /// Whether the command runs only on the first node.
    pub once: bool,
    /// slurm if Slurm's environment variables are set.
    pub compat: Option<&'static str>,
    /// Events that send mail.
    pub mail_types: Vec<String>,
    /// Mail recipients; null means the user name.
    pub mail_user: Option<String>,
    /// Whether the job is attached to its user's terminal.
    pub terminal: bool,
    /// A signal before the time limit.
    pub warning: Option<Warning>,
    /// If details are hidden from the caller, the users who may see them.
    pub details_for: Option<String>,
    /// When its newest attempt started.
    pub started: Option<Timestamp>,
    /// How long its newest attempt ran.
    pub run_ms: Option<i64>,
    /// GPU time of all attempts; null for an array, or if unknown.
    pub gpu_ms: Option<i64>,
    /// It may run in any partner cluster.
    pub anywhere: bool,
    /// The requested clusters.
    pub clusters: Vec<String>,
    /// The requested region.
    pub region: Option<String>,
    /// Maximum price that a partner may charge per GPU hour.
    pub max_price: Option<f64>,
    /// Data sets that the job copies if a cluster lacks them.
    pub data_mib: HashMap<String, u64>,
    /// The job is taken back from a partner that is unreachable for this long.
    pub return_after_ms: Option<u64>,
    /// The partner cluster that currently has the job, and its ID there once known.
    pub lent: Option<Loan>,
    /// For a partner's job that runs here: its name there, such as munich/17.
    pub home: Option<String>,
}

/// "stalled: no output for 14m", for a job that is flagged.
pub fn stall_warning(job: &v1::Job, now_unix_ms: i64) -> Option<String> {
    let silent_ms = u64::try_from(now_unix_ms.saturating_sub(non_zero(job.stalled_since_unix_ms)?)).unwrap_or(0);
    let unit_ms = if silent_ms < 120_000 { 1_000 } else { 60_000 };
    Some(format!("stalled: no output for {}", super::spelled(silent_ms - silent_ms % unit_ms)))
}

impl Job {
    /// Has the run time only if the job has ended.
    pub fn new(job: &v1::Job) -> Self {
        Self::with_run_time(job, Ran::of_ended(job))
    }

    /// Attempts are timed by the cluster's clock, so the caller supplies the wall time of the latest one.
    pub fn with_run_time(job: &v1::Job, ran: Option<Ran>) -> Self {
        // The patterns are exhaustive, so that a new field cannot be forgotten here.
        let v1::JobSpec {
            name,
            priority,
            shape,
            limit_ms,
            lease_ttl_ms,
            kill_grace_ms,
            retry,
            labels,
            tenant,
            queue,
            body,
            image,
            hold: _,
            begin_unix_ms,
            deadline_unix_ms,
            after,
            priority_class,
            checkpoint_signal,
            reservation,
            array: _,
            nice,
            no_requeue,
            partitions: _,
            wait_for_nodes,
            stall_timeout_ms,
            stall_startup_ms,
            devices,
            abroad,
            explicit_options: _,
        } = job.spec.clone().unwrap_or_default();
        let (has_body, is_federated) = (body.is_some(), abroad.is_some());
        let v1::Shape {
            nodes,
            ranks_per_node,
            gpus_per_rank,
            gpu_types,
            cores_per_rank,
            mem_mib_per_rank,
            min_bandwidth_mbps,
            mix_types,
            topology,
            constraint,
            nodelist,
            exclude,
            most_gpus_per_rank,
            min_gpu_mem_mib,
            gpu_share_milli,
            gpu_share_mib,
            whole_nodes,
        } = shape.unwrap_or_default();
        let v1::Body {
            argv,
            env: _,
            cwd,
            cwd_inode: _,
            input: _,
            gpu_indexes,
            no_rank_variables,
            signal_scope,
            persist,
            parent,
            batch_signal,
            stall_pattern,
            stall_file,
            ready,
            auto_rank_variables,
            attached,
            mounts,
            workdir,
            container_env: _,
            upload,
            inputs,
            terminal,
            warning,
        } = body.unwrap_or_default();
        let v1::Abroad { clusters, region, max_price, data, return_after_ms } = abroad.unwrap_or_default();
        let attached = attached.unwrap_or_default();
        Self {
            id: job.id,
            name,
            array: Array::new(job),
            user: job.user.clone(),
            tenant,
            queue,
            priority,
            nice,
            no_requeue,
            priority_class: non_empty(&priority_class),
            state: job.state.clone(),
            ending: non_empty(&job.ending),
            reason: non_empty(&job.reason),
            reason_code: non_empty(&job.reason_code),
            notes: job.notes.iter().map(JobNote::new).collect(),
            top_by: non_empty(&job.top_by),
            rules: job.rules.clone(),
            defaults: job.defaults.iter().map(super::GivenDefault::new).collect(),
            charged_gpus: (job.charged_gpu_milli > 0).then(|| job.charged_gpu_milli as f64 / 1000.0),
            idle_warning: non_empty(&job.idle_warning),
            latest_start: Timestamp::optional(job.latest_start_unix_ms),
            attempt: job.attempt,
            token: token(job.token),
            retries: retry.map(|retry| retry.max),
            retries_used: job.retries_used,
            made_room: job.made_room,
            checkpoint: job.checkpoint.as_ref().map(Checkpoint::new),
            checkpoint_snapshots: job.checkpoint_snapshots.iter().map(CheckpointSnapshot::new).collect(),
            checkpoint_warnings: job.checkpoint_warnings.clone(),
            removals: job.removals.iter().map(Removal::new).collect(),
            files_kept_until: files_date(job).and_then(Timestamp::optional),
            files_have_reader: job.has_reader,
            limit_ms,
            lease_ttl_ms,
            kill_grace_ms,
            checkpoint_signal: non_zero(checkpoint_signal),
            stall_timeout_ms: non_zero(stall_timeout_ms),
            stall_startup_ms: non_zero(stall_startup_ms),
            stall_pattern: non_empty(&stall_pattern),
            stall_file: non_empty(&stall_file),
            ready: non_empty(&ready),
            server: job.server.as_ref().map(JobServer::new),
            stalled_since: Timestamp::optional(job.stalled_since_unix_ms),
            partitions_in_use: job.partitions_in_use.clone(),
            efficiency: Efficiency::of(job),
            partitions: job.spec.as_ref().map(v1::JobSpec::listed_partitions).unwrap_or_default(),
            wait_for_nodes,
            reservation: non_empty(&reservation),
            begin: Timestamp::optional(begin_unix_ms),
            deadline: Timestamp::optional(deadline_unix_ms),
            after: after.iter().map(Dependency::new).collect(),
            again_of: non_zero(job.again_of),
            devices,
            labels,
            command: has_body.then_some(argv),
            request_id: non_empty(&job.request_id),
            submitted: Timestamp::new(job.submitted_unix_ms),
            ended: Timestamp::optional(job.ended_unix_ms),
            placement: job.parts.iter().map(Part::new).collect(),
            placement_why: job.placement_why.clone(),
            result: job.result.as_ref().map(JobResult::new),
            attempts: job.attempts.iter().map(Attempt::new).collect(),
            create_revision: job.create_revision,
            mod_revision: job.mod_revision,
            nodes: non_zero(nodes),
            ranks_per_node,
            gpus_per_rank,
            most_gpus_per_rank: non_zero(most_gpus_per_rank),
            min_gpu_mem_mib: non_zero(min_gpu_mem_mib),
            gpu_share: gpu_share(gpu_share_milli),
            gpu_mem_mib: non_zero(gpu_share_mib),
            gpu_types,
            mix_types,
            min_bandwidth_mbps: non_zero(min_bandwidth_mbps),
            whole_nodes,
            cores_per_rank: non_zero(cores_per_rank),
            mem_mib_per_rank: non_zero(mem_mib_per_rank),
            topology: non_empty(&topology),
            constraint: non_empty(&constraint),
            nodelist,
            exclude,
            image: non_empty(&image),
            image_digest: non_empty(&job.image_digest),
            mounts: mounts.iter().map(Mount::new).collect(),
            workdir: non_empty(&workdir),
            inputs: inputs.into_iter().map(JobInput::new).collect(),
            parent: parent.map(|parent| ParentJob { job: parent.job_id, directory: non_empty(&parent.directory) }),
            upload_directory: upload.as_ref().and_then(|upload| non_empty(&upload.directory)),
            git_commit: upload.as_ref().and_then(|upload| non_empty(&upload.git_commit)),
            upload: upload.map(|upload| upload.digest),
            directory: non_empty(&cwd),
            stdout: non_empty(&attached.stdout),
            stderr: non_empty(&attached.stderr),
            gpu_ids: if gpu_indexes { "index" } else { "uuid" },
            rank_variables: !no_rank_variables,
            auto_rank_variables,
            persist: non_empty(&persist),
            signal_scope: if signal_scope.is_empty() { "auto".to_owned() } else { signal_scope },
            batch_signal,
            once: attached.once,
            compat: attached.slurm.then_some("slurm"),
            mail_types: attached.mail_types.clone(),
            mail_user: non_empty(&attached.mail_user),
            terminal,
            warning: warning.as_ref().filter(|warning| warning.signal > 0).map(Warning::new),
            details_for: non_empty(&job.details_for),
            started: ran.map(|ran| Timestamp::new(ran.started_unix_ms)),
            run_ms: ran.map(|ran| ran.run_ms),
            gpu_ms: if job.array.is_some() { None } else { gpu_ms(job) },
            anywhere: is_federated && clusters.is_empty() && region.is_empty(),
            clusters,
            region: non_empty(&region),
            max_price: max_price.map(price),
            data_mib: data,
            return_after_ms: non_zero(return_after_ms),
            lent: job.lent.as_ref().map(Loan::new),
            home: non_empty(&job.home),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Dependency {
    pub kind: String,
    pub job: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub delay_ms: Option<u64>,
}

impl Dependency {
    pub fn new(after: &v1::After) -> Self {
        Self { kind: after.kind.clone(), job: after.job_id, delay_ms: non_zero(after.delay_ms) }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct JobInput {
    pub job: u64,
    pub path: String,
    /// For one of several tasks of an array: its index, which names the directory that takes its files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<u32>,
    /// The files are a version from the time of the submission.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub now: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Only the task with this index gets the files, directly at the path.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub same_index: bool,
}

impl JobInput {
    fn new(input: v1::JobInput) -> Self {
        let v1::JobInput { job_id, path, task, pin, read_only, by_index, replaces: _ } = input;
        let index = task.map(|task| task.index);
        Self { job: job_id, path, index, now: pin != 0, read_only, same_index: by_index && task.is_some() }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct ParentJob {
    pub job: u64,
    /// Where the child starts, within its own directory; null means the top.
    pub directory: Option<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Mount {
    pub source: String,
    pub target: String,
    pub read_only: bool,
}

impl Mount {
    pub fn new(mount: &v1::Mount) -> Self {
        Self { source: mount.source.clone(), target: mount.target.clone(), read_only: mount.read_only }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Warning {
    pub signal: u32,
    pub before_ms: u64,
}

impl Warning {
    pub fn new(warning: &v1::Warning) -> Self {
        Self { signal: warning.signal, before_ms: warning.before_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::to_json;

    #[test]
    fn the_start_time_of_an_ended_job_is_derived_from_its_last_attempt() {
        let attempt = v1::Attempt { token: 7, started_clock_ms: 5_000, ended_clock_ms: 9_000, ..Default::default() };
        let result = v1::Result { token: 7, unix_ms: 100_000, ..Default::default() };
        let mut job = v1::Job { attempts: vec![attempt], result: Some(result), ..Default::default() };
        let ran = Some(Ran { started_unix_ms: 96_000, run_ms: 4_000 });
        assert_eq!(Ran::of_ended(&job), ran);
        // The job was cancelled while it waited for another attempt.
        job.result = Some(v1::Result { unix_ms: 120_000, ..Default::default() });
        assert_eq!(Ran::of_ended(&job), None, "its end by the cluster's clock is unknown");
        (job.ended_unix_ms, job.ended_clock_ms) = (120_000, 29_000);
        assert_eq!(Ran::of_ended(&job), ran);
    }

    #[test]
    fn gpu_time_counts_all_attempts() {
        let attempt =
            |ms: u64| v1::Attempt { started_clock_ms: 1_000, ended_clock_ms: 1_000 + ms, ..Default::default() };
        let shape = v1::Shape { nodes: 2, ranks_per_node: 1, gpus_per_rank: 4, ..Default::default() };
        let spec = v1::JobSpec { shape: Some(shape), ..Default::default() };
        let attempts = vec![attempt(5_000), attempt(1_000)];
        let mut job = v1::Job { spec: Some(spec), attempts, ..Default::default() };
        let ran = Some(Ran { started_unix_ms: 0, run_ms: 500 });
        assert_eq!(to_json(Job::with_run_time(&job, ran))["gpu_ms"], 48_000, "the last attempt has ended");
        job.token = 7;
        job.held_gpu_ms = Some(4_000);
        assert_eq!(to_json(Job::with_run_time(&job, ran))["gpu_ms"], 52_000);
        if let Some(shape) = job.spec.as_mut().and_then(|spec| spec.shape.as_mut()) {
            shape.most_gpus_per_rank = 8;
        }
        assert_eq!(gpu_ms(&job), None, "earlier attempts may have had more GPUs or fewer");
        job.attempts.clear();
        assert_eq!(gpu_ms(&job), Some(4_000));
        let array = v1::Job { array: Some(v1::ArrayProgress::default()), ..Default::default() };
        assert_eq!(to_json(Job::with_run_time(&array, None))["gpu_ms"], serde_json::Value::Null);
    }
}
