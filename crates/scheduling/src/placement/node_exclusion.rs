//! Keeps a job off the nodes on which it or its array failed, and jobs that may crash nodes apart, as if they named the
//! nodes in `--exclude`. An exclusion is ignored while no other node in service could run the job.
//! `statemachine::jobs::node_exclusion` decides which nodes these are.

use statemachine::jobs::node_exclusion::Exclusions;
use statemachine::record::Job;
use statemachine::spec::Shape;
use statemachine::{JobId, NodeId};

use crate::explain::bottleneck::bottleneck;
use crate::explain::reason::Reason;
use crate::plan::cycle::{Cycle, cap_group};

impl<'a> Cycle<'a> {
    /// The shapes that are tried for a job, the largest first.
    pub(crate) fn sizes_of(&mut self, id: JobId, job: &'a Job) -> &'a [Shape] {
        let state = self.nodes.state;
        let known = (state, &mut self.cache.layout_cache, &mut self.cache.fleet);
        let sizes = self.layouts.sizes_of(known, &job.spec, &mut self.steps);
        let mut exclusions = state.exclusions(id, job);
        if exclusions.is_empty() {
            return sizes;
        }
        if !exclusions.of_losses.is_empty() {
            self.steps += (state.leases.len() + self.plan.places.len()) as u64;
            exclusions.of_suspects.extend(self.nodes_given_to_other_suspects(id));
        }
        self.nodes.set_job(&job.spec);
        let end_ms = match job.spec.limit_ms {
            0 => u64::MAX,
            limit_ms => state.meta.clock_ms.saturating_add(limit_ms).saturating_add(job.spec.kill_grace_ms),
        };
        let key = (self.nodes.inside(), cap_group(job), end_ms, sizes, exclusions.clone());
        if let Some(narrowed) = self.narrowed.get(&key) {
            return narrowed;
        }
        // Each kind of exclusion applies if it leaves a node beside the more important ones before it.
        let Exclusions { of_suspects, of_losses, of_array, of_retry } = &exclusions;
        let (mut narrowed, mut excluded) = (sizes, Vec::<NodeId>::new());
        for kind in
            [of_suspects.as_slice(), of_losses, of_array, of_retry.as_slice()].into_iter().filter(|it| !it.is_empty())
        {
            let more = [excluded.as_slice(), kind].concat();
            if let Some(fewer) = self.without(job, end_ms, sizes, &more) {
                (narrowed, excluded) = (fewer, more);
            }
        }
        self.narrowed.insert(key, narrowed);
        narrowed
    }

    /// The nodes on which this plan starts another suspect, or preempts for one.
    fn nodes_given_to_other_suspects(&self, id: JobId) -> Vec<NodeId> {
        let placed = self.plan.places.iter().map(|place| (place.task.job, &place.parts));
        let claimed = self.plan.preempts.iter().map(|preempt| (preempt.task.job, &preempt.parts));
        let of_suspects = placed.chain(claimed).filter(|(job, _)| *job != id && self.nodes.state.is_suspect(*job));
        of_suspects.flat_map(|(_, parts)| parts).map(|part| part.node).collect()
    }

    /// The shapes without these nodes, if the smallest could run on others once they are free. Those that are
    /// reserved before `end_ms` don't count: the job might wait for months.
    fn without(&mut self, job: &Job, end_ms: u64, sizes: &[Shape], nodes: &[NodeId]) -> Option<&'a [Shape]> {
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
        let could_run = (reason == Reason::Soon || reason.ends_with_time())
            && self.ledger.hit_on_all_nodes(state, job, smallest).is_none_or(|hit| !hit.is_permanent());
        could_run.then(|| self.layouts.store(sizes.into()))
    }
}
