//! Decides whether a condition holds for a job.
//!
//! A job may leave a choice: among GPU types, partitions, sizes or nodes. Then `when` needs one possibility to hold, and
//! `unless` and `require` need all, so that leaving something open evades no rule.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use super::entries::{FIELDS, Value, item_of};
use crate::id::TenantId;
use crate::nodes::fit::{DEFAULT_MEM_MIB, NodeCapacity};
use crate::nodes::gpu_memory::split_size;
use crate::record::*;
use crate::spec::{HostResources, Shape};
use crate::state::State;

pub(super) const LABEL_PREFIX: &str = "label.";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobKind {
    Batch,
    Interactive,
    Service,
    Guest,
}

impl JobKind {
    pub(super) const ALL: [Self; 4] = [Self::Batch, Self::Interactive, Self::Service, Self::Guest];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Batch => "batch",
            Self::Interactive => "interactive",
            Self::Service => "service",
            Self::Guest => "guest",
        }
    }

    /// For a job that a user submits directly.
    pub fn of_body(body: &Body) -> Self {
        if body.is_interactive() { Self::Interactive } else { Self::Batch }
    }

    pub fn of_job(job: &Job, body: Option<&Body>) -> Self {
        if job.origin().is_some() {
            return Self::Guest;
        }
        if job.service().is_some() {
            return Self::Service;
        }
        body.map_or(Self::Batch, Self::of_body)
    }
}

/// What conditions read of a job.
pub(super) struct Facts<'a> {
    pub state: &'a State,
    pub user: &'a str,
    pub tenant: TenantId,
    pub kind: JobKind,
    pub tasks: u64,
    pub spec: &'a JobSpec,
    pub gpu_types: &'a [String],
    pub defaults: &'a [GivenDefault],
    /// Whether a job that takes whole nodes is judged by what those have, and not by what it requests.
    pub counts_whole_nodes: bool,
    /// Computed on first use, since it may read all nodes.
    pub sizes: OnceCell<Vec<Size>>,
}

/// One way in which a job may run, summed over its nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Size {
    nodes: u64,
    pub ranks: u64,
    pub gpus: Bounds,
    cores: Bounds,
    mem_mib: Bounds,
}

/// How an entry relates to a job's possibilities.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Holds {
    Always,
    Sometimes,
    Never,
    /// It is about GPUs, and the job has none.
    Irrelevant,
}

impl Holds {
    fn of_each(outcomes: impl Iterator<Item = Self>) -> Self {
        outcomes.reduce(|one, other| if one == other { one } else { Self::Sometimes }).unwrap_or(Self::Irrelevant)
    }

    fn when(is_true: bool) -> Self {
        if is_true { Self::Always } else { Self::Never }
    }
}

