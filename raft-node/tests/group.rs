//! Groups of real replicas in one process: what commits, which replica leads, what survives a stop, a kill and a restart of all.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_node::data_dir::LOG_DIR;
use raft_node::data_dir::identity::IdentityError;
use raft_node::membership::MemberError;
use raft_node::proposer::{MAX_COMMAND_BYTES, ProposeError, as_follower};
use raft_node::replica::{Mode, Replica, StartError};
use statemachine::{Cmd, Command, Outcome, Reply, Revision};

use crate::support::stalls::retrying;
use crate::support::{Group, SOON, Wire, request_id, session, until};

fn is_done(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Done(Reply::Stored(_)) | Outcome::Replayed(_))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn committed_commands_give_three_replicas_the_same_state() {
    let group = Group::of(3).await;
    let leader = group.leader().await;
    let mut newest = 0;
    for request in 0..50 {
        let (outcome, revision) =
            retrying(|| group.replica(leader).propose(session(request))).await.expect("committed");
        assert!(is_done(&outcome), "{outcome:?}");
        assert!(revision >= newest, "revisions never go back");
        newest = revision;
    }
    let (again, _) = retrying(|| group.replica(leader).propose(session(7))).await.expect("committed");
    assert!(matches!(again, Outcome::Replayed(_)), "the same request is the same session: {again:?}");
    for (n, replica) in group.running() {
        let index = retrying(|| replica.read_index()).await.expect("a linearizable read");
        assert!(replica.state().meta.applied.index >= index);
        assert_eq!(replica.state().sessions.len(), 50, "replica {n} reads all that was acknowledged");
    }
    group.assert_equal().await;
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_proposals_are_batched_and_each_gets_its_own_outcome() {
    let group = Group::of(3).await;
    let leader = group.replica(group.leader().await).clone();
    let before = leader.state().meta.applied.index;
    let calls = (0..2_000u64).map(|request| {
        let leader = leader.clone();
        tokio::spawn(async move { (request, retrying(|| leader.propose(session(request))).await) })
    });
    let mut sessions = BTreeSet::new();
    for call in futures::future::join_all(calls).await {
        let (request, answer) = call.expect("ran");
        let (outcome, _) = answer.expect("committed");
        let Outcome::Done(Reply::Stored(stored)) = outcome else { panic!("request {request}: {outcome:?}") };
        sessions.insert(format!("{stored:?}"));
    }
    assert_eq!(sessions.len(), 2_000, "2,000 callers, 2,000 sessions");
    let entries = leader.state().meta.applied.index - before;
    assert!(entries < 1_000, "2,000 commands took {entries} entries");
    group.assert_equal().await;
    group.stop_all().await;
}

/// Models requests from one packet, where the runtime would otherwise run the proposer after the first.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commands_that_are_ready_together_share_an_entry() {
    let group = Group::of(1).await;
    let leader = group.replica(group.leader().await).clone();
    let before = leader.state().meta.applied.index;
    let one_packet = tokio::spawn({
        let leader = leader.clone();
        async move {
            let calls = (0..60u64).map(|request| {
                let leader = leader.clone();
                tokio::spawn(async move { leader.propose(session(request)).await })
            });
            futures::future::join_all(calls.collect::<Vec<_>>()).await
        }
    });
    for answer in one_packet.await.expect("ran") {
        answer.expect("ran").expect("committed");
    }
    let entries = leader.state().meta.applied.index - before;
    assert!(entries <= 3, "60 commands took {entries} entries");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_redirects_callers_to_the_leader() {
    let group = Group::of(3).await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    let refused = group.replica(follower).propose(session(1)).await.expect_err("it does not lead");
    let ProposeError::NotLeader(Some((id, peer))) = refused else { panic!("{refused:?}") };
    assert_eq!(id, group.replica(leader).id());
    assert_eq!(peer, group.replica(leader).peer());
    let refused = group.replica(follower).remove(id).await.expect_err("it does not lead");
    assert!(matches!(refused, MemberError::NotLeader(Some(_))), "{refused:?}");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_committed_command_is_lost_when_the_leader_is_stopped_or_killed() {
    let mut group = Group::of(3).await;
    for request in 0..20 {
        assert!(is_done(&group.open_session(request).await));
    }
    let first = group.leader().await;
    let leadership = group.replica(first).leadership().borrow().clone().expect("it leads");
    group.stop(first).await;
    let second = group.leader().await;
    let next = group.replica(second).leadership().borrow().clone().expect("it leads");
    assert!(next.term > leadership.term);
    assert!(next.clock_at_start_ms >= leadership.clock_at_start_ms, "cluster time never goes back");
    for request in 20..40 {
        assert!(is_done(&group.open_session(request).await));
    }
    group.resume(first).await;
    group.assert_equal().await;
    group.kill(second).await;
    for request in 40..60 {
        assert!(is_done(&group.open_session(request).await));
    }
    group.resume(second).await;
    group.assert_equal().await;
    assert_eq!(group.replica(second).state().sessions.len(), 60);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_can_be_handed_to_a_chosen_replica() {
    let group = Group::of(3).await;
    let leader = group.leader().await;
    let to = (leader + 1) % 3;
    let id = group.replica(to).id();
    group.replica(leader).transfer(Some(id)).await.expect("handed over");
    let there = until(SOON, || group.replica(to).is_leader().then_some(())).await;
    assert!(there.is_some(), "the chosen replica leads");
    let refused = group.replica(to).transfer(Some(12_345)).await.expect_err("unknown");
    assert!(matches!(refused, MemberError::Refused(_)), "{refused:?}");
    group.stop_all().await;
}

/// The dead replica briefly counts as alive, so the transfer starts, but another replica wins the election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leadership_transfer_to_a_dead_replica_fails() {
    let mut group = Group::of(3).await;
    let leader = group.leader().await;
    let dead = (leader + 1) % 3;
    let id = group.replica(dead).id();
    group.kill(dead).await;
    match group.replica(leader).transfer(Some(id)).await.expect_err("the chosen replica does not lead") {
        MemberError::Refused(why) => assert!(why.contains(&group.places[dead].api_addr.to_string()), "{why}"),
        other => assert_eq!(other, MemberError::Unknown, "on a busy machine the election outlasts the call"),
    }
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_group_recovers_after_all_replicas_are_killed() {
    let mut group = Group::of(3).await;
    for request in 0..100 {
        assert!(is_done(&group.open_session(request).await));
    }
    let term = group.replica(group.leader().await).metrics().term;
    for n in 0..3 {
        group.kill(n).await;
    }
    for n in 0..3 {
        group.resume(n).await;
    }
    let leader = group.leader().await;
    assert!(group.replica(leader).metrics().term > term, "no leader resumes its term without an election");
    group.replica(leader).recovered(SOON).await.expect("recovered");
    assert_eq!(group.replica(leader).state().sessions.len(), 100);
    group.assert_equal().await;
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_an_emptied_log_refuses_to_start() {
    let mut group = Group::of(1).await;
    assert!(is_done(&group.open_session(1).await));
    group.stop(0).await;
    let dir = group.places[0].dir.join(LOG_DIR);
    let empty = tempfile::tempdir().expect("a directory");
    drop(raft_node::log::Log::open(empty.path(), Default::default()).expect("an empty log"));
    let head = std::fs::read(empty.path().join("000000000001.log")).expect("read");
    std::fs::write(dir.join("000000000001.log"), head).expect("written");
    let refused = Replica::start(group.options(0, Mode::Resume)).await.err().expect("refused").to_string();
    assert!(refused.contains("000000000001.log") && refused.contains("offset"), "{refused}");
    // Erase the durable offsets: having been a member must be enough to refuse the start.
    for note in ["durable", "vote-a", "vote-b"] {
        let empty = empty.path().join(note);
        let bytes = if empty.exists() { std::fs::read(empty).expect("read") } else { Vec::new() };
        std::fs::write(dir.join(note), bytes).expect("written");
    }
    let refused = Replica::start(group.options(0, Mode::Resume)).await.err().expect("refused");
    assert!(matches!(refused, StartError::LogLost { .. }), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_events_survive_a_restart_of_all_replicas() {
    let mut group = Group::of(3).await;
    for request in 0..20 {
        assert!(is_done(&group.open_session(request).await));
    }
    for lock in 0..20 {
        let leader = group.replica(group.leader().await);
        let session = *leader.state().sessions.iter().next().expect("one was opened").0;
        let body = Command::Acquire { session, name: format!("lock {lock}") };
        let command = Cmd { request: None, actor: "tests".to_owned(), body };
        retrying(|| leader.propose(command.clone())).await.expect("committed");
    }
    group.assert_equal().await;
    let seen = Revision(5);
    let events = |replica: &Replica| -> Vec<_> {
        let state = replica.state();
        state.events_since(seen).expect("they are kept").cloned().collect()
    };
    let before = events(group.replica(0));
    assert!(before.len() >= 15, "{before:?}");
    for n in 0..3 {
        group.stop(n).await;
    }
    for n in 0..3 {
        group.resume(n).await;
    }
    group.assert_equal().await;
    for (n, replica) in group.running() {
        assert_eq!(events(replica), before, "replica {n}");
    }
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_leader_that_restarts_is_elected_again() {
    let mut group = Group::of(1).await;
    assert!(is_done(&group.open_session(1).await));
    group.replica(0).read_index().await.expect("a group of one has its quorum");
    let term = group.replica(0).metrics().term;
    group.kill(0).await;
    group.resume(0).await;
    group.leader().await;
    assert!(group.replica(0).metrics().term > term, "a restored leader would give the same log ids to other commands");
    assert!(is_done(&group.open_session(1).await));
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn real_time_advances_but_cluster_time_pauses_without_a_leader() {
    const AWAY_MS: u64 = 1_500;
    let mut group = Group::of(1).await;
    group.open_session(1).await;
    let before = group.replica(0).state().meta;
    group.kill(0).await;
    tokio::time::sleep(Duration::from_millis(AWAY_MS)).await;
    group.resume(0).await;
    group.open_session(2).await;
    let after = group.replica(0).state().meta;
    let passed_ms = u64::try_from(after.wall_ms - before.wall_ms).expect("it goes on");
    let (real_ms, clock_ms) = (after.real_ms() - before.real_ms(), after.clock_ms - before.clock_ms);
    assert!(real_ms.abs_diff(passed_ms) < 100, "{real_ms} of {passed_ms} ms");
    assert!(clock_ms + AWAY_MS < passed_ms + 100, "{clock_ms} of {passed_ms} ms");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_behind_a_purged_log_catches_up_by_snapshot() {
    let mut group = Group::with(3, 50).await;
    let leader = group.leader().await;
    let late = (leader + 1) % 3;
    group.kill(late).await;
    let behind = group.replica(leader).metrics().last_log_index;
    for request in 0..200 {
        assert!(is_done(&group.open_session(request).await));
    }
    let purged = until(SOON, || {
        let leader = group.running().find(|(_, replica)| replica.is_leader())?.1;
        (leader.metrics().purged_index > behind + 1).then_some(())
    });
    assert!(purged.await.is_some(), "the log is purged: {:#?}", group.replica(leader).metrics());
    group.resume(late).await;
    group.assert_equal().await;
    assert!(group.replica(late).metrics().snapshot_index > behind, "it took a snapshot");
    assert_eq!(group.replica(late).state().sessions.len(), 200);
    // The replica also restarts from the installed snapshot.
    group.kill(late).await;
    group.resume(late).await;
    group.assert_equal().await;
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_can_be_added_as_a_voter_and_removed_again() {
    let mut group = Group::of(3).await;
    for request in 0..10 {
        assert!(is_done(&group.open_session(request).await));
    }
    let fourth = group.add_place().await;
    // Through any replica: a follower's API sends it to the leader.
    let follower = (group.leader().await + 1) % 3;
    let mode = group.join_mode(follower);
    group.start(fourth, mode).await.expect("joins");
    group.wait_voters(4).await;
    group.assert_equal().await;
    let leader = group.leader().await;
    let out = if leader == fourth { 0 } else { fourth };
    let id = group.replica(out).id();
    let members = retrying(|| group.replica(leader).remove(id)).await.expect("removed");
    assert!(members.iter().all(|member| member.id != id));
    // Retry, like an operator whose first request got no response.
    assert_eq!(retrying(|| group.replica(leader).remove(id)).await.expect("it is out").len(), 3);
    group.kill(out).await;
    group.wait_voters(3).await;
    assert!(is_done(&group.open_session(11).await));
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_that_would_lose_the_quorum_is_refused() {
    let mut group = Group::of(3).await;
    let leader = group.leader().await;
    let (dead, alive) = ((leader + 1) % 3, (leader + 2) % 3);
    group.kill(dead).await;
    let id = group.replica(alive).id();
    let refused = group.replica(leader).remove(id).await.expect_err("two voters would be left, one of them dead");
    assert!(matches!(&refused, MemberError::Refused(why) if why.contains("quorum")), "{refused:?}");
    assert!(is_done(&group.open_session(1).await), "the group is as it was");
    group.stop_all().await;

    let group = Group::of(1).await;
    group.leader().await;
    let refused = group.replica(0).remove(group.replica(0).id()).await.expect_err("the only voter");
    assert!(matches!(refused, MemberError::Refused(_)), "{refused:?}");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_nothing_is_acknowledged_and_no_read_is_linearizable() {
    let mut group = Group::of(3).await;
    let leader = group.leader().await;
    group.kill((leader + 1) % 3).await;
    group.kill((leader + 2) % 3).await;
    let replica = group.replica(leader).clone();
    let (proposed, read) = tokio::join!(replica.propose(session(1)), replica.read_index());
    assert!(proposed.is_err(), "{proposed:?}");
    assert!(read.is_err(), "{read:?}");
    assert_eq!(replica.state().sessions.len(), 0);
    drop(replica);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_bootstrap_is_refused() {
    let mut group = Group::of(1).await;
    let busy = Replica::start(group.options(0, Mode::Bootstrap)).await.err().expect("refused");
    assert!(matches!(busy, StartError::Listen { .. } | StartError::Identity(IdentityError::InUse(_))), "{busy}");
    group.stop(0).await;
    let refused = Replica::start(group.options(0, Mode::Bootstrap)).await.err().expect("refused");
    assert!(matches!(refused, StartError::Identity(IdentityError::Founded { .. })), "{refused}");
    group.resume(0).await;
    group.leader().await;
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_rejects_a_foreign_empty_or_incomplete_directory() {
    let mut ours = Group::of(1).await;
    let mut theirs = Group::of(1).await;
    theirs.stop(0).await;
    // Their directory, our group.
    let foreign = Replica::start(theirs.options(0, ours.join_mode(0))).await.err().expect("refused");
    assert!(matches!(foreign, StartError::Identity(IdentityError::Foreign { .. })), "{foreign}");
    // A directory of no replica.
    let empty = ours.add_place().await;
    let unowned = Replica::start(ours.options(empty, Mode::Resume)).await.err().expect("refused");
    assert!(matches!(unowned, StartError::Identity(IdentityError::NoReplica(_))), "{unowned}");
    assert!(unowned.to_string().contains("its disk is not mounted"), "{unowned}");
    // A member without its log would vote twice.
    ours.stop(0).await;
    std::fs::remove_dir_all(ours.places[0].dir.join(LOG_DIR)).expect("removed");
    let robbed = Replica::start(ours.options(0, Mode::Resume)).await.err().expect("refused");
    assert!(matches!(robbed, StartError::LogLost { .. }), "{robbed}");
    // A directory that lost its identity must not be bootstrapped again. Logs of earlier releases do not record their
    // owner.
    std::fs::remove_file(theirs.places[0].dir.join("IDENTITY")).expect("removed");
    for mode in [Mode::Resume, Mode::Bootstrap] {
        let lost = Replica::start(theirs.options(0, mode)).await.err().expect("refused");
        assert!(matches!(lost, StartError::Identity(IdentityError::Lost { .. })), "{lost}");
    }
    std::fs::remove_file(theirs.places[0].dir.join(LOG_DIR).join("IDENTITY")).expect("removed");
    for mode in [Mode::Resume, Mode::Bootstrap] {
        let lost = Replica::start(theirs.options(0, mode)).await.err().expect("refused");
        assert!(matches!(lost, StartError::Identity(IdentityError::Missing(_))), "{lost}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_follower_rejoins_without_deposing_the_leader() {
    let mut group = Group::of(2).await;
    let third = group.add_place().await;
    // What the others send to the third goes over a wire that can be cut; what it sends itself always arrives.
    let wire = Wire::to(group.places[third].peer_addr).await;
    group.places[third].advertise = Some(wire.addr);
    let mode = group.join_mode(group.leader().await);
    group.start(third, mode).await.expect("joins");
    group.wait_voters(3).await;
    if group.leader().await == third {
        group.replica(third).transfer(None).await.expect("handed over");
    }
    let leader = group.leader().await;
    let leadership = group.replica(leader).leadership().borrow().clone().expect("it leads");
    wire.cut(true);
    for request in 0..30 {
        retrying(|| group.replica(leader).propose(session(request))).await.expect("two of three commit");
        tokio::time::sleep(group.election_timeout.duration() / 5).await;
    }
    let alone = group.replica(third).metrics();
    assert!(alone.applied_index < group.replica(leader).metrics().applied_index, "it was cut off");
    assert_eq!(alone.term, leadership.term, "a replica that would not be elected keeps its term");
    wire.cut(false);
    group.assert_equal().await;
    assert_eq!(
        group.replica(leader).leadership().borrow().as_ref(),
        Some(&leadership),
        "the same leadership all along"
    );
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_commit_through_a_lagging_follower_when_the_other_follower_dies() {
    const CALLERS: u64 = 8;
    let mut group = Group::of(2).await;
    let slow = group.add_place().await;
    let wire = Wire::to(group.places[slow].peer_addr).await;
    group.places[slow].advertise = Some(wire.addr);
    group.start(slow, group.join_mode(group.leader().await)).await.expect("joins");
    group.wait_voters(3).await;
    if group.leader().await == slow {
        group.replica(slow).transfer(None).await.expect("handed over");
    }
    let first = group.leader().await;
    let (leader, stops) = (group.replica(first).clone(), Arc::new(AtomicBool::new(false)));
    let until_more = async |more: usize| {
        let wanted = leader.state().sessions.len() + more;
        until(SOON, || (leader.state().sessions.len() >= wanted).then_some(())).await.expect("commits go on");
    };
    wire.hold_answers(true);
    let callers = Vec::from_iter((0..CALLERS).map(|caller| {
        let (leader, stops) = (leader.clone(), stops.clone());
        tokio::spawn(async move {
            let mut acknowledged = 0;
            while !stops.load(Ordering::Relaxed) {
                let large = Cmd { actor: "x".repeat(2 << 10), ..session(acknowledged * CALLERS + caller) };
                let (outcome, _) = retrying(|| leader.propose(large.clone())).await.expect("committed");
                assert!(is_done(&outcome), "{outcome:?}");
                acknowledged += 1;
            }
            acknowledged
        })
    }));
    until_more(200).await;
    wire.hold_answers(false);
    group.kill(1 - first).await;
    until_more(200).await;
    stops.store(true, Ordering::Relaxed);
    let acknowledged: u64 = futures::future::try_join_all(callers).await.expect("no call failed").into_iter().sum();
    group.assert_equal().await;
    assert_eq!(group.replica(slow).state().sessions.len() as u64, acknowledged);
    drop(leader);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_command_over_the_size_limit_is_rejected() {
    let group = Group::of(1).await;
    let leader = group.replica(group.leader().await);
    let with_owner = |bytes: usize| {
        let mut cmd = session(1);
        cmd.body = Command::OpenSession { owner: "o".repeat(bytes), ttl_ms: 60_000 };
        cmd
    };
    let refused = leader.propose(with_owner(MAX_COMMAND_BYTES + 1)).await.expect_err("too large");
    assert!(matches!(refused, ProposeError::TooLarge { .. }), "{refused:?}");
    // Only the proposal must succeed; the state machine may reject the name.
    leader.propose(with_owner(MAX_COMMAND_BYTES - 200)).await.expect("proposed");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_index_covers_what_was_acknowledged_before_it() {
    let group = Group::of(3).await;
    let leader = group.leader().await;
    for request in 0..30u64 {
        assert!(is_done(&retrying(|| group.replica(leader).propose(session(request))).await.expect("committed").0));
        let follower = group.replica((leader + 1 + request as usize % 2) % 3);
        retrying(|| follower.read_index()).await.expect("a linearizable read");
        assert!(follower.state().sessions.len() as u64 > request, "the read sees request {request}");
    }
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_admitted_as_a_follower_cannot_propose_after_becoming_leader() {
    let group = Group::of(1).await;
    let leader = group.replica(group.leader().await);
    let refused = as_follower(leader.propose(session(1))).await;
    assert!(matches!(refused, Err(ProposeError::NotLeader(_))), "{refused:?}");
    assert!(is_done(&retrying(|| leader.propose(session(1))).await.expect("committed").0));
    group.stop_all().await;
}

/// Writers that keep proposing, a replica killed and started again each round: what was acknowledged is on every replica in the end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_kills_under_load() {
    const ROUNDS: usize = 6;
    const WRITERS: u64 = 8;
    let mut group = Group::with(3, 1_000).await;
    let mut acknowledged = BTreeSet::new();
    for round in 0..ROUNDS {
        let stop = Arc::new(AtomicBool::new(false));
        let replicas: Vec<Replica> = group.running().map(|(_, replica)| replica.clone()).collect();
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let (replicas, stop) = (replicas.clone(), stop.clone());
                let first = (round as u64 * WRITERS + writer) * 1_000_000;
                tokio::spawn(write_until(replicas, stop, first))
            })
            .collect();
        tokio::time::sleep(Duration::from_millis(400)).await;
        // Kill the leader twice as often as each follower, since that is the harder case.
        let leader = group.leader().await;
        let victim = if round % 2 == 0 { leader } else { (leader + 1 + round / 2 % 2) % 3 };
        group.kill(victim).await;
        group.leader().await;
        tokio::time::sleep(Duration::from_millis(400)).await;
        stop.store(true, Ordering::Release);
        for writer in writers {
            acknowledged.extend(writer.await.expect("ran"));
        }
        drop(replicas);
        group.resume(victim).await;
        group.assert_equal().await;
    }
    assert!(acknowledged.len() > ROUNDS * 10, "{} acknowledged", acknowledged.len());
    for (n, replica) in group.running() {
        let state = replica.state();
        let missing = acknowledged.iter().filter(|request| !state.requests.contains(&request_id(**request))).count();
        assert_eq!(missing, 0, "replica {n} lacks {missing} of {} acknowledged writes", acknowledged.len());
    }
    group.stop_all().await;
}

async fn write_until(replicas: Vec<Replica>, stop: Arc<AtomicBool>, first: u64) -> Vec<u64> {
    let mut acknowledged = Vec::new();
    let mut request = first;
    let began = std::time::Instant::now();
    while !stop.load(Ordering::Acquire) || acknowledged.len() < 2 && began.elapsed() < SOON {
        match replicas.iter().find(|replica| replica.is_leader()) {
            Some(leader) => match leader.propose(session(request)).await {
                Ok((outcome, _)) if is_done(&outcome) => acknowledged.push(request),
                Ok((outcome, _)) => panic!("request {request}: {outcome:?}"),
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            },
            None => tokio::time::sleep(Duration::from_millis(5)).await,
        }
        request += 1;
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proposal_for_an_earlier_term_is_rejected() {
    let group = Group::of(1).await;
    let leader = group.replica(group.leader().await);
    let term = leader.leadership().borrow().as_ref().map(|leadership| leadership.term).expect("it leads");
    let before = leader.state().meta.applied.index;
    let late = leader.propose_in(session(1), term - 1).await;
    assert!(matches!(late, Err(ProposeError::NotLeader(_))), "{late:?}");
    assert_eq!(leader.state().meta.applied.index, before);
    leader.propose_in(session(1), term).await.expect("in its own term");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_gets_its_read_index_only_from_the_leader() {
    let group = Group::of(3).await;
    let leader = group.leader().await;
    for (n, replica) in group.running() {
        assert_eq!(replica.reads().leader_index().await.is_ok(), n == leader, "replica {n}");
        retrying(|| replica.read_index()).await.expect("through the leader");
    }
    group.stop_all().await;
}
