//! The cheapest changes that would start a task sooner. Each one is tried by planning again with it.

use std::collections::BTreeSet;

use statemachine::apply::would_accept;
use statemachine::nodes::fit::request_on;
use statemachine::nodes::network_domain::Topology;
use statemachine::record::{Job, MILLI_PER_GPU, Node, NodeAdmin};
use statemachine::rules::admission::Applicant;
use statemachine::rules::caps::{CapSource, Resource};
use statemachine::spec::{HostResources, JobSpec, Shape};
use statemachine::{GpuTypeId, State, TaskKey, TenantId};

use crate::compact::{CompactCollect, CompactSort};
use crate::explain::infeasibility;
use crate::explain::reason::{Reason, Shortfall};
use crate::explain::requirements::relaxed_selectors;
use crate::explain::start_estimate::{ForecastContext, Start, StepBudget, TaskForecast};
use crate::plan::cache::Cache;
use crate::plan::outcome::waiter_of;

/// Maximum number of steps of the planner for one change, and for all together. Behind a very long queue not all
/// changes are tried.
const MAX_STEPS_PER_SUGGESTION: StepBudget = StepBudget { turn: 200_000, starts: 50_000 };
const MAX_TOTAL_STEPS: u64 = 300_000;
const MAX_SUGGESTIONS: usize = 3;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The time that a user needs to read a suggestion and apply it. One that no longer helps by then is omitted.
const USER_REACTION_DELAY_MS: u64 = 30_000;
/// Maximum number of tenants that are tried instead.
const MAX_TENANTS_TRIED: usize = 8;
/// Maximum number of nodes out of service whose return is tried.
const MAX_RESUMES_TRIED: usize = 8;

/// What an operator types before the name of a node that is out of service.
pub(crate) const RESUME_COMMAND: &str = "ares node resume ";

/// Another request for the job, or something that an operator can do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suggestion {
    /// As typed: options of `ares submit`, or a whole command.
    pub ask: String,
    pub start: Start,
}

/// The category of a suggestion. A second one of the same kind is shown only if it starts the job even sooner.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SuggestionKind {
    Limit,
    Type,
    Topology,
    /// Which nodes the job may use.
    Allowed,
    Request,
    Spread,
    Machines,
    Gpus,
    Return,
    Tenant,
    Quota,
}

/// A state with a changed request, and how to ask for that.
struct Alternative {
    kind: SuggestionKind,
    ask: String,
    state: State,
}

/// The changes that start the task now or before `latest`, least disruptive first. With a time limit of `fits_ms` it
/// would end before a reservation that now delays it.
pub(crate) fn suggest(
    state: &State,
    cache: &mut Cache,
    known: ForecastContext<'_>,
    (task, job): (TaskKey, &Job),
    (reason, fits_ms): (&Reason, Option<u64>),
    (latest, cut_short): (Start, bool),
) -> Vec<Suggestion> {
    let mut found: Vec<Suggestion> = Vec::new();
    let mut best: Vec<(SuggestionKind, Start)> = Vec::new();
    let mut steps = 0;
    let all = alternatives(state, (task, job), (reason, fits_ms));
    let count = all.len() as u64;
    for (nth, mut alternative) in (0..).zip(all) {
        let of_kind = best.iter().filter(|(kind, _)| *kind == alternative.kind).map(|(_, start)| *start);
        let to_beat = of_kind.min().unwrap_or(latest);
        if to_beat == Start::Now {
            continue;
        }
        // Model the user's reaction time as a longer run: the job must still end before its nodes are needed.
        alternative.state.jobs.update(&task.job, |job| {
            let limit_ms = &mut job.value.spec.limit_ms;
            if *limit_ms > 0 {
                *limit_ms = limit_ms.saturating_add(USER_REACTION_DELAY_MS);
            }
        });
        // Split the remaining budget evenly, so that the last alternatives are tried too. Behind too many tasks to
        // estimate, only an immediate start can be found.
        let part = (MAX_TOTAL_STEPS - steps) / (count - nth);
        let starts = if cut_short { 0 } else { part.min(MAX_STEPS_PER_SUGGESTION.starts) };
        let forecast = TaskForecast::at(
            &alternative.state,
            cache,
            known,
            task,
            (StepBudget { starts, ..MAX_STEPS_PER_SUGGESTION }, false),
        );
        let start = forecast.start();
        steps += forecast.steps;
        // An estimated start does not check the limits that depend on the node.
        let job = alternative.state.jobs.get(&task.job).filter(|_| start != Start::Now);
        if is_sooner(start, to_beat)
            && job.is_none_or(|job| infeasibility(&alternative.state, cache, &job.value).is_none())
        {
            best.push((alternative.kind, start));
            found.push(Suggestion { ask: as_typed(state, task, alternative.ask), start });
        }
        if steps >= MAX_TOTAL_STEPS
            || found.iter().filter(|change| change.start == Start::Now).count() >= MAX_SUGGESTIONS
        {
            break;
        }
    }
    // Immediate starts come first; equal ones stay in the order of their cost.
    found.sort_compact(|change| change.start);
    found.truncate(MAX_SUGGESTIONS);
    found
}

