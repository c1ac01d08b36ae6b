//! The measured load and memory of each node. Every heartbeat repeats them, so they are kept for one term only.

use std::collections::BTreeMap;
use std::sync::Mutex;

use proto::v1::HostLoad;
use statemachine::NodeId;

use crate::mutex::locked;

#[derive(Default)]
pub struct HostLoads(Mutex<BTreeMap<NodeId, Option<HostLoad>>>);

impl HostLoads {
    pub fn record(&self, node: NodeId, load: Option<HostLoad>) {
        locked(&self.0).insert(node, load);
    }

    pub fn get(&self, node: NodeId) -> Option<HostLoad> {
        *locked(&self.0).get(&node)?
    }
}
