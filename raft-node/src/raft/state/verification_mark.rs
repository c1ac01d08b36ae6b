//! Keeps the state as of the last mark. All replicas apply a mark at the same entry, so their states there can be
//! compared, which the API does.

use std::sync::Arc;
use std::time::Duration;

use statemachine::{Command, Entry, RequestId, State};
use tokio::sync::watch;

/// How long a marked state is kept. Meanwhile every later change costs memory.
const MARK_TTL: Duration = Duration::from_secs(60);

/// The state at a mark.
pub struct MarkedState {
    /// The request that set the mark, which identifies it.
    pub request: RequestId,
    pub state: State,
}

/// Holds the state at the latest mark. Clones share it.
#[derive(Clone, Default)]
pub struct Mark(watch::Sender<Option<Arc<MarkedState>>>);

impl Mark {
    /// The request of the entry's last mark, if it holds one.
    pub fn set_by(entry: &Entry) -> Option<RequestId> {
        entry.cmds.iter().filter(|cmd| matches!(cmd.body, Command::Mark)).filter_map(|cmd| cmd.request).next_back()
    }

    /// Keeps the state after the entry of this request's mark.
    pub fn keep(&self, request: RequestId, state: &State) {
        self.0.send_replace(Some(Arc::new(MarkedState { request, state: state.clone() })));
    }

    /// The state at the mark of this request, once it is applied here; `None` if that does not happen in time, or the
    /// state is dropped already.
    pub async fn wait_for_state(&self, request: RequestId, within: Duration) -> Option<Arc<MarkedState>> {
        let mut kept = self.0.subscribe();
        let wanted = |kept: &Option<Arc<MarkedState>>| kept.as_ref().is_some_and(|kept| kept.request == request);
        let found = tokio::time::timeout(within, kept.wait_for(wanted)).await.ok()?.ok()?;
        found.clone()
    }

    /// Drops each marked state after `MARK_TTL`. Runs until the replica stops.
    pub async fn let_go(self) {
        let mut kept = self.0.subscribe();
        while kept.wait_for(Option::is_some).await.is_ok() {
            let old = kept.borrow_and_update().as_ref().map(|kept| kept.request);
            tokio::time::sleep(MARK_TTL).await;
            let is_old = |kept: &Option<Arc<MarkedState>>| kept.as_ref().map(|kept| kept.request) == old;
            let mut gone = None;
            self.0.send_if_modified(|kept| {
                let over = is_old(kept);
                if over {
                    gone = kept.take();
                }
                over
            });
            // Dropping a large state takes a while, so it happens on a thread for blocking work.
            drop(tokio::task::spawn_blocking(move || drop(gone)));
        }
    }
}
