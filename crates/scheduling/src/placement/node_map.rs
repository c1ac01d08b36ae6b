//! A hash map by node ID, for lookups in the planner's inner loops. It cannot be iterated, so no plan depends on its order.
#![allow(clippy::disallowed_types)]

use std::collections::hash_map::{Entry, HashMap};
use std::hash::{BuildHasherDefault, Hasher};

use statemachine::NodeId;

#[derive(Clone, Debug)]
pub(crate) struct NodeMap<V>(HashMap<NodeId, V, BuildHasherDefault<IdHasher>>);

impl<V> Default for NodeMap<V> {
    fn default() -> Self {
        Self(HashMap::default())
    }
}

impl<V> NodeMap<V> {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn get(&self, id: &NodeId) -> Option<&V> {
        self.0.get(id)
    }

    pub fn get_mut(&mut self, id: &NodeId) -> Option<&mut V> {
        self.0.get_mut(id)
    }

    pub fn entry(&mut self, id: NodeId) -> Entry<'_, NodeId, V> {
        self.0.entry(id)
    }

    pub fn insert(&mut self, id: NodeId, value: V) -> Option<V> {
        self.0.insert(id, value)
    }

    pub fn remove(&mut self, id: &NodeId) -> Option<V> {
        self.0.remove(id)
    }
}

/// Fibonacci hashing. The cluster assigns IDs in sequence, so no client can cause collisions.
#[derive(Default)]
struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u32((*byte).into()));
    }

    fn write_u32(&mut self, id: u32) {
        self.0 = (self.0 ^ u64::from(id)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
