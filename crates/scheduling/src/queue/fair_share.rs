//! The order in which waiting tasks are examined. `plan` decides whether they start.
//!
//! Between the children of one tenant: those within their guarantee go first, then one for whose first task GPUs idle,
//! then those with the lowest dominant share by weight (DRF, Ghodsi 2011, in a tree), then those whose first task is
//! the oldest. A tenant's own tasks count as one more child of weight 1. Inside a tenant: priority, `nice`, the user's
//! GPUs, response ratio (`tenant_queue`). The policy `fifo` ignores tenants and users: priority, `nice`, place in the queue.
//!
//! If a tenant's first task would exceed its guarantee, its first task within the guarantee goes ahead, because it
//! would otherwise preempt borrowers that have just started. It does not overtake an aged task or one with a planned
//! start. Those go first instead, ranked after other tenants' guaranteed tasks and before all borrowers.
//!
//! An aged task goes before all younger ones of its tenant (under `fifo`: of the cluster), the oldest first, whatever
//! the priorities.
//!
//! A task that an operator has pushed goes before all others of its tenant, and before those of other tenants unless
//! they are within a guarantee. Of two pushes, the later goes first.
//!
//! A tier (`tiers`) ranks after guarantees, pushes and tasks for which GPUs idle, and before shares and aged tasks.
//!
//! A share is the dominant share of current usage plus that of the average usage over the half-life. It changes with
//! every placement.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use statemachine::record::{Job, MILLI_PER_GPU, Phase, Task, Tenant};
use statemachine::settings::OrderBy;
use statemachine::spec::{JobSpec, Shape};
use statemachine::state::{QueueKey, UserLoad};
use statemachine::tenants::quota::{Amounts, Usage};
use statemachine::{GpuTypeId, JobId, State, TaskKey, TenantId};

use super::quota::has_guarantees;
use super::tenant_queue::{self, Carryover};
use super::tiers::{LaneCursors, Lanes, has_tiers, tier_of};

/// Fixed-point scale of shares.
const SHARE_SCALE: u128 = 1_000_000_000_000;

/// ln 2 in millionths: a constant use of 1 for ever leaves a decayed sum of half-life / ln 2.
const LN_2: u128 = 693_147;

/// A resumable position in the queue order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    passed: BTreeMap<TenantId, LaneCursors>,
    /// Tasks that were visited out of order: aged ones, and those within a guarantee.
    early: BTreeSet<QueueKey>,
    /// Tasks with planned starts, in the order; set by `plan`.
    pub(crate) planned: Vec<QueueKey>,
}

/// Walks the tree of tenants that have waiting tasks, task by task.
pub struct Order<'a> {
    state: &'a State,
    capacity: Amounts,
    tree: BTreeMap<TreeNode, TreeNodeState>,
    passed: Position,
    /// The tasks of each tenant by priority and ratio.
    queues: BTreeMap<TenantId, Lanes<'a>>,
    /// Each tenant's unvisited tasks from `early_tasks`.
    aged: BTreeMap<TenantId, VecDeque<QueueKey>>,
    /// Each tenant's first tasks within a guarantee, in order, computed on demand. Usage only grows, so a task that no
    /// longer fits is dropped.
    within: BTreeMap<TenantId, VecDeque<QueueKey>>,
    /// Some tenant has a guarantee, and several tenants have tasks waiting.
    has_rivals: bool,
    has_tiers: bool,
    /// Some job in a positive tier waits.
    is_tier_waiting: bool,
    carryover: Arc<Carryover>,
}

/// What a planning cycle knows of the nodes, and of the last cycle.
pub(crate) struct OrderContext<'b, 'a> {
    pub capacity: Amounts,
    /// Whether some node could run such a job.
    pub could_run: &'b mut dyn FnMut(&'a JobSpec) -> bool,
    pub carryover: Arc<Carryover>,
}

/// Counts the tasks of one array that a planning cycle admits.
#[derive(Clone, Copy, Default)]
pub(crate) struct ArrayStarts {
    /// Tasks that the plan starts.
    pub placed: u32,
    /// Tasks that wait for their preemption victims.
    pub claimed: u32,
}

