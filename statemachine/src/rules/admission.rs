//! Fills in what a job leaves open, and checks it against every rule that matches it.
//!
//! Only defaults compete. They are filled field by field, each matched against the job so far. A user's own value is
//! never rewritten.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::cmp::Reverse;

use super::breach::Breach;
use super::conditions::{Facts, JobKind};
use super::shorthand::RuleSource;
use crate::apply::cluster::tenant;
use crate::command::Rejection;
use crate::id::{JobId, TenantId};
use crate::record::*;
use crate::spec::HostResources;
use crate::state::State;

impl Field {
    pub const ALL: [Self; 6] = [Self::Partition, Self::Class, Self::GpuType, Self::TimeLimit, Self::Cores, Self::Mem];
}

/// A new or changed job on its way through the rules.
#[derive(Clone)]
pub struct Applicant<'a> {
    pub state: &'a State,
    pub user: &'a str,
    pub tenant: TenantId,
    pub kind: JobKind,
    /// Those of its array; 1 for any other job.
    pub tasks: u64,
    /// Its own GPU types are ignored.
    pub spec: JobSpec,
    pub gpu_types: Vec<String>,
    pub defaults: Vec<GivenDefault>,
}

/// The rules that may match one job.
struct Candidates<'a>(Vec<(RuleSource, Cow<'a, Rule>)>);

/// Of two defaults, the higher wins: by entries in `when`, a partition there, the deepest tenant, and last by name.
type Precedence<'r> = (usize, bool, usize, bool, Reverse<&'r str>);

impl<'a> Applicant<'a> {
    /// A job of the state, or a changed copy of it.
    pub fn of_job(state: &'a State, id: JobId, job: &Job) -> Self {
        let mut spec = job.spec.clone();
        spec.shape.set_gpu_types(&[]);
        Self {
            state,
            user: state.user_name(job.user),
            tenant: job.tenant,
            kind: JobKind::of_job(job, state.body(id)),
            tasks: state.tasks_of(job),
            spec,
            gpu_types: state.requested_gpu_types(&job.spec.shape),
            defaults: job.given_defaults().to_vec(),
        }
    }

