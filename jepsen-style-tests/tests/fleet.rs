//! Many agents against real replicas.

use std::time::{Duration, Instant};

use jepsen_style_tests::cluster::{Cluster, WAIT_TIMEOUT, block_on};
use jepsen_style_tests::fleet::Fleet;
use proto::v1;

const MACHINES: u64 = 100;

#[test]
#[ignore = "in the faults group"]
fn a_fleet_keeps_its_leases_when_the_leader_is_killed() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let fleet = Fleet::start(
            &cluster.addresses,
            &cluster.agents_identity(),
            0,
            vec![None; MACHINES as usize],
            Duration::from_secs(1),
        );
        cluster.until("all agents are connected", async |_| fleet.census().heard == MACHINES).await;
        let all = v1::Shape { nodes: MACHINES as u32, ranks_per_node: 1, gpus_per_rank: 8, ..Default::default() };
        let id = cluster.submit("sleep 600", |job| (job.shape, job.lease_ttl_ms) = (Some(all), 10_000)).await;
        let running = cluster.job_running(id).await;

        let (leader, _) = cluster.wait_for_leader().await;
        cluster.kill_replica(leader);
        let killed = Instant::now();
        // A second later no acknowledgement of the old leader is under way any more.
        let heard_again =
            async |_: &Cluster| u128::from(fleet.census().longest_silence_ms) + 1_000 < killed.elapsed().as_millis();
        cluster.until("the new leader has answered each machine", heard_again).await;
        let census = fleet.census();
        assert_eq!((census.heard, census.running, census.started, census.expired), (MACHINES, MACHINES, MACHINES, 0));
        assert_eq!(cluster.job(id).await.token, running.token);

        cluster.cancel(id).await;
        cluster.job_ended(id, WAIT_TIMEOUT).await;
        cluster.until("all parts were stopped", async |_| fleet.census().running == 0).await;
    });
}
