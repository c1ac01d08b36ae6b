//! What the planner keeps from one plan to the next: bandwidth tables, choices of GPUs, groups of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use statemachine::spec::Shape;
use statemachine::{ClassId, GpuTypeId, NodeId, State};

use crate::explain::reason::UnavailableNodes;
use crate::placement::allocations::AllocationIndex;
use crate::placement::gang_layout::LayoutCache;
use crate::placement::node_groups::Fleet;
use crate::topology::bandwidth::BandwidthCache;
use crate::topology::gpu_selection::{GpuRequest, GpuSelection, Shortage};
use crate::topology::gpu_selection_cache::GpuSelectionCache;
use crate::topology::links::Mask;

/// Maximum number of shapes in each map below. A full map is cleared.
const MAX_CACHED_SHAPES: usize = 16_384;

/// Derived entirely from the state: an empty cache gives the same plan, only slower.
#[derive(Clone, Debug, Default)]
pub struct Cache {
    pub(crate) choices: GpuSelectionCache,
    pub(crate) fleet: Fleet,
    pub(crate) able: FeasibleShapes,
    pub(crate) layout_cache: LayoutCache,
    pub(crate) unplaceable: UnplaceableShapes,
    pub(crate) held: Arc<AllocationIndex>,
}

impl Cache {
    /// An empty cache that shares these bandwidth tables.
    pub fn with(tables: &BandwidthCache) -> Self {
        Self { choices: GpuSelectionCache::with(tables.clone()), ..Self::default() }
    }

    /// The best set of a node's usable GPUs, cached.
    pub fn choose(
        &mut self,
        state: &State,
        class: ClassId,
        usable: Mask,
        want: GpuRequest,
    ) -> &Result<GpuSelection, Shortage> {
        self.choices.choose(state, class, usable, want)
    }

    /// Warms the cache without planning, so that a new leader's first plan examines only what has changed since.
    pub fn follow(&mut self, state: &State) {
        self.begin(state, &BTreeSet::new());
    }

    /// Brings the cache up to this state before a plan. `silent_nodes` are the silent nodes.
    pub(crate) fn begin(&mut self, state: &State, silent_nodes: &BTreeSet<NodeId>) {
        if !self.choices.revalidate(state) || self.unplaceable.since.len() >= MAX_CACHED_SHAPES {
            self.unplaceable = UnplaceableShapes::default();
        }
        self.fleet.begin(state, silent_nodes);
        self.able.begin(self.fleet.facts());
        self.layout_cache.begin(self.fleet.facts(), &state.meta.settings);
        Arc::make_mut(&mut self.held).begin(state);
    }
}

/// Shapes that the nodes in service could run if idle. Maps a shape and its GPU types to the number of suitable nodes
/// that are unavailable. Independent of the running jobs.
#[derive(Clone, Debug, Default)]
pub(crate) struct FeasibleShapes {
    /// `Fleet::facts` when this was computed.
    facts: u64,
    away: BTreeMap<Shape, BTreeMap<Vec<GpuTypeId>, UnavailableNodes>>,
}

impl FeasibleShapes {
    fn begin(&mut self, facts: u64) {
        if self.facts != facts || self.away.len() >= MAX_CACHED_SHAPES {
            (self.facts, self.away) = (facts, BTreeMap::new());
        }
    }

    /// Idle nodes could run the shape, with GPUs of some type.
    pub fn is_known(&self, shape: &Shape) -> bool {
        self.away.contains_key(shape)
    }

    pub fn away(&self, shape: &Shape, types: &[GpuTypeId]) -> Option<UnavailableNodes> {
        self.away.get(shape)?.get(types).copied()
    }

    pub fn note(&mut self, shape: &Shape, types: &[GpuTypeId], away: UnavailableNodes) {
        self.away.entry(shape.clone()).or_default().insert(types.to_vec(), away);
    }
}

/// Shapes for which too few nodes had room, with `Fleet::moves` at that time.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnplaceableShapes {
    since: BTreeMap<Shape, u64>,
}

impl UnplaceableShapes {
    pub fn since(&self, shape: &Shape) -> Option<u64> {
        self.since.get(shape).copied()
    }

    pub fn note(&mut self, shape: &Shape, moves: u64) {
        match self.since.get_mut(shape) {
            Some(since) => *since = moves,
            None => _ = self.since.insert(shape.clone(), moves),
        }
    }
}
