//! Tracks license usage over time within one plan: running jobs, placements and planned starts. A job that lacks a
//! license reserves it from the time at which enough are free, so that later jobs cannot delay it. Until then no nodes
//! are reserved for it, unless they already were.

use std::collections::BTreeMap;

use statemachine::nodes::license::LicenseShortage;
use statemachine::record::Counts;
use statemachine::spec::JobSpec;
use statemachine::{JobId, State};

use crate::explain::reason::Reason;
use crate::placement::allocations::{ENDLESS_MS, lease_end_ms};
use crate::placement::free_resources::PlanNodes;

/// Timelines of the licenses that this plan's jobs need, by name.
#[derive(Default)]
pub(crate) struct Licenses(BTreeMap<String, LicenseTimeline>);

#[derive(Default)]
struct LicenseTimeline {
    all: u32,
    /// The number held neither by running jobs nor by this plan's placements.
    free: u32,
    /// By how much the number in use changes at each time.
    changes: BTreeMap<u64, i64>,
    /// The start time and job of each reservation.
    kept: Vec<(u64, JobId)>,
    /// A job in this plan is blocked on this license.
    is_lacked: bool,
    /// The reservation of the first blocked job: start, end and count.
    lacked: Option<(u64, u64, u32)>,
}

/// The job's license shortage in the current state, ignoring any plan.
pub(crate) fn current_shortage(state: &State, spec: &JobSpec) -> Option<Reason> {
    let LicenseShortage { name, needs, free, all } = state.license_lack(spec)?;
    Some(Reason::LicensesBusy { name, needs, free, all, kept_for: None })
}

impl Licenses {
    /// The first license that keeps the job from starting now.
    pub fn lack(&mut self, nodes: &PlanNodes<'_>, spec: &JobSpec) -> Option<Reason> {
        let now_ms = nodes.state.meta.clock_ms;
        for (name, needs) in spec.licenses()? {
            let timeline = self.timeline(nodes, name);
            let kept_for = match *needs > timeline.free {
                true => None,
                false if timeline.free_from(*needs, now_ms, nodes.length_of(spec).0) == Some(now_ms) => continue,
                false => timeline.kept.iter().min().map(|(_, job)| *job),
            };
            let (name, needs, free, all) = (name.clone(), *needs, timeline.free, timeline.all);
            return Some(Reason::LicensesBusy { name, needs, free, all, kept_for });
        }
        None
    }

    /// Counts a job that starts now.
    pub fn take(&mut self, nodes: &PlanNodes<'_>, spec: &JobSpec) {
        let now_ms = nodes.state.meta.clock_ms;
        for (name, count) in spec.licenses().into_iter().flatten() {
            let timeline = self.timeline(nodes, name);
            timeline.free = timeline.free.saturating_sub(*count);
            timeline.add_usage(now_ms, end_of(nodes, spec, now_ms), (*count).into());
        }
    }

    /// When all licenses of the job are free, for as long as it runs; `None` = never. From `ENDLESS_MS` on the time is
    /// unknown. Adds the cost to `steps`.
    pub fn free_from(&mut self, nodes: &PlanNodes<'_>, spec: &JobSpec, steps: &mut u64) -> Option<u64> {
        let mut from_ms = nodes.state.meta.clock_ms;
        let Some(licenses) = spec.licenses() else { return Some(from_ms) };
        loop {
            let before_ms = from_ms;
            for (name, needs) in licenses {
                let timeline = self.timeline(nodes, name);
                *steps += 1 + timeline.changes.len() as u64 / 8;
                from_ms = timeline.free_from(*needs, from_ms, nodes.length_of(spec).0)?;
            }
            if from_ms == before_ms {
                return Some(from_ms);
            }
        }
    }

    /// Reserves the job's licenses from its start. `is_lacking` means that it waits for them rather than for nodes.
    pub fn keep(&mut self, nodes: &PlanNodes<'_>, (job, spec): (JobId, &JobSpec), (from_ms, is_lacking): (u64, bool)) {
        for (name, count) in spec.licenses().into_iter().flatten() {
            let until_ms = end_of(nodes, spec, from_ms);
            let timeline = self.timeline(nodes, name);
            timeline.add_usage(from_ms, until_ms, (*count).into());
            timeline.kept.push((from_ms, job));
            if is_lacking {
                timeline.lacked = Some((from_ms, until_ms, *count));
            }
        }
    }

