//! Warns about settings that are valid but cannot work, since they fit neither the nodes nor the other settings.
//!
//! `site diff` and `site apply` print all warnings about the new configuration. A command for one object prints those
//! that its change has added, which may concern another object.

use std::collections::BTreeSet;

use proto::{Client, Message, v1};
use vocabulary::members::is_wildcard;
use vocabulary::site::{DEFAULTS, PARTITIONS, PRIORITIES};

use super::object_key::path;
use super::priority::needs_tenant_list;
use super::tenant::is_closed_by_default;
use super::{rule_warnings, tenant_warnings};
use crate::commands::access::offboard::NO_ROLE;
use crate::connect::calls::read_mode;
use crate::connect::unknown_users;
use crate::exit::Failure;
use crate::partitions::{default_of, meets_constraint};

/// A failure is only a warning too, because the file may already be applied.
pub(crate) async fn about_file(client: &Client, reply: &v1::ApplySiteReply) -> Vec<String> {
    let Some((before, after)) = reply.before.as_ref().zip(reply.after.as_ref()) else { return Vec::new() };
    let mut warnings = match ClusterFacts::load(client).await {
        Ok(facts) => about_site(after, &facts),
        Err(error) => vec![format!("The settings are not checked against the nodes: {error}.")],
    };
    warnings.extend(about_new_users(client, before, after));
    warnings
}

/// Makes a change to one object, and prints the warnings that it adds. Failing to read them does not fail the change.
pub(crate) async fn with_warnings<T>(
    client: &Client,
    change: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let request = v1::GetSiteRequest { read: read_mode(false) };
    let before = client.get_site(request).await;
    let result = change.await?;
    if let Ok(before) = before
        && let Ok(after) = client.get_site(request).await
        && let Ok(facts) = ClusterFacts::load(client).await
    {
        let earlier = about_site(&before, &facts);
        let added = about_site(&after, &facts).into_iter().filter(|warning| !earlier.contains(warning));
        added.chain(about_new_users(client, &before, &after)).for_each(|warning| eprintln!("WARNING: {warning}"));
    }
    Ok(result)
}

/// What the settings are checked against.
struct ClusterFacts {
    nodes: Vec<v1::Node>,
    is_closed_by_default: bool,
}

impl ClusterFacts {
    async fn load(client: &Client) -> Result<Self, proto::Error> {
        let nodes = client.list_nodes(v1::ListNodesRequest::default()).await?.nodes;
        Ok(Self { nodes, is_closed_by_default: is_closed_by_default(client).await? })
    }
}

fn about_site(site: &v1::Site, facts: &ClusterFacts) -> Vec<String> {
    let nodes = &facts.nodes;
    let defaults = site.job_defaults.as_ref().and_then(|defaults| v1::JobSpec::decode(&defaults.spec[..]).ok());
    let default_shape = defaults.and_then(|spec| spec.shape).unwrap_or_default();

    let mut types: BTreeSet<String> = default_shape.gpu_types.iter().map(|name| without_size(name).into()).collect();
    let by_type = site.tenants.iter().flat_map(|tenant| [&tenant.guaranteed, &tenant.limit_by_type]).flatten();
    types.extend(by_type.flat_map(|types| types.counts.keys().cloned()));
    types.extend(rule_warnings::capped_types(site));
    let unknown = rule_warnings::names(site, "gpu-type").filter(|name| about_gpu_type(name, nodes).is_some());
    types.extend(unknown.map(|name| without_size(name).to_owned()));
    let mut warnings = Vec::from_iter(types.iter().filter_map(|name| about_gpu_type(name, nodes)));

    warnings.extend(tenant_warnings::collect(site, nodes, facts.is_closed_by_default));
    warnings.extend(about_constraint(DEFAULTS, &default_shape.constraint, nodes));
    for partition in &site.partitions {
        warnings.extend(about_constraint(&path(PARTITIONS, &partition.name), &partition.constraint, nodes));
    }
    warnings.extend(site.partitions.iter().filter_map(|partition| about_owned_nodes(partition, site, nodes)));
    warnings.extend(about_unmarked_default(&site.partitions));
    warnings.extend(site.priorities.iter().filter_map(|class| about_class(class, &site.priorities)));
    if facts.is_closed_by_default {
        let ungranted = site.priorities.iter().filter(|class| !rule_warnings::grants_class(site, &class.name));
        warnings.extend(ungranted.filter_map(about_closed_class));
    }
    warnings.extend(rule_warnings::collect(site));
    warnings
}