/// sbatch rejects the options of `ares submit`, so its jobs get the command that takes them.
fn as_typed(state: &State, task: TaskKey, ask: String) -> String {
    let is_slurm = state.body(task.job).and_then(|body| body.attached.as_ref()).is_some_and(|attached| attached.slurm);
    if !is_slurm || !ask.starts_with("--") {
        return ask;
    }
    format!("ares update {} {}", task.job, ask.replacen("--tenant ", "--set-tenant ", 1))
}

/// A future start counts as sooner only if it gains at least the user's reaction time.
fn is_sooner(start: Start, than: Start) -> bool {
    match (start, than) {
        (Start::At(at_ms), Start::At(than_ms)) => at_ms.saturating_add(USER_REACTION_DELAY_MS) <= than_ms,
        _ => start < than,
    }
}

/// The changes to try, least disruptive first: a shorter time limit, other nodes, slower resources, then fewer.
fn alternatives(
    state: &State,
    (task, job): (TaskKey, &Job),
    (reason, fits_ms): (&Reason, Option<u64>),
) -> Vec<Alternative> {
    let mut all = Vec::new();
    let mut with = |kind: SuggestionKind, ask: String, change: &dyn Fn(&mut JobSpec)| {
        all.push(Alternative { kind, ask, state: with_change(state, task, |job| change(&mut job.spec)) });
    };
    let shape = &*state.smallest_layout(&job.spec);
    let now_ms = match reason {
        Reason::Reserved { fits_ms, .. } | Reason::SetAside { fits_ms, .. } => *fits_ms,
        // A job without a time limit is not advised to commit the whole balance.
        Reason::Budget(shortfall) => shortfall.cost_ms.map(|_| shortfall.affordable_limit_ms),
        _ => None,
    };
    // `fits_ms` allows a longer run than `now_ms`, with a later start.
    for (limit_ms, typed) in fits_ms.into_iter().chain(now_ms).filter_map(shorter_limit) {
        with(SuggestionKind::Limit, format!("--time-limit {typed}"), &move |spec| spec.limit_ms = limit_ms);
    }
    for (gpu_type, name) in other_types(state, shape) {
        with(SuggestionKind::Type, format!("--gpu-type {name}"), &move |spec| {
            spec.shape.set_gpu_types(&[(gpu_type, None)])
        });
    }
    if shape.nodes > 1 && !shape.mix_types && shape.gpus_per_node() > 0 {
        with(SuggestionKind::Type, "--mix-types".to_owned(), &|spec| spec.shape.mix_types = true);
    }
    if let Some(topology) = shape.topology.filter(|_| shape.required_level().is_some()) {
        let preferred = Topology { required: false, ..topology };
        let ask = format!("--topology {preferred}");
        with(SuggestionKind::Topology, ask, &move |spec| spec.shape.topology = Some(preferred));
    }
    for (ask, nodes) in relaxed_selectors(shape) {
        with(SuggestionKind::Allowed, ask, &move |spec| spec.shape.node_selector = nodes.clone());
    }
    for (ask, smaller) in smaller_requests(state, shape, reason) {
        with(SuggestionKind::Request, ask, &move |spec| spec.shape = smaller.clone());
    }
    if job.spec.limit_ms > 0 {
        let mut endless = job.clone();
        endless.spec.limit_ms = 0;
        if state.takes_turns(&endless) {
            with(SuggestionKind::Limit, format!("ares update {} --time-limit none", task.job), &|spec| {
                spec.limit_ms = 0
            });
        }
    }
    for (kind, other) in other_shapes(shape, reason, guaranteed(state, job.tenant, shape)) {
        with(kind, flags(shape, &other), &move |spec| spec.shape = other.clone());
    }
    let is_accepted = |Alternative { state, .. }: &Alternative| {
        state.jobs.get(&task.job).is_some_and(|job| would_accept(state, task.job, &job.value))
    };
    all.retain(is_accepted);
    all.extend(returns(state));
    all.extend(other_tenants(state, task, reason).filter(is_accepted));
    all.extend(raised_limit(state, reason));
    all
}

