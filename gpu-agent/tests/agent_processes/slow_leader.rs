//! A leader that is frozen, or so loaded that its commits take longer than an agent waits at first.

use std::time::Duration;

use gpu_agent::agent::leader_client::session::{LogThrottle, Session, SessionEvent};
use proto::{Client, Identity, v1};
use tokio::sync::mpsc;

use crate::fake_leader::{CLUSTER, Leader, lease};
use crate::test_node::TestNode;
use crate::tests;

tests![
    a_node_registers_with_a_slow_leader,
    a_jobs_exit_reaches_a_slow_leader,
    a_session_moves_to_a_leader_that_announces_itself,
    an_agent_stands_by_on_a_replica_that_joins
];

const COMMIT_DELAY: Duration = Duration::from_millis(2_200);

async fn a_node_registers_with_a_slow_leader() {
    let leader = Leader::start().await;
    leader.state().answers_after = COMMIT_DELAY;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    leader.until("a heartbeat", |state| (state.heartbeats > 0).then_some(())).await;
}

/// An agent has one report under way at a time, so the end waits for the answer to the start.
async fn a_jobs_exit_reaches_a_slow_leader() {
    let leader = Leader::start().await;
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    leader.until("a heartbeat", |state| (state.heartbeats > 0).then_some(())).await;
    leader.state().answers_after = COMMIT_DELAY;
    leader.grant("n1", lease(11), &["sleep", "1"]);
    leader.exits(11).await;
    let reports = leader.state().reports.len();
    assert!(reports < 8, "{reports} reports of one start and one end");
}

/// The session sends no heartbeats and has no agent to doubt the old leader, so nothing else can move it.
async fn a_session_moves_to_a_leader_that_announces_itself() {
    let (old, new) = (Leader::start().await, Leader::start().await);
    let client = Client::new(vec![old.addr.clone(), new.addr.clone()], Identity::default());
    let standby = tokio::spawn(client.keep_standby_connections());
    let (sender, mut events) = mpsc::channel(16);
    let hello = v1::AgentMessage { node_id: 1, ..Default::default() };
    let _session = Session::open(&client, hello, 1, sender, LogThrottle::default());
    let mut next_stream = async || loop {
        match tokio::time::timeout(Duration::from_secs(20), events.recv()).await.expect("a stream opens") {
            Some((_, SessionEvent::Opened(stream))) => return stream,
            Some((_, SessionEvent::Message(_))) => {}
            _ => panic!("the session has ended"),
        }
    };
    let first = next_stream().await;
    assert_eq!(first.leader.as_ref(), Some(&old.addr));
    let announce = new.until("a standby stream", |state| state.standby.clone()).await;
    assert_eq!(new.state().sessions, 0);
    announce.send(Ok(v1::Elected {})).await.expect("the stream is open");
    let second = next_stream().await;
    assert_eq!(second.leader.as_ref(), Some(&new.addr));
    // As a follower would that has been relaying the stream.
    announce.send(Ok(v1::Elected {})).await.expect("the stream is open");
    assert_eq!(next_stream().await.leader, second.leader);
    standby.abort();
}

async fn an_agent_stands_by_on_a_replica_that_joins() {
    let (leader, joined) = (Leader::start().await, Leader::start().await);
    let mut site = TestNode::new("n1");
    site.start(&leader.addr);
    leader.until("a standby stream", |state| state.standby.clone()).await;
    leader.state().members = format!("{CLUSTER} 1.2 {},{}", leader.addr, joined.addr);
    joined.until("a standby stream", |state| state.standby.clone()).await;
}