/// A job can ask for `a100-80gb`, which nodes report as `a100`.
pub(crate) fn without_size(gpu_type: &str) -> &str {
    let is_size = |suffix: &str| suffix.strip_suffix("gb").is_some_and(|number| number.parse::<u16>().is_ok());
    gpu_type.rsplit_once('-').filter(|(_, suffix)| is_size(suffix)).map_or(gpu_type, |(model, _)| model)
}

fn about_gpu_type(name: &str, nodes: &[v1::Node]) -> Option<String> {
    let exists = nodes.iter().flat_map(|node| &node.gpus).any(|gpu| gpu.r#type.eq_ignore_ascii_case(name));
    (!exists).then(|| format!("No node has GPUs of type {name}: ares nodes lists the types."))
}

/// Checks each term by itself, so that a typo is also found in an alternative or in `KEY!=VALUE`.
fn about_constraint(object: &str, constraint: &str, nodes: &[v1::Node]) -> Option<String> {
    let is_met = |text: &str| nodes.iter().any(|node| meets_constraint(node, text));
    let labels = constraint.split(['&', '|']).map(|term| term.trim().replace("!=", "="));
    let missing: Vec<String> = labels.filter(|label| !label.is_empty() && !is_met(label)).collect();
    if !missing.is_empty() {
        return Some(format!("No node has the label {}, which {object} names.", missing.join(" or ")));
    }
    let selects_nothing = !constraint.is_empty() && !is_met(constraint);
    selects_nothing.then(|| format!("No node meets the constraint {constraint} of {object}."))
}

/// Users who name no partition do not expect to be preempted, so guests should come to owned nodes by choice.
fn about_owned_nodes(owned: &v1::Partition, site: &v1::Site, nodes: &[v1::Node]) -> Option<String> {
    if owned.owners.is_empty() {
        return None;
    }
    let default = default_of(&site.partitions)?;
    let admits_only_owners =
        !default.tenants.is_empty() && default.tenants.iter().all(|tenant| owned.owners.contains(tenant));
    if admits_only_owners {
        return None;
    }
    let is_in_both = |node: &&v1::Node| {
        [default, owned].iter().all(|it| it.constraint.is_empty() || meets_constraint(node, &it.constraint))
    };
    let node = nodes.iter().find(is_in_both)?;
    Some(format!(
        "The default partition {} includes nodes that {} owns, such as {}: any other tenant's job there can be preempted.",
        default.name,
        owned.owners.join(", "),
        node.name
    ))
}

/// A partition for special jobs would otherwise bind all others, only because its name comes first.
fn about_unmarked_default(partitions: &[v1::Partition]) -> Option<String> {
    let default = default_of(partitions)?;
    let restricts = !default.constraint.is_empty() || default.default_limit_ms > 0 || default.max_limit_ms > 0;
    if default.is_default || !restricts {
        return None;
    }
    let name = path(PARTITIONS, &default.name);
    Some(format!(
        "No partition is marked as the default, so jobs that name none get the nodes and limits of {name}: mark one."
    ))
}

fn about_class(class: &v1::Priority, all: &[v1::Priority]) -> Option<String> {
    let has_victims = all.iter().any(|other| other.preemptible && other.value < class.value);
    let name = path(PRIORITIES, &class.name);
    (class.preempts && !has_victims).then(|| format!("{name} preempts, but no lower class is preemptible."))
}

fn about_closed_class(class: &v1::Priority) -> Option<String> {
    if !needs_tenant_list(class) || !class.tenants.is_empty() {
        return None;
    }
    let name = path(PRIORITIES, &class.name);
    let harm = if class.preempts { "preempts" } else { "goes before other tenants" };
    Some(format!("{name} {harm} and lists no tenants, so nobody can use it: name some with --tenants, or '*' for all."))
}

fn about_new_users(client: &Client, before: &v1::Site, after: &v1::Site) -> Option<String> {
    unknown_users::remark(client, users(after).difference(&users(before)).cloned().collect())
}

/// Everyone who has a role or is listed in a tenant or a rule.
fn users(site: &v1::Site) -> BTreeSet<String> {
    let with_roles = site.roles.iter().filter(|(name, role)| !name.is_empty() && *role != NO_ROLE);
    let lists = site.tenants.iter().flat_map(|tenant| [&tenant.owners, &tenant.members, &tenant.default_for]).flatten();
    let listed = lists.flat_map(|list| &list.names).filter(|name| !is_wildcard(name));
    with_roles.map(|(name, _)| name).chain(listed).chain(rule_warnings::names(site, "user")).cloned().collect()
}