/// The job is queued anew, since its position depends on its tenant and time limit.
fn with_change(state: &State, task: TaskKey, change: impl FnOnce(&mut Job)) -> State {
    let mut changed = state.clone();
    changed.jobs.update(&task.job, |job| change(&mut job.value));
    if let Some(job) = changed.jobs.get(&task.job) {
        let applied = Applicant::of_job(&changed, task.job, &job.value).applied_rules();
        changed.jobs.update(&task.job, |job| job.value.set_applied_rules(applied));
    }
    if let Some((old, new)) = waiter_of(state, task).zip(waiter_of(&changed, task)) {
        changed.index.dequeue(&old);
        changed.index.enqueue(new);
    }
    changed
}

/// The time limit to suggest for a gap of `fits_ms`, in ms and as typed: `30s`, `9m`, `1h30m`, `20h`. The margin grows
/// with the length. `None` if too little is left.
fn shorter_limit(fits_ms: u64) -> Option<(u64, String)> {
    let most_ms = fits_ms.saturating_sub(USER_REACTION_DELAY_MS + fits_ms / 50);
    let grain_ms = match most_ms {
        0..60_000 => MINUTE_MS / 2,
        60_000..600_000 => MINUTE_MS,
        600_000..7_200_000 => 5 * MINUTE_MS,
        7_200_000..43_200_000 => 30 * MINUTE_MS,
        _ => HOUR_MS,
    };
    let limit_ms = most_ms / grain_ms * grain_ms;
    let part = |count: u64, unit: &str| if count > 0 { format!("{count}{unit}") } else { String::new() };
    let minutes = part(limit_ms % HOUR_MS / MINUTE_MS, "m");
    let typed = part(limit_ms / HOUR_MS, "h") + &minutes + &part(limit_ms % MINUTE_MS / 1_000, "s");
    (limit_ms > 0).then_some((limit_ms, typed))
}

/// Types of GPUs that exist and that the job does not accept.
fn other_types(state: &State, shape: &Shape) -> Vec<(GpuTypeId, String)> {
    if shape.gpu_types.is_empty() || shape.gpus_per_node() == 0 {
        return Vec::new();
    }
    let gpus = state.nodes.iter().flat_map(|(_, node)| &node.value.gpus).filter(|gpu| gpu.is_present());
    let types: BTreeSet<GpuTypeId> = gpus.map(|gpu| gpu.gpu_type).collect_compact();
    // A rank can use only one slice.
    let may_be = |gpu_type: &GpuTypeId| shape.gpus_per_rank == 1 && shape.gpu_share().is_none() || !gpu_type.is_slice();
    let others = types.into_iter().filter(|gpu_type| !shape.gpu_types.contains(gpu_type) && may_be(gpu_type));
    others.take(4).map(|gpu_type| (gpu_type, state.gpu_type_name(gpu_type).to_owned())).collect()
}

