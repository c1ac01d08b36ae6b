//! Finds the nodes on which a job alone would exceed a cap or its tenant's budget. A job's GPU type, its default cores
//! and memory, the GPUs that it blocks and the size of a share by memory all depend on the node.

use std::collections::BTreeMap;

use statemachine::State;
use statemachine::record::Job;
use statemachine::spec::Shape;
use statemachine::tenants::budget::Budgets;

use super::free_resources::PlanNodes;
use crate::explain::bottleneck::bottleneck;
use crate::explain::reason::Reason;
use crate::plan::cache::Cache;
use crate::plan::cycle::{Cycle, cap_group};
use crate::queue::demand::Demand;
use crate::queue::ledger::{Accounts, Beside, Ledger};

/// The shape without the forbidden nodes, or the limit that leaves too few others. `None` if no node is forbidden.
/// `nodes` must be set to the job.
pub(crate) fn without_forbidden(
    nodes: &PlanNodes<'_>,
    cache: &mut Cache,
    job: &Job,
    shape: &Shape,
) -> Option<Result<Shape, Reason>> {
    // The planner places a gang on one type where it can, so prefer the nodes on which that is allowed.
    match without_forbidden_for(nodes, cache, job, shape, shape.nodes)? {
        // With mixed types, only a node's own part is certain.
        Err(_) if shape.mix_types => without_forbidden_for(nodes, cache, job, shape, 1),
        narrowed => Some(narrowed),
    }
}

/// Judges each node as if the job took `alike` nodes of its kind.
fn without_forbidden_for(
    nodes: &PlanNodes<'_>,
    cache: &mut Cache,
    job: &Job,
    shape: &Shape,
    alike: u16,
) -> Option<Result<Shape, Reason>> {
    let state = nodes.state;
    let mut budgets = Budgets::default();
    let mut ledger = Ledger::new(state);
    if !ledger.has_accounts(state, job, Accounts::All) && budgets.lowest(state, job.tenant).is_none() {
        return None;
    }
    let part = Shape { nodes: alike, ..shape.clone() };
    let (mut limits, mut narrowed) = (BTreeMap::new(), shape.clone());
    for (_, node) in state.nodes.iter().filter(|(id, node)| nodes.is_open(**id) && shape.allows(&node.value)) {
        let is_over = |demand| {
            limits.entry(demand).or_insert_with(|| exceeded(state, &mut ledger, &mut budgets, job, demand)).is_some()
        };
        let mut demands = Demand::on_node(state, &node.value, &part).into_iter().peekable();
        if demands.peek().is_some() && demands.all(is_over) {
            narrowed.node_selector.get_or_insert_default().without.insert(node.value.name.clone());
        }
    }
    let limit = limits.into_values().flatten().next().filter(|_| narrowed != *shape)?;
    Some(if bottleneck(nodes, cache, &narrowed).is_infeasible() { Err(limit) } else { Ok(narrowed) })
}

fn exceeded(state: &State, ledger: &mut Ledger, budgets: &mut Budgets, job: &Job, demand: Demand) -> Option<Reason> {
    let quota = ledger.hit(state, job, &demand, Accounts::All, Beside::Started).map(|hit| ledger.reason(state, hit));
    let budget = budgets.shortfall(state, job, demand.gpu_milli.into()).map(Reason::Budget);
    quota.into_iter().chain(budget).find(Reason::is_infeasible)
}

impl<'a> Cycle<'a> {
    /// `sizes` without the forbidden nodes, if there are any and the others suffice.
    pub(crate) fn permitted_sizes(&mut self, job: &'a Job, sizes: &'a [Shape]) -> Option<&'a [Shape]> {
        let key = (self.nodes.inside(), cap_group(job), job.spec.limit_ms, sizes, Default::default());
        let narrowed = match self.narrowed.get(&key) {
            Some(known) => *known,
            None => {
                self.steps += self.nodes.state.nodes.len() as u64;
                let smallest = without_forbidden(&self.nodes, self.cache, job, sizes.last()?).and_then(Result::ok);
                let narrowed = smallest.map_or(sizes, |Shape { node_selector: nodes, .. }| {
                    self.layouts.store(
                        sizes.iter().map(|size| Shape { node_selector: nodes.clone(), ..size.clone() }).collect(),
                    )
                });
                *self.narrowed.entry(key).or_insert(narrowed)
            }
        };
        (narrowed != sizes).then_some(narrowed)
    }
}
