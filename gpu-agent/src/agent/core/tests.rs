//! Unit tests of the state machine, one event at a time. `random` delivers events in any order.

mod inspection;
mod random;
mod readiness;

use proto::v1::leader_message::What;
use proto::v1::{self, report_item};

use super::part::{Container, ContainerRoot, Part, RankState};
use super::{Action, Core, Event, Launch};
use crate::agent::data_dir::fence::FenceEntry;
use crate::ipc::record::{Cause, Exit, Failure, Outcome, Pid, ResourceUsage};

const CLUSTER: &str = "c0";

fn message(what: What) -> Event {
    Event::FromLeader(v1::LeaderMessage { what: Some(what) })
}

fn ack(epoch: u64, heartbeat: u64, tokens: &[u64]) -> Event {
    message(What::Ack(v1::HeartbeatAck {
        epoch,
        heartbeat,
        tokens: tokens.to_vec(),
        incarnation: 1,
        ..Default::default()
    }))
}

fn desired_of(generation: u32, epoch: u64, index: u64, leases: Vec<v1::DesiredLease>) -> Event {
    message(What::Desired(set_of(generation, epoch, index, leases)))
}

fn set_of(generation: u32, epoch: u64, index: u64, leases: Vec<v1::DesiredLease>) -> v1::Desired {
    v1::Desired { cluster_id: CLUSTER.into(), incarnation: generation, epoch, index, leases, ..Default::default() }
}

fn desired(index: u64, leases: Vec<v1::DesiredLease>) -> Event {
    desired_of(1, 1, index, leases)
}

fn lease(token: u64) -> v1::DesiredLease {
    v1::DesiredLease {
        token,
        job_id: token,
        ranks: 1,
        ttl_ms: 10_000,
        kill_grace_ms: 1_000,
        go: true,
        nodes: 1,
        ..Default::default()
    }
}

fn body(job_id: u64) -> v1::JobBody {
    v1::JobBody { job_id, argv: vec!["true".into()], ..Default::default() }
}

fn registered(epoch: u64) -> Event {
    Event::Registered(v1::RegisterReply {
        node_id: 3,
        epoch,
        cluster_id: CLUSTER.into(),
        heartbeat_ms: 2_000,
        incarnation: 1,
        ..Default::default()
    })
}

fn ended(code: i32) -> RankState {
    let (exit, used) = (Exit { code, signal: 0 }, ResourceUsage::default());
    RankState::Ended(Outcome::Exited { exit, cause: Cause::Own, at: 1_000, used })
}

fn items(actions: &[Action]) -> Vec<v1::ReportItem> {
    let of = |action: &Action| match action {
        Action::Report(items) => items.clone(),
        _ => Vec::new(),
    };
    actions.iter().flat_map(of).collect()
}

fn launches(actions: &[Action]) -> Vec<Launch> {
    let of = |action: &Action| match action {
        Action::Launch { launches, .. } => launches.clone(),
        _ => Vec::new(),
    };
    actions.iter().flat_map(of).collect()
}

fn registers(actions: &[Action]) -> Option<super::AttemptListing> {
    actions.iter().find_map(|action| match action {
        Action::Register(listing) => Some(listing.clone()),
        _ => None,
    })
}

fn heartbeat(actions: &[Action]) -> Option<(u64, Vec<u64>)> {
    actions.iter().find_map(|action| match action {
        Action::Heartbeat { number, tokens } => Some((*number, tokens.clone())),
        _ => None,
    })
}

/// A core that registered at 1,000 with epoch 1, and whose first heartbeat is acknowledged.
fn core() -> Core {
    let mut core = Core::new((0, 0));
    assert!(registers(&core.step(Event::Tick, 1_000)).is_some());
    assert!(core.step(registered(1), 1_000).contains(&Action::Connect));
    let (number, _) = heartbeat(&core.step(Event::Connected, 1_000)).unwrap();
    core.step(ack(1, number, &[]), 1_000);
    core
}

