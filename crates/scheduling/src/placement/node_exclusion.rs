//! Keeps a job off the nodes on which it or its array failed, as if it named them in `--exclude`. An exclusion is
//! ignored while no other node in service could run the job. `statemachine::jobs::node_exclusion` decides which nodes
//! these are.

use statemachine::record::Job;
use statemachine::spec::Shape;
use statemachine::{JobId, NodeId, TenantId};

use crate::explain::bottleneck::bottleneck;
use crate::explain::reason::Reason;
use crate::plan::cycle::Cycle;
use crate::queue::quota::PlannedUsage;

impl<'a> Cycle<'a> {
    /// The shapes that are tried for a job, the largest first.
    pub(crate) fn sizes_of(&mut self, id: JobId, job: &'a Job) -> &'a [Shape] {
        let state = self.nodes.state;
        let known = (state, &mut self.cache.layout_cache, &mut self.cache.fleet);
        let sizes = self.layouts.sizes_of(known, &job.spec, &mut self.steps);
        let exclusions = state.exclusions(id, job);
        if exclusions.is_empty() {
            return sizes;
        }
        self.nodes.set_job(&job.spec);
        let end_ms = match job.spec.limit_ms {
            0 => u64::MAX,
            limit_ms => state.meta.clock_ms.saturating_add(limit_ms).saturating_add(job.spec.kill_grace_ms),
        };
        let key = (self.nodes.inside(), job.tenant, end_ms, sizes, exclusions.clone());
        if let Some(narrowed) = self.narrowed.get(&key) {
            return narrowed;
        }
        let (of_array, of_retry) = (exclusions.of_array.as_slice(), exclusions.of_retry.as_slice());
        let both = [of_array, of_retry].concat();
        let either = [of_array, of_retry].into_iter().filter(|nodes| (1..both.len()).contains(&nodes.len()));
        let mut choices = [both.as_slice()].into_iter().chain(either);
        let narrowed = choices.find_map(|nodes| self.without(job.tenant, end_ms, sizes, nodes)).unwrap_or(sizes);
        self.narrowed.insert(key, narrowed);
        narrowed
    }

    /// The shapes without these nodes, if the smallest could run on others once they are free. Those that are
    /// reserved before `end_ms` don't count: the job might wait for months.
    fn without(&mut self, tenant: TenantId, end_ms: u64, sizes: &[Shape], nodes: &[NodeId]) -> Option<&'a [Shape]> {
        let state = self.nodes.state;
        let mut sizes = sizes.to_vec();
        for shape in &mut sizes {
            let names = nodes.iter().map(|node| state.node_name(*node).to_owned());
            shape.node_selector.get_or_insert_default().without.extend(names);
        }
        let mut smallest = sizes.last()?.clone();
        let reserved = self.nodes.reserved_by(end_ms).map(|node| state.node_name(node).to_owned());
        smallest.node_selector.get_or_insert_default().without.extend(reserved);
        let smallest = &smallest;
        let reason = bottleneck(&self.nodes, self.cache, smallest);
        self.steps += self.cache.fleet.scan_cost(smallest);
        let quota = || PlannedUsage::default().hit_on_all_nodes(state, tenant, smallest);
        let could_run =
            (reason == Reason::Soon || reason.ends_with_time()) && quota().is_none_or(|hit| !hit.is_infeasible());
        could_run.then(|| self.layouts.store(sizes.into()))
    }
}
