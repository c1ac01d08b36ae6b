//! The working state of a planning cycle.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use statemachine::jobs::node_exclusion::Exclusions;
use statemachine::nodes::selector::Selector;
use statemachine::spec::Shape;
use statemachine::tenants::budget::Budgets;
use statemachine::{GpuTypeId, JobId, NodeId, State, TaskKey, TenantId, Token};

use super::cache::Cache;
use super::outcome::{MAX_PLACEMENTS_PER_COMMAND, Plan};
use crate::backfill::gpu_availability::GpuAvailability;
use crate::backfill::guarantee_headroom::GuaranteeHeadroom;
use crate::backfill::guaranteed_demand::GuaranteedDemand;
use crate::backfill::quota_headroom::QuotaHeadroom;
use crate::explain::reason::{ClosestNode, Reason, Requirements, UnavailableNodes};
use crate::placement::candidates::Candidates;
use crate::placement::free_resources::Machines;
use crate::placement::gang_layout::{CycleLayouts, ShapeArena};
use crate::preemption::victims::PreemptibleLeases;
use crate::queue::fair_share::{ArrayStarts, Position, waiting_task};
use crate::queue::licenses::Licenses;
use crate::queue::quota::PlannedUsage;
use crate::queue::tenant_queue::Memory;

/// What bounds a cycle, and where it begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Looks at a machine or a task: some hundred nanoseconds each, but deterministic, unlike time.
    pub steps: u64,
    pub places: usize,
    /// Tasks that are looked at and don't start.
    pub passed: usize,
    /// Planned starts of each pool, which is the tasks that accept the same types of GPUs. `None` = by the settings.
    pub planned_starts: Option<u32>,
    /// Continue where an earlier cycle over the same state stopped. `None` = from the front.
    pub after: Option<Position>,
    /// `Plan::memory` of the last cycle.
    pub memory: Arc<Memory>,
    /// Leave the numbers out of reasons that time removes. The plan is the same otherwise.
    pub in_brief: bool,
}

impl Limits {
    /// For the leader, which shows its reasons to no user.
    pub fn for_leader() -> Self {
        Self { in_brief: true, ..Self::default() }
    }

    /// Those of a cycle that ends behind the first tasks that don't start. Until there it plans as a whole cycle does.
    pub fn for_queue_front(&self, passed: usize) -> Self {
        Self { passed, after: None, memory: self.memory.clone(), ..*self }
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
            memory: Arc::default(),
            in_brief: false,
        }
    }
}

/// Tasks of a pool for which no start can be planned, until the planner stops trying: each may cost a look at every
/// machine.
const MAX_FAILED_TRIES: u32 = 3;

/// The same if some of them wait for jobs without a time limit: that says nothing of a job that asks for less.
const MAX_FAILED_TRIES_ENDLESS: u32 = 8;

/// One cycle under way.
pub(crate) struct Cycle<'a> {
    pub machines: Machines<'a>,
    pub cuts: CycleLayouts<'a>,
    pub narrowed: Narrowed<'a>,
    pub cache: &'a mut Cache,
    /// By reservation, shape and bar.
    pub seats: BTreeMap<(ReservationScope, &'a Shape, u64), Candidates<'a>>,
    /// Shapes that had no room, with their bar. Resources only shrink within a cycle, and a higher bar leaves less: so
    /// a shape also fails at this bar and at higher ones.
    pub failed: BTreeMap<PlacementKey<'a>, (u64, Arc<Reason>)>,
    /// What shapes lack whose tasks stand behind `firsts`. It is told, and decides nothing.
    pub lacks: BTreeMap<PlacementKey<'a>, Arc<Reason>>,
    pub planned: PlannedUsage,
    /// `planned` and what is kept from now on, for tasks that jobs make room for.
    pub promised: PlannedUsage,
    /// What the planned starts need of the tenants' limits.
    pub allowances: QuotaHeadroom,
    pub firsts: GuaranteeHeadroom,
    /// Machines that idle for a job which this cycle has not come to yet.
    pub idling: Option<(JobId, VecDeque<NodeId>)>,
    /// Of the last cycle.
    pub memory: Arc<Memory>,
    pub licenses: Licenses,
    /// The balances after this plan's placements, preemptions and planned starts.
    pub budgets: Budgets,
    pub pools: BTreeMap<Pool, PoolAttempts<'a>>,
    pub prospects: GpuAvailability,
    /// Most planned starts of a pool.
    pub starts_per_pool: u32,
    /// The examined task gets a planned start whatever others of its pool have got: it had one before, and jobs without
    /// a time limit stand behind it for that alone. Without one they would take its machines.
    pub is_sure: bool,
    /// By tenant and priority, whether jobs of a lower one wait there that have no time limit.
    pub above_endless: BTreeMap<(TenantId, i32), bool>,
    /// Found once a start is to be planned.
    pub owed: Option<GuaranteedDemand<'a>>,
    /// Tasks that were to get a planned start and did not, with `Plan::promises` at that time.
    pub unkept: Vec<(TaskKey, usize)>,
    /// The reasons without numbers, if these are wanted.
    pub brief: Option<BriefReasons>,
    /// The running jobs that may be ended, once they are needed.
    pub open: Option<PreemptibleLeases>,
    pub victims: BTreeSet<Token>,
    /// `planned` and what preemptions free for tasks. The state's claims are not in it: they count by themselves until
    /// they are granted.
    pub coming: PlannedUsage,
    /// The highest priority for which no preemption made room.
    pub hopeless: BTreeMap<PreemptionKey<'a>, i32>,
    /// Tasks of arrays that start, or for which room is made, beside those that have begun.
    pub arrays: BTreeMap<JobId, ArrayStarts>,
    /// Jobs and whole arrays that this cycle ignores.
    pub skipped: BTreeSet<JobId>,
    pub steps: u64,
    pub plan: Plan,
}