/// A core with one running attempt that the leader knows of.
fn running(token: u64) -> Core {
    let mut core = core();
    core.step(desired(5, vec![lease(token)]), 1_000);
    core.step(Event::Bodies(vec![body(token)]), 1_000);
    let actions = core.step(Event::Launched { token, port: 29_500, ranks: vec![RankState::Started] }, 1_100);
    assert!(matches!(items(&actions)[0].what, Some(report_item::What::Started(_))));
    core.step(Event::Reported(vec![String::new()]), 1_100);
    core
}

#[test]
fn a_lease_is_fetched_launched_and_its_exit_reported() {
    let mut core = core();
    assert_eq!(core.step(desired(5, vec![lease(7)]), 1_100), vec![Action::Fetch(vec![7])]);
    let actions = core.step(Event::Bodies(vec![body(7)]), 1_200);
    let launches = launches(&actions);
    assert_eq!((launches[0].lease.token, launches[0].deadline, launches[0].open), (7, 11_000, true));
    core.step(Event::Launched { token: 7, port: 1, ranks: vec![RankState::Started] }, 1_300);
    core.step(Event::Reported(vec![String::new()]), 1_300);
    let actions = core.step(Event::Rank { token: 7, local: 0, rank: ended(0) }, 1_400);
    let Some(report_item::What::Exited(exited)) = items(&actions)[0].what.clone() else { panic!("{actions:?}") };
    assert!(exited.released);
    let actions = core.step(Event::Reported(vec![String::new()]), 1_500);
    assert_eq!(actions, vec![Action::Forget(vec![7])]);
    assert_eq!(core.step(desired(6, vec![lease(7)]), 1_600), vec![], "never twice");
}

#[test]
fn an_attempt_with_an_image_starts_once_its_container_is_created() {
    let of_image = v1::JobBody { image: "debian:12".into(), ..body(7) };
    let root = ContainerRoot { holder: Pid { number: 9, start: 1 }, env: [("LR".into(), "1".into())].into() };
    let event = |container| Event::Container { token: 7, container };
    let contained = || {
        let mut core = core();
        core.step(desired(5, vec![lease(7)]), 1_000);
        let actions = core.step(Event::Bodies(vec![of_image.clone()]), 1_000);
        let body = Box::new(of_image.clone());
        assert_eq!(actions, vec![Action::Contain { token: 7, node_rank: 0, body, restores: false }]);
        core
    };
    let mut core = contained();
    assert!(matches!(
        items(&core.step(event(Container::Fetching), 1_000))[0].what,
        Some(report_item::What::Fetching(_))
    ));
    core.step(Event::Reported(vec![String::new()]), 1_000);
    // It may take far longer than a lease, for which the heartbeats count.
    let (number, tokens) = heartbeat(&core.step(Event::Tick, 60_000)).unwrap();
    assert_eq!(tokens, [7]);
    core.step(ack(1, number, &[7]), 60_000);
    let launches = launches(&core.step(event(Container::Made(root.clone())), 60_100));
    assert_eq!((launches[0].root.as_ref(), launches[0].deadline), (Some(&root), 70_000));

    let mut core = contained();
    let failure = Failure { node_fault: false, is_permanent: true, why: "no such image".into() };
    let reports = items(&core.step(event(Container::Failed(failure)), 1_100));
    assert!(matches!(reports[0].what, Some(report_item::What::LaunchFailed(_))), "{reports:?}");
    assert!(matches!(reports[1].what, Some(report_item::What::Released(_))), "{reports:?}");

    let mut core = contained();
    let reports = items(&core.step(desired(6, vec![]), 1_100));
    assert!(matches!(reports[0].what, Some(report_item::What::Released(_))), "{reports:?}");
    assert_eq!(core.step(Event::Reported(vec![String::new()]), 1_100), vec![Action::Forget(vec![7])]);
    assert_eq!(core.step(event(Container::Made(root)), 1_200), vec![], "too late");
}

