//! The room that a preempting task has under its shared caps. Victims in the same account free some of it.

use std::collections::{BTreeMap, BTreeSet};

use super::caps::{Asks, CapAccount, Held, Limits, QuotaHit};
use crate::id::{TaskKey, Token};
use crate::state::State;

/// The usage of the task's shared accounts once draining leases have closed and other tasks have used their claims.
#[derive(Clone, Debug)]
pub struct Headroom<'a> {
    state: &'a State,
    used: Vec<(Limits, Held)>,
}

impl<'a> Headroom<'a> {
    /// `planned` is what accounts get in addition to the state; `leaving` are leases that end for other tasks.
    pub fn new(
        state: &'a State,
        task: TaskKey,
        planned: &BTreeMap<CapAccount, Held>,
        leaving: impl IntoIterator<Item = Token>,
    ) -> Self {
        let accounts = state.jobs.get(&task.job).map(|job| state.accounts_of(job.value.cap_key())).unwrap_or_default();
        let shared = accounts.into_iter().filter(|account| account.is_shared());
        let used = shared.map(|account| (state.limits_of(account), state.held_in(account))).collect();
        let mut headroom = Self { state, used };
        if !headroom.is_bounded() {
            return headroom;
        }
        let draining = state.leases.iter().filter(|(_, lease)| state.is_draining(&lease.value));
        let gone: BTreeSet<Token> = draining.map(|(token, _)| *token).chain(leaving).collect();
        gone.into_iter().for_each(|token| headroom.free(token));
        for (limits, used) in &mut headroom.used {
            used.add(&state.claimed_in(limits.account, Some(task)));
            if let Some(more) = planned.get(&limits.account) {
                used.add(more);
            }
        }
        headroom
    }

    pub fn is_bounded(&self) -> bool {
        !self.used.is_empty()
    }

    pub fn accounts(&self) -> Vec<CapAccount> {
        self.used.iter().map(|(limits, _)| limits.account).collect()
    }

    fn free(&mut self, token: Token) {
        let state = self.state;
        let Some(lease) = state.leases.get(&token) else { return };
        let Some(job) = state.jobs.get(&lease.value.task.job) else { return };
        for (limits, used) in &mut self.used {
            if state.counts_in(job.value.cap_key(), limits.account) {
                used.take_job(&lease.value.amounts);
            }
        }
    }

    /// The limit that `asks` would exceed once the leases in `leaving` are gone too.
    pub fn hit(&self, asks: &impl Asks, leaving: &[Token]) -> Option<QuotaHit> {
        if self.is_bounded() && !leaving.is_empty() {
            let mut after = self.clone();
            leaving.iter().for_each(|token| after.free(*token));
            return after.hit(asks, &[]);
        }
        self.used.iter().find_map(|(limits, used)| limits.hit(used, asks))
    }
}