impl ArrayStarts {
    pub fn all(self) -> u32 {
        self.placed.saturating_add(self.claimed)
    }
}

/// A node of the tenant tree: the root, a tenant with its descendants, or a tenant's own tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TreeNode {
    Root,
    Tenant(TenantId),
    Own(TenantId),
}

/// How a tree node's first task relates to the guarantees of its tenant and its ancestors. Lower goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Guarantee {
    /// The task is within a guarantee.
    Within,
    /// An operator has pushed the task. It stays behind guaranteed tasks, which would reclaim its GPUs at once.
    Pushed(Reverse<u64>),
    /// The task exceeds the guarantees, but stays ahead of a smaller one that does not.
    Before,
    Beyond,
}

/// Sort key among siblings. Lower goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    guarantee: Guarantee,
    /// False if GPUs are held idle for the first task and its start is known, so that it keeps its turn.
    can_wait: bool,
    tier: Reverse<i32>,
    /// In `SHARE_SCALE`ths, divided by the weight.
    share: u64,
    /// Place of the first task in the queue.
    seq: u64,
}

#[derive(Clone, Debug, Default)]
struct TreeNodeState {
    used: Amounts,
    past: Usage,
    weight: u32,
    /// Share of its current and past use, in `SHARE_SCALE`ths, divided by the weight.
    share: u64,
    /// The first task of this subtree, with its rank; `None` if none is left.
    first: Option<(Rank, QueueKey)>,
    /// The children that have tasks left, in reverse order.
    below: Vec<(Rank, TreeNode)>,
}

impl TreeNodeState {
    /// Binary-searches `below` for a child.
    fn place_of(&self, ranked: &(Rank, TreeNode)) -> Result<usize, usize> {
        self.below.binary_search_by(|other| ranked.cmp(other))
    }
}

impl<'a> Order<'a> {
    /// Resumes from a position, which must come from the same state.
    pub fn new(state: &'a State, passed: Position) -> Self {
        Self::with_context(
            state,
            passed,
            OrderContext { capacity: capacity(state), could_run: &mut |_| true, carryover: Arc::default() },
        )
    }

    pub(crate) fn with_context(state: &'a State, passed: Position, known: OrderContext<'_, 'a>) -> Self {
        let OrderContext { capacity, could_run, carryover } = known;
        let (tree, queues, aged, within) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let is_fair = state.meta.settings.planning.order == OrderBy::Fair;
        let has_rivals = is_fair && has_guarantees(state) && waiting_tenants(state).nth(1).is_some();
        let has_tiers = has_tiers(state);
        let mut order = Self {
            state,
            capacity,
            tree,
            passed,
            queues,
            aged,
            within,
            has_rivals,
            has_tiers,
            is_tier_waiting: false,
            carryover,
        };
        order.tree.insert(TreeNode::Root, TreeNodeState::default());
        let below = sums_below(state);
        for tenant in waiting_tenants(state) {
            order.insert_tenant(tenant, &below);
            let passed = order.passed.passed.get(&tenant).cloned().unwrap_or_default();
            order.queues.insert(tenant, Lanes::new(state, tenant, passed, &order.passed.early, &order.carryover));
        }
        order.is_tier_waiting = order.queues.values().any(|lanes| lanes.first_ahead().is_some());
        for tenant in waiting_tenants(state) {
            let early = order.early_tasks(tenant, could_run);
            order.aged.insert(tenant, early);
            order.rank(tenant);
        }
        order
    }