#[test]
fn an_exit_that_precedes_the_launch_event_is_still_reported() {
    let mut core = core();
    core.step(desired(5, vec![v1::DesiredLease { ranks: 2, ..lease(7) }]), 1_000);
    core.step(Event::Bodies(vec![body(7)]), 1_000);
    assert_eq!(core.step(Event::Rank { token: 7, local: 0, rank: ended(0) }, 1_100), vec![]);
    let launched = Event::Launched { token: 7, port: 1, ranks: vec![RankState::Started, RankState::Started] };
    let reports = items(&core.step(launched, 1_200));
    assert!(matches!(reports[0].what, Some(report_item::What::Started(_))), "{reports:?}");
    assert!(matches!(reports[1].what, Some(report_item::What::Exited(_))), "{reports:?}");
    core.step(Event::Reported(vec![String::new(); 2]), 1_200);
    let actions = core.step(Event::Rank { token: 7, local: 1, rank: ended(0) }, 1_300);
    let Some(report_item::What::Exited(exited)) = items(&actions)[0].what.clone() else { panic!("{actions:?}") };
    assert!(exited.released);
}

/// As after a virtual machine was set back to a snapshot with its memory.
#[test]
fn an_unknown_attempt_that_the_leader_saw_start_is_not_relaunched() {
    let begun = || message(What::Desired(v1::Desired { begun: vec![7], ..set_of(1, 1, 6, vec![lease(7)]) }));
    assert_eq!(registers(&running(7).step(begun(), 1_200)), None);

    let mut core = core();
    let listing = registers(&core.step(begun(), 1_200)).unwrap();
    assert!(listing.running.is_empty() && listing.dead.is_empty(), "its processes may live in another copy");
    let mut actions = core.step(registered(2), 1_200);
    actions.extend(core.step(Event::Bodies(vec![body(7)]), 1_200));
    assert!(launches(&actions).is_empty() && registers(&actions).is_none(), "{actions:?}");
}

#[test]
fn a_job_body_sent_with_its_lease_is_not_fetched() {
    let set = v1::Desired { bodies: vec![body(7), body(9)], ..set_of(1, 1, 5, vec![lease(7), lease(8)]) };
    let actions = core().step(message(What::Desired(set)), 1_000);
    assert_eq!(launches(&actions).iter().map(|launch| &launch.body).collect::<Vec<_>>(), [&body(7)]);
    assert!(actions.contains(&Action::Fetch(vec![8])), "{actions:?}");
}

#[test]
fn a_desired_set_with_a_lower_index_is_ignored() {
    let mut core = running(7);
    assert_eq!(core.step(desired(4, vec![]), 1_200), vec![]);
    assert_eq!(core.step(desired_of(0, 1, 99, vec![]), 1_200), vec![]);
    let stop = Action::Stop { token: 7, signal: 15, grace_ms: 1_000 };
    assert_eq!(core.step(desired(6, vec![]), 1_200), vec![stop]);
}

#[test]
fn a_desired_set_below_the_fence_files_index_is_ignored_after_a_restart() {
    let mut core = Core::new((1, 50));
    core.step(Event::Tick, 0);
    core.step(registered(1), 0);
    assert_eq!(core.step(desired(49, vec![lease(7)]), 0), vec![]);
    assert_eq!(core.step(desired(50, vec![lease(7)]), 0), vec![Action::Fetch(vec![7])]);
}

#[test]
fn a_desired_set_of_another_epoch_or_cluster_is_ignored() {
    let mut core = running(7);
    assert_eq!(core.step(desired_of(1, 2, 9, vec![]), 1_200), vec![]);
    let other = v1::Desired { cluster_id: "other".into(), ..set_of(1, 1, 9, vec![]) };
    assert_eq!(core.step(message(What::Desired(other)), 1_200), vec![]);
}

