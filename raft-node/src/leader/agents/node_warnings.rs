//! Agents' warnings about nodes that can still take work. Every heartbeat repeats the warning, so it is kept for one
//! term only.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use statemachine::NodeId;

/// Longest remark, in characters.
const MAX_WARNING_CHARS: usize = 512;

#[derive(Default)]
pub struct NodeWarnings(Mutex<BTreeMap<NodeId, String>>);

impl NodeWarnings {
    /// An empty remark clears the last one.
    pub fn record(&self, node: NodeId, remark: &str) {
        let mut map = self.map();
        if remark.is_empty() {
            map.remove(&node);
        } else if map.get(&node).is_none_or(|known| known != remark) {
            map.insert(node, remark.chars().take(MAX_WARNING_CHARS).collect());
        }
    }

    pub fn get(&self, node: NodeId) -> String {
        self.map().get(&node).cloned().unwrap_or_default()
    }

    fn map(&self) -> MutexGuard<'_, BTreeMap<NodeId, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
