//! Replicas whose directory was rolled back to an older copy while the others kept running.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use crate::support::stalls::retrying;
use crate::support::{Group, SOON, session, until};
use raft_node::data_dir::identity::IdentityError;
use raft_node::data_dir::{IMAGE_DIR, LOG_DIR};
use raft_node::raft::election_guards::slow_disks::VOTE_TIMEOUT;
use raft_node::replica::{Mode, StartError};

fn copy(from: &Path, to: &Path) {
    // The log's thread can outlive a simulated kill. A copy made while it writes would be inconsistent.
    let log = std::fs::File::open(from.join(LOG_DIR)).expect("the log's directory");
    log.lock().and_then(|()| log.unlock()).expect("the log is closed");
    let copied = Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs");
    assert!(copied.success());
}

fn put_back(old: &Path, dir: &Path) {
    std::fs::remove_dir_all(dir).expect("removed");
    std::fs::rename(old, dir).expect("put back");
}

/// A copy of a replica's directory, made while it was down for a moment.
async fn set_aside(group: &mut Group, n: usize) -> PathBuf {
    group.kill(n).await;
    let aside = group.places[n].dir.with_extension("old");
    copy(&group.places[n].dir, &aside);
    group.resume(n).await;
    aside
}

/// Starts a replica again on the copy.
async fn go_back(group: &mut Group, n: usize, aside: &Path) {
    group.kill(n).await;
    put_back(aside, &group.places[n].dir);
    group.resume(n).await;
}

/// Adds a voter, and returns its slot.
async fn join(group: &mut Group) -> usize {
    let new = group.add_place().await;
    let mode = group.join_mode(group.leader().await);
    group.start(new, mode).await.expect("it joins");
    group.wait_voters(new + 1).await;
    new
}

/// Three stopped replicas: `whole` has every entry, `old` acknowledged them but was rolled back, and `away` missed
/// them.
struct WentBack {
    group: Group,
    whole: usize,
    old: usize,
    away: usize,
}

const BEFORE: u64 = 5;
const ALL: u64 = 25;

async fn went_back() -> WentBack {
    let mut group = Group::of(3).await;
    for request in 0..BEFORE {
        group.open_session(request).await;
    }
    let whole = group.leader().await;
    let (old, away) = ((whole + 1) % 3, (whole + 2) % 3);
    let aside = set_aside(&mut group, old).await;
    group.kill(away).await;
    for request in BEFORE..ALL {
        group.open_session(request).await;
    }
    group.kill(whole).await;
    group.kill(old).await;
    put_back(&aside, &group.places[old].dir);
    WentBack { group, whole, old, away }
}

async fn leader_within(group: &Group, election_timeouts: u32) -> Option<usize> {
    until(group.election_timeout.duration() * election_timeouts, || {
        group.running().find(|(_, replica)| replica.is_leader()).map(|(n, _)| n)
    })
    .await
}

fn sessions(group: &Group, n: usize) -> usize {
    group.replica(n).state().sessions.iter().count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_with_a_rolled_back_replica_waits_for_the_up_to_date_one() {
    let WentBack { mut group, whole, old, away } = went_back().await;
    let place = group.places[old].dir.join("PLACE");
    let copied = std::fs::read(&place).expect("it said where it lay");
    group.resume(old).await;
    group.resume(away).await;
    assert_eq!(leader_within(&group, 6).await, None, "these two lack what was acknowledged");
    group.resume(whole).await;
    for request in 0..ALL + 1 {
        group.open_session(request).await;
    }
    group.assert_equal().await;
    assert_eq!(sessions(&group, old), ALL as usize + 1);

    // Once it has caught up, the copy is an ordinary replica.
    let settled = until(SOON, || std::fs::read(&place).is_ok_and(|now| now != copied).then_some(()));
    settled.await.expect("it says where it lies now");
    group.kill(old).await;
    group.kill(whole).await;
    group.resume(old).await;
    group.open_session(ALL + 2).await;
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_replica_votes_at_once_with_accept_copy() {
    let WentBack { mut group, old, away, .. } = went_back().await;
    let mut options = group.options(old, Mode::Resume);
    options.accept_copy = true;
    let accepted = raft_node::replica::Replica::start(options).await.expect("it starts");
    group.resume(away).await;
    let leads = until(SOON, || (accepted.is_leader() || group.replica(away).is_leader()).then_some(()));
    leads.await.expect("a leader without the third");
    accepted.shutdown().await;
    group.stop_all().await;
}

/// A sole member has no peer that could have newer entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_replica_leads_a_single_member_group() {
    let mut group = Group::of(1).await;
    group.open_session(1).await;
    group.kill(0).await;
    let dir = group.places[0].dir.clone();
    copy(&dir, &dir.with_extension("old"));
    put_back(&dir.with_extension("old"), &dir);
    group.resume(0).await;
    let leads = until(SOON, || group.replica(0).is_leader().then_some(()));
    leads.await.expect("there is no other member to ask");
    group.open_session(2).await;
    group.stop_all().await;
}

/// The extra hard links stand for the files of another, stopped replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_does_not_modify_hard_linked_copies_of_its_files() {
    let mut group = Group::of(1).await;
    group.open_session(1).await;
    group.stop(0).await;
    let dir = group.places[0].dir.clone();
    let mut others = Vec::new();
    for entry in [LOG_DIR, IMAGE_DIR].into_iter().flat_map(|part| std::fs::read_dir(dir.join(part)).expect("listed")) {
        let (path, other) = (entry.expect("listed").path(), dir.with_extension(others.len().to_string()));
        if path.is_file() {
            std::fs::hard_link(&path, &other).expect("linked");
            others.push((std::fs::read(&other).expect("read"), other, path));
        }
    }
    group.resume(0).await;
    group.open_session(2).await;
    assert_eq!(sessions(&group, 0), 2);
    group.stop(0).await;
    assert!(others.len() > 4);
    for (bytes, other, path) in others {
        assert!(std::fs::read(other).expect("read") == bytes, "{} was written in place", path.display());
    }
}