/// Shared nodes in place of whole ones. Fewer cores, less memory or slower links: as much as the nearest node has.
fn smaller_requests(state: &State, shape: &Shape, reason: &Reason) -> Vec<(String, Shape)> {
    let ranks = u64::from(shape.ranks_per_node.max(1));
    let (cores, mem_mib, mbps) = match reason {
        Reason::CoresBusy { best, .. } | Reason::Never { lack: Shortfall::Cores(best), .. } => (best.has / ranks, 0, 0),
        Reason::MemBusy { best, .. } | Reason::Never { lack: Shortfall::Memory(best), .. } => (0, best.has / ranks, 0),
        Reason::Bandwidth { best, .. } | Reason::Never { lack: Shortfall::Bandwidth(best), .. } => (0, 0, best.has),
        _ => (0, 0, 0),
    };
    let mut smaller = Vec::new();
    if shape.host == HostResources::Whole {
        smaller.push(("no --exclusive".to_owned(), Shape { host: HostResources::UpTo, ..shape.clone() }));
    }
    if matches!(reason, Reason::Never { needs, .. } if needs.cpu_job_share_ppm > Some(0)) {
        smaller.push(("sbatch --exclusive".to_owned(), Shape { host: HostResources::Whole, ..shape.clone() }));
    }
    // A job that takes whole nodes waits for all their cores, whatever it requests.
    if cores > 0 && (shape.host != HostResources::Whole || reason.is_infeasible()) {
        let each = u16::try_from(cores).unwrap_or(u16::MAX);
        let fewer = Shape { cores_per_rank: each, ..shape.clone() };
        // The jobs that hold the node's cores hold memory too, so a job for all its GPUs must request less of both.
        let both = memory_left(state, shape, reason).map(|mem_mib| {
            let ask = format!("--cores {each} --mem {mem_mib}MiB");
            (ask, Shape { mem_mib_per_rank: mem_mib, ..fewer.clone() })
        });
        smaller.push((format!("--cores {each}"), fewer));
        smaller.extend(both);
    }
    if mem_mib > 0 {
        smaller.push((format!("--mem {mem_mib}MiB"), Shape { mem_mib_per_rank: mem_mib, ..shape.clone() }));
    }
    if mbps > 0 && shape.min_bandwidth_mbps > 0 {
        let least = u32::try_from(mbps).unwrap_or(u32::MAX);
        smaller.push((format!("--min-bandwidth {least}MB/s"), Shape { min_bandwidth_mbps: least, ..shape.clone() }));
    }
    smaller
}

/// The free memory for each process on the node that comes nearest in cores, if the job asks for more than that.
fn memory_left(state: &State, shape: &Shape, reason: &Reason) -> Option<u64> {
    let Reason::CoresBusy { best, .. } = reason else { return None };
    let id = state.index.node_by_name.get(&best.node)?;
    let (node, alloc) = (state.nodes.get(id)?, state.allocs.get(id)?);
    let (_, requested_mib) = request_on(&node.value, shape);
    let each = alloc.mem_free_mib / u64::from(shape.ranks_per_node.max(1));
    (requested_mib > alloc.mem_free_mib && each > 0).then_some(each)
}

/// As many GPUs on more nodes; then fewer nodes; then fewer GPUs. `owed`: GPUs that the job's tenant may take
/// back.
fn other_shapes(shape: &Shape, reason: &Reason, owed: u64) -> Vec<(SuggestionKind, Shape)> {
    let (gpus, mut shapes) = (shape.gpus_per_node(), Vec::new());
    if gpus == 0 {
        return shapes;
    }
    if let Reason::Never { lack: Shortfall::Cut(nearest), .. } = reason {
        let open = Shape { nodes: 0, ..shape.clone() };
        let layouts = nearest.fewer.into_iter().chain(nearest.more);
        shapes
            .extend(layouts.filter_map(|cut| with_gpus(&open, cut.gpus())).map(|shape| (SuggestionKind::Gpus, shape)));
    }
    shapes.extend(
        [2, 4].into_iter().filter_map(|parts| spread(shape, parts)).map(|shape| (SuggestionKind::Spread, shape)),
    );
    let machines = u64::from(shape.nodes);
    let (ready, room) = match reason {
        Reason::Quota { hit, .. } if hit.what.is_gpu() => {
            let left =
                if hit.is_permanent() { hit.limit } else { hit.limit.saturating_sub(hit.used) } / hit.what.unit();
            (u32::try_from(left / u64::from(gpus)).unwrap_or(u32::MAX), left / machines.max(1))
        }
        Reason::GpusBusy { ready, best, .. } => (*ready, best.has),
        Reason::Topology { rooms, .. } => (rooms.first().map_or(0, |(_, ready)| *ready), 0),
        Reason::Never { lack: Shortfall::Gpus(best), .. } => (0, best.has),
        Reason::Never { lack: Shortfall::Machines { able } | Shortfall::Domain { able, .. }, .. } => (*able, 0),
        _ => (0, 0),
    };
    let fewer = |counts: &[u64], of: u64| {
        let below: BTreeSet<u64> = counts.iter().copied().filter(|count| (1..of).contains(count)).collect_compact();
        below.into_iter().rev()
    };
    let counts = fewer(&[ready.into(), machines / 2, machines / 4, 1], machines);
    let fewer_nodes = counts.filter_map(|nodes| Some(Shape { nodes: u16::try_from(nodes).ok()?, ..shape.clone() }));
    shapes.extend(fewer_nodes.map(|shape| (SuggestionKind::Machines, shape)));
    let all = u64::from(gpus);
    let counts = fewer(&[room, owed / machines.max(1), all / 2, all / 4, 1], all);
    let fewer_gpus = counts.filter_map(|count| with_gpus(shape, u32::try_from(count).ok()?));
    shapes.extend(fewer_gpus.map(|shape| (SuggestionKind::Gpus, shape)));
    shapes
}

