//! One round of scaling for all services, without I/O or clocks. Each leader starts with an empty [`Controller`], which
//! only restarts the idle times and timeouts.

use std::collections::{BTreeMap, BTreeSet};

use scheduling::idle::instances_to_reclaim;
use scheduling::{Cache, Limits};
use statemachine::command::ScaleAction;
use statemachine::record::DrainCause;
use statemachine::{Command, JobId, NodeId, State, Token};

use super::demand::Demand;
use super::gaps::{Gaps, Queued};
use super::scaler::{History, Scaler};

/// Each costs at least one planning cycle.
const MAX_FITS_PER_ROUND: usize = 16;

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
    /// Where the last round stopped in the list of queued instances.
    next_fit: usize,
}

impl Controller {
    /// At most one command per service. The state's clock must have been moved to the present.
    pub fn decide(&mut self, state: &State, inputs: &Inputs<'_>) -> Vec<Command> {
        let mut histories = std::mem::take(&mut self.histories);
        let recalled = Gaps::new(state, inputs, &mut self.cache, &[]).recall();
        let mut scalers = Vec::new();
        for (name, service) in state.services.iter() {
            let history = histories.remove(&(name.clone(), service.created_wall_ms));
            scalers.push(Scaler::new(state, inputs, (name, service), history, &recalled));
        }
        let victims = self.reclaim(state, inputs, &scalers);
        // A recall counts on the idle instances yielding next.
        let idle = state.idle_instances().filter(|_| !recalled.is_empty());
        let leaving = recalled.iter().chain(&victims).copied().chain(idle).collect();
        let fitted = self.fit(state, inputs, &scalers, leaving);
        let mut commands = Vec::new();
        for ((name, service), scaler) in state.services.iter().zip(scalers) {
            let (mut actions, history) = scaler.finish(&victims);
            actions.extend(fitted.iter().filter(|(of, _)| of == name).map(|(_, action)| *action));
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
        instances_to_reclaim(state, &mut self.cache, inputs.limits, inputs.unusable, &candidates, (&skipped, None))
    }

    /// Fits queued instances into gaps. If there are many, they take turns.
    fn fit<'a>(
        &mut self,
        state: &State,
        inputs: &Inputs<'_>,
        scalers: &[Scaler<'a>],
        mut leaving: Vec<Token>,
    ) -> Vec<(&'a str, ScaleAction)> {
        let mut queued: Vec<Queued<'a>> = scalers.iter().flat_map(Scaler::queued).collect();
        if queued.is_empty() {
            return Vec::new();
        }
        if queued.len() > MAX_FITS_PER_ROUND {
            self.next_fit = (self.next_fit + MAX_FITS_PER_ROUND) % queued.len();
            queued.rotate_left(self.next_fit);
            queued.truncate(MAX_FITS_PER_ROUND);
        }
        let instances = state.services.iter().flat_map(|(_, service)| &service.instances);
        let reclaimed = instances.filter(|(_, instance)| instance.drain == Some(DrainCause::Reclaimed));
        leaving.extend(reclaimed.filter_map(|(job, _)| state.lease_of(*job)));
        Gaps::new(state, inputs, &mut self.cache, &leaving).decide(&queued)
    }
}
