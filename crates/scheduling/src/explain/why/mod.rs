//! The report of `ares why`: why a task is pending, when it starts, and what that estimate assumes.

mod guarantee;
mod holders;
mod jobs_ahead;
pub(super) mod obstacles;
mod order_change;
mod overtaking;
mod reservation_delay;
mod suggestions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use statemachine::auth::rbac::abbreviate_names;
use statemachine::command::TaskPlacement;
use statemachine::nodes::fit;
use statemachine::record::{Claim, Gpu, GpuHealth, Job, Node, NodeAdmin};
use statemachine::spec::Shape;
use statemachine::tenants::budget::Budgets;
use statemachine::{JobId, NodeId, State, TaskKey};
use vocabulary::enforcement::NOT_ISOLATED;
use vocabulary::text::gpu_repair_advice;

use super::protected_victims::ProtectionExpiry;
use super::reason::{Reason, span};
use super::start_estimate::{DEFAULT_BUDGET, ForecastContext, Start, TaskForecast};
use crate::backfill::guaranteed_demand::GuaranteedDemand;
use crate::backfill::reserve::should_reserve;
use crate::backfill::{earliest_start, guarantee_headroom};
use crate::compact::CompactCollect;
use crate::explain::{infeasibility, reason_with};
use crate::placement::allocations::ENDLESS_MS;
use crate::plan::cache::Cache;
use crate::plan::recover_carryover::recall;
use crate::queue::fair_share::{is_aged, waiting_task};
use crate::queue::ledger::Ledger;
use crate::queue::tenant_queue::Carryover;
use guarantee::PendingJob;
pub use holders::{HeldResource, Holder};
use holders::{MAX_LISTED_HOLDERS, holders, last_to_end, length_ms, of_lease};
use jobs_ahead::JobsAhead;
use order_change::order_change_note;
use reservation_delay::ReservationDelay;
pub use suggestions::Suggestion;
use suggestions::suggest;

/// Maximum number of out-of-service nodes that are listed with their reason.
const MAX_LISTED_NODES: usize = 3;
/// Maximum number of tenants that are named.
const MAX_LISTED_TENANTS: usize = 4;
const DAY_MS: u64 = 24 * 3_600_000;

/// The planner's answer for a waiting task.
#[derive(Clone, Debug)]
pub struct Why {
    pub reason: Arc<Reason>,
    /// The jobs that hold the resources for which the task waits.
    pub holders: Vec<Holder>,
    /// The start if running jobs ended now and earlier ones were quick. `Unknown` also if time does not help.
    pub soonest: Start,
    pub latest: Start,
    /// The assumptions behind both estimates.
    pub assumes: Vec<String>,
    /// Where it starts, if it starts now.
    pub placed: Option<TaskPlacement>,
    /// Changes that would start the task sooner.
    pub changes: Vec<Suggestion>,
}

/// The answer for a task that waits; `None` for one that runs, has ended or is unknown. `silent_nodes` is as for `plan`.
pub fn why(state: &State, cache: &mut Cache, task: TaskKey, silent_nodes: &BTreeSet<NodeId>) -> Option<Why> {
    why_after(state, cache, task, silent_nodes, None)
}

