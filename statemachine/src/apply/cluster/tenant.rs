//! SetTenant, RemoveTenant, SetPriority and RemovePriority: the tenants' quotas and rules, and the named priorities.
//!
//! Refuse INVALID_SPEC with all wrong numbers at once, TENANT_UNKNOWN, PRIORITY_UNKNOWN, CONFLICT (a name that exists
//! or is in use), NOT_EMPTY (jobs, leases or tenants below), LIMIT. They change no key.

use std::collections::BTreeSet;

use vocabulary::Cause;
use vocabulary::members::{self, EVERYONE};

use crate::accounting::{MAX_BUDGET_GPU_HOURS, WHOLE_PPM};
use crate::apply::auth::roles_and_tokens;
use crate::apply::interning;
use crate::auth::rbac::abbreviate_names;
use crate::command::context::DONE;
use crate::command::{Code, Rejection, Reply, SetPriority, SetTenant};
use crate::id::*;
use crate::record::*;
use crate::settings::table::Pass;
use crate::spec::MAX_LIMIT_MS;
use crate::state::{HOUR_MS, State};
use crate::tenants::members_at_level_6;
use crate::tenants::quota::{MAX_TENANT_DEPTH, Policy, Tenant};

const WEIGHT_RANGE: std::ops::RangeInclusive<u32> = 1..=1_000_000;
/// Named priorities, and the tenants that one of them or a partition may name.
const MAX_PRIORITIES: usize = 256;
const MAX_ALLOWED_TENANTS: usize = 1_024;
/// Owners and members of one tenant.
const MAX_OWNERS: usize = 64;
const MAX_MEMBERS: usize = 1_024;
/// The default fraction of jobs that must meet a wait objective.
const DEFAULT_OBJECTIVE_PPM: u32 = 950_000;

pub(crate) fn set(state: &mut State, set: &SetTenant) -> Result<Reply, Rejection> {
    check_name(state, "tenant", &set.name)?;
    let known = state.index.tenant_by_name.get(&set.name).copied();
    match (known, set.create) {
        (Some(_), true) => return Err(Rejection::already_exists("tenant", &set.name)),
        (None, false) => return Err(unknown(state, &set.name)),
        _ => {}
    }
    let parent = match &set.parent {
        None => known.and_then(|id| state.tenants.get(&id)?.parent),
        Some(name) if name.is_empty() => None,
        Some(name) => Some(find(state, name)?),
    };
    let types = set.guaranteed.iter().flatten().chain(set.limit_by_type.iter().flatten());
    let types: Vec<&str> = types.map(|(name, _)| name.as_str()).collect();
    if let Some(bad) = types.iter().find(|name| !interning::is_slug(name)) {
        return Err(invalid(format!("{:?} is no GPU type", crate::text::clip(bad))));
    }
    state.gpu_types_left(types.into_iter(), 0)?;
    check_place(state, known, parent)?;
    check_idle(state, set.idle.as_deref())?;
    if let Some(class) = set.default_class.as_deref().filter(|class| !class.is_empty()) {
        check_default(state, class, &set.name, known.or(parent))?;
    }
    check_numbers(set)?;
    let new = Policy::default();
    let present = known.and_then(|id| state.tenants.get(&id)).map_or(&new, |tenant| &tenant.policy);
    let promise = promised(present.promise, set)?;
    let owners = listed(state, "owners", &present.owners, set.owners.as_deref(), MAX_OWNERS)?;
    let members = listed(state, "members", &present.members, set.members.as_deref(), MAX_MEMBERS)?;
    let is_emptied = |names: &Vec<String>| !names.is_empty() && members.as_ref().is_some_and(Vec::is_empty);
    if state.meta.level < 7 && set.members.as_ref().is_some_and(is_emptied) {
        let detail = "no member would be left, so all users could submit: pass an empty list if you mean that";
        return Err(conflict(detail.into()));
    }
    let default_for = listed(state, "default_for", &present.default_for, set.default_for.as_deref(), MAX_MEMBERS)?;
    let direct_members = match &set.direct_members {
        None => present.direct_members.clone(),
        Some(_) if state.meta.level >= 7 => {
            return Err(invalid("direct_members is gone: members now admits users to this tenant alone".into()));
        }
        Some(names) => {
            if names.iter().flatten().any(|name| name.trim_start_matches('+') == "*") {
                return Err(invalid("direct_members: * allows all members, and can't be listed with names".into()));
            }
            let present = present.direct_members.as_deref().unwrap_or_default();
            listed(state, "direct_members", present, names.as_deref(), MAX_MEMBERS)?
        }
    };
    check_room(state, known)?;

    let is_moved = known.and_then(|id| state.tenants.get(&id)).is_some_and(|tenant| tenant.parent != parent);
    let id = known.unwrap_or_else(|| new_tenant(state, &set.name));
    let policy = Policy { promise, direct_members, ..changed(state, id, set, (owners, members)) };
    state.tenants.update(&id, |tenant| {
        tenant.parent = parent;
        tenant.policy = policy;
        tenant.used_at_change = tenant.used.clone();
    });
    if let Some(users) = default_for {
        make_default_for(state, id, users);
    }
    if is_moved && state.has_restricted_partitions() {
        state.refresh_partition_access();
    }
    if is_moved && !state.rules.is_empty() {
        state.refresh_rules();
    }
    state.meta.policy = state.meta.policy.saturating_add(1);
    DONE
}