/// The unused guarantee of the tenant or an ancestor, in GPUs of a type that the shape accepts.
fn guaranteed(state: &State, tenant: TenantId, shape: &Shape) -> u64 {
    let left = state.tenant_chain(tenant).flat_map(|(_, tenant)| {
        let accepted = tenant.policy.guaranteed.iter().filter(|(gpu_type, _)| shape.accepts(**gpu_type));
        accepted.map(|(gpu_type, guaranteed)| {
            guaranteed.saturating_sub(tenant.used.milli_of(*gpu_type).div_ceil(MILLI_PER_GPU))
        })
    });
    left.max().unwrap_or(0).into()
}

/// The same GPUs on `parts` times as many nodes, with the processes divided if possible.
fn spread(shape: &Shape, parts: u16) -> Option<Shape> {
    let nodes = shape.nodes.checked_mul(parts)?;
    if shape.ranks_per_node.is_multiple_of(parts) {
        return Some(Shape { nodes, ranks_per_node: shape.ranks_per_node / parts, ..shape.clone() });
    }
    let alone = shape.ranks_per_node == 1 && shape.gpus_per_rank.is_multiple_of(parts);
    alone.then(|| Shape { nodes, gpus_per_rank: shape.gpus_per_rank / parts, ..shape.clone() })
}

/// The shape with `gpus` per node: the same ranks with fewer GPUs each, or fewer ranks.
fn with_gpus(shape: &Shape, gpus: u32) -> Option<Shape> {
    let ranks = u32::from(shape.ranks_per_node);
    let (ranks, each) = match gpus {
        0 => return None,
        gpus if ranks == 1 || gpus.is_multiple_of(ranks) => (ranks, gpus / ranks),
        gpus if gpus.is_multiple_of(shape.gpus_per_rank.into()) => {
            (gpus / u32::from(shape.gpus_per_rank), u32::from(shape.gpus_per_rank))
        }
        _ => return None,
    };
    let (ranks_per_node, gpus_per_rank) = (u16::try_from(ranks).ok()?, u16::try_from(each).ok()?);
    Some(Shape { ranks_per_node, gpus_per_rank, ..shape.clone() })
}

/// The options that ask for the nodes of a shape.
fn flags(before: &Shape, shape: &Shape) -> String {
    let gpus = shape.gpus_per_node();
    let mut text = match shape.nodes {
        0 | 1 => format!("--gpus {gpus}"),
        nodes => format!("--nodes {nodes} --gpus-per-node {gpus}"),
    };
    if shape.ranks_per_node > 1 || before.ranks_per_node > 1 {
        text.push_str(&format!(" --ranks-per-node {}", shape.ranks_per_node));
    }
    text
}

