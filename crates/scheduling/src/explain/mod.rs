//! Explains why a job is pending and estimates its start, for the planner, `ares queue`, `ares show` and `ares why`.

pub(crate) mod bottleneck;
mod node_survey;
mod protected_victims;
pub mod queue_forecast;
pub mod reason;
pub(crate) mod requirements;
pub mod start_estimate;
pub(crate) mod unplaced;
pub mod why;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use statemachine::record::{Job, Loan, MILLI_PER_GPU, Phase, Wish};
use statemachine::rules::caps::CapKey;
use statemachine::spec::{AfterKind, HostResources, Shape};
use statemachine::state::Index;
use statemachine::tenants::budget::Budgets;
use statemachine::{NodeId, State, TaskKey, text};

use crate::placement::forbidden_nodes::without_forbidden;
use crate::placement::free_resources::PlanNodes;
use crate::placement::gang_layout::with_nearest_layouts;
use crate::placement::reservations;
use crate::plan::cache::Cache;
use crate::queue::demand::Demand;
use crate::queue::fair_share::waiting_task;
use crate::queue::files_quota::FilesQuota;
use crate::queue::ledger::{Accounts, Beside, Ledger};
use crate::queue::licenses::current_shortage;
use bottleneck::bottleneck;
use queue_forecast::Forecast;
use reason::{Reason, id_of};
use requirements::requirements_of;
use start_estimate::Start;

/// Why a task waits, from any replica's state; `None` if it does not wait.
///
/// Plans a whole cycle. For many tasks use one `Explainer`.
pub fn reason_for(state: &State, task: TaskKey, silent_nodes: &BTreeSet<NodeId>) -> Option<Reason> {
    let mut cache = Cache::default();
    let forecast = Arc::new(Forecast::new(state, &mut cache, silent_nodes, 0));
    let reason = Explainer::new(state, &mut cache, silent_nodes).with(forecast).reason_for(task)?;
    Some(Reason::clone(&reason))
}

/// The first obstacle to a task's start, ignoring other pending tasks.
pub(crate) fn reason_with(
    state: &State,
    cache: &mut Cache,
    task: TaskKey,
    silent_nodes: &BTreeSet<NodeId>,
) -> Option<Reason> {
    Explainer::new(state, cache, silent_nodes).reason_for(task).map(|reason| Reason::clone(&reason))
}

/// Clones only what `infeasibility` reads. Submitting and starting jobs barely touches these tables, so those entries
/// avoid the copy-on-write that a full clone would cause.
pub fn feasibility_view(state: &State) -> State {
    let index = Index {
        node_by_name: state.index.node_by_name.clone(),
        reservation_by_name: state.index.reservation_by_name.clone(),
        gpu_type_by_name: state.index.gpu_type_by_name.clone(),
        lacks: state.index.lacks.clone(),
        ..Index::default()
    };
    State {
        meta: state.meta.clone(),
        nodes: state.nodes.clone(),
        classes: state.classes.clone(),
        tenants: state.tenants.clone(),
        reservations: state.reservations.clone(),
        names: state.names.clone(),
        rules: state.rules.clone(),
        index,
        ..State::default()
    }
}

/// Why the job could not run even if all nodes were idle and in service. `None` if it could, or if there are no nodes.
pub fn infeasibility(state: &State, cache: &mut Cache, job: &Job) -> Option<Reason> {
    let (silent_nodes, shape) = (BTreeSet::new(), state.smallest_layout(&job.spec));
    cache.begin(state, &silent_nodes);
    let mut ledger = Ledger::new(state);
    let hit = ledger.hit_by_shape(state, job, (&shape, cache.fleet.capacity()), Accounts::All, Beside::Started);
    let of_cap = hit.map(|hit| ledger.reason(state, hit)).filter(Reason::is_infeasible);
    let of_budget = Budgets::default().shortfall(state, job, shape.gpu_milli().into()).map(Reason::Budget);
    let of_license = || current_shortage(state, &job.spec).filter(Reason::is_infeasible);
    of_cap.or(of_budget.filter(Reason::is_infeasible)).or_else(of_license).or_else(|| {
        let mut nodes = PlanNodes::new(state, cache.held.clone(), &silent_nodes);
        nodes.set_job(&job.spec);
        Some(with_nearest_layouts(state, &job.spec, &bottleneck(&nodes, cache, &shape)))
            .filter(Reason::is_infeasible)
            .or_else(|| without_forbidden(&nodes, cache, job, &shape)?.err())
    })
}

