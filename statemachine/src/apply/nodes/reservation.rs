//! CreateReservation, SetReservation and EndReservation, and what happens when a reservation's window begins and ends.
//!
//! Refuse INVALID_SPEC with all wrong fields at once, CONFLICT (a name that exists; a machine that is set aside in that
//! time), NOT_FOUND (a machine), TENANT_UNKNOWN, NO_FIT (too few machines match), LIMIT, RESERVATION_UNKNOWN. They
//! change no key; a window that preempts running jobs emits their changes.

use std::collections::BTreeSet;

use vocabulary::Cause;
use vocabulary::members::{EVERYONE, has};

use crate::apply::cluster::tenant;
use crate::apply::interning;
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, CreateReservation, NodeSelection, Rejection, Reply, SetReservation};
use crate::id::*;
use crate::jobs::lease::Ruling;
use crate::record::*;
use crate::spec::JobSpec;
use crate::state::State;
use crate::text::clip;

/// Reservations that have not ended.
const MAX_RESERVATIONS: usize = 1_000;
/// Machines that a reservation may name, or the cluster's limit on nodes if that is higher.
const MAX_NAMED_NODES: usize = 20_000;
const MAX_ALLOWED_NAMES: usize = 1_024;
const YEAR_MS: u64 = 366 * 24 * 3_600_000;
const MAX_DURATION_MS: u64 = YEAR_MS;
const MIN_DURATION_MS: u64 = 1_000;
const MAX_USER_BYTES: u32 = 256;

pub(crate) fn create(state: &mut State, ctx: &mut Ctx<'_>, create: &CreateReservation) -> Result<Reply, Rejection> {
    check_fields(state, create)?;
    if state.index.reservation_by_name.contains_key(&create.name) {
        return Err(Rejection::already_exists("reservation", &create.name));
    }
    if state.reservations.len() >= MAX_RESERVATIONS {
        return Err(Rejection::new(Code::Limit, format!("there are {MAX_RESERVATIONS} reservations, the limit")));
    }
    let tenants: Vec<TenantId> =
        create.tenants.iter().map(|name| tenant::find_listed(state, name)).collect::<Result<_, _>>()?;
    let start_wall_ms = if create.start_wall_ms == 0 { state.meta.wall_ms } else { create.start_wall_ms };
    let mut window = Reservation {
        name: create.name.clone(),
        whom: ReservationPurpose::Maintenance,
        nodes: BTreeSet::new(),
        start_wall_ms,
        end_wall_ms: start_wall_ms.saturating_add_unsigned(create.duration_ms),
        requeue: create.requeue,
        reason: clip(&create.reason),
        begun: None,
    };
    window.nodes = choose(state, &create.nodes, &window)?;
    check_apart(state, &window)?;
    check_earlier_jobs(state, create, &tenants)?;

    if !create.maintenance {
        let users = create.users.iter().map(|name| state.intern_user(name)).collect();
        window.whom = ReservationPurpose::Jobs { tenants, users };
    }
    let id = ReservationId(state.meta.next_reservation);
    state.meta.next_reservation = id.0.saturating_add(1);
    store(state, ctx, id, window);
    DONE
}

/// Jobs refer to a reservation by name, so reusing one would admit the old reservation's jobs to the new one.
fn check_earlier_jobs(state: &State, create: &CreateReservation, tenants: &[TenantId]) -> Result<(), Rejection> {
    if !state.is_closed_by_default() {
        return Ok(());
    }
    for (id, job) in state.jobs.iter() {
        let job = &job.value;
        if job.ended.is_some() || job.spec.reservation() != create.name {
            continue;
        }
        let user = state.user_name(job.user);
        let is_listed = has(&create.users, user) || has(&create.users, EVERYONE);
        if !is_listed && !state.reservation_admits(tenants, &[], user, job.tenant) {
            let detail = format!(
                "job {id} of {user} names an earlier reservation {:?}, and would run in this one: choose another name, \
                 or run ares update {id} --reservation ''",
                create.name
            );
            return Err(Rejection::new(Code::Conflict, detail));
        }
    }
    Ok(())
}

