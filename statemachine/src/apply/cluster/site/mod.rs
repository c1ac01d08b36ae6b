//! ApplySite: makes the configuration match a description, entirely or not at all.
//!
//! It runs the commands for single objects on a clone of the state, and so refuses what they refuse, with the object as
//! the cause. Removals come first, so that a reference to a pruned object is refused too. It changes no key.

mod export;
mod rules;

use std::collections::{BTreeMap, BTreeSet};

use vocabulary::Cause;
use vocabulary::members::UNLISTED;
use vocabulary::site::{DEFAULTS, LICENSES, PARTITIONS, POLICY, PRIORITIES, ROLES, TENANTS};

use super::{license, policy, tenant};
use crate::apply::auth::roles_and_tokens;
use crate::apply::nodes::partition;
use crate::audit::Draft;
use crate::auth::rbac::{DEFAULT_ROLE_KEY, ROOT};
use crate::command::context::{Ctx, DONE};
use crate::command::{ApplySite, Code, Command, Rejection, Reply, SetPriority, SetTenant, Site};
use crate::id::TenantId;
use crate::nodes::cpu_job_share::DEFAULT_CPU_JOB_SHARE_PPM;
use crate::record::{JobDefaults, Person, Role};
use crate::settings::Planning;
use crate::state::State;
use crate::tenants::quota::MAX_TENANT_DEPTH;

/// Of the flags, and of the encoded spec. Each job may get a copy.
const MAX_JOB_DEFAULTS_BYTES: usize = 16 << 10;

pub(crate) fn apply(state: &mut State, actor: &str, change: &ApplySite) -> Result<Reply, Rejection> {
    let mut next = state.with_site(actor, change)?;
    let (before, after) = (state.site(), next.site());
    if before == after {
        return DONE;
    }
    for command in audited_commands(&before, &after, &next) {
        if let Some((subject, text)) = Draft::begin(state, actor, &command).and_then(|draft| draft.describe(&next)) {
            next.append_audit_entry(actor, &subject, &text);
        }
    }
    *state = next;
    DONE
}

impl State {
    /// The state that the change would lead to.
    pub fn with_site(&self, actor: &str, change: &ApplySite) -> Result<State, Rejection> {
        let (before, prune) = (self.site(), change.prune);
        let (mut next, mut site) = (self.clone(), change.site.clone());
        if prune {
            // These cannot be removed, so they are reset.
            site.policy.get_or_insert_default();
            site.job_defaults.get_or_insert_default();
            let name = self.tenants.get(&TenantId(0)).map(|tenant| tenant.name.clone()).unwrap_or_default();
            if site.tenants.iter().all(|tenant| tenant.name != name) {
                site.tenants.push(SetTenant { name, ..SetTenant::default() });
            }
        }
        let kept_rules = rules::take(&mut next);
        check_one_default_tenant(&site.tenants)?;
        build_tenant_tree(&mut next, &before.tenants, &site.tenants)?;
        if prune {
            remove_unlisted(&mut next, &before, &site)?;
        }
        // Single commands can leave a dangling reference behind. An export with one must still apply to its cluster.
        for class in &site.priorities {
            if let Err(rejection) = set_priority(&mut next, class)
                && (!before.priorities.contains(class) || set_priority(&mut self.clone(), class).is_ok())
            {
                return Err(at(PRIORITIES, &class.name)(rejection));
            }
        }
        // Replicas of release 0.4.0 prune such a class.
        for class in before.priorities.iter().filter(|it| next.meta.level >= 5 && !next.priorities.contains(&it.name)) {
            tenant::check_unused_by_services(&next, &class.name).map_err(at(PRIORITIES, &class.name))?;
        }
        for set in &site.tenants {
            if let Err(rejection) = replace_tenant(&mut next, set)
                && (!before.tenants.contains(set) || replace_tenant(&mut self.clone(), set) != Err(rejection.clone()))
            {
                return Err(at(TENANTS, &set.name)(rejection));
            }
        }
        if let Some(set) = site.policy.take() {
            let mut defaults = Planning::default();
            if next.meta.level >= 5 {
                defaults.checkpoints.raise();
            }
            if next.meta.level >= 6 {
                defaults.uploads.raise();
            }
            if next.meta.level >= 7 {
                defaults.cpu_job_share_ppm = Some(DEFAULT_CPU_JOB_SHARE_PPM);
            }
            if next.is_closed_by_default() {
                defaults.restrict_users();
            }
            let set = export::complete_policy(&next, set, defaults);
            // A command cannot say "not set", which is what a file without the key means.
            next.meta.settings.planning.keep_files_ms = 0;
            policy::set(&mut next, &set).map_err(at(POLICY, ""))?;
        }
        if let Some(defaults) = site.job_defaults.take() {
            set_job_defaults(&mut next, defaults).map_err(at(DEFAULTS, ""))?;
        }
        set_partitions_and_licenses(&mut next, &site)?;
        let moves_jobs = next.meta.level >= 7 && next.meta.partitions != self.meta.partitions;
        if moves_jobs || self.has_restricted_partitions() || next.has_restricted_partitions() {
            next.refresh_partition_access();
        }
        rules::store(&mut next, site.rules.take().unwrap_or(kept_rules))?;
        if !self.rules.is_empty() || !next.rules.is_empty() {
            next.refresh_rules();
        }
        set_roles(&mut next, actor, &before.roles, change)?;
        Ok(next)
    }
}

