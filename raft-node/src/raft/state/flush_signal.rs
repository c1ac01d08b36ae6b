//! Signals the image writer's thread to flush or stop.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Instant;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FlushCommand {
    #[default]
    Run,
    /// Enough has changed to flush before the interval ends.
    CutNow,
    /// Flush once more, then exit.
    Finish,
    /// End at once, as a killed process would.
    Abort,
}

#[derive(Default)]
pub struct FlushSignal {
    order: Mutex<FlushCommand>,
    changed: Condvar,
}

impl FlushSignal {
    /// Whether the replica is stopping.
    pub fn is_stopping(&self) -> bool {
        matches!(self.order(), FlushCommand::Finish | FlushCommand::Abort)
    }

    /// Requests an early flush. Called by apply once enough has changed.
    pub fn cut_now(&self) {
        self.send(FlushCommand::CutNow, |now| now == FlushCommand::Run);
    }

    pub(crate) fn send(&self, order: FlushCommand, instead_of: impl Fn(FlushCommand) -> bool) {
        let mut now = self.order.lock().unwrap_or_else(PoisonError::into_inner);
        if instead_of(*now) {
            *now = order;
            self.changed.notify_all();
        }
    }

    pub(super) fn order(&self) -> FlushCommand {
        *self.order.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a command or until `deadline`. Consumes a pending [`FlushCommand::CutNow`].
    pub(super) fn wait(&self, deadline: Instant) -> FlushCommand {
        let mut now = self.order.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if *now != FlushCommand::Run || left.is_zero() {
                let taken = *now;
                if taken == FlushCommand::CutNow {
                    *now = FlushCommand::Run;
                }
                return taken;
            }
            now = self.changed.wait_timeout(now, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}
