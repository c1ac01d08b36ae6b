//! What a user asks for when submitting a job. `apply::jobs::update` says what can change afterwards.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::nodes::selector::Selector;
use super::nodes::topology::Topology;
use super::{Array, Attachments, Counts, FederationPolicy, Upload};
use crate::encoding::extension::Extension;
use crate::id::{GpuTypeId, JobId, Revision};

/// The small part of a submission, which `apply` and the planner read. The rest is in `Body`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// Free text, 1 to 128 bytes.
    pub name: Box<str>,
    /// Higher goes first; jobs of the same priority go in order of submission.
    pub priority: i32,
    pub shape: Shape,
    /// Longest run time of one attempt in ms, from the start of its ranks; 0 = no limit.
    pub limit_ms: u64,
    /// How long an attempt goes on after its agent's last acknowledged heartbeat, in ms.
    pub lease_ttl_ms: u64,
    /// Time from SIGTERM to SIGKILL in ms, at cancel, time limit and lease end; at most a quarter of the lease.
    pub kill_grace_ms: u64,
    pub retry: Retry,
    pub labels: BTreeMap<String, String>,
    /// Fields that few jobs need.
    pub terms: Option<Box<JobOptions>>,
}

/// Rarely used fields, kept apart so that a plain waiting job stays small in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOptions {
    /// The job does not start before this wall time; 0 = at once.
    pub begin_wall_ms: i64,
    /// The job ends by this wall time, or is cancelled instead of started; 0 = none.
    pub deadline_wall_ms: i64,
    /// The job starts after these jobs have ended, or started; at most 64.
    pub after: Vec<After>,
    /// The job's priority class; empty = none.
    pub class: String,
    /// The signal that tells a preempted attempt to save its work; 0 = SIGTERM.
    pub checkpoint_signal: u8,
    /// The job runs only on the nodes of this reservation, during its window; empty = on nodes that are not
    /// reserved.
    pub reservation: String,
    /// The tasks that the job stands for, if it is an array.
    pub array: Option<Array>,
    /// For an open shape: if there is room, an attempt gets the shape's GPUs doubled up to this many times.
    pub doublings: u8,
    /// Order among jobs of the same priority: lower goes first, at most `MAX_NICE` away from 0.
    #[serde(with = "Extension::<1>")]
    pub nice: i16,
    /// Licenses of the cluster that each attempt holds.
    #[serde(with = "Extension::<54>")]
    pub licenses: Counts,
    /// The job that this one reruns, fully or in part; 0 = none.
    #[serde(with = "Extension::<71>")]
    pub again_of: JobId,
    /// The clusters that the job may run in; `None` = only its own.
    #[serde(with = "Extension::<94>")]
    pub abroad: Option<Box<FederationPolicy>>,
    /// The job fails instead of restarting after a preemption, a lost node or a GPU fault.
    #[serde(with = "Extension::<111>")]
    pub no_requeue: bool,
    #[serde(with = "Extension::<135>")]
    pub stall: StallLimits,
    /// The job may run in any of these. Empty in a submission = the default; in a job, the implicit `main`.
    #[serde(with = "Extension::<263>")]
    pub partitions: Vec<String>,
    /// The leader accepts the job and its updates even if no present nodes could run it.
    #[serde(with = "Extension::<265>")]
    pub wait_for_nodes: bool,
    /// Its user has asked for no time limit, so it gets only a maximum and no default.
    #[serde(with = "Extension::<278>")]
    pub wants_no_limit: bool,
    #[serde(with = "Extension::<279>")]
    pub lone_task: Option<LoneTask>,
}

/// Marks an ordinary job that began as the resubmission of one task of an array.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoneTask {
    /// Its processes still find the task's index.
    pub index: u32,
    /// It stands for the task in its sweep: the task had no success, and the job does the same item.
    pub is_rerun: bool,
}

/// When a silent attempt is ended. In a job, 0 stands for the site's default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StallLimits {
    /// Longest time without output or a checkpoint, or [`Self::OFF`].
    pub timeout_ms: u64,
    /// Run time before which the timeout ends no attempt.
    pub startup_ms: u64,
}

