//! Exports and applies the whole configuration.

use proto::{Failure, reason, v1};
use statemachine::State;
use statemachine::auth::rbac::DEFAULT_ROLE_KEY;
use statemachine::command::{ApplySite, Command, SetPriority, SetTenant, Site};
use statemachine::record::{JobDefaults, Partition, Role};
use tonic::{Request, Status};
use vocabulary::Cause;
use vocabulary::site::{DEFAULTS, PARTITIONS, POLICY, ROLES, RULES, TENANTS};

use super::change_log::Author;
use super::{exceeding_jobs, rules, settings};
use crate::api::jobs::site_defaults;
use crate::api::security::users;
use crate::api::{Api, errors, requests};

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
        settings::check_gpu_sizes(&state, set)?;
        keep_direct_members(&state, set);
    }
    if !state.is_at_latest_level() {
        // There are no rules to remove yet, and saying so would need the latest level.
        change.site.rules.take_if(|rules| rules.is_empty());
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
    check_no_lockout(&before, &after)?;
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

/// Earlier releases exported a lifted `max-pending-per-user` as 0, which now forbids. Such a file must not close the tenant.
fn check_no_lockout(before: &Site, after: &Site) -> Result<(), Status> {
    let was_lifted = |set: &SetTenant| set.max_pending_per_user == Some(0) && set.forbids_pending_per_user.is_none();
    for set in &after.tenants {
        let is_closed_by_it = set.forbids_pending_per_user.is_some() && set.forbids_pending.is_none();
        if is_closed_by_it && before.tenants.iter().any(|old| old.name == set.name && was_lifted(old)) {
            let cause = Cause::InvalidSiteObject { section: TENANTS.to_owned(), name: set.name.clone() };
            let detail = "max-pending-per-user = 0 would refuse every job, but in an earlier release it meant no limit. \
                          Write \"none\" to keep that, or max-pending = 0 to refuse all jobs";
            return Err(errors::with_cause(reason::CONFLICT, cause, detail));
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
    let v1::Site { policy, job_defaults, tenants, priorities, partitions, licenses, roles, rules } = site;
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
    if let Some(list) = rules {
        let convert = |rule: v1::Rule| {
            let locate = at(RULES, &rule.name);
            rules::from_proto(rule).map_err(locate)
        };
        site.rules = Some(list.rules.into_iter().map(convert).collect::<Result<_, _>>()?);
    }
    Ok(site)
}

pub(super) fn to_proto(site: Site) -> v1::Site {
    let Site { policy, job_defaults, tenants, priorities, partitions, licenses, roles, rules } = site;
    v1::Site {
        policy: policy.map(settings::policy_to_proto),
        job_defaults: job_defaults.map(|JobDefaults { flags, spec }| v1::JobDefaults { flags, spec: spec.into() }),
        tenants: tenants.into_iter().map(settings::tenant_to_proto).collect(),
        priorities: priorities.into_iter().map(priority_to_proto).collect(),
        partitions: partitions.into_iter().map(partition_to_proto).collect(),
        licenses: licenses.into_iter().collect(),
        roles: roles.into_iter().map(|(name, role)| (name, role.name().to_owned())).collect(),
        rules: rules.map(|rules| v1::RuleList { rules: rules.iter().map(rules::to_proto).collect() }),
    }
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
