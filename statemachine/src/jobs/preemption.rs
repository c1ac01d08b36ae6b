//! Preemption: which leases a task may preempt, how much work is lost, and which resources the task claims. `apply`
//! enforces these rules and the planner follows them; the planner chooses the victims.
//!
//! There are four grounds:
//!
//! - A higher priority ends a lower one if the classes of both allow it, also to get under a limit of its own tenant.
//!   A user's own number counts only up to the value of the class ([`State::preemption_priority`]).
//! - A tenant within its guarantee ends jobs of tenants that borrow.
//! - A job whose turn it is ends jobs that have had theirs (`time_slicing`).
//! - An owner of a node ends its guests' jobs to start there, whatever their guarantees (`nodes::ownership`). Guests
//!   have no ground there, or the two would alternate.
//!
//! Otherwise no tenant is taken below its guarantee, but from feature level 2 on another tenant's guarantee ends any job that
//! borrows ([`Borrowed`]). Each attempt may run for a least time, and preemptions of one job are
//! limited. A job may not end a job that recently preempted it, as far back as its attempts are remembered: otherwise
//! the two could preempt each other in turn when the other's tenant borrows.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use super::time_slicing::gpu_milli_of;
use crate::command::{Code, PlacementPart, Rejection, TaskPlacement, decided, stale};
use crate::id::*;
use crate::nodes::fit::{self, cores_of};
use crate::nodes::ownership::Tenure;
use crate::record::*;
use crate::spec::{HostResources, Shape};
use crate::state::{State, Timer, TimerKind};
use crate::tenants::borrowing::Borrowed;

/// How long after its grace, in ms, a lease with a verdict still counts as about to free its GPUs.
const DRAIN_TIMEOUT_MS: u64 = 10_000;
/// Maximum number of concurrent claims for the tasks of one array.
pub const MAX_ARRAY_CLAIMS: u32 = 64;
/// Minimum run time, in ms, of a job that has reached its preemption limit; each further preemption adds as much. So
/// beyond the limit, preemption is delayed but not ruled out.
const OVER_BUDGET_MIN_RUN_MS: u64 = 3_600_000;

/// Work that is lost if an attempt ends: since its newest checkpoint, or since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Loss {
    pub gpu_ms: u64,
    pub core_ms: u64,
    /// Time from the attempt's start to its newest checkpoint; `None` = it recorded none.
    checkpoint_ms: Option<u64>,
    started: bool,
}

impl Loss {
    /// The text of a verdict, with the loss added. The text is stored, so its wording depends on the feature level.
    pub(crate) fn append_to(self, text: &str, level: u16) -> String {
        let lost = match (self.started, self.checkpoint_ms) {
            (false, _) => "nothing was lost, it had not started".to_owned(),
            // The job may have saved its work without telling Ares.
            (true, None) if level >= 5 => {
                format!("it had held {} GPU-s, and recorded no checkpoint with Ares", self.gpu_ms / 1_000)
            }
            (true, None) => format!("{} GPU-s lost since its start", self.gpu_ms / 1_000),
            (true, Some(ms)) => {
                format!("{} GPU-s lost since the checkpoint {} s into the attempt", self.gpu_ms / 1_000, ms / 1_000)
            }
        };
        if text.is_empty() { lost } else { format!("{text}; {lost}") }
    }
}

/// Why a task may not preempt a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protection {
    /// There is no such lease.
    Gone,
    Decided(VerdictKind),
    /// The job has been preempted this many times, which exhausts its limit.
    Budget(u32),
    /// Its attempt is protected until this cluster time.
    LeastRun {
        until_ms: u64,
    },
    NoGround,
    /// The task was itself preempted for this lease's job.
    MadeRoomForIt,
    /// Its tenant would fall below its guarantee.
    Guarantee,
    /// It runs on a node on which the task is a guest.
    OwnedNode,
}

/// Why a task may preempt a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ground {
    Priority,
    /// The task's tenant takes back what is guaranteed to it.
    Reclaim,
    /// The lease's job has used up its time slice.
    Turn,
    /// The lease's GPUs are idle; `jobs::idle` has the rules.
    Idle,
    /// The task's tenant owns this node, on which the lease is a guest.
    Owner(NodeId),
}