/// A warning for a job that is charged for more GPUs than it requests, on any node. An exclusive job gets none, since
/// it asks for whole nodes.
pub fn blocked_gpus_warning(state: &State, job: &Job) -> Option<String> {
    let shape = state.smallest_layout(&job.spec);
    if shape.host == HostResources::Whole {
        return None;
    }
    let charged_milli = Demand::on_all_nodes(state, &shape).iter().map(|demand| demand.gpu_milli).min()?;
    // The size of a share may depend on the node, but it is at most one GPU.
    if charged_milli <= shape.gpu_milli().max(MILLI_PER_GPU) {
        return None;
    }
    Some(format!(
        "the job counts as {} GPUs instead of {}, because it takes their share of the cores or memory",
        text::gpus(charged_milli.into()),
        text::gpus(shape.gpu_milli().into())
    ))
}

/// Explains many tasks of one state. Equal shapes are examined once.
pub struct Explainer<'a> {
    nodes: PlanNodes<'a>,
    cache: &'a mut Cache,
    by_shape: BTreeMap<&'a Shape, Arc<Reason>>,
    budgets: Budgets,
    ledger: Ledger,
    files_quota: FilesQuota,
    /// Caches the cap that blocks a shape on every node.
    limits: BTreeMap<(CapKey, &'a Shape), Option<Arc<Reason>>>,
    /// The forecast of a whole cycle, which knows the planner's own reasons.
    forecast: Option<Arc<Forecast>>,
}

impl<'a> Explainer<'a> {
    /// `silent_nodes` as the leader knows it. Elsewhere it is empty: silent nodes then count as busy or free.
    pub fn new(state: &'a State, cache: &'a mut Cache, silent_nodes: &'a BTreeSet<NodeId>) -> Self {
        cache.begin(state, silent_nodes);
        Self {
            nodes: PlanNodes::new(state, cache.held.clone(), silent_nodes),
            cache,
            by_shape: BTreeMap::new(),
            budgets: Budgets::default(),
            ledger: Ledger::new(state),
            files_quota: FilesQuota::new(true),
            limits: BTreeMap::new(),
            forecast: None,
        }
    }

    /// Adds the forecast of this state, or of a slightly older one.
    pub fn with(self, forecast: Arc<Forecast>) -> Self {
        Self { forecast: Some(forecast), ..self }
    }