#[test]
fn an_ack_extends_only_the_listed_tokens_in_the_current_epoch() {
    let mut core = running(7);
    let (number, tokens) = heartbeat(&core.step(Event::Tick, 3_000)).unwrap();
    assert_eq!(tokens, vec![7]);
    assert_eq!(core.step(ack(0, number, &[7]), 3_100), vec![]);
    assert_eq!(core.step(ack(1, number, &[8]), 3_100), vec![]);
    let extend = Action::Extend { token: 7, deadline: 13_000 };
    assert_eq!(core.step(ack(1, number, &[7]), 3_900), vec![extend]);
}

#[test]
fn an_older_generations_ack_extends_nothing() {
    let mut core = running(7);
    core.step(desired_of(2, 1, 1, vec![lease(7)]), 1_200);
    let (number, _) = heartbeat(&core.step(Event::Tick, 3_000)).unwrap();
    assert_eq!(core.step(ack(1, number, &[7]), 3_100), vec![]);
}

#[test]
fn missing_acks_trigger_a_leader_search() {
    let mut core = core();
    assert_eq!(core.next_wake(1_000), 3_000);
    assert_eq!(core.step(Event::Tick, 2_999), vec![]);
    for now in [3_000, 5_000, 7_000] {
        assert!(heartbeat(&core.step(Event::Tick, now)).is_some());
    }
    assert_eq!(core.step(Event::Tick, 9_000), vec![Action::Doubt]);
    let actions = core.step(Event::Tick, 9_100);
    assert!(actions.len() == 1 && heartbeat(&actions).is_some(), "the leader may only be slow: {actions:?}");
    assert_eq!(core.step(Event::Disconnected, 9_200), vec![Action::Connect]);
}

#[test]
fn the_maximum_jitter_grows_with_the_number_of_nodes() {
    let mut core = core();
    for (nodes, jitter_ms) in [(0, 0), (2, 1), (1_000, 500), (20_000, 5_000)] {
        let ack = v1::HeartbeatAck { epoch: core.epoch(), incarnation: 1, nodes, ..Default::default() };
        core.step(message(What::Ack(ack)), 3_000);
        assert_eq!(core.max_jitter().as_millis(), jitter_ms, "{nodes} nodes");
    }
}

#[test]
fn a_lease_must_be_renewed_before_its_grace_period() {
    assert_eq!(core().time_to_renew(2_000), None);
    let left = [2_000, 10_500].map(|now| running(7).time_to_renew(now).map(|left| left.as_millis()));
    assert_eq!(left, [Some(8_000), Some(0)]);
}

/// With a lease of 10 s, the rank is signalled 7.5 s after the last acknowledged heartbeat.
#[test]
fn a_short_lease_shortens_the_wait_before_a_leader_search() {
    let mut core = running(7);
    let mut now = 3_000;
    assert!(heartbeat(&core.step(Event::Tick, now)).is_some(), "the leader fell silent just before it");
    let mut waits = Vec::new();
    for _ in 0..4 {
        let sent = now;
        while !core.step(Event::Tick, now).contains(&Action::Doubt) {
            now = core.next_wake(now);
            assert!(now < 60_000);
        }
        waits.push(now - sent);
        // This leader does not acknowledge either, but may only be slow.
        assert!(heartbeat(&core.step(Event::Connected, now)).is_some());
    }
    assert!(waits[0] <= 1_300 && waits.is_sorted() && waits[3] <= 4_100, "{waits:?}");
}

