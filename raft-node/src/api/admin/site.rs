//! Exports and applies the whole configuration.

use std::collections::BTreeMap;

use proto::{Failure, reason, v1};
use statemachine::State;
use statemachine::auth::rbac::DEFAULT_ROLE_KEY;
use statemachine::command::{ApplySite, Command, SetPolicy, SetPriority, SetTenant, Site};
use statemachine::record::{IdlePolicy, IdlePolicyChange, JobDefaults, Partition, Role};
use tonic::{Request, Status};
use vocabulary::Cause;
use vocabulary::site::{DEFAULTS, PARTITIONS, POLICY, ROLES, TENANTS};

use super::change_log::Author;
use super::{exceeding_jobs, settings};
use crate::api::jobs::site_defaults;
use crate::api::security::users;
use crate::api::{Api, errors, requests, uploads};

pub(super) async fn apply(api: &Api, request: Request<v1::ApplySiteRequest>) -> Result<v1::ApplySiteReply, Status> {
    let author = Author::from_request(&request);
    let (person, v1::ApplySiteRequest { request_id, site, prune, dry_run }) = requests::split_caller(request);
    let id = requests::request_id(&request_id)?;
    // An open cluster has no roles.
    let role = person.map(|person| person.role);
    let may_change_roles = role.is_some_and(|role| role >= Role::Admin);
    let mut change = ApplySite { site: from_proto(site.unwrap_or_default())?, prune, may_change_roles };
    let state = api.read(v1::ReadMode::Linearizable as i32).await?;
    for set in &mut change.site.tenants {
        settings::check_wildcard(&state, set)?;
        keep_direct_members(&state, set);
    }
    let next = state.with_site(&author.actor(), &change).map_err(|rejection| errors::rejected(&rejection))?;
    if next.meta.job_defaults != state.meta.job_defaults {
        site_defaults::validate(api, &next).map_err(at(DEFAULTS, ""))?;
        if role.is_some_and(|role| role < Role::Admin) && site_defaults::changes_what_jobs_run(&state, &next)? {
            let cause = Cause::InvalidSiteObject { section: DEFAULTS.to_owned(), name: String::new() };
            let detail = "only an admin can change env and mount, because they reach into all users' jobs";
            return Err(errors::with_cause(reason::ROLE_NEEDED, cause, detail));
        }
    }
    let (before, after) = (state.site(), next.site());
    check_no_readmission(&before, &after)?;
    let command = Command::ApplySite(Box::new(change));
    if before != after && dry_run {
        api.replica.proposer().check(command).map_err(|error| errors::not_proposed(api, error))?;
    } else if before != after {
        api.commit_operator_change(&author, id, command).await?;
        author.log("site file: applied");
    }
    let exceeding = exceeding_jobs::after_change(state, next).await;
    Ok(v1::ApplySiteReply { before: Some(to_proto(before)), after: Some(to_proto(after)), exceeding })
}

/// Until the latest level replaces this list, a file cannot state it. Dropping it would admit more users.
fn keep_direct_members(state: &State, set: &mut SetTenant) {
    let present = state.index.tenant_by_name.get(&set.name).and_then(|id| state.tenants.get(id));
    if set.direct_members.is_none() {
        set.direct_members = present.and_then(|tenant| tenant.policy.direct_members.clone()).map(Some);
    }
}

/// A file that gives an offboarded user a role was probably exported before they left.
fn check_no_readmission(before: &Site, after: &Site) -> Result<(), Status> {
    for (name, role) in &after.roles {
        if name != DEFAULT_ROLE_KEY && *role != Role::None && before.roles.get(name) == Some(&Role::None) {
            let cause = Cause::InvalidSiteObject { section: ROLES.to_owned(), name: name.clone() };
            let detail = format!(
                "{name} was removed from the cluster. Change the role in the file to \"none\", or readmit them first \
                 with ares people set {name} {}",
                role.name()
            );
            return Err(errors::with_cause(reason::CONFLICT, cause, &detail));
        }
    }
    Ok(())
}

/// Attributes an invalid value to its object.
fn at(section: &str, name: &str) -> impl FnOnce(Status) -> Status + use<> {
    let cause = Cause::InvalidSiteObject { section: section.to_owned(), name: name.to_owned() };
    move |status| errors::with_cause(reason::INVALID_SPEC, cause, &Failure::from(status).message)
}

fn from_proto(site: v1::Site) -> Result<Site, Status> {
    let v1::Site { policy, job_defaults, tenants, priorities, partitions, licenses, roles } = site;
    let policy = policy.map(settings::set_policy);
    let mut site = Site {
        policy: policy.transpose().map_err(at(POLICY, ""))?,
        job_defaults: job_defaults.map(|defaults| JobDefaults { flags: defaults.flags, spec: defaults.spec.into() }),
        priorities: priorities.into_iter().map(|class| settings::set_priority(class, false)).collect(),
        licenses: licenses.into_iter().collect(),
        ..Site::default()
    };
    for tenant in tenants {
        let locate = at(TENANTS, &tenant.name);
        site.tenants.push(settings::set_tenant(tenant).map_err(locate)?);
    }
    for partition in partitions {
        let record = settings::partition(&partition).map_err(at(PARTITIONS, &partition.name))?;
        site.partitions.insert(partition.name, record);
    }
    for (name, role) in roles {
        let role = users::role(&role).map_err(at(ROLES, &name))?;
        site.roles.insert(name, role);
    }
    Ok(site)
}

