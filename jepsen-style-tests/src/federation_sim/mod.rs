//! The federation tier of the simulation: several clusters that lend each other jobs, in one thread and in virtual time.
//!
//! The state machine, planner, lease tracker, desired sets, tracking of time bounds and choice of partners are the real code.
//! A Raft group is one state with a changing leader; the other tiers have replicas, agents and shims. Any message may
//! be replayed at any time, as in `federation_model.py`, which explores the same rules exhaustively.

mod audit;
mod cluster;
mod faults;
mod node;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::sim::random::Rng;
use crate::sim::world::Failure;
use world::World;

/// A run's main fault, in addition to partitions, late messages, leader changes and users who change their minds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Story {
    Cuts,
    /// Random clusters are repeatedly restored from backups.
    Restores,
    /// A home's backup lacks a partner that joined later.
    LateJoin,
    /// A cluster is gone for ever, and others are restored.
    Death,
    /// An operator writes off a cluster that is still alive.
    WrongWord,
    /// No faults: all clusters but the last are full, and lend to that one.
    Herd,
}

#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub seed: u64,
    pub story: Story,
    pub clusters: usize,
}

impl Setup {
    pub fn from_seed(seed: u64) -> Self {
        use Story::*;
        let story =
            Rng::new(seed, 1).pick(&[Cuts, Cuts, Restores, Restores, Restores, LateJoin, Death, WrongWord, Herd]);
        Self::telling(story, seed)
    }

    pub fn telling(story: Story, seed: u64) -> Self {
        Self { seed, story, clusters: if story == Story::Herd { 11 } else { 3 } }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub failure: Option<Failure>,
    /// Coverage counters, by event.
    pub counts: BTreeMap<&'static str, u64>,
    pub simulated_ms: u64,
}

/// The events that a hundred seeds must cover.
pub const REQUIRED: &[&str] = &[
    "a guest started",
    "a result came home",
    "a job came back",
    "an offer was declined",
    "an offer came late",
    "a loan was taken up after a restore",
    "a loan ended by its time bound",
    "a guest lapsed",
    "a cluster was written off",
    "two attempts ran at once after a wrong word",
];

/// `loud`: prints each command that is about loans, and each process.
pub fn run(setup: Setup, loud: bool) -> Report {
    let mut world = World::new(setup, loud);
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| world.run())) {
        world.audit.failure = Some(crate::sim::failure_of(&*panic, world.now_ms));
    }
    Report { failure: world.audit.failure, counts: world.audit.counts, simulated_ms: world.now_ms }
}