fn at(section: &str, name: &str) -> impl FnOnce(Rejection) -> Rejection {
    move |rejection| rejection.with_cause(Cause::InvalidSiteObject { section: section.into(), name: name.into() })
}

/// `tenant::set` moves a user from one list to another, so in a file the later tenant would silently win.
fn check_one_default_tenant(tenants: &[SetTenant]) -> Result<(), Rejection> {
    let mut defaults: BTreeMap<&str, &str> = BTreeMap::new();
    for set in tenants {
        for user in set.default_for.iter().flatten() {
            if let Some(other) = defaults.insert(user, &set.name).filter(|other| *other != set.name) {
                let detail = format!("{:?} already has the default tenant {other}", crate::text::clip(user));
                return Err(at(TENANTS, &set.name)(Rejection::new(Code::Conflict, detail)));
            }
        }
    }
    Ok(())
}

/// Sorts `tenants` by their depth in the tree that results from adding them to `existing`.
fn parents_first<'a>(existing: &[SetTenant], tenants: &'a [SetTenant]) -> Vec<&'a SetTenant> {
    let mut parents = BTreeMap::new();
    parents.extend(existing.iter().chain(tenants).map(|set| (set.name.as_str(), set.parent.as_deref())));
    let mut sorted: Vec<_> = tenants.iter().collect();
    sorted.sort_by_cached_key(|set| {
        let ancestors = std::iter::successors(Some(set.name.as_str()), |name| parents.get(name).copied().flatten());
        // The bound ends a cycle, which `tenant::set` then refuses.
        ancestors.take(MAX_TENANT_DEPTH + 2).count()
    });
    sorted
}

/// Creates and moves the tenants. Their settings follow the priority classes, since each can refer to the other.
fn build_tenant_tree(state: &mut State, existing: &[SetTenant], tenants: &[SetTenant]) -> Result<(), Rejection> {
    for SetTenant { name, .. } in tenants {
        if !state.index.tenant_by_name.contains_key(name) {
            let create = SetTenant { name: name.clone(), create: true, ..SetTenant::default() };
            tenant::set(state, &create).map_err(at(TENANTS, name))?;
        }
    }
    for SetTenant { name, parent, .. } in parents_first(existing, tenants) {
        let parent = Some(parent.clone().unwrap_or_default());
        let place = SetTenant { name: name.clone(), parent, ..SetTenant::default() };
        tenant::set(state, &place).map_err(at(TENANTS, name))?;
    }
    Ok(())
}