/// Replaces the reservation in one step, so that no other job can take a node that stays in it. Jobs that it has
/// admitted stay admitted.
pub(crate) fn set(state: &mut State, ctx: &mut Ctx<'_>, set: &SetReservation) -> Result<Reply, Rejection> {
    let SetReservation {
        name,
        maintenance,
        tenants,
        users,
        nodes,
        start_wall_ms,
        duration_ms,
        duration_change_ms,
        requeue,
        reason,
    } = set;
    let (id, former) = state.reservation(name).map(|(id, window)| (id, window.clone())).ok_or_else(|| unknown(name))?;
    let now_ms = state.meta.wall_ms;
    let conflict = |why: &str| Err(Rejection::new(Code::Conflict, format!("reservation {name:?} {why}")));
    let start_wall_ms = match *start_wall_ms {
        Some(0) if former.begun.is_none() => now_ms,
        None | Some(0) => former.start_wall_ms,
        Some(ms) if former.begun.is_none() || ms == former.start_wall_ms => ms,
        Some(_) => return conflict("has begun, so its start cannot change"),
    };
    if duration_ms.is_some() && *duration_change_ms != 0 {
        return Err(Rejection::new(Code::InvalidSpec, "duration_change_ms cannot be combined with duration_ms"));
    }
    let present_ms = former.end_wall_ms.abs_diff(former.start_wall_ms);
    let whole = CreateReservation {
        name: name.clone(),
        maintenance: maintenance.unwrap_or(former.is_maintenance()),
        tenants: tenants.clone().unwrap_or_default(),
        users: users.clone().unwrap_or_default(),
        nodes: nodes.clone().unwrap_or_default(),
        start_wall_ms,
        duration_ms: duration_ms.unwrap_or(present_ms.saturating_add_signed(*duration_change_ms)),
        requeue: requeue.unwrap_or(former.requeue),
        reason: reason.as_deref().map_or_else(|| former.reason.clone(), clip),
    };
    check_fields(state, &whole)?;
    if let Some(user) = whole.users.iter().find(|user| user.starts_with(['+', '-'])) {
        let detail = format!("users has {:?}: give the whole list, without + or -", clip(user));
        return Err(Rejection::new(Code::InvalidSpec, detail));
    }
    let is_own = |job: &Job| job.ended.is_none() && job.spec.reservation() == name;
    if whole.maintenance && !former.is_maintenance() && state.jobs.iter().any(|(_, job)| is_own(&job.value)) {
        return conflict("has jobs, so it cannot become a maintenance");
    }
    let new_tenants: Vec<TenantId> =
        whole.tenants.iter().map(|name| tenant::find_listed(state, name)).collect::<Result<_, _>>()?;
    let mut window = Reservation {
        start_wall_ms,
        end_wall_ms: start_wall_ms.saturating_add_unsigned(whole.duration_ms),
        requeue: whole.requeue,
        reason: whole.reason,
        ..former.clone()
    };
    if let Some(nodes) = nodes {
        window.nodes = choose(state, nodes, &window)?;
    }
    check_apart(state, &window)?;

    let (old_tenants, old_users) = match former.whom.clone() {
        ReservationPurpose::Maintenance => Default::default(),
        ReservationPurpose::Jobs { tenants, users } => (tenants, users),
    };
    let new_users = whole.users.iter().map(|name| state.intern_user(name)).collect();
    window.whom = match whole.maintenance {
        true => ReservationPurpose::Maintenance,
        false => ReservationPurpose::Jobs {
            tenants: if tenants.is_some() { new_tenants } else { old_tenants },
            users: if users.is_some() { new_users } else { old_users },
        },
    };
    let has_left = |claim: &Claim| claim.parts.iter().any(|part| !window.nodes.contains(&part.node));
    let is_own = |task: &TaskKey| state.jobs.get(&task.job).is_some_and(|job| is_own(&job.value));
    let outside = state.claims.iter().filter(|(task, claim)| has_left(claim) && is_own(task));
    let outside: Vec<TaskKey> = outside.map(|(task, _)| *task).collect();
    state.give_up_claims(outside);
    state.index.leave_reservation(id, &former);
    store(state, ctx, id, window);
    DONE
}

