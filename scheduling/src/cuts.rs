//! Cuts the shapes of jobs that leave the number of machines open (`--gpus 16`), each once a cycle. From then on a cut
//! shape is like any other. `statemachine::cut` has the rules.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use statemachine::State;
use statemachine::settings::Settings;
use statemachine::spec::{JobSpec, Shape};

use crate::fleet::Fleet;
use crate::reason::{Lack, Needs, Reason};

/// Most open shapes whose cuts are kept; at the limit all are dropped.
const SHAPES: usize = 16_384;

/// How open shapes are cut, by shape and by how often the GPUs may be doubled. This depends on the machines and on two
/// limits. The cut of a job in a reservation depends on that too, and is not cached.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cutting {
    /// `Fleet::facts`, parts per lease and ranks per lease when this was computed.
    of: (u64, u32, u32),
    known: BTreeMap<Shape, BTreeMap<u8, Arc<[Shape]>>>,
}

impl Cutting {
    pub fn begin(&mut self, facts: u64, settings: &Settings) {
        let of = (facts, settings.parts_per_lease, settings.ranks_per_lease);
        if self.of != of || self.known.len() >= SHAPES {
            (self.of, self.known) = (of, BTreeMap::new());
        }
    }

    /// `State::cuts`, cached.
    pub fn cuts(&mut self, state: &State, fleet: &mut Fleet, spec: &JobSpec) -> Arc<[Shape]> {
        if !spec.reservation().is_empty() {
            return state.cuts(spec).into();
        }
        if let Some(known) = self.known.get(&spec.shape).and_then(|known| known.get(&spec.doublings())) {
            return known.clone();
        }
        let cuts: Arc<[Shape]> = cuts_of(state, fleet, spec).into();
        self.known.entry(spec.shape.clone()).or_default().insert(spec.doublings(), cuts.clone());
        cuts
    }
}

/// One machine of each group is asked, unless their domains matter.
fn cuts_of(state: &State, fleet: &mut Fleet, spec: &JobSpec) -> Vec<Shape> {
    if is_cut_by_machine(spec) {
        return state.cuts(spec);
    }
    let chosen = fleet.chosen_by(&spec.shape);
    let groups = fleet.alike(chosen.as_ref());
    let kinds = groups.iter().filter_map(|alike| {
        let node = state.nodes.get(&alike.nodes.first()?)?;
        Some((&node.value, u32::try_from(alike.nodes.len()).unwrap_or(u32::MAX)))
    });
    state.cuts_over_kinds(spec, kinds)
}

fn is_cut_by_machine(spec: &JobSpec) -> bool {
    !spec.reservation().is_empty() || spec.shape.topology.is_some_and(|topology| topology.required)
}

/// Owns the cut shapes for as long as a cycle lasts: a list that only grows.
#[derive(Default)]
pub(crate) struct Shelf(OnceCell<Box<(Arc<[Shape]>, Shelf)>>);

/// What decides the cut: the job's reservation, its open shape, and how often the GPUs may be doubled.
type Said<'a> = (&'a str, &'a Shape, u8);

pub(crate) struct Cuts<'a> {
    known: BTreeMap<Said<'a>, &'a [Shape]>,
    /// Reasons of the jobs that can't be cut.
    reasons: BTreeMap<Said<'a>, Arc<Reason>>,
    /// The end of the list, where the next cut goes.
    shelf: &'a Shelf,
}

impl<'a> Cuts<'a> {
    pub(crate) fn on(shelf: &'a Shelf) -> Self {
        Self { known: BTreeMap::new(), reasons: BTreeMap::new(), shelf }
    }

    /// The shapes that are tried for a job, the largest first: its own, or each cut of an open one. Adds the cost to
    /// `steps`, the same whether or not the cut was cached.
    pub(crate) fn sizes_of(
        &mut self,
        (state, cutting, fleet): (&State, &mut Cutting, &mut Fleet),
        spec: &'a JobSpec,
        steps: &mut u64,
    ) -> &'a [Shape] {
        if !spec.shape.is_open() {
            return std::slice::from_ref(&spec.shape);
        }
        let key = said(spec);
        if let Some(sizes) = self.known.get(&key).copied() {
            return sizes;
        }
        *steps += if is_cut_by_machine(spec) { state.nodes.len() as u64 } else { fleet.looks(&spec.shape) };
        let sizes = self.store(cutting.cuts(state, fleet, spec));
        self.known.insert(key, sizes);
        sizes
    }

    /// Keeps shapes until the cycle ends.
    pub(crate) fn store(&mut self, shapes: Arc<[Shape]>) -> &'a [Shape] {
        let (shapes, next) = &**self.shelf.0.get_or_init(|| Box::new((shapes, Shelf::default())));
        self.shelf = next;
        shapes
    }

    /// Rewrites the reason for a cut shape in terms of what the job asked for.
    pub(crate) fn told(&mut self, state: &State, spec: &'a JobSpec, reason: Arc<Reason>) -> Arc<Reason> {
        if !is_uncut(spec, &reason) {
            return reason;
        }
        let known = self.reasons.entry(said(spec));
        known.or_insert_with(|| Arc::new(uncut(state, spec, &reason))).clone()
    }
}

fn said(spec: &JobSpec) -> Said<'_> {
    (spec.reservation(), &spec.shape, spec.doublings())
}

/// The shape is open, and no machine has as many GPUs as each part would need.
fn is_uncut(spec: &JobSpec, reason: &Reason) -> bool {
    spec.shape.is_open() && matches!(reason, Reason::Never { lack: Lack::Gpus(_), .. })
}

/// The same reason; for a shape that can't be cut it names the GPU counts that could be.
pub(crate) fn uncut(state: &State, spec: &JobSpec, reason: &Reason) -> Reason {
    match reason {
        Reason::Never { needs, .. } if is_uncut(spec, reason) => {
            Reason::Never { needs: Needs { machines: 0, ..needs.clone() }, lack: Lack::Cut(state.nearest_cuts(spec)) }
        }
        _ => reason.clone(),
    }
}

/// Drops the list in a loop: nested drops of thousands of entries would overflow the stack.
impl Drop for Shelf {
    fn drop(&mut self) {
        let mut next = self.0.take();
        while let Some(mut kept) = next {
            next = kept.1.0.take();
        }
    }
}
