//! Wall time as the group agrees on it. Each entry carries its leader's wall time, by which request ids, begin times
//! and windows are judged, so a leader with a wrong clock would refuse every request. It therefore compares its clock
//! with the other replicas' and with the log's, and follows the majority. Cluster time, leases and elections never
//! depend on this.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use statemachine::State;
use vocabulary::log_event::WRONG_CLOCK;

use crate::leadership::Leadership;

/// Clocks closer than this agree, in ms. Request ids may be some minutes ahead.
const MAX_SKEW_MS: i64 = 30_000;
/// No replica ran before this time, in Unix ms. A clock that shows less was reset, for example by an empty battery, and
/// is ignored.
const EARLIEST_MS: i64 = 1_600_000_000_000;
/// How long a replica's report of its clock counts.
const REPORT_TTL: Duration = Duration::from_secs(10);
/// The clock warning is repeated when the skew has changed by this much.
const LOG_THRESHOLD_MS: i64 = 60_000;
/// The offset between wall time and cluster time is held constant until it drifts by more than this.
const ADJUST_THRESHOLD_MS: i64 = 10;

/// This machine's wall clock in Unix ms, for display and calendar rules only.
pub(crate) fn wall_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}

/// Moves a state's clocks to the present: between log entries they stand still. Both advance by the time since the last
/// entry.
pub(crate) fn as_of(mut state: State, wall_ms: i64) -> State {
    state.meta.clock_ms = clock_ms(&state, wall_ms);
    state.meta.wall_ms = wall_ms.max(state.meta.wall_ms);
    state
}

/// Cluster time at this wall time.
pub(crate) fn clock_ms(state: &State, wall_ms: i64) -> u64 {
    // Before the first entry there is no time to count from.
    let since_ms = if state.meta.wall_ms == 0 { 0 } else { wall_ms.saturating_sub(state.meta.wall_ms).max(0) };
    state.meta.clock_ms.saturating_add(since_ms.unsigned_abs())
}

/// The other replicas' wall clocks, as they reported them. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct PeerClocks {
    heard: Arc<Mutex<BTreeMap<u64, (i64, Instant)>>>,
    /// The correction that this replica last logged, in ms.
    logged_correction: Arc<AtomicI64>,
    /// Wall time minus cluster time, as last used by this replica as leader, in ms.
    ahead: Arc<AtomicI64>,
}

impl PeerClocks {
    /// Notes a replica's wall clock; 0 comes from a program that does not report it.
    pub fn record(&self, replica: u64, wall_ms: i64) {
        if wall_ms != 0 {
            let mut heard = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
            heard.insert(replica, (wall_ms, Instant::now()));
        }
    }

    /// The wall time that a leader writes into entries.
    pub fn wall_ms(&self, leadership: &Leadership) -> i64 {
        self.now_ms(leadership).1
    }

    /// Cluster time and wall time of one moment. While the wall clock runs evenly their difference does not change, so a
    /// planned start, which is counted in cluster time, is shown as the same wall time in each answer.
    pub fn now_ms(&self, leadership: &Leadership) -> (u64, i64) {
        let own = wall_ms();
        let clock_ms = leadership.clock_ms();
        let agreed = agreed(own, &self.others(), leadership.wall_ms());
        self.log_correction(agreed - own);
        let cluster_ms = i64::try_from(clock_ms).unwrap_or(i64::MAX);
        (clock_ms, cluster_ms.saturating_add(steady(agreed.saturating_sub(cluster_ms), &self.ahead)))
    }

    /// The wall time that a replica shows while it does not lead.
    pub fn shown_ms(&self) -> i64 {
        agreed(wall_ms(), &self.others(), None)
    }

    fn others(&self) -> Vec<i64> {
        let heard = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = heard.values().filter(|(_, at)| at.elapsed() < REPORT_TTL);
        fresh.map(|(wall, at)| wall + at.elapsed().as_millis() as i64).collect()
    }

    fn log_correction(&self, correction: i64) {
        let logged_correction = self.logged_correction.load(Ordering::Relaxed);
        if (correction - logged_correction).abs() < LOG_THRESHOLD_MS {
            return;
        }
        self.logged_correction.store(correction, Ordering::Relaxed);
        if correction == 0 {
            tracing::info!("this machine's clock agrees with the group's again");
        } else {
            let (off_s, which) = (correction.abs() / 1_000, if correction > 0 { "behind" } else { "ahead of" });
            tracing::error!(
                event = WRONG_CLOCK,
                "this machine's clock is {off_s} s {which} the group's: correct it and enable NTP. Until then \
                 this leader uses the group's time"
            );
        }
    }
}