/// A window that has begun begins again, for the nodes that are new in it.
fn store(state: &mut State, ctx: &mut Ctx<'_>, id: ReservationId, window: Reservation) {
    let is_due = window.begun.is_some() || window.start_wall_ms <= state.meta.wall_ms;
    state.index.enter_reservation(id, &window);
    state.reservations.insert(id, window);
    if is_due {
        begin(state, ctx, id);
    }
    drop_claims(state, id);
    state.meta.policy = state.meta.policy.saturating_add(1);
}

pub(crate) fn end(state: &mut State, name: &str) -> Result<Reply, Rejection> {
    let id = state.reservation(name).map(|(id, _)| id).ok_or_else(|| unknown(name))?;
    remove(state, id);
    DONE
}

/// From here on only the reservation's own jobs start there. With `requeue`, other running jobs are preempted.
pub(crate) fn begin(state: &mut State, ctx: &mut Ctx<'_>, id: ReservationId) {
    let Some(window) = state.reservations.get(&id).cloned() else { return };
    state.index.calendar.remove(&window.rule(id));
    let begun = Reservation { begun: Some(state.meta.token), ..window.clone() };
    state.index.calendar.insert(begun.rule(id));
    state.reservations.insert(id, begun);
    if window.requeue {
        preempt_others(state, ctx, &window);
    }
    drop_claims(state, id);
    state.meta.policy = state.meta.policy.saturating_add(1);
}

pub(crate) fn remove(state: &mut State, id: ReservationId) {
    if let Some(window) = state.reservations.remove(&id) {
        state.index.leave_reservation(id, &window);
        state.meta.policy = state.meta.policy.saturating_add(1);
    }
}

/// Refuses a job whose reservation does not exist, does not admit it, or is too small for it.
pub(crate) fn check_submission(state: &State, user: &str, tenant: TenantId, spec: &JobSpec) -> Result<(), Rejection> {
    let name = spec.reservation();
    if name.is_empty() {
        return Ok(());
    }
    let (_, window) = state.reservation(name).ok_or_else(|| unknown(name))?;
    let denied = |who: String| Err(Rejection::new(Code::ReservationDenied, format!("reservation {name:?} is {who}")));
    match &window.whom {
        ReservationPurpose::Maintenance => return denied("a maintenance: no job may use it".into()),
        ReservationPurpose::Jobs { tenants, users } => {
            if !state.reservation_admits(tenants, users, user, tenant) {
                let tenant = state.tenants.get(&tenant).map_or("", |tenant| tenant.name.as_str());
                return denied(format!("neither for tenant {tenant:?} nor for user {:?}", clip(user)));
            }
        }
    }
    if spec.begin_wall_ms() >= window.end_wall_ms {
        let (begin, end) = (spec.begin_wall_ms(), window.end_wall_ms);
        let detail = format!("begin_wall_ms is {begin}, reservation {name:?} ends at {end}");
        return Err(Rejection::new(Code::InvalidSpec, detail));
    }
    let (needs, has) = (usize::from(spec.shape.nodes), window.nodes.len());
    if needs > has {
        let detail = format!("shape.nodes is {needs}, reservation {name:?} has {has}");
        return Err(Rejection::new(Code::NeverFits, detail));
    }
    Ok(())
}

