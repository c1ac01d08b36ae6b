//! An operator's reason is only displayed, even if it reads like one of the cluster's own.

use proto::v1::{GpuCause, OutCause};

use crate::harness::Cluster;

const REASONS: [&str; 19] = [
    "DISK_FULL on /scratch",
    "DISK_HANGS",
    "READ_ONLY: x",
    "ADDRESS_GONE",
    "ROOT_JOBS",
    "CAP_KILL",
    "DIR_CLOSED",
    "NO_NAMESPACES",
    "CHECK_FAILED",
    "RENAMED: it is called n2 now",
    "removed by an operator; ares node resume takes it back",
    "shut out by an operator; ares invite lets it join again",
    "its agent has not registered since the restore from a backup",
    "its agent is silent",
    "its machine lives",
    "it is tried again by itself",
    "drained for ares gpu reset",
    "released by an operator",
    "XID 79",
];

#[test]
fn drains_of_nodes_and_gpus_are_the_operators_whatever_their_reasons() {
    let cluster = Cluster::with_gpu_node();
    let name = cluster.nodes().remove(0).name;
    let gpu = format!("{name}:0");
    for reason in REASONS {
        cluster.ares(&["node", "drain", &name, "--reason", reason]).ok();
        cluster.ares(&["gpu", "quarantine", &gpu, "--reason", reason]).ok();
        let node = cluster.nodes().remove(0);
        assert_eq!(node.out_cause(), OutCause::Operator, "{reason}");
        assert_eq!(node.drain_reason(), reason);
        assert!(!node.is_host_alive, "{reason}");
        assert_eq!(node.gpus[0].cause(), GpuCause::Operator, "{reason}");
        cluster.ares(&["gpu", "release", &gpu]).ok();
        cluster.ares(&["node", "resume", &name]).ok();
    }
}
