//! Expires loans with a time bound (`--return-after`), on the leaders of both clusters. Pure: the caller passes the
//! time and does the I/O.
//!
//! This applies the lease inequality of `lease_expiry` between clusters. Each statement from the partner carries a
//! [`LoanChallenge`], which home answers in its next ledger. The partner counts from when it *sent* the challenge, and
//! lets a node start or extend a guest's lease only if that lease ends within the bound. Home counts from *receipt*,
//! answers only after a quorum check that began later, and stops answering once it has proposed to reclaim a loan. A
//! new leader of the partner needs an answer to its own challenge first.

use std::collections::{BTreeMap, BTreeSet};

use planted::{Bug, planted};
use statemachine::federation::Federate;
use statemachine::federation::loans::Ledger;
use statemachine::record::{Lease, Phase, Wish};
use statemachine::{JobId, NodeId, State, TaskKey, Token};

use super::{DRIFT_PERCENT, KILL_MARGIN_MS};

/// How long an unstarted guest waits for home's first response in a term.
const FIRST_RESPONSE_TIMEOUT_MS: u64 = 10_000;
/// Loans or guests in one command.
const MAX_PER_COMMAND: usize = 1_024;

/// A partner leader's request to confirm that its loans are still open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoanChallenge {
    /// Identifies the sender by its cluster's generation and its term.
    pub leader: (Token, u64),
    /// The send time, on that term's monotonic clock.
    pub at_ms: u64,
}

/// Always true, except where a test plants the bug.
pub fn answers_behind_quorum_check() -> bool {
    !planted(Bug::DeposedAnswers)
}

/// Home's side, for one term. Times are ms of the term's own monotonic clock.
#[derive(Clone, Debug, Default)]
pub struct Lender {
    /// Each partner's newest challenge, and when it arrived.
    heard: BTreeMap<[u8; 16], (LoanChallenge, u64)>,
    /// When this term first saw each loan with a bound.
    known: BTreeMap<Token, u64>,
    /// Loans whose end was proposed.
    ending: BTreeSet<Token>,
}

impl Lender {
    pub fn record_challenge(&mut self, partner: [u8; 16], challenge: LoanChallenge, now_ms: u64) {
        self.heard.insert(partner, (challenge, now_ms));
    }

    /// The partner's newest challenge. Must be read before the quorum check.
    pub fn question(&self, partner: [u8; 16]) -> Option<LoanChallenge> {
        self.heard.get(&partner).map(|(challenge, _)| *challenge)
    }

    /// Whether none of the ledger's loans is being reclaimed. It must come from a state at least as new as the last one
    /// passed to [`Self::due`].
    pub fn may_answer(&self, ledger: &Ledger) -> bool {
        ledger.loans.iter().all(|open| !self.ending.contains(&open.loan))
    }

    /// The loans whose bound has passed, until their end is applied.
    pub fn due(&mut self, state: &State, now_ms: u64) -> Vec<Federate> {
        let (known, was_ending) = (std::mem::take(&mut self.known), std::mem::take(&mut self.ending));
        let mut commands = Vec::new();
        for (name, partner) in state.partners.iter() {
            let heard_ms = self.heard.get(&partner.cluster).map_or(0, |(_, at_ms)| *at_ms);
            let mut loans = Vec::new();
            for (_, job, loan) in state.loans_to(partner.cluster) {
                let Some(bound_ms) = job.spec.federation_policy().map(|it| it.return_after_ms).filter(|ms| *ms > 0)
                else {
                    continue;
                };
                let since_ms = known.get(&loan.id).copied().unwrap_or(now_ms);
                self.known.insert(loan.id, since_ms);
                if was_ending.contains(&loan.id) || now_ms > since_ms.max(heard_ms) + bound_ms {
                    self.ending.insert(loan.id);
                    loans.push(loan.id);
                }
            }
            loans.truncate(MAX_PER_COMMAND);
            commands.extend((!loans.is_empty()).then(|| Federate::TakeBack { name: name.clone(), loans }));
        }
        commands
    }
}

/// The partner's side, for one term: tracks which time-bounded guests may run.
#[derive(Clone, Debug, Default)]
pub struct GuestRights {
    /// For each guest, the send time of the newest challenge that home answered.
    confirmed_ms: BTreeMap<JobId, u64>,
    /// When this term first saw each guest.
    known: BTreeMap<JobId, u64>,
    /// Leases, with their nodes, that stay within their bound if extended by a heartbeat received before the last
    /// review.
    cleared: BTreeMap<Token, Vec<NodeId>>,
}

