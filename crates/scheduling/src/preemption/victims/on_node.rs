//! Finds the cheapest victims that make room on one node, by branch and bound. If the search is cut short, the result is
//! any set without a needless victim.

use statemachine::jobs::preemption::Reach;
use statemachine::{NodeId, Token};

use super::{VictimSearch, VictimSet};
use crate::compact::CompactSort;
use crate::plan::cache::Cache;
use crate::preemption::cost::Cost;
use crate::preemption::timing::latest_start_ms;

/// Maximum number of sets of victims that are tried on a node.
const MAX_VICTIM_SETS: u32 = 2_048;
/// How many of a limited tenant's cheapest leases are tried, wherever they run, to get a task under the limit.
const MAX_CANDIDATES_PER_LIMIT: usize = 16;
/// Those leases are tried again for each node, so all nodes share this many sets.
const MAX_SETS_UNDER_LIMIT: u32 = 8 * MAX_VICTIM_SETS;

/// The state of the exact search for the cheapest victims on one node.
struct BranchAndBound<'a> {
    /// The candidates, the cheapest first.
    eligible: &'a [Token],
    /// The cost of each candidate.
    costs: &'a [&'a Cost],
    /// All candidates together would take a tenant below its guarantee, so each set must be checked.
    exceeds_surplus: bool,
    /// The set that is being extended.
    chosen: Vec<Token>,
    /// The cheapest set so far that makes room; empty = none is within the bound.
    best: Vec<Token>,
    /// The cost that a set must beat.
    best_cost: Cost,
    /// The number of sets tried.
    examined: u32,
    max_sets: u32,
}

impl VictimSearch<'_, '_> {
    /// The cheapest set of victims there, if it costs less than `bound`.
    pub(super) fn on_node(
        &mut self,
        cache: &mut Cache,
        node: NodeId,
        bound: &Cost,
        steps: &mut u64,
    ) -> Option<VictimSet> {
        *steps += 1;
        if self.fits(cache, node, &[]) {
            return (Cost::default() < *bound).then(|| VictimSet { node, victims: Vec::new(), cost: Cost::default() });
        }
        self.rights.set_nodes([node]);
        let mut eligible = self.eligible_for(node, steps);
        if eligible.is_empty() {
            return None;
        }
        eligible.sort_unstable_by_key(|token| (&self.cost[token], *token));
        let costs: Vec<&Cost> = eligible.iter().map(|token| &self.cost[token]).collect();
        // Any set costs at least as much as the cheapest lease.
        *steps += 1;
        if costs[0] >= bound || !self.fits(cache, node, &eligible) {
            return None;
        }
        // Under the other reaches each check could scan all leases, so `search_with_reach` checks only the result.
        let exceeds_surplus =
            self.reach == Reach::Surplus && self.preemptible.reclaims && self.first_protected(&eligible).is_some();
        let max_sets = match self.under_limits {
            Some(_) => (MAX_SETS_UNDER_LIMIT / self.nodes.state.nodes.len() as u32).min(MAX_VICTIM_SETS),
            None => MAX_VICTIM_SETS,
        };
        let mut walk = BranchAndBound {
            eligible: &eligible,
            costs: &costs,
            exceeds_surplus,
            chosen: Vec::new(),
            best: Vec::new(),
            best_cost: bound.clone(),
            examined: 0,
            max_sets,
        };
        // The exact search only has to beat the greedy set, or the bound if that is lower.
        if let Some(greedy) = self.greedy(cache, node, &mut walk) {
            let cost = self.cost_of(&greedy);
            if cost < *bound {
                (walk.best, walk.best_cost) = (greedy, cost);
            }
        }
        self.walk(cache, node, &mut walk, 0, &Cost::default());
        let BranchAndBound { best: mut victims, mut examined, .. } = walk;
        // A search that was cut short may have left a needless victim, which `apply` would refuse.
        if examined >= max_sets {
            victims = self.spare_on(cache, node, victims, &mut examined);
        }
        *steps += u64::from(examined);
        (!victims.is_empty()).then(|| VictimSet { node, cost: self.cost_of(&victims), victims })
    }

