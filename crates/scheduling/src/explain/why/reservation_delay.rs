//! Finds the reservations that delay a pending job, and the time limit with which it would finish before them.

use std::fmt;

use statemachine::record::Job;
use statemachine::{NodeId, State, TaskKey};

use crate::explain::reason::{Reason, describe_window};
use crate::explain::start_estimate::{DEFAULT_BUDGET, ForecastContext, Start, TaskForecast};
use crate::placement::reservations::{self, Window};
use crate::plan::cache::Cache;

pub(crate) struct ReservationDelay<'a> {
    /// The last reservation before the start, on the nodes where the job would start without any.
    window: Window<'a>,
    now_ms: u64,
    /// The time limit with which the job would end before the first reservation.
    pub fits_ms: Option<u64>,
}

impl<'a> ReservationDelay<'a> {
    /// `None` if no reservation of others moves the start.
    pub fn find(
        state: &'a State,
        cache: &mut Cache,
        known: ForecastContext<'_>,
        (task, job): (TaskKey, &Job),
        forecast: &TaskForecast,
    ) -> Option<Self> {
        let (own, start_ms) =
            (job.spec.reservation(), forecast.start.as_ref().map_or(u64::MAX, |start| start.start_ms));
        let mut crossed: Vec<Window<'a>> = reservations::from_state(state);
        crossed.retain(|window| window.record.name != own && window.from_ms < start_ms);
        if forecast.placed.is_some() || crossed.is_empty() {
            return None;
        }
        let mut open = state.clone();
        for (id, _) in state.reservations.iter().filter(|(_, other)| other.name != own) {
            open.reservations.remove(id);
        }
        let alone = TaskForecast::at(&open, cache, known, task, (DEFAULT_BUDGET, false));
        let alone_ms = match alone.start() {
            Start::Now => state.meta.clock_ms,
            Start::At(at_ms) => at_ms,
            Start::Unknown => return None,
        };
        if alone.start() >= forecast.start() {
            return None;
        }
        let nodes: Vec<NodeId> = alone.parts().iter().map(|part| part.node).collect();
        crossed.retain(|window| nodes.iter().any(|id| window.record.nodes.contains(id)));
        let first_ms = crossed.iter().map(|window| window.from_ms).filter(|from_ms| *from_ms > alone_ms).min();
        let fits_ms = first_ms.and_then(|from_ms| (from_ms - alone_ms).checked_sub(job.spec.kill_grace_ms));
        let window = crossed.into_iter().max_by_key(|window| window.until_ms)?;
        Some(Self { window, now_ms: state.meta.clock_ms, fits_ms })
    }

    /// Whether the reason already names this reservation.
    pub fn is_in(&self, reason: &Reason) -> bool {
        matches!(reason, Reason::SetAside { name, .. } if *name == self.window.record.name)
    }
}

impl fmt::Display for ReservationDelay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Window { record, from_ms, until_ms } = self.window;
        let in_ms = (from_ms.saturating_sub(self.now_ms), until_ms.saturating_sub(self.now_ms));
        write!(f, "it starts after {}", describe_window(&record.name, record.is_maintenance(), in_ms))
    }
}
