//! A new leader renews short leases before it plans or accepts jobs, since all agents reconnect at once. Pure.

use std::collections::BTreeSet;

use statemachine::{NodeId, State};

/// A longer lease outlasts the reconnects even under load.
const MAX_URGENT_TTL_MS: u64 = 120_000;
/// This many nodes can reconnect alongside other work, so neither a small cluster nor a dead rack causes a wait.
const MAX_STRAGGLERS: usize = 200;
/// Below the default timeout of clients.
const MAX_WAIT_MS: u64 = 12_000;

pub struct Takeover {
    awaited: BTreeSet<NodeId>,
}

impl Takeover {
    pub fn new(state: &State) -> Self {
        let urgent = state.leases.iter().filter(|(_, lease)| lease.value.ttl_ms <= MAX_URGENT_TTL_MS);
        Self { awaited: urgent.flat_map(|(_, lease)| &lease.value.parts).map(|part| part.node).collect() }
    }

    pub fn record_renewal(&mut self, node: NodeId) {
        self.awaited.remove(&node);
    }

    /// `now_ms` counts from the start of the term.
    pub fn is_pending(&self, now_ms: u64) -> bool {
        self.awaited.len() > MAX_STRAGGLERS && now_ms < MAX_WAIT_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::world::{World, new_node, one_gpu};

    #[test]
    fn a_new_leaders_takeover_lasts_while_many_short_leases_await_renewal() {
        let mut world = World::new();
        let [short, _long] = [(1, MAX_URGENT_TTL_MS), (2, MAX_URGENT_TTL_MS + 1)].map(|(number, ttl_ms)| {
            let (node, _) = world.register(new_node(&format!("n{number}"), number, 1));
            let mut submit = one_gpu();
            submit.spec.lease_ttl_ms = ttl_ms;
            let job = world.submit(submit);
            world.place(job, &[node]).unwrap();
            node
        });
        let mut takeover = Takeover::new(&world.state);
        assert!(!takeover.is_pending(0));
        takeover.awaited.extend((1_000..).map(NodeId).take(MAX_STRAGGLERS));
        assert!(takeover.is_pending(MAX_WAIT_MS - 1) && !takeover.is_pending(MAX_WAIT_MS));
        takeover.record_renewal(short);
        assert!(!takeover.is_pending(0));
    }
}