/// The reservation that a task names, as in `Machines::inside`.
pub(crate) type ReservationScope = Option<usize>;

/// What the tasks of one shape ask for. The numbers stand in front because shapes lie apart in memory, and most differ
/// in them.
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

/// Tasks for which the same preemptions make room: reservation, shape, time limit (if there are reservations), tenant,
/// whether its class preempts, and the priority if it may take a turn.
pub(crate) type PreemptionKey<'a> = (ReservationScope, &'a Shape, Option<u64>, TenantId, bool, Option<i32>);

/// Tasks that wait for the same machines: reservation, whether they need no GPUs, accepted types, the machines that the
/// user selected, if any.
pub(crate) type Pool = (ReservationScope, bool, Vec<GpuTypeId>, Option<Selector>);

#[derive(Default)]
pub(crate) struct PoolAttempts<'a> {
    pub made: u32,
    /// Starts planned for overtaken jobs, which `made` does not count.
    pub overtaken: u32,
    pub failed: u32,
    /// Those that failed because jobs without a time limit must end first.
    pub endless: Vec<&'a Shape>,
    /// A job was passed over that may have a start. One behind it could be told the same machines, and miss its start.
    pub is_over: bool,
    /// The first tenant that got one for a job within its guarantee.
    pub owed: Option<TenantId>,
}

impl PoolAttempts<'_> {
    /// An earlier job that needs no more got no start, because of jobs without a time limit.
    pub(crate) fn has_failed_for(&self, shape: &Shape) -> bool {
        self.endless.iter().any(|than| asks_no_less(shape, than))
    }

    /// A start may be found for the shape, and none before it was passed over.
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

/// Wherever the first shape has room, the second has it, too.
fn asks_no_less(shape: &Shape, than: &Shape) -> bool {
    // 0 stands for the machine's share, which grows with the GPUs.
    let is_more = |own: u64, other: u64| if own == 0 || other == 0 { own == other } else { own >= other };
    let cores = |shape: &Shape| u64::from(shape.ranks_per_node) * u64::from(shape.cores_per_rank);
    let mem_mib = |shape: &Shape| u64::from(shape.ranks_per_node).saturating_mul(shape.mem_mib_per_rank);
    shape.nodes >= than.nodes
        && shape.gpus_per_node() >= than.gpus_per_node()
        && is_more(cores(shape), cores(than))
        && is_more(mem_mib(shape), mem_mib(than))
        && (than.min_bandwidth_mbps == 0 || shape == than)
        && (than.topology.as_ref().is_none_or(|near| !near.required) || shape.topology == than.topology)
        && (shape.mix_types, &shape.machines) == (than.mix_types, &than.machines)
}

impl<'a> Cycle<'a> {
    pub(crate) fn new(
        state: &'a State,
        cache: &'a mut Cache,
        shelf: &'a ShapeArena,
        limits: &Limits,
        unheard: &'a BTreeSet<NodeId>,
    ) -> Cycle<'a> {
        cache.begin(state, unheard);
        Cycle {
            machines: Machines::new(state, cache.held.clone(), unheard),
            cuts: CycleLayouts::on(shelf),
            narrowed: Narrowed::new(),
            cache,
            seats: BTreeMap::new(),
            failed: BTreeMap::new(),
            lacks: BTreeMap::new(),
            planned: PlannedUsage::default(),
            promised: PlannedUsage::default(),
            allowances: QuotaHeadroom::default(),
            firsts: GuaranteeHeadroom::default(),
            idling: limits.memory.idling.clone().filter(|(job, _)| waiting_task(state, TaskKey::only(*job)).is_some()),
            memory: limits.memory.clone(),
            licenses: Licenses::default(),
            budgets: Budgets::default(),
            pools: BTreeMap::new(),
            prospects: GpuAvailability::default(),
            starts_per_pool: limits.planned_starts.unwrap_or(state.meta.settings.planning.reservations),
            is_sure: false,
            above_endless: BTreeMap::new(),
            owed: None,
            unkept: Vec::new(),
            brief: limits.in_brief.then(BriefReasons::new),
            open: None,
            victims: BTreeSet::new(),
            coming: PlannedUsage::default(),
            hopeless: BTreeMap::new(),
            arrays: BTreeMap::new(),
            skipped: BTreeSet::new(),
            steps: 0,
            plan: Plan { base_index: state.meta.applied.index, ..Plan::default() },
        }
    }

    /// What `arrays` has of this one.
    pub(crate) fn array_starts(&self, array: JobId) -> ArrayStarts {
        self.arrays.get(&array).copied().unwrap_or_default()
    }
}

/// Reasons without numbers.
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

/// The shapes that a cycle has narrowed, by all that they depend on.
pub(crate) type Narrowed<'a> = BTreeMap<(ReservationScope, TenantId, u64, &'a [Shape], Exclusions), &'a [Shape]>;
