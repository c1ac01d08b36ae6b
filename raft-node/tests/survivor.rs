//! A group of three of which one replica is left.

use proto::v1;
use proto::v1::jobs_server::Jobs;
use raft_node::api::Api;
use raft_node::leader::LeaderHandle;
use raft_node::quorum_loss::{self, SurvivorError};
use raft_node::replica::{Mode, Options, Replica, StartError};
use tonic::Request;

use crate::support::stalls::retrying;
use crate::support::{Group, SOON, until};

async fn submit(replica: &Replica) -> u64 {
    let body = v1::Body { argv: vec!["true".to_owned()], ..Default::default() };
    let job = v1::JobSpec { body: Some(body), ..Default::default() };
    let submit = v1::SubmitJobRequest::new(job, "u");
    let api = Api::new(replica.clone(), LeaderHandle::default(), "secret");
    retrying(|| api.submit_job(Request::new(submit.clone()))).await.expect("accepted").into_inner().job_id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_replica_recovers_a_new_group_with_its_whole_log() {
    let mut group = Group::of(3).await;
    let leader = group.leader().await;
    let (left, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut jobs = Vec::new();
    for _ in 0..5 {
        jobs.push(submit(group.replica(leader)).await);
    }
    group.assert_equal().await;
    let old = group.replica(left).state();
    // Its image is behind: the log has the rest.
    group.kill(left).await;
    let dir = group.places[left].dir.clone();
    let new = dir.with_extension("new");
    let refused = quorum_loss::recover(&dir, &new, false).await.err().expect("two of three can go on");
    assert!(matches!(refused, SurvivorError::Alive { .. }) && !new.exists(), "{refused}");
    group.kill(leader).await;
    group.kill(other).await;

    std::fs::create_dir(&new).expect("made");
    std::fs::write(new.join("notes.txt"), "").expect("written");
    let refused = quorum_loss::recover(&dir, &new, false).await.err().expect("it is not empty");
    assert!(refused.to_string().contains("notes.txt"), "{refused}");
    std::fs::remove_file(new.join("notes.txt")).expect("removed");
    // Block the sibling path, since the user may be able to write only inside the new directory.
    std::fs::write(new.with_extension("new.unfinished"), "").expect("written");

    let survived = quorum_loss::recover(&dir, &new, false).await.expect("recovered");
    assert_eq!((survived.restored.held_jobs, survived.others.len()), (jobs.len(), 2));
    assert!(survived.last_index >= old.meta.applied.index);
    let again = Replica::start(group.options(left, Mode::Resume)).await.err().expect("two generations of one cluster");
    assert!(matches!(again, StartError::Removed { .. }), "{again}");

    let mut options = Options::new(new, &survived.peer.peer_addr, &survived.peer.api_addr, Mode::Resume);
    options.log.reserve_bytes = 1 << 20;
    let replica = Replica::start(options).await.expect("it starts");
    assert!(until(SOON, || replica.is_leader().then_some(())).await.is_some(), "alone, it leads");
    let state = replica.state();
    assert!(state.generation() > old.generation() && state.meta.token > old.meta.token);
    assert!(jobs.iter().all(|job| state.jobs.get(&statemachine::JobId(*job)).is_some()), "nothing is lost");
    assert!(submit(&replica).await > jobs[4]);
    replica.shutdown().await;
}

/// A cron job that clears `*.log` took the log while the replica was down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_its_log_the_last_replica_recovers_from_its_image() {
    let mut group = Group::of(1).await;
    let mut jobs = Vec::new();
    for _ in 0..3 {
        jobs.push(submit(group.replica(0)).await);
    }
    group.stop(0).await;
    let dir = group.places[0].dir.clone();
    for entry in std::fs::read_dir(dir.join("log")).expect("a log").flatten() {
        if entry.path().extension().is_some_and(|it| it == "log") {
            std::fs::remove_file(entry.path()).expect("removed");
        }
    }
    let refused = group.start(0, Mode::Resume).await.expect_err("its log is lost");
    assert!(matches!(refused, StartError::Log(_)), "{refused}");
    let survived = quorum_loss::recover(&dir, &dir.with_extension("new"), false).await.expect("recovered");
    assert!(survived.lost_log.is_some_and(|why| why.to_string().contains("there is a vote but no log")));
    assert_eq!(survived.restored.held_jobs, jobs.len());
}
