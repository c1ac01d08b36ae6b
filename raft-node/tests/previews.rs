//! Plans that travel in the entry which lets their job start.

use std::time::Instant;

use raft_node::leader::{self, LeaderHandle};
use raft_node::replica::Replica;
use statemachine::command::{Report, ReportItem, SubmitJob};
use statemachine::record::{Phase, StoredReply};
use statemachine::{Cmd, Command, JobId, NodeId, Outcome, Reply, TaskKey, Token};

use crate::support::{Group, SOON, until};
use crate::world::{ended, new_node, one_gpu};

/// The reply, and the revision after the command's entry.
async fn propose(replica: &Replica, body: Command) -> (Reply, u64) {
    match replica.propose(Cmd { request: None, actor: "ann".to_owned(), body }).await {
        Ok((Outcome::Done(reply), revision)) => (reply, revision),
        other => panic!("{other:?}"),
    }
}

async fn submit(replica: &Replica, job: SubmitJob) -> (JobId, u64) {
    match propose(replica, Command::SubmitJob(Box::new(job))).await {
        (Reply::Stored(StoredReply::Job(id)), revision) => (id, revision),
        other => panic!("{other:?}"),
    }
}

async fn end(replica: &Replica, (node, epoch): (NodeId, u64), token: Token) -> u64 {
    let items = vec![ReportItem { token, what: ended(0, 1, 0), began_ms: 0, consumed: Default::default() }];
    propose(replica, Command::Report(Report { node, epoch, items })).await.1
}

/// The job's lease once it has one, and the revision of its grant.
async fn lease(replica: &Replica, job: JobId) -> (Token, u64) {
    let granted = || {
        let state = replica.state();
        let Phase::Leased { token } = state.tasks.get(&TaskKey::only(job))?.value.phase else { return None };
        Some((token, state.leases.get(&token)?.create_rev.0))
    };
    until(SOON, granted).await.expect("the planner places it")
}

/// Single-threaded, so that the subscriber's command arrives before the preview times out.
#[tokio::test]
async fn a_command_proposed_during_a_preview_joins_the_previewed_log_entry() {
    let group = Group::of(1).await;
    group.leader().await;
    let replica = group.replica(0);
    let preview = replica.proposer().preview();
    let read = async {
        let preview = preview.await.expect("the entry is alone");
        let ahead = preview.applied_to(replica.state()).expect("our own entry");
        assert_eq!((ahead.jobs.len(), replica.state().jobs.len()), (1, 0));
        submit(replica, one_gpu()).await
    };
    let ((first, after_first), (second, after_second)) = tokio::join!(submit(replica, one_gpu()), read);
    assert_eq!((first, second, after_first), (JobId(1), JobId(2), after_second));
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_entry_is_previewed_only_if_it_makes_a_job_startable() {
    let group = Group::of(1).await;
    group.leader().await;
    let replica = group.replica(0);
    let mut preview = replica.proposer().preview();
    propose(replica, Command::Tick).await;
    submit(replica, SubmitJob { hold: true, ..one_gpu() }).await;
    assert!(preview.try_recv().is_err());
    assert_eq!(submit(replica, one_gpu()).await.0, JobId(2));
    assert!(preview.try_recv().is_ok());
    group.stop_all().await;
}

/// On a busy machine a plan may miss its entry: it comes in the next one, and the test tries again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_is_placed_in_the_same_log_entry_that_makes_it_startable() {
    let group = Group::of(1).await;
    group.leader().await;
    let (replica, board) = (group.replica(0), LeaderHandle::default());
    let leading = tokio::spawn(leader::run(replica.clone(), board.clone()));
    let context = until(SOON, || board.context()).await.expect("it leads");
    let registered = propose(replica, Command::RegisterNode(Box::new(new_node("gpu1", 1, 1)))).await;
    let (Reply::Registered { node, epoch }, _) = registered else { panic!("{registered:?}") };
    let (began, mut at_submission, mut at_end) = (Instant::now(), false, false);
    while !(at_submission && at_end) {
        assert!(began.elapsed() < 2 * SOON, "at a submission: {at_submission}, at an end: {at_end}");
        let state = replica.state();
        context.lease_tracker().record_heartbeat(&state, node, epoch, context.now_ms());
        let (first, submitted) = submit(replica, one_gpu()).await;
        let (token, granted) = lease(replica, first).await;
        at_submission |= granted <= submitted;
        let (second, _) = submit(replica, one_gpu()).await;
        assert_eq!(replica.state().leases.len(), 1, "the machine has one GPU");
        let freed = end(replica, (node, epoch), token).await;
        let (token, granted) = lease(replica, second).await;
        at_end |= granted <= freed;
        end(replica, (node, epoch), token).await;
    }
    leading.abort();
    drop((leading.await, context, board));
    group.stop_all().await;
}
