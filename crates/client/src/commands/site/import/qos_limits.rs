//! The limits of each QOS, as rules on its class and on the partitions that have it.
//!
//! Slurm enforces the first level that sets a limit: the partition's QOS, the job's QOS, and then the association.
//! `OverPartQOS` swaps the first two. In Ares every rule applies, so each exempts the jobs for which an earlier level
//! sets the same limit.

use std::collections::BTreeMap;

use super::limits::{self, Bound, Limit, Limits, Quantity};
use super::partitions::Partition;
use super::priorities::{Classes, QosTable};
use super::rules::{Names, Rules, Scope};

const OVER_PARTITION: &str = "overpartqos";

pub(super) struct QosLimits<'a> {
    qos: &'a QosTable<'a>,
    classes: &'a Classes<'a>,
    partitions: &'a [Partition<'a>],
    /// By the name of the QOS.
    limits: BTreeMap<&'a str, Limits<'a>>,
}

fn names_of<'a>(partitions: &[&'a Partition]) -> Names<'a> {
    partitions.iter().map(|partition| partition.name.as_str()).collect()
}

impl<'a> QosLimits<'a> {
    pub fn new(qos: &'a QosTable<'a>, classes: &'a Classes<'a>, partitions: &'a [Partition<'a>]) -> Self {
        let limits = qos.iter().map(|(name, records)| (name, limits::read(records))).collect();
        Self { qos, classes, partitions, limits }
    }

    fn sets(&self, qos: &str, limit: &Limit) -> bool {
        self.limits.get(qos).is_some_and(|limits| limits.contains_key(limit))
    }

    pub fn translate(&self, rules: &mut Rules) {
        for (name, records) in self.qos.iter() {
            let (own, others): (Vec<_>, Vec<_>) =
                self.partitions.iter().partition(|it| it.qos.as_deref() == Some(name));
            let is_used_elsewhere = self.classes.contains(name) && others.iter().any(|it| it.admits_qos(name));
            if !own.is_empty() {
                self.limit_partitions(name, &own, rules);
            }
            if is_used_elsewhere || (own.is_empty() && self.classes.contains(name)) {
                self.limit_class(name, rules);
            }
            if is_used_elsewhere && !own.is_empty() {
                for (_, (_, setting)) in self.limits[name].iter().filter(|(limit, _)| limit.bound.is_cap()) {
                    setting.lost(
                        "Slurm has one count for the jobs of this QOS and those of its partitions. The rules on the \
                         class and on the partitions each allow this much. Lower them, or delete one.",
                    );
                }
            }
            for head in records.iter().map(|record| record.head()).filter(|head| head.findings().is_empty()) {
                if own.is_empty() {
                    head.lost("No account may use this QOS, so it has no class. Add one to [priorities] if needed.");
                } else {
                    head.translated("the rules on the partitions that have the QOS");
                }
            }
        }
    }

    /// The partitions of one QOS share its caps, so they share a rule.
    fn limit_partitions(&self, name: &str, partitions: &[&Partition], rules: &mut Rules) {
        for setting in partitions.iter().filter_map(|partition| partition.get("qos")) {
            setting.translated("the rules on the partitions that have the QOS");
        }
        let usable = self.classes.qos_names().filter(|qos| partitions.iter().any(|it| it.admits_qos(qos))).collect();
        for (limit, (amount, setting)) in &self.limits[name] {
            let overrides = |qos: &str| qos != name && self.qos.has_flag(qos, OVER_PARTITION) && self.sets(qos, limit);
            let scope = Scope::all().only("partition", names_of(partitions));
            if let Some(scope) = self.classes.exempt(scope, &usable, overrides) {
                rules.add_limit(&scope, limit, *amount, &[setting]);
            }
        }
    }

    fn limit_class(&self, name: &str, rules: &mut Rules) {
        let usable: Vec<&Partition> = self.partitions.iter().filter(|it| it.admits_qos(name)).collect();
        let yields = !self.qos.has_flag(name, OVER_PARTITION);
        for (limit, (amount, setting)) in &self.limits[name] {
            let overriding = self.partitions_whose_qos(|qos| yields && qos != name && self.sets(qos, limit));
            if let Some(scope) = self.classes.scope_of(name).except("partition", &overriding, &names_of(&usable)) {
                rules.add_limit(&scope, limit, *amount, &[setting]);
            }
        }
    }

    fn partitions_whose_qos(&self, holds: impl Fn(&str) -> bool) -> Names<'a> {
        let matching = self.partitions.iter().filter(|partition| partition.qos.as_deref().is_some_and(&holds));
        matching.map(|partition| partition.name.as_str()).collect()
    }

    /// Whether a QOS replaces this limit of an association. MaxJobs and MaxSubmitJobs also yield to a limit per account.
    fn overrides_association(&self, qos: &str, limit: &Limit) -> bool {
        let counts_jobs = limit.bound == Bound::PerUser && matches!(limit.quantity, Quantity::Jobs | Quantity::Pending);
        self.sets(qos, limit) || (counts_jobs && self.sets(qos, &limit.with_bound(Bound::PerTenant)))
    }

    /// Whether an association's limit yields to any QOS that its jobs can have.
    pub fn may_override(&self, limit: &Limit, usable: &Names) -> bool {
        let of_partitions = self.partitions.iter().filter_map(|partition| partition.qos.as_deref());
        usable.iter().copied().chain(of_partitions).any(|qos| self.overrides_association(qos, limit))
    }

    /// The jobs that an association's limit binds, if any. They have one of the `usable` QOS. `partition` is Slurm's
    /// name for the association's partition, if it is for only one.
    pub fn narrow(&self, mut scope: Scope, limit: &Limit, usable: &Names, partition: Option<&str>) -> Option<Scope> {
        let mut possible: Vec<&Partition> = self.partitions.iter().collect();
        if let Some(slurm_name) = partition {
            let partition = self.partitions.iter().find(|it| it.record.name().eq_ignore_ascii_case(slurm_name))?;
            scope = scope.only("partition", [partition.name.as_str()]);
            possible = vec![partition];
        }
        let overrides = |qos: &str| self.overrides_association(qos, limit);
        let scope = self.classes.exempt(scope, usable, overrides)?;
        scope.except("partition", &self.partitions_whose_qos(overrides), &names_of(&possible))
    }
}
