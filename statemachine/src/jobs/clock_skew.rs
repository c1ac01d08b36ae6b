//! Corrects an attempt's times by the run time that its agents measured.
//!
//! Time without a leader is measured by wall clocks. A leader that starts with its clock far ahead therefore records an
//! outage that never happened, which would be charged to every running attempt.

use crate::record::{ExitCause, Lease, Returned};
use crate::state::State;

/// Smaller differences are explained by report latency and staggered ranks.
const TOLERANCE_MS: u64 = 10_000;

impl State {
    /// The closing lease with its grant and start moved forward by the skew; `None` if its times are plausible.
    /// Only time without a leader is ever removed.
    pub(crate) fn without_clock_skew(&self, lease: &Lease) -> Option<Lease> {
        let measured_ms = Some(lease.consumed.run_ms).filter(|ms| *ms > 0)?;
        let startup_ms = lease.started_ms?.saturating_sub(lease.granted_ms);
        let ended_ms = self.ended_ms(lease);
        let began_ms = ended_ms.saturating_sub(measured_ms);
        let excess_ms = began_ms.saturating_sub(startup_ms).saturating_sub(lease.taken_ms());
        let skew_ms = excess_ms.min(self.meta.paused_ms.saturating_sub(lease.paused_ms));
        let told_start_ms = lease.since_ms().saturating_add(skew_ms).min(began_ms);
        let paused_ms = lease.paused_ms.saturating_add(skew_ms);
        // A part that was released before the clock jumped moves with the grant.
        let returned = lease.returned.iter().map(|part| Returned {
            at_ms: part.at_ms.saturating_add(paused_ms.saturating_sub(part.paused_ms).min(skew_ms)),
            ..part.clone()
        });
        if skew_ms <= TOLERANCE_MS {
            return None;
        }
        let mut corrected = Lease { paused_ms, told_start_ms, returned: returned.collect(), ..lease.clone() };
        // A crash may have been reported before the jump, and its cause after it.
        let exits = corrected.parts.iter_mut().flat_map(|part| &mut part.exits).filter(|_| self.meta.level >= 4);
        for crash in exits.filter(|it| it.cause == ExitCause::Own && !it.exit.ok()) {
            crash.ended_ms = self.exit_ms(crash).saturating_add(skew_ms).min(ended_ms);
        }
        Some(corrected)
    }
}
