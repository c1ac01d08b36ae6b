//! Scales services: feeds the replicas' [`Demand`] to the pure [`Controller`], and proposes its decisions.

mod controller;
mod demand;
mod gaps;
mod scaler;
#[cfg(test)]
mod tests;

use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use scheduling::Limits;
use statemachine::{Cmd, Command, Outcome};

use super::LeaderContext;
use super::timer::ACTOR;
pub use controller::{Controller, Inputs};
pub use demand::{Demand, DemandReport, REPORT_INTERVAL};

const INTERVAL: Duration = Duration::from_millis(500);
/// Slow rounds stretch the interval, to use about a tenth of a core.
const PAUSE_FACTOR: u32 = 10;
const MAX_INTERVAL: Duration = Duration::from_secs(5);

impl LeaderContext {
    pub fn demand(&self) -> MutexGuard<'_, Demand> {
        crate::mutex::locked(&self.demand)
    }

    pub fn report_demand(&self, replica: u64, report: DemandReport) {
        self.demand().record(replica, report, self.now_ms());
    }
}

pub(super) async fn run(context: Arc<LeaderContext>) {
    let (mut previous, mut pause) = (None::<Controller>, INTERVAL);
    loop {
        tokio::time::sleep(pause).await;
        if context.replica.with_state(|state| state.services.is_empty()) {
            // Replicas stop reporting now, and must not count as dead when the next service appears.
            (previous, *context.demand()) = Default::default();
            continue;
        }
        let (shared, mut controller, began) = (context.clone(), previous.take().unwrap_or_default(), Instant::now());
        let round = tokio::task::spawn_blocking(move || (decide(&shared, &mut controller), Some(controller)));
        let commands;
        (commands, previous) = round.await.unwrap_or_default();
        pause = (began.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, MAX_INTERVAL);
        futures::future::join_all(commands.into_iter().map(|command| propose(&context, command))).await;
    }
}

fn decide(context: &LeaderContext, controller: &mut Controller) -> Vec<Command> {
    let (state, now_ms) = (context.replica.state_now(Some(&context.leadership)), context.now_ms());
    let replicas = context.replica.members().into_iter().map(|member| member.id);
    context.demand().expect(replicas, now_ms);
    let demand = context.demand().clone();
    let (silent, unusable) = (context.silent_nodes(&state), context.unusable(&state));
    let limits = Limits { carryover: context.planner_carryover().unwrap_or_default(), ..Limits::for_leader() };
    controller
        .decide(&state, &Inputs { now_ms, demand: &demand, silent: &silent, unusable: &unusable, limits: &limits })
}

/// A decision that fails is made again in the next round.
async fn propose(context: &LeaderContext, command: Command) {
    let cmd = Cmd { request: None, actor: ACTOR.to_owned(), body: command.clone() };
    match (context.replica.propose_in(cmd, context.leadership.term).await, command) {
        (Ok((Outcome::Done(_), _)), Command::ScaleService { name, actions, .. }) => {
            tracing::info!(service = name, ?actions, "scaled a service");
        }
        (Ok((outcome, _)), _) => tracing::debug!(?outcome, "a scaling decision was rejected"),
        (Err(error), _) => tracing::debug!(%error, "a scaling decision was not committed"),
    }
}
