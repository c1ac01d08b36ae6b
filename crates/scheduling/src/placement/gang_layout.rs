//! Lays out jobs that leave the number of nodes open (`--gpus 16`), once per cycle. The result is an ordinary shape.
//! `statemachine::jobs::gang_layout` has the rules.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use statemachine::State;
use statemachine::settings::Settings;
use statemachine::spec::{JobSpec, Shape};

use super::node_groups::Fleet;
use crate::explain::reason::{Reason, Requirements, Shortfall};

/// Maximum number of open shapes whose layouts are kept; at the limit all are dropped.
const MAX_CACHED_SHAPES: usize = 16_384;

/// How open shapes are split, by shape and by how often the GPUs may be doubled. This depends on the nodes and on
/// two limits. The layout of a job in a reservation depends on that too, and is not cached.
#[derive(Clone, Debug, Default)]
pub(crate) struct LayoutCache {
    /// `Fleet::facts`, parts per lease and ranks per lease when this was computed.
    of: (u64, u32, u32),
    known: BTreeMap<Shape, BTreeMap<u8, Arc<[Shape]>>>,
}

impl LayoutCache {
    pub fn begin(&mut self, facts: u64, settings: &Settings) {
        let of = (facts, settings.parts_per_lease, settings.ranks_per_lease);
        if self.of != of || self.known.len() >= MAX_CACHED_SHAPES {
            (self.of, self.known) = (of, BTreeMap::new());
        }
    }

    /// `State::layouts`, cached.
    pub fn layouts(&mut self, state: &State, fleet: &mut Fleet, spec: &JobSpec) -> Arc<[Shape]> {
        if !spec.reservation().is_empty() {
            return state.layouts(spec).into();
        }
        if let Some(known) = self.known.get(&spec.shape).and_then(|known| known.get(&spec.doublings())) {
            return known.clone();
        }
        let layouts: Arc<[Shape]> = compute_layouts(state, fleet, spec).into();
        self.known.entry(spec.shape.clone()).or_default().insert(spec.doublings(), layouts.clone());
        layouts
    }
}

/// Examines one node of each group, unless reservations or domains matter.
fn compute_layouts(state: &State, fleet: &mut Fleet, spec: &JobSpec) -> Vec<Shape> {
    if needs_per_node_scan(spec) {
        return state.layouts(spec);
    }
    let chosen = fleet.chosen_by(&spec.shape);
    let groups = fleet.alike(chosen.as_ref());
    let kinds = groups.iter().filter_map(|alike| {
        let node = state.nodes.get(&alike.nodes.first()?)?;
        Some((&node.value, u32::try_from(alike.nodes.len()).unwrap_or(u32::MAX)))
    });
    state.layouts_over_kinds(spec, kinds)
}

fn needs_per_node_scan(spec: &JobSpec) -> bool {
    !spec.reservation().is_empty() || spec.shape.topology.is_some_and(|topology| topology.required)
}

/// Owns the split shapes for as long as a cycle lasts: a list that only grows.
#[derive(Default)]
pub(crate) struct ShapeArena(OnceCell<Box<(Arc<[Shape]>, ShapeArena)>>);

/// The inputs of a layout: the job's reservation, its open shape, and how often the GPUs may be doubled.
type LayoutKey<'a> = (&'a str, &'a Shape, u8);

pub(crate) struct CycleLayouts<'a> {
    known: BTreeMap<LayoutKey<'a>, &'a [Shape]>,
    /// Reasons of the jobs that can't be split.
    reasons: BTreeMap<LayoutKey<'a>, Arc<Reason>>,
    /// The end of the list, where the next layout goes.
    arena: &'a ShapeArena,
}

impl<'a> CycleLayouts<'a> {
    pub(crate) fn on(mut arena: &'a ShapeArena) -> Self {
        // An earlier cycle may have used the arena.
        while let Some(entry) = arena.0.get() {
            arena = &entry.1;
        }
        Self { known: BTreeMap::new(), reasons: BTreeMap::new(), arena }
    }

    /// The shapes that are tried for a job, the largest first: its own, or each layout of an open one. Adds the cost to
    /// `steps`, the same whether or not the layout was cached.
    pub(crate) fn sizes_of(
        &mut self,
        (state, layout_cache, fleet): (&State, &mut LayoutCache, &mut Fleet),
        spec: &'a JobSpec,
        steps: &mut u64,
    ) -> &'a [Shape] {
        if !spec.shape.is_open() {
            return std::slice::from_ref(&spec.shape);
        }
        let key = layout_key(spec);
        if let Some(sizes) = self.known.get(&key).copied() {
            return sizes;
        }
        *steps += if needs_per_node_scan(spec) { state.nodes.len() as u64 } else { fleet.scan_cost(&spec.shape) };
        let sizes = self.store(layout_cache.layouts(state, fleet, spec));
        self.known.insert(key, sizes);
        sizes
    }

    /// Keeps shapes until the cycle ends.
    pub(crate) fn store(&mut self, shapes: Arc<[Shape]>) -> &'a [Shape] {
        let (shapes, next) = &**self.arena.0.get_or_init(|| Box::new((shapes, ShapeArena::default())));
        self.arena = next;
        shapes
    }

    /// Rewrites the reason for a split shape in terms of the job's original request.
    pub(crate) fn reason_as_requested(&mut self, state: &State, spec: &'a JobSpec, reason: Arc<Reason>) -> Arc<Reason> {
        if !has_no_layout(spec, &reason) {
            return reason;
        }
        let known = self.reasons.entry(layout_key(spec));
        known.or_insert_with(|| Arc::new(with_nearest_layouts(state, spec, &reason))).clone()
    }
}

fn layout_key(spec: &JobSpec) -> LayoutKey<'_> {
    (spec.reservation(), &spec.shape, spec.doublings())
}

/// The shape is open, and no node has as many GPUs as each part would need.
fn has_no_layout(spec: &JobSpec, reason: &Reason) -> bool {
    spec.shape.is_open() && matches!(reason, Reason::Never { lack: Shortfall::Gpus(_), .. })
}

/// For a shape that can't be split, adds the nearest GPU counts that can. Other reasons are unchanged.
pub(crate) fn with_nearest_layouts(state: &State, spec: &JobSpec, reason: &Reason) -> Reason {
    match reason {
        Reason::Never { needs, .. } if has_no_layout(spec, reason) => Reason::Never {
            needs: Requirements { machines: 0, ..needs.clone() },
            lack: Shortfall::Cut(state.nearest_layouts(spec)),
        },
        _ => reason.clone(),
    }
}

/// Drops the list in a loop: nested drops of thousands of entries would overflow the stack.
impl Drop for ShapeArena {
    fn drop(&mut self) {
        let mut next = self.0.take();
        while let Some(mut kept) = next {
            next = kept.1.0.take();
        }
    }
}
