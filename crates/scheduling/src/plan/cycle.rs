//! The working state of a planning cycle.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use statemachine::jobs::node_exclusion::Exclusions;
use statemachine::nodes::selector::Selector;
use statemachine::record::RuleSet;
use statemachine::spec::Shape;
use statemachine::tenants::budget::Budgets;
use statemachine::{GpuTypeId, JobId, NodeId, State, TaskKey, TenantId, Token};

use super::cache::Cache;
use super::outcome::{MAX_PLACEMENTS_PER_COMMAND, Plan};
use crate::backfill::gpu_availability::GpuAvailability;
use crate::backfill::guarantee_headroom::GuaranteeHeadroom;
use crate::backfill::guaranteed_demand::GuaranteedDemand;
use crate::backfill::held_starts::RecordedStart;
use crate::explain::reason::{ClosestNode, Reason, Requirements, UnavailableNodes};
use crate::placement::candidates::Candidates;
use crate::placement::free_resources::PlanNodes;
use crate::placement::gang_layout::{CycleLayouts, ShapeArena};
use crate::preemption::victims::PreemptibleLeases;
use crate::queue::demand::Demand;
use crate::queue::fair_share::{ArrayStarts, Position, waiting_task};
use crate::queue::files_quota::FilesQuota;
use crate::queue::ledger::Ledger;
use crate::queue::licenses::Licenses;
use crate::queue::quota::PlannedUsage;
use crate::queue::tenant_queue::Carryover;

/// The limits and the starting point of a cycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Work budget. A step examines one node or task: a few hundred nanoseconds, but deterministic, unlike time.
    pub steps: u64,
    pub places: usize,
    /// Maximum number of tasks that are examined and don't start.
    pub passed: usize,
    /// Maximum number of planned starts per pool. `None` uses the cluster's setting.
    pub planned_starts: Option<u32>,
    /// Continue where an earlier cycle over the same state stopped. `None` = from the front.
    pub after: Option<Position>,
    /// `Plan::memory` of the last cycle.
    pub carryover: Arc<Carryover>,
    /// Omit the details from reasons that waiting resolves. The plan is otherwise the same.
    pub in_brief: bool,
}

impl Limits {
    /// For the leader, which shows its reasons to no user.
    pub fn for_leader() -> Self {
        Self { in_brief: true, ..Self::default() }
    }

    /// Limits for a cycle that stops after `passed` blocked tasks. Up to there it plans exactly like a full cycle,
    /// except that CPU-only jobs cannot yield to GPU jobs behind that point.
    pub fn for_queue_front(&self, passed: usize) -> Self {
        Self { passed, after: None, carryover: self.carryover.clone(), ..*self }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            steps: 500_000,
            places: MAX_PLACEMENTS_PER_COMMAND,
            passed: usize::MAX,
            planned_starts: None,
            after: None,
            carryover: Arc::default(),
            in_brief: false,
        }
    }
}

/// Maximum number of failed attempts to plan a start in one pool. Each may scan every node.
const MAX_FAILED_TRIES: u32 = 3;

/// Replaces `MAX_FAILED_TRIES` if jobs without a time limit caused a failure, since a smaller job may still succeed.
const MAX_FAILED_TRIES_ENDLESS: u32 = 8;

