//! Counts the idle nodes of each rack. Jobs on one node go where the fewest are, so that other racks stay whole
//! for gangs.

use std::collections::BTreeMap;

use statemachine::NodeId;
use statemachine::nodes::network_domain::{Level, Path};

use crate::placement::node_map::NodeMap;

#[derive(Clone, Debug, Default)]
pub(crate) struct Racks {
    by_path: BTreeMap<[String; Level::ALL.len()], usize>,
    of_node: NodeMap<usize>,
    /// The number of idle nodes, by rack.
    idle: Vec<usize>,
}

impl Racks {
    /// The number of the node's rack, if it is in one.
    pub fn rack_of(&self, id: NodeId) -> Option<usize> {
        self.of_node.get(&id).copied()
    }

    /// The number of idle nodes in the rack; 0 for none.
    pub fn idle(&self, rack: Option<usize>) -> usize {
        rack.map_or(0, |rack| self.idle[rack])
    }

    /// Notes the rack of a node, if it is in one. The node must not count as idle.
    pub fn enter(&mut self, id: NodeId, path: Option<Path<'_>>) {
        self.of_node.remove(&id);
        let Some(path) = path else { return };
        let next = self.idle.len();
        let rack = *self.by_path.entry(path.map(str::to_owned)).or_insert(next);
        if rack == next {
            self.idle.push(0);
        }
        self.of_node.insert(id, rack);
    }

    /// Counts one idle node more, or one less.
    pub fn count(&mut self, rack: Option<usize>, is_idle: bool) {
        if let Some(rack) = rack {
            self.idle[rack] = if is_idle { self.idle[rack] + 1 } else { self.idle[rack] - 1 };
        }
    }
}
