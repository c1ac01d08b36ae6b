//! What the planner keeps from one plan to the next: bandwidth tables, choices of GPUs, groups of machines.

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

/// Maximum number of shapes kept in each map below; at the limit the map is emptied.
const MAX_CACHED_SHAPES: usize = 16_384;

/// Everything here follows from the state: with an empty cache the plan is the same, but slower.
#[derive(Clone, Debug, Default)]
pub struct Cache {
    pub(crate) choices: GpuSelectionCache,
    pub(crate) fleet: Fleet,
    pub(crate) able: FeasibleShapes,
    pub(crate) cutting: LayoutCache,
    pub(crate) seatless: UnplaceableShapes,
    pub(crate) held: Arc<AllocationIndex>,
}

impl Cache {
    /// An empty cache that shares these bandwidth tables.
    pub fn with(tables: &BandwidthCache) -> Self {
        Self { choices: GpuSelectionCache::with(tables.clone()), ..Self::default() }
    }

    /// The best set of a machine's usable GPUs, cached.
    pub fn choose(
        &mut self,
        state: &State,
        class: ClassId,
        usable: Mask,
        want: GpuRequest,
    ) -> &Result<GpuSelection, Shortage> {
        self.choices.choose(state, class, usable, want)
    }

    /// Reads a state without planning. The first plan of a new leader then looks only at what has changed since.
    pub fn follow(&mut self, state: &State) {
        self.begin(state, &BTreeSet::new());
    }

    /// Brings the cache up to this state before a plan. `unheard` are the silent machines.
    pub(crate) fn begin(&mut self, state: &State, unheard: &BTreeSet<NodeId>) {
        if !self.choices.revalidate(state) || self.seatless.since.len() >= MAX_CACHED_SHAPES {
            self.seatless = UnplaceableShapes::default();
        }
        self.fleet.begin(state, unheard);
        self.able.begin(self.fleet.facts());
        self.cutting.begin(self.fleet.facts(), &state.meta.settings);
        Arc::make_mut(&mut self.held).begin(state);
    }
}

/// Shapes that the machines in service could run if they were idle, by shape and GPU types: how many machines that
/// could run them don't. This depends on what machines are, not on what runs there.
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

    /// Idle machines could run the shape, with GPUs of some type.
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

/// Shapes for which too few machines had room, with `Fleet::moves` at that time.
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
