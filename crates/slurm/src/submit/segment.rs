//! `--segment`: groups of nodes that must each share an NVLink domain, which Ares knows by the label `switch`.

use std::collections::BTreeMap;

use proto::v1;

use crate::error::SlurmError;

/// Whether a job must be confined to one switch. The planner cannot split a job into groups, but one switch holds
/// segments of any size. As in Slurm, the option has no effect on a cluster without such a topology.
pub fn needs_one_switch(size: u32, nodes: Option<u32>, cluster: &[&v1::Node]) -> Result<bool, SlurmError> {
    if size == 0 || nodes.is_some_and(|nodes| nodes > size && !nodes.is_multiple_of(size)) {
        return Err(SlurmError::new(format!("--segment={size} must divide the number of nodes")));
    }
    let mut switches: BTreeMap<&String, u32> = BTreeMap::new();
    for switch in cluster.iter().filter_map(|node| node.labels.get("switch")) {
        *switches.entry(switch).or_default() += 1;
    }
    match switches.into_values().max().filter(|_| size > 1 && nodes != Some(1)) {
        Some(largest) if nodes > Some(largest) => Err(SlurmError::new(format!(
            "--segment={size} is not supported across switches, and the largest has {largest} nodes: \
             choose the nodes with --nodelist instead"
        ))),
        largest => Ok(largest.is_some()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_never_spans_switches() {
        let node = |switch: &str| v1::Node { labels: [("switch".into(), switch.into())].into(), ..Default::default() };
        let cluster = ["a", "a", "a", "a", "b", "b"].map(node);
        for (size, nodes, expected) in
            [(1, 6, Some(false)), (2, 4, Some(true)), (8, 3, Some(true)), (2, 3, None), (2, 6, None), (0, 2, None)]
        {
            assert_eq!(needs_one_switch(size, Some(nodes), &cluster.each_ref()).ok(), expected, "{size} of {nodes}");
        }
        assert_eq!(needs_one_switch(2, Some(6), &[&v1::Node::default()]), Ok(false));
    }
}