    /// Why a task waits; `None` if it does not.
    pub fn reason_for(&mut self, key: TaskKey) -> Option<Arc<Reason>> {
        let state = self.nodes.state;
        let job = &state.jobs.get(&key.job)?.value;
        let task = state.tasks.get(&key).map(|task| &task.value);
        if let Some(Phase::Retrying { not_before_ms }) = task.map(|task| &task.phase) {
            let attempt = task.map_or(0, |task| task.attempt).saturating_add(1);
            let in_ms = not_before_ms.saturating_sub(state.meta.clock_ms);
            return Some(Arc::new(Reason::Backoff { attempt, in_ms }));
        }
        if let Some(loan) = job.loan() {
            return loan.live.is_none().then(|| Arc::new(lent(state, job, loan, &mut self.budgets)));
        }
        let is_pending = job.ended.is_none() && task.is_none_or(|task| task.phase == Phase::Pending);
        if is_pending && !job.holds.user && state.is_restore_unconfirmed() {
            return Some(Arc::new(Reason::RestoreUnconfirmed));
        }
        if job.holds.elsewhere && !job.holds.anywhere() && job.ended.is_none() {
            let of_budget = || self.budgets.loan_shortfall(state, job).map(Reason::Budget);
            return Some(Arc::new(of_array(state, job).or_else(of_budget).unwrap_or_else(|| elsewhere(job))));
        }
        if task.is_none_or(|task| task.phase == Phase::Pending) && job.holds.any() {
            return Some(Arc::new(held(state, key.job, job)));
        }
        if let Some(reason) = of_array(state, job) {
            return Some(Arc::new(reason));
        }
        let spec = &waiting_task(state, key)?.0.spec;
        if let Some(reason) = reservations::pending_reason(state, spec) {
            // The forecast knows if the nodes of its reservation could never run it.
            let known = self.forecast.as_ref().and_then(|forecast| forecast.reason(key));
            let never = known.filter(|known| known.is_infeasible()).cloned();
            return Some(never.unwrap_or_else(|| Arc::new(reason)));
        }
        let shape = &spec.shape;
        if let Some(claim) = state.claims.get(&key) {
            let left = claim.victims.iter().filter(|victim| state.leases.contains(victim)).count();
            let victims = u32::try_from(left).unwrap_or(u32::MAX);
            let gpus = claim.parts.iter().map(|part| part.gpu_order.len()).sum();
            let shape = spec.shape_of(claim.parts.len(), gpus).unwrap_or(Cow::Borrowed(shape));
            let needs = requirements_of(state, &shape, self.cache.fleet.allowed(&shape));
            return Some(Arc::new(Reason::Preempting { needs, victims }));
        }
        if let Some(shortfall) = self.budgets.shortfall(state, job, shape.gpu_milli().into()) {
            return Some(Arc::new(Reason::Budget(shortfall)));
        }
        if let Some(reason) = self.files_quota.hit(state, key, job) {
            return Some(reason);
        }
        for (accounts, beside) in [(Accounts::PerUser, Beside::Promised), (Accounts::Shared, Beside::Started)] {
            if let Some(hit) =
                self.ledger.hit_by_shape(state, job, (shape, self.cache.fleet.capacity()), accounts, beside)
            {
                return Some(Arc::new(self.ledger.reason(state, hit)));
            }
        }
        if let Some(reason) = current_shortage(state, spec) {
            return Some(Arc::new(reason));
        }
        if !spec.reservation().is_empty() {
            // `by_shape` covers all nodes, but this job may use only those of its reservation.
            let known = self.forecast.as_ref().and_then(|forecast| forecast.reason(key)).cloned();
            return known.or_else(|| {
                self.nodes.set_job(spec);
                Some(Arc::new(bottleneck(&self.nodes, self.cache, &state.smallest_layout(spec))))
            });
        }
        self.nodes.set_job(spec);
        let explained = || {
            let reason = bottleneck(&self.nodes, self.cache, &state.smallest_layout(spec));
            Arc::new(with_nearest_layouts(state, spec, &reason))
        };
        let reason = self.by_shape.entry(shape).or_insert_with(explained).clone();
        let cap_on_all_nodes = || {
            let hit = self.ledger.hit_on_all_nodes(state, job, &state.smallest_layout(spec))?;
            Some(Arc::new(self.ledger.reason(state, hit)))
        };
        if reason.ends_with_time()
            && let Some(limit) = self.limits.entry((job.cap_key(), shape)).or_insert_with(cap_on_all_nodes)
        {
            return Some(limit.clone());
        }
        if *reason != Reason::Soon {
            return Some(reason);
        }
        // There is room, but it may be reserved, or go to a job ahead of this one.
        Some(self.forecast.as_ref().and_then(|forecast| forecast.reason(key)).cloned().unwrap_or(reason))
    }

    /// When the task starts, by the forecast.
    pub fn start_of(&self, key: TaskKey) -> Start {
        self.forecast.as_ref().map_or(Start::Unknown, |forecast| forecast.start(key))
    }
}

/// Why an array holds this task back: a person's hold, another array, or its own limit.
fn of_array(state: &State, job: &Job) -> Option<Reason> {
    if let Some(array) = state.array_of(job).filter(|array| array.holds.user || array.holds.launch) {
        return lost_nodes(state, array).or(Some(Reason::Held { holds: array.holds, ends_in_ms: None }));
    }
    let (array, progress) = job.array()?;
    if progress.has_only_held(array) {
        return Some(Reason::held_by_user());
    }
    if let Some(first) = job.peers().next().filter(|_| progress.waits_for_peers()) {
        let parents = u32::try_from(job.peers().count()).unwrap_or(u32::MAX);
        return Some(Reason::Dependency { first: (AfterKind::Corr, first), parents });
    }
    let full = progress.left(array) > 0 && progress.room(array, &state.meta.settings) == 0;
    let limit = array.max_open(&state.meta.settings);
    full.then_some(Reason::ArrayLimit { open: progress.open, limit })
}

