//! Corrects an attempt's times by the run time that its agents measured.
//!
//! Time without a leader is measured by wall clocks. A leader that starts with its clock far ahead therefore records an
//! outage that never happened, which would be charged to every running attempt. One whose clock is behind misses a real
//! outage, and dates exits too early.
//!
//! An agent's measurement does not depend on the leaders' clocks, so it reveals both errors:
//!
//! - [`State::redate_crashes`] runs when a part's exits are reported. Without it, a crash that the time limit caused
//!   could seem to precede the limit.
//! - [`State::without_clock_skew`] runs when the lease closes, and removes the outage that never happened.

use crate::record::{ExitCause, Lease, RankExit};
use crate::state::State;
use crate::{NodeId, Token};

/// Smaller differences are explained by report latency and staggered ranks.
const TOLERANCE_MS: u64 = 10_000;
/// Latency only makes an exit seem later, so this is for clock drift alone.
const EARLY_TOLERANCE_MS: u64 = 1_000;

fn is_crash(exit: &RankExit) -> bool {
    exit.cause == ExitCause::Own && !exit.exit.ok()
}

impl State {
    /// Moves a part's crashes forward if its exits are dated earlier than its measured run time allows.
    pub(crate) fn redate_crashes(&mut self, token: Token, node: NodeId, run_ms: u64) {
        if self.meta.level < 4 || run_ms == 0 {
            return;
        }
        let Some(lease) = self.leases.get(&token) else { return };
        let Some(at) = lease.value.parts.iter().position(|part| part.node == node) else { return };
        let start_ms = lease.value.earliest_start_ms();
        let end_ms = start_ms.saturating_add(run_ms);
        let mut exits = lease.value.parts[at].exits.clone();
        // The part can't have ended before `end_ms`, so its last exit is dated too early by at least this much.
        let lag_ms = exits.iter().map(|exit| end_ms.saturating_sub(self.exit_ms(exit))).min().unwrap_or(0);
        for crash in exits.iter_mut().filter(|exit| is_crash(exit)) {
            if self.exit_ms(crash) < start_ms {
                crash.ended_ms = end_ms;
            } else if lag_ms > EARLY_TOLERANCE_MS {
                crash.ended_ms = self.exit_ms(crash).saturating_add(lag_ms);
            }
        }
        if exits != lease.value.parts[at].exits {
            self.leases.update(&token, |lease| lease.value.parts[at].exits = exits);
        }
    }

    /// The closing lease with its grant and start moved forward by the skew; `None` if its times are plausible.
    /// Only time without a leader is ever removed.
    pub(crate) fn without_clock_skew(&self, lease: &Lease) -> Option<Lease> {
        let measured_ms = lease.consumed.run_ms;
        if measured_ms == 0 {
            return None;
        }
        let ended_ms = self.ended_ms(lease);
        let began_ms = ended_ms.saturating_sub(measured_ms);
        let skew_ms = self.clock_skew_ms(lease, began_ms)?;
        if skew_ms <= TOLERANCE_MS {
            return None;
        }

        let mut corrected = lease.clone();
        corrected.paused_ms = lease.paused_ms.saturating_add(skew_ms);
        corrected.told_start_ms = lease.since_ms().saturating_add(skew_ms).min(began_ms);
        // A part that was released before the clock jumped moves with the grant.
        for part in &mut corrected.returned {
            let shift_ms = corrected.paused_ms.saturating_sub(part.paused_ms).min(skew_ms);
            part.at_ms = part.at_ms.saturating_add(shift_ms);
        }
        // A crash may have been reported before the jump, and its cause after it.
        if self.meta.level >= 4 {
            let exits = corrected.parts.iter_mut().flat_map(|part| &mut part.exits);
            for crash in exits.filter(|exit| is_crash(exit)) {
                crash.ended_ms = self.exit_ms(crash).saturating_add(skew_ms).min(ended_ms);
            }
        }
        Some(corrected)
    }

    /// How much later than recorded the attempt started, if it began at the real time `began_ms`. At most the time
    /// without a leader since its grant. `None` if it never started.
    fn clock_skew_ms(&self, lease: &Lease, began_ms: u64) -> Option<u64> {
        let startup_ms = lease.started_ms?.saturating_sub(lease.granted_ms);
        let excess_ms = began_ms.saturating_sub(startup_ms).saturating_sub(lease.taken_ms());
        let leaderless_ms = self.meta.paused_ms.saturating_sub(lease.paused_ms);
        Some(excess_ms.min(leaderless_ms))
    }
}
