//! Locking that ignores poisoning.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) fn locked<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
