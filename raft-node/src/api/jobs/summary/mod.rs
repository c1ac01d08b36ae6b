//! Totals of the unfinished jobs by user, tenant, partition or GPU type. They use only what every viewer may see of a job.

mod capacity;
mod limits;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use proto::filter::PENDING;
use proto::partition::MAIN;
use proto::{error, v1};
use statemachine::record::{GpuShare, Job, Lease, PartState, Phase, Task};
use statemachine::{GpuTypeId, JobId, NodeId, State, TaskKey, TenantId, UserId};
use tonic::Status;

use super::filter::ListQuery;
use crate::api::Api;
use crate::auth::authenticate::Person;
use crate::runtime::blocking;
use capacity::Capacity;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Grouping {
    User,
    Tenant,
    Partition,
    GpuType,
}

impl Grouping {
    fn parse(text: &str) -> Result<Self, Status> {
        match text {
            "" | "user" => Ok(Self::User),
            "tenant" => Ok(Self::Tenant),
            "partition" => Ok(Self::Partition),
            "gpu-type" => Ok(Self::GpuType),
            _ => Err(error::invalid_fields(&[(
                "by".to_owned(),
                "must be user, tenant, partition or gpu-type".to_owned(),
            )])),
        }
    }

    /// The group of a job, as far as its request determines it.
    fn group_of(self, job: &Job) -> Group<'_> {
        match self {
            Self::User => Group::User(job.user),
            Self::Tenant => Group::Tenant(job.tenant),
            Self::Partition => Group::of_partitions(job.spec.partitions()),
            Self::GpuType if job.spec.shape.gpus_per_rank == 0 => Group::NoGpus,
            Self::GpuType => Group::GpuTypes(&job.spec.shape.gpu_types),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group<'a> {
    User(UserId),
    Tenant(TenantId),
    /// Empty = `main`.
    Partitions(&'a [String]),
    /// Empty = any.
    GpuTypes(&'a [GpuTypeId]),
    NoGpus,
}

impl<'a> Group<'a> {
    /// Jobs in `main` are one group, whether or not they store its name.
    fn of_partitions(names: &'a [String]) -> Self {
        if names == [MAIN] { Self::Partitions(&[]) } else { Self::Partitions(names) }
    }

    fn name(self, state: &State) -> String {
        match self {
            Self::User(user) => state.user_name(user).to_owned(),
            Self::Tenant(id) => state.tenants.get(&id).map(|tenant| tenant.name.clone()).unwrap_or_default(),
            Self::Partitions([]) => MAIN.to_owned(),
            Self::Partitions(names) => names.join(","),
            Self::GpuTypes([]) => "any".to_owned(),
            Self::GpuTypes(types) => types.iter().map(|id| state.gpu_type_name(*id)).collect::<Vec<_>>().join(","),
            Self::NoGpus => "none".to_owned(),
        }
    }
}

#[derive(Default)]
struct Totals {
    counts: v1::QueueGroup,
    /// What decides the caps on the counted jobs.
    cap_keys: BTreeSet<statemachine::rules::caps::CapKey>,
}

impl Totals {
    fn add_running(&mut self, job: &Job, gpu_milli: u64) {
        self.cap_keys.insert(job.cap_key());
        self.counts.running_jobs += 1;
        self.counts.held_gpu_milli += gpu_milli;
    }

    fn add_waiting(&mut self, job: &Job, waiting: Waiting) {
        self.cap_keys.insert(job.cap_key());
        let counts = &mut self.counts;
        counts.waiting_jobs += waiting.tasks;
        counts.blocked_jobs += waiting.tasks.saturating_sub(waiting.eligible);
        counts.waiting_gpu_milli = counts.waiting_gpu_milli.saturating_add(waiting.tasks * waiting.gpu_milli_each);
        if waiting.eligible > 0 {
            counts.longest_wait_ms = counts.longest_wait_ms.max(Some(waiting.waited_ms));
        }
    }
}

/// Whether the job has an attempt that has not ended, here or at a partner.
fn is_running(job: &Job, task: Option<&Task>) -> bool {
    task.is_some_and(|task| matches!(task.phase, Phase::Leased { .. }))
        || job.loan().is_some_and(|it| it.live.is_some())
}

/// The cluster's waiting jobs, as in the total of its summary.
pub(in crate::api) fn count_waiting(state: &State) -> u64 {
    let mut count = 0;
    for (id, job) in state.jobs.iter().filter(|(_, job)| job.value.ended.is_none()) {
        if let Some((array, progress)) = job.value.array() {
            count += u64::from(progress.left(array));
        } else if !is_running(&job.value, state.tasks.get(&TaskKey::only(*id)).map(|task| &task.value)) {
            count += 1;
        }
    }
    count
}

/// A waiting job, or the tasks of an array that have not started.
#[derive(Clone, Copy)]
struct Waiting {
    tasks: u64,
    /// Those that wait only for resources or for their turn.
    eligible: u64,
    gpu_milli_each: u64,
    waited_ms: u64,
}

impl Waiting {
    fn of(state: &State, capacity: &Capacity<'_>, job: &Job, task: Option<&Task>) -> Self {
        let (tasks, startable) = match job.array() {
            Some((array, progress)) => (progress.left(array), progress.room(array, &state.meta.settings)),
            None => (1, u32::from(task.is_none_or(|task| task.phase == Phase::Pending))),
        };
        let eligible_ms = u64::try_from(state.meta.wall_ms.saturating_sub(job.eligible_wall_ms())).unwrap_or(0);
        let last_attempt = task.and_then(|task| task.attempts.back());
        Self {
            tasks: tasks.into(),
            eligible: if state.is_barred(job) { 0 } else { startable.into() },
            gpu_milli_each: capacity.least_gpu_milli(&job.spec.shape),
            waited_ms: last_attempt.map_or(eligible_ms, |last| state.meta.real_ms().saturating_sub(last.ended_ms)),
        }
    }
}

struct Summary<'a> {
    state: &'a State,
    by: Grouping,
    capacity: Capacity<'a>,
    groups: BTreeMap<Group<'a>, Totals>,
    total: Totals,
}

impl<'a> Summary<'a> {
    /// Every partition and GPU type has a group, since one without jobs has free GPUs.
    fn new(state: &'a State, by: Grouping, silent_nodes: &BTreeSet<NodeId>) -> Self {
        let capacity = Capacity::new(state, silent_nodes);
        let groups: Vec<Group<'a>> = match by {
            Grouping::User | Grouping::Tenant => Vec::new(),
            Grouping::Partition if state.meta.partitions.is_empty() => vec![Group::Partitions(&[])],
            Grouping::Partition => {
                state.meta.partitions.keys().map(|name| Group::of_partitions(std::slice::from_ref(name))).collect()
            }
            Grouping::GpuType => capacity.gpu_types().map(|id| Group::GpuTypes(std::slice::from_ref(id))).collect(),
        };
        let groups = groups.into_iter().map(|group| (group, Totals::default())).collect();
        Self { state, by, capacity, groups, total: Totals::default() }
    }

    /// `with_unstarted`: also counts the tasks of an array that have not started. Its other tasks are jobs of their own.
    fn add(&mut self, id: JobId, job: &'a Job, with_unstarted: bool) {
        let state = self.state;
        let task = state.tasks.get(&TaskKey::only(id)).map(|task| &task.value);
        let lease = match task.map(|task| &task.phase) {
            Some(Phase::Leased { token }) => state.leases.get(token).map(|lease| &lease.value),
            _ => None,
        };
        if is_running(job, task) {
            let held = self.held_by_group(job, lease);
            self.total.add_running(job, held.values().sum());
            for (group, gpu_milli) in held {
                self.groups.entry(group).or_default().add_running(job, gpu_milli);
            }
        } else if with_unstarted || job.array().is_none() {
            let waiting = Waiting::of(state, &self.capacity, job, task);
            if waiting.tasks > 0 {
                self.total.add_waiting(job, waiting);
                self.groups.entry(self.by.group_of(job)).or_default().add_waiting(job, waiting);
            }
        }
    }

    /// The thousandths of this cluster's GPUs that a running job holds. Has at least one group.
    fn held_by_group(&self, job: &'a Job, lease: Option<&Lease>) -> BTreeMap<Group<'a>, u64> {
        let state = self.state;
        let requested = match lease.map(|lease| state.partitions_in_use(lease.task.job, job)) {
            Some(in_use @ [_, ..]) if self.by == Grouping::Partition => Group::of_partitions(in_use),
            _ => self.by.group_of(job),
        };
        let mut held = BTreeMap::new();
        for part in lease.iter().flat_map(|lease| &lease.parts).filter(|part| part.state != PartState::Released) {
            for slot in &part.gpu_order {
                let gpu = state.nodes.get(&part.node).and_then(|node| node.value.gpus.get(usize::from(*slot)));
                let group = match gpu.filter(|_| self.by == Grouping::GpuType) {
                    Some(gpu) => Group::GpuTypes(std::slice::from_ref(&gpu.gpu_type)),
                    None => requested,
                };
                *held.entry(group).or_default() += u64::from(GpuShare::milli_or_full(part.share));
            }
        }
        if held.is_empty() {
            held.insert(requested, 0);
        }
        held
    }

    fn finish(self) -> v1::QueueSummary {
        let Self { state, capacity, groups: totals, total, .. } = self;
        let mut groups = Vec::new();
        for (group, Totals { counts, cap_keys }) in totals {
            let (limits, gpus) = match group {
                Group::User(_) => (limits::of(state, &cap_keys, true), None),
                Group::Tenant(_) => (limits::of(state, &cap_keys, false), None),
                Group::Partitions(_) => (Vec::new(), Some(capacity.of_partitions(state, &group.name(state)))),
                Group::GpuTypes(types) => (Vec::new(), Some(capacity.of_types(types))),
                Group::NoGpus => (Vec::new(), None),
            };
            let (free_gpus, total_gpus) = gpus.unzip();
            groups.push(v1::QueueGroup { name: group.name(state), limits, free_gpus, total_gpus, ..counts });
        }
        groups
            .sort_by_cached_key(|group| (Reverse((group.held_gpu_milli, group.waiting_gpu_milli)), group.name.clone()));
        let (free_gpus, total_gpus) = Some(capacity.of_cluster()).unzip();
        v1::QueueSummary { groups, total: Some(v1::QueueGroup { free_gpus, total_gpus, ..total.counts }) }
    }
}

fn summarize(list: &ListQuery<'_>, by: Grouping, silent_nodes: &BTreeSet<NodeId>) -> v1::QueueSummary {
    let (takes_all, states) = (list.takes_all(), &list.filter.states);
    // An array also matches RUNNING, which must not select the tasks that wait.
    let with_unstarted = states.is_empty() || states.iter().any(|state| state == PENDING);
    let mut summary = Summary::new(list.state, by, silent_nodes);
    for (id, job) in list.state.jobs.iter() {
        if job.value.ended.is_none() && (takes_all || list.has(*id)) {
            summary.add(*id, &job.value, with_unstarted);
        }
    }
    summary.finish()
}

impl Api {
    pub(super) async fn queue_summary(
        &self,
        reader: Option<Person>,
        request: v1::SummarizeQueueRequest,
    ) -> Result<v1::QueueSummary, Status> {
        let by = Grouping::parse(&request.by)?;
        self.ask_for_silence().await;
        let state = self.read(request.read).await?;
        let (silent_nodes, filter) = (self.silent_nodes(&state), request.filter.unwrap_or_default());
        // Use a blocking thread, since there may be a million jobs.
        let summary = blocking(move || {
            let list = ListQuery { state: &state, reader: reader.as_ref(), filter, ended: false, brief: true };
            summarize(&list, by, &silent_nodes)
        });
        summary.await.map_err(|error| Status::internal(format!("failed to summarize the queue: {error}")))
    }
}