fn check_fields(state: &State, create: &CreateReservation) -> Result<(), Rejection> {
    let mut wrong = Vec::new();
    if let Some(rule) = interning::broken_name_rule(state, &create.name) {
        wrong.push(format!("name is {:?}, must be {rule}", clip(&create.name)));
    }
    if !(MIN_DURATION_MS..=MAX_DURATION_MS).contains(&create.duration_ms) {
        wrong.push(format!("duration_ms is {}, must be {MIN_DURATION_MS} to {MAX_DURATION_MS}", create.duration_ms));
    }
    let now_ms = state.meta.wall_ms;
    let latest_ms = now_ms.saturating_add_unsigned(YEAR_MS);
    if create.start_wall_ms > latest_ms {
        wrong.push(format!("start_wall_ms is {}, the limit is {latest_ms}, a year from now", create.start_wall_ms));
    }
    if create.start_wall_ms != 0 && create.start_wall_ms.saturating_add_unsigned(create.duration_ms) <= now_ms {
        wrong.push(format!("start_wall_ms is {}: the window would be over, now is {now_ms}", create.start_wall_ms));
    }
    let whom = create.tenants.len().saturating_add(create.users.len());
    if whom > MAX_ALLOWED_NAMES {
        wrong.push(format!("tenants and users name {whom}, the limit is {MAX_ALLOWED_NAMES}"));
    }
    if create.maintenance && whom > 0 {
        wrong.push("a maintenance reservation admits no jobs: tenants and users must be empty".into());
    }
    let fits = |user: &&String| user.is_empty() || user.len() > MAX_USER_BYTES as usize;
    if let Some(user) = create.users.iter().find(fits) {
        wrong.push(format!("a user's name has {} bytes, must have 1 to {MAX_USER_BYTES}", user.len()));
    }
    let mut groups =
        create.users.iter().map(|user| crate::apply::auth::roles_and_tokens::check_not_group(state, "users", user));
    wrong.extend(groups.find_map(Result::err).map(|rejection| rejection.detail));
    let nodes = &create.nodes;
    let matches = !nodes.gpu_type.is_empty() || !nodes.labels.is_empty() || nodes.count > 0;
    if !nodes.names.is_empty() && matches {
        wrong.push("machines are named: gpu_type, labels and count must be empty".into());
    }
    let most = MAX_NAMED_NODES.max(state.meta.settings.nodes as usize);
    if nodes.names.len() > most {
        wrong.push(format!("machines names {}, the limit is {most}", nodes.names.len()));
    }
    if wrong.is_empty() { Ok(()) } else { Err(Rejection::new(Code::InvalidSpec, wrong.join("; "))) }
}

/// Chooses among the nodes that the cluster has: a node that joins later is not in the reservation. For a
/// count, usable nodes come first, then those that the window already has, and among them those that run its jobs.
fn choose(state: &State, nodes: &NodeSelection, window: &Reservation) -> Result<BTreeSet<NodeId>, Rejection> {
    if !nodes.names.is_empty() {
        let of_name = |name: &String| {
            let known = state.index.node_by_name.get(name).copied();
            known.ok_or_else(|| Rejection::new(Code::NotFound, format!("there is no node {:?}", clip(name))))
        };
        return nodes.names.iter().map(of_name).collect();
    }
    let gpu_type = state.gpu_type(&nodes.gpu_type);
    let has_type =
        |node: &Node| nodes.gpu_type.is_empty() || node.gpus.iter().any(|gpu| Some(gpu.gpu_type) == gpu_type);
    let has_labels = |node: &Node| nodes.labels.iter().all(|(key, value)| node.labels.get(key) == Some(value));
    let all = state.nodes.iter().filter(|(_, node)| has_type(&node.value) && has_labels(&node.value));
    let mut matching: Vec<NodeId> = all.map(|(id, _)| *id).collect();
    let wanted = nodes.count as usize;
    if matching.is_empty() || matching.len() < wanted {
        let detail = format!("{} machines match, the reservation needs {}", matching.len(), wanted.max(1));
        let cause = Cause::TooFewNodes { matching: matching.len(), needed: wanted.max(1) };
        return Err(Rejection::new(Code::NoFit, detail).with_cause(cause));
    }
    if wanted > 0 {
        let clashes = |id: &NodeId| {
            let of_one = Reservation { nodes: [*id].into(), ..window.clone() };
            state.reserved_on(*id).any(|(_, other)| other.name != window.name && other.overlaps(&of_one))
        };
        let is_in_use = |id: &NodeId| specs_on(state, *id).any(|spec| spec.reservation() == window.name);
        matching.sort_by_cached_key(|id| {
            let is_own = window.nodes.contains(id);
            let runs_own_jobs = is_own && is_in_use(id);
            let node = state.nodes.get(id).map(|node| &node.value);
            let is_down = node.is_some_and(|node| node.current_outage().is_some() || node.admin != NodeAdmin::Ready);
            let is_unusable = state.meta.level >= 6 && is_down && !runs_own_jobs;
            (clashes(id), is_unusable, !is_own, !runs_own_jobs, leases_in_the_way(state, *id, window), *id)
        });
        matching.truncate(wanted);
    }
    Ok(matching.into_iter().collect())
}

