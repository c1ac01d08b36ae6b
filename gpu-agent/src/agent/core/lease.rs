//! Tracks heartbeats and the lease deadlines of this node's attempts. Pure; `now` is ms of CLOCK_BOOTTIME.
//!
//! # Protocol
//!
//! The agent numbers the heartbeats of each epoch and records their send times. The leader's acknowledgement names a
//! heartbeat and the tokens that it renews. The agent passes the new deadlines to the shims, which enforce them even if
//! the agent dies. A new attempt's deadline counts from the last acknowledged heartbeat.
//!
//! Acknowledging a heartbeat *sent* at `s` moves a deadline to `s + ttl`. The leader received that heartbeat at
//! `r >= s`, and ends the lease at `r + ttl x 1.01 + margin` at the earliest. So, with clock rates within 1 %, the
//! processes are dead before their GPUs are granted again.
//!
//! # Invariants
//!
//! - Deadlines count from the send time, so a delayed acknowledgement gains no time.
//! - An acknowledgement never shortens a lease or revives an expired one.
//! - An attempt starts only after an acknowledgement in the current epoch, and with more than its grace period left.

use std::collections::{BTreeMap, VecDeque};

use planted::{Bug, planted};
use proto::v1::DesiredLease;

/// Number of heartbeats whose acknowledgement still counts; older ones extend nothing.
const MAX_PENDING_HEARTBEATS: usize = 64;

