//! Shows the planner an entry before it is proposed, so that a job can be placed in the very entry that submits it or that
//! frees its room. That saves one of the three writes to the log before a job runs.
//!
//! Nothing rests on a preview: the plan is an ordinary command, which comes later in the log and which apply checks.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use statemachine::command::PartReport;
use statemachine::storage::codec;
use statemachine::{Command, State};
use tokio::sync::oneshot;

/// The longest time for which an entry waits for a plan.
const PLAN_TIMEOUT: Duration = Duration::from_millis(2);
/// Most commands and bytes of an entry that is shown: the leader applies it twice.
const MAX_COMMANDS: usize = 16;
const MAX_BYTES: usize = 16 << 10;

/// An entry that waits until another command comes, until this is dropped, or for `PLAN_TIMEOUT`.
pub struct Preview {
    entry: Vec<u8>,
    _holds: oneshot::Sender<()>,
}

impl Preview {
    /// What the entry will make of the state, but for the timers that fall due meanwhile.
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

/// The one reader that waits for a preview. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Reader(Arc<Mutex<Option<oneshot::Sender<Preview>>>>);

impl Reader {
    /// The reader waits for as long as it keeps the result.
    pub fn wait(&self) -> oneshot::Receiver<Preview> {
        let (reader, next) = oneshot::channel();
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(reader);
        next
    }

    /// Shows an entry of so many commands and bytes, if a reader waits. Returns when the entry is to wait no longer.
    pub async fn show(&self, (commands, bytes): (usize, usize), entry: impl FnOnce() -> Vec<u8>) {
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