/// The reason of a job or array that is held because nodes failed under it.
fn lost_nodes(state: &State, job: &Job) -> Option<Reason> {
    let (loser, nodes) = job.held_for_nodes()?;
    let task = job.array().map(|_| id_of(state, loser));
    Some(Reason::LostNodes { task, nodes: nodes.iter().map(|node| state.node_name(*node).to_owned()).collect() })
}

fn lent(state: &State, job: &Job, loan: &Loan, budgets: &mut Budgets) -> Reason {
    let Loan { cluster, guest, .. } = loan;
    let text = match (state.wish(job, loan, budgets), loan.seen) {
        (Wish::Cancel, _) => format!("cancelled; it ends once {cluster} confirms that its processes have exited"),
        (Wish::Return | Wish::Requeue, _) => format!("recalled from {cluster}, which has not released it yet"),
        (Wish::Keep, None) => format!("offered to {cluster}, which has not answered yet"),
        (Wish::Keep, Some(_)) => format!("lent to {cluster}, where it waits as job {guest}"),
    };
    Reason::Lent { text }
}

fn elsewhere(job: &Job) -> Reason {
    let policy = job.spec.federation_policy().cloned().unwrap_or_default();
    let names = policy.clusters.into_iter().collect::<Vec<_>>().join(" or ");
    let which = if names.is_empty() { format!("a cluster in region {}", policy.region) } else { names };
    let remark = job.lending().map(|lending| lending.remark.as_str()).filter(|remark| !remark.is_empty());
    let remark = remark.map(|remark| format!("; {remark}")).unwrap_or_default();
    Reason::Elsewhere { text: format!("waits for {which} to accept it{remark}") }
}

fn checkpoint_hold(state: &State, id: statemachine::JobId) -> Reason {
    let names = |nodes: std::collections::BTreeSet<statemachine::NodeId>| {
        statemachine::auth::rbac::abbreviate_names(nodes.into_iter().map(|node| state.node_name(node)))
    };
    if let Some(set) = state.checkpoints.get(&id)
        && set.is_unsaved
    {
        return Reason::FilesUnsaved { why: set.warning.clone() };
    }
    if state.unavailable_checkpoint(id).is_some() {
        let versions = state.checkpoints.get(&id).into_iter().flat_map(|set| &set.versions);
        let holders = versions.flat_map(|version| &version.shards).flat_map(|shard| &shard.holders);
        let absent = holders.copied().filter(|node| !state.serves_checkpoints(*node));
        return Reason::CheckpointUnavailable { nodes: names(absent.collect()) };
    }
    match state.awaited_files(id) {
        Some((nodes, ends_in_ms)) => Reason::CheckpointAwaited { nodes: names(nodes), ends_in_ms },
        None => Reason::CheckpointSyncing,
    }
}

/// The hold that applies first: a person's or a fault's, then other jobs, then the begin time.
pub fn held(state: &State, id: statemachine::JobId, job: &Job) -> Reason {
    let mut holds = job.holds;
    // The orphans of an incomplete gang last as long as the restore's hold, so that is the one to end.
    holds.orphan &= !holds.restore || state.restore_hold_ms(job).is_some();
    if holds.restore && !holds.user && state.awaited_nodes().next().is_some() {
        let nodes = statemachine::auth::rbac::abbreviate_names(state.awaited_nodes().map(|node| state.node_name(node)));
        return Reason::Reconciling { nodes };
    }
    if let Some(reason) = lost_nodes(state, job).filter(|_| !holds.restore) {
        return reason;
    }
    if holds.user || holds.launch || holds.orphan || holds.restore || holds.partners {
        let is_timed = !(holds.user || holds.launch || holds.orphan || holds.partners);
        return Reason::Held { holds, ends_in_ms: state.restore_hold_ms(job).filter(|_| is_timed) };
    }
    if holds.checkpoint {
        return checkpoint_hold(state, id);
    }
    let mut parents = job.waits_for();
    if let Some(first) = parents.next() {
        if first.kind == AfterKind::Ready {
            return Reason::Server { job: first.job, status: state.server_status(first.job) };
        }
        let more = u32::try_from(parents.count()).unwrap_or(u32::MAX);
        return Reason::Dependency { first: (first.kind, first.job), parents: more.saturating_add(1) };
    }
    let in_ms = job.not_before_wall_ms().saturating_sub(state.meta.wall_ms);
    Reason::BeginTime { in_ms: u64::try_from(in_ms).unwrap_or(0) }
}