#[test]
fn a_hung_shim_launch_blocks_neither_registration_nor_heartbeats() {
    let mut core = running(7);
    core.step(desired(6, vec![lease(7), lease(8), lease(9)]), 1_200);
    let actions = core.step(Event::Bodies(vec![body(8), body(9)]), 1_200);
    assert_eq!(launches(&actions).len(), 2);
    core.step(Event::Launched { token: 9, port: 1, ranks: vec![RankState::Started] }, 1_300);
    core.step(Event::Reported(vec![String::new()]), 1_300);
    // Another shim dies while that of 8 does not start; only a registration can report it.
    let listing = registers(&core.step(Event::Rank { token: 9, local: 0, rank: RankState::Vanished }, 1_400));
    let listing = listing.expect("it says what is known");
    assert_eq!(listing.dead, [9]);
    assert_eq!(
        listing.running.iter().map(|part| (part.token, part.started)).collect::<Vec<_>>(),
        [(7, true), (8, false)]
    );
    // A leader that is slow to answer the registration does not stop heartbeats either.
    let (number, tokens) = heartbeat(&core.step(Event::Tick, 3_000)).expect("heartbeats go on");
    assert_eq!(tokens, [7, 8]);
    let extend = Action::Extend { token: 7, deadline: 13_000 };
    assert!(core.step(ack(1, number, &[7, 8]), 3_000).contains(&extend));
}

#[test]
fn a_launch_waits_for_a_heartbeat_if_less_than_the_grace_period_is_left() {
    let mut core = core();
    core.step(desired(5, vec![lease(7)]), 1_000);
    // The last acknowledged heartbeat was sent at 1,000, so only 500 ms would be left.
    let actions = core.step(Event::Bodies(vec![body(7)]), 10_500);
    assert_eq!(launches(&actions), vec![]);
    let actions = core.step(Event::Connected, 10_500);
    let (number, _) = heartbeat(&actions).unwrap();
    core.step(desired(5, vec![lease(7)]), 10_500);
    let launches = launches(&core.step(ack(1, number, &[]), 10_600));
    assert_eq!(launches[0].deadline, 20_500);
}

#[test]
fn nothing_is_launched_from_the_desired_set_of_an_earlier_session() {
    let mut core = core();
    core.step(desired(5, vec![lease(7)]), 1_000);
    core.step(Event::Disconnected, 2_000);
    let (number, _) = heartbeat(&core.step(Event::Connected, 30_000)).unwrap();
    core.step(Event::Bodies(vec![body(7)]), 30_000);
    // The attempt may have ended meanwhile; only the leader's present set tells.
    assert_eq!(launches(&core.step(ack(1, number, &[]), 30_010)), vec![]);
    assert_eq!(launches(&core.step(desired(9, vec![]), 30_020)), vec![]);
}

#[test]
fn a_failed_report_is_retried_after_a_backoff() {
    let mut core = running(7);
    let first = items(&core.step(Event::Rank { token: 7, local: 0, rank: ended(3) }, 2_000));
    core.step(Event::ReportFailed { stale_epoch: false }, 2_100);
    assert_eq!(items(&core.step(Event::Tick, 2_150)), vec![]);
    assert!(core.next_wake(2_150) <= 2_200);
    let mut aged = first;
    let Some(report_item::What::Exited(exited)) = &mut aged[0].what else { panic!("{aged:?}") };
    exited.exits[0].ended_ago_ms += 200;
    assert_eq!(items(&core.step(Event::Tick, 2_200)), aged);
}

#[test]
fn a_delayed_start_report_includes_the_elapsed_time() {
    let mut core = core();
    core.step(desired(5, vec![lease(7)]), 1_000);
    core.step(Event::Bodies(vec![body(7)]), 1_000);
    core.step(Event::Launched { token: 7, port: 1, ranks: vec![RankState::Started] }, 1_100);
    core.step(Event::ReportFailed { stale_epoch: false }, 1_200);
    let reports = items(&core.step(Event::Tick, 9_100));
    let Some(report_item::What::Started(started)) = &reports[0].what else { panic!("{reports:?}") };
    assert_eq!(started.started_ago_ms, 8_000);
}

#[test]
fn a_rejected_report_is_dropped_unless_the_epoch_was_stale() {
    let mut core = running(7);
    core.step(Event::Rank { token: 7, local: 0, rank: ended(0) }, 2_000);
    let actions = core.step(Event::Reported(vec!["EPOCH_STALE".into()]), 2_000);
    let listing = registers(&actions).unwrap();
    assert_eq!(listing.finished[0].token, 7);
    let mut core = running(7);
    core.step(Event::Rank { token: 7, local: 0, rank: ended(0) }, 2_000);
    let actions = core.step(Event::Reported(vec!["TOKEN_STALE".into()]), 2_000);
    assert_eq!(actions, vec![Action::Forget(vec![7])]);
}