/// The difference to use: the last one, unless the new one is off by more than the two clocks' rounding.
fn steady(ahead: i64, last: &AtomicI64) -> i64 {
    let kept = last.load(Ordering::Relaxed);
    if ahead.abs_diff(kept) <= ADJUST_THRESHOLD_MS.unsigned_abs() {
        return kept;
    }
    last.store(ahead, Ordering::Relaxed);
    ahead
}

/// The time to write: the own clock if a majority agrees with it, or else the majority's. Without any majority, time
/// does not go back behind the log. `log`: the time of the last entry before this leader's, plus the time since.
fn agreed(own: i64, others: &[i64], log: Option<i64>) -> i64 {
    let is_set = |at: &i64| *at >= EARLIEST_MS;
    let others: Vec<i64> = others.iter().copied().filter(is_set).collect();
    let log = log.filter(is_set);
    // After a power cut the own clock may be unset until NTP answers: the log may know best.
    let own = if is_set(&own) { own } else { others.iter().copied().max().or(log).unwrap_or(own) };
    if others.is_empty() {
        return own;
    }
    let mut all: Vec<i64> = others.into_iter().chain([own]).chain(log).collect();
    all.sort_unstable();
    let near = |at: i64| all.iter().filter(|other| (**other - at).abs() <= MAX_SKEW_MS).count();
    let majority = all.len() / 2 + 1;
    if near(own) >= majority {
        return own;
    }
    // If a majority agrees, the middle of the sorted list is part of it.
    let middle = all[all.len() / 2];
    if near(middle) >= majority { middle } else { own.max(log.unwrap_or(own)) }
}

#[cfg(test)]
mod tests {
    use statemachine::settings::Settings;

    use super::*;

    const HOUR: i64 = 3_600_000;
    const NOW: i64 = 1_800_000_000_000;

    #[test]
    fn the_leader_uses_the_time_that_most_replicas_agree_on() {
        assert_eq!(agreed(NOW, &[NOW + 900, NOW - 700], Some(NOW - 50)), NOW, "its own, to the millisecond");
        assert_eq!(agreed(NOW - HOUR, &[NOW, NOW + 5], Some(NOW - 5)), NOW);
        assert_eq!(agreed(NOW + HOUR, &[NOW], Some(NOW)), NOW, "one of three is down: the log decides");
        assert_eq!(agreed(NOW, &[NOW, NOW], Some(NOW + HOUR)), NOW, "a leader before it had a wrong clock");
        assert_eq!(agreed(NOW, &[NOW, NOW], Some(NOW - 9 * HOUR)), NOW, "the group was away for long");
    }

    #[test]
    fn a_clock_that_was_never_set_is_ignored() {
        assert_eq!(agreed(9_000, &[9_100, 9_200], Some(NOW)), NOW, "all of a site after a power cut");
        assert_eq!(agreed(9_000, &[9_100, NOW + HOUR], Some(NOW)), NOW + HOUR, "NTP has answered one of them");
        assert_eq!(agreed(NOW, &[9_100, 9_200], None), NOW);
        assert_eq!(agreed(9_000, &[9_100], None), 9_000, "a new group has nothing else");
    }

    #[test]
    fn wall_time_does_not_go_back_if_no_majority_of_clocks_agrees() {
        assert_eq!(agreed(NOW - HOUR, &[NOW - HOUR, NOW + HOUR], Some(NOW)), NOW);
        assert_eq!(agreed(NOW, &[NOW - HOUR, NOW + HOUR], Some(NOW - 9 * HOUR)), NOW);
        assert_eq!(agreed(NOW - HOUR, &[], Some(NOW)), NOW - HOUR, "a replica alone has nothing but its clock");
    }

    #[test]
    fn the_clock_offset_ignores_jitter() {
        let last = AtomicI64::new(0);
        let offsets = [NOW, NOW + 1, NOW - 1, NOW + HOUR, NOW + HOUR - 1].map(|ahead| steady(ahead, &last));
        assert_eq!(offsets, [NOW, NOW, NOW, NOW + HOUR, NOW + HOUR]);
    }

    #[test]
    fn time_advances_between_log_entries() {
        let mut state = State::new([7; 16], Settings::default());
        let clocks = |state: &State, now: i64| {
            let meta = as_of(state.clone(), now).meta;
            (meta.clock_ms, meta.wall_ms)
        };
        assert_eq!(clocks(&state, 900_000), (0, 900_000), "no entry was written yet");
        (state.meta.clock_ms, state.meta.wall_ms) = (5_000, 900_000);
        assert_eq!(clocks(&state, 960_000), (65_000, 960_000));
        assert_eq!(clocks(&state, 890_000), (5_000, 900_000), "a clock that is behind turns nothing back");
    }
}