/// Which leases a task with a guarantee may preempt from other tenants with guarantees. `apply` accepts `Any`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// Those without which their tenant still has its guarantee.
    Surplus,
    /// Those that borrow. All of them may end together.
    Borrowed,
    /// Both.
    Any,
}

/// Decides which leases a waiting task may preempt. Tracks chosen victims, since they affect which others are eligible.
#[derive(Clone, Debug)]
pub struct PreemptionRights<'a> {
    state: &'a State,
    priority: i32,
    by_class: bool,
    /// The task may preempt jobs of equal priority by time slicing.
    by_turn: bool,
    /// The task's tenant and those above it.
    chain: Vec<TenantId>,
    /// The tenants in `chain` that stay within their guarantees with what the task asks for. It reclaims for the first.
    guarantors: Vec<TenantId>,
    /// Jobs for which the task's last attempts were preempted.
    made_room_for: Vec<JobId>,
    job: &'a Job,
    /// What each tenant loses by the victims counted so far.
    leaving: BTreeMap<TenantId, Amounts>,
    /// The victims counted so far.
    counted: BTreeSet<Token>,
    /// Which of the other leases borrow; computed on first use.
    borrowed: OnceCell<Borrowed>,
    reach: Reach,
    /// Where the task is to start; empty = wherever it has the best right.
    nodes: Vec<NodeId>,
}

impl State {
    /// The GPU thousandths for which a guarantee must have room, if a job that requests `milli` is to reclaim. A job
    /// that takes whole nodes clears them of all their jobs, so it needs room for the largest nodes of that type.
    pub fn milli_to_guarantee(&self, shape: &Shape, gpu_type: GpuTypeId, milli: u32) -> u32 {
        if shape.host != HostResources::Whole {
            return milli;
        }
        let sizes = self.nodes.iter().map(|(_, node)| fit::present_gpus(&node.value, &[gpu_type]).count_ones());
        let gpus = sizes.max().unwrap_or(0).saturating_mul(u32::from(shape.nodes.max(1)));
        milli.max(to_milli(gpus))
    }
}

impl<'a> PreemptionRights<'a> {
    /// `None` if the task may preempt nothing. `asks` is the task's resource request; `planned` is what tenants and
    /// their ancestors get in addition to the state.
    pub fn new(state: &'a State, task: TaskKey, asks: &Amounts, planned: &BTreeMap<TenantId, Amounts>) -> Option<Self> {
        let job = &state.jobs.get(&task.job)?.value;
        let (by_class, by_turn) = (state.preempts_by_class(job), state.may_take_turn(task, job));
        let incoming = state.incoming();
        let within = |(id, tenant): &(TenantId, &Tenant)| {
            let of =
                |sums: &BTreeMap<TenantId, Amounts>, gpu_type| sums.get(id).map_or(0, |sum| sum.milli_of(gpu_type));
            let coming = |gpu_type| of(&incoming, gpu_type).saturating_add(of(planned, gpu_type));
            let fits = |(gpu_type, count): (&GpuTypeId, &u32)| {
                let used = tenant.used.milli_of(*gpu_type).saturating_add(coming(*gpu_type));
                let guaranteed = tenant.policy.guaranteed_milli(*gpu_type).unwrap_or(0);
                let has_room = |milli: u32| used.saturating_add(milli) <= guaranteed;
                has_room(*count) && has_room(state.milli_to_guarantee(&job.spec.shape, *gpu_type, *count))
            };
            !asks.gpu_milli.is_empty() && asks.gpu_milli.iter().all(fits)
        };
        let guarantors: Vec<TenantId> = state.tenant_chain(job.tenant).filter(within).map(|(id, _)| id).collect();
        if !by_class && !by_turn && guarantors.is_empty() && !state.owns_any_partition(job.tenant) {
            return None;
        }
        let chain = state.tenant_chain(job.tenant).map(|(id, _)| id).collect();
        let rows = state.tasks.get(&task).into_iter().flat_map(|task| &task.value.attempts);
        let made_room_for = rows.filter_map(|row| row.preemptor).collect();
        let (priority, leaving) = (state.preemption_priority(job), BTreeMap::new());
        let (counted, borrowed, reach) = (BTreeSet::new(), OnceCell::new(), Reach::Any);
        let mut rights = Self {
            state,
            priority,
            by_class,
            by_turn,
            chain,
            guarantors,
            made_room_for,
            job,
            leaving,
            counted,
            borrowed,
            reach,
            nodes: Vec::new(),
        };
        let victims = state.claims.iter().flat_map(|(_, claim)| &claim.victims);
        victims.for_each(|victim| rights.count(*victim));
        Some(rights)
    }