    fn facts(&self) -> Facts<'_> {
        Facts {
            state: self.state,
            user: self.user,
            tenant: self.tenant,
            kind: self.kind,
            tasks: self.tasks,
            spec: &self.spec,
            gpu_types: &self.gpu_types,
            defaults: &self.defaults,
            counts_whole_nodes: true,
            sizes: OnceCell::new(),
        }
    }

    /// Defaults go by the request: `--exclusive` alone does not make a job one for the GPU partition.
    fn facts_as_requested(&self) -> Facts<'_> {
        Facts { counts_whole_nodes: false, ..self.facts() }
    }

    fn candidates(&self, job_defaults: &[DefaultValue]) -> Candidates<'a> {
        let state = self.state;
        let named = state.rules.iter().map(|(position, rule)| (RuleSource::Named(*position), Cow::Borrowed(rule)));
        let of_partitions = state.partition_rules(self.spec.partitions()).map(|rule| (RuleSource::Partition, rule));
        let of_tenants = state.tenant_rules(self.tenant).map(|rule| (RuleSource::Tenant, rule));
        let of_site = state.site_rule(job_defaults).map(|rule| (RuleSource::Site, rule));
        let shorthand = of_partitions.chain(of_tenants).chain(of_site);
        Candidates(named.chain(shorthand.map(|(source, rule)| (source, Cow::Owned(rule)))).collect())
    }

    /// Whether no condition could tell the two apart.
    pub(crate) fn is_alike(&self, other: &Self) -> bool {
        let one = &self.spec;
        let two = &other.spec;
        self.tenant == other.tenant
            && self.gpu_types == other.gpu_types
            && one.shape == two.shape
            && one.doublings() == two.doublings()
            && one.partitions() == two.partitions()
            && one.class() == two.class()
            && one.limit_ms == two.limit_ms
            && one.kill_grace_ms == two.kill_grace_ms
            && one.labels == two.labels
    }

    /// Gives defaults to those of `fields` that have no value. `job_defaults` are those of `[defaults]`.
    pub(crate) fn fill(&mut self, fields: &[Field], job_defaults: &[DefaultValue]) -> Result<(), Rejection> {
        if fields.contains(&Field::Partition) {
            self.fill_partition()?;
            if self.spec.partitions().len() > 1 {
                self.narrow_partitions(fields, job_defaults);
            }
        }
        self.fill_within_partitions(fields, job_defaults);
        Ok(())
    }

    fn fill_partition(&mut self) -> Result<(), Rejection> {
        let is_stated = !self.spec.partitions().is_empty();
        let mut source = "the default partition".to_owned();
        if !is_stated
            && let Some((DefaultValue::Partition(name), of)) =
                self.best_default(&self.candidates(&[]), Field::Partition)
        {
            self.spec.set_partitions(vec![name]);
            source = of;
        }
        self.state.choose_partitions(self.tenant, &mut self.spec)?;
        if !is_stated && let Some(name) = self.spec.partitions().first() {
            self.record_default(DefaultValue::Partition(name.clone()), source);
        }
        Ok(())
    }

    /// Keeps the partitions that would take the job alone, as Slurm does. A job has one class and one time limit, so it
    /// keeps those that agree on the best of them: a class that is not preemptible, then the longest limit, then the
    /// highest class.
    fn narrow_partitions(&mut self, fields: &[Field], job_defaults: &[DefaultValue]) {
        let mut accepting = Vec::new();
        for name in self.spec.partitions() {
            let mut alone = self.clone();
            alone.spec.set_partitions(vec![name.clone()]);
            alone.fill_within_partitions(fields, job_defaults);
            if alone.breaches().is_empty() {
                let class = alone.spec.class().to_owned();
                let (is_safe, value) =
                    self.state.priorities.get(&class).map_or((true, 0), |it| (!it.preemptible, it.value));
                let limit_ms = if alone.spec.limit_ms == 0 { u64::MAX } else { alone.spec.limit_ms };
                accepting.push(((is_safe, limit_ms, value, class), name.clone()));
            }
        }
        let Some(best) = accepting.iter().map(|(terms, _)| terms.clone()).max() else { return };
        accepting.retain(|(terms, _)| *terms == best);
        self.spec.set_partitions(accepting.into_iter().map(|(_, name)| name).collect());
    }

    fn fill_within_partitions(&mut self, fields: &[Field], job_defaults: &[DefaultValue]) {
        if fields.contains(&Field::Partition) && !self.state.rules.is_empty() {
            // The sizes that conditions read depend on the nodes that the job may use.
            self.state.record_partition_access(self.tenant, &mut self.spec);
        }
        if fields.contains(&Field::Cores) {
            self.spec.shape.set_per_gpu(PerGpu::default());
        }
        let rules = self.candidates(job_defaults);
        if rules.0.is_empty() {
            return;
        }
        for field in fields {
            if self.facts().has(*field) {
                continue;
            }
            match field {
                Field::Partition => {}
                Field::Class | Field::GpuType => self.fill_name(&rules, *field),
                Field::TimeLimit => self.fill_time_limit(&rules),
                Field::Cores | Field::Mem => self.fill_host_resource(&rules, *field),
            }
        }
    }

    fn fill_name(&mut self, rules: &Candidates<'_>, field: Field) {
        let Some((value, source)) = self.best_default(rules, field) else { return };
        self.record_default(value.clone(), source);
        match value {
            DefaultValue::GpuTypes(names) => self.gpu_types = names,
            DefaultValue::Class(name) => {
                self.spec.set_class(&name);
                // A job whose tenant may not use the default class has none.
                if self.class_value().is_err() {
                    self.clear(Field::Class);
                }
            }
            _ => {}
        }
    }

    /// A missing time limit, or too high a default, gets the lowest maximum. So does a job that wants none, for which
    /// a default would be a silent cut.
    fn fill_time_limit(&mut self, rules: &Candidates<'_>) {
        let (mut allowed, mut strictest) = self.required(rules, Quantity::TimeLimit);
        let (gpu_time, of_gpu_time) = self.required(rules, Quantity::GpuTime);
        if gpu_time.most < u64::MAX
            && let Some(most_ms) =
                self.facts().range_of(Quantity::Gpus).and_then(|it| gpu_time.most.checked_div(it.most))
            && most_ms < allowed.most
        {
            allowed.most = most_ms;
            strictest = of_gpu_time;
        }
        let (wanted_ms, source) = match self.best_default(rules, Field::TimeLimit) {
            Some((DefaultValue::TimeLimitMs(ms), source)) if ms <= allowed.most && !self.spec.wants_no_limit() => {
                (ms, source)
            }
            _ if allowed.most == u64::MAX => return,
            _ => (allowed.most, strictest),
        };
        // If the grace period leaves no time, the shortest limit gets the job refused for that.
        allowed.most = allowed.most.saturating_sub(self.spec.counted_grace_ms(self.state.meta.level)).max(1);
        self.spec.limit_ms = allowed.nearest_to(wanted_ms);
        self.record_default(DefaultValue::TimeLimitMs(self.spec.limit_ms), source);
    }

    /// Gives the job its default of cores or memory, within what rules require. Without a default, a GPU job gets its
    /// share of the node within that range.
    fn fill_host_resource(&mut self, rules: &Candidates<'_>, field: Field) {
        let is_cores = field == Field::Cores;
        let (in_all, _) = self.required(rules, if is_cores { Quantity::Cores } else { Quantity::Mem });
        let (mut per_gpu, _) = self.required(rules, if is_cores { Quantity::CoresPerGpu } else { Quantity::MemPerGpu });
        let mut per_rank = Bounds::ANY;
        if in_all.most < u64::MAX {
            for size in self.facts_as_requested().sizes() {
                per_rank.most = per_rank.most.min(in_all.most / size.ranks.max(1));
                per_gpu.most = per_gpu.most.min(in_all.most / size.gpus.most.max(1));
            }
        }
        if self.takes_share_of_node() {
            per_rank = per_rank.intersection(per_gpu.times(self.spec.shape.gpus_per_rank.into()));
        }
        if let Some((value, source)) = self.best_default(rules, field) {
            let value = match self.in_terms_of_shape(value) {
                DefaultValue::CoresPerRank(cores) => DefaultValue::CoresPerRank(per_rank.nearest_to(cores).max(1)),
                DefaultValue::MemMibPerRank(mib) => DefaultValue::MemMibPerRank(per_rank.nearest_to(mib).max(1)),
                DefaultValue::CoresPerGpu(cores) => DefaultValue::CoresPerGpu(per_gpu.nearest_to(cores)),
                DefaultValue::MemMibPerGpu(mib) => DefaultValue::MemMibPerGpu(per_gpu.nearest_to(mib)),
                other => other,
            };
            self.record_default(value.clone(), source);
            match value {
                DefaultValue::CoresPerGpu(each) | DefaultValue::MemMibPerGpu(each) => per_gpu = Bounds::exactly(each),
                DefaultValue::CoresPerRank(cores) => {
                    self.spec.shape.cores_per_rank = u16::try_from(cores).unwrap_or(u16::MAX);
                    return;
                }
                DefaultValue::MemMibPerRank(mib) => {
                    self.spec.shape.mem_mib_per_rank = mib;
                    return;
                }
                _ => {}
            }
        }
        if self.takes_share_of_node() {
            let mut bounds = self.spec.shape.per_gpu();
            let own = if is_cores { &mut bounds.cores } else { &mut bounds.mem_mib };
            *own = Bounds { least: per_gpu.least.min(per_gpu.most), most: per_gpu.most };
            self.spec.shape.set_per_gpu(bounds);
        }
    }

    /// Whether the job's unrequested cores and memory follow its GPUs.
    fn takes_share_of_node(&self) -> bool {
        self.spec.shape.gpus_per_rank > 0 && self.spec.shape.host != HostResources::Whole
    }

    /// Turns memory per core into memory per rank or per GPU. It stays as it is while the job's cores are open.
    fn in_terms_of_shape(&self, value: DefaultValue) -> DefaultValue {
        let DefaultValue::MemMibPerCore(mib) = value else { return value };
        let shape = &self.spec.shape;
        let cores_per_gpu = shape.per_gpu().cores;
        if shape.cores_per_rank > 0 || shape.gpus_per_rank == 0 {
            return DefaultValue::MemMibPerRank(mib.saturating_mul(shape.cores_per_rank.max(1).into()));
        }
        if cores_per_gpu.least == cores_per_gpu.most {
            return DefaultValue::MemMibPerGpu(mib.saturating_mul(cores_per_gpu.most));
        }
        value
    }

    fn suits(&self, source: RuleSource, value: &DefaultValue) -> bool {
        match value {
            DefaultValue::GpuTypes(_) => {
                // The site's one default type could contradict a partition's choice of nodes.
                let mut partitions =
                    self.spec.partitions().iter().filter_map(|name| self.state.meta.partitions.get(name));
                let has_chosen_nodes = partitions.any(|partition| !partition.constraint.is_empty());
                self.spec.shape.gpus_per_rank > 0 && !(source == RuleSource::Site && has_chosen_nodes)
            }
            DefaultValue::CoresPerGpu(_) | DefaultValue::MemMibPerGpu(_) => self.takes_share_of_node(),
            DefaultValue::MemMibPerCore(_) => {
                self.spec.shape.host != HostResources::Whole && self.in_terms_of_shape(value.clone()) != *value
            }
            _ => true,
        }
    }

    /// The winning default for the field, and the name of its source.
    fn best_default(&self, rules: &Candidates<'_>, field: Field) -> Option<(DefaultValue, String)> {
        let is_class = field == Field::Class;
        let facts = if is_class { self.facts() } else { self.facts_as_requested() };
        let offers = rules.0.iter().filter_map(|(source, rule)| {
            let value = rule.defaults.iter().rfind(|value| value.field() == field && self.suits(*source, value))?;
            let matches = if is_class { facts.always_matches(rule) } else { facts.matches(rule) };
            matches.then_some((*source, &**rule, value))
        });
        let (source, rule, value) = offers.max_by_key(|(source, rule, _)| self.precedence(*source, rule))?;
        Some((value.clone(), source.describe(rule)))
    }

    fn precedence<'r>(&self, source: RuleSource, rule: &'r Rule) -> Precedence<'r> {
        let below = self.state.tenant_chain(self.tenant);
        let depth = below.skip_while(|(_, tenant)| !rule.when_names(Attribute::Tenant).contains(&tenant.name)).count();
        let names_partition = !rule.when_names(Attribute::Partition).is_empty();
        (rule.when.len(), names_partition, depth, matches!(source, RuleSource::Named(_)), Reverse(&rule.name))
    }

    /// What all matching rules allow of the quantity, and the name of the one with the lowest maximum.
    fn required(&self, rules: &Candidates<'_>, quantity: Quantity) -> (Bounds, String) {
        let facts = self.facts();
        let mut allowed = Bounds::ANY;
        let mut strictest = String::new();
        for (source, rule) in &rules.0 {
            for entry in &rule.require {
                let Criterion::Within(of, bounds) = entry else { continue };
                if *of != quantity || !facts.matches(rule) {
                    continue;
                }
                if bounds.most < allowed.most {
                    strictest = source.describe(rule);
                }
                allowed = allowed.intersection(*bounds);
            }
        }
        (allowed, strictest)
    }

    /// Without named rules nothing is recorded, so that a waiting job stays small.
    fn record_default(&mut self, value: DefaultValue, source: String) {
        if !self.state.rules.is_empty() {
            self.defaults.push(GivenDefault { value, source });
        }
    }

    /// Makes the field the user's own.
    pub(crate) fn forget_default(&mut self, field: Field) {
        self.defaults.retain(|given| given.value.field() != field);
    }

    /// Empties the field, so that it gets a default.
    pub(crate) fn clear(&mut self, field: Field) {
        self.forget_default(field);
        match field {
            Field::Partition => self.spec.set_partitions(Vec::new()),
            Field::Class => self.spec.set_class(""),
            Field::GpuType => self.gpu_types.clear(),
            Field::TimeLimit => self.spec.limit_ms = 0,
            Field::Cores => self.spec.shape.cores_per_rank = 0,
            Field::Mem => self.spec.shape.mem_mib_per_rank = 0,
        }
    }

    /// The value of the job's class, if it may use it. A class without a list of tenants is open to the jobs to which
    /// a rule gives it, or of which one requires it.
    pub(crate) fn class_value(&self) -> Result<i32, Rejection> {
        let name = self.spec.class();
        tenant::priority_of(self.state, name, self.tenant).or_else(|refusal| {
            let facts = self.facts();
            let mut rules = self.state.rules.iter().map(|(_, rule)| rule);
            let is_granted = rules.any(|rule| rule.grants_class(name) && facts.always_matches(rule));
            match self.state.priorities.get(&name.to_owned()) {
                Some(class) if class.tenants.is_empty() && is_granted => Ok(class.value),
                _ => Err(refusal),
            }
        })
    }

    /// The requirements that the job does not meet, the most basic first.
    pub fn breaches(&self) -> Vec<Breach> {
        let facts = self.facts();
        let mut breaches = Vec::new();
        for (source, rule) in &self.candidates(&[]).0 {
            if rule.require.is_empty() || !facts.matches(rule) {
                continue;
            }
            for entry in rule.require.iter().filter(|entry| !facts.meets(entry)) {
                breaches.push(Breach {
                    source: *source,
                    rule: rule.clone().into_owned(),
                    required: entry.clone(),
                    actual: facts.value_of(entry),
                });
            }
        }
        breaches.sort_by_key(|breach| (!matches!(breach.required, Criterion::Given(_)), breach.required.clone()));
        breaches
    }

    /// Refuses the job for its first breach.
    pub fn check(&self) -> Result<(), Rejection> {
        self.breaches().first().map_or(Ok(()), |breach| Err(breach.refusal(&self.spec)))
    }

    /// What the job records of the rules.
    pub fn applied_rules(&self) -> AppliedRules {
        self.facts().applied_rules()
    }
}

impl Rule {
    /// The names that `when` lists for the attribute; empty if it has no such entry.
    pub fn when_names(&self, attribute: Attribute) -> &[String] {
        names_in(&self.when, attribute)
    }

    pub(super) fn grants_class(&self, class: &str) -> bool {
        let is_default = |value: &DefaultValue| matches!(value, DefaultValue::Class(name) if name == class);
        self.defaults.iter().any(is_default) || names_in(&self.require, Attribute::Class).iter().any(|it| it == class)
    }
}

pub(super) fn names_in(condition: &Condition, attribute: Attribute) -> &[String] {
    let names = condition.iter().find_map(|entry| match entry {
        Criterion::OneOf(of, names) if *of == attribute => Some(names.as_slice()),
        _ => None,
    });
    names.unwrap_or_default()
}
