//! Shows the planner an entry before it is proposed, so that a job can be placed in the same entry that submits it or
//! frees its resources. That saves one of the three log writes before a job runs.
//!
//! Correctness never depends on a preview: the plan is an ordinary command, validated when it is applied.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use statemachine::command::PartReport;
use statemachine::storage::codec;
use statemachine::{Command, State};
use tokio::sync::oneshot;

/// The longest time for which an entry waits for a plan.
const PLAN_TIMEOUT: Duration = Duration::from_millis(2);
/// Only small entries are previewed, because the leader applies them twice.
const MAX_COMMANDS: usize = 16;
const MAX_BYTES: usize = 16 << 10;

/// An entry that is held back until another command arrives, this value is dropped, or `PLAN_TIMEOUT` passes.
pub struct Preview {
    entry: Vec<u8>,
    _holds: oneshot::Sender<()>,
}

impl Preview {
    /// Predicts the state after the entry, ignoring timers that expire in the meantime.
    pub fn applied_to(&self, mut state: State) -> Option<State> {
        state.apply_logged(codec::read_entry(&self.entry).ok()?).ok()?;
        Some(state)
    }
}

/// Whether a job may start because of this command.
pub(super) fn may_start_a_job(command: &Command) -> bool {
    let frees = |what: &PartReport| matches!(what, PartReport::Released | PartReport::Exited { released: true, .. });
    match command {
        Command::SubmitJob(submit) => !submit.hold,
        Command::Report(report) => report.items.iter().any(|item| frees(&item.what)),
        _ => false,
    }
}

/// The single subscriber to previews. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Reader(Arc<Mutex<Option<oneshot::Sender<Preview>>>>);

impl Reader {
    /// Subscribes to the next preview. Dropping the receiver cancels the subscription.
    pub fn wait(&self) -> oneshot::Receiver<Preview> {
        let (reader, next) = oneshot::channel();
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(reader);
        next
    }

    /// Sends a small enough entry to the subscriber, if any, and waits until it drops the preview or times out.
    pub async fn offer_preview(&self, (commands, bytes): (usize, usize), entry: impl FnOnce() -> Vec<u8>) {
        if commands > MAX_COMMANDS || bytes > MAX_BYTES {
            return;
        }
        let reader = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(reader) = reader.filter(|reader| !reader.is_closed()) else { return };
        let (holds, held) = oneshot::channel();
        if reader.send(Preview { entry: entry(), _holds: holds }).is_ok() {
            let _ = tokio::time::timeout(PLAN_TIMEOUT, held).await;
        }
    }
}