    /// The tenant's unvisited tasks that go before its queue: pushed ones, then those for which GPUs idle if a tier
    /// could take these, then aged ones.
    fn early_tasks(&self, tenant: TenantId, could_run: &mut dyn FnMut(&'a JobSpec) -> bool) -> VecDeque<QueueKey> {
        let state = self.state;
        let mut early: VecDeque<QueueKey> = pushed_tasks(state, tenant).collect();
        let mut aged = aged_tasks(state, tenant, could_run);
        if self.has_tiers {
            // An aged task in a tier is first in its own lane.
            aged.retain(|key| tier_of(state, key.task.job) <= 0);
        }
        if self.is_tier_waiting {
            let mut promised = self.carryover.promised_tasks(state, tenant);
            promised.retain(|key| !early.contains(key) && self.keeps_turn(key.task.job));
            aged.retain(|key| !promised.contains(key));
            early.extend(promised);
        }
        early.extend(aged);
        early.retain(|key| !self.passed.early.contains(key));
        early
    }

    /// Whether the job goes first because GPUs idle for it. One that would be preemptible does not hold up a tier.
    fn keeps_turn(&self, id: JobId) -> bool {
        let is_preemptible = || self.state.jobs.get(&id).is_some_and(|job| self.state.is_preemptible(&job.value));
        self.carryover.is_promised(id) && !(self.is_tier_waiting && is_preemptible())
    }

    /// The position from which a later cycle can resume.
    pub fn position(self) -> Position {
        let passed = self.queues.into_iter().map(|(tenant, line)| (tenant, line.into_passed())).collect();
        Position { passed, ..self.passed }
    }

    pub fn has_more(&self) -> bool {
        self.tree.get(&TreeNode::Root).is_some_and(|root| !root.below.is_empty())
    }

    /// Whether the tenant's last visited task held back jobs without a time limit, only by its planned start.
    pub(crate) fn released_held_jobs(&self, tenant: TenantId) -> bool {
        self.queues.get(&tenant).is_some_and(Lanes::released_held_jobs)
    }

    /// Records that a task of this job starts, or that a task of this array gets a claim. An array with more startable
    /// tasks rejoins the queue. The caller must call `placed` next.
    pub(crate) fn started(&mut self, key: QueueKey, job: &'a Job, takes: &Amounts, coming: ArrayStarts) {
        let id = key.task.job;
        let goes_on = job.array().is_some() && self.state.task_to_start(id, coming.all()).is_some();
        if let Some(line) = self.queues.get_mut(&key.tenant) {
            line.start((id, job), UserLoad::of(takes), goes_on);
        }
        if let Some(aged) = self.aged.get_mut(&key.tenant).filter(|_| goes_on && job.push().is_some()) {
            aged.push_front(QueueKey { task: TaskKey::only(id), ..key });
        }
        let was_within = self.is_within(key.tenant, Some(&job.spec.shape));
        let Some(within) = self.within.get_mut(&key.tenant) else { return };
        if goes_on {
            within.push_back(QueueKey { task: TaskKey::only(id), ..key });
        } else if was_within && within.is_empty() {
            // The scan was bounded, so repeat it. After a task that borrows, it could find nothing new.
            self.within.remove(&key.tenant);
        }
    }

    /// Charges a placement to the shares of the tenant and its ancestors.
    pub fn placed(&mut self, tenant: TenantId, takes: &Amounts) {
        let above = self.state.tenant_chain(tenant).map(|(id, _)| TreeNode::Tenant(id));
        for place in std::iter::once(TreeNode::Own(tenant)).chain(above) {
            if let Some(standing) = self.tree.get_mut(&place) {
                standing.used.add(takes);
                standing.share = share(standing, &self.capacity, self.state.meta.settings.usage_half_life_ms);
            }
        }
        self.rank(tenant);
    }

    /// Adds tree nodes for a tenant, its ancestors and its own tasks.
    fn insert_tenant(&mut self, tenant: TenantId, below: &BTreeMap<TenantId, (Amounts, Usage)>) {
        let (usage, half_life_ms) = (self.state.usage_now(), self.state.meta.settings.usage_half_life_ms);
        for (id, account) in self.state.tenant_chain(tenant) {
            let past = usage(account);
            let mut standing = TreeNodeState {
                used: account.used.clone(),
                past,
                weight: account.policy.weight,
                ..TreeNodeState::default()
            };
            if id == tenant {
                let mut own = TreeNodeState { weight: 1, ..standing.clone() };
                if let Some((used, past)) = below.get(&id) {
                    own.used.take(used);
                    own.past.gpu_ms = own.past.gpu_ms.saturating_sub(past.gpu_ms);
                    own.past.core_ms = own.past.core_ms.saturating_sub(past.core_ms);
                }
                own.share = share(&own, &self.capacity, half_life_ms);
                self.tree.insert(TreeNode::Own(id), own);
            }
            standing.share = share(&standing, &self.capacity, half_life_ms);
            self.tree.entry(TreeNode::Tenant(id)).or_insert(standing);
        }
    }

    /// Re-ranks a tenant's own tasks and every tree node above them.
    fn rank(&mut self, tenant: TenantId) {
        let first = self.next_of(tenant);
        self.set_first_task(
            TreeNode::Own(tenant),
            TreeNode::Tenant(tenant),
            first.map(|key| (self.own_rank(key), key)),
        );
        let state = self.state;
        for (id, account) in state.tenant_chain(tenant) {
            let first = self.first_below(id, account);
            self.set_first_task(TreeNode::Tenant(id), account.parent.map_or(TreeNode::Root, TreeNode::Tenant), first);
        }
    }

    /// How a task ranks before any guarantee is considered.
    fn own_rank(&self, key: QueueKey) -> Guarantee {
        // This runs for every task, so it avoids the look-up while nothing is pushed.
        if self.state.index.pushed.is_empty() {
            return Guarantee::Beyond;
        }
        let push = self.state.jobs.get(&key.task.job).and_then(|job| job.value.push());
        push.map_or(Guarantee::Beyond, |push| Guarantee::Pushed(Reverse(push.serial)))
    }

    /// The first task below a tenant: that of the first child, or of the first one within the tenant's guarantee.
    fn first_below(&self, id: TenantId, account: &Tenant) -> Option<(Guarantee, QueueKey)> {
        let below = &self.tree.get(&TreeNode::Tenant(id))?.below;
        let has_guarantee = !account.policy.guaranteed.is_empty();
        let is_within =
            |key: QueueKey| has_guarantee && self.is_guaranteed(id, account, shape_of(self.state, key.task));
        let of = |(rank, place): &(Rank, TreeNode)| {
            let (_, key) = self.tree.get(place)?.first?;
            let own = match self.within.get(&key.tenant).and_then(VecDeque::front) {
                _ if is_within(key) => Guarantee::Within,
                Some(behind) if is_within(*behind) => Guarantee::Before,
                _ => Guarantee::Beyond,
            };
            Some((rank.guarantee.min(own), key))
        };
        let first = of(below.last()?)?;
        if first.0 == Guarantee::Within || !self.has_rivals || !self.has_guaranteed_left(id, account) {
            return Some(first);
        }
        let mut others = below.iter().rev().skip(1).take(MAX_CHILDREN_SCANNED).filter_map(of);
        let Some(within) = others.find(|(guarantee, _)| *guarantee == Guarantee::Within) else { return Some(first) };
        let stays = self.carryover.planned.contains(&first.1.task.job);
        Some(if stays { (first.0.min(Guarantee::Before), first.1) } else { within })
    }

    /// Sets a tree node's first task, and its rank among the children of `above`.
    fn set_first_task(&mut self, place: TreeNode, above: TreeNode, first: Option<(Guarantee, QueueKey)>) {
        let order = self.state.meta.settings.planning.order;
        let aged = order == OrderBy::Fifo && first.is_some_and(|(_, key)| self.first_aged(key.tenant) == Some(key));
        // `fifo` ignores guarantees.
        let first =
            first.map(|(guarantee, key)| (if order == OrderBy::Fifo { self.own_rank(key) } else { guarantee }, key));
        let keeps_turn = first.is_some_and(|(_, key)| self.keeps_turn(key.task.job));
        let Some(standing) = self.tree.get_mut(&place) else { return };
        let ranked = first.map(|(guarantee, key)| {
            let rank = match order {
                OrderBy::Fair => Rank {
                    guarantee,
                    can_wait: !keeps_turn,
                    tier: Reverse(if self.has_tiers { tier_of(self.state, key.task.job) } else { 0 }),
                    share: standing.share,
                    seq: key.seq,
                },
                OrderBy::Fifo => {
                    let share = urgency(self.state, key, aged);
                    Rank { guarantee, can_wait: true, tier: Reverse(0), share, seq: key.seq }
                }
            };
            (rank, key)
        });
        let before = std::mem::replace(&mut standing.first, ranked);
        let Some(above) = self.tree.get_mut(&above) else { return };
        if let Some(at) = before.and_then(|(rank, _)| above.place_of(&(rank, place)).ok()) {
            above.below.remove(at);
        }
        if let Some((rank, _)) = ranked {
            let at = above.place_of(&(rank, place)).unwrap_or_else(|at| at);
            above.below.insert(at, (rank, place));
        }
    }

    fn first_aged(&self, tenant: TenantId) -> Option<QueueKey> {
        self.aged.get(&tenant)?.front().copied()
    }

    fn next_of(&mut self, tenant: TenantId) -> Option<QueueKey> {
        let lanes = self.queues.get(&tenant)?;
        let precedes_tiers = |key: &QueueKey| self.own_rank(*key) != Guarantee::Beyond || self.keeps_turn(key.task.job);
        let aged = self.first_aged(tenant).filter(|key| lanes.first_ahead().is_none() || precedes_tiers(key));
        let first = aged.or_else(|| lanes.first())?;
        let stays = aged.is_some() || self.carryover.planned.contains(&first.task.job);
        let within = self.first_within(tenant, first);
        Some(within.filter(|_| !stays).unwrap_or(first))
    }

    /// The tenant's first task within a guarantee, if `first` is not and another tenant could go before it.
    fn first_within(&mut self, tenant: TenantId, first: QueueKey) -> Option<QueueKey> {
        let state = self.state;
        let mut chain = state.tenant_chain(tenant);
        let has_left = self.has_rivals && chain.any(|(id, account)| self.has_guaranteed_left(id, account));
        if !has_left || self.is_within(tenant, shape_of(state, first.task)) {
            return None;
        }
        let mut found = match self.within.remove(&tenant) {
            Some(found) => found,
            None => {
                let fits = |job: &Job| self.is_within(tenant, Some(&job.spec.shape));
                self.queues.get(&tenant)?.first_matching(&fits, &self.passed.early)
            }
        };
        while found.front().is_some_and(|next| !self.is_within(tenant, shape_of(state, next.task))) {
            found.pop_front();
        }
        let next = found.front().copied();
        self.within.insert(tenant, found);
        next
    }

    /// Whether the shape fits the guarantee of the tenant or of an ancestor.
    fn is_within(&self, tenant: TenantId, shape: Option<&Shape>) -> bool {
        self.state.tenant_chain(tenant).any(|(id, account)| self.is_guaranteed(id, account, shape))
    }

    /// The tenant's usage, including this traversal's placements.
    fn used_by<'b>(&'b self, id: TenantId, account: &'b Tenant) -> &'b Amounts {
        self.tree.get(&TreeNode::Tenant(id)).map_or(&account.used, |standing| &standing.used)
    }

    fn has_guaranteed_left(&self, id: TenantId, account: &Tenant) -> bool {
        let mut guaranteed = account.policy.guarantees_milli();
        guaranteed.any(|(gpu_type, guaranteed)| self.used_by(id, account).milli_of(gpu_type) < guaranteed)
    }

    /// Whether the shape fits this tenant's own guarantee.
    fn is_guaranteed(&self, id: TenantId, account: &Tenant, shape: Option<&Shape>) -> bool {
        let shape = shape.filter(|_| !account.policy.guaranteed.is_empty());
        shape.is_some_and(|shape| is_within_guarantee(account, self.used_by(id, account), shape))
    }
}

impl Iterator for Order<'_> {
    type Item = QueueKey;

