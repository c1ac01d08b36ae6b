//! Checkpoints while the cluster or the agent is down.

use crate::harness::Cluster;

/// Records two checkpoints and fails; the second attempt prints where it resumes.
fn resumes_from_the_newest(agent_is_down: bool) {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    let saved = cluster.path("saved");
    let script = format!(
        "set -e; [ $ARES_ATTEMPT = 1 ] || exec echo \"from $ARES_RESTORE_FROM\"; \
         for step in 1 2; do ares checkpoint done step-$step --timeout 1; done; : >'{}'; exit 1",
        saved.display()
    );
    let (job, start) = cluster.submit_gated(&["--retries", "1"], &script);
    cluster.kill_replica(0);
    if agent_is_down {
        cluster.kill_agent("n1");
    }
    start();
    cluster.until("both checkpoints are recorded", |_| saved.exists());
    cluster.restart_replica(0);
    if agent_is_down {
        cluster.agent("n1", &[]);
    }
    cluster.until_state(&job, "SUCCEEDED");
    cluster.ares(&["logs", &job]).ok().shows(&["from step-2"]);
}

#[test]
fn a_checkpoint_during_an_outage_reaches_the_next_attempt() {
    resumes_from_the_newest(false);
}

#[test]
fn a_restarted_agent_relays_a_checkpoint_before_the_end_of_its_attempt() {
    resumes_from_the_newest(true);
}
