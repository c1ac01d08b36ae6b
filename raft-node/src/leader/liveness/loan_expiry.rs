//! Expires loans with a time bound (`--return-after`), on the leaders of both clusters. Pure: the caller passes the
//! time and does the I/O.
//!
//! This is the lease inequality of `keeper` once more. Each statement of the partner carries a [`LoanChallenge`], and
//! home's next ledger answers it. The partner counts from the moment at which it *asked*: it lets a machine start or
//! extend a guest's lease only while that lease ends within the bound. Home counts from the *receipt* of the question,
//! answers only behind a quorum check that began after it, and not at all once it has proposed to take a loan back. A
//! new leader of the partner asks first.

use std::collections::{BTreeMap, BTreeSet};

use planted::{Bug, planted};
use statemachine::federation::Federate;
use statemachine::federation::loans::Ledger;
use statemachine::record::{Lease, Phase, Wish};
use statemachine::{JobId, NodeId, State, TaskKey, Token};

use super::{DRIFT_PERCENT, KILL_MARGIN_MS};

/// A guest that has not started waits so long for home's first answer in a term, in ms.
const FIRST_RESPONSE_TIMEOUT_MS: u64 = 10_000;
/// Loans or guests in one command.
const MAX_PER_COMMAND: usize = 1_024;

/// Whether the loans are still open, as one leader of a partner asks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoanChallenge {
    /// The life of its cluster, and its term.
    pub leader: (Token, u64),
    /// By the clock of that term.
    pub at_ms: u64,
}

/// Always true, except where a test plants the bug.
pub fn answers_behind_quorum_check() -> bool {
    !planted(Bug::DeposedAnswers)
}

/// Home's side, for one term. Times are ms of the term's own monotonic clock.
#[derive(Clone, Debug, Default)]
pub struct Lender {
    /// Each partner's newest question, and when it came.
    heard: BTreeMap<[u8; 16], (LoanChallenge, u64)>,
    /// When this term first saw each loan with a bound.
    known: BTreeMap<Token, u64>,
    /// Loans whose end was proposed.
    ending: BTreeSet<Token>,
}

impl Lender {
    pub fn record_challenge(&mut self, partner: [u8; 16], question: LoanChallenge, now_ms: u64) {
        self.heard.insert(partner, (question, now_ms));
    }

    /// To be taken before the quorum check.
    pub fn question(&self, partner: [u8; 16]) -> Option<LoanChallenge> {
        self.heard.get(&partner).map(|(question, _)| *question)
    }

    /// The ledger must be of a state that is no older than the last one that [`Self::due`] saw.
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
                let Some(bound_ms) = job.spec.abroad().map(|it| it.return_after_ms).filter(|ms| *ms > 0) else {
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

/// The partner's side, for one term: which guests with a bound may live.
#[derive(Clone, Debug, Default)]
pub struct GuestRights {
    /// When the newest question was asked that home has answered for each guest.
    asked: BTreeMap<JobId, u64>,
    /// When this term first saw each guest.
    known: BTreeMap<JobId, u64>,
    /// Leases that end within their bound if a heartbeat is acknowledged that came before the last review; with their nodes.
    cleared: BTreeMap<Token, Vec<NodeId>>,
}

impl GuestRights {
    /// Home has answered a question of this term with this ledger.
    pub fn grant(&mut self, state: &State, home: [u8; 16], ledger: &Ledger, asked_ms: u64, now_ms: u64) {
        let since_ms = if planted(Bug::RightByAnswer) { now_ms } else { asked_ms.min(now_ms) };
        let guests = ledger.loans.iter().filter_map(|open| Some(state.guest(home, open.loan)?.1.job));
        for job in guests.filter(|job| state.index.bound.contains(job)) {
            let known_ms = self.asked.entry(job).or_insert(since_ms);
            *known_ms = since_ms.max(*known_ms);
        }
    }

    /// Whether a lease of the guest that is extended now ends within its bound.
    fn holds(&self, state: &State, job: JobId, now_ms: u64) -> bool {
        let by_office = planted(Bug::RightByOffice).then_some(0);
        let Some(asked_ms) = self.asked.get(&job).copied().or(by_office) else { return false };
        let Some(job) = state.jobs.get(&job).map(|job| &job.value) else { return false };
        let (bound_ms, ttl_ms) = (job.origin().map_or(0, |origin| origin.return_after_ms), job.spec.lease_ttl_ms);
        let dead_ms = now_ms + ttl_ms + ttl_ms * DRIFT_PERCENT / 100 + KILL_MARGIN_MS;
        dead_ms <= asked_ms + bound_ms - bound_ms * DRIFT_PERCENT / 100
    }

    /// To be called before heartbeats are answered. Returns the nodes whose desired sets must be sent first.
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

    /// Ends the guests whose leases are extended no more, while they can still save their work.
    pub fn due(&mut self, state: &State, now_ms: u64) -> Option<Federate> {
        self.asked.retain(|job, _| state.index.bound.contains(job));
        self.known.retain(|job, _| state.index.bound.contains(job));
        let mut lapsed = Vec::new();
        for id in state.index.bound.iter().copied() {
            let known_ms = *self.known.entry(id).or_insert(now_ms);
            let running = lease_of(state, id).map(|(_, lease)| lease).filter(|lease| lease.started_ms.is_some());
            let patience_ms = running.filter(|_| !self.asked.contains_key(&id)).map_or(0, |lease| lease.ttl_ms / 2);
            let origin = state.jobs.get(&id).and_then(|job| job.value.origin());
            let guest = origin.and_then(|origin| state.guest(origin.home, origin.loan));
            let is_kept = guest.is_some_and(|(_, guest)| guest.wish < Wish::Requeue);
            if is_kept
                && now_ms > known_ms + patience_ms.max(FIRST_RESPONSE_TIMEOUT_MS)
                && !self.holds(state, id, now_ms)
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