    fn next(&mut self) -> Option<QueueKey> {
        let (key, job) = self.next_job()?;
        let is_array = job.is_some_and(|job| job.array().is_some());
        let task = if is_array { self.state.front_task(key.task.job) } else { key.task };
        Some(QueueKey { task, ..key })
    }
}

impl<'a> Order<'a> {
    /// The next task and its job. An array is queued only once, so its key identifies no particular task.
    pub(crate) fn next_job(&mut self) -> Option<(QueueKey, Option<&'a Job>)> {
        let (_, lowest) = self.tree.get(&TreeNode::Root)?.below.last()?;
        let (_, key) = self.tree.get(lowest)?.first?;
        let state = self.state;
        let look_up = || state.jobs.get(&key.task.job).map(|job| &job.value);
        let line = self.queues.get_mut(&key.tenant)?;
        let aged = self.aged.get_mut(&key.tenant).filter(|aged| aged.front() == Some(&key));
        let is_early = aged.is_some() || line.first() != Some(key);
        if let Some(aged) = aged {
            aged.pop_front();
        }
        if let Some(within) = self.within.get_mut(&key.tenant) {
            within.retain(|other| *other != key);
        }
        let job = if is_early {
            self.passed.early.insert(key);
            line.leave(key, &self.passed.early);
            look_up()
        } else {
            line.pass(&self.passed.early)
        };
        self.rank(key.tenant);
        Some((key, job))
    }
}

