//! Finds the settings of tenants that other settings defeat.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use api_model::view::spelled;
use proto::v1::{self, SetTenantRequest as Tenant};
use vocabulary::members::{EVERYONE, has, is_wildcard};

pub(super) fn collect(site: &v1::Site, nodes: &[v1::Node], is_closed_by_default: bool) -> Vec<String> {
    let tree = Tree::new(&site.tenants);
    let types = tree.types();
    let mut warnings = tree.guarantees_above_capacity(nodes);
    for tenant in &site.tenants {
        let chain = tree.chain(tenant);
        warnings.extend(guarantee_above_limit(tenant, &chain));
        warnings.extend(default_above_maximum(tenant, &chain));
        if is_closed_by_default {
            warnings.extend(refused_users(tenant, &chain, site));
            warnings.extend(tree.admits_nobody(tenant, &chain));
        }
        if tenant.may_borrow == Some(false) && types.iter().all(|slug| tree.guaranteed(tenant, slug) == 0) {
            warnings.push(format!("Tenant {} has no guarantee and may not borrow, so it gets no GPU.", tenant.name));
        }
        if tenant.forbids_pending == Some(true) || tenant.forbids_pending_per_user == Some(true) {
            let name = &tenant.name;
            warnings
                .push(format!("Tenant {name} allows 0 pending jobs, so it refuses every job. For no limit, use none."));
        }
        if tenant.members_read == Some(true) && names(&tenant.members).iter().all(|name| is_wildcard(name)) {
            warnings.push(format!("Tenant {} names no members, so members-read shares nothing.", tenant.name));
        }
        // Only a secure cluster has roles.
        let has_lists = !names(&tenant.owners).is_empty() || !names(&tenant.members).is_empty();
        if site.roles.is_empty() && has_lists {
            let name = &tenant.name;
            warnings
                .push(format!("The owners and members of tenant {name} have no effect: the cluster is not secure."));
        }
    }
    warnings
}

struct Tree<'a> {
    by_name: BTreeMap<&'a str, &'a Tenant>,
    /// By the name of the parent, which is empty for the top level.
    children: BTreeMap<&'a str, Vec<&'a Tenant>>,
}

impl<'a> Tree<'a> {
    fn new(tenants: &'a [Tenant]) -> Self {
        let mut children: BTreeMap<&str, Vec<&Tenant>> = BTreeMap::new();
        for tenant in tenants {
            children.entry(tenant.parent()).or_default().push(tenant);
        }
        Self { by_name: tenants.iter().map(|tenant| (tenant.name.as_str(), tenant)).collect(), children }
    }

    /// The tenant and those above it. The cluster has validated the tree, so it has no cycle.
    fn chain(&self, tenant: &'a Tenant) -> Vec<&'a Tenant> {
        successors(Some(tenant), |tenant| self.by_name.get(tenant.parent()).copied()).collect()
    }

    fn types(&self) -> BTreeSet<&'a str> {
        let guarantees = self.by_name.values().filter_map(|tenant| tenant.guaranteed.as_ref());
        guarantees.flat_map(|types| types.counts.keys().map(String::as_str)).collect()
    }

    /// The tenant's own guarantee, or that of its children if it is higher.
    fn guaranteed(&self, tenant: &Tenant, slug: &str) -> u64 {
        count_of(&tenant.guaranteed, slug).unwrap_or(0).max(self.guaranteed_below(&tenant.name, slug))
    }

    fn guaranteed_below(&self, parent: &str, slug: &str) -> u64 {
        self.children.get(parent).into_iter().flatten().map(|child| self.guaranteed(child, slug)).sum()
    }

    /// A parent without members is usual, and so is a closed default tenant.
    fn admits_nobody(&self, tenant: &Tenant, chain: &[&Tenant]) -> Option<String> {
        let name = tenant.name.as_str();
        let has_users = tenant.members.is_some() || chain.iter().any(|above| !names(&above.owners).is_empty());
        if has_users || self.children.contains_key(name) {
            return None;
        }
        Some(format!(
            "Tenant {name} has no members, so only operators can submit to it: ares tenant set {name} --members NAMES."
        ))
    }

    fn guarantees_above_capacity(&self, nodes: &[v1::Node]) -> Vec<String> {
        let mut warnings = Vec::new();
        for slug in self.types() {
            let capacity = nodes.iter().flat_map(|node| &node.gpus).filter(|gpu| gpu.r#type == slug).count();
            let guaranteed = self.guaranteed_below("", slug);
            if guaranteed > capacity as u64 {
                warnings.push(format!(
                    "Tenants are guaranteed more GPUs than exist: {guaranteed} {slug}, of which the cluster has \
                     {capacity}. The guarantees cannot all be met at once."
                ));
            }
        }
        warnings
    }
}

fn count_of(types: &Option<v1::TypeCounts>, slug: &str) -> Option<u64> {
    types.as_ref()?.counts.get(slug).copied().map(u64::from)
}

fn names(list: &Option<v1::Names>) -> &[String] {
    list.as_ref().map_or(&[], |list| &list.names)
}

fn guarantee_above_limit(tenant: &Tenant, chain: &[&Tenant]) -> Option<String> {
    let guaranteed = &tenant.guaranteed.as_ref()?.counts;
    let total: u64 = guaranteed.values().copied().map(u64::from).sum();
    let limiting = chain.iter().find(|above| {
        let is_below = |limit: Option<u64>, count: u64| limit.is_some_and(|limit| limit < count);
        is_below(above.limit_gpus.as_ref().and_then(|bound| bound.value), total)
            || guaranteed.iter().any(|(slug, count)| is_below(count_of(&above.limit_by_type, slug), u64::from(*count)))
    })?;
    Some(format!("Tenant {} is guaranteed more GPUs than the limit of tenant {} allows.", tenant.name, limiting.name))
}

fn default_above_maximum(tenant: &Tenant, chain: &[&Tenant]) -> Option<String> {
    let limiting = chain.iter().find(|above| (1..tenant.default_limit_ms()).contains(&above.max_limit_ms()))?;
    Some(format!(
        "The default time limit of tenant {} is cut to {}, the maximum of tenant {}.",
        tenant.name,
        spelled(limiting.max_limit_ms()),
        limiting.name
    ))
}

/// Those whose default tenant it is, but who cannot submit to it.
fn refused_users(tenant: &Tenant, chain: &[&Tenant], site: &v1::Site) -> Vec<String> {
    let members = names(&tenant.members);
    let is_admitted = |user: &str| {
        let is_operator = site.roles.get(user).is_some_and(|role| ["operator", "admin"].contains(&role.as_str()));
        let is_owner = chain.iter().any(|above| has(names(&above.owners), user));
        is_operator || user == "root" || is_owner || has(members, user) || has(members, EVERYONE)
    };
    let name = &tenant.name;
    let refused = names(&tenant.default_for).iter().filter(|user| !is_admitted(user));
    refused
        .map(|user| {
            format!(
                "{user} cannot submit to their default tenant {name}: run ares tenant set {name} --members +{user}."
            )
        })
        .collect()
}