    /// Marks these licenses as blocking a job. Returns true if none was marked before.
    pub fn is_first(&mut self, licenses: &Counts) -> bool {
        let mut is_first = true;
        for name in licenses.keys() {
            if let Some(timeline) = self.0.get_mut(name) {
                is_first &= !std::mem::replace(&mut timeline.is_lacked, true);
            }
        }
        is_first
    }

    /// Drops the reservations of blocked jobs, before their starts are estimated.
    pub fn give_back(&mut self) {
        for timeline in self.0.values_mut() {
            if let Some((from_ms, until_ms, count)) = timeline.lacked.take() {
                timeline.add_usage(from_ms, until_ms, -i64::from(count));
            }
        }
    }

    fn timeline(&mut self, nodes: &PlanNodes<'_>, name: &str) -> &mut LicenseTimeline {
        self.0.entry(name.to_owned()).or_insert_with(|| LicenseTimeline::new(nodes, name))
    }
}

/// When the job ends if it starts then; for one without a time limit `ENDLESS_MS`.
fn end_of(nodes: &PlanNodes<'_>, spec: &JobSpec, from_ms: u64) -> u64 {
    let end_ms = nodes.length_of(spec).0.map_or(ENDLESS_MS, |length| from_ms.saturating_add(length));
    end_ms.max(from_ms.saturating_add(1))
}

impl LicenseTimeline {
    fn new(nodes: &PlanNodes<'_>, name: &str) -> Self {
        let (state, all) = (nodes.state, nodes.state.licenses_of(name));
        let now_ms = state.meta.clock_ms;
        let mut timeline = Self { all, free: all, ..Self::default() };
        for (token, count) in state.license_holders(name) {
            let end_ms = state.leases.get(&token).and_then(|lease| lease_end_ms(state, &lease.value));
            let end_ms = if nodes.optimistic { 0 } else { end_ms.unwrap_or(ENDLESS_MS) };
            timeline.free = timeline.free.saturating_sub(count);
            timeline.add_usage(now_ms, end_ms.max(now_ms.saturating_add(1)), count.into());
        }
        timeline
    }

    fn add_usage(&mut self, from_ms: u64, until_ms: u64, count: i64) {
        *self.changes.entry(from_ms).or_default() += count;
        *self.changes.entry(until_ms).or_default() -= count;
    }

    /// The earliest time from `from_ms` at which `needs` licenses stay free for `length_ms` (`None` = forever).
    fn free_from(&self, needs: u32, from_ms: u64, length_ms: Option<u64>) -> Option<u64> {
        let most = i64::from(self.all) - i64::from(needs);
        if most < 0 {
            return None;
        }
        let until = |start: u64| length_ms.map_or(u64::MAX, |length| start.saturating_add(length.max(1)));
        let (mut used, mut start) = (0i64, Some(from_ms));
        for (time, change) in &self.changes {
            if start.is_some_and(|start| until(start) <= *time) {
                break;
            }
            used += change;
            start = if used > most { None } else { start.or(Some(from_ms.max(*time))) };
        }
        start.filter(|start| *start < u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_from_finds_the_earliest_time_with_enough_licenses_for_the_whole_run() {
        let mut timeline = LicenseTimeline { all: 3, ..LicenseTimeline::default() };
        timeline.add_usage(10, 50, 2);
        timeline.add_usage(10, 100, 1);
        // Kept for a job that goes first.
        timeline.add_usage(80, 90, 2);
        assert_eq!(timeline.free_from(1, 10, Some(30)), Some(50));
        assert_eq!(timeline.free_from(2, 10, Some(30)), Some(50));
        assert_eq!(timeline.free_from(2, 10, Some(31)), Some(90));
        assert_eq!(timeline.free_from(2, 10, None), Some(90));
        assert_eq!(timeline.free_from(3, 10, None), Some(100));
        assert_eq!(timeline.free_from(4, 10, Some(1)), None);
        timeline.add_usage(10, u64::MAX, 1);
        assert_eq!(timeline.free_from(3, 10, None), None);
    }
}
