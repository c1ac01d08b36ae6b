//! The levels of the network, given by labels of the nodes, and how close together a gang's nodes must be.
//!
//! Two nodes are in the same domain of a level if both have its label, and agree on it and on the labels of the
//! levels outside it. A node without the label is in no domain of that level.

use crate::id::NodeId;
use crate::record::Node;
pub use crate::record::nodes::topology::{Level, Topology};
use crate::spec::Shape;
use crate::state::State;

/// A node's domain at each level; empty = no label.
pub type Path<'a> = [&'a str; Level::ALL.len()];

/// The path down to this level. The node must have a domain there.
pub fn down_to(path: Path<'_>, level: Level) -> Path<'_> {
    let mut domain = path;
    domain[level as usize + 1..].fill("");
    domain
}

impl Node {
    pub fn path(&self) -> Path<'_> {
        Level::ALL.map(|level| self.labels.get(level.name()).map_or("", String::as_str))
    }

    /// The node's domain at this level.
    pub fn domain(&self, level: Level) -> Option<Path<'_>> {
        let path = self.path();
        (!path[level as usize].is_empty()).then(|| down_to(path, level))
    }
}

impl Shape {
    /// The level at which all nodes must share a domain; `None` for a single node.
    pub fn required_level(&self) -> Option<Level> {
        self.topology.filter(|topology| topology.required && self.nodes > 1).map(|topology| topology.level)
    }
}

impl State {
    /// The nodes are as close together as the shape requires.
    pub fn are_near_enough(&self, shape: &Shape, nodes: impl IntoIterator<Item = NodeId>) -> bool {
        let Some(level) = shape.required_level() else { return true };
        let mut domains = nodes.into_iter().map(|id| self.nodes.get(&id)?.value.domain(level));
        domains.next().flatten().is_some_and(|first| domains.all(|other| other == Some(first)))
    }
}