fn remove_unlisted(state: &mut State, before: &Site, site: &Site) -> Result<(), Rejection> {
    let listed: BTreeSet<&str> = site.tenants.iter().map(|set| set.name.as_str()).collect();
    for SetTenant { name, parent, .. } in &site.tenants {
        if let Some(parent) = parent.as_deref().filter(|parent| !parent.is_empty() && !listed.contains(parent)) {
            let detail = format!("its parent {parent} is not in the file, and would be pruned");
            return Err(at(TENANTS, name)(Rejection::new(Code::Conflict, detail)));
        }
    }
    // Partitions can list the tenants that are removed next. The file's own are stored again, and validated, afterwards.
    state.meta.partitions.clear();
    for SetTenant { name, .. } in parents_first(&[], &before.tenants).into_iter().rev() {
        if !listed.contains(name.as_str()) {
            tenant::remove(state, name).map_err(at(TENANTS, name))?;
        }
    }
    // All that can refer to a class is validated afterwards.
    for class in before.priorities.iter().filter(|class| site.priorities.iter().all(|it| it.name != class.name)) {
        state.priorities.remove(&class.name);
    }
    for name in before.licenses.keys().filter(|name| !site.licenses.contains_key(*name)) {
        license::set(state, name, 0)?;
    }
    Ok(())
}

fn set_priority(state: &mut State, class: &SetPriority) -> Result<Reply, Rejection> {
    let create = !state.priorities.contains(&class.name);
    tenant::set_priority(state, &SetPriority { create, ..class.clone() })
}

/// Like `tenant::set`, but absent fields get their defaults.
fn replace_tenant(state: &mut State, set: &SetTenant) -> Result<Reply, Rejection> {
    let id = tenant::find(state, &set.name)?;
    let mut previous = Default::default();
    state.tenants.update(&id, |tenant| {
        // A file does not say since when jobs are shared.
        let first_shared_job = tenant.policy.first_shared_job.filter(|_| set.members_read == Some(true));
        previous = std::mem::take(&mut tenant.policy);
        tenant.policy.first_shared_job = first_shared_job;
    });
    let mut set = SetTenant { create: false, ..set.clone() };
    if id == TenantId(0) && state.is_closed_by_default() {
        set.members.get_or_insert_with(|| vec![UNLISTED.to_owned()]);
    }
    let result = tenant::set(state, &set);
    if result.is_err() {
        state.tenants.update(&id, |tenant| tenant.policy = previous);
    }
    result
}

fn set_job_defaults(state: &mut State, defaults: JobDefaults) -> Result<(), Rejection> {
    let bytes = defaults.spec.len().max(defaults.flags.iter().map(String::len).sum());
    if bytes > MAX_JOB_DEFAULTS_BYTES {
        let detail = format!("the job defaults have {bytes} bytes, the limit is {MAX_JOB_DEFAULTS_BYTES}");
        return Err(Rejection::new(Code::Limit, detail));
    }
    // Equal specs can differ in their encoding.
    if defaults.flags != state.meta.job_defaults.flags {
        state.meta.job_defaults = if defaults.flags.is_empty() { JobDefaults::default() } else { defaults };
    }
    Ok(())
}

fn set_partitions_and_licenses(state: &mut State, site: &Site) -> Result<(), Rejection> {
    if let Some((name, _)) = site.partitions.iter().filter(|(_, partition)| partition.is_default).nth(1) {
        return Err(at(PARTITIONS, name)(Rejection::new(Code::InvalidSpec, "only one partition can be the default")));
    }
    for (name, record) in &site.partitions {
        partition::store(state, name, Some(record)).map_err(at(PARTITIONS, name))?;
    }
    for (name, count) in &site.licenses {
        // `license::set` would remove it.
        if *count == 0 {
            return Err(at(LICENSES, name)(Rejection::new(Code::InvalidSpec, "the count must be at least 1")));
        }
        license::set(state, name, *count).map_err(at(LICENSES, name))?;
    }
    Ok(())
}