/// All waiting tasks, in the order in which they would start if each had room in its turn.
pub fn queue(state: &State) -> impl Iterator<Item = QueueKey> + '_ {
    walk(state, Arc::default(), |_| 1)
}

/// All pending tasks in the order of a cycle with this memory that starts `starts(job)` tasks of each job.
pub(crate) fn walk<'a>(
    state: &'a State,
    carryover: Arc<Carryover>,
    starts: impl Fn(JobId) -> usize + 'a,
) -> impl Iterator<Item = QueueKey> + 'a {
    let known = OrderContext { capacity: capacity(state), could_run: &mut |_| true, carryover };
    let mut order = Order::with_context(state, Position::default(), known);
    let most = order.capacity.gpu_milli.iter().max_by_key(|(_, count)| **count).map(|(gpu_type, _)| *gpu_type);
    std::iter::from_fn(move || {
        let key = order.next()?;
        for _ in 0..starts(key.task.job) {
            order.placed(
                key.tenant,
                &shape_of(state, key.task).map(|shape| estimated_demand(shape, most)).unwrap_or_default(),
            );
        }
        Some(key)
    })
}

/// Maximum number of children of a tenant that are examined for one within its guarantee.
const MAX_CHILDREN_SCANNED: usize = 16;

/// Maximum number of tasks of a tenant that count as aged at a time. Others follow when these have started.
const MAX_AGED_TASKS: usize = 64;
/// Bounds on the search for aged tasks: tasks per priority, and priorities, from the lowest.
const MAX_AGED_SCANNED: usize = 4_096;
const MAX_AGED_PRIORITIES: usize = 64;

