//! Polling with a deadline.

use std::time::{Duration, Instant};

/// How long anything may take on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(90);
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_INTERVAL: Duration = Duration::from_millis(500);

/// Polls until `probe` returns a value, or returns `None` after `timeout`.
///
/// The interval follows the probe's duration, so that one that starts a process doesn't starve the cluster.
pub fn poll<T>(timeout: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let start = Instant::now();
    loop {
        let before = Instant::now();
        let value = probe();
        if value.is_some() || start.elapsed() >= timeout {
            return value;
        }
        let interval = (before.elapsed() * 20).min(start.elapsed() / 2);
        std::thread::sleep(interval.clamp(MIN_INTERVAL, MAX_INTERVAL));
    }
}

/// Waits until the condition holds, and panics after [`TIMEOUT`].
#[track_caller]
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    assert!(poll(TIMEOUT, || condition().then_some(())).is_some(), "not within {TIMEOUT:?}: {what}");
}
