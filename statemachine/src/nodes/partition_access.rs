//! Keeps a job on the nodes of its own partitions, and off those of partitions that its tenant may not use.
//!
//! Each live job records the rule in its selector, so the planner, its caches and `apply` treat it like any other
//! constraint. Whatever changes a partition or the tenant tree calls `State::refresh_partition_access`.
//!
//! A job whose partitions have all been removed keeps the nodes that they last had.

use std::collections::BTreeMap;

use super::selector::{Constraint, PartitionAccess};
use crate::auth::rbac::abbreviate_names;
use crate::command::{Code, Rejection};
use crate::id::{JobId, TenantId};
use crate::record::{Job, Node, Part, Partition};
use crate::spec::{JobSpec, Shape};
use crate::state::State;

/// The partition of all nodes, which a site has if none of its own can be the default.
pub const MAIN_PARTITION: &str = "main";
/// Before level 7, clients recorded a job's partitions in this label, separated by commas.
const PARTITION_LABEL: &str = "partition";

impl PartitionAccess {
    pub fn is_unrestricted(&self) -> bool {
        self.denied.is_empty() && self.own.is_empty()
    }

    pub fn allows(&self, node: &Node) -> bool {
        self.includes(node) && self.is_open(node)
    }

    /// Whether the node is in one of the job's own partitions.
    pub(super) fn includes(&self, node: &Node) -> bool {
        self.own.is_empty() || self.own.values().any(|constraint| constraint.holds(node))
    }

    /// A node is closed if it is in a denied partition and in no allowed one. A partition of all nodes counts only for
    /// nodes that no other partition selects; otherwise a catch-all default partition would open every node.
    pub(super) fn is_open(&self, node: &Node) -> bool {
        let selects = |constraint: &Constraint| !constraint.is_empty() && constraint.holds(node);
        if self.denied.is_empty() || self.allowed.iter().any(selects) {
            return true;
        }
        if self.denied.values().any(selects) {
            return false;
        }
        self.allowed.iter().any(Constraint::is_empty) || !self.denied.values().any(Constraint::is_empty)
    }
}

impl Shape {
    fn partition_access(&self) -> Option<&PartitionAccess> {
        Some(&self.node_selector.as_ref()?.partitions)
    }

    fn set_partition_access(&mut self, access: PartitionAccess) {
        if self.node_selector.is_some() || !access.is_unrestricted() {
            self.node_selector.get_or_insert_default().partitions = access;
            self.node_selector.take_if(|selector| selector.is_empty());
        }
    }
}

impl JobSpec {
    /// The partitions under which a stored job is listed, whichever release stored it.
    pub fn listed_partitions(&self) -> Vec<&str> {
        if !self.partitions().is_empty() {
            return self.partitions().iter().map(String::as_str).collect();
        }
        self.labels.get(PARTITION_LABEL).map_or(MAIN_PARTITION, String::as_str).split(',').collect()
    }

    /// Call this on a job of level 7 that gets new labels. Without the field, its label would pass for a release's record.
    pub(crate) fn disarm_partition_label(&mut self) {
        if self.partitions().is_empty() && self.labels.contains_key(PARTITION_LABEL) {
            self.set_partitions(vec![MAIN_PARTITION.to_owned()]);
        }
    }
}

impl State {
    /// The partition that is marked as the default, else the first that all tenants may use, else the site's own `main`.
    /// `None` = the implicit [`MAIN_PARTITION`].
    pub fn default_partition(&self) -> Option<&str> {
        let all = &self.meta.partitions;
        let marked = all.iter().find(|(_, partition)| partition.is_default);
        let open = || all.iter().find(|(_, partition)| partition.tenants.is_empty());
        marked.or_else(open).or_else(|| all.get_key_value(MAIN_PARTITION)).map(|(name, _)| name.as_str())
    }

    fn has_partition(&self, name: &str) -> bool {
        self.meta.partitions.contains_key(name) || name == MAIN_PARTITION && self.default_partition().is_none()
    }

    fn may_use_partition(&self, tenant: TenantId, partition: &Partition) -> bool {
        partition.tenants.is_empty()
            || self.tenant_chain(tenant).any(|(_, above)| partition.tenants.contains(&above.name))
    }

