//! What a gang would count against caps, before its nodes are chosen.

use std::collections::BTreeSet;

use statemachine::nodes::fit;
use statemachine::record::{Amounts, Node};
use statemachine::rules::caps::{Asks, Held, QuotaHit, Resource};
use statemachine::spec::Shape;
use statemachine::{GpuTypeId, State};

/// A gang's total demand, with GPUs of one type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Demand {
    pub gpu_type: GpuTypeId,
    /// With the GPUs that it blocks.
    pub gpu_milli: u32,
    pub cores: u32,
    pub mem_mib: u64,
}

impl Asks for Demand {
    fn amount_of(&self, resource: Resource) -> u64 {
        match resource {
            Resource::Gpus => self.gpu_milli.into(),
            Resource::GpusOf(gpu_type) if gpu_type == self.gpu_type => self.gpu_milli.into(),
            Resource::GpusOf(_) => 0,
            Resource::Cores => self.cores.into(),
            Resource::MemMib => self.mem_mib,
            Resource::Jobs => 1,
        }
    }
}

impl Demand {
    /// The least that the gang takes on any nodes.
    pub fn of_shape(shape: &Shape) -> Self {
        Self {
            gpu_type: GpuTypeId::UNKNOWN,
            gpu_milli: shape.gpu_milli(),
            cores: shape.ranks() * u32::from(shape.cores_per_rank),
            mem_mib: u64::from(shape.ranks()).saturating_mul(shape.mem_mib_per_rank),
        }
    }

    pub fn with_type(self, gpu_type: GpuTypeId) -> Self {
        Self { gpu_type, ..self }
    }

    /// What the gang takes on nodes like this one, with GPUs of this type or with none.
    pub fn with_gpus_on(state: &State, node: &Node, shape: &Shape, gpu_type: Option<GpuTypeId>) -> Self {
        let nodes = u32::from(shape.nodes.max(1));
        let (cores, mem_mib) = fit::request_on(node, shape);
        let held_milli = gpu_type.map_or(0, |of| shape.gpu_milli_on(node, of));
        let blocked_milli = state.blocked_milli(node, held_milli / nodes, cores, mem_mib);
        Self {
            gpu_type: gpu_type.or(node.gpus.first().map(|gpu| gpu.gpu_type)).unwrap_or(GpuTypeId::UNKNOWN),
            gpu_milli: held_milli.saturating_add(blocked_milli.saturating_mul(nodes)),
            cores: cores.saturating_mul(nodes),
            mem_mib: mem_mib.saturating_mul(nodes.into()),
        }
    }

    /// What the gang takes on nodes like this one, for each GPU type that it could use there.
    pub fn on_node(state: &State, node: &Node, shape: &Shape) -> Vec<Self> {
        if shape.gpus() == 0 {
            return vec![Self::with_gpus_on(state, node, shape, None)];
        }
        let has_enough = |of: &GpuTypeId| fit::present_gpus(node, &[*of]).count_ones() >= shape.gpus_per_node();
        let types = fit::acceptable_types(node, shape).into_iter().filter(has_enough);
        types.map(|of| Self::with_gpus_on(state, node, shape, Some(of))).collect()
    }

    /// The distinct demands on the nodes that the gang may use. Empty if it may mix types, whose sum is open.
    pub fn on_all_nodes(state: &State, shape: &Shape) -> Vec<Self> {
        if shape.mix_types {
            return Vec::new();
        }
        let mut seen = BTreeSet::new();
        let nodes = state.nodes.iter().map(|(_, node)| &node.value).filter(|node| shape.allows(node));
        nodes.flat_map(|node| Self::on_node(state, node, shape)).filter(|demand| seen.insert(*demand)).collect()
    }

    /// The least demand of the gang that agrees with a limit that it has hit.
    pub fn at_hit(shape: &Shape, hit: &QuotaHit) -> Self {
        let least = Self::of_shape(shape);
        let asks = u32::try_from(hit.asks).unwrap_or(u32::MAX);
        let only_type = if let [only] = *shape.gpu_types { only } else { GpuTypeId::UNKNOWN };
        match hit.what {
            Resource::Gpus => Self { gpu_type: only_type, gpu_milli: asks, ..least },
            Resource::GpusOf(gpu_type) => Self { gpu_type, gpu_milli: asks, ..least },
            Resource::Cores => Self { cores: asks, ..least.with_type(only_type) },
            Resource::MemMib => Self { mem_mib: hit.asks, ..least.with_type(only_type) },
            Resource::Jobs => least.with_type(only_type),
        }
    }

    pub fn to_held(self) -> Held {
        let mut amounts = Amounts { cores: self.cores, mem_mib: self.mem_mib, ..Amounts::default() };
        if self.gpu_milli > 0 {
            amounts.gpu_milli.insert(self.gpu_type, self.gpu_milli);
        }
        Held::of_job(amounts)
    }
}

/// The types among which the planner chooses for the gang, of those in `capacity`.
pub(crate) fn accepted_types<'a>(shape: &'a Shape, capacity: &'a Amounts) -> impl Iterator<Item = GpuTypeId> + 'a {
    let takes_any = shape.gpu_types.is_empty() && !shape.mix_types && shape.gpus() > 0;
    let of_cluster = capacity.gpu_milli.keys().filter(move |gpu_type| takes_any && shape.accepts(**gpu_type));
    shape.gpu_types.iter().chain(of_cluster).copied()
}