#[test]
fn a_registration_lists_running_finished_and_dead_attempts() {
    let mut core = Core::new((1, 5));
    let part = |token| Part::new(&lease(token), RankState::Vanished);
    let mut alive = part(1);
    alive.ranks[0] = RankState::Started;
    core.adopt(1, alive, 9_000, false, 0);
    let mut over = part(2);
    over.ranks[0] = ended(0);
    core.adopt(2, over.clone(), 0, false, 0);
    core.adopt(3, part(3), 0, false, 0);
    core.adopt(4, over, 0, true, 0);
    let listing = registers(&core.step(Event::Tick, 0)).unwrap();
    assert_eq!(listing.running.iter().map(|part| (part.token, part.started)).collect::<Vec<_>>(), vec![(1, true)]);
    assert_eq!(listing.finished.iter().map(|part| part.token).collect::<Vec<_>>(), vec![2, 4]);
    assert_eq!(listing.dead, vec![3]);
    let actions = core.step(registered(9), 100);
    assert!(actions.contains(&Action::Forget(vec![3, 2])), "{actions:?}");
    // The running attempt is reported as started again: the first answer may have been lost.
    assert_eq!(items(&actions).iter().map(|item| item.token).collect::<Vec<_>>(), vec![1]);
}

#[test]
fn a_vanished_shim_triggers_a_registration_once_the_other_ranks_exit() {
    let mut core = core();
    core.step(desired(5, vec![v1::DesiredLease { ranks: 2, ..lease(7) }]), 1_000);
    core.step(Event::Bodies(vec![body(7)]), 1_000);
    core.step(Event::Launched { token: 7, port: 1, ranks: vec![RankState::Started, RankState::Started] }, 1_000);
    core.step(Event::Reported(vec![String::new()]), 1_000);
    let actions = core.step(Event::Rank { token: 7, local: 0, rank: RankState::Vanished }, 2_000);
    assert_eq!(actions, vec![Action::Stop { token: 7, signal: 15, grace_ms: 1_000 }]);
    let actions = core.step(Event::Rank { token: 7, local: 1, rank: ended(0) }, 2_100);
    assert_eq!(registers(&actions).unwrap().dead, vec![7]);
    let actions = core.step(registered(2), 2_200);
    assert!(actions.contains(&Action::Forget(vec![7])));
}

/// A registration may be recorded and its answer lost; the next attempt learns of it.
#[test]
fn a_registration_with_a_stale_epoch_is_retried_with_the_newer_epoch() {
    let mut core = Core::new((0, 0));
    assert_eq!(registers(&core.step(Event::Tick, 0)).unwrap().after_epoch, 0);
    let listing = registers(&core.step(Event::Overtaken { epoch: 4 }, 10)).unwrap();
    assert_eq!(listing.after_epoch, 4);
    assert_eq!(core.epoch(), 0);
    assert!(core.step(registered(5), 20).contains(&Action::Connect));
    let why = v1::Reregister { reason: "node 3 is not known here".into(), superseded: false };
    assert_eq!(registers(&core.step(message(What::Reregister(why)), 30)).unwrap().after_epoch, 5);
}

