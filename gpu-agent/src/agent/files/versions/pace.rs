//! What a running attempt's periodic versions may cost it, without I/O or clocks. Times are ages of the attempt, or of the
//! agent if that is younger.

use std::time::Duration;

use crate::agent::files::trees::{MAX_FREEZE, Pause};
use crate::worker::transfer::{Captured, Tolerance};

const SMALL_FILES_AFTER: Duration = Duration::from_secs(30);
/// Longer than nearly any save, because a version in the middle of one has an incomplete checkpoint.
const ANYTHING_AFTER: Duration = Duration::from_secs(600);
/// For a directory that persists only by default.
const BUDGET_BYTES_PER_SECOND: u64 = 50_000_000;
/// The files that were over the budget may have been deleted by then.
const BUDGET_RETRY_DELAY: Duration = Duration::from_secs(600);
/// The job is frozen for at most this fraction of the time.
const FREEZE_DIVISOR: u32 = 100;

#[derive(Default)]
pub(super) struct Pace {
    /// Nobody asked for the versions.
    pub is_default: bool,
    /// The end of the last capture, whoever asked for it.
    pub captured: Option<Duration>,
    /// Since when a version has been due.
    pub due_since: Option<Duration>,
    /// The sequence number of this node's last request.
    pub requested: u64,
    /// By all periodic versions.
    copied_bytes: u64,
    /// When the last capture was over the budget, and what it needed.
    over_budget: Option<(Duration, u64)>,
    /// Since the last version.
    frozen: Duration,
    /// A shorter freeze would probably be in vain.
    min_freeze: Duration,
}

impl Pace {
    pub fn new(is_default: bool) -> Self {
        Self { is_default, ..Self::default() }
    }

    pub fn tolerance(&mut self, now: Duration) -> Tolerance {
        match now.saturating_sub(*self.due_since.get_or_insert(now)) {
            waited if waited >= ANYTHING_AFTER => Tolerance::Anything,
            waited if waited >= SMALL_FILES_AFTER => Tolerance::SmallFiles,
            _ => Tolerance::Appends,
        }
    }

    /// How many new bytes a periodic version may copy; `None` = any number.
    pub fn budget(&self, now: Duration, free_bytes: u64) -> Option<u64> {
        let earned = BUDGET_BYTES_PER_SECOND.saturating_mul(now.as_secs());
        self.is_default.then(|| earned.saturating_sub(self.copied_bytes).min(free_bytes / 2))
    }

    /// Whether another capture would probably be over the budget too.
    pub fn lacks_budget(&self, now: Duration, free_bytes: u64) -> bool {
        let Some((since, needed)) = self.over_budget else { return false };
        now < since + BUDGET_RETRY_DELAY && self.budget(now, free_bytes).is_some_and(|budget| budget < needed)
    }

    /// For how long a periodic version may freeze the job.
    pub fn freeze_limit(&self, now: Duration) -> Duration {
        let earned = now.saturating_sub(self.captured.unwrap_or_default()) / FREEZE_DIVISOR;
        let limit = earned.saturating_sub(self.frozen).min(MAX_FREEZE);
        if limit < self.min_freeze { Duration::ZERO } else { limit }
    }

    /// Takes the result of a capture other than a pin; `None` = it has failed.
    pub fn note_capture(&mut self, now: Duration, captured: Option<&Captured>, pause: Pause) {
        self.frozen += pause.spent;
        if !pause.spent.is_zero() {
            let margin = if pause.was_cut_short { 2.0 } else { 1.25 };
            self.min_freeze = pause.spent.mul_f32(margin).min(MAX_FREEZE);
        }
        let new_bytes = match captured {
            None => return,
            Some(&Captured::OverBudget { new_bytes }) => {
                self.over_budget = Some((now, new_bytes));
                return;
            }
            Some(&Captured::Stored { new_bytes, .. }) => new_bytes,
            Some(Captured::Nothing) => 0,
        };
        self.copied_bytes = self.copied_bytes.saturating_add(new_bytes);
        self.captured = Some(now);
        self.over_budget = None;
        self.frozen = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn only_a_default_job_has_a_budget_of_time_and_free_space() {
        assert_eq!(Pace::new(false).budget(seconds(300), 0), None);
        let mut pace = Pace::new(true);
        assert_eq!(pace.budget(seconds(300), 10 * GB), Some(5 * GB));
        pace.note_capture(seconds(300), Some(&Captured::Stored { bytes: 0, new_bytes: 14 * GB }), Pause::default());
        assert_eq!(pace.budget(seconds(300), u64::MAX), Some(GB));

        pace.note_capture(seconds(300), Some(&Captured::OverBudget { new_bytes: 6 * GB }), Pause::default());
        assert_eq!([399, 400].map(|now| pace.lacks_budget(seconds(now), u64::MAX)), [true, false]);
        assert_eq!([899, 900].map(|now| pace.lacks_budget(seconds(now), GB)), [true, false]);
    }

    #[test]
    fn freezes_that_are_too_short_stay_within_their_share_and_lead_to_one_that_suffices() {
        let mut pace = Pace::new(false);
        let mut frozen = Duration::ZERO;
        let mut now = Duration::ZERO;
        while pace.freeze_limit(now) < seconds(20) {
            let limit = pace.freeze_limit(now);
            pace.note_capture(now, None, Pause { limit, spent: limit, was_cut_short: true });
            frozen += limit;
            assert!(frozen <= now / 100 && now < seconds(3 * 3_600));
            now += seconds(45);
        }
        assert_eq!(pace.freeze_limit(seconds(1_000_000)), MAX_FREEZE);
    }
}