/// Leases on the node that may run into the window.
fn leases_in_the_way(state: &State, id: NodeId, window: &Reservation) -> usize {
    specs_on(state, id).filter(|spec| window.is_reached_by(spec.length_ms(), state.meta.wall_ms)).count()
}

/// The job of each lease on the node.
fn specs_on(state: &State, id: NodeId) -> impl Iterator<Item = &JobSpec> {
    let leases = state.allocs.get(&id).map(|alloc| alloc.leases.as_slice()).unwrap_or_default();
    leases.iter().filter_map(|token| Some(&state.jobs.get(&state.leases.get(token)?.value.task.job)?.value.spec))
}

fn check_apart(state: &State, window: &Reservation) -> Result<(), Rejection> {
    let clash = window.nodes.iter().find_map(|node| {
        let mut others = state.reserved_on(*node).map(|(_, other)| other).filter(|other| other.name != window.name);
        let other = others.find(|other| other.overlaps(window))?;
        Some((*node, other))
    });
    let Some((node, other)) = clash else { return Ok(()) };
    let detail = format!(
        "node {} is set aside by {:?} from {} to {} (wall time, ms), which overlaps {} to {}",
        state.node_name(node),
        other.name,
        other.start_wall_ms,
        other.end_wall_ms,
        window.start_wall_ms,
        window.end_wall_ms
    );
    let cause = Cause::ReservationOverlap {
        node: state.node_name(node).to_string(),
        other: other.name.clone(),
        other_start_ms: other.start_wall_ms,
        other_end_ms: other.end_wall_ms,
        start_ms: window.start_wall_ms,
        end_ms: window.end_wall_ms,
    };
    Err(Rejection::new(Code::Conflict, detail).with_cause(cause))
}

/// Ends each running attempt there as PREEMPTED, except those of the reservation's own jobs.
fn preempt_others(state: &mut State, ctx: &mut Ctx<'_>, window: &Reservation) {
    let allocs = window.nodes.iter().filter_map(|node| state.allocs.get(node));
    let tokens: BTreeSet<Token> = allocs.flat_map(|alloc| alloc.leases.iter().copied()).collect();
    for token in tokens {
        let Some(id) = state.leases.get(&token).map(|lease| lease.value.task.job) else { continue };
        if state.jobs.get(&id).is_none_or(|job| job.value.spec.reservation() == window.name) {
            continue;
        }
        let text = format!("reservation {:?} has begun", window.name);
        // An earlier verdict stands.
        state.change_job(ctx, id, |state, ctx| {
            state.preempt_lease(ctx, token, Ruling::new(VerdictKind::Preempted, text));
        });
    }
}

/// Drops claims on these nodes for tasks that may not start there any more.
fn drop_claims(state: &mut State, id: ReservationId) {
    let Some(window) = state.reservations.get(&id) else { return };
    let is_barred = |task: &TaskKey| {
        let spec = state.jobs.get(&task.job).map(|job| &job.value.spec);
        spec.is_some_and(|spec| {
            spec.reservation() != window.name && window.is_reached_by(spec.length_ms(), state.meta.wall_ms)
        })
    };
    let on_node = |claim: &Claim| claim.parts.iter().any(|part| window.nodes.contains(&part.node));
    let barred = state.claims.iter().filter(|(task, claim)| on_node(claim) && is_barred(task));
    let barred: Vec<TaskKey> = barred.map(|(task, _)| *task).collect();
    state.give_up_claims(barred);
}

fn unknown(name: &str) -> Rejection {
    Rejection::new(Code::ReservationUnknown, format!("there is no reservation {:?}", clip(name)))
}