    /// The partition of this name, if the tenant may not use it.
    fn closed_partition(&self, tenant: TenantId, name: &str) -> Option<&Partition> {
        self.meta.partitions.get(name).filter(|partition| !self.may_use_partition(tenant, partition))
    }

    pub(crate) fn has_restricted_partitions(&self) -> bool {
        self.meta.partitions.values().any(|partition| !partition.tenants.is_empty())
    }

    /// Refuses a job that names an unknown partition, or only partitions that its tenant may not use.
    pub(crate) fn check_named_partitions(&self, tenant: TenantId, spec: &JobSpec) -> Result<(), Rejection> {
        if let Some(unknown) = spec.partitions().iter().find(|name| !self.has_partition(name)) {
            let mut known: Vec<&str> = self.meta.partitions.keys().map(String::as_str).collect();
            if self.default_partition().is_none() {
                known.push(MAIN_PARTITION);
            }
            let name = crate::text::clip(unknown);
            let detail = format!("there is no partition {name:?}; the cluster has {}", known.join(", "));
            return Err(Rejection::new(Code::NotFound, detail));
        }
        self.check_partition_tenants(tenant, spec)
    }

    /// Refuses a job whose partitions are all closed to its tenant. A removed partition does not prevent an update.
    pub(crate) fn check_partition_tenants(&self, tenant: TenantId, spec: &JobSpec) -> Result<(), Rejection> {
        let names: Vec<&str> = if self.meta.level >= 7 {
            spec.partitions().iter().map(String::as_str).collect()
        } else {
            let labelled = spec.labels.get(PARTITION_LABEL).into_iter().flat_map(|names| names.split(','));
            labelled.filter(|name| self.meta.partitions.contains_key(*name)).collect()
        };
        let closed: Option<Vec<_>> =
            names.into_iter().map(|name| Some((name, self.closed_partition(tenant, name)?))).collect();
        let Some((name, first)) = closed.iter().flatten().next() else { return Ok(()) };
        let allowed = abbreviate_names(first.tenants.iter().map(String::as_str));
        let own = self.tenants.get(&tenant).map_or("", |tenant| tenant.name.as_str());
        let detail = format!("partition {name:?} takes jobs of {allowed}, not of tenant {own:?}");
        Err(Rejection::new(Code::TenantDenied, detail))
    }

    /// Gives a job that names no partition the default, checks the names, and keeps those that its tenant may use.
    /// Otherwise a closed partition would lend its limits to a job that runs in another.
    pub(crate) fn choose_partitions(&self, tenant: TenantId, spec: &mut JobSpec) -> Result<(), Rejection> {
        if self.meta.level < 7 {
            return self.check_named_partitions(tenant, spec);
        }
        if spec.partitions().is_empty() {
            spec.set_partitions(self.default_partition().into_iter().map(str::to_owned).collect());
        }
        self.check_named_partitions(tenant, spec)?;
        let mut usable: Vec<String> = Vec::new();
        for name in spec.partitions() {
            if !usable.contains(name) && self.closed_partition(tenant, name).is_none() {
                usable.push(name.clone());
            }
        }
        if usable == [MAIN_PARTITION] && self.default_partition().is_none() {
            usable.clear();
        }
        spec.set_partitions(usable);
        spec.disarm_partition_label();
        Ok(())
    }

    /// Records in the job's selector which nodes its tenant and its partitions allow. Call it once both are final.
    pub fn record_partition_access(&self, tenant: TenantId, spec: &mut JobSpec) {
        spec.shape.set_partition_access(self.access_of_job(tenant, spec));
    }

    fn access_of_job(&self, tenant: TenantId, spec: &JobSpec) -> PartitionAccess {
        PartitionAccess { own: self.own_partitions(spec), ..self.partition_access(tenant) }
    }

    /// The part of the rule that holds for all the tenant's jobs.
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