impl Facts<'_> {
    pub fn matches(&self, rule: &Rule) -> bool {
        let may_hold = |entry: &Criterion| matches!(self.test(entry), Holds::Always | Holds::Sometimes);
        if !rule.when.iter().all(may_hold) {
            return false;
        }
        rule.unless.is_empty() || rule.unless.iter().any(|entry| self.test(entry) != Holds::Always)
    }

    /// Whether the rule matches the job however it will run. Only such a rule gives it a class, which may be a privilege.
    pub fn always_matches(&self, rule: &Rule) -> bool {
        self.matches(rule) && rule.when.iter().all(|entry| self.test(entry) == Holds::Always)
    }

    pub fn meets(&self, required: &Criterion) -> bool {
        matches!(self.test(required), Holds::Always | Holds::Irrelevant)
    }

    fn test(&self, entry: &Criterion) -> Holds {
        match entry {
            Criterion::OneOf(attribute, names) => self.test_names(*attribute, names),
            Criterion::Within(quantity, bounds) => match self.range_of(*quantity) {
                None => Holds::Irrelevant,
                Some(range) if bounds.contains(range) => Holds::Always,
                Some(range) if bounds.overlaps(range) => Holds::Sometimes,
                Some(_) => Holds::Never,
            },
            Criterion::Given(keys) => Holds::when(self.first_missing(keys).is_none()),
        }
    }

    fn test_names(&self, attribute: Attribute, names: &[String]) -> Holds {
        let is_listed = |own: &str| names.iter().any(|name| name == own);
        match attribute {
            Attribute::User => Holds::when(is_listed(self.user)),
            Attribute::Tenant => Holds::when(self.state.tenant_chain(self.tenant).any(|(_, it)| is_listed(&it.name))),
            Attribute::Partition if self.spec.partitions().is_empty() => Holds::Never,
            Attribute::Partition => Holds::of_each(self.spec.partitions().iter().map(|it| Holds::when(is_listed(it)))),
            Attribute::Class => Holds::when(is_listed(self.spec.class())),
            Attribute::GpuType if self.spec.shape.gpus() == 0 => Holds::Irrelevant,
            Attribute::GpuType if self.gpu_types.is_empty() => Holds::Sometimes,
            Attribute::GpuType => Holds::of_each(self.gpu_types.iter().map(|own| test_gpu_type(own, names))),
            Attribute::Kind => Holds::when(is_listed(self.kind.name())),
        }
    }

    /// The first of these keys for which the user has stated nothing.
    pub fn first_missing<'k>(&self, keys: &'k [String]) -> Option<&'k String> {
        keys.iter().find(|key| match key.strip_prefix(LABEL_PREFIX) {
            Some(label) => self.spec.labels.get(label).is_none_or(String::is_empty),
            None => item_of(&FIELDS, key).is_none_or(|field| !self.is_stated(field)),
        })
    }

    fn is_stated(&self, field: Field) -> bool {
        // A job without GPUs cannot name a type.
        if field == Field::GpuType && self.spec.shape.gpus() == 0 {
            return true;
        }
        self.has(field) && self.defaults.iter().all(|given| given.value.field() != field)
    }

    /// Whether the field has a value, from the user or from a default.
    pub fn has(&self, field: Field) -> bool {
        match field {
            Field::Partition => !self.spec.partitions().is_empty(),
            Field::Class => !self.spec.class().is_empty(),
            Field::GpuType => !self.gpu_types.is_empty(),
            Field::TimeLimit => self.spec.limit_ms > 0,
            Field::Cores => self.spec.shape.cores_per_rank > 0,
            Field::Mem => self.spec.shape.mem_mib_per_rank > 0,
        }
    }

    /// The values that the quantity may take; `None` for an amount per GPU of a job without GPUs.
    pub fn range_of(&self, quantity: Quantity) -> Option<Bounds> {
        let over_sizes = |of: &dyn Fn(&Size) -> Option<Bounds>| self.sizes().iter().filter_map(of).reduce(Bounds::hull);
        match quantity {
            Quantity::Tasks => Some(Bounds::exactly(self.tasks)),
            Quantity::TimeLimit => Some(self.time_range()),
            Quantity::Nodes => over_sizes(&|size| Some(Bounds::exactly(size.nodes))),
            Quantity::Gpus => over_sizes(&|size| Some(size.gpus)),
            Quantity::Cores => over_sizes(&|size| Some(size.cores)),
            Quantity::Mem => over_sizes(&|size| Some(size.mem_mib)),
            Quantity::CoresPerGpu => over_sizes(&|size| per_gpu(size.cores, size.gpus.most)),
            Quantity::MemPerGpu => over_sizes(&|size| per_gpu(size.mem_mib, size.gpus.most)),
            Quantity::GpuTime => {
                let time = self.time_range();
                let gpus = self.range_of(Quantity::Gpus)?;
                Some(Bounds { least: time.times(gpus.least).least, most: time.times(gpus.most).most })
            }
        }
    }

    /// A job can work through a long grace period, so that counts towards a maximum.
    fn time_range(&self) -> Bounds {
        match self.spec.limit_ms {
            0 => Bounds::exactly(u64::MAX),
            limit_ms => Bounds { least: limit_ms, most: self.spec.counted_ms(self.state.meta.level) },
        }
    }

    /// What the job has of the entry's key, for a refusal.
    pub fn value_of(&self, entry: &Criterion) -> Value {
        let one = |name: &str| Value::Names(if name.is_empty() { Vec::new() } else { vec![name.to_owned()] });
        match entry {
            Criterion::Within(quantity, _) => Value::Number(self.range_of(*quantity).unwrap_or_default()),
            Criterion::OneOf(Attribute::User, _) => one(self.user),
            Criterion::OneOf(Attribute::Tenant, _) => one(self.state.name_of_tenant(self.tenant)),
            Criterion::OneOf(Attribute::Partition, _) => Value::Names(self.spec.partitions().to_vec()),
            Criterion::OneOf(Attribute::Class, _) => one(self.spec.class()),
            Criterion::OneOf(Attribute::GpuType, _) => Value::Names(self.gpu_types.to_vec()),
            Criterion::OneOf(Attribute::Kind, _) => one(self.kind.name()),
            Criterion::Given(keys) => one(self.first_missing(keys).map_or("", String::as_str)),
        }
    }

    pub fn sizes(&self) -> &[Size] {
        self.sizes.get_or_init(|| {
            let shape = &self.spec.shape;
            let takes_whole_nodes = self.counts_whole_nodes && shape.host == HostResources::Whole;
            if !shape.is_open() && !takes_whole_nodes {
                return vec![Size::as_requested(shape)];
            }
            let mut spec = self.spec.clone();
            self.state.look_up_gpu_types(&mut spec.shape, self.gpu_types);
            spec.shape.nodes = self.state.nodes_for_good(&spec);
            let layouts = if spec.shape.is_open() { self.state.layouts(&spec) } else { vec![spec.shape] };
            let mut sizes = BTreeSet::new();
            if takes_whole_nodes {
                sizes.extend(layouts.iter().flat_map(|layout| self.sizes_on_whole_nodes(layout)));
            }
            if sizes.is_empty() {
                sizes.extend(layouts.iter().map(Size::as_requested));
            }
            sizes.into_iter().collect()
        })
    }

    fn sizes_on_whole_nodes<'s>(&'s self, shape: &'s Shape) -> impl Iterator<Item = Size> + 's {
        let nodes = self.state.nodes.iter().map(|(_, node)| &node.value).filter(|node| shape.allows(node));
        let usable = nodes.filter(|node| {
            crate::nodes::fit::present_gpus(node, &shape.gpu_types).count_ones() >= shape.gpus_per_node()
        });
        usable.map(|node| Size::on_whole_nodes(shape, NodeCapacity::from_node(node)))
    }
}