/// How long before the lease's deadline its processes are told to stop. It leaves most of the lease for renewals.
pub fn grace_ms(lease: &DesiredLease) -> u64 {
    lease.kill_grace_ms.min(lease.ttl_ms / 4)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct HeldLease {
    ttl_ms: u64,
    deadline: u64,
}

/// Tracks the heartbeats of one registration, and the deadlines of all live attempts.
#[derive(Clone, Debug, Default)]
pub struct LeaseTracker {
    number: u64,
    sent: VecDeque<(u64, u64)>,
    last_acked_sent: Option<u64>,
    held: BTreeMap<u64, HeldLease>,
}

impl LeaseTracker {
    /// Starts a new epoch: heartbeats count from one again, and late acknowledgements of the old epoch extend nothing.
    /// Deadlines stay.
    pub fn new_epoch(&mut self) {
        self.number = 0;
        self.sent.clear();
        self.last_acked_sent = None;
    }

    /// Returns the next heartbeat's number. Its send time is taken here, before it is sent, so a deadline is never too
    /// late.
    pub fn beat(&mut self, now: u64) -> u64 {
        self.number += 1;
        if self.sent.len() == MAX_PENDING_HEARTBEATS {
            self.sent.pop_front();
        }
        self.sent.push_back((self.number, now));
        self.number
    }

    /// The deadline of an attempt that is about to start, counted from the last acknowledged heartbeat of this epoch.
    /// `None` = at most `grace_ms` would be left, or no heartbeat is acknowledged yet: send one first.
    pub fn hold(&mut self, token: u64, ttl_ms: u64, grace_ms: u64, now: u64) -> Option<u64> {
        let deadline = self.last_acked_sent?.saturating_add(ttl_ms);
        if deadline <= now.saturating_add(grace_ms) {
            return None;
        }
        self.held.insert(token, HeldLease { ttl_ms, deadline });
        Some(deadline)
    }

    /// Takes over an attempt found running, with its shim's deadline.
    pub fn adopt(&mut self, token: u64, ttl_ms: u64, deadline: u64) {
        self.held.insert(token, HeldLease { ttl_ms, deadline });
    }

    pub fn release(&mut self, token: u64) {
        self.held.remove(&token);
    }

    /// Handles an acknowledgement, and returns the deadlines that it moved; none moves back. It extends only the tokens
    /// that it names, and none whose deadline has passed: after a suspension those attempts must be killed, even if an
    /// acknowledgement is read before the shim wakes.
    pub fn acked(&mut self, number: u64, tokens: &[u64], now: u64) -> Vec<(u64, u64)> {
        let Some(&(_, sent)) = self.sent.iter().find(|(known, _)| *known == number) else {
            return Vec::new();
        };
        let sent = if planted(Bug::DeadlineFromAck) { now } else { sent };
        self.last_acked_sent = self.last_acked_sent.max(Some(sent));
        let mut moved = Vec::new();
        for token in tokens {
            if let Some(held) = self.held.get_mut(token) {
                let deadline = sent.saturating_add(held.ttl_ms);
                if deadline > held.deadline && now < held.deadline {
                    held.deadline = deadline;
                    moved.push((*token, deadline));
                }
            }
        }
        moved
    }

    /// Number of the newest heartbeat of this epoch; 0 = none was sent.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Send time of the newest acknowledged heartbeat of this epoch.
    pub fn last_acked_sent(&self) -> Option<u64> {
        self.last_acked_sent
    }

    pub fn deadline(&self, token: u64) -> Option<u64> {
        self.held.get(&token).map(|held| held.deadline)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn lease_tracker() -> LeaseTracker {
        let mut lease_tracker = LeaseTracker::default();
        let first = lease_tracker.beat(1_000);
        lease_tracker.acked(first, &[], 1_000);
        lease_tracker
    }

    #[test]
    fn an_ack_does_not_extend_an_expired_deadline() {
        for (now, moved) in [(10_999, vec![(7, 13_000)]), (11_000, vec![]), (400_000, vec![])] {
            let mut lease_tracker = lease_tracker();
            lease_tracker.hold(7, 10_000, 0, 1_000);
            let number = lease_tracker.beat(3_000);
            assert_eq!(lease_tracker.acked(number, &[7], now), moved, "at {now}");
        }
    }

    #[test]
    fn an_ack_extends_only_the_leases_whose_tokens_it_lists() {
        let mut lease_tracker = lease_tracker();
        lease_tracker.hold(7, 10_000, 0, 1_000);
        lease_tracker.hold(8, 10_000, 0, 1_000);
        let number = lease_tracker.beat(3_000);
        assert_eq!(lease_tracker.acked(number, &[7], 0), vec![(7, 13_000)]);
        assert_eq!(lease_tracker.deadline(8), Some(11_000));
    }

    #[test]
    fn a_lease_deadline_counts_from_when_the_heartbeat_was_sent() {
        let mut lease_tracker = lease_tracker();
        lease_tracker.hold(7, 10_000, 0, 1_000);
        let number = lease_tracker.beat(3_000);
        // The acknowledgement arrives five seconds later, which must not move the deadline.
        assert_eq!(lease_tracker.acked(number, &[7], 0), vec![(7, 13_000)]);
        assert_eq!(lease_tracker.hold(9, 10_000, 0, 8_000), Some(13_000));
    }

    #[test]
    fn first_deadline_is_the_last_acked_heartbeat_plus_ttl() {
        let mut lease_tracker = lease_tracker();
        lease_tracker.beat(3_000);
        assert_eq!(lease_tracker.hold(7, 10_000, 0, 3_500), Some(11_000));
    }

    #[test]
    fn a_start_with_less_than_the_grace_left_waits_for_a_heartbeat() {
        let mut lease_tracker = lease_tracker();
        assert_eq!(lease_tracker.hold(7, 10_000, 2_500, 8_500), None);
        let number = lease_tracker.beat(8_600);
        lease_tracker.acked(number, &[], 0);
        assert_eq!(lease_tracker.hold(7, 10_000, 2_500, 8_700), Some(18_600));
    }

    #[test]
    fn nothing_starts_before_the_first_ack_of_an_epoch() {
        let mut lease_tracker = lease_tracker();
        lease_tracker.new_epoch();
        assert_eq!(lease_tracker.hold(7, 10_000, 0, 1_500), None);
    }

    #[test]
    fn a_heartbeat_of_an_older_epoch_extends_nothing() {
        let mut lease_tracker = lease_tracker();
        lease_tracker.hold(7, 10_000, 0, 1_000);
        let old = lease_tracker.beat(3_000);
        lease_tracker.new_epoch();
        assert_eq!(lease_tracker.acked(old, &[7], 0), vec![]);
        assert_eq!(lease_tracker.deadline(7), Some(11_000));
    }

    #[test]
    fn reordered_acks_never_move_a_deadline_back() {
        let mut lease_tracker = lease_tracker();
        lease_tracker.hold(7, 10_000, 0, 1_000);
        let early = lease_tracker.beat(3_000);
        let late = lease_tracker.beat(5_000);
        assert_eq!(lease_tracker.acked(late, &[7], 0), vec![(7, 15_000)]);
        assert_eq!(lease_tracker.acked(early, &[7], 0), vec![]);
        assert_eq!(lease_tracker.deadline(7), Some(15_000));
    }

    #[test]
    fn an_ack_of_an_unknown_heartbeat_extends_nothing() {
        let mut lease_tracker = lease_tracker();
        lease_tracker.hold(7, 10_000, 0, 1_000);
        assert_eq!(lease_tracker.acked(99, &[7], 0), vec![]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]
        /// In whatever order acknowledgements arrive, a deadline is a heartbeat's send time plus the ttl. That
        /// heartbeat is acknowledged and named the token, or was the last acknowledged one at the token's start.
        #[test]
        fn a_deadline_is_the_send_time_of_its_last_acked_heartbeat_plus_ttl(
            steps in proptest::collection::vec((1u64..3_000, any::<bool>(), 0usize..6, any::<bool>()), 1..80)
        ) {
            let mut lease_tracker = lease_tracker();
            let mut now = 1_000;
            lease_tracker.hold(7, 10_000, 0, now);
            let mut allowed = 11_000;
            let mut beats: Vec<(u64, u64)> = Vec::new();
            for (wait, beat, which, named) in steps {
                now += wait;
                if beat {
                    beats.push((lease_tracker.beat(now), now));
                } else if let Some((number, sent)) = beats.iter().rev().nth(which).copied() {
                    lease_tracker.acked(number, if named { &[7] } else { &[] }, 0);
                    if named { allowed = allowed.max(sent + 10_000); }
                }
                prop_assert_eq!(lease_tracker.deadline(7), Some(allowed));
            }
        }
    }
}