/// Like `why`, with the leader's memory of its last cycle if that is known.
pub fn why_after(
    state: &State,
    cache: &mut Cache,
    task: TaskKey,
    silent_nodes: &BTreeSet<NodeId>,
    last: Option<Arc<Carryover>>,
) -> Option<Why> {
    let Some((job, _)) = waiting_task(state, task) else {
        let reason = Arc::new(reason_with(state, cache, task, silent_nodes)?);
        return Some(Why::from_reason(state, reason));
    };
    // The leader remembers its planned starts, and they affect the order.
    let carryover = last.unwrap_or_else(|| recall(state, cache, silent_nodes));
    let known = ForecastContext { silent_nodes, carryover: &carryover };
    let (mut forecast, shape) =
        (TaskForecast::at(state, cache, known, task, (DEFAULT_BUDGET, false)), state.smallest_layout(&job.spec));
    let reason = match (&forecast.placed, forecast.reason.clone()) {
        (Some(_), _) => Arc::new(Reason::Soon),
        (None, Some(reason)) => {
            // The planner learns of some limits only once it has found room.
            let on_all = || {
                if !reason.ends_with_time() {
                    return None;
                }
                let mut ledger = Ledger::new(state);
                ledger.hit_on_all_nodes(state, job, &shape).map(|hit| ledger.reason(state, hit))
            };
            let limit = (!reason.is_infeasible()).then(|| infeasibility(state, cache, job)).flatten().or_else(on_all);
            forecast.start.take_if(|_| limit.is_some());
            limit.map_or(reason, Arc::new)
        }
        // The step budget ran out before the task was reached.
        (None, None) => Arc::new(reason_with(state, cache, task, silent_nodes)?),
    };
    let by_ms = forecast.start.as_ref().map_or(ENDLESS_MS, |start| start.start_ms);
    let expiry =
        reason.preemption_may_help().then(|| ProtectionExpiry::find(state, cache, known, task, by_ms)).flatten();
    if let Some(expiry) = &expiry {
        forecast.start = Some(expiry.start.clone());
    }
    let latest = forecast.start();
    let soonest = match latest {
        Start::Now => Start::Now,
        _ if reason.outlasts_jobs() => Start::Unknown,
        _ => TaskForecast::at(state, cache, known, task, (DEFAULT_BUDGET, true)).start(),
    };
    let outranked =
        if expiry.is_some() { None } else { outranked(state, cache, known, (task, job), (&forecast, &reason)) };
    // For an outranked job, list the holders of the start that it would have without other tenants' guarantees.
    let alone = outranked.as_ref().map(|(_, alone)| alone).filter(|alone| alone.placed.is_none());
    let mut holders = match &expiry {
        Some(expiry) => {
            let victims = expiry.victims.iter().filter_map(|token| state.leases.get(token));
            victims.flat_map(|lease| of_lease((state, silent_nodes), &lease.value)).collect()
        }
        None => holders((state, silent_nodes), (task, job), alone.unwrap_or(&forecast), &reason),
    };
    let kept = match state.claims.get(&task) {
        Some(claim) => silent_node_note(state, silent_nodes, claim),
        None if outranked.is_some() => None,
        None => no_reservation_note(state, (task.job, job), &forecast),
    };
    let ends_with_time = reason.ends_with_time();
    let delay = if ends_with_time { ReservationDelay::find(state, cache, known, (task, job), &forecast) } else { None };
    let before = (&*reason, delay.as_ref().and_then(|delay| delay.fits_ms));
    let changes = match latest {
        Start::Now => Vec::new(),
        _ => suggest(state, cache, known, (task, job), before, (latest, forecast.cut_short)),
    };
    let earlier = JobsAhead::new(state, (task, job), &forecast);
    let is_outranked = outranked.is_some();
    let waiting = PendingJob { state, silent_nodes, task, job, shape: &shape, forecast: &forecast };
    let mut assumes: Vec<String> = outranked.into_iter().map(|(note, _)| note).collect();
    assumes.extend(own_server_note(job, &holders));
    assumes.extend(waiting.guarantee_note(&reason, expiry.as_ref()));
    assumes.extend(expiry.iter().flat_map(|expiry| expiry.notes(state)));
    assumes.extend(assumptions(state, (task, job), (&forecast, &earlier), &holders));
    assumes.extend(delay.filter(|delay| !delay.is_in(&reason)).map(|delay| delay.to_string()));
    if forecast.start.is_some() && ends_with_time && !is_outranked {
        assumes.push(earlier.assumptions(kept.is_none()));
    }
    if job.push().is_none() && is_aged(state, task) && latest != Start::Now {
        let days = state.meta.settings.planning.aged_after_ms / DAY_MS;
        assumes.push(format!("it has waited for {days} days or more: within its tenant, only older jobs go first"));
    }
    if let Some(more) = holders.len().checked_sub(MAX_LISTED_HOLDERS).filter(|more| *more > 0) {
        let have = if more == 1 { "job holds" } else { "jobs hold" };
        assumes.push(format!("{more} more {have} resources that it needs, besides the {MAX_LISTED_HOLDERS} listed"));
    }
    let unknown_note = || (ends_with_time && !is_outranked).then(|| unknown_start_note(&forecast)).flatten();
    assumes.extend(behind(state, &forecast, &holders).or_else(unknown_note));
    if ends_with_time {
        assumes.extend(earlier.other_tenant(state, &carryover, job));
        assumes.extend(earlier.after_turn(state, (task, job)));
        assumes.extend(earlier.overtaking(state, &carryover, (task, job)));
        let last = last_to_end(state, &forecast, &holders).filter(|_| !is_outranked);
        assumes.extend(waiting.overtaken_by(last));
        let last = last.filter(|_| expiry.is_none());
        let turn = last.and_then(|last| {
            order_change_note(state, cache, known, (task, job), (&forecast, &earlier), (last, &holders))
        });
        assumes.extend(turn);
        assumes.extend(waiting.ends_none().filter(|_| holders.iter().any(|holder| !holder.waits)));
        assumes.extend(waiting.ends_then());
        assumes.extend(waiting.ownership_notes());
        let room = "needs part of the guarantee: the tenant's later jobs start only if they leave enough for it";
        assumes.extend(forecast.behind.map(|first| format!("job {first} {room}")));
        assumes.extend(waiting.short_of_more(&reason));
    }
    assumes.extend(out_of_service((state, silent_nodes), job, &reason, &changes));
    holders.truncate(MAX_LISTED_HOLDERS);
    assumes.extend(kept);
    assumes.extend(held_start_note(state, known, task.job, &reason));
    assumes.extend(with_containers(state, job));
    let shows_balance = matches!(&*reason, Reason::Budget(shortfall) if !shortfall.is_permanent());
    if shape.gpus() > 0 && !shows_balance {
        assumes.extend(Budgets::default().lowest(state, job.tenant).map(ToString::to_string));
    }
    Some(Why { reason, holders, soonest, latest, assumes, placed: forecast.placed, changes })
}

