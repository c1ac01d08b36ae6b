//! The core tier of the simulation: a whole cluster in one thread and in virtual time, driven by a seed. Replicas apply with the real
//! state machine under a Raft oracle; planner, lease tracker, agents, shims and client retries are the real pure code. What is simulated is
//! what surrounds them: network, clocks, disks, kernels, and which process runs where.

pub mod audit;
pub mod campaign;
mod completeness;
pub mod coverage;
pub mod event;
pub mod faults;
pub mod features;
pub mod model;
#[cfg(feature = "planted")]
pub mod planted_bugs;
pub mod random;
pub mod setup;
pub mod shrink;
pub mod trace;
pub mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use coverage::Coverage;
use faults::schedule::{self, Timed};
use setup::Setup;
use trace::Trace;
use world::{Failure, World};

/// The result of one run.
#[derive(Clone, Debug)]
pub struct Report {
    pub setup: Setup,
    pub hash: u64,
    pub failure: Option<Failure>,
    pub sometimes: Coverage,
    /// Faults that took effect, by kind.
    pub took: BTreeMap<&'static str, u64>,
    pub events: u64,
    pub simulated_ms: u64,
    /// The numbers of ranks started, entries applied and leader terms.
    pub started: u64,
    pub entries: u64,
    pub leaderships: u64,
    /// The last events.
    pub tail: String,
}

/// Runs one seed under its own faults, or under the given ones.
pub fn run(setup: &Setup, faults: &[Timed], loud: bool) -> Report {
    watch(World::new(setup.clone(), faults, Trace::new(loud)))
}

/// Runs one seed until one of these invariants is violated. Another violation is reported only if none of them is.
#[cfg(feature = "planted")]
pub fn run_for(setup: &Setup, faults: &[Timed], looked_for: &'static [&'static str]) -> Report {
    let mut world = World::new(setup.clone(), faults, Trace::new(false));
    world.looked_for = looked_for;
    watch(world)
}

fn watch(mut world: World) -> Report {
    let ended = catch_unwind(AssertUnwindSafe(|| world.run()));
    if let Err(panic) = ended {
        world.failure = Some(failure_of(&*panic, world.now / 1_000));
    }
    Report {
        setup: world.setup.clone(),
        hash: world.trace.hash(),
        failure: world.failure.clone().or(world.passed_over.take()),
        sometimes: world.sometimes.clone(),
        took: world.took.clone(),
        events: world.events,
        simulated_ms: world.now / 1_000,
        started: world.audit.started,
        entries: world.audit.log.applied,
        leaderships: world.audit.leaderships,
        tail: world.trace.tail(),
    }
}

/// The state machine's own checks end a run by a panic that names the invariant.
pub(crate) fn failure_of(panic: &(dyn std::any::Any + Send), at_ms: u64) -> Failure {
    let text = panic.downcast_ref::<String>().cloned();
    let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default();
    match text.split_once(" is broken: ") {
        Some((invariant, detail)) => Failure { invariant: invariant.to_owned(), detail: detail.to_owned(), at_ms },
        None => Failure { invariant: "no_panic".to_owned(), detail: text, at_ms },
    }
}

/// The faults of a seed: its swarm, or of these kinds alone.
pub fn faults_of(setup: &Setup, only: &[String]) -> Vec<Timed> {
    schedule::draw(setup, only)
}