fn set_roles(
    state: &mut State,
    actor: &str,
    before: &BTreeMap<String, Role>,
    change: &ApplySite,
) -> Result<(), Rejection> {
    let roles = &change.site.roles;
    let changed = roles.iter().filter(|(name, role)| before.get(*name) != Some(*role));
    // Pruning must not readmit an offboarded user, or open the cluster to newcomers.
    let pruned = before.iter().filter(|(name, role)| {
        change.prune && !roles.contains_key(*name) && **role != Role::None && *name != DEFAULT_ROLE_KEY
    });
    let was_admin = state.is_at_least(Role::Admin, actor);
    for (name, role) in changed.map(|(name, role)| (name, Some(*role))).chain(pruned.map(|(name, _)| (name, None))) {
        let refuse = |code, detail: &str| Err(at(ROLES, name)(Rejection::new(code, detail)));
        if state.people.is_empty() {
            return refuse(Code::Conflict, "this cluster is open: it does not authenticate users, and has no roles");
        }
        if !was_admin || !change.may_change_roles {
            return refuse(Code::RoleNeeded, "only an admin can change roles");
        }
        if let Some(role) = role {
            // The actor may lack the role between two steps.
            let ctx = Ctx::new(state, 0, ROOT, None);
            roles_and_tokens::set(state, &ctx, name, role).map_err(at(ROLES, name))?;
        } else {
            state.people.remove(name);
            // An empty table would mean an open cluster.
            if state.people.is_empty() {
                state.people.insert(ROOT.to_owned(), Person { role: Role::Admin });
            }
        }
    }
    if was_admin && !state.is_at_least(Role::Admin, actor) {
        let detail = "you would lose the admin role; list yourself as an admin, or let another admin apply this";
        return Err(at(ROLES, actor)(Rejection::new(Code::Conflict, detail)));
    }
    Ok(())
}

/// The names whose values differ, or that only one side has.
fn changed_names<'a, V: PartialEq>(old: &'a BTreeMap<String, V>, new: &'a BTreeMap<String, V>) -> Vec<String> {
    let names = old.keys().chain(new.keys().filter(|name| !old.contains_key(*name)));
    names.filter(|name| old.get(*name) != new.get(*name)).cloned().collect()
}

/// Commands whose audit records describe the difference. For the policy, tenants and classes, a draft only takes the
/// name from its command, and compares the two states.
fn audited_commands(before: &Site, after: &Site, next: &State) -> Vec<Command> {
    let tenants: BTreeSet<&str> = before.tenants.iter().chain(&after.tenants).map(|set| set.name.as_str()).collect();
    let classes: BTreeSet<&str> = before.priorities.iter().chain(&after.priorities).map(|it| &*it.name).collect();
    let mut commands = vec![Command::SetPolicy(Box::default())];
    for name in tenants {
        commands.push(Command::SetTenant(Box::new(SetTenant { name: name.into(), ..SetTenant::default() })));
    }
    for name in classes {
        commands.push(Command::SetPriority(SetPriority { name: name.into(), ..SetPriority::default() }));
    }
    for name in changed_names(&before.partitions, &after.partitions) {
        commands.push(Command::SetPartition { partition: after.partitions.get(&name).cloned(), name });
    }
    for name in changed_names(&before.licenses, &after.licenses) {
        commands.push(Command::SetLicense { count: after.licenses.get(&name).copied().unwrap_or(0), name });
    }
    for name in changed_names(&before.roles, &after.roles) {
        commands.push(Command::SetPerson { role: next.role_of(&name), name });
    }
    commands.extend(rules::audit_notes(
        before.rules.as_deref().unwrap_or_default(),
        after.rules.as_deref().unwrap_or_default(),
    ));
    if before.job_defaults != after.job_defaults {
        let flags = &next.meta.job_defaults.flags;
        let change = if flags.is_empty() { "removed".to_owned() } else { flags.join(" ") };
        commands.push(Command::Note { subject: "job defaults".into(), change });
    }
    commands
}