impl Why {
    /// For a task that waits for a time, a person or other jobs, not for the planner.
    fn from_reason(state: &State, reason: Arc<Reason>) -> Self {
        let soonest = match *reason {
            Reason::BeginTime { in_ms }
            | Reason::Backoff { in_ms, .. }
            | Reason::Held { ends_in_ms: Some(in_ms), .. } => Start::At(state.meta.clock_ms.saturating_add(in_ms)),
            _ => Start::Unknown,
        };
        Self {
            reason,
            holders: Vec::new(),
            soonest,
            latest: Start::Unknown,
            assumes: Vec::new(),
            placed: None,
            changes: Vec::new(),
        }
    }
}

// ------------------------------------------------------------------------------------------------------- assumptions

/// Waiting does not help such a job: it is skipped once its server has ended.
fn own_server_note(job: &Job, holders: &[Holder]) -> Option<String> {
    let server = job.spec.servers().find(|server| holders.iter().any(|holder| holder.job == *server))?;
    Some(format!(
        "job {server}, which holds resources that it needs, is its own server, and it cannot start after that has ended: \
         if no other job is in the way, make one of them smaller, or run both as one job"
    ))
}

fn assumptions(
    state: &State,
    (task, job): (TaskKey, &Job),
    (forecast, earlier): (&TaskForecast, &JobsAhead<'_>),
    holders: &[Holder],
) -> Vec<String> {
    let mut assumes = Vec::new();
    if forecast.placed.is_some() || forecast.start.is_none() {
        return assumes;
    }
    assumes.push("earliest: all running jobs end now; latest: they use their full time limits".to_owned());
    match earlier.count(state, (task, job)) {
        0 => {}
        1 => assumes.push("1 job is ahead of it; if that starts, it uses 10% to 100% of its time limit".to_owned()),
        count => {
            assumes
                .push(format!("{count} jobs are ahead of it; those that start use 10% to 100% of their time limits"));
        }
    }
    let endless = holders.iter().filter(|holder| holder.ends_ms.is_none() && !holder.waits);
    let endless = endless.map(|holder| holder.job).collect_compact::<BTreeSet<_>>().len();
    if endless > 0 && forecast.start.as_ref().is_some_and(|start| start.known_start_ms().is_none()) {
        let have = if endless == 1 { "has" } else { "have" };
        assumes.push(format!(
            "the latest start is unknown: {endless} of the blocking jobs {have} no time limit, or should have ended"
        ));
    }
    assumes
}

/// Names the job without a time limit that goes first, if that is why the latest start is unknown.
fn behind(state: &State, forecast: &TaskForecast, holders: &[Holder]) -> Option<String> {
    let is_endless = |holder: &&Holder| holder.waits && length_ms(state, holder.job).is_none();
    let first = holders.iter().find(is_endless).filter(|_| forecast.start() == Start::Unknown)?.job;
    let gpus = match holders.iter().filter(|holder| holder.job == first).map(|holder| holder.gpus).sum::<u32>() {
        0 => String::new(),
        1 => "1 GPU, ".to_owned(),
        gpus => format!("{gpus} GPUs, "),
    };
    Some(format!("behind job {first} ({gpus}no time limit), which goes first: the latest start is unknown"))
}

/// Why no start was found, where no single job or tenant is the cause.
fn unknown_start_note(forecast: &TaskForecast) -> Option<String> {
    let why = match forecast.cut_short || forecast.reason.is_none() {
        true => "too many jobs are ahead of it",
        false => "other jobs or a reservation get the resources first, with no known end",
    };
    (forecast.placed.is_none() && forecast.start.is_none()).then(|| format!("the latest start is unknown: {why}"))
}

/// Names the tenants whose guarantees deny this job a planned start, if it would start sooner without them. Also
/// returns the forecast without those guarantees.
fn outranked(
    state: &State,
    cache: &mut Cache,
    known: ForecastContext<'_>,
    (task, job): (TaskKey, &Job),
    (forecast, reason): (&TaskForecast, &Reason),
) -> Option<(String, TaskForecast)> {
    if forecast.placed.is_some() || !reason.ends_with_time() || has_planned_start(state, job, forecast) {
        return None;
    }
    let others = GuaranteedDemand::new(state).others(state, job.tenant, &BTreeMap::new());
    if others.is_empty() {
        return None;
    }
    let mut equal = state.clone();
    for (id, ..) in &others {
        // Zero the guarantees instead of removing them, so that their jobs' claims keep a known end.
        equal.tenants.update(id, |tenant| tenant.policy.guaranteed.values_mut().for_each(|most| *most = 0));
    }
    let start_ms = |forecast: &TaskForecast| forecast.start.as_ref().map_or(u64::MAX, |start| start.start_ms);
    let alone = TaskForecast::at(&equal, cache, known, task, (DEFAULT_BUDGET, false));
    if alone.placed.is_none() && start_ms(&alone) >= start_ms(forecast) {
        return None;
    }
    let within = guarantee_headroom::within(state, job, &state.smallest_layout(&job.spec), &mut 0);
    if let Some((within_ms, _)) = within.filter(|_| known.carryover.planned.contains(&task.job)) {
        let note = format!(
            "its tenant's later jobs wait until it fits within the guarantee, in {} at the latest; borrowing jobs \
             are then preempted",
            span(within_ms.saturating_sub(state.meta.clock_ms))
        );
        return Some((note, alone));
    }
    let mut names: Vec<&str> =
        others.iter().map(|(_, tenant, _)| tenant.name.as_str()).take(MAX_LISTED_TENANTS).collect();
    if others.len() > MAX_LISTED_TENANTS {
        names.push("...");
    }
    let why = "the GPUs that it needs are guaranteed to tenants with pending jobs";
    Some((format!("no nodes are reserved for it, since {why}: {}", names.join(", ")), alone))
}

/// Whether nodes are reserved for the forecast start.
fn has_planned_start(state: &State, job: &Job, forecast: &TaskForecast) -> bool {
    forecast.start.as_ref().is_some_and(|start| {
        let found = earliest_start::FutureStart { at_ms: start.start_ms, parts: start.parts.clone() };
        forecast.kept_for.contains(&start.task.job) || should_reserve(state, job, &found)
    })
}

/// Notes that no nodes are reserved for the job, because its start is far away or unknown.
fn no_reservation_note(state: &State, (task, job): (JobId, &Job), forecast: &TaskForecast) -> Option<String> {
    let start = forecast.start.as_ref()?;
    if has_planned_start(state, job, forecast) {
        return None;
    }
    let why = match start.known_start_ms() {
        Some(_) => "its start is more than a day away",
        None => "jobs without a time limit must end first",
    };
    let days = state.meta.settings.planning.aged_after_ms / DAY_MS;
    let aged = is_aged(state, TaskKey::only(task));
    let then =
        if days > 0 && !aged { format!("; that changes once it has waited for {days} days") } else { String::new() };
    Some(format!("no nodes are reserved for it, since {why}{then}"))
}

/// Names the nodes that run containers, for a job with an image.
fn with_containers(state: &State, job: &Job) -> Option<String> {
    job.spec.shape.node_selector.as_ref().filter(|selector| selector.containers)?;
    let able = state.nodes.iter().filter(|(_, node)| node.value.runs_containers());
    let names = abbreviate_names(able.map(|(_, node)| node.value.name.as_str()));
    (!names.is_empty()).then(|| format!("only nodes with a container runtime can run it: {names}"))
}

/// Explains why nodes are unavailable: those whose return would start the job sooner, then other suitable ones.
fn out_of_service(
    (state, silent_nodes): (&State, &BTreeSet<NodeId>),
    job: &Job,
    reason: &Reason,
    changes: &[Suggestion],
) -> Vec<String> {
    let shape = state.smallest_layout(&job.spec);
    let could_run = |id: &NodeId, node: &Node| {
        let is_in_service = node.admin == NodeAdmin::Ready && !silent_nodes.contains(id);
        let gpus = if is_in_service { fit::present_gpus } else { fit::healthy_gpus };
        let has_enough = gpus(node, &shape.gpu_types).count_ones() >= shape.gpus_per_node();
        reason.lacks_nodes() && shape.allows(node) && has_enough
    };
    let returns = changes.iter().filter_map(|change| change.ask.strip_prefix(suggestions::RESUME_COMMAND));
    let returns: Vec<NodeId> = returns.filter_map(|name| state.index.node_by_name.get(name).copied()).collect();
    let others = state.nodes.iter().filter(|(id, node)| !returns.contains(id) && could_run(id, &node.value));
    let others = others.map(|(id, _)| *id);
    let notes = returns.iter().copied().chain(others).filter_map(|id| {
        let node = &state.nodes.get(&id)?.value;
        match &node.admin {
            NodeAdmin::Out { reason, .. } => Some(format!("{} is out of service: {reason}", node.name)),
            NodeAdmin::Ready if silent_nodes.contains(&id) => Some(format!("{} is not responding", node.name)),
            NodeAdmin::Ready => unhealthy_gpus_note(node, &shape),
        }
    });
    notes.take(returns.len().max(MAX_LISTED_NODES)).collect()
}

/// The GPU faults that keep a node from running the job, and how to clear them.
fn unhealthy_gpus_note(node: &Node, shape: &Shape) -> Option<String> {
    if fit::healthy_gpus(node, &shape.gpu_types).count_ones() >= shape.gpus_per_node() {
        return None;
    }
    let mut faults: BTreeMap<(GpuHealth, &str), Vec<String>> = BTreeMap::new();
    let present = node.gpus.iter().enumerate().filter(|(_, gpu)| gpu.is_present());
    for (slot, gpu) in present.filter(|(_, gpu)| gpu.health != GpuHealth::Ok && shape.accepts(gpu.gpu_type)) {
        faults.entry((gpu.health, gpu.reason.as_str())).or_default().push(slot.to_string());
    }
    let describe = |((health, why), slots): (&(GpuHealth, &str), &Vec<String>)| {
        let gpus = if slots.len() == 1 { "GPU" } else { "GPUs" };
        format!("{gpus} {} {}: {why}", slots.join(", "), health.name())
    };
    let faults: Vec<String> = faults.iter().map(describe).collect();
    let has_failed =
        |gpu: &Gpu| gpu.is_faulty() && !node.withheld.contains_key(&gpu.uuid) && !gpu.reason.starts_with(NOT_ISOLATED);
    let then =
        if node.gpus.iter().any(has_failed) { format!("; {}", gpu_repair_advice(&node.name)) } else { String::new() };
    Some(format!("{} has too few healthy GPUs: {}{then}", node.name, faults.join("; ")))
}

/// Names a silent node in the job's claim.
fn silent_node_note(state: &State, silent_nodes: &BTreeSet<NodeId>, claim: &Claim) -> Option<String> {
    let node = claim.parts.iter().map(|part| part.node).find(|node| silent_nodes.contains(node))?;
    let name = &state.nodes.get(&node)?.value.name;
    Some(format!("{name} is not responding: unless it returns soon, jobs on another node will be preempted"))
}

/// Names the silent nodes for which the job's planned start is held, or that of the job for which it waits.
fn held_start_note(state: &State, known: ForecastContext<'_>, job: JobId, reason: &Reason) -> Option<String> {
    let ForecastContext { silent_nodes, carryover } = known;
    let held_for = |job: JobId| carryover.held_starts(state, silent_nodes).find(|(start, _)| start.job == job);
    let (start, until_ms) = match reason {
        Reason::Reserved { job: first, .. } => held_for(job).or_else(|| held_for(*first)),
        _ => held_for(job),
    }?;
    let silent = start.parts.iter().map(|part| part.node).filter(|node| silent_nodes.contains(node));
    let names = abbreviate_names(silent.map(|node| state.node_name(node)));
    let whose =
        if start.job == job { "its planned start".to_owned() } else { format!("the start of job {}", start.job) };
    let left = span(until_ms.saturating_sub(state.meta.clock_ms).next_multiple_of(1_000));
    Some(format!("{whose} needs {names}: without a response within {left}, it is planned on other nodes"))
}