/// Otherwise the leader would keep what the registration listed as an orphan whose end is never reported.
#[test]
fn a_report_acked_during_a_registration_is_resent_after_it() {
    let failed = |core: &mut Core| {
        core.step(desired(5, vec![lease(7)]), 1_000);
        core.step(Event::Bodies(vec![body(7)]), 1_000);
        let why = Outcome::LaunchFailed { node_fault: false, in_vain: true, why: "no such command".into() };
        items(&core.step(Event::Launched { token: 7, port: 1, ranks: vec![RankState::Ended(why)] }, 1_000))
    };
    let why = v1::Reregister { reason: "node 3 is not known here".into(), superseded: false };
    for answered_first in [true, false] {
        let mut core = core();
        let reports = failed(&mut core);
        assert_eq!(reports.len(), 2, "{reports:?}");
        let listing = registers(&core.step(message(What::Reregister(why.clone())), 1_010)).unwrap();
        assert_eq!(listing.running.iter().map(|part| part.token).collect::<Vec<_>>(), [7]);
        let (answer, reply) = (Event::Reported(vec![String::new(); 2]), registered(2));
        let (first, then) = if answered_first { (answer, reply) } else { (reply, answer) };
        core.step(first, 1_020);
        assert_eq!(items(&core.step(then, 1_030)), reports, "answered first: {answered_first}");
    }
}

#[test]
fn a_superseded_agent_does_nothing_more() {
    let mut core = running(7);
    let why = v1::Reregister { reason: "node 3 registered again".into(), superseded: true };
    let actions = core.step(message(What::Reregister(why)), 2_000);
    assert_eq!(actions, vec![Action::Leave("node 3 registered again".into())]);
    assert_eq!(core.step(Event::Tick, 90_000), vec![]);
}

#[test]
fn an_agent_is_not_superseded_by_its_own_registration() {
    let mut core = running(7);
    let actions = core.step(Event::Rank { token: 7, local: 0, rank: RankState::Vanished }, 2_000);
    assert!(registers(&actions).is_some());
    // The registration is committed, and an older heartbeat is answered before the registration itself.
    let why = v1::Reregister { reason: "epoch 1 is over".into(), superseded: true };
    assert_eq!(core.step(message(What::Reregister(why)), 2_010), vec![]);
    let actions = core.step(registered(2), 2_020);
    assert!(actions.contains(&Action::Connect), "{actions:?}");
    assert_eq!(core.epoch(), 2);
}

#[test]
fn an_unresolved_attempt_is_neither_launched_nor_reported_dead() {
    let mut core = Core::new((1, 0));
    core.mark_unresolved(7, None);
    let listing = registers(&core.step(Event::Tick, 0)).unwrap();
    assert_eq!(listing, super::AttemptListing::default());
    core.step(registered(1), 0);
    core.step(Event::Connected, 0);
    core.step(ack(1, 1, &[]), 0);
    let to_end = v1::DesiredLease { stop: "LOST".into(), ..lease(7) };
    assert_eq!(core.step(desired(5, vec![to_end]), 10), vec![]);
    assert_eq!(core.step(desired(6, vec![lease(7)]), 20), vec![]);
}

#[test]
fn an_unreadable_attempt_is_kept_for_one_lease_ttl_while_desired() {
    let to_end = v1::DesiredLease { stop: "CANCELLED".into(), ..lease(7) };
    for (event, now) in [(desired(6, vec![lease(7)]), 10_010), (desired(6, vec![to_end]), 30), (desired(6, vec![]), 30)]
    {
        let mut core = Core::new((1, 0));
        core.mark_unresolved(7, Some(FenceEntry::from_lease(&lease(7))));
        let listing = registers(&core.step(Event::Tick, 0)).unwrap();
        assert_eq!(listing.running.iter().map(|part| (part.token, part.started)).collect::<Vec<_>>(), [(7, false)]);
        core.step(registered(1), 0);
        core.step(Event::Connected, 0);
        core.step(ack(1, 1, &[]), 0);
        assert_eq!(core.step(desired(5, vec![lease(7)]), 10), vec![]);
        assert_eq!(registers(&core.step(Event::Tick, now - 1)), None);
        let listing = registers(&core.step(event, now)).unwrap();
        assert!(listing.running.is_empty() && listing.dead.is_empty());
    }
}

