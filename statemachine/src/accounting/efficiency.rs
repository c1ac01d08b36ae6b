//! Where the cluster's GPU time went, by day, from feature level 3 on.
//!
//! Capacity is booked whenever the number of GPUs or of out-of-service GPUs changes, and an attempt when its lease
//! closes. Reports add what is still open. Free time is the remainder.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::periods::{DAY_MS, Days, book, day_of, is_bounded, midnight_ms};
use super::usage::MAX_BOOKED_DURATION_MS;
use crate::collections::table::Table;
use crate::id::{NodeId, ReservationId};
use crate::record::*;
use crate::state::State;
use crate::state::violation::{Violation, must};

/// The tables that determine the capacity, as they were before an entry.
pub(crate) struct CapacityInputs {
    nodes: Table<NodeId, Versioned<Node>>,
    allocs: Table<NodeId, Alloc>,
    reservations: Table<ReservationId, Reservation>,
}

/// Splits a range of Unix times at midnight.
fn by_day(times: Range<i64>) -> impl Iterator<Item = (u32, Range<i64>)> {
    let days = day_of(times.start)..=day_of(times.end);
    let part = move |day| (day, times.start.max(midnight_ms(day))..times.end.min(midnight_ms(day) + DAY_MS));
    days.map(part).filter(|(_, part)| !part.is_empty())
}

fn length_ms(times: Range<i64>) -> u64 {
    times.end.saturating_sub(times.start).try_into().unwrap_or(0)
}

impl GpuTime {
    fn held_ms(&self) -> u64 {
        self.busy_ms.saturating_add(self.idle_ms).saturating_add(self.lost_ms)
    }

    pub fn free_ms(&self) -> u64 {
        self.capacity_ms.saturating_sub(self.held_ms()).saturating_sub(self.out_of_service_ms)
    }

    /// Below feature level 4, a gang is charged for GPUs that it has released, even if they are reused or out of service.
    /// Free time absorbs that overlap; on a day without enough of it, held time takes precedence.
    fn resolve_overlap(&mut self) {
        self.capacity_ms = self.capacity_ms.max(self.held_ms());
        self.out_of_service_ms = self.out_of_service_ms.min(self.capacity_ms - self.held_ms());
    }
}

impl State {
    pub(crate) fn capacity_inputs(&self) -> CapacityInputs {
        CapacityInputs {
            nodes: self.nodes.clone(),
            allocs: self.allocs.clone(),
            reservations: self.reservations.clone(),
        }
    }

    /// Recounts the nodes that an entry changed.
    pub(crate) fn update_capacity(&mut self, before: &CapacityInputs) {
        if self.meta.level < 3 {
            return;
        }
        let mut changed: BTreeSet<NodeId> = BTreeSet::new();
        if !self.nodes.is_same(&before.nodes) {
            changed.extend(self.nodes.changed_since(&before.nodes));
        }
        if !self.allocs.is_same(&before.allocs) {
            changed.extend(self.allocs.changed_since(&before.allocs));
        }
        if !self.reservations.is_same(&before.reservations) {
            for id in self.reservations.changed_since(&before.reservations) {
                let versions = self.reservations.get(id).into_iter().chain(before.reservations.get(id));
                changed.extend(versions.flat_map(|reservation| &reservation.nodes));
            }
        }
        for id in changed {
            self.recount_capacity(id, self.is_recorded_unreachable(id));
        }
        // The cluster has just reached level 3.
        if self.node_capacity.len() < self.nodes.len() {
            for (id, _) in self.nodes.clone().iter() {
                self.recount_capacity(*id, self.is_recorded_unreachable(*id));
            }
        }
    }

    /// For accounting only: scheduling uses the leader's more recent view.
    pub fn is_recorded_unreachable(&self, id: NodeId) -> bool {
        self.node_capacity.get(&id).is_some_and(|node| node.is_unreachable)
    }

    pub(crate) fn recount_capacity(&mut self, id: NodeId, is_unreachable: bool) {
        let (old, new) = (self.node_capacity.get(&id).copied(), self.count_capacity(id, is_unreachable));
        if old == new || self.meta.level < 3 {
            return;
        }
        match new {
            Some(new) => self.node_capacity.insert(id, new),
            None => drop(self.node_capacity.remove(&id)),
        }
        self.book_gpu_time(self.unbooked_capacity());
        let (old, new, now_ms) = (old.unwrap_or_default(), new.unwrap_or_default(), self.meta.real_ms());
        let meter = self.meta.capacity.get_or_insert(CapacityMeter { started_ms: now_ms, ..CapacityMeter::default() });
        meter.gpus = meter.gpus.saturating_sub(old.gpus).saturating_add(new.gpus);
        meter.out_milli = meter.out_milli.saturating_sub(old.out_milli).saturating_add(new.out_milli);
        (meter.booked_ms, meter.booked_wall_ms) = (now_ms, self.meta.wall_ms);
    }

    fn count_capacity(&self, id: NodeId, is_unreachable: bool) -> Option<NodeCapacity> {
        let (node, alloc) = (&self.nodes.get(&id)?.value, self.allocs.get(&id)?);
        let in_maintenance = self.reserved_on(id).any(|(_, window)| window.is_maintenance() && window.begun.is_some());
        let is_out = is_unreachable || in_maintenance || node.admin != NodeAdmin::Ready;
        let orphaned = alloc.orphans.iter().fold(0, |mask, orphan| mask | orphan.gpus);
        let mut count = NodeCapacity { is_unreachable, ..NodeCapacity::default() };
        for (slot, gpu) in (0..128u8).zip(&node.gpus) {
            let held_milli =
                || -> u32 { self.gpu_holders(id, slot).map(|(_, part)| GpuShare::milli_or_full(part.share)).sum() };
            if !gpu.is_present() && held_milli() == 0 {
                continue;
            }
            count.gpus += 1;
            if is_out || gpu.health != GpuHealth::Ok || (orphaned >> slot) & 1 == 1 {
                count.out_milli += u64::from(MILLI_PER_GPU.saturating_sub(held_milli()));
            }
        }
        Some(count)
    }