    /// Records where an attempt of a job with several partitions is placed, since a node may change its partitions later.
    /// Must run inside `change_job`.
    pub(crate) fn record_partitions_in_use(&mut self, id: JobId, parts: &[Part]) {
        let Some(job) = self.jobs.get(&id) else { return };
        let names = job.value.spec.partitions();
        if names.len() < 2 {
            return;
        }
        let nodes = || parts.iter().filter_map(|part| self.nodes.get(&part.node));
        let has = |name: &String, node: &Node| {
            self.has_partition(name) && self.meta.partitions.get(name).is_none_or(|it| it.constraint.holds(node))
        };
        let in_use = match names.iter().find(|name| nodes().all(|node| has(name, &node.value))) {
            Some(name) => vec![name.clone()],
            None => names.iter().filter(|name| nodes().any(|node| has(name, &node.value))).cloned().collect(),
        };
        self.jobs.update(&id, |job| job.value.rare.get_or_insert_default().partitions_in_use = in_use);
    }

    /// The partitions in which a job with several runs or has ended. Empty while it waits.
    pub fn partitions_in_use<'a>(&self, id: JobId, job: &'a Job) -> &'a [String] {
        match &job.rare {
            // An update has left it with one.
            _ if job.spec.partitions().len() < 2 => &[],
            Some(rare) if job.ended.is_some() || self.lease_of(id).is_some() => &rare.partitions_in_use,
            _ => &[],
        }
    }

    fn own_partitions(&self, spec: &JobSpec) -> BTreeMap<String, Constraint> {
        let mut own = BTreeMap::new();
        for name in spec.partitions().iter().filter(|name| self.has_partition(name)) {
            match self.meta.partitions.get(name) {
                Some(partition) if !partition.constraint.is_empty() => {
                    own.insert(name.clone(), partition.constraint.clone());
                }
                _ => return BTreeMap::new(),
            }
        }
        if own.is_empty() && !spec.partitions().is_empty() {
            return spec.shape.partition_access().map(|recorded| recorded.own.clone()).unwrap_or_default();
        }
        own
    }

    /// Brings the rule of each live job up to date. Running attempts continue; the next one obeys it.
    pub(crate) fn refresh_partition_access(&mut self) {
        let unrestricted = PartitionAccess::default();
        let mut known = BTreeMap::new();
        let mut outdated: Vec<(JobId, PartitionAccess)> = Vec::new();
        for (id, job) in self.jobs.iter().filter(|(_, job)| job.value.ended.is_none()) {
            let job = &job.value;
            let recorded = job.spec.shape.partition_access().unwrap_or(&unrestricted);
            let key = (job.tenant, job.spec.partitions(), &recorded.own);
            let current = known.entry(key).or_insert_with(|| self.access_of_job(job.tenant, &job.spec));
            if recorded != current {
                outdated.push((*id, current.clone()));
            }
        }
        for (id, access) in outdated {
            self.jobs.update(&id, |job| job.value.spec.shape.set_partition_access(access));
        }
        self.meta.policy = self.meta.policy.saturating_add(1);
    }

    /// The job's partitions as a new submission would name them. A release's label counts only if it names partitions,
    /// since it may also be the user's own.
    pub fn partitions_to_submit(&self, spec: &JobSpec) -> Vec<String> {
        if !spec.partitions().is_empty() || !spec.labels.contains_key(PARTITION_LABEL) {
            return spec.partitions().to_vec();
        }
        let labelled = spec.listed_partitions();
        if !labelled.iter().all(|name| self.has_partition(name)) {
            return Vec::new();
        }
        labelled.into_iter().map(str::to_owned).collect()
    }

    /// At level 7, the live jobs that have their partitions in a label get the field.
    pub(crate) fn migrate_partition_labels(&mut self) {
        let live = self.jobs.iter().filter(|(_, job)| job.value.ended.is_none());
        let named = live.map(|(id, job)| (*id, self.partitions_to_submit(&job.value.spec)));
        let named: Vec<(JobId, Vec<String>)> = named.filter(|(_, names)| !names.is_empty()).collect();
        if named.is_empty() {
            return;
        }
        for (id, names) in named {
            self.jobs.update(&id, |job| job.value.spec.set_partitions(names));
        }
        self.refresh_partition_access();
    }
}
