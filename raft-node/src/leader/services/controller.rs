//! One round of scaling for all services, without I/O or clocks. Each leader starts with an empty [`Controller`], which
//! only restarts the idle times and timeouts.

use std::collections::{BTreeMap, BTreeSet};

use scheduling::idle::instances_to_reclaim;
use scheduling::{Cache, Limits};
use statemachine::{Command, JobId, NodeId, State, Token};

use super::demand::Demand;
use super::scaler::{History, Scaler};

pub struct Inputs<'a> {
    /// The clock of `demand`.
    pub now_ms: u64,
    pub demand: &'a Demand,
    pub silent: &'a BTreeSet<NodeId>,
    /// Silent nodes, and those without a heartbeat in this term.
    pub unusable: &'a BTreeSet<NodeId>,
    pub limits: &'a Limits,
}

#[derive(Default)]
pub struct Controller {
    /// By name and time of creation.
    histories: BTreeMap<(String, i64), History>,
    cache: Cache,
}

impl Controller {
    /// At most one command per service. The state's clock must have been moved to the present.
    pub fn decide(&mut self, state: &State, inputs: &Inputs<'_>) -> Vec<Command> {
        let mut histories = std::mem::take(&mut self.histories);
        let mut scalers = Vec::new();
        for (name, service) in state.services.iter() {
            let history = histories.remove(&(name.clone(), service.created_wall_ms));
            scalers.push(Scaler::new(state, inputs, name, service, history));
        }
        let victims = self.reclaim(state, inputs, &scalers);
        let mut commands = Vec::new();
        for ((name, service), scaler) in state.services.iter().zip(scalers) {
            let (actions, history) = scaler.finish(&victims);
            self.histories.insert((name.clone(), service.created_wall_ms), history);
            if !actions.is_empty() {
                commands.push(Command::ScaleService { name: name.clone(), sequence: service.sequence, actions });
            }
        }
        commands
    }

    /// The idle instances that yield to a waiting job, least recently needed first.
    fn reclaim(&mut self, state: &State, inputs: &Inputs<'_>, scalers: &[Scaler<'_>]) -> Vec<Token> {
        let mut idle: Vec<(u64, Token)> = scalers.iter().flat_map(Scaler::idle).collect();
        idle.sort_unstable();
        let candidates: Vec<Token> = idle.into_iter().map(|(_, token)| token).collect();
        let skipped: Vec<JobId> = scalers.iter().flat_map(Scaler::may_not_reclaim).collect();
        instances_to_reclaim(state, &mut self.cache, inputs.limits, inputs.unusable, &candidates, &skipped)
    }
}