    /// Whether the task may preempt borrowing jobs, even if their tenants then fall below their guarantees.
    pub fn takes_borrowed(&self) -> bool {
        !self.guarantors.is_empty() && self.state.meta.level >= 2
    }

    /// How many of the guarantees that have room for the task are also those of this job's tenants.
    pub fn guarantees_shared_with(&self, job: &Job) -> usize {
        self.state.tenant_chain(job.tenant).filter(|(id, _)| self.guarantors.contains(id)).count()
    }

    pub fn set_reach(&mut self, reach: Reach) {
        self.reach = reach;
    }

    /// Sets where the task is to start, since ownership holds only there. Without nodes, any will do.
    pub fn set_nodes(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        self.nodes.clear();
        self.nodes.extend(nodes);
    }

    /// The ground on which the task may preempt this lease, in addition to the victims counted so far.
    pub fn against(&self, token: Token) -> Result<Ground, Protection> {
        self.against_within(token, self.reach)
    }

    /// Whether the task may preempt this lease however many others of its tenant end. Such victims are counted first:
    /// any other needs a surplus that remains without them, or its tenant would lose a job that fits its guarantee.
    pub fn needs_no_surplus(&self, token: Token) -> bool {
        self.against_within(token, Reach::Borrowed).is_ok()
    }

    /// The node that the task's tenant takes back from this lease, if any. Fails if the task is a guest wherever it
    /// would take the lease's place.
    fn node_to_take_back(&self, lease: &Lease, job: &Job) -> Result<Option<NodeId>, Protection> {
        let state = self.state;
        if !state.has_owned_partitions() {
            return Ok(None);
        }
        let held = || lease.parts.iter().map(|part| part.node);
        let mut contested: Vec<NodeId> =
            held().filter(|node| self.nodes.is_empty() || self.nodes.contains(node)).collect();
        let own_tenure = |node: &NodeId| state.tenure(self.job.tenant, *node);
        let is_taken_back =
            |node: &NodeId| own_tenure(node) == Tenure::Owner && state.tenure(job.tenant, *node) == Tenure::Guest;
        if let Some(node) = contested.iter().copied().find(is_taken_back) {
            return Ok(Some(node));
        }
        // A lease that runs elsewhere ends only to free quota.
        if contested.is_empty() {
            contested.extend(held());
        }
        if contested.iter().all(|node| own_tenure(node) == Tenure::Guest) {
            return Err(Protection::OwnedNode);
        }
        Ok(None)
    }

