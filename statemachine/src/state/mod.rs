//! The replicated state: tables, indexes derived from them, and the recent events.

mod index;
pub mod invariants;
pub mod scheduling_class;
#[allow(unsafe_code)]
mod send_sync;
pub(crate) mod violation;

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use crate::collections::ring::Ring;
use crate::collections::table::Table;
use crate::id::*;
use crate::record::event::Event;
use crate::record::jobs::runtime_history::RuntimeHistory;
use crate::record::*;
use crate::rules::caps::{CapAccount, Held};
use crate::spec::After;
pub(crate) use index::count;
pub(crate) use scheduling_class::HOUR_MS;
use scheduling_class::SchedulingClasses;
pub use scheduling_class::{QueueKey, SchedulingClass, Waiter};

/// Everything that the replicas agree on. A clone is O(1), so readers, the planner and snapshots each work on their
/// own.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub meta: Meta,
    pub jobs: Table<JobId, Versioned<Job>>,
    pub bodies: Table<JobId, Body>,
    pub tasks: Table<TaskKey, Versioned<Task>>,
    pub leases: Table<Token, Versioned<Lease>>,
    pub nodes: Table<NodeId, Versioned<Node>>,
    pub allocs: Table<NodeId, Alloc>,
    pub classes: Table<ClassId, Class>,
    pub tenants: Table<TenantId, Tenant>,
    pub queues: Table<QueueId, Queue>,
    pub priorities: Table<String, Priority>,
    /// By their positions in the order of their names.
    pub rules: Table<u32, Rule>,
    pub claims: Table<TaskKey, Claim>,
    pub reservations: Table<ReservationId, Reservation>,
    pub runs: Table<UserId, RuntimeHistory>,
    pub sessions: Table<SessionId, Session>,
    pub locks: Table<String, Versioned<Lock>>,
    /// Client-written keys, by full name.
    pub user_keys: Table<String, Versioned<UserKey>>,
    pub requests: Table<RequestId, Request>,
    /// Outcomes of jobs that left memory, by job id / 256.
    pub ended: Table<u64, Ended>,
    pub buckets: Table<u32, Bucket>,
    pub names: Table<NameKey, String>,
    /// Last use of each name and of each removed tenant; empty below level 2.
    pub last_use: Table<NameKey, LastUse>,
    /// People with a role of their own, by name; empty in an open cluster.
    pub people: Table<String, Person>,
    /// Access tokens by name.
    pub access: Table<String, AccessToken>,
    /// Nodes whose access to a secure cluster is revoked.
    pub removed_machines: Table<MachineKey, RemovedMachine>,
    /// The audit log in pages, by the number of their first record; empty below level 2.
    pub audit: Table<u64, AuditPage>,
    /// What attempts used, and how long jobs waited, by day; empty below level 2.
    pub spent: Table<Account, ResourceTime>,
    pub waits: Table<Account, Waits>,
    /// Monitoring counters by top-level tenant name.
    pub totals: Table<String, Totals>,
    /// The whole cluster's GPU time by day, under keys without names; empty below level 3.
    pub gpu_time: Table<Account, GpuTime>,
    pub node_capacity: Table<NodeId, NodeCapacity>,
    /// Other clusters that this one trusts, by name.
    pub partners: Table<String, Partner>,
    /// Jobs that partners have lent to this cluster.
    pub guests: Table<GuestKey, Guest>,
    /// By [`StoredUpload::key`].
    pub uploads: Table<String, StoredUpload>,
    /// Managed checkpoints, which may outlive their job's record. Change it through `store_checkpoints`.
    pub checkpoints: Table<JobId, CheckpointSet>,
    pub services: Table<String, Service>,
    /// The user of each removed service of a secure cluster, by its name.
    pub kept_service_names: Table<String, String>,
    /// Orders to delete files, by their own token. They are kept as long as the history.
    pub removals: Table<Token, Removal>,
    /// Last token granted for each GPU, for `/fencing/gpu/`.
    pub gpu_tokens: Table<GpuUuid, Versioned<Token>>,
    pub index: Index,
    /// Recent events in order, at most `settings.event_ring`.
    pub events: Ring<Event>,
    /// Bytes of clients' values in `events`.
    pub event_bytes: u64,
    /// Jobs that left memory since the last flush of the image; readable here until the image holds them.
    pub archived: OrdMap<JobId, Arc<HistoryRow>>,
}