/// The last change of a job's spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpecChange {
    pub rev: Revision,
    /// Number of changes so far.
    pub times: u32,
    /// The time limit before the change. An agent of an earlier release still ends a running attempt by it.
    pub former_limit_ms: u64,
}

/// The largest absolute value of `nice`.
pub const MAX_NICE: i16 = 10_000;
/// Longest time limit of an attempt: ten years.
pub(crate) const MAX_LIMIT_MS: u64 = 10 * 365 * 24 * 3_600_000;

/// A parent: a job that another one waits for, and how it must end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct After {
    pub kind: AfterKind,
    pub job: JobId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AfterKind {
    /// The parent SUCCEEDED.
    Ok,
    /// The parent ended in any way.
    Any,
    /// The parent ended in any way but SUCCEEDED.
    NotOk,
    /// For arrays, task by task: the parent's task of the same index SUCCEEDED. For a plain parent the same as `Ok`.
    Corr,
    /// `delay_ms` has passed since the parent (every task, for an array) got its first lease or ended without one.
    /// Needs feature level 2.
    Started { delay_ms: u64 },
    /// The parent's server is ready. Unlike the other kinds, it must hold anew for each attempt. Needs feature level 4.
    Ready,
}

impl AfterKind {
    pub fn name(self) -> &'static str {
        match self {
            AfterKind::Ok => "afterok",
            AfterKind::Any => "afterany",
            AfterKind::NotOk => "afternotok",
            AfterKind::Corr => "aftercorr",
            AfterKind::Started { .. } => "after",
            AfterKind::Ready => "ready",
        }
    }

    /// The time that must pass after the parent's start; `None` = it is not about the start.
    pub fn delay_ms(self) -> Option<u64> {
        if let AfterKind::Started { delay_ms } = self { Some(delay_ms) } else { None }
    }
}

impl JobSpec {
    pub fn no_requeue(&self) -> bool {
        self.terms.as_ref().is_some_and(|terms| terms.no_requeue)
    }

    pub fn stall(&self) -> StallLimits {
        self.terms.as_ref().map(|terms| terms.stall).unwrap_or_default()
    }

    pub fn begin_wall_ms(&self) -> i64 {
        self.terms.as_ref().map_or(0, |terms| terms.begin_wall_ms)
    }

    pub fn deadline_wall_ms(&self) -> i64 {
        self.terms.as_ref().map_or(0, |terms| terms.deadline_wall_ms)
    }

    pub fn after(&self) -> &[After] {
        self.terms.as_ref().map_or(&[], |terms| &terms.after)
    }