/// A user has one default tenant, so these users leave the lists of the others.
fn make_default_for(state: &mut State, id: TenantId, users: Vec<String>) {
    let moving: BTreeSet<&String> = users.iter().collect();
    let has_any = |tenant: &Tenant| tenant.policy.default_for.iter().any(|user| moving.contains(user));
    let previous: Vec<TenantId> = state.tenants.iter().filter(|(_, it)| has_any(it)).map(|(id, _)| *id).collect();
    for other in previous {
        state.tenants.update(&other, |tenant| tenant.policy.default_for.retain(|user| !moving.contains(user)));
    }
    state.tenants.update(&id, |tenant| tenant.policy.default_for = users);
}

pub(crate) fn remove(state: &mut State, name: &str) -> Result<Reply, Rejection> {
    let id = find(state, name)?;
    if id == TenantId(0) {
        return Err(conflict(format!("tenant {name:?} is the default tenant")));
    }
    let children = state.tenants.iter().filter(|(_, tenant)| !tenant.removed && tenant.parent == Some(id)).count();
    let jobs = state.tenants.get(&id).map_or(0, |tenant| tenant.live_jobs);
    if children > 0 || jobs > 0 {
        let detail = format!("tenant {name:?} has {jobs} jobs that have not ended and {children} tenants below it");
        return Err(Rejection::new(Code::NotEmpty, detail));
    }
    let uses_tenant = |service: &Service| service.templates().any(|template| template.tenant == name);
    if let Some((service, _)) = state.services.iter().find(|(_, service)| uses_tenant(service)) {
        let refusal = Rejection::new(Code::NotEmpty, format!("tenant {name:?} has the service {service}"));
        return Err(refusal.with_cause(Cause::UsedByService { service: service.clone() }));
    }
    // Dropping the last name from a partition's list would open it to all tenants, or leave its nodes without owner.
    let lists_tenant =
        |partition: &Partition| partition.tenants.iter().chain(&partition.owners).any(|listed| listed == name);
    if let Some((partition, _)) = state.meta.partitions.iter().find(|(_, partition)| lists_tenant(partition)) {
        return Err(conflict(format!("partition {partition:?} lists tenant {name:?}: change the partition first")));
    }
    state.check_unnamed_by_rules(crate::record::Attribute::Tenant, name)?;
    // A new tenant of the same name must not inherit access.
    for (service, _) in state.services.clone().iter().filter(|(_, service)| service.settings.allowed_tenant == name) {
        state.services.update(service, |service| service.settings.allowed_tenant.clear());
    }
    state.tenants.update(&id, |tenant| tenant.removed = true);
    state.index.tenant_by_name.remove(name);
    state.forget_totals(name);
    state.note_use(NameKey::Tenant(id));
    state.meta.policy = state.meta.policy.saturating_add(1);
    DONE
}

