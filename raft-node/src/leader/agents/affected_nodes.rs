//! Finds the nodes whose desired set may have changed, from the state's events alone.

use std::collections::{BTreeMap, BTreeSet};

use statemachine::event::Change;
use statemachine::record::Phase;
use statemachine::{NodeId, Revision, State, TaskKey, Token};

/// What may have changed in a node's desired set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Affected {
    All,
    Leases(BTreeSet<Token>),
}

/// Keeps the nodes of each live lease, because the event of a closed lease names only its token.
pub struct AffectedNodes {
    seen: Revision,
    nodes: BTreeMap<Token, Vec<NodeId>>,
}

impl AffectedNodes {
    pub fn new(state: &State) -> Self {
        let nodes = state
            .leases
            .iter()
            .map(|(token, lease)| (*token, lease.value.parts.iter().map(|part| part.node).collect()));
        Self { seen: state.meta.rev, nodes: nodes.collect() }
    }

    /// Nodes whose desired set may have changed since the last call; `None`: any may have, since events were missed.
    pub fn follow(&mut self, state: &State) -> Option<BTreeMap<NodeId, Affected>> {
        let Ok(events) = state.events_since(self.seen) else {
            *self = Self::new(state);
            return None;
        };
        let mut touched = BTreeMap::new();
        for event in events {
            match &event.what {
                Change::LeaseShown { token, lease } => {
                    let nodes: Vec<NodeId> = lease.parts.iter().map(|part| part.node).collect();
                    touch(&mut touched, &nodes, *token);
                    self.nodes.insert(*token, nodes);
                }
                Change::LeaseClosed { token } => {
                    touch(&mut touched, &self.nodes.remove(token).unwrap_or_default(), *token)
                }
                // The desired set carries the node's epoch and host.
                Change::NodeShown { node, .. } | Change::NodeGone { node, .. } => {
                    touched.insert(*node, Affected::All);
                }
                // The same event reports a changed time limit, which the node of a running job must learn.
                Change::JobSubmitted { job } => {
                    let task = state.tasks.get(&TaskKey::only(*job)).map(|task| &task.value.phase);
                    if let Some(Phase::Leased { token }) = task {
                        touch(&mut touched, self.nodes.get(token).map_or(&[], Vec::as_slice), *token);
                    }
                }
                _ => {}
            }
        }
        self.seen = state.meta.rev;
        Some(touched)
    }
}

fn touch(touched: &mut BTreeMap<NodeId, Affected>, nodes: &[NodeId], token: Token) {
    for node in nodes {
        if let Affected::Leases(tokens) = touched.entry(*node).or_insert(Affected::Leases(BTreeSet::new())) {
            tokens.insert(token);
        }
    }
}