/// Derived from the tables: rebuilt on load, never stored or hashed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Index {
    /// Tasks that may be placed, in the planner's order: tenant, queue, priority descending, `seq`.
    pub queue: OrdMap<QueueKey, ()>,
    /// The same tasks, grouped by scheduling class.
    pub kins: SchedulingClasses,
    /// Those of them that an operator has put at the top.
    pub pushed: OrdSet<PushedKey>,
    /// PENDING tasks whose job is on hold.
    pub waiting: OrdSet<TaskKey>,
    pub timers: OrdSet<Timer>,
    /// What falls due by wall time.
    pub calendar: OrdSet<Calendar>,
    /// (parent, child) for each child that waits for this parent.
    pub dependants: OrdSet<(Awaited, JobId)>,
    /// Parent starts and ends that have not yet been propagated to their children.
    pub ripe: OrdSet<Awaited>,
    /// (server, client) for each unfinished job with `--after ready:JOB`.
    pub clients: OrdSet<(JobId, JobId)>,
    /// Clients whose records lag behind their servers' readiness.
    pub stale_clients: OrdSet<JobId>,
    pub user_by_name: OrdMap<String, UserId>,
    pub gpu_type_by_name: OrdMap<String, GpuTypeId>,
    /// Names by the day of their last use.
    pub last_use: OrdSet<(u32, NameKey)>,
    pub removed_nodes: OrdSet<(String, NodeId)>,
    /// (account or prerequisite, node) for each node that lacks it.
    pub lacks: OrdSet<(String, NodeId)>,
    pub node_by_name: OrdMap<String, NodeId>,
    /// (machine id, node): a machine has a node for each name that it had, and its clones have its id.
    pub nodes_of_machine: OrdSet<([u8; 16], NodeId)>,
    /// The node that each machine key is bound to.
    pub node_by_key: OrdMap<MachineKey, NodeId>,
    /// The replicas among the removed machines. This list is sent to agents.
    pub removed_replicas: OrdSet<MachineKey>,
    /// Without removed tenants.
    pub tenant_by_name: OrdMap<String, TenantId>,
    pub class_by_facts: OrdMap<Class, ClassId>,
    /// Requests by bucket, the order in which they are forgotten.
    pub requests: OrdSet<(u32, RequestId)>,
    /// The node that last registered each GPU, unless the GPU vanished from it.
    pub gpus: OrdMap<GpuUuid, NodeId>,
    /// Attempts that run without a live lease; each keeps its job on hold.
    pub orphans: OrdSet<(JobId, NodeId, Token)>,
    /// Names of access tokens, by the hash of their secret.
    pub access: OrdMap<[u8; 32], String>,
    /// Nodes on which a claim keeps resources for a task.
    pub claims: OrdSet<(NodeId, TaskKey)>,
    pub reservation_by_name: OrdMap<String, ReservationId>,
    /// Nodes that each reservation sets aside.
    pub reserved: OrdSet<(NodeId, ReservationId)>,
    /// Jobs with the `restore` hold, by the time after the restore (ms) at which the hold ends.
    pub restoring: OrdSet<(u64, JobId)>,
    /// Users with known run times, by the time at which the newest was learned.
    pub learned: OrdSet<(u64, UserId)>,
    pub user_loads: UserLoads,
    /// The open leases of each user, by tenant.
    pub user_leases: OrdSet<(UserId, TenantId, Token)>,
    /// What open leases hold in the accounts of rules.
    pub cap_usage: OrdMap<CapAccount, Held>,
    /// The jobs in those accounts that have not ended.
    pub cap_jobs: OrdMap<CapAccount, u32>,
    /// How many of each license a lease holds.
    pub licenses: OrdMap<(String, Token), u32>,
    /// Number of jobs of a user in a tenant that have not ended.
    pub live: OrdMap<(TenantId, UserId), u32>,
    /// Cancelled arrays with tasks that the cancel has not reached yet.
    pub sweeping: OrdSet<JobId>,
    /// (parent, child): arrays, and the arrays whose tasks wait for their tasks (`aftercorr`).
    pub paced: OrdSet<(JobId, JobId)>,
    /// The job that an input names, and the job or array in memory that has this input.
    pub inputs: OrdSet<(JobId, JobId)>,
    /// The job that an input names, and the service that has this input.
    pub service_inputs: OrdSet<(JobId, String)>,
    /// (first job of a run, resubmission in memory that continues it).
    pub runs: OrdSet<(JobId, JobId)>,
    /// (job, pin of its files).
    pub pins: OrdSet<(JobId, JobId)>,
    /// Removals by the job or array that they name.
    pub removals: OrdSet<(JobId, Token)>,
    /// Children in `paced` that a chore has to check.
    pub pacing: OrdSet<JobId>,
    /// Clients' own keys that end with a session.
    pub leased: OrdSet<(SessionId, String)>,
    /// `Tenant::body_bytes` of all tenants.
    pub body_bytes: u64,
    /// Bytes of all of clients' own keys and their values.
    pub user_bytes: u64,
    /// Jobs that may be lent and are waiting only for resources.
    pub leavers: OrdSet<SpilloverKey>,
    /// Jobs that are lent, by the partner and the loan.
    pub loans: OrdMap<([u8; 16], Token), JobId>,
    /// Guests that may run only while their home is reachable.
    pub bound: OrdSet<JobId>,
    /// The nodes that have, or are to get, a shard of a job's managed checkpoints.
    pub checkpoint_nodes: OrdSet<(NodeId, JobId)>,
    /// The jobs that have a checkpoint version of each attempt: its own, and those that were resubmitted from it.
    pub checkpoint_attempts: OrdSet<(Token, JobId)>,
    /// The size of each job's newest managed checkpoint, by user.
    pub checkpoint_bytes: OrdMap<(String, JobId), u64>,
    /// The sum of those for each user, unless it is 0.
    pub checkpoint_totals: OrdMap<String, u128>,
}