impl GuestRights {
    /// Records that home answered the challenge sent at `challenged_ms` in this term with `ledger`.
    pub fn grant(&mut self, state: &State, home: [u8; 16], ledger: &Ledger, challenged_ms: u64, now_ms: u64) {
        let since_ms = if planted(Bug::RightByAnswer) { now_ms } else { challenged_ms.min(now_ms) };
        let guests = ledger.loans.iter().filter_map(|open| Some(state.guest(home, open.loan)?.1.job));
        for job in guests.filter(|job| state.index.bound.contains(job)) {
            let known_ms = self.confirmed_ms.entry(job).or_insert(since_ms);
            *known_ms = since_ms.max(*known_ms);
        }
    }

    /// Whether a lease of the guest that is extended now ends within its bound.
    fn holds(&self, state: &State, job: JobId, now_ms: u64) -> bool {
        let by_office = planted(Bug::RightByOffice).then_some(0);
        let Some(challenged_ms) = self.confirmed_ms.get(&job).copied().or(by_office) else { return false };
        let Some(job) = state.jobs.get(&job).map(|job| &job.value) else { return false };
        let (bound_ms, ttl_ms) = (job.origin().map_or(0, |origin| origin.return_after_ms), job.spec.lease_ttl_ms);
        let dead_ms = now_ms + ttl_ms + ttl_ms * DRIFT_PERCENT / 100 + KILL_MARGIN_MS;
        dead_ms <= challenged_ms + bound_ms - bound_ms * DRIFT_PERCENT / 100
    }

    /// Recomputes which leases may be extended. Call it before answering heartbeats; it returns the nodes whose desired
    /// sets must be sent first.
    pub fn review(&mut self, state: &State, now_ms: u64) -> BTreeSet<NodeId> {
        let living = state.index.bound.iter().filter(|job| self.holds(state, **job, now_ms));
        let leases = living.filter_map(|job| lease_of(state, *job));
        let cleared =
            leases.map(|(token, lease)| (token, lease.parts.iter().map(|part| part.node).collect())).collect();
        let before = std::mem::replace(&mut self.cleared, cleared);
        let gone = before.iter().filter(|(token, _)| !self.cleared.contains_key(token));
        let new = self.cleared.iter().filter(|(token, _)| !before.contains_key(token));
        gone.chain(new).flat_map(|(_, nodes)| nodes).copied().collect()
    }

    /// Whether the lease must neither start nor be extended.
    pub fn blocks(&self, state: &State, token: Token, lease: &Lease) -> bool {
        state.index.bound.contains(&lease.task.job) && !self.cleared.contains_key(&token)
    }

    /// Stops guests whose leases can no longer be extended, while they still have time to save their work.
    pub fn due(&mut self, state: &State, now_ms: u64) -> Option<Federate> {
        self.confirmed_ms.retain(|job, _| state.index.bound.contains(job));
        self.known.retain(|job, _| state.index.bound.contains(job));
        let mut lapsed = Vec::new();
        for id in state.index.bound.iter().copied() {
            let known_ms = *self.known.entry(id).or_insert(now_ms);
            let running = lease_of(state, id).map(|(_, lease)| lease).filter(|lease| lease.started_ms.is_some());
            let grace_ms = running.filter(|_| !self.confirmed_ms.contains_key(&id)).map_or(0, |lease| lease.ttl_ms / 2);
            let origin = state.jobs.get(&id).and_then(|job| job.value.origin());
            let guest = origin.and_then(|origin| state.guest(origin.home, origin.loan));
            let is_kept = guest.is_some_and(|(_, guest)| guest.wish < Wish::Requeue);
            if is_kept && now_ms > known_ms + grace_ms.max(FIRST_RESPONSE_TIMEOUT_MS) && !self.holds(state, id, now_ms)
            {
                lapsed.push(id);
            }
        }
        lapsed.truncate(MAX_PER_COMMAND);
        (!lapsed.is_empty()).then_some(Federate::Lapse(lapsed))
    }
}

fn lease_of(state: &State, job: JobId) -> Option<(Token, &Lease)> {
    let Phase::Leased { token } = state.tasks.get(&TaskKey::only(job))?.value.phase else { return None };
    Some((token, &state.leases.get(&token)?.value))
}