/// A planning cycle in progress.
pub(crate) struct Cycle<'a> {
    pub nodes: PlanNodes<'a>,
    pub layouts: CycleLayouts<'a>,
    pub narrowed: Narrowed<'a>,
    pub typed: TypedSizes<'a>,
    pub cache: &'a mut Cache,
    /// Candidate nodes by reservation, shape and bar (see `PlanNodes::bar`).
    pub candidates: BTreeMap<(ReservationScope, &'a Shape, u64), Candidates<'a>>,
    /// Shapes that had no room, with their bar. Resources only shrink within a cycle, and a higher bar leaves less: so
    /// a shape also fails at this bar and at higher ones.
    pub failed: BTreeMap<PlacementKey<'a>, (u64, Arc<Reason>)>,
    /// Bottlenecks of the shapes that `guarantee_headroom` holds back. Used only for explanations.
    pub lacks: BTreeMap<PlacementKey<'a>, Arc<Reason>>,
    pub planned: PlannedUsage,
    /// `planned`, plus the resources held for preempting tasks.
    pub promised: PlannedUsage,
    pub ledger: Ledger,
    /// Caches `Demand::on_all_nodes`.
    pub demands: BTreeMap<&'a Shape, Vec<Demand>>,
    pub guarantee_headroom: GuaranteeHeadroom,
    /// A job that this cycle has not reached yet, and the nodes held idle for it.
    pub idling: Option<(JobId, VecDeque<NodeId>)>,
    /// Carried over from the previous cycle.
    pub carryover: Arc<Carryover>,
    /// The held starts whose nodes this cycle has yet to reserve.
    pub unreserved: Vec<RecordedStart>,
    pub licenses: Licenses,
    /// The balances after this plan's placements, preemptions and planned starts.
    pub budgets: Budgets,
    pub files_quota: FilesQuota,
    pub pools: BTreeMap<Pool, PoolAttempts<'a>>,
    pub availability: GpuAvailability,
    /// Maximum number of planned starts per pool.
    pub starts_per_pool: u32,
    /// Exempts the current task from its pool's limit on planned starts. It had one before, and only that keeps jobs
    /// without a time limit from overtaking it and taking its nodes.
    pub must_plan_start: bool,
    /// Caches `has_endless_below` by tenant and priority.
    pub above_endless: BTreeMap<(TenantId, i32), bool>,
    /// Computed when the first start is planned.
    pub owed: Option<GuaranteedDemand<'a>>,
    /// Tasks for which planning a start failed, each with `Plan::promises` at that time.
    pub unplanned: Vec<(TaskKey, usize)>,
    /// The nodes for which overtaken or aged jobs wait, by the tenant of each job.
    pub awaited_nodes: Vec<(TenantId, NodeId)>,
    /// Present if `Limits::in_brief` is set.
    pub brief: Option<BriefReasons>,
    /// The leases that may be preempted, computed on first use.
    pub open: Option<PreemptibleLeases>,
    pub victims: BTreeSet<Token>,
    /// The tasks that would start without the idle instances of services, computed on first use.
    pub reclaimers: Option<Vec<TaskKey>>,
    /// `planned`, plus what this plan's preemptions free for tasks. Excludes the state's claims, which are counted
    /// separately until they are granted.
    pub coming: PlannedUsage,
    /// The highest priority at which the search for victims has failed.
    pub hopeless: BTreeMap<PreemptionKey<'a>, i32>,
    /// For each array, the tasks that this plan starts or preempts for.
    pub arrays: BTreeMap<JobId, ArrayStarts>,
    /// Jobs and whole arrays that this cycle ignores.
    pub skipped: BTreeSet<JobId>,
    pub steps: u64,
    pub plan: Plan,
}

/// The reservation that a task names, as in `PlanNodes::inside`.
pub(crate) type ReservationScope = Option<usize>;

/// Identifies tasks with the same request. The numbers come first because they settle most comparisons without
/// dereferencing the shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PlacementKey<'a> {
    pub inside: ReservationScope,
    pub counts: [u16; 4],
    pub mem_mib_per_rank: u64,
    pub shape: &'a Shape,
}

impl<'a> PlacementKey<'a> {
    pub(crate) fn new(inside: ReservationScope, shape: &'a Shape) -> Self {
        let counts = [shape.cores_per_rank, shape.gpus_per_rank, shape.ranks_per_node, shape.nodes];
        Self { inside, counts, mem_mib_per_rank: shape.mem_mib_per_rank, shape }
    }
}

/// Identifies tasks that would choose the same victims: reservation, shape, time limit (if there are reservations),
/// caps, whether its class preempts, and its class's value and its priority if it may take a time slice.
pub(crate) type PreemptionKey<'a> = (ReservationScope, &'a Shape, Option<u64>, CapGroup, bool, Option<(i32, i32)>);

/// Tasks that wait for the same nodes: reservation, whether they need no GPUs, accepted types, the nodes that the
/// user selected, if any.
pub(crate) type Pool = (ReservationScope, bool, Vec<GpuTypeId>, Option<Selector>);

#[derive(Default)]
pub(crate) struct PoolAttempts<'a> {
    pub made: u32,
    /// Starts planned for overtaken jobs, which `made` does not count.
    pub overtaken: u32,
    pub failed: u32,
    /// Shapes that got no start because jobs without a time limit must end first.
    pub endless: Vec<&'a Shape>,
    /// A job that might have got a start was skipped. A later job could be promised the same nodes and miss its start.
    pub is_over: bool,
    /// The first tenant that got a planned start for a job within its guarantee.
    pub owed: Option<TenantId>,
}

impl PoolAttempts<'_> {
    /// An earlier job that needs no more got no start, because of jobs without a time limit.
    pub(crate) fn has_failed_for(&self, shape: &Shape) -> bool {
        self.endless.iter().any(|than| needs_at_least(shape, than))
    }

    /// Whether a start may exist for the shape, and no earlier job was skipped.
    pub(crate) fn may_succeed(&mut self, shape: &Shape) -> bool {
        if self.failed < MAX_FAILED_TRIES {
            return true;
        }
        if self.is_over || self.has_failed_for(shape) {
            return false;
        }
        self.is_over = self.endless.is_empty() || self.failed >= MAX_FAILED_TRIES_ENDLESS;
        !self.is_over
    }
}

