//! Many agents against real replicas.

use std::time::{Duration, Instant};

use jepsen_style_tests::cluster::{Cluster, Setup, WAIT_TIMEOUT, block_on};
use jepsen_style_tests::fleet::Fleet;
use proto::{Client, v1};

/// Few enough for debug builds on a busy host. `figures site` measures large fleets.
const MACHINES: u64 = 40;
/// Debug builds check all of a gang's nodes whenever its lease changes, which is too slow for one gang on all machines.
const GANG_SIZE: u32 = 10;

#[test]
#[ignore = "in the faults group"]
fn simulated_agents_keep_their_leases_when_the_leader_is_killed() {
    block_on(async {
        // On a busy host, unoptimised replicas miss the default timeout, and every election disconnects the fleet again.
        let setup = Setup { flags: vec!["--election-timeout=1s".into()], ..Setup::with_replicas(3) };
        let mut cluster = Cluster::with(setup).await.expect("a cluster");
        let fleet = Fleet::start(
            &cluster.addresses,
            &cluster.agents_identity(),
            0,
            vec![None; MACHINES as usize],
            Duration::from_secs(1),
        );
        cluster.until("all agents are connected", async |_| fleet.census().heard == MACHINES).await;
        let gang = v1::Shape { nodes: GANG_SIZE, ranks_per_node: 1, gpus_per_rank: 8, ..Default::default() };
        let mut jobs = Vec::new();
        for _ in 0..MACHINES / u64::from(GANG_SIZE) {
            let id =
                cluster.submit("sleep 600", |job| (job.shape, job.lease_ttl_ms) = (Some(gang.clone()), 10_000)).await;
            jobs.push(cluster.job_running(id).await);
        }

        let (leader, _) = cluster.wait_for_leader().await;
        cluster.kill_replica(leader);
        let killed = Instant::now();
        // A second later no acknowledgement of the old leader is under way any more.
        let heard_again =
            async |_: &Cluster| u128::from(fleet.census().longest_silence_ms) + 1_000 < killed.elapsed().as_millis();
        cluster.until("the new leader has answered each machine", heard_again).await;
        let census = fleet.census();
        assert_eq!(
            (census.heard, census.running, census.started, census.terminated),
            (MACHINES, MACHINES, MACHINES, 0)
        );

        for job in jobs {
            assert_eq!(cluster.job(job.id).await.token, job.token);
            cluster.cancel(job.id).await;
            cluster.job_ended(job.id, WAIT_TIMEOUT).await;
        }
        cluster.until("all parts were stopped", async |_| fleet.census().running == 0).await;
    });
}

#[test]
fn every_replica_announces_its_election_on_a_standby_connection() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let client = Client::new(cluster.addresses.clone(), cluster.agents_identity());
        let standby = tokio::spawn(client.keep_standby_connections());
        let (mut unheard, began) = (vec![0, 1, 2], Instant::now());
        // An election before the stream has opened is not announced, so the replicas take turns until each was heard.
        for at in [0, 1, 2].into_iter().cycle() {
            let mut elections = client.elections();
            cluster.transfer_leadership(at).await.expect("it leads");
            if let Ok(leader) = tokio::time::timeout(Duration::from_secs(1), elections.next()).await {
                unheard.retain(|at| cluster.addresses[*at] != leader);
            }
            if unheard.is_empty() {
                break;
            }
            assert!(began.elapsed() < 3 * WAIT_TIMEOUT, "replicas {unheard:?} have announced nothing");
        }
        standby.abort();
    });
}
