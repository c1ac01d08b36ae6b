//! A node's status as every listing, page and metric shows it.

use vocabulary::NodeState;

use crate::record::{MissingGpu, Node, NodeAdmin};
use crate::state::State;

/// The author of what the cluster does or observes by itself.
pub const CLUSTER_AUTHOR: &str = "ares";
/// The actor of commands that are proposed after the site's fencing program has run.
pub const FENCING_ACTOR: &str = "node fencing";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeStatus {
    Ready,
    Out,
    Silent,
}

impl NodeStatus {
    pub const ALL: [Self; 3] = [Self::Ready, Self::Out, Self::Silent];

    pub fn name(self) -> &'static str {
        let shared = match self {
            Self::Ready => NodeState::Ready,
            Self::Out => NodeState::Out,
            Self::Silent => NodeState::Silent,
        };
        shared.name()
    }
}

impl Node {
    /// A node that is out of service may be switched off, so its silence does not change its status.
    pub fn status(&self, is_silent: bool) -> NodeStatus {
        match self.admin {
            NodeAdmin::Out { .. } => NodeStatus::Out,
            NodeAdmin::Ready if is_silent => NodeStatus::Silent,
            NodeAdmin::Ready => NodeStatus::Ready,
        }
    }

    /// The wall time at which the node got this status, and the author; `None` if that is not recorded.
    pub fn status_since(&self, status: NodeStatus) -> Option<(i64, &str)> {
        let history = &self.history;
        let service = history.service.as_ref().map(|stamp| (stamp.wall_ms, stamp.author.as_str()));
        let contact = (history.contact_wall_ms != 0).then_some((history.contact_wall_ms, CLUSTER_AUTHOR));
        match status {
            NodeStatus::Out => service,
            NodeStatus::Silent => contact.filter(|_| history.is_silent),
            NodeStatus::Ready => service.max(contact).filter(|_| !history.is_silent),
        }
    }
}

impl State {
    /// The node's missing GPUs, without those that have turned up in another node.
    pub fn missing_gpus<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = &'a MissingGpu> {
        node.missing_gpus.iter().filter(|gpu| !self.index.gpus.contains_key(&gpu.uuid))
    }
}
