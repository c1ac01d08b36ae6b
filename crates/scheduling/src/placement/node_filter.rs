//! Evaluates node selectors, once for each set of nodes with the same labels, devices and missing prerequisites.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use statemachine::collections::table::Table;
use statemachine::nodes::selector::Selector;
use statemachine::record::{Counts, Node, Versioned};
use statemachine::{GpuTypeId, NodeId};

/// Nodes by the number of their group.
pub(crate) type NodesByGroup = BTreeMap<usize, Vec<NodeId>>;

/// The nodes that a job may use, as an allow list or a deny list.
#[derive(Clone, Debug, Default)]
pub(crate) struct AllowedNodes {
    /// In the order of their ids.
    pub listed: Arc<Vec<NodeId>>,
    /// The job may use exactly the nodes that are not listed.
    pub is_deny_list: bool,
    /// The listed nodes by group. Valid until any node changes its group.
    pub grouped: Arc<NodesByGroup>,
    /// How many nodes the job may use.
    pub count: usize,
}

impl AllowedNodes {
    pub fn allows(&self, id: NodeId) -> bool {
        self.listed.binary_search(&id).is_ok() != self.is_deny_list
    }

    /// The listed nodes, unless this is a deny list.
    pub fn allow_list(&self) -> Option<&[NodeId]> {
        (!self.is_deny_list).then_some(&**self.listed)
    }
}

/// What selectors ask of a node beside its name: its labels, the accounts and things that it lacks, its devices,
/// its GPU sizes and what its agent is too old for.
type NodeAttributes = (BTreeMap<String, String>, BTreeSet<String>, Counts, BTreeSet<(GpuTypeId, u32)>, [bool; 4]);

/// All nodes indexed by the attributes that selectors test.
#[derive(Clone, Debug, Default)]
pub(crate) struct AttributeIndex {
    by_attributes: BTreeMap<NodeAttributes, BTreeSet<NodeId>>,
    by_name: BTreeMap<String, NodeId>,
}

impl AttributeIndex {
    pub fn new(nodes: &Table<NodeId, Versioned<Node>>) -> Self {
        let mut index = Self::default();
        nodes.iter().for_each(|(id, node)| index.enter(*id, &node.value));
        index
    }

    pub fn enter(&mut self, id: NodeId, node: &Node) {
        self.by_attributes.entry(attributes_of(node)).or_default().insert(id);
        self.by_name.insert(node.name.clone(), id);
    }

    pub fn leave(&mut self, id: NodeId, node: &Node) {
        if let Entry::Occupied(mut alike) = self.by_attributes.entry(attributes_of(node)) {
            alike.get_mut().remove(&id);
            if alike.get().is_empty() {
                alike.remove();
            }
        }
        // Another node may have the name by now.
        if self.by_name.get(&node.name) == Some(&id) {
            self.by_name.remove(&node.name);
        }
    }

    /// The number of distinct attribute sets, each of which a selector is evaluated on.
    pub fn len(&self) -> usize {
        self.by_attributes.len()
    }

    /// The nodes that the selector allows, or those that it denies if they are fewer, with
    /// `AllowedNodes::is_deny_list`.
    pub fn choose(&self, nodes: &Table<NodeId, Versioned<Node>>, selector: &Selector) -> (Vec<NodeId>, bool) {
        let named = |names: &BTreeSet<String>| -> BTreeSet<NodeId> {
            names.iter().filter_map(|name| self.by_name.get(name).copied()).collect()
        };
        if let Some(names) = [&selector.server_nodes, &selector.only].into_iter().find(|names| !names.is_empty()) {
            let allows = |id: &NodeId| nodes.get(id).is_some_and(|node| selector.allows(&node.value));
            return (named(names).into_iter().filter(allows).collect(), false);
        }
        let nameless = Selector { without: BTreeSet::new(), ..selector.clone() };
        let allows = |alike: &BTreeSet<NodeId>| {
            let first = alike.first().and_then(|id| nodes.get(id));
            first.is_some_and(|node| nameless.allows(&node.value))
        };
        let (allowed, others): (Vec<_>, Vec<_>) = self.by_attributes.values().partition(|&alike| allows(alike));
        let count = |sets: &[&BTreeSet<NodeId>]| sets.iter().map(|alike| alike.len()).sum::<usize>();
        let is_deny_list = count(&others) < count(&allowed);
        let fewer = if is_deny_list { others } else { allowed };
        let mut listed: BTreeSet<NodeId> = fewer.into_iter().flatten().copied().collect();
        let without = named(&selector.without);
        if is_deny_list {
            listed.extend(without)
        } else {
            listed.retain(|id| !without.contains(id))
        }
        (listed.into_iter().collect(), is_deny_list)
    }
}

fn attributes_of(node: &Node) -> NodeAttributes {
    (node.labels.clone(), node.lacks.clone(), node.devices.counts(), node.gpu_sizes(), node.agent_limits())
}
