//! Agents' warnings about nodes that can still take work. Every heartbeat repeats the warning, so it is kept for one
//! term only.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use statemachine::NodeId;

/// Longer warnings are truncated.
const MAX_WARNING_CHARS: usize = 512;

#[derive(Default)]
pub struct NodeWarnings(Mutex<BTreeMap<NodeId, String>>);

impl NodeWarnings {
    /// Records a node's warning. An empty one clears it.
    pub fn record(&self, node: NodeId, warning: &str) {
        let mut map = self.map();
        if warning.is_empty() {
            map.remove(&node);
        } else if map.get(&node).is_none_or(|known| known != warning) {
            map.insert(node, warning.chars().take(MAX_WARNING_CHARS).collect());
        }
    }

    pub fn get(&self, node: NodeId) -> String {
        self.map().get(&node).cloned().unwrap_or_default()
    }

    fn map(&self) -> MutexGuard<'_, BTreeMap<NodeId, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