    /// The jobs whose servers must be ready whenever this one starts.
    pub fn servers(&self) -> impl Iterator<Item = JobId> + '_ {
        self.after().iter().filter(|after| after.kind == AfterKind::Ready).map(|after| after.job)
    }

    pub fn is_client(&self) -> bool {
        self.servers().next().is_some()
    }

    pub fn checkpoint_signal(&self) -> u8 {
        self.terms.as_ref().map_or(0, |terms| terms.checkpoint_signal)
    }

    /// The reservation that the job names; empty = none.
    pub fn reservation(&self) -> &str {
        self.terms.as_ref().map_or("", |terms| terms.reservation.as_str())
    }

    /// The job's priority class; empty = none.
    pub fn class(&self) -> &str {
        self.terms.as_ref().map_or("", |terms| terms.class.as_str())
    }

    pub fn set_class(&mut self, name: &str) {
        if name != self.class() {
            name.clone_into(&mut self.terms.get_or_insert_default().class);
            self.terms.take_if(|terms| **terms == JobOptions::default());
        }
    }

    pub fn partitions(&self) -> &[String] {
        self.terms.as_ref().map_or(&[], |terms| &terms.partitions)
    }

    pub fn set_partitions(&mut self, names: Vec<String>) {
        if names != self.partitions() {
            self.terms.get_or_insert_default().partitions = names;
            self.terms.take_if(|terms| **terms == JobOptions::default());
        }
    }

    pub fn wants_no_limit(&self) -> bool {
        self.terms.as_ref().is_some_and(|terms| terms.wants_no_limit)
    }

    pub fn set_wants_no_limit(&mut self, wants: bool) {
        if wants != self.wants_no_limit() {
            self.terms.get_or_insert_default().wants_no_limit = wants;
            self.terms.take_if(|terms| **terms == JobOptions::default());
        }
    }

    pub fn waits_for_nodes(&self) -> bool {
        self.terms.as_ref().is_some_and(|terms| terms.wait_for_nodes)
    }

    pub fn nice(&self) -> i16 {
        self.terms.as_ref().map_or(0, |terms| terms.nice)
    }

    /// Licenses that the job holds while it runs; `None` = it needs none.
    pub fn licenses(&self) -> Option<&Counts> {
        self.terms.as_ref().map(|terms| &terms.licenses).filter(|licenses| !licenses.is_empty())
    }

    pub fn array(&self) -> Option<&Array> {
        self.terms.as_ref()?.array.as_ref()
    }

    /// The job that this one reruns; 0 = none.
    pub fn again_of(&self) -> JobId {
        self.terms.as_ref().map_or(JobId(0), |terms| terms.again_of)
    }

    pub fn lone_task(&self) -> Option<LoneTask> {
        self.terms.as_ref()?.lone_task
    }

    /// The indexes of an array's tasks, or the one of a lone task.
    pub fn task_indexes(&self) -> Option<Array> {
        let Some(LoneTask { index, .. }) = self.lone_task() else { return self.array().cloned() };
        Some(Array { ranges: vec![(index, index)], throttle: 0 })
    }

    /// How often the GPUs of an open shape may be doubled.
    pub fn doublings(&self) -> u8 {
        self.terms.as_ref().filter(|_| self.shape.is_open()).map_or(0, |terms| terms.doublings)
    }

    /// The spec of an array task: the array's spec without the array-wide options.
    pub(crate) fn of_element(&self) -> Self {
        let terms = self.terms.as_ref().map(|terms| JobOptions {
            begin_wall_ms: 0,
            after: self.servers().map(|job| After { kind: AfterKind::Ready, job }).collect(),
            array: None,
            class: terms.class.clone(),
            reservation: terms.reservation.clone(),
            licenses: terms.licenses.clone(),
            again_of: JobId(0),
            abroad: terms.abroad.clone(),
            partitions: terms.partitions.clone(),
            ..**terms
        });
        let terms = terms.filter(|terms| *terms != JobOptions::default()).map(Box::new);
        Self {
            terms,
            name: self.name.clone(),
            shape: self.shape.clone(),
            retry: self.retry.clone(),
            labels: self.labels.clone(),
            ..*self
        }
    }

    /// The longest time for which an attempt may hold its nodes: time limit and grace. `None` = no limit.
    pub fn length_ms(&self) -> Option<u64> {
        (self.limit_ms > 0).then(|| self.limit_ms.saturating_add(self.kill_grace_ms))
    }

    /// The last wall time at which a start can meet the deadline. Without a time limit, the deadline itself.
    pub fn latest_start_wall_ms(&self) -> Option<i64> {
        let deadline_ms = self.deadline_wall_ms();
        (deadline_ms != 0).then(|| deadline_ms.saturating_sub_unsigned(self.limit_ms))
    }

    /// `None`: the job stays in its own cluster.
    pub fn federation_policy(&self) -> Option<&FederationPolicy> {
        self.terms.as_ref()?.abroad.as_deref()
    }
}

/// What the ranks of a gang need. All nodes of a gang have the same number of ranks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shape {
    /// Number of nodes. 0 = open: as few as can hold the GPUs in equal parts (`gang_layout`); only for jobs with GPUs.
    pub nodes: u16,
    /// Processes on each node, at least 1.
    pub ranks_per_node: u16,
    /// GPUs of each process; 0 = none. For an open shape, as if it ran on one node.
    pub gpus_per_rank: u16,
    /// Acceptable GPU types in order of preference, at most 4; empty = any type of whole GPUs.
    pub gpu_types: Box<[GpuTypeId]>,
    /// Whether the nodes of a gang may have GPUs of different types.
    pub mix_types: bool,
    /// Cores of each process; 0 = the default (with GPUs the node's share, without GPUs 1).
    pub cores_per_rank: u16,
    /// Memory of each process in MiB; 0 = the default (with GPUs the node's share, without GPUs 1 GiB).
    pub mem_mib_per_rank: u64,
    /// The lowest acceptable predicted collective bandwidth inside a node, in MB/s; 0 = any.
    pub min_bandwidth_mbps: u32,
    /// How close together the nodes must or should be; absent = as close as there is room.
    pub topology: Option<Topology>,
    /// The nodes that the job may use; absent = any.
    pub node_selector: Option<Box<Selector>>,
    #[serde(with = "Extension::<208>")]
    pub host: HostResources,
}