    fn against_within(&self, token: Token, reach: Reach) -> Result<Ground, Protection> {
        let state = self.state;
        let lease = &state.leases.get(&token).ok_or(Protection::Gone)?.value;
        let job = &state.jobs.get(&lease.task.job).ok_or(Protection::Gone)?.value;
        let below = || state.tenant_chain(job.tenant).take_while(|(id, _)| !self.chain.contains(id));
        let guaranteed = |gpu_type| below().any(|(_, tenant)| tenant.policy.guaranteed.contains_key(gpu_type));
        let borrows = || lease.amounts.gpu_milli.keys().any(guaranteed);
        let is_peer = || state.takes_turns_with(self.job, job) && (self.job.tenant == job.tenant || borrows());
        let by_turn = self.by_turn && is_peer() && state.gives_turn(lease);
        let is_above = |id: TenantId| state.tenant_chain(job.tenant).any(|(other, _)| other == id);
        let reclaims_for = self.guarantors.first().copied();
        let mut by_class = self.by_class && state.is_preemptible(job) && state.preemption_priority(job) < self.priority;
        let taken_back = self.node_to_take_back(lease, job)?;
        if taken_back.is_some() {
            state.may_be_reclaimed(lease)?;
        } else if !by_turn && let Err(protection) = state.may_be_preempted(lease) {
            if reclaims_for.is_none_or(is_above) {
                return Err(protection);
            }
            state.may_be_reclaimed(lease)?;
            by_class = false;
        }
        let ground = match (taken_back, reclaims_for) {
            // A successor may be broken.
            _ if job.service().is_some() && job.service() == self.job.service() => return Err(Protection::NoGround),
            _ if self.job.spec.servers().any(|server| server == lease.task.job) => return Err(Protection::NoGround),
            (Some(node), _) => Ground::Owner(node),
            _ if by_turn => Ground::Turn,
            _ if by_class => Ground::Priority,
            (_, Some(tenant)) if !is_above(tenant) => Ground::Reclaim,
            _ => return Err(Protection::NoGround),
        };
        if self.made_room_for.contains(&lease.task.job) {
            return Err(Protection::MadeRoomForIt);
        }
        let of_types = |(id, tenant)| lease.amounts.gpu_milli.iter().map(move |(of, count)| (id, tenant, *of, *count));
        let loses = || below().flat_map(of_types);
        let keeps = |(id, tenant, gpu_type, count): (TenantId, &Tenant, GpuTypeId, u32)| {
            let Some(guaranteed) = tenant.policy.guaranteed_milli(gpu_type) else { return true };
            let leaving = self.leaving.get(&id).map_or(0, |amounts| amounts.milli_of(gpu_type));
            let left = tenant.used.milli_of(gpu_type).saturating_sub(leaving);
            reach != Reach::Borrowed && left >= guaranteed.saturating_add(count)
        };
        if taken_back.is_some() || loses().all(keeps) {
            return Ok(ground);
        }
        let reclaims = self.takes_borrowed() && reclaims_for.is_some_and(|tenant| !is_above(tenant));
        if !reclaims || reach == Reach::Surplus {
            return Err(Protection::Guarantee);
        }
        // Time slicing does not justify this, so it does not lift the preemption limit either.
        state.may_be_reclaimed(lease)?;
        let borrowed = self.borrowed.get_or_init(|| Borrowed::without(state, &self.counted));
        let may_lose = loses().all(|loss| keeps(loss) || borrowed.has(token, loss.0, loss.2));
        if may_lose { Ok(Ground::Reclaim) } else { Err(Protection::Guarantee) }
    }

    /// Counts a chosen victim.
    pub fn count(&mut self, token: Token) {
        let Some(lease) = self.state.leases.get(&token) else { return };
        let Some(job) = self.state.jobs.get(&lease.value.task.job) else { return };
        for (id, _) in self.state.tenant_chain(job.value.tenant) {
            self.leaving.entry(id).or_default().add(&lease.value.amounts);
        }
        self.counted.insert(token);
        // The victim's share of the guarantee passes to younger leases.
        if self.borrowed.get().is_some_and(|borrowed| borrowed.is_covered(token)) {
            self.borrowed.take();
        }
    }
}

impl State {
    /// What would be lost if the lease ended now.
    pub fn loss(&self, lease: &Lease) -> Loss {
        let Some(started_ms) = lease.began_ms() else { return Loss::default() };
        let checkpoint = self.tasks.get(&lease.task).and_then(|task| task.value.checkpoint.as_deref());
        let checkpoint_ms = checkpoint.filter(|it| it.attempt == lease.attempt).map(|it| it.clock_ms);
        let since_ms = checkpoint_ms.unwrap_or(started_ms).max(started_ms);
        let ms = self.ended_ms(lease).saturating_sub(since_ms);
        let cores: u64 = lease.parts.iter().map(|part| u64::from(cores_of(&part.cores_by_numa))).sum();
        Loss {
            gpu_ms: gpu_ms(ms, gpu_milli_of(lease)),
            core_ms: ms.saturating_mul(cores),
            checkpoint_ms: checkpoint_ms.map(|at| at.saturating_sub(started_ms)),
            started: true,
        }
    }

    /// Whether the job may preempt by its class, a guarantee, time slicing or ownership.
    pub fn may_preempt(&self, job: &Job) -> bool {
        let guaranteed = |(_, tenant): (TenantId, &Tenant)| !tenant.policy.guaranteed.is_empty();
        self.meta.settings.planning.preemptions > 0
            && (self.preempts_by_class(job)
                || self.tenant_chain(job.tenant).any(guaranteed)
                || self.takes_turns(job)
                || self.owns_any_partition(job.tenant))
            && !self.has_idle_sibling(job)
    }

    /// Whether the lease belongs to a server without which the task cannot start.
    pub fn is_server_of(&self, token: Token, task: TaskKey) -> bool {
        let mut servers = self.jobs.get(&task.job).into_iter().flat_map(|job| job.value.spec.servers());
        servers.any(|server| self.lease_of(server) == Some(token))
    }