/// The tenant's pushed tasks, the latest push first.
fn pushed_tasks(state: &State, tenant: TenantId) -> impl Iterator<Item = QueueKey> + '_ {
    let from_first = state.index.pushed.range((tenant, Reverse(u64::MAX), QueueKey::first_of(tenant))..);
    from_first.take_while(move |(of, ..)| *of == tenant).map(|(.., key)| *key)
}

/// The tenant's aged tasks, the oldest first, without pushed ones and those that no node could run.
fn aged_tasks<'a>(state: &'a State, tenant: TenantId, could_run: &mut dyn FnMut(&'a JobSpec) -> bool) -> Vec<QueueKey> {
    if state.meta.settings.planning.aged_after_ms == 0 {
        return Vec::new();
    }
    let mut aged = Vec::new();
    let mut below = Bound::Excluded(QueueKey::first_of(TenantId(tenant.0.saturating_add(1))));
    for _ in 0..MAX_AGED_PRIORITIES {
        let last = state.index.queue.range((Bound::Included(QueueKey::first_of(tenant)), below)).next_back();
        let Some((last, ())) = last else { break };
        // Within one priority the oldest stands first.
        let first = QueueKey { seq: 0, task: TaskKey { job: JobId(0), index: 0 }, ..*last };
        let equal = state.index.queue.range(first..=*last).map(|(key, ())| *key);
        let old = equal.take_while(|key| is_old(state, key.task)).take(MAX_AGED_SCANNED);
        let mut runs = |key: &QueueKey| {
            state.jobs.get(&key.task.job).is_some_and(|job| job.value.push().is_none() && could_run(&job.value.spec))
        };
        aged.extend(old.filter(|key| is_aged(state, key.task) && runs(key)).take(MAX_AGED_TASKS));
        below = Bound::Excluded(first);
    }
    aged.sort_unstable_by_key(|key| key.seq);
    aged.truncate(MAX_AGED_TASKS);
    aged
}