pub(crate) fn set_priority(state: &mut State, set: &SetPriority) -> Result<Reply, Rejection> {
    check_name(state, "priority", &set.name)?;
    let known = state.priorities.contains(&set.name);
    if known && set.create {
        return Err(Rejection::already_exists("priority", &set.name));
    }
    if !known && !set.create {
        return Err(unknown_priority(&set.name));
    }
    if !known && state.priorities.len() >= MAX_PRIORITIES {
        return Err(Rejection::new(Code::Limit, format!("there are {MAX_PRIORITIES} priorities, the limit")));
    }
    let tenants = find_all(state, &set.tenants)?;
    let SetPriority { value, preempts, preemptible, across_tenants, .. } = *set;
    let class = Priority { value, tenants, preempts, preemptible, across_tenants };
    state.priorities.insert(set.name.clone(), class);
    state.meta.policy = state.meta.policy.saturating_add(1);
    DONE
}

pub(crate) fn remove_priority(state: &mut State, name: &str) -> Result<Reply, Rejection> {
    let of_tenant = state.tenants.iter().find(|(_, tenant)| !tenant.removed && tenant.policy.default_class == name);
    if let Some((_, tenant)) = of_tenant.filter(|_| !name.is_empty()) {
        let detail = format!("priority {name:?} is the default of tenant {:?}", tenant.name);
        return Err(conflict(detail));
    }
    if !name.is_empty() && state.meta.settings.planning.default_class == name {
        return Err(conflict(format!("priority {name:?} is the cluster's default")));
    }
    check_unused_by_services(state, name)?;
    state.check_unnamed_by_rules(crate::record::Attribute::Class, name)?;
    if state.priorities.remove(&name.to_owned()).is_none() {
        return Err(unknown_priority(name));
    }
    state.meta.policy = state.meta.policy.saturating_add(1);
    DONE
}

pub(crate) fn check_unused_by_services(state: &State, class: &str) -> Result<(), Rejection> {
    let uses_class = |service: &Service| service.templates().any(|template| template.priority_class == class);
    match state.services.iter().find(|(_, service)| !class.is_empty() && uses_class(service)) {
        Some((service, _)) => Err(conflict(format!("priority {class:?} is used by service {service}"))
            .with_cause(Cause::UsedByService { service: service.clone() })),
        None => Ok(()),
    }
}

pub(crate) fn find(state: &State, name: &str) -> Result<TenantId, Rejection> {
    state.index.tenant_by_name.get(name).copied().ok_or_else(|| unknown(state, name))
}

/// An entry in the list of a priority class or a reservation.
pub(crate) fn find_listed(state: &State, name: &str) -> Result<TenantId, Rejection> {
    if name == EVERYONE && state.meta.level >= 7 { Ok(TenantId::ALL) } else { find(state, name) }
}

/// The tenants that may use a priority class or a partition.
pub(crate) fn find_all(state: &State, names: &[String]) -> Result<Vec<TenantId>, Rejection> {
    if names.len() > MAX_ALLOWED_TENANTS {
        return Err(invalid(format!("tenants names {}, the limit is {MAX_ALLOWED_TENANTS}", names.len())));
    }
    names.iter().map(|name| find_listed(state, name)).collect()
}

/// Each owner of a partition must be named: if all tenants owned it, none would.
pub(crate) fn check_owners(state: &State, names: &[String]) -> Result<(), Rejection> {
    if names.len() > MAX_ALLOWED_TENANTS {
        return Err(invalid(format!("owners names {}, the limit is {MAX_ALLOWED_TENANTS}", names.len())));
    }
    names.iter().try_for_each(|name| find(state, name).map(drop))
}