/// Nodes that an operator could return to service.
fn returns(state: &State) -> impl Iterator<Item = Alternative> + '_ {
    let out = |node: &Node| {
        let is_out = node.admin != NodeAdmin::Ready && !node.admin.is_unfit();
        is_out && !node.admin.is_revoked()
    };
    let nodes = state.nodes.iter().filter(move |(_, node)| out(&node.value)).take(MAX_RESUMES_TRIED);
    nodes.map(|(id, node)| {
        let mut back = state.clone();
        back.nodes.update(id, |node| node.value.admin = NodeAdmin::Ready);
        Alternative { kind: SuggestionKind::Return, ask: format!("{RESUME_COMMAND}{}", node.value.name), state: back }
    })
}

/// Other tenants to submit under, if the tenant's own limit binds: those in which the user has jobs.
fn other_tenants<'a>(state: &'a State, task: TaskKey, reason: &Reason) -> impl Iterator<Item = Alternative> + 'a {
    // A job that asks for more than its tenant may ever use is not sent to another one.
    let binds = matches!(reason, Reason::Quota { hit, .. } if !hit.is_permanent());
    let own = waiter_of(state, task);
    let is_users = move |id, user| state.index.live.get(&(id, user)).is_some_and(|jobs| *jobs > 0);
    let differs = move |id: TenantId| own.is_some_and(|own| own.kin.tenant != id && is_users(id, own.kin.user));
    let others = state.tenants.iter().filter(move |(id, tenant)| binds && differs(**id) && !tenant.removed);
    others.take(MAX_TENANTS_TRIED).map(move |(id, tenant)| {
        let other = with_change(state, task, |job| {
            job.tenant = *id;
            state.record_partition_access(*id, &mut job.spec);
        });
        Alternative { kind: SuggestionKind::Tenant, ask: format!("--tenant {}", tenant.name), state: other }
    })
}

/// The tenant's limit that binds, raised by what is missing. A rule has no command that would raise its cap.
fn raised_limit(state: &State, reason: &Reason) -> Option<Alternative> {
    let Reason::Quota { hit, .. } = reason else { return None };
    let wanted = hit.used.saturating_add(hit.asks).div_ceil(hit.what.unit());
    let CapSource::Tenant(id) = hit.account.source else { return None };
    let name = &state.tenants.get(&id)?.name;
    let count = u32::try_from(wanted).ok()?;
    let mut raised = state.clone();
    let option = raised.tenants.update(&id, |tenant| match hit.what {
        Resource::Gpus if hit.account.is_shared() => {
            tenant.policy.limit.gpus = Some(count);
            format!("--limit-gpus {count}")
        }
        Resource::GpusOf(gpu_type) => {
            tenant.policy.limit.by_type.insert(gpu_type, count);
            tenant.policy.may_borrow = true;
            // The option replaces the limits of all types.
            let limits = tenant.policy.limit.by_type.iter();
            let limits: Vec<_> = limits.map(|(id, count)| format!("{}:{count}", state.gpu_type_name(*id))).collect();
            format!("--limit-types {} --may-borrow true", limits.join(","))
        }
        Resource::Cores => {
            tenant.policy.limit.cores = Some(count);
            format!("--limit-cores {count}")
        }
        Resource::MemMib => {
            tenant.policy.limit.mem_mib = Some(wanted);
            format!("--limit-mem {wanted}MiB")
        }
        Resource::Gpus => {
            tenant.policy.limit_gpus_per_user = Some(count);
            format!("--limit-gpus-per-user {count}")
        }
        Resource::Jobs => {
            tenant.policy.limit_jobs_per_user = Some(count);
            format!("--limit-jobs-per-user {count}")
        }
    })?;
    Some(Alternative { kind: SuggestionKind::Quota, ask: format!("ares tenant set {name} {option}"), state: raised })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suggested_time_limit_is_rounded_down_to_leave_the_user_time_to_react() {
        for (fits_s, wanted) in [
            (5, ""),
            (60, ""),
            (90, "30s"),
            (95, "1m"),
            (589, "9m"),
            (600, "9m"),
            (3_600, "55m"),
            (7_200, "1h55m"),
            (36_000, "9h30m"),
            (90_000, "24h"),
        ] {
            let (limit_ms, typed) = shorter_limit(fits_s * 1_000).unwrap_or_default();
            assert_eq!(typed, wanted, "{fits_s} s");
            assert!(limit_ms == 0 || limit_ms + USER_REACTION_DELAY_MS <= fits_s * 1_000, "{fits_s} s");
        }
    }
}