/// The job and the task's record, if the task may start. A task that never left its first PENDING has no record.
pub(crate) fn waiting_task(state: &State, key: TaskKey) -> Option<(&Job, Option<&Task>)> {
    let job = &state.jobs.get(&key.job)?.value;
    let task = state.tasks.get(&key).map(|task| &task.value);
    let pending = task.is_none_or(|task| task.phase == Phase::Pending);
    let has_begun = job.array().is_some_and(|(array, progress)| progress.unheld(array) == 0);
    let may_start = pending && !has_begun && !state.is_barred(job) && job.ended.is_none();
    may_start.then_some((job, task))
}

/// Whether the task is still pending, and neither held nor blocked by a dependency.
pub fn is_waiting(state: &State, task: TaskKey) -> bool {
    waiting_task(state, task).is_some()
}

/// Whether the task has been eligible for long enough to go before younger ones. A push has the same effect.
pub fn is_aged(state: &State, task: TaskKey) -> bool {
    if !state.index.pushed.is_empty() && state.jobs.get(&task.job).is_some_and(|job| job.value.push().is_some()) {
        return true;
    }
    let aged_after_ms = state.meta.settings.planning.aged_after_ms;
    let begin_ms = state.jobs.get(&task.job).map_or(0, |job| job.value.spec.begin_wall_ms());
    let is_running_array = state.jobs.get(&task.job).is_some_and(|job| tenant_queue::is_running_array(&job.value));
    !is_running_array && is_old(state, task) && state.meta.wall_ms >= begin_ms.saturating_add_unsigned(aged_after_ms)
}

fn is_old(state: &State, task: TaskKey) -> bool {
    let aged_after_ms = state.meta.settings.planning.aged_after_ms;
    let submitted_ms = state.jobs.get(&task.job).map(|job| job.value.submitted_clock_ms);
    aged_after_ms > 0 && submitted_ms.is_some_and(|at_ms| state.meta.clock_ms >= at_ms.saturating_add(aged_after_ms))
}

/// FIFO sort key: aged tasks first, then the highest priority, then the lowest `nice`.
fn urgency(state: &State, key: QueueKey, aged: bool) -> u64 {
    if aged {
        return 0;
    }
    let behind = i64::from(i32::MAX) - i64::from(key.priority.0);
    let nice = state.jobs.get(&key.task.job).map_or(0, |job| job.value.spec.nice());
    ((behind.unsigned_abs() + 1) << 16) + u64::from(nice.abs_diff(i16::MIN))
}

/// What a gang would take before its nodes are known, with GPUs of its first accepted type or of the cluster's
/// commonest.
fn estimated_demand(shape: &Shape, most: Option<GpuTypeId>) -> Amounts {
    let gpus = shape.gpu_milli();
    let gpu_type = shape.gpu_types.first().copied().or(most).filter(|_| gpus > 0);
    Amounts {
        gpu_milli: gpu_type.map(|gpu_type| (gpu_type, gpus)).into_iter().collect(),
        cores: shape.ranks().saturating_mul(u32::from(shape.cores_per_rank)),
        mem_mib: u64::from(shape.ranks()).saturating_mul(shape.mem_mib_per_rank),
        ..Amounts::default()
    }
}

