//! Limits how many tests run replicas at once. Unoptimised replicas are CPU-bound, and Raft's timeouts are those of the
//! product: with more groups than cores they miss their heartbeats, and no leader lasts.

use std::sync::{Condvar, Mutex};

static TAKEN: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

struct Slot;

impl Slot {
    fn acquire() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let taken = TAKEN.lock().expect("not poisoned");
        *RELEASED.wait_while(taken, |taken| *taken >= cores).expect("not poisoned") += 1;
        Self
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        *TAKEN.lock().expect("not poisoned") -= 1;
        RELEASED.notify_one();
    }
}

/// Blocks until this test may start replicas. It keeps the slot until its thread ends. Does nothing in a spawned task.
pub fn acquire() {
    thread_local!(static SLOT: Slot = Slot::acquire());
    if tokio::task::try_id().is_none() {
        SLOT.with(|_| ());
    }
}