    /// The leases that this task may preempt to start on a node: those that run there and, if a limit blocks the task,
    /// some that count against it elsewhere. Records their costs.
    fn eligible_for(&mut self, node: NodeId, steps: &mut u64) -> Vec<Token> {
        let state = self.nodes.state;
        let here = self.preemptible.by_node.get(&node).map(Vec::as_slice).unwrap_or_default();
        *steps += here.len() as u64;
        let mut eligible: Vec<Token> = here.iter().copied().filter(|token| self.may_end(*token)).collect();
        self.record_costs(&eligible);
        if self.limit_hit(node, &[]).is_some() {
            let under_limits = self.under_limits.take().unwrap_or_else(|| self.cheapest_under_limits(node, steps));
            eligible.extend(under_limits.iter().filter(|token| !here.contains(token) && self.may_end(**token)));
            self.under_limits = Some(under_limits);
        }
        let by_ms = latest_start_ms(state, self.spec, node);
        eligible.retain(|token| {
            by_ms == u64::MAX
                || state.leases.get(token).is_some_and(|lease| state.preempted_end_ms(&lease.value) <= by_ms)
        });
        eligible
    }

    /// The cheapest leases that the task may preempt in each of its shared accounts.
    fn cheapest_under_limits(&mut self, node: NodeId, steps: &mut u64) -> Vec<Token> {
        let state = self.nodes.state;
        let (hit, mut cheapest) = (self.limit_hit(node, &[]), Vec::new());
        for account in self.headroom.accounts() {
            *steps += self.preemptible.all.len() as u64;
            let mut inside = self.preemptible.all.clone();
            inside.retain(|token| {
                let job = state.leases.get(token).and_then(|lease| state.jobs.get(&lease.value.task.job));
                job.is_some_and(|job| state.counts_in(job.value.cap_key(), account)) && self.may_end(*token)
            });
            self.record_costs(&inside);
            // Leases that hold none of what is lacking go last: those without GPUs would otherwise be the cheapest.
            let keyed = inside.into_iter().map(|token| (self.limit_hit(node, &[token]) == hit, token));
            let mut keyed: Vec<(bool, Token)> = keyed.collect();
            keyed.sort_compact(|(is_useless, token)| (*is_useless, &self.cost[token]));
            cheapest.extend(keyed.into_iter().take(MAX_CANDIDATES_PER_LIMIT).map(|(_, token)| token));
        }
        cheapest.sort_unstable();
        cheapest.dedup();
        cheapest
    }

    fn record_costs(&mut self, tokens: &[Token]) {
        let state = self.nodes.state;
        for token in tokens {
            if let Some(lease) = state.leases.get(token)
                && let Some(job) = state.jobs.get(&lease.value.task.job)
            {
                let cost = || Cost::for_lease(state, &self.rights, &job.value, &lease.value);
                self.cost.entry(*token).or_insert_with(cost);
            }
        }
    }

    /// Adds the cheapest leases until the task fits, then spares needless ones, the costliest first. `None` if the cheap
    /// ones use up a surplus that the task needs for others.
    fn greedy(&self, cache: &mut Cache, node: NodeId, walk: &mut BranchAndBound<'_>) -> Option<Vec<Token>> {
        let (mut chosen, mut candidates) = (Vec::new(), walk.eligible.iter());
        loop {
            chosen.push(*candidates.next()?);
            walk.examined += 1;
            if walk.exceeds_surplus && self.first_protected(&chosen).is_some() {
                chosen.pop();
            } else if self.fits(cache, node, &chosen) {
                break;
            }
        }
        Some(self.spare_on(cache, node, chosen, &mut walk.examined))
    }

    /// Spares each victim without which the task still fits on the node. They are sorted by cost, and the costliest is
    /// tried first.
    fn spare_on(&self, cache: &mut Cache, node: NodeId, mut victims: Vec<Token>, examined: &mut u32) -> Vec<Token> {
        for token in victims.clone().into_iter().rev() {
            let others: Vec<Token> = victims.iter().copied().filter(|other| *other != token).collect();
            *examined += 1;
            if self.fits(cache, node, &others) {
                victims = others;
            }
        }
        victims
    }

    /// Tries each way to extend `walk.chosen`, which costs `cost`, by the candidates from `at` on, the cheapest first.
    fn walk(&self, cache: &mut Cache, node: NodeId, walk: &mut BranchAndBound<'_>, at: usize, cost: &Cost) {
        for next in at..walk.eligible.len() {
            let more = cost.clone().plus(walk.costs[next]);
            // Candidates are sorted by cost, so no later one can do better.
            if more >= walk.best_cost || walk.examined >= walk.max_sets {
                return;
            }
            walk.examined += 1;
            walk.chosen.push(walk.eligible[next]);
            let is_allowed = !walk.exceeds_surplus || self.first_protected(&walk.chosen).is_none();
            if is_allowed && self.fits(cache, node, &walk.chosen) {
                walk.best_cost = more;
                walk.best.clone_from(&walk.chosen);
            } else if is_allowed {
                self.walk(cache, node, walk, next + 1, &more);
            }
            walk.chosen.pop();
        }
    }
}