/// A name without a size stands for all sizes of its type, in a rule as in a job.
fn test_gpu_type(own: &str, names: &[String]) -> Holds {
    let is_size_of = |sized: &str, base: &str| split_size(sized).is_some_and(|(of, _)| of == base);
    if names.iter().any(|name| name == own || is_size_of(own, name)) {
        return Holds::Always;
    }
    if names.iter().any(|name| is_size_of(name, own)) { Holds::Sometimes } else { Holds::Never }
}

fn per_gpu(total: Bounds, gpus: u64) -> Option<Bounds> {
    let least = total.least.checked_div(gpus)?;
    let most = if total.most == u64::MAX { u64::MAX } else { total.most.div_ceil(gpus) };
    Some(Bounds { least, most })
}

impl Size {
    /// A share of a GPU counts as one.
    fn as_requested(shape: &Shape) -> Self {
        let ranks = u64::from(shape.ranks());
        let gpus = u64::from(shape.gpus());
        let total = |per_rank: u64, per_gpu: Bounds, without_gpus: u64| match (per_rank, gpus) {
            (0, 0) => Bounds::exactly(without_gpus).times(ranks),
            (0, _) => per_gpu.times(gpus),
            _ => Bounds::exactly(per_rank).times(ranks),
        };
        Self {
            nodes: shape.nodes.max(1).into(),
            ranks,
            gpus: Bounds::exactly(gpus),
            cores: total(shape.cores_per_rank.into(), shape.per_gpu().cores, 1),
            mem_mib: total(shape.mem_mib_per_rank, shape.per_gpu().mem_mib, DEFAULT_MEM_MIB),
        }
    }

    fn on_whole_nodes(shape: &Shape, node: NodeCapacity) -> Self {
        let requested = Self::as_requested(shape);
        let on_all = |each: u64| Bounds::exactly(each).times(requested.nodes);
        Self {
            gpus: requested.gpus.hull(on_all(node.gpus.into())),
            cores: on_all(node.cores.into()),
            mem_mib: if shape.mem_mib_per_rank == 0 { on_all(node.mem_mib) } else { requested.mem_mib },
            ..requested
        }
    }
}