/// In a secure cluster, refuses a user who may not put a job into the tenant.
pub(crate) fn check_member(state: &State, user: &str, tenant: TenantId) -> Result<(), Rejection> {
    if state.people.is_empty() || state.manages(user, tenant) {
        return Ok(());
    }
    check_member_as_user(state, user, tenant)
}

pub(crate) fn check_member_as_user(state: &State, user: &str, tenant: TenantId) -> Result<(), Rejection> {
    if state.meta.level < 7 {
        return members_at_level_6::check(state, user, tenant);
    }
    if state.is_member(user, tenant) {
        return Ok(());
    }
    let way = match abbreviate_names(members::tenants_of(user, state.member_lists())) {
        own if own.is_empty() => format!("{} can add {user} to a tenant", state.an_admin()),
        own => format!("name a tenant of {user}: {own}"),
    };
    let name = state.name_of_tenant(tenant);
    Err(Rejection::new(Code::TenantDenied, format!("{user} is not a member of tenant {name:?}; {way}")))
}

/// The priority class of jobs that name none: the nearest tenant's default, or the cluster's. Empty if there is none,
/// or if the tenant may not use it.
pub(crate) fn default_class(state: &State, tenant: TenantId) -> &str {
    let own = state.tenant_chain(tenant).map(|(_, tenant)| tenant.policy.default_class.as_str());
    let class = own.chain([state.meta.settings.planning.default_class.as_str()]).find(|class| !class.is_empty());
    class.filter(|class| priority_of(state, class, tenant).is_ok()).unwrap_or_default()
}

/// `above` is the tenant itself, or the parent of a new one.
fn check_default(state: &State, class: &str, tenant: &str, above: Option<TenantId>) -> Result<(), Rejection> {
    let found = state.priorities.get(&class.to_owned()).ok_or_else(|| unknown_priority(class))?;
    if state.class_admits(found, above) {
        return Ok(());
    }
    Err(Rejection::new(Code::PriorityDenied, format!("priority {class:?} is not for tenant {tenant:?}")))
}

/// The value of a priority class; refuses a class that neither the tenant nor one above it may use.
pub(crate) fn priority_of(state: &State, class: &str, tenant: TenantId) -> Result<i32, Rejection> {
    let found = state.priorities.get(&class.to_owned()).ok_or_else(|| unknown_priority(class))?;
    if !state.class_admits(found, Some(tenant)) {
        let name = state.tenants.get(&tenant).map_or("", |tenant| tenant.name.as_str());
        let detail = format!("priority {class:?} is not for tenant {name:?}");
        return Err(Rejection::new(Code::PriorityDenied, detail));
    }
    Ok(found.value)
}

fn unknown(state: &State, name: &str) -> Rejection {
    let known: Vec<&str> = state.index.tenant_by_name.keys().take(8).map(String::as_str).collect();
    Rejection::new(Code::TenantUnknown, format!("tenant {name:?} does not exist, known: {}", known.join(", ")))
}

pub(super) fn unknown_priority(name: &str) -> Rejection {
    Rejection::new(Code::PriorityUnknown, format!("priority {name:?} does not exist"))
}

fn conflict(detail: String) -> Rejection {
    Rejection::new(Code::Conflict, detail)
}

fn invalid(detail: String) -> Rejection {
    Rejection::new(Code::InvalidSpec, detail)
}

fn check_name(state: &State, what: &str, name: &str) -> Result<(), Rejection> {
    let Some(rule) = interning::broken_name_rule(state, name) else { return Ok(()) };
    Err(invalid(format!("{what} {:?} must be {rule}", crate::text::clip(name))))
}

