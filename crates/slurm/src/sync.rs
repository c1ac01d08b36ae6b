//! Locking that ignores poisoning.

use std::sync::{LockResult, PoisonError};

pub fn unpoisoned<T>(result: LockResult<T>) -> T {
    result.unwrap_or_else(PoisonError::into_inner)
}