#[test]
fn an_attempt_of_unknown_state_is_reported_dead_once_its_shim_is_known_gone() {
    let mut core = Core::new((1, 0));
    core.mark_unresolved(7, None);
    core.step(Event::Tick, 0);
    core.step(registered(1), 0);
    let part = Part::new(&lease(7), RankState::Vanished);
    let actions = core.step(Event::Found { token: 7, part: part.clone(), deadline: 0 }, 50);
    assert_eq!(registers(&actions).unwrap().dead, vec![7]);
    core.step(registered(2), 60);
    // A second report of the same attempt changes nothing.
    assert_eq!(registers(&core.step(Event::Found { token: 7, part, deadline: 0 }, 70)), None);
}

#[test]
fn finding_a_missing_account_triggers_a_registration() {
    let mut core = core();
    assert_eq!(registers(&core.step(Event::Tick, 1_100)), None);
    assert!(registers(&core.step(Event::AccountFound, 1_200)).is_some());
}

#[test]
fn a_node_changes_its_address_only_while_no_job_runs() {
    let mut core = core();
    assert!(core.may_change_address());
    assert!(registers(&core.step(Event::Moved, 1_100)).is_some());
    assert!(!core.may_change_address(), "the registration has the old address");
    core.step(registered(2), 1_200);
    assert!(core.may_change_address());
    core.adopt(7, Part::new(&lease(7), RankState::Started), 60_000, false, 1_300);
    assert!(!core.may_change_address());
}

#[test]
fn a_failed_launch_is_listed_as_running_and_reported_after_registration() {
    let mut core = Core::new((1, 0));
    let failed = RankState::Ended(Outcome::LaunchFailed { node_fault: true, in_vain: false, why: "no space".into() });
    core.adopt(7, Part::new(&lease(7), failed), 0, false, 0);
    let listing = registers(&core.step(Event::Tick, 0)).unwrap();
    assert_eq!(listing.running.iter().map(|part| (part.token, part.started)).collect::<Vec<_>>(), vec![(7, false)]);
    assert!(listing.dead.is_empty() && listing.finished.is_empty());
    let reports = items(&core.step(registered(1), 10));
    assert!(matches!(reports[0].what, Some(report_item::What::LaunchFailed(_))), "{reports:?}");
}

#[test]
fn the_agent_leaves_a_cluster_of_an_older_generation() {
    let mut core = Core::new((2, 5));
    core.step(Event::Tick, 0);
    let actions = core.step(registered(1), 0);
    assert!(matches!(actions[0], Action::Leave(_)), "{actions:?}");
}

#[test]
fn a_failed_registration_is_retried_after_a_delay() {
    let mut core = Core::new((0, 0));
    assert!(registers(&core.step(Event::Tick, 0)).is_some());
    assert_eq!(core.step(Event::RegisterFailed, 10), vec![]);
    let wake = core.next_wake(10);
    assert!(wake > 10);
    assert!(registers(&core.step(Event::Tick, wake)).is_some());
}

#[test]
fn an_array_tasks_start_report_is_delayed_to_batch_it_with_its_exit() {
    let started = |array_job_id| {
        let mut core = core();
        core.step(desired(1, vec![v1::DesiredLease { array_job_id, ..lease(7) }]), 1_100);
        core.step(Event::Bodies(vec![body(7)]), 1_100);
        let reports = items(&core.step(Event::Launched { token: 7, port: 1, ranks: vec![RankState::Started] }, 1_200));
        (core, reports.len())
    };
    assert_eq!(started(0).1, 1, "that of a job is told at once");

    let (mut brief, reports) = started(5);
    assert_eq!(reports, 0);
    let reports = items(&brief.step(Event::Rank { token: 7, local: 0, rank: ended(0) }, 1_202));
    let reports: Vec<_> = reports.into_iter().filter_map(|item| item.what).collect();
    assert!(matches!(reports[..], [report_item::What::Started(_), report_item::What::Exited(_)]), "{reports:?}");

    let (mut long, _) = started(5);
    assert_eq!(long.next_wake(1_200), 1_450);
    assert_eq!([1_449, 1_450].map(|now| items(&long.step(Event::Tick, now)).len()), [0, 1]);
}