/// Whether `than` fits wherever `shape` does.
fn needs_at_least(shape: &Shape, than: &Shape) -> bool {
    // 0 stands for the node's share, which grows with the GPUs.
    let is_more = |own: u64, other: u64| if own == 0 || other == 0 { own == other } else { own >= other };
    let cores = |shape: &Shape| u64::from(shape.ranks_per_node) * u64::from(shape.cores_per_rank);
    let mem_mib = |shape: &Shape| u64::from(shape.ranks_per_node).saturating_mul(shape.mem_mib_per_rank);
    shape.nodes >= than.nodes
        && shape.gpus_per_node() >= than.gpus_per_node()
        && is_more(cores(shape), cores(than))
        && is_more(mem_mib(shape), mem_mib(than))
        && (than.min_bandwidth_mbps == 0 || shape == than)
        && (than.topology.as_ref().is_none_or(|near| !near.required) || shape.topology == than.topology)
        && (shape.mix_types, shape.host, &shape.node_selector) == (than.mix_types, than.host, &than.node_selector)
}

impl<'a> Cycle<'a> {
    pub(crate) fn new(
        state: &'a State,
        cache: &'a mut Cache,
        arena: &'a ShapeArena,
        limits: &Limits,
        silent_nodes: &'a BTreeSet<NodeId>,
    ) -> Cycle<'a> {
        cache.begin(state, silent_nodes);
        let (mut unreserved, mut held_until_ms) = (Vec::new(), BTreeMap::new());
        for (start, until_ms) in limits.carryover.held_starts(state, silent_nodes) {
            unreserved.push(start.clone());
            held_until_ms.insert(start.job, until_ms);
        }
        Cycle {
            nodes: PlanNodes::new(state, cache.held.clone(), silent_nodes),
            layouts: CycleLayouts::on(arena),
            narrowed: Narrowed::new(),
            typed: TypedSizes::new(),
            cache,
            candidates: BTreeMap::new(),
            failed: BTreeMap::new(),
            lacks: BTreeMap::new(),
            planned: PlannedUsage::default(),
            promised: PlannedUsage::default(),
            ledger: Ledger::new(state).with_brief_reasons(limits.in_brief),
            demands: BTreeMap::new(),
            guarantee_headroom: GuaranteeHeadroom::default(),
            idling: limits
                .carryover
                .idling
                .clone()
                .filter(|(job, _)| waiting_task(state, TaskKey::only(*job)).is_some()),
            carryover: limits.carryover.clone(),
            unreserved,
            licenses: Licenses::default(),
            budgets: Budgets::default(),
            files_quota: FilesQuota::new(!limits.in_brief),
            pools: BTreeMap::new(),
            availability: GpuAvailability::default(),
            starts_per_pool: limits.planned_starts.unwrap_or(state.meta.settings.planning.reservations),
            must_plan_start: false,
            above_endless: BTreeMap::new(),
            owed: None,
            unplanned: Vec::new(),
            awaited_nodes: Vec::new(),
            brief: limits.in_brief.then(BriefReasons::new),
            open: None,
            reclaimers: None,
            victims: BTreeSet::new(),
            coming: PlannedUsage::default(),
            hopeless: BTreeMap::new(),
            arrays: BTreeMap::new(),
            skipped: BTreeSet::new(),
            steps: 0,
            plan: Plan { base_index: state.meta.applied.index, held_until_ms, ..Plan::default() },
        }
    }

    /// The array's entry in `arrays`.
    pub(crate) fn array_starts(&self, array: JobId) -> ArrayStarts {
        self.arrays.get(&array).copied().unwrap_or_default()
    }
}

/// Shared placeholder reasons, without details.
pub(crate) struct BriefReasons {
    pub busy: Arc<Reason>,
    pub kept: Arc<Reason>,
}

impl BriefReasons {
    fn new() -> Self {
        let needs = Requirements::default();
        let kept = Reason::Reserved {
            needs: needs.clone(),
            job: JobId::default(),
            starts_in_ms: None,
            fits_ms: None,
            may_end: false,
            in_guarantee: false,
        };
        let busy = Reason::GpusBusy {
            needs,
            ready: 0,
            best: ClosestNode::default(),
            unhealthy: 0,
            away: UnavailableNodes::default(),
        };
        Self { busy: Arc::new(busy), kept: Arc::new(kept) }
    }
}

/// Caches the shapes from which a cycle has excluded nodes, keyed by every input of that exclusion.
pub(crate) type Narrowed<'a> = BTreeMap<(ReservationScope, CapGroup, u64, &'a [Shape], Exclusions), &'a [Shape]>;

/// Caches sizes with fewer GPU types; `None` if no nodes could run those.
pub(crate) type TypedSizes<'a> = BTreeMap<(ReservationScope, &'a [Shape], Vec<GpuTypeId>), Option<&'a [Shape]>>;

/// Identifies jobs that have the same limits and the same shared accounts.
pub(crate) type CapGroup = (TenantId, RuleSet);

pub(crate) fn cap_group(job: &statemachine::record::Job) -> CapGroup {
    (job.tenant, job.cap_key().rules)
}