    pub fn preempts_by_class(&self, job: &Job) -> bool {
        self.class_of(job).is_some_and(|class| class.preempts && self.still_admits(class, job))
    }

    /// How the job ranks against other tenants' jobs before fair share does; 0 unless its class is across tenants. As
    /// in preemption, its user's own number can only lower that.
    pub fn tier(&self, job: &Job) -> i32 {
        let Some(class) = self.class_of(job).filter(|class| class.across_tenants) else { return 0 };
        let tier = job.spec.priority.min(class.value);
        if tier > 0 && !self.still_admits(class, job) { 0 } else { tier }
    }

    /// The class may have got its powers, or been created anew, after it admitted the job.
    fn still_admits(&self, class: &Priority, job: &Job) -> bool {
        !self.is_closed_by_default()
            || self.class_admits(class, Some(job.tenant))
            || class.tenants.is_empty() && self.has_class_from_rule(job)
    }

    /// Whether a job of higher priority may preempt this one.
    pub fn is_preemptible(&self, job: &Job) -> bool {
        self.class_of(job).is_some_and(|class| class.preemptible)
    }

    /// The priority by which the job preempts and is preempted. From level 6, its user's own number can lower that but
    /// not raise it above the value of its class, since any user could otherwise outrank every class.
    pub fn preemption_priority(&self, job: &Job) -> i32 {
        if self.meta.level < 6 { job.spec.priority } else { job.spec.priority.min(self.class_value(job)) }
    }

    /// The value of the job's priority class; 0 if it has none.
    pub fn class_value(&self, job: &Job) -> i32 {
        self.class_of(job).map_or(0, |class| class.value)
    }

    fn class_of(&self, job: &Job) -> Option<&Priority> {
        self.priorities.get(&job.spec.terms.as_ref()?.class)
    }

    /// Checks the lease's own protections, which do not depend on the preempting task.
    pub fn may_be_preempted(&self, lease: &Lease) -> Result<(), Protection> {
        if let Some(verdict) = &lease.verdict {
            return self.grace_cap_for(lease).map(drop).ok_or(Protection::Decided(verdict.kind));
        }
        let (made, budget) = (self.preemption_count(lease), self.meta.settings.planning.preemptions);
        if made >= budget && (budget == 0 || self.meta.level < 2) {
            return Err(Protection::Budget(made));
        }
        self.protected_until_ms(lease).map_or(Ok(()), |until_ms| Err(Protection::LeastRun { until_ms }))
    }

    /// Like [`State::may_be_preempted`], for a tenant that takes back what is guaranteed to it.
    pub fn may_be_reclaimed(&self, lease: &Lease) -> Result<(), Protection> {
        match self.may_be_preempted(lease) {
            Err(Protection::LeastRun { .. }) => {
                self.reclaimable_from_ms(lease).map_or(Ok(()), |until_ms| Err(Protection::LeastRun { until_ms }))
            }
            other => other,
        }
    }

    /// Like [`State::protected_until_ms`], against a guarantee. Where the site caps the grace period, it also bounds
    /// how long a borrower delays a guarantee, so earlier preemptions give no protection.
    pub fn reclaimable_from_ms(&self, lease: &Lease) -> Option<u64> {
        let planning = &self.meta.settings.planning;
        if self.meta.level < 7 || planning.preempt_grace_ms == 0 {
            return self.protected_until_ms(lease);
        }
        let until_ms = lease.started_ms.unwrap_or(lease.granted_ms).saturating_add(planning.min_run_ms);
        (until_ms > self.meta.clock_ms).then_some(until_ms)
    }

    /// The rejection for preempting a protected lease.
    pub(crate) fn refusal(&self, token: Token, protection: Protection) -> Rejection {
        let Some(lease) = self.leases.get(&token) else { return stale(token) };
        let (planning, job) = (&self.meta.settings.planning, lease.value.task.job);
        let why = match protection {
            Protection::Gone => return stale(token),
            Protection::Decided(kind) => return decided(token, kind),
            Protection::Budget(made) => {
                format!("job {job} has made room {made} times, the limit is {}", planning.preemptions)
            }
            Protection::LeastRun { until_ms } => format!(
                "job {job} makes room at {until_ms} ms, the clock is {} ms: its attempt has not run for the least time",
                self.meta.clock_ms
            ),
            Protection::NoGround => {
                format!("job {job}: neither its priority nor a guarantee nor a turn lets this task end it")
            }
            Protection::MadeRoomForIt => format!("job {job}: this task made room for it"),
            Protection::OwnedNode => format!("job {job} runs on a node that another tenant owns"),
            Protection::Guarantee => format!("job {job}: its tenant would fall below what is guaranteed to it"),
        };
        Rejection::new(Code::VictimProtected, why)
    }