/// How much a part gets of the cores and memory that its job did not request. `nodes::capacity` has the rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HostResources {
    /// Exactly the default.
    #[default]
    Exact,
    /// Up to its GPUs' share of the node, and at least half of that. Filled in by `apply`.
    UpTo,
    /// The node, which runs no other job meanwhile. The part may also hold more GPUs than requested.
    Whole,
}

impl Shape {
    /// The shape has a number of GPUs, written as if for one node, and leaves the number of nodes open.
    pub fn is_open(&self) -> bool {
        self.nodes == 0
    }

    /// GPUs of all nodes together.
    pub fn gpus(&self) -> u32 {
        u32::from(self.nodes.max(1)).saturating_mul(self.gpus_per_node())
    }

    /// Number of ranks; for an open shape, as if it ran on one node.
    pub fn ranks(&self) -> u32 {
        u32::from(self.nodes.max(1)) * u32::from(self.ranks_per_node)
    }

    pub fn gpus_per_node(&self) -> u32 {
        u32::from(self.ranks_per_node) * u32::from(self.gpus_per_rank)
    }

    /// Devices that each node gives to the job; `None` = it needs none.
    pub fn devices(&self) -> Option<&Counts> {
        self.node_selector.as_ref().map(|nodes| &nodes.devices).filter(|devices| !devices.is_empty())
    }

    /// The job may have GPUs of this type.
    pub fn accepts(&self, gpu_type: GpuTypeId) -> bool {
        accepts(&self.gpu_types, gpu_type)
    }
}

/// Whether a job that names `types` may have GPUs of type `gpu_type`. A job that names none gets whole GPUs only.
pub fn accepts(types: &[GpuTypeId], gpu_type: GpuTypeId) -> bool {
    if types.is_empty() { !gpu_type.is_slice() } else { types.contains(&gpu_type) }
}

/// When and how often a job is retried. Backoff before the n-th retry = min(initial x multiplier^(n-1), max), then +-25
/// % jitter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    pub max: u16,
    pub initial_ms: u64,
    /// Multiplier in thousandths; 2000 doubles.
    pub mult_milli: u32,
    pub max_ms: u64,
    /// Exit codes that are retried (128 + signal for a signal); empty = every non-zero exit and signal.
    pub on_exit: Box<[u8]>,
}

