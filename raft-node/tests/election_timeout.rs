//! Replicas with a configured election timeout.

use std::net::SocketAddr;
use std::time::Duration;

use raft_node::raft::election_timeout::ElectionTimeout;
use raft_node::replica::Mode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use crate::support::Group;
use crate::support::stalls::retrying;

/// The round trip takes three of the default heartbeat timeouts, and longer than a default Pre-Vote may.
const ONE_WAY_DELAY: Duration = Duration::from_millis(75);

fn longest() -> ElectionTimeout {
    ElectionTimeout::from_millis(*ElectionTimeout::RANGE_MS.end()).expect("in range")
}

/// Returns the address of a proxy that delays the traffic to and from `target`.
async fn distant(target: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let addr = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(target).await else { continue };
            let _ = (near.set_nodelay(true), far.set_nodelay(true));
            let (near, far) = (near.into_split(), far.into_split());
            tokio::spawn(forward_late(near.0, far.1));
            tokio::spawn(forward_late(far.0, near.1));
        }
    });
    addr
}

async fn forward_late(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> std::io::Result<()> {
    let (sender, mut in_flight) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer).await
            && sender.send((Instant::now() + ONE_WAY_DELAY, buffer[..len].to_vec())).is_ok()
        {}
    });
    while let Some((due, bytes)) = in_flight.recv().await {
        tokio::time::sleep_until(due).await;
        to.write_all(&bytes).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_on_high_latency_links_fail_over_with_a_long_election_timeout() {
    let mut group = Group::of(0).await;
    group.election_timeout = longest();
    for n in 0..3 {
        group.add_place().await;
        group.places[n].advertise = Some(distant(group.places[n].peer_addr).await);
        group.start(n, if n == 0 { Mode::Bootstrap } else { group.join_mode(0) }).await.expect("starts");
    }
    group.wait_voters(3).await;
    group.open_session(1).await;
    group.kill(group.leader().await).await;
    group.open_session(2).await;
    for (_, replica) in group.running() {
        retrying(|| replica.read_index()).await.expect("a linearizable read");
        assert_eq!(replica.state().sessions.len(), 2);
    }
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_election_timeout_can_be_changed_one_replica_at_a_time() {
    let mut group = Group::of(3).await;
    for (n, timeout) in [ElectionTimeout::DEFAULT, longest(), longest()].into_iter().enumerate() {
        group.stop(n).await;
        group.election_timeout = timeout;
        group.resume(n).await;
        group.open_session(1 + n as u64).await;
        group.assert_equal().await;
    }
    group.stop_all().await;
}