/// The GPUs are within the tenant's guarantee, for some accepted type.
pub(crate) fn is_within_guarantee(account: &Tenant, used: &Amounts, shape: &Shape) -> bool {
    let gpus = shape.gpu_milli();
    let fits = |(gpu_type, guaranteed): (GpuTypeId, u32)| {
        shape.accepts(gpu_type) && used.milli_of(gpu_type).saturating_add(gpus) <= guaranteed
    };
    gpus > 0 && account.policy.guarantees_milli().any(fits)
}

fn shape_of(state: &State, task: TaskKey) -> Option<&Shape> {
    state.jobs.get(&task.job).map(|job| &job.value.spec.shape)
}

/// Resources of all nodes, in service or not: draining one must not change the order.
fn capacity(state: &State) -> Amounts {
    let mut sum = Amounts::default();
    for (_, node) in state.nodes.iter() {
        for gpu in &node.value.gpus {
            *sum.gpu_milli.entry(gpu.gpu_type).or_default() += MILLI_PER_GPU;
        }
        sum.cores = sum.cores.saturating_add(node.value.cores_by_numa.iter().map(|cores| u32::from(*cores)).sum());
        sum.mem_mib = sum.mem_mib.saturating_add(node.value.mem_mib);
    }
    sum
}

/// The summed current and past usage of each tenant's children.
fn sums_below(state: &State) -> BTreeMap<TenantId, (Amounts, Usage)> {
    let usage = state.usage_now();
    let mut sums: BTreeMap<TenantId, (Amounts, Usage)> = BTreeMap::new();
    for (_, tenant) in state.tenants.iter() {
        let Some(parent) = tenant.parent else { continue };
        let (used, past) = sums.entry(parent).or_default();
        let own = usage(tenant);
        used.add(&tenant.used);
        past.gpu_ms = past.gpu_ms.saturating_add(own.gpu_ms);
        past.core_ms = past.core_ms.saturating_add(own.core_ms);
    }
    sums
}

/// The tenants with tasks in the queue, in one step of the index each.
pub(crate) fn waiting_tenants(state: &State) -> impl Iterator<Item = TenantId> + '_ {
    let mut from = Some(TenantId(0));
    std::iter::from_fn(move || {
        let (key, ()) = state.index.queue.range(QueueKey::first_of(from?)..).next()?;
        from = key.tenant.0.checked_add(1).map(TenantId);
        Some(key.tenant)
    })
}

/// Whether the first tenant's current weighted share is lower than the second's.
pub(crate) fn uses_less_now(state: &State, first: &Tenant, second: &Tenant) -> bool {
    let capacity = capacity(state);
    let now = |tenant: &Tenant| {
        let standing =
            TreeNodeState { used: tenant.used.clone(), weight: tenant.policy.weight, ..TreeNodeState::default() };
        share(&standing, &capacity, state.meta.settings.usage_half_life_ms)
    };
    now(first) < now(second)
}

/// The dominant share of current use plus that of past use, by weight, in `SHARE_SCALE`ths.
fn share(standing: &TreeNodeState, capacity: &Amounts, half_life_ms: u64) -> u64 {
    let part = |used: u128, all: u64| if all == 0 { 0 } else { used / u128::from(all) };
    let (used, past) = (&standing.used, &standing.past);
    let of_type = used
        .charged_types()
        .map(|of| part(u128::from(used.charged_milli_of(of)) * SHARE_SCALE, u64::from(capacity.milli_of(of))));
    let cores = part(u128::from(used.cores) * SHARE_SCALE, u64::from(capacity.cores));
    let memory = part(u128::from(used.mem_mib) * SHARE_SCALE, capacity.mem_mib);
    let now = of_type.chain([cores, memory]).max().unwrap_or(0);
    let average = |sum_ms: u64| u128::from(sum_ms) * LN_2 * (SHARE_SCALE / 1_000_000) / u128::from(half_life_ms.max(1));
    let before =
        part(average(past.gpu_ms), capacity.all_gpus()).max(part(average(past.core_ms), u64::from(capacity.cores)));
    u64::try_from((now + before) / u128::from(standing.weight.max(1))).unwrap_or(u64::MAX)
}
