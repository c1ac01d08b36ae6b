//! Keys, sessions and locks have limits for the whole cluster. The leader of a secure cluster gives one user at most half
//! of each, so that a runaway script leaves room for the others. A user's are counted only once half is in use.

use super::user_keys::{MAX_KEYS, MAX_TOTAL_BYTES, size};
use crate::command::txn::{KeyOp, Txn};
use crate::command::{Code, Rejection};
use crate::state::State;

/// `own` counts the user's part of `used`.
fn check_half(user: &str, what: &str, limit: u64, used: u64, own: impl FnOnce() -> u64) -> Result<(), Rejection> {
    let half = limit / 2;
    if used < half || own() < half {
        return Ok(());
    }
    Err(Rejection::new(Code::Limit, format!("{user} has {half} {what}, which is the limit for one user")))
}

impl State {
    /// A transaction that adds neither a key nor bytes always passes.
    pub fn check_share_of_keys(&self, user: &str, txn: &Txn) -> Result<(), Rejection> {
        let grows = |op: &KeyOp| {
            let KeyOp::Put { key, value: Some(value), .. } = op else { return false };
            self.user_keys.get(key).is_none_or(|present| present.value.value.len() < value.len())
        };
        if !txn.then.iter().chain(&txn.otherwise).any(grows) {
            return Ok(());
        }
        let own = || self.user_keys.iter().filter(|(_, record)| record.value.owner.as_deref() == Some(user));
        check_half(user, "keys", MAX_KEYS as u64, self.user_keys.len() as u64, || own().count() as u64)?;
        let own_bytes = || own().map(|(key, record)| size(key, &record.value.value)).sum();
        check_half(user, "bytes in keys", MAX_TOTAL_BYTES, self.index.user_bytes, own_bytes)
    }

    pub fn check_share_of_sessions(&self, user: &str) -> Result<(), Rejection> {
        let own = || self.sessions.iter().filter(|(_, session)| session.owner == user).count() as u64;
        check_half(user, "sessions", self.meta.settings.sessions.into(), self.sessions.len() as u64, own)
    }

    pub fn check_share_of_locks(&self, user: &str) -> Result<(), Rejection> {
        let sessions = self.sessions.iter().filter(|(_, session)| session.owner == user);
        let own = || sessions.map(|(_, session)| session.locks.len() as u64).sum();
        check_half(user, "locks", self.meta.settings.locks.into(), self.locks.len() as u64, own)
    }
}