/// The updated list. If every name begins with + or -, they edit the current list; otherwise they replace it.
fn listed(
    state: &State,
    field: &str,
    present: &[String],
    names: Option<&[String]>,
    most: usize,
) -> Result<Option<Vec<String>>, Rejection> {
    let Some(names) = names else { return Ok(None) };
    let is_change = |name: &String| name.starts_with(['+', '-']);
    let are_changes = names.iter().any(is_change);
    if are_changes && !names.iter().all(is_change) {
        return Err(invalid(format!("{field}: either each name begins with + or -, or none does")));
    }
    let mut list = if are_changes { present.to_vec() } else { names.to_vec() };
    for change in names.iter().filter(|_| are_changes) {
        let (sign, name) = change.split_at(1);
        let known = list.iter().position(|known| known == name);
        match (sign, known) {
            ("+", None) => list.push(name.to_owned()),
            ("-", Some(at)) => drop(list.remove(at)),
            ("-", None) => return Err(invalid(format!("{:?} is not one of the {field}", crate::text::clip(name)))),
            _ => {}
        }
    }
    if list.len() > most {
        return Err(invalid(format!("{field} names {}, the limit is {most}", list.len())));
    }
    list.iter().try_for_each(|name| roles_and_tokens::check_name(field, name, false))?;
    for added in list.iter().filter(|name| !present.contains(name)) {
        if state.meta.level >= 7 && members::is_wildcard(added) {
            if field != "members" {
                return Err(invalid(format!("{field} takes names of users, not {added}")));
            }
        } else {
            roles_and_tokens::check_not_group(state, field, added)?;
        }
    }
    Ok(Some(list))
}

/// Refuses a tenant below itself, a tree that is too deep, and a move of a tenant with leases, since the tenants above
/// it count them.
fn check_place(state: &State, known: Option<TenantId>, parent: Option<TenantId>) -> Result<(), Rejection> {
    let above: Vec<TenantId> = parent.map_or(Vec::new(), |id| state.tenant_chain(id).map(|(id, _)| id).collect());
    let Some(id) = known else {
        return check_depth(above.len() + 1);
    };
    if above.contains(&id) {
        return Err(conflict("parent is a descendant of the tenant itself".into()));
    }
    let moved = state.tenants.get(&id).is_some_and(|tenant| tenant.parent != parent);
    let uses = state.tenants.get(&id).is_some_and(|tenant| tenant.used != Default::default());
    if !moved {
        return Ok(());
    }
    if uses {
        let detail = "the tenant has running jobs: move it once they have ended";
        return Err(Rejection::new(Code::NotEmpty, detail));
    }
    check_depth(above.len() + height(state, id))
}

fn check_depth(depth: usize) -> Result<(), Rejection> {
    if depth <= MAX_TENANT_DEPTH {
        return Ok(());
    }
    Err(Rejection::new(
        Code::Limit,
        format!("the tree of tenants would be {depth} deep, the limit is {MAX_TENANT_DEPTH}"),
    ))
}

/// Levels of the tree from this tenant down, itself included.
fn height(state: &State, id: TenantId) -> usize {
    let depth_below = |other: TenantId| {
        let chain: Vec<TenantId> = state.tenant_chain(other).map(|(id, _)| id).collect();
        chain.iter().position(|above| *above == id).map_or(0, |place| place + 1)
    };
    let live = state.tenants.iter().filter(|(_, tenant)| !tenant.removed);
    live.map(|(other, _)| depth_below(*other)).max().unwrap_or(1)
}

fn check_numbers(set: &SetTenant) -> Result<(), Rejection> {
    let mut wrong = Vec::new();
    if set.budget_gpu_ms.flatten() > Some(MAX_BUDGET_GPU_HOURS * HOUR_MS) {
        wrong.push(format!("a budget cannot exceed {MAX_BUDGET_GPU_HOURS} GPU hours"));
    }
    if let Some(weight) = set.weight.filter(|weight| !WEIGHT_RANGE.contains(weight)) {
        wrong.push(format!("weight is {weight}, must be {} to {}", WEIGHT_RANGE.start(), WEIGHT_RANGE.end()));
    }
    for (field, ms) in [("default_limit_ms", set.default_limit_ms), ("max_limit_ms", set.max_limit_ms)] {
        if let Some(ms) = ms.filter(|ms| *ms > MAX_LIMIT_MS) {
            wrong.push(format!("{field} is {ms}, the limit is {MAX_LIMIT_MS}"));
        }
    }
    if wrong.is_empty() { Ok(()) } else { Err(invalid(wrong.join("; "))) }
}