    fn unbooked_capacity(&self) -> Vec<(u32, GpuTime)> {
        let Some(meter) = self.meta.capacity.filter(|meter| meter.gpus > 0) else { return Vec::new() };
        let now_ms = self.meta.wall_ms;
        let from_ms = self.wall_of(meter.booked_ms).max(now_ms.saturating_sub_unsigned(MAX_BOOKED_DURATION_MS));
        // A leader whose clock was far ahead inflates real time, which must not book past days again.
        let from_ms = if meter.booked_wall_ms <= now_ms { from_ms.max(meter.booked_wall_ms) } else { from_ms };
        let time = |ms: u64| GpuTime {
            capacity_ms: ms.saturating_mul(meter.gpus),
            out_of_service_ms: gpu_ms(ms, meter.out_milli),
            ..GpuTime::default()
        };
        by_day(from_ms..now_ms).map(|(day, times)| (day, time(length_ms(times)))).collect()
    }

    /// `verdict` is `None` while the lease is open. Agents report an attempt's load when it ends.
    pub(super) fn attempt_gpu_time(&self, lease: &Lease, verdict: Option<VerdictKind>) -> Vec<(u32, GpuTime)> {
        use VerdictKind::{Cancelled, Succeeded, TimedOut};
        let gpu_milli = lease.amounts.all_milli();
        let Some(meter) = self.meta.capacity.filter(|_| gpu_milli > 0) else { return Vec::new() };
        let course = self.course(lease, verdict);
        let held = course.whole();
        let started_ms = lease.began_ms().map_or(held.end, |ms| self.wall_of(ms));
        let lost_from_ms = match verdict {
            None | Some(Succeeded | Cancelled | TimedOut) => held.end,
            Some(_) if lease.is_reclaimed() => held.end,
            Some(_) => self.checkpointed_ms(lease).map_or(held.start, |ms| self.wall_of(ms)),
        };
        let load = verdict.map_or_else(GpuUse::default, |_| lease.consumed.gpus);
        let gpu_ms = |times: Range<i64>| course.gpu_ms(&times);
        let time = |times: Range<i64>| {
            let kept_until_ms = times.end.min(lost_from_ms);
            let kept_ms = gpu_ms(times.start..kept_until_ms);
            let ran_ms = gpu_ms(times.start.max(started_ms)..kept_until_ms);
            let measured = (u128::from(ran_ms) * u128::from(load.busy_sum)).checked_div(u128::from(load.looks) * 100);
            let busy_ms = measured.and_then(|ms| u64::try_from(ms).ok()).map_or(ran_ms, |ms| ms.min(ran_ms));
            GpuTime {
                busy_ms,
                unmeasured_ms: if measured.is_none() { ran_ms } else { 0 },
                idle_ms: kept_ms.saturating_sub(busy_ms),
                lost_ms: gpu_ms(times).saturating_sub(kept_ms),
                ..GpuTime::default()
            }
        };
        by_day(held.start.max(self.wall_of(meter.started_ms))..held.end)
            .map(|(day, times)| (day, time(times)))
            .collect()
    }

    pub(super) fn book_gpu_time(&mut self, rows: Vec<(u32, GpuTime)>) {
        for (day, time) in rows {
            book(&mut self.gpu_time, Period::Day(day).first_key(), &time);
        }
    }

    /// GPU time on these days up to the state's time, and the days covered: more where only months are kept.
    pub fn efficiency(&self, days: Days) -> (Days, BTreeMap<Period, GpuTime>) {
        let mut open: BTreeMap<u32, GpuTime> = self.unbooked_capacity().into_iter().collect();
        for (day, time) in self.leases.iter().flat_map(|(_, lease)| self.attempt_gpu_time(&lease.value, None)) {
            open.entry(day).or_default().add(&time);
        }
        // Booking into a copy puts open time into the same rows as the rest, also where days were merged into months.
        let mut table = self.gpu_time.clone();
        for (day, time) in open {
            book(&mut table, Period::Day(day).first_key(), &time);
        }
        let days = days.as_kept(&table);
        let mut rows: BTreeMap<Period, GpuTime> = days.rows(&table).map(|(key, time)| (key.period, *time)).collect();
        rows.values_mut().for_each(GpuTime::resolve_overlap);
        (days, rows)
    }

    pub(super) fn check_gpu_time(&self) -> Result<(), Violation> {
        must(is_bounded(&self.gpu_time), "accounts_bounded", || format!("{} rows of GPU time", self.gpu_time.len()))?;
        for (key, time) in self.gpu_time.iter() {
            let adds_up = time.out_of_service_ms <= time.capacity_ms && time.unmeasured_ms <= time.busy_ms;
            must(adds_up, "accounts_add_up", || format!("{:?} has {time:?}", key.period))?;
        }
        let meter = self.meta.capacity.unwrap_or_default();
        let sums = self.node_capacity.iter().fold((0u64, 0u64), |(gpus, out_milli), (_, node)| {
            (gpus.saturating_add(node.gpus), out_milli.saturating_add(node.out_milli))
        });
        must(sums == (meter.gpus, meter.out_milli), "accounts_add_up", || format!("nodes have {sums:?}, not {meter:?}"))
    }
}
