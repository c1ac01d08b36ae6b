//! Nodes that idle for a waiting gang, on a cluster of real processes.

use crate::harness::Cluster;

const GPUS: [&str; 2] = ["--gpus", "sim:dgx1-v100"];

/// A rolling upgrade restarts both, and must not cost the gang its turn.
#[test]
fn a_gang_keeps_its_planned_start_through_restarts_of_an_agent_and_the_leader() {
    let mut cluster = Cluster::start();
    cluster.agent("busy", &GPUS);
    cluster.until_ready(1);
    let running = cluster.submit(&["--gpus", "8", "--time-limit", "3h"], "exec sleep 600");
    cluster.until_state(&running, "RUNNING");
    cluster.agent("idle", &GPUS);
    cluster.until_ready(2);
    let gang = cluster.submit(&["--nodes", "2", "--gpus-per-node", "8", "--time-limit", "3h"], "true");
    await_planning_cycle(&cluster);
    let endless = cluster.submit(&["--gpus", "1"], "exec sleep 600");
    cluster.until_reason(&endless, "RESERVED");

    let busy_epoch = |cluster: &Cluster| cluster.nodes().iter().find(|node| node.name == "busy").map(|node| node.epoch);
    let first_epoch = busy_epoch(&cluster);
    cluster.stop_agent("busy");
    cluster.agent("busy", &GPUS);
    cluster.until("the agent is back", |cluster| busy_epoch(cluster) > first_epoch);
    await_planning_cycle(&cluster);
    assert_eq!(cluster.job(&endless).state, "PENDING");

    cluster.kill_replica(0);
    cluster.restart_replica(0);
    await_planning_cycle(&cluster);
    assert_eq!(cluster.job(&endless).state, "PENDING");

    cluster.ares(&["cancel", &running]).ok();
    cluster.until_state(&gang, "SUCCEEDED");
    cluster.ares(&["cancel", &endless]).ok();
    cluster.until_state(&endless, "CANCELLED");
}

/// Runs a job that is short enough to backfill the idle node.
fn await_planning_cycle(cluster: &Cluster) {
    let backfill = cluster.ares(&["submit", "--gpus", "1", "--time-limit", "1m", "--", "true"]).ok();
    cluster.until_state(backfill.out.trim_end(), "SUCCEEDED");
}
