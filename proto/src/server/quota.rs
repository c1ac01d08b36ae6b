//! A limit that applies to each caller separately.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Idle callers are pruned once there are this many, or twice as many as after the last pruning.
const MIN_PRUNE_LEN: usize = 64;

/// A semaphore per caller. Clones share them.
#[derive(Clone)]
pub struct Quota {
    limit: usize,
    callers: Arc<Mutex<Callers>>,
}

#[derive(Default)]
struct Callers {
    semaphores: BTreeMap<String, Weak<Semaphore>>,
    prune_at: usize,
}

impl Quota {
    pub fn new(limit: usize) -> Self {
        Self { limit, callers: Arc::default() }
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    pub fn of(&self, caller: &str) -> Arc<Semaphore> {
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(semaphore) = callers.semaphores.get(caller).and_then(Weak::upgrade) {
            return semaphore;
        }
        if callers.semaphores.len() >= callers.prune_at {
            callers.semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
            callers.prune_at = MIN_PRUNE_LEN.max(2 * callers.semaphores.len());
        }
        let semaphore = Arc::new(Semaphore::new(self.limit));
        callers.semaphores.insert(caller.to_owned(), Arc::downgrade(&semaphore));
        semaphore
    }

    /// `None` if it would exceed the caller's limit.
    pub fn try_acquire(&self, caller: &str, amount: usize) -> Option<OwnedSemaphorePermit> {
        self.of(caller).try_acquire_many_owned(amount.try_into().ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_the_quota_table_keeps_callers_that_hold_permits() {
        let quota = Quota::new(3);
        let held = quota.try_acquire("alice", 2).unwrap();
        assert!((0..1_000).all(|caller| quota.try_acquire(&caller.to_string(), 3).is_some()));
        assert!(quota.callers.lock().unwrap().semaphores.len() <= MIN_PRUNE_LEN);
        assert!(quota.try_acquire("alice", 2).is_none());
        drop(held);
        assert!(quota.try_acquire("alice", 3).is_some());
    }
}