/// Sorts by tenant, then with the latest push first.
pub type PushedKey = (TenantId, std::cmp::Reverse<u64>, QueueKey);

/// Sorts by priority descending, then submission.
pub type SpilloverKey = (std::cmp::Reverse<i32>, u64, JobId);

impl Job {
    pub(crate) fn place_among_leavers(&self, id: JobId) -> SpilloverKey {
        (std::cmp::Reverse(self.spec.priority), self.seq, id)
    }
}

/// The start or the end of a parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Awaited {
    pub job: JobId,
    pub is_end: bool,
}

impl Awaited {
    pub(crate) fn by(after: &After) -> Self {
        Self { job: after.job, is_end: after.kind.delay_ms().is_none() }
    }
}

/// By tenant and user; a user without a lease has no entry.
pub type UserLoads = OrdMap<(TenantId, UserId), UserLoad>;

/// What a user runs in a tenant, by which the queue orders its users.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UserLoad {
    pub jobs: u32,
    /// At least one for each job.
    pub gpus: u32,
}

impl UserLoad {
    /// One attempt with these amounts.
    pub fn of(amounts: &Amounts) -> Self {
        Self {
            jobs: 1,
            gpus: u32::try_from(amounts.charged_milli().div_ceil(MILLI_PER_GPU.into())).unwrap_or(u32::MAX).max(1),
        }
    }

    pub fn plus(self, other: Self) -> Self {
        Self { jobs: self.jobs.saturating_add(other.jobs), gpus: self.gpus.saturating_add(other.gpus) }
    }

    fn minus(self, other: Self) -> Self {
        Self { jobs: self.jobs.saturating_sub(other.jobs), gpus: self.gpus.saturating_sub(other.gpus) }
    }
}

impl Index {
    pub fn enqueue(&mut self, waiter: Waiter) {
        self.queue.insert(waiter.key(), ());
        self.kins.insert(waiter);
    }

    pub fn dequeue(&mut self, waiter: &Waiter) {
        self.queue.remove(&waiter.key());
        self.kins.remove(waiter);
    }
}

/// Something that `apply` does by itself when cluster time reaches `due_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timer {
    pub due_ms: u64,
    pub what: TimerKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimerKind {
    /// The backoff is over: RETRYING -> PENDING.
    Retry(TaskKey),
    /// An ended job leaves memory.
    Archive(JobId),
    /// Jobs that still run on a drained node go back to the queue.
    Evict(NodeId),
    /// A node taken out for failed launches takes work again.
    TryAgain(NodeId),
    /// A claim ends: the resources kept for the task are free for others.
    Claim(TaskKey),
}

/// Something that `apply` does by itself when wall time reaches `due_wall_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Calendar {
    pub due_wall_ms: i64,
    pub what: CalendarKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CalendarKind {
    /// The job may start.
    Begin(JobId),
    /// The job can't meet its deadline any more.
    Deadline(JobId),
    ReservationBegins(ReservationId),
    ReservationEnds(ReservationId),
}