/// Simulates the rollback of a whole block device, which copy detection misses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_stops_rather_than_truncate_committed_entries() {
    let WentBack { mut group, whole, old, away } = went_back().await;
    std::fs::remove_file(group.places[old].dir.join("PLACE")).expect("removed");
    group.resume(old).await;
    group.resume(away).await;
    group.open_session(1_000).await;
    group.resume(whole).await;
    let mut failed = group.replica(whole).failed();
    let reason =
        tokio::time::timeout(SOON, failed.wait_for(Option::is_some)).await.expect("it stops").expect("it runs");
    let reason = reason.clone().expect("there is one");
    assert!(reason.contains("are committed here") && reason.contains("lost acknowledged writes"), "{reason}");
    assert_eq!(sessions(&group, whole), ALL as usize);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_follower_catches_up() {
    let mut group = Group::of(3).await;
    group.open_session(0).await;
    let leader = group.leader().await;
    let old = (leader + 1) % 3;
    let aside = set_aside(&mut group, old).await;
    for request in 1..20 {
        group.open_session(request).await;
    }
    group.assert_equal().await;
    go_back(&mut group, old, &aside).await;
    group.open_session(20).await;
    group.assert_equal().await;
    assert_eq!(group.leader().await, leader, "no other leader was needed");
    group.stop_all().await;
}

/// The two running replicas cannot rule out that the third was elected with a vote that the copy forgot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_replica_gives_no_quorum_to_a_possibly_deposed_leader() {
    let mut group = Group::of(3).await;
    group.open_session(0).await;
    let leader = group.leader().await;
    let (old, away) = ((leader + 1) % 3, (leader + 2) % 3);
    let aside = set_aside(&mut group, old).await;
    group.kill(away).await;
    go_back(&mut group, old, &aside).await;
    // From then on the copy looks for a leader that has a majority without it.
    tokio::time::sleep(VOTE_TIMEOUT).await;
    assert!(group.replica(leader).propose(session(1)).await.is_err(), "a write was acknowledged");
    assert!(group.replica(leader).reads().read_index().await.is_err(), "a read was answered");
    assert_eq!(sessions(&group, leader), 1, "the write was committed");
    group.resume(away).await;
    group.open_session(1).await;
    group.assert_equal().await;
    group.stop_all().await;
}

/// Of five replicas only the two that the copy does not know have all that was acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_replica_waits_for_members_that_joined_after_the_copy() {
    let mut group = Group::of(3).await;
    let old = (group.leader().await + 1) % 3;
    let aside = set_aside(&mut group, old).await;
    let new = [join(&mut group).await, join(&mut group).await];
    group.assert_equal().await;
    let away = [(old + 1) % 3, (old + 2) % 3];
    for n in away {
        group.kill(n).await;
    }
    group.open_session(1).await;
    for n in new {
        group.kill(n).await;
    }
    go_back(&mut group, old, &aside).await;
    for n in away {
        group.resume(n).await;
    }
    assert_eq!(leader_within(&group, 6).await, None, "these three lack what was acknowledged");
    for n in new {
        group.resume(n).await;
    }
    group.open_session(2).await;
    group.assert_equal().await;
    assert_eq!(sessions(&group, old), 2);
    group.stop_all().await;
}