/// What a rank executes. It is kept apart from the job so that a change of the job's state does not rewrite it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Body {
    pub argv: Vec<String>,
    pub env: BTreeMap<String, String>,
    /// Working directory; empty = the job's work directory on the agent.
    pub cwd: String,
    /// Inode of `cwd` on the machine of the submission. Where no node has this directory, a rank starts in the
    /// attempt's own one. 0 = no such check: if `cwd` can't be entered, the job does not start.
    #[serde(with = "Extension::<7>")]
    pub cwd_inode: u64,
    /// Rank 0 reads the standard input of the submitting command.
    #[serde(with = "Extension::<8>")]
    pub input: bool,
    /// CUDA_VISIBLE_DEVICES has indexes of the devices that a rank can open, instead of UUIDs.
    #[serde(with = "Extension::<9>")]
    pub gpu_indexes: bool,
    /// Leaves out RANK, LOCAL_RANK and the other variables that tell a framework that each rank was launched
    /// separately.
    #[serde(with = "Extension::<10>")]
    pub no_rank_variables: bool,
    #[serde(with = "Extension::<64>")]
    pub container: Container,
    /// Rarely used fields.
    #[serde(with = "Extension::<66>")]
    pub attached: Option<Box<Attachments>>,
    /// Rank 0 has a terminal.
    #[serde(with = "Extension::<68>")]
    pub terminal: bool,
    #[serde(with = "Extension::<69>")]
    pub warning: Warning,
    #[serde(with = "Extension::<114>")]
    pub upload: Option<Box<Upload>>,
    #[serde(with = "Extension::<143>")]
    pub signal_scope: SignalScope,
    /// The warning signal goes only to the first process of rank 0.
    #[serde(with = "Extension::<144>")]
    pub batch_signal: bool,
    /// Like `no_rank_variables`, but only in an attempt with a single rank.
    #[serde(with = "Extension::<145>")]
    pub auto_rank_variables: bool,
    #[serde(with = "Extension::<153>")]
    pub progress: Option<Box<StatedProgress>>,
    #[serde(with = "Extension::<165>")]
    pub inputs: Vec<JobInput>,
    /// The HTTP path of the readiness probe; empty = the job is not a server.
    #[serde(with = "Extension::<173>")]
    pub ready: String,
    /// The directory that each attempt finds as the last one left it, relative to where the job starts; empty = none.
    #[serde(with = "Extension::<183>")]
    pub persist: String,
    /// The job sees its work directory at one path on all nodes. Decided at submission, so that an upgrade changes the
    /// path of no existing job.
    #[serde(with = "Extension::<224>")]
    pub mounts_work: bool,
    /// Set once a node has looked up the image's tag. It has a fixed size, which the limits do not count.
    #[serde(with = "Extension::<229>")]
    pub image_pin: Option<Box<ImagePin>>,
    /// Set for a job with a persistent directory, unless `mounts_work` is.
    #[serde(with = "Extension::<249>")]
    pub run: Option<Run>,
    /// Nobody asked for `persist`, so a brief job gets a version only on demand.
    #[serde(with = "Extension::<250>")]
    pub persists_by_default: bool,
    #[serde(with = "Extension::<251>")]
    pub parent: Option<Box<Parent>>,
}

/// A job and the resubmissions that continue it, which all have the same work directory's path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The job or array that began it; 0 = this one.
    pub first: JobId,
    /// Tells apart the runs of clusters that share their users' homes. It is set if `first` is.
    pub suffix: u32,
    /// The tasks that had succeeded start afresh.
    pub skips_successes: bool,
}

/// The job from whose own directory this one was submitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    pub job: JobId,
    /// The absolute path of that directory, as the parent saw it.
    pub root: String,
    /// Where this job starts, relative to its work directory.
    pub directory: String,
}

/// A result of another job, which each attempt gets at the same relative path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobInput {
    pub job: JobId,
    pub path: String,
    /// Set if `job` is one of several tasks of an array that are inputs.
    #[serde(with = "Extension::<190>")]
    pub task: Option<InputTask>,
    /// The [pin](crate::files::pins) to read. Without one, the reader waits for the job's final files.
    #[serde(with = "Extension::<245>")]
    pub pin: Option<JobId>,
    /// It is stored once on each node, and mounted.
    #[serde(with = "Extension::<246>")]
    pub read_only: bool,
    /// It depends on the reading task's index; see [`Body::inputs_of_task`].
    #[serde(with = "Extension::<247>")]
    pub by_index: bool,
    /// A parent's files, which replace those of the upload and of earlier inputs.
    #[serde(with = "Extension::<248>")]
    pub replaces: bool,
}

/// The task's files go below a directory that is named after its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputTask {
    pub array: JobId,
    pub index: u32,
    /// The job whose success the reader waits for. With the array here, all of its tasks make one dependency.
    pub awaited: JobId,
}

impl JobInput {
    pub fn awaited(&self) -> JobId {
        self.task.map_or(self.job, |task| task.awaited)
    }

    /// Counts against the size of its job's body.
    fn size(&self) -> usize {
        const TASK_BYTES: usize = 32;
        self.path.len() + self.task.map_or(0, |_| TASK_BYTES)
    }
}

/// `--stall-pattern` and `--stall-file`, one of which may be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatedProgress {
    pub pattern: String,
    pub file: String,
}

/// Which processes of a rank get its stop and warning signals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignalScope {
    #[default]
    Auto,
    First,
    All,
}

/// A signal before the time limit, for the processes of each rank that catch it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    /// 0 = none.
    pub signal: u8,
    /// How long before the limit.
    pub before_ms: u64,
}