/// The tenant's wait objective after the command.
fn promised(present: WaitObjective, set: &SetTenant) -> Result<WaitObjective, Rejection> {
    let within_ms = set.start_within_ms.unwrap_or(present.within_ms);
    if within_ms == 0 {
        let alone = || invalid("start_share_ppm needs start_within_ms: the time within which that share starts".into());
        return set.start_share_ppm.map_or(Ok(WaitObjective::default()), |_| Err(alone()));
    }
    if !WAIT_BOUNDS_MS.contains(&within_ms) {
        let bounds = WAIT_BOUNDS_MS.map(|ms| ms.to_string()).join(", ");
        return Err(invalid(format!("start_within_ms is {within_ms}, must be one of {bounds}")));
    }
    let share_ppm =
        set.start_share_ppm.unwrap_or(if present.within_ms == 0 { DEFAULT_OBJECTIVE_PPM } else { present.share_ppm });
    if !(1..=WHOLE_PPM).contains(&share_ppm) {
        return Err(invalid(format!("start_share_ppm is {share_ppm}, must be 1 to {WHOLE_PPM}")));
    }
    Ok(WaitObjective { within_ms, share_ppm })
}

fn check_room(state: &State, known: Option<TenantId>) -> Result<(), Rejection> {
    let limit = state.meta.settings.tenants as usize;
    let (count, which) = match state.meta.level {
        ..2 => (state.tenants.len(), ", removed ones included"),
        _ => (state.index.tenant_by_name.len(), ""),
    };
    if known.is_none() && count >= limit {
        let detail = format!("there are {count} tenants{which}; the limit is {limit}");
        return Err(Rejection::new(Code::Limit, detail));
    }
    Ok(())
}

fn new_tenant(state: &mut State, name: &str) -> TenantId {
    let id = TenantId(state.meta.next_tenant);
    state.meta.next_tenant = id.0.saturating_add(1);
    let now_ms = state.meta.real_ms();
    let usage = crate::tenants::quota::Usage { at_ms: now_ms, decayed_ms: now_ms, ..Default::default() };
    state.tenants.insert(id, Tenant { name: name.to_owned(), usage, ..Tenant::default() });
    state.index.tenant_by_name.insert(name.to_owned(), id);
    id
}

/// The tenant's policy after the command, with these owners and members if it names any.
fn changed(
    state: &mut State,
    id: TenantId,
    set: &SetTenant,
    (owners, members): (Option<Vec<String>>, Option<Vec<String>>),
) -> Policy {
    let mut policy = state.tenants.get(&id).map(|tenant| tenant.policy.clone()).unwrap_or_default();
    let mut by_type = |named: &std::collections::BTreeMap<String, u32>| {
        named.iter().map(|(name, count)| (state.intern_gpu_type(name), *count)).collect()
    };
    if let Some(guaranteed) = &set.guaranteed {
        policy.guaranteed = by_type(guaranteed);
    }
    if let Some(limit) = &set.limit_by_type {
        policy.limit.by_type = by_type(limit);
    }
    policy.table(state, &mut set.clone(), Pass::Store);
    policy.idle = policy.idle.updated(set.idle.as_deref());
    policy.owners = owners.unwrap_or(policy.owners);
    policy.members = members.unwrap_or(policy.members);
    if let Some(is_on) = set.members_read {
        policy.first_shared_job =
            is_on.then(|| policy.first_shared_job.unwrap_or(crate::id::JobId(state.meta.next_job)));
    }
    policy
}

pub(super) fn check_idle(state: &State, change: Option<&IdlePolicyChange>) -> Result<(), Rejection> {
    let Some(IdlePolicyChange { set, .. }) = change else { return Ok(()) };
    if let Some(class) = set.exempt_classes.iter().flatten().find(|class| !state.priorities.contains(class)) {
        return Err(unknown_priority(class));
    }
    let errors = set.validation_errors();
    if errors.is_empty() { Ok(()) } else { Err(Rejection::new(Code::InvalidSpec, errors.join("; "))) }
}