/// According to its outdated membership, the copy is a majority by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_copied_before_others_joined_does_not_lead_alone() {
    let mut group = Group::of(1).await;
    let aside = set_aside(&mut group, 0).await;
    join(&mut group).await;
    join(&mut group).await;
    group.kill(0).await;
    group.open_session(1).await;
    let leader = group.leader().await;
    group.kill(leader).await;
    put_back(&aside, &group.places[0].dir);
    group.resume(0).await;
    assert_eq!(leader_within(&group, 8).await, None, "one member knows of another that is silent");
    group.resume(leader).await;
    group.open_session(2).await;
    group.assert_equal().await;
    assert_eq!(sessions(&group, 0), 2);
    group.stop_all().await;
}

/// The member that is down never answers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_replica_follows_a_leader_that_has_a_majority_without_it() {
    let mut group = Group::of(5).await;
    let leader = group.leader().await;
    let (old, away) = ((leader + 1) % 5, (leader + 2) % 5);
    let aside = set_aside(&mut group, old).await;
    group.kill(away).await;
    go_back(&mut group, old, &aside).await;
    group.open_session(1).await;
    group.assert_equal().await;
    group.stop_all().await;
}

/// The copy knows a member that is gone, and nothing of the one that leads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_replica_does_not_wait_for_a_member_removed_since() {
    let mut group = Group::of(3).await;
    let leader = group.leader().await;
    let (old, gone) = ((leader + 1) % 3, (leader + 2) % 3);
    let aside = set_aside(&mut group, old).await;
    let copied = std::fs::read(aside.join("PLACE")).expect("it said where it lay");
    let new = join(&mut group).await;
    let id = group.replica(gone).id();
    group.kill(gone).await;
    retrying(|| async { group.replica(group.leader().await).remove(id).await }).await.expect("removed");
    group.wait_voters(3).await;
    let began = Instant::now();
    while group.leader().await != new {
        assert!(began.elapsed() < SOON, "the new member takes over");
        let _ = group.replica(group.leader().await).transfer(Some(group.replica(new).id())).await;
    }
    go_back(&mut group, old, &aside).await;
    group.open_session(1).await;
    group.assert_equal().await;
    let place = group.places[old].dir.join("PLACE");
    let settled = until(SOON, || std::fs::read(&place).is_ok_and(|now| now != copied).then_some(()));
    settled.await.expect("it has heard all members of today");
    group.stop_all().await;
}

/// An operator copies the wrong IDENTITY file. The replica would then vote in another's name with its own log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_replicas_identity_file_is_rejected() {
    let mut group = Group::of(3).await;
    let leader = group.leader().await;
    let (theirs, mine) = ((leader + 1) % 3, (leader + 2) % 3);
    let (id, dir) = (group.replica(theirs).id(), group.places[mine].dir.clone());
    group.kill(mine).await;
    std::fs::copy(group.places[theirs].dir.join("IDENTITY"), dir.join("IDENTITY")).expect("copied");
    // The start is refused even when the other replica is down.
    for round in 0..2 {
        let refused = group.start(mine, Mode::Resume).await.expect_err("refused");
        let is_mismatch = matches!(&refused, StartError::Identity(IdentityError::Mixed { found, .. }) if *found == id);
        assert!(is_mismatch, "{refused}");
        if round == 0 {
            group.kill(theirs).await;
        }
    }
    std::fs::copy(dir.join(LOG_DIR).join("IDENTITY"), dir.join("IDENTITY")).expect("put back, as it was told");
    group.resume(mine).await;
    group.open_session(1).await;
    group.resume(theirs).await;
    group.assert_equal().await;
    group.stop_all().await;
}

/// The log has a disk of its own, which was not mounted when the machine booted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_writes_nothing_if_the_logs_disk_is_not_mounted() {
    let mut group = Group::of(3).await;
    let mine = (group.leader().await + 1) % 3;
    group.kill(mine).await;
    let log = group.places[mine].dir.join(LOG_DIR);
    let disk = log.with_extension("disk");
    std::fs::rename(&log, &disk).expect("taken away");
    std::fs::create_dir(&log).expect("an empty place");
    let refused = group.start(mine, Mode::Resume).await.expect_err("refused").to_string();
    assert!(refused.contains("If the log is on a separate disk, mount it"), "{refused}");
    assert_eq!(std::fs::read_dir(&log).expect("there").count(), 0);
    std::fs::remove_dir(&log).expect("empty");
    std::fs::rename(&disk, &log).expect("mounted");
    group.resume(mine).await;
    group.open_session(1).await;
    group.assert_equal().await;
    group.stop_all().await;
}