impl Body {
    /// `persist`, relative to the work directory. `.` is all of it, even if the job starts in a subdirectory.
    pub fn persistent_path(&self) -> String {
        let start = match &self.parent {
            Some(parent) => &parent.directory,
            None => self.upload.as_ref().map_or("", |upload| &upload.directory),
        };
        if matches!(self.persist.as_str(), "" | ".") {
            return self.persist.clone();
        }
        let parts = start.split('/').chain(self.persist.split('/'));
        parts.filter(|part| !matches!(*part, "" | ".")).collect::<Vec<_>>().join("/")
    }

    pub fn stall_pattern(&self) -> &str {
        self.progress.as_ref().map_or("", |progress| &progress.pattern)
    }

    pub fn stall_file(&self) -> &str {
        self.progress.as_ref().map_or("", |progress| &progress.file)
    }

    /// Bytes of user text, which the limits count.
    pub fn size(&self) -> usize {
        self.cwd.len()
            + self.ready.len()
            + if self.persists_by_default { 0 } else { self.persist.len() }
            + self.parent.as_ref().map_or(0, |parent| parent.root.len() + parent.directory.len())
            + self.argv.iter().map(String::len).sum::<usize>()
            + bytes_of(&self.env)
            + self.container.size()
            + self.inputs.iter().map(JobInput::size).sum::<usize>()
            + self.progress.as_ref().map_or(0, |it| it.pattern.len() + it.file.len())
            + self.upload.as_ref().map_or(0, |it| it.digest.len() + it.directory.len() + it.git_commit.len())
            + self.attached.as_ref().map_or(0, |attached| attached.size())
    }
}

/// The container that the ranks run in; the default is none.
#[derive(Clone, Debug, Default, Eq, Serialize, Deserialize)]
pub struct Container {
    /// Its image, such as `docker.io/library/debian:12`; empty = no container.
    pub image: String,
    /// Host paths to mount in addition to the job's working directory.
    pub mounts: Vec<Mount>,
    /// Directory in the container in which the ranks start; empty = the job's working directory.
    pub workdir: String,
    /// Variables that override the image's.
    pub env: BTreeMap<String, String>,
}

/// The one version of a job's image that all its nodes and attempts run. At least one field is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePin {
    /// By which its registry serves it; empty for a local image.
    pub digest: String,
    /// By which podman and Docker find it in their stores; empty from Apptainer.
    pub id: String,
}

impl ImagePin {
    /// What users are shown.
    pub fn digest_or_id(&self) -> &str {
        if self.digest.is_empty() { &self.id } else { &self.digest }
    }
}

/// A host file or directory, and its mount point in the container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub source: String,
    pub target: String,
    pub read_only: bool,
}

/// Avoids calling `memcmp` on two empty strings: with AVX-512 it reads their unmapped address, which costs as much as
/// thirty normal calls. This matters because encoding a body always compares its container with the default.
impl PartialEq for Container {
    fn eq(&self, other: &Self) -> bool {
        let Self { image, mounts, workdir, env } = self;
        let is_same = |own: &str, other: &str| if own.is_empty() { other.is_empty() } else { own == other };
        is_same(image, &other.image) && is_same(workdir, &other.workdir) && *mounts == other.mounts && *env == other.env
    }
}

impl Container {
    fn size(&self) -> usize {
        let mounts = self.mounts.iter().map(|mount| mount.source.len() + mount.target.len()).sum::<usize>();
        self.image.len() + mounts + self.workdir.len() + bytes_of(&self.env)
    }
}

fn bytes_of(env: &BTreeMap<String, String>) -> usize {
    env.iter().map(|(key, value)| key.len() + value.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_that_differ_in_any_field_are_not_equal() {
        let none = Container::default;
        let mount = Mount { source: "/a".into(), target: "/b".into(), read_only: false };
        let all = [
            none(),
            Container { image: "a".into(), ..none() },
            Container { image: "b".into(), ..none() },
            Container { workdir: "a".into(), ..none() },
            Container { mounts: vec![mount], ..none() },
            Container { env: [("a".into(), String::new())].into(), ..none() },
        ];
        for (at, one) in all.iter().enumerate() {
            assert_eq!(all.clone().map(|other| *one == other), std::array::from_fn(|other| other == at), "{one:?}");
        }
    }
}
