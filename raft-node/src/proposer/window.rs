//! Counts the entries under way. An entry costs the replicas as much as many commands do, so behind others it waits to be filled.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Most entries under way at once: full ones need so many to keep a slow link or disk busy.
const IN_FLIGHT: usize = 8;
/// So many go out however small they are: some are stored while others are applied and answered.
const PROMPT: usize = 4;
/// The longest wait of a further one.
const GATHERS: Duration = Duration::from_millis(5);

/// Clones share the count.
#[derive(Clone)]
pub(super) struct Window(Arc<Semaphore>);

/// An entry's place, until it is dropped.
pub(super) type Place = OwnedSemaphorePermit;

impl Window {
    pub fn new() -> Self {
        Self(Arc::new(Semaphore::new(IN_FLIGHT)))
    }

    pub async fn enter(&self) -> Place {
        self.0.clone().acquire_owned().await.expect("it is never closed")
    }

    /// Places that are taken; while an entry gathers, all.
    pub fn taken(&self) -> usize {
        IN_FLIGHT - self.0.available_permits()
    }

    /// Returns when the newest entry, which has its place and is not full, is to wait for further commands no longer.
    pub async fn gather(&self) {
        if self.taken() > PROMPT {
            let _ = tokio::time::timeout(GATHERS, self.0.acquire_many((IN_FLIGHT - PROMPT) as u32)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_further_entry_waits_until_one_returns() {
        let (window, mut places) = (Window::new(), Vec::new());
        while places.len() < PROMPT {
            places.push(window.enter().await);
            assert!(window.gather().now_or_never().is_some());
        }
        let (_further, mut gathers) = (window.enter().await, pin!(window.gather()));
        assert!(gathers.as_mut().now_or_never().is_none());
        places.pop();
        assert!(gathers.now_or_never().is_some());
        assert_eq!(window.taken(), PROMPT);
    }

    #[tokio::test]
    async fn entries_that_do_not_return_hold_up_others_only_for_a_while() {
        let (window, mut places) = (Window::new(), Vec::new());
        while places.len() < IN_FLIGHT {
            places.push(window.enter().await);
            window.gather().await;
            assert_eq!(window.taken(), places.len());
        }
        assert!(window.enter().now_or_never().is_none());
    }
}
