//! How long a lease must be to outlast a change of leader.

use crate::text::span;

/// Enough for an election in a small cluster.
const BASE_SECONDS: u64 = 10;
/// Every agent has to reach the new leader. This allows about twice the longest time that was measured.
const NODES_PER_SECOND: u64 = 50;

/// Says why the lease is too short for this many nodes. `None` if it is not, or if the cluster's size adds nothing.
pub fn too_short(lease_ms: u64, nodes: usize) -> Option<String> {
    let added_seconds = nodes as u64 / NODES_PER_SECOND;
    let needed_seconds = BASE_SECONDS + added_seconds;
    (added_seconds > 0 && lease_ms < needed_seconds * 1_000).then(|| {
        let lease = span(lease_ms);
        format!("a lease of {lease} may not outlast a change of leader: {nodes} nodes need {needed_seconds} s")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_needs_10_seconds_and_one_more_for_every_50_nodes() {
        for (nodes, needed_ms) in [(50, 11_000), (99, 11_000), (5_000, 110_000)] {
            assert!(too_short(needed_ms - 1, nodes).is_some() && too_short(needed_ms, nodes).is_none(), "{nodes}");
        }
        assert_eq!(too_short(1_000, 49), None);
    }
}
