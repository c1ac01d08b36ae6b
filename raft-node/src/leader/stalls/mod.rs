//! Flags and ends attempts that have gone silent.

mod correlation;
mod detector;
#[cfg(test)]
mod tests;

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use statemachine::command::StallChange;
use statemachine::text::span;
use statemachine::{Cmd, Command, Outcome, State, Token};

use super::notices::NoticeKind;
use super::{LeaderContext, timer};
pub use detector::StallDetector;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl LeaderContext {
    pub(crate) fn stalls(&self) -> MutexGuard<'_, StallDetector> {
        crate::mutex::locked(&self.stalls)
    }
}

pub(super) async fn run(context: Arc<LeaderContext>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let mut state = context.replica.state();
        state.meta.move_on(context.leadership.clock_ms(), context.replica.wall_ms(&context.leadership));
        let due = context.stalls().due(&state, context.now_ms());
        futures::future::join_all(due.into_iter().map(|(token, change)| propose(&context, &state, token, change)))
            .await;
    }
}

/// A change that fails is due again at the next check.
async fn propose(context: &LeaderContext, state: &State, token: Token, change: StallChange) {
    let Some(lease) = state.leases.get(&token).map(|lease| &lease.value) else { return };
    let cmd = Cmd { request: None, actor: timer::ACTOR.to_owned(), body: Command::Stall { token, change } };
    let Ok((Outcome::Done(_), _)) = context.replica.propose_in(cmd, context.leadership.term).await else { return };
    let (silent_ms, action) = match change {
        StallChange::Flag { silent_ms } => (silent_ms, "is still running"),
        StallChange::End { silent_ms } | StallChange::EndInOutage { silent_ms } => (silent_ms, "is being stopped"),
        StallChange::Clear => return,
    };
    let detail = format!("no progress for {}; attempt {} {action}", span(silent_ms), lease.attempt);
    tracing::info!(job = %lease.task.job, "stalled: {detail}");
    context.notify(lease.task.job, NoticeKind::Stalled, &detail);
}