    /// The cluster time at which the attempt's minimum run time ends; `None` if it has elapsed.
    pub fn protected_until_ms(&self, lease: &Lease) -> Option<u64> {
        let since_ms = lease.started_ms.unwrap_or(lease.granted_ms);
        let planning = &self.meta.settings.planning;
        let over = if self.meta.level < 2 {
            0
        } else {
            (self.preemption_count(lease) + 1).saturating_sub(planning.preemptions)
        };
        let least_ms = planning.min_run_ms.max(u64::from(over).saturating_mul(OVER_BUDGET_MIN_RUN_MS));
        let until_ms = since_ms.saturating_add(least_ms);
        (until_ms > self.meta.clock_ms).then_some(until_ms)
    }

    /// How often the lease's task has been preempted for others.
    fn preemption_count(&self, lease: &Lease) -> u32 {
        self.tasks.get(&lease.task).map_or(0, |task| u32::from(task.value.displaced))
    }

    // -------------------------------------------------------------------------------------------------------- claims

    /// What tenants, and those above them, will get by claims.
    fn incoming(&self) -> BTreeMap<TenantId, Amounts> {
        self.claims_of(|_| true)
    }

    /// Like `incoming`, but excludes this task's claim.
    pub fn kept_for_others(&self, task: TaskKey) -> BTreeMap<TenantId, Amounts> {
        self.claims_of(|other| other != task)
    }

    fn claims_of(&self, whose: impl Fn(TaskKey) -> bool) -> BTreeMap<TenantId, Amounts> {
        let mut incoming: BTreeMap<TenantId, Amounts> = BTreeMap::new();
        for (task, claim) in self.claims.iter().filter(|(task, _)| whose(**task)) {
            let Some(job) = self.jobs.get(&task.job) else { continue };
            for (id, _) in self.tenant_chain(job.value.tenant) {
                incoming.entry(id).or_default().add(&claim.amounts);
            }
        }
        incoming
    }