pub(super) fn to_proto(site: Site) -> v1::Site {
    let Site { policy, job_defaults, tenants, priorities, partitions, licenses, roles } = site;
    v1::Site {
        policy: policy.map(policy_to_proto),
        job_defaults: job_defaults.map(|JobDefaults { flags, spec }| v1::JobDefaults { flags, spec: spec.into() }),
        tenants: tenants.into_iter().map(tenant_to_proto).collect(),
        priorities: priorities.into_iter().map(priority_to_proto).collect(),
        partitions: partitions.into_iter().map(partition_to_proto).collect(),
        licenses: licenses.into_iter().collect(),
        roles: roles.into_iter().map(|(name, role)| (name, role.name().to_owned())).collect(),
    }
}

fn policy_to_proto(set: SetPolicy) -> v1::SetPolicyRequest {
    v1::SetPolicyRequest {
        request_id: Default::default(),
        order: set.order.map(|order| order.name().to_owned()),
        reservations: set.reservations,
        aged_after_ms: set.aged_after_ms,
        min_run_ms: set.min_run_ms,
        preemptions: set.preemptions,
        claim_ms: set.claim_ms,
        preempt_grace_ms: set.preempt_grace_ms,
        turn_gpu_ms: set.turn_gpu_ms,
        turn_run_ms: set.turn_run_ms,
        turn_wait_ms: set.turn_wait_ms,
        lease_ms: set.lease_ms,
        stall_timeout_ms: set.stall_timeout_ms,
        stall_startup_ms: set.stall_startup_ms,
        trace_collector: set.trace_collector,
        idle: set.idle.as_deref().map(idle_to_proto),
        gpu_sharing: set.gpu_sharing.map(|sharing| sharing.name().to_owned()),
        default_priority_class: set.default_class,
        max_priority: set.max_priority.map(|max| max.unwrap_or(i32::MAX)),
        uploads: set.uploads.map(uploads::limits_to_proto),
        checkpoint_size_mib: set.checkpoint_size_mib,
        checkpoint_quota_mib: set.checkpoint_quota_mib,
        keep_files_ms: set.keep_files_ms,
    }
}

fn tenant_to_proto(set: SetTenant) -> v1::SetTenantRequest {
    let counts = |counts: BTreeMap<String, u32>| v1::TypeCounts { counts: counts.into_iter().collect() };
    let bound = |value: Option<u32>| v1::Bound { value: value.map(u64::from) };
    v1::SetTenantRequest {
        request_id: Default::default(),
        name: set.name,
        create: set.create,
        parent: set.parent,
        weight: set.weight,
        may_borrow: set.may_borrow,
        default_limit_ms: set.default_limit_ms,
        max_limit_ms: set.max_limit_ms,
        max_pending: set.max_pending,
        max_pending_per_user: set.max_pending_per_user,
        start_within_ms: set.start_within_ms,
        start_share_ppm: set.start_share_ppm,
        guaranteed: set.guaranteed.map(counts),
        limit_by_type: set.limit_by_type.map(counts),
        limit_gpus: set.limit_gpus.map(bound),
        limit_cores: set.limit_cores.map(bound),
        limit_mem_mib: set.limit_mem_mib.map(|value| v1::Bound { value }),
        budget_gpu_ms: set.budget_gpu_ms.map(|value| v1::Bound { value }),
        idle: set.idle.as_deref().map(idle_to_proto),
        default_priority_class: set.default_class,
        owners: set.owners.map(|names| v1::Names { names }),
        members: set.members.map(|names| v1::Names { names }),
        default_for: set.default_for.map(|names| v1::Names { names }),
        limit_gpus_per_user: set.limit_gpus_per_user.map(bound),
        limit_jobs_per_user: set.limit_jobs_per_user.map(bound),
        members_read: set.members_read,
        direct_members: set
            .direct_members
            .map(|list| v1::OptionalNames { list: list.map(|names| v1::Names { names }) }),
    }
}

fn idle_to_proto(change: &IdlePolicyChange) -> v1::IdlePolicyChange {
    let IdlePolicy { mode, window_ms, grace_ms, threshold_pct, exempt_classes } = change.set.clone();
    let mode = mode.map(|mode| mode.name().to_owned());
    let exempt_classes = exempt_classes.map(|names| v1::Names { names });
    v1::IdlePolicyChange { mode, window_ms, grace_ms, threshold_pct, exempt_classes, reset: change.reset }
}

fn priority_to_proto(class: SetPriority) -> v1::Priority {
    let SetPriority { name, create: _, value, tenants, preempts, preemptible, across_tenants } = class;
    v1::Priority { name, value, tenants, preempts, preemptible, across_tenants }
}

pub(super) fn partition_to_proto((name, partition): (String, Partition)) -> v1::Partition {
    let Partition { constraint, default_limit_ms, max_limit_ms, is_default, tenants, owners } = partition;
    let constraint = constraint.to_string();
    v1::Partition { name, constraint, default_limit_ms, max_limit_ms, is_default, nodes: Vec::new(), tenants, owners }
}
