//! Keeps a tenant's jobs off the nodes of partitions that it may not use, however they were submitted.
//!
//! Each live job records the rule in its selector, so the planner, its caches and `apply` treat it like any other
//! constraint. Whatever changes a partition or the tenant tree calls [`State::refresh_partition_access`].

use std::collections::BTreeMap;

use super::selector::{Constraint, PartitionAccess};
use crate::command::{Code, Rejection};
use crate::id::{JobId, TenantId};
use crate::record::{Node, Partition};
use crate::spec::{JobSpec, Shape};
use crate::state::State;

/// The label in which clients record a job's partitions, separated by commas.
const PARTITION_LABEL: &str = "partition";

impl PartitionAccess {
    pub fn is_unrestricted(&self) -> bool {
        self.denied.is_empty()
    }

    /// A node is closed if it is in a denied partition and in no allowed one. A partition of all nodes counts only for
    /// nodes that no other partition selects; otherwise a catch-all default partition would open every node.
    pub fn allows(&self, node: &Node) -> bool {
        let selects = |constraint: &Constraint| !constraint.is_empty() && constraint.holds(node);
        if self.is_unrestricted() || self.allowed.iter().any(selects) {
            return true;
        }
        if self.denied.values().any(selects) {
            return false;
        }
        self.allowed.iter().any(Constraint::is_empty) || !self.denied.values().any(Constraint::is_empty)
    }
}

impl Shape {
    pub fn set_partition_access(&mut self, access: PartitionAccess) {
        if self.node_selector.is_some() || !access.is_unrestricted() {
            self.node_selector.get_or_insert_default().partitions = access;
            self.node_selector.take_if(|selector| selector.is_empty());
        }
    }
}

impl State {
    fn may_use_partition(&self, tenant: TenantId, partition: &Partition) -> bool {
        partition.tenants.is_empty()
            || self.tenant_chain(tenant).any(|(_, above)| partition.tenants.contains(&above.name))
    }

    pub(crate) fn has_restricted_partitions(&self) -> bool {
        self.meta.partitions.values().any(|partition| !partition.tenants.is_empty())
    }

    /// The rule for the tenant's jobs.
    pub fn partition_access(&self, tenant: TenantId) -> PartitionAccess {
        let mut access = PartitionAccess::default();
        if self.meta.partitions.values().all(|partition| self.may_use_partition(tenant, partition)) {
            return access;
        }
        for (name, partition) in &self.meta.partitions {
            let constraint = partition.constraint.clone();
            if self.may_use_partition(tenant, partition) {
                access.allowed.insert(constraint);
            } else {
                access.denied.insert(name.clone(), constraint);
            }
        }
        access
    }

    /// Refuses a job that names partitions, none of which its tenant may use.
    pub(crate) fn check_named_partitions(&self, tenant: TenantId, spec: &JobSpec) -> Result<(), Rejection> {
        let Some(names) = spec.labels.get(PARTITION_LABEL) else { return Ok(()) };
        let named: Vec<_> = names.split(',').filter_map(|name| self.meta.partitions.get_key_value(name)).collect();
        let Some((name, first)) = named.first() else { return Ok(()) };
        if named.iter().any(|(_, partition)| self.may_use_partition(tenant, partition)) {
            return Ok(());
        }
        let allowed = crate::auth::rbac::abbreviate_names(first.tenants.iter().map(String::as_str));
        let own = self.tenants.get(&tenant).map_or("", |tenant| tenant.name.as_str());
        let detail = format!("partition {name:?} takes jobs of {allowed}, not of tenant {own:?}");
        Err(Rejection::new(Code::TenantDenied, detail))
    }

    /// Brings the rule of each live job up to date. Running attempts continue; the next one obeys it.
    pub(crate) fn refresh_partition_access(&mut self) {
        let mut by_tenant: BTreeMap<TenantId, PartitionAccess> = BTreeMap::new();
        let mut outdated: Vec<(JobId, TenantId)> = Vec::new();
        let unrestricted = PartitionAccess::default();
        for (id, job) in self.jobs.iter().filter(|(_, job)| job.value.ended.is_none()) {
            let (tenant, selector) = (job.value.tenant, job.value.spec.shape.node_selector.as_ref());
            let current = by_tenant.entry(tenant).or_insert_with(|| self.partition_access(tenant));
            if selector.map_or(&unrestricted, |selector| &selector.partitions) != current {
                outdated.push((*id, tenant));
            }
        }
        for (id, tenant) in outdated {
            let access = by_tenant.get(&tenant).cloned().unwrap_or_default();
            self.jobs.update(&id, |job| job.value.spec.shape.set_partition_access(access));
        }
        self.meta.policy = self.meta.policy.saturating_add(1);
    }
}