    /// The parts that other tasks have claimed on a node.
    fn claimed(&self, node: NodeId, task: TaskKey) -> impl Iterator<Item = (&Claim, &PlacementPart)> + '_ {
        let first = (node, TaskKey { job: JobId(0), index: 0 });
        let here = self.index.claims.range(first..).take_while(move |(of, _)| *of == node);
        let others = here.filter(move |(_, other)| *other != task);
        others.filter_map(move |(_, other)| {
            let claim = self.claims.get(other)?;
            Some((claim, claim.parts.iter().find(|part| part.node == node)?))
        })
    }

    /// A node with `held` leases may get one more for this task. Claims of other tasks count, since they become
    /// leases.
    pub fn takes_lease(&self, node: NodeId, held: usize, task: TaskKey) -> bool {
        held + self.claimed(node, task).count() < self.meta.settings.leases_per_node as usize
    }

    /// The free resources of a node (`alloc`) without those kept for other tasks. What a claim still waits to get from
    /// its victims is not subtracted, as it is not free yet.
    pub fn free_beside_claims<'a>(&'a self, node: NodeId, alloc: &'a Alloc, task: TaskKey) -> Cow<'a, Alloc> {
        let cpu_jobs = Some(CpuJobs::default());
        let mut kept = Alloc { cores_free: vec![0; alloc.cores_free.len()], cpu_jobs, ..Alloc::default() };
        let mut draining: Vec<Token> = Vec::new();
        for (claim, part) in self.claimed(node, task) {
            kept.free_gpus |= mask_of(part);
            kept.take_cpu_job_share(mask_of(part), &part.cores_by_numa, part.mem_mib);
            kept.devices_free.add(&part.devices);
            for (sum, cores) in kept.cores_free.iter_mut().zip(&part.cores_by_numa) {
                *sum = sum.saturating_add(*cores);
            }
            kept.mem_free_mib = kept.mem_free_mib.saturating_add(part.mem_mib);
            draining.extend(&claim.victims);
        }
        let no_device = kept.free_gpus == 0 && kept.devices_free.is_empty();
        if no_device && kept.mem_free_mib == 0 && cores_of(&kept.cores_free) == 0 {
            return Cow::Borrowed(alloc);
        }
        let leases = draining.iter().filter_map(|token| self.leases.get(token));
        let held = leases.flat_map(|lease| &lease.value.parts);
        for part in held.filter(|part| part.node == node && part.state != PartState::Released) {
            for (sum, cores) in kept.cores_free.iter_mut().zip(&part.cores_by_numa) {
                *sum = sum.saturating_sub(*cores);
            }
            kept.mem_free_mib = kept.mem_free_mib.saturating_sub(part.mem_mib);
            kept.release_cpu_job_share(part.gpus, &part.cores_by_numa, part.mem_mib);
        }
        let mut free = alloc.clone();
        self.claimed(node, task).for_each(|(_, part)| free.take_gpus(mask_of(part), part.share));
        free.devices_free.take(&kept.devices_free);
        for (free, kept) in free.cores_free.iter_mut().zip(&kept.cores_free) {
            *free = free.saturating_sub(*kept);
        }
        free.mem_free_mib = free.mem_free_mib.saturating_sub(kept.mem_free_mib);
        if let (Some(held), Some(kept)) = (&mut free.cpu_jobs, kept.cpu_jobs) {
            held.cores = held.cores.saturating_add(kept.cores);
            held.mem_mib = held.mem_mib.saturating_add(kept.mem_mib);
        }
        Cow::Owned(free)
    }

    /// The lease has a verdict and its grace is about to end, so its resources can be counted on.
    pub(crate) fn is_draining(&self, lease: &Lease) -> bool {
        lease.verdict.is_some()
            && self.meta.clock_ms <= self.grace_end_ms(lease).saturating_add(DRAIN_TIMEOUT_MS)
            && self.grace_cap_for(lease).is_none()
            && lease.parts.iter().all(|part| part.state != PartState::Stuck)
    }

    /// What will be free on a node for the task once the leases in `leaving` and all draining ones are gone. Lists the
    /// leases that stay, but not which GPUs they hold.
    pub fn free_after(&self, node: NodeId, leaving: &[Token], task: TaskKey) -> Option<Alloc> {
        let now = self.allocs.get(&node)?;
        let mut alloc =
            fit::alloc_of(&self.nodes.get(&node)?.value, self.cpu_job_share_ppm(), [].into_iter(), now.orphans.clone());
        for token in now.leases.iter().filter(|token| !leaving.contains(token)) {
            let Some(lease) = self.leases.get(token).filter(|lease| !self.is_draining(&lease.value)) else { continue };
            let here = |part: &&Part| part.node == node && part.state != PartState::Released;
            if let Some(part) = lease.value.parts.iter().find(here) {
                alloc.take_resources(part);
                alloc.leases.push(*token);
            }
        }
        for (_, part) in self.claimed(node, task) {
            alloc.take_gpus(mask_of(part), part.share);
            alloc.take_cpu_job_share(mask_of(part), &part.cores_by_numa, part.mem_mib);
            alloc.devices_free.take(&part.devices);
            for (free, cores) in alloc.cores_free.iter_mut().zip(&part.cores_by_numa) {
                *free = free.saturating_sub(*cores);
            }
            alloc.mem_free_mib = alloc.mem_free_mib.saturating_sub(part.mem_mib);
        }
        Some(alloc)
    }

    pub(crate) fn keep_claim(&mut self, task: TaskKey, claim: Claim) {
        self.index.timers.insert(claim.timer(task));
        self.index.claims.extend(claim.parts.iter().map(|part| (part.node, task)));
        self.claims.insert(task, claim);
    }

    /// Whether the job is an array whose tasks may hold several claims at once.
    pub fn has_many_claims(&self, job: JobId) -> bool {
        self.meta.level >= 2 && self.jobs.get(&job).is_some_and(|job| job.value.array().is_some())
    }

    /// The task key that plans use for `task`: in an array, only the next task may start.
    pub(crate) fn front_of(&self, task: TaskKey) -> TaskKey {
        if self.has_many_claims(task.job) { self.front_task(task.job) } else { task }
    }

    /// The first task of an array that may start and has no claim.
    pub fn unclaimed_task(&self, array: JobId) -> Option<TaskKey> {
        let mut next = (0..MAX_ARRAY_CLAIMS).map_while(|nth| self.task_to_start(array, nth));
        next.find(|task| !self.claims.contains(task))
    }

    pub fn claims_of_job(&self, job: JobId) -> impl Iterator<Item = (&TaskKey, &Claim)> + '_ {
        self.claims.range(TaskKey::only(job)..=TaskKey { job, index: u32::MAX })
    }

    /// The tasks whose claim a placement may use: its own, or any of the same array with these GPUs and devices. The
    /// next task of an array takes whichever room is free first.
    pub(crate) fn claimants(&self, place: &TaskPlacement) -> Vec<TaskKey> {
        if !self.has_many_claims(place.task.job) {
            return vec![place.task];
        }
        // A task that takes whole nodes may start with more GPUs than it claimed.
        let job = self.jobs.get(&place.task.job);
        let is_whole = job.is_some_and(|job| job.value.spec.shape.host == HostResources::Whole);
        let is_same = |kept: &PlacementPart, part: &PlacementPart| {
            kept.node == part.node && (is_whole || mask_of(kept) == mask_of(part)) && kept.devices == part.devices
        };
        let is_used = |claim: &Claim| {
            claim.parts.len() == place.parts.len() && claim.parts.iter().zip(&place.parts).all(|(a, b)| is_same(a, b))
        };
        let used = self.claims_of_job(place.task.job).filter(|(_, claim)| is_used(claim));
        let mut used: Vec<TaskKey> = used.map(|(task, _)| *task).collect();
        if used.is_empty() {
            // A placeholder task that owns no claim, so that every claim counts as another task's.
            used.push(TaskKey::only(JobId(0)));
        }
        used
    }

    /// Drops claims, and reassigns an array's remaining ones to its next tasks.
    pub(crate) fn give_up_claims(&mut self, tasks: Vec<TaskKey>) {
        tasks.iter().for_each(|task| self.drop_claim(*task));
        let jobs: BTreeSet<JobId> = tasks.into_iter().map(|task| task.job).collect();
        for job in jobs {
            if self.has_many_claims(job) {
                self.reseat_claims(job);
            }
        }
    }

    /// Gives an array's claims to the tasks that are next now. Mostly these have them already: then nothing changes.
    pub(crate) fn reseat_claims(&mut self, array: JobId) {
        let is_next = |(nth, (task, _)): (u32, (&TaskKey, &Claim))| self.task_to_start(array, nth) == Some(*task);
        if (0..).zip(self.claims_of_job(array)).all(is_next) {
            return;
        }
        let claims: Vec<(TaskKey, Claim)> =
            self.claims_of_job(array).map(|(task, claim)| (*task, claim.clone())).collect();
        claims.iter().for_each(|(task, _)| self.drop_claim(*task));
        for (nth, (_, claim)) in (0..).zip(claims) {
            let Some(task) = self.task_to_start(array, nth) else { return };
            self.keep_claim(task, claim);
        }
    }

    /// Drops the claims of a job that no longer waits, or whose next task has become a job.
    pub(crate) fn drop_claims_of(&mut self, job: JobId) {
        let kept: Vec<TaskKey> = self.claims_of_job(job).map(|(task, _)| *task).collect();
        kept.into_iter().for_each(|task| self.drop_claim(task));
    }

    /// Drops a claim: the resources are free for all tasks.
    pub(crate) fn drop_claim(&mut self, task: TaskKey) {
        let Some(claim) = self.claims.remove(&task) else { return };
        self.index.timers.remove(&claim.timer(task));
        for part in &claim.parts {
            self.index.claims.remove(&(part.node, task));
        }
    }
}

impl Claim {
    pub(crate) fn timer(&self, task: TaskKey) -> Timer {
        Timer { due_ms: self.until_ms, what: TimerKind::Claim(task) }
    }
}

/// The slots of the part's GPUs as a mask.
pub fn mask_of(part: &PlacementPart) -> u128 {
    part.gpu_order.iter().filter(|slot| **slot < 128).fold(0, |mask, slot| mask | 1 << slot)
}
