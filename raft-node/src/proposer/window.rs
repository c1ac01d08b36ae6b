//! Limits the entries in flight. An entry costs as much as many commands, so while others are in flight it waits to be
//! filled.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Most entries under way at once: full ones need so many to keep a slow link or disk busy.
const MAX_IN_FLIGHT: usize = 8;
/// So many go out without being full: some are stored while others are applied and answered.
const MAX_PARTIAL_ENTRIES: usize = 4;
/// Behind so many commands or more, an entry waits until it has as many as are under way. Many callers then fall into two halves, of
/// which one is stored while the other is answered. A few callers would only wait for the disk longer.
const BATCHING_THRESHOLD: usize = 16;
/// The longest wait of an entry for further commands.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(5);

#[derive(Default)]
struct InFlight {
    entries: usize,
    commands: usize,
}

/// Clones share the count. One task makes the entries.
#[derive(Clone, Default)]
pub(super) struct Window(watch::Sender<InFlight>);

/// An entry's place, until it is dropped.
pub(super) struct WindowSlot {
    window: Window,
    commands: usize,
}

impl Window {
    pub async fn enter(&self) -> WindowSlot {
        self.until(|under_way| under_way.entries < MAX_IN_FLIGHT).await;
        self.0.send_modify(|under_way| under_way.entries += 1);
        WindowSlot { window: self.clone(), commands: 0 }
    }

    /// Places that are taken.
    pub fn taken(&self) -> usize {
        self.0.borrow().entries
    }

    /// Returns when the newest entry, which got its place at `since` and has so many commands, is to wait for further ones no longer.
    pub async fn gather(&self, commands: usize, since: Instant) {
        let has_enough = |others: usize| others < BATCHING_THRESHOLD || commands >= others;
        let is_worth_it =
            self.until(|under_way| under_way.entries <= MAX_PARTIAL_ENTRIES && has_enough(under_way.commands));
        let _ = timeout_at(since + MAX_BATCH_DELAY, is_worth_it).await;
    }

    async fn until(&self, holds: impl FnMut(&InFlight) -> bool) {
        // It fails only without a sender.
        let _ = self.0.subscribe().wait_for(holds).await;
    }
}

impl WindowSlot {
    /// Its entry goes out with so many commands.
    pub fn with_commands(mut self, commands: usize) -> Self {
        self.commands += commands;
        self.window.0.send_modify(|under_way| under_way.commands += commands);
        self
    }
}

impl Drop for WindowSlot {
    fn drop(&mut self) {
        self.window.0.send_modify(|under_way| {
            under_way.entries -= 1;
            under_way.commands -= self.commands;
        });
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    fn waits(future: impl Future) -> bool {
        future.now_or_never().is_none()
    }

    fn gather(window: &Window, commands: usize) -> impl Future {
        window.gather(commands, Instant::now())
    }

    #[tokio::test(start_paused = true)]
    async fn a_further_entry_waits_until_one_returns() {
        let (window, mut places) = (Window::default(), Vec::new());
        while places.len() < MAX_PARTIAL_ENTRIES {
            let place = window.enter().await;
            assert!(!waits(gather(&window, 1)));
            places.push(place.with_commands(1));
        }
        let (_further, mut gathers) = (window.enter().await, pin!(gather(&window, BATCHING_THRESHOLD)));
        assert!(waits(gathers.as_mut()));
        places.pop();
        assert!(!waits(gathers));
        assert_eq!(window.taken(), MAX_PARTIAL_ENTRIES);
    }

    #[tokio::test(start_paused = true)]
    async fn behind_many_commands_an_entry_waits_for_as_many() {
        let window = Window::default();
        let few = window.enter().await.with_commands(BATCHING_THRESHOLD - 1);
        let one = window.enter().await;
        assert!(!waits(gather(&window, 1)));
        let (_one, _next) = (one.with_commands(1), window.enter().await);
        assert!(!waits(gather(&window, BATCHING_THRESHOLD)));
        let mut gathers = pin!(gather(&window, BATCHING_THRESHOLD - 1));
        assert!(waits(gathers.as_mut()));
        drop(few);
        assert!(!waits(gathers));
    }

    #[tokio::test(start_paused = true)]
    async fn entries_that_do_not_return_hold_up_others_only_for_a_while() {
        let (window, mut places) = (Window::default(), Vec::new());
        while places.len() < MAX_IN_FLIGHT {
            let place = window.enter().await;
            window.gather(1, Instant::now()).await;
            places.push(place.with_commands(BATCHING_THRESHOLD));
            assert_eq!(window.taken(), places.len());
        }
        let mut enters = pin!(window.enter());
        assert!(waits(enters.as_mut()));
        places.pop();
        assert!(!waits(enters));
    }
}
