//! Steers a job that accepts several GPU types to those for which its caps have room. The choice of nodes knows no caps,
//! and would otherwise offer it the same capped type in every cycle.

use statemachine::GpuTypeId;
use statemachine::record::Job;
use statemachine::rules::caps::Resource;
use statemachine::spec::Shape;

use crate::explain::bottleneck::bottleneck;
use crate::plan::cycle::Cycle;
use crate::queue::demand::{Demand, accepted_types};
use crate::queue::ledger::{Accounts, Beside};

/// The shapes in which a job is tried, the largest first.
#[derive(Clone, Copy)]
pub(crate) struct Sizes<'a> {
    pub to_place: &'a [Shape],
    /// The smallest size with the types whose shared caps are full. Preempting within such a cap frees it.
    pub to_preempt_for: Option<&'a Shape>,
}

impl<'a> Cycle<'a> {
    /// `nodes` must be set to the job.
    pub(crate) fn within_type_caps(&mut self, job: &Job, sizes: &'a [Shape]) -> Sizes<'a> {
        let state = self.nodes.state;
        let unchanged = Sizes { to_place: sizes, to_preempt_for: None };
        let Some(smallest) = sizes.last() else { return unchanged };
        if smallest.gpu_types.len() == 1 || smallest.mix_types || !self.ledger.has_type_limits(state, job) {
            return unchanged;
        }
        let beside = Beside::AllUntil(self.nodes.room_until(&job.spec));
        // Only the GPUs, so that no other limit hides that of a type.
        let gpus = Demand { cores: 0, mem_mib: 0, ..Demand::of_shape(smallest) };
        let mut open = Vec::new();
        let mut capped = Vec::new();
        let mut full_for_now = Vec::new();
        for gpu_type in accepted_types(smallest, self.cache.fleet.capacity()) {
            let demand = gpus.with_type(gpu_type);
            let own_hit = self.ledger.hit(state, job, &demand, Accounts::PerUser, beside);
            match own_hit.or_else(|| self.ledger.hit(state, job, &demand, Accounts::Shared, beside)) {
                Some(hit) if hit.what == Resource::GpusOf(gpu_type) => {
                    capped.push(gpu_type);
                    if hit.account.is_shared() && !hit.is_permanent() {
                        full_for_now.push(gpu_type);
                    }
                }
                _ => open.push(gpu_type),
            }
        }
        if capped.is_empty() || open.is_empty() {
            return unchanged;
        }
        match self.with_types(sizes, open) {
            Some(to_place) => {
                Sizes { to_place, to_preempt_for: self.with_types(sizes, full_for_now).and_then(<[_]>::last) }
            }
            // Only capped types could run the job, so its reason must be that cap.
            None => Sizes { to_place: self.with_types(sizes, capped).unwrap_or(sizes), to_preempt_for: None },
        }
    }

    /// The sizes with these types alone, if the smallest could then run once nodes are free.
    fn with_types(&mut self, sizes: &'a [Shape], types: Vec<GpuTypeId>) -> Option<&'a [Shape]> {
        if types.is_empty() {
            return None;
        }
        let key = (self.nodes.inside(), sizes, types);
        if let Some(known) = self.typed.get(&key) {
            return *known;
        }
        let typed: Vec<Shape> =
            sizes.iter().map(|size| Shape { gpu_types: key.2.as_slice().into(), ..size.clone() }).collect();
        let smallest = typed.last()?;
        self.steps += self.cache.fleet.scan_cost(smallest);
        let could_run = !bottleneck(&self.nodes, self.cache, smallest).outlasts_jobs();
        let typed = could_run.then(|| self.layouts.store(typed.into()));
        *self.typed.entry(key).or_insert(typed)
    }
}
