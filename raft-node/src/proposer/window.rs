//! Limits the entries in flight. An entry has a high fixed cost, so it collects more commands while others are in
//! flight.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Maximum number of entries in flight. It takes this many full entries to saturate a slow link or disk.
const MAX_IN_FLIGHT: usize = 8;
/// Maximum number of partial entries sent without delay. Several let storing overlap with applying and responding.
const MAX_PARTIAL_ENTRIES: usize = 4;
/// With at least this many commands in flight, the next entry waits until it has as many commands as are in flight.
/// Callers then form two groups: one is stored while the other gets its responses. With fewer, waiting only adds
/// latency.
const BATCHING_THRESHOLD: usize = 16;
/// Maximum time that an entry waits for more commands.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(5);

#[derive(Default)]
struct InFlight {
    entries: usize,
    commands: usize,
}

/// Counts the entries and commands in flight. Clones share the counts; only one task may add entries.
#[derive(Clone, Default)]
pub(super) struct Window(watch::Sender<InFlight>);

/// An entry's slot in the window, released on drop.
pub(super) struct WindowSlot {
    window: Window,
    commands: usize,
}

impl Window {
    pub async fn enter(&self) -> WindowSlot {
        self.until(|in_flight| in_flight.entries < MAX_IN_FLIGHT).await;
        self.0.send_modify(|in_flight| in_flight.entries += 1);
        WindowSlot { window: self.clone(), commands: 0 }
    }

    /// Number of occupied slots.
    pub fn taken(&self) -> usize {
        self.0.borrow().entries
    }

    /// Waits until the newest entry should be sent, given its number of `commands` and that it got its slot at `since`.
    pub async fn gather(&self, commands: usize, since: Instant) {
        let has_enough = |others: usize| others < BATCHING_THRESHOLD || commands >= others;
        let is_worth_it =
            self.until(|in_flight| in_flight.entries <= MAX_PARTIAL_ENTRIES && has_enough(in_flight.commands));
        let _ = timeout_at(since + MAX_BATCH_DELAY, is_worth_it).await;
    }

    async fn until(&self, condition: impl FnMut(&InFlight) -> bool) {
        // This cannot fail, since `self` holds the sender.
        let _ = self.0.subscribe().wait_for(condition).await;
    }
}

impl WindowSlot {
    /// Records the number of commands in this slot's entry.
    pub fn with_commands(mut self, commands: usize) -> Self {
        self.commands += commands;
        self.window.0.send_modify(|in_flight| in_flight.commands += commands);
        self
    }
}

impl Drop for WindowSlot {
    fn drop(&mut self) {
        self.window.0.send_modify(|in_flight| {
            in_flight.entries -= 1;
            in_flight.commands -= self.commands;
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
    async fn a_small_batch_waits_while_too_many_small_batches_are_in_flight() {
        let (window, mut slots) = (Window::default(), Vec::new());
        while slots.len() < MAX_PARTIAL_ENTRIES {
            let slot = window.enter().await;
            assert!(!waits(gather(&window, 1)));
            slots.push(slot.with_commands(1));
        }
        let (_further, mut gathers) = (window.enter().await, pin!(gather(&window, BATCHING_THRESHOLD)));
        assert!(waits(gathers.as_mut()));
        slots.pop();
        assert!(!waits(gathers));
        assert_eq!(window.taken(), MAX_PARTIAL_ENTRIES);
    }

    #[tokio::test(start_paused = true)]
    async fn under_load_an_entry_waits_for_a_full_batch() {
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
    async fn uncommitted_entries_block_proposals_only_at_the_in_flight_limit() {
        let (window, mut slots) = (Window::default(), Vec::new());
        while slots.len() < MAX_IN_FLIGHT {
            let slot = window.enter().await;
            window.gather(1, Instant::now()).await;
            slots.push(slot.with_commands(BATCHING_THRESHOLD));
            assert_eq!(window.taken(), slots.len());
        }
        let mut enters = pin!(window.enter());
        assert!(waits(enters.as_mut()));
        slots.pop();
        assert!(!waits(enters));
    }
}
