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

#[test]
fn a_follower_explains_a_held_start_while_an_urgent_job_preempts_elsewhere() {
    let mut cluster = Cluster::start();
    cluster.join();
    for node in ["busy", "idle", "other"] {
        cluster.agent(node, &GPUS);
    }
    cluster.until_ready(3);
    cluster.ares(&["priority", "create", "low", "--value", "0", "--preemptible"]).ok();
    cluster.ares(&["priority", "create", "high", "--value", "100", "--preempts"]).ok();
    let running = cluster.submit(&["--nodelist", "busy", "--gpus", "8", "--time-limit", "3h"], "exec sleep 600");
    let victim = cluster.submit(&["--nodelist", "other", "--gpus", "8", "--priority-class", "low"], "exec sleep 600");
    [&running, &victim].into_iter().for_each(|job| cluster.until_state(job, "RUNNING"));
    let gang = cluster.submit(&["--nodes", "2", "--gpus-per-node", "8", "--time-limit", "3h"], "true");
    await_planning_cycle(&cluster);
    let endless = cluster.submit(&["--nodelist", "idle", "--gpus", "1"], "exec sleep 600");
    cluster.until_reason(&endless, "RESERVED");

    cluster.kill_agent("busy");
    cluster.until("the node is silent", |cluster| cluster.json(&["nodes", "busy"])[0]["state"] == "SILENT");
    let urgent = cluster.submit(&["--nodelist", "other", "--gpus", "8", "--priority-class", "high"], "exec sleep 600");
    cluster.until_state(&urgent, "RUNNING");
    for server in &cluster.servers {
        let why = || cluster.json(&["why", &endless, "--server", server]);
        cluster.until("it names the silent node", |_| why()["assumes"].to_string().contains("busy"));
        assert_eq!(why()["code"], "RESERVED");
    }

    cluster.ares(&["cancel", &endless, &victim, &urgent]).ok();
    cluster.until_state(&gang, "SUCCEEDED");
    cluster.agent("busy", &GPUS);
    cluster.ares(&["cancel", &running]).ok();
    cluster.until_state(&running, "CANCELLED");
}

/// Runs a job that is short enough to backfill the idle node.
fn await_planning_cycle(cluster: &Cluster) {
    let backfill = cluster.ares(&["submit", "--gpus", "1", "--time-limit", "1m", "--", "true"]).ok();
    cluster.until_state(backfill.out.trim_end(), "SUCCEEDED");
}
