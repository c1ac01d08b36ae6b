//! Tests of `LeaseTracker` at the boundaries of the lease inequality: due commands and heartbeat responses.

use statemachine::command::PartReport;
use statemachine::record::{ExitCause, KillStrength, Session};

use super::*;
use crate::leader::agents::desired_set::desired;

use crate::leader::world::{self, World, ended, job, new_node, on_nodes, one_gpu};

/// TTL of the jobs in these tests.
const TTL_MS: u64 = 10_000;
/// The longest silence that ends no lease.
const MAX_SILENCE_MS: u64 = TTL_MS + TTL_MS / 100 + KILL_MARGIN_MS;

/// A node with one lease, in a term that began at 0.
struct Site {
    world: World,
    node: NodeId,
    epoch: u64,
    token: Token,
    tracker: LeaseTracker,
}

impl Site {
    fn new() -> Self {
        Self::on(new_node("n1", 1, 1))
    }

    fn on(machine: statemachine::command::RegisterNode) -> Self {
        let mut world = World::new();
        let (node, epoch) = world.register(machine);
        let job = world.submit(one_gpu());
        let token = world.place(job, &[node]).unwrap();
        let tracker = LeaseTracker::new(&world.state, 0);
        Self { world, node, epoch, token, tracker }
    }

    fn start(&mut self) {
        self.world.report(self.node, self.token, PartReport::Started { port: 1 }).unwrap();
    }

    fn hear(&mut self, now_ms: u64) -> bool {
        self.tracker.record_heartbeat(&self.world.state, self.node, self.epoch, now_ms)
    }

    fn due(&mut self, now_ms: u64) -> Vec<Command> {
        self.tracker.due(&self.world.state, now_ms, 0)
    }

    fn extended(&self) -> Vec<Token> {
        match self.tracker.answer(&self.world.state, self.node, self.epoch) {
            HeartbeatResponse::Extend(tokens) => tokens,
            other => panic!("{other:?}"),
        }
    }

    fn silent(&self) -> Vec<Command> {
        vec![Command::NodeSilent { node: self.node, epoch: self.epoch, tokens: vec![self.token] }]
    }
}

#[test]
fn a_lease_ends_only_after_its_ttl_the_drift_and_the_kill_margin() {
    let mut site = Site::new();
    assert_eq!(site.due(MAX_SILENCE_MS), vec![]);
    assert_eq!(site.extended(), vec![site.token]);
    assert_eq!(site.due(MAX_SILENCE_MS + 1), site.silent());
}

#[test]
fn lease_expiry_counts_from_the_receipt_of_the_newest_heartbeat() {
    let mut site = Site::new();
    site.hear(7_000);
    assert_eq!(site.due(7_000 + MAX_SILENCE_MS), vec![]);
    assert_eq!(site.due(7_000 + MAX_SILENCE_MS + 1), site.silent());
}

#[test]
fn a_new_leadership_gives_every_agent_and_session_a_full_ttl() {
    let mut site = Site::new();
    site.world.run(Command::OpenSession { owner: "ada".into(), ttl_ms: 5_000 });
    site.tracker = LeaseTracker::new(&site.world.state, 50_000);
    assert_eq!(site.due(50_000 + 5_050), vec![]);
    assert_eq!(site.due(50_000 + 5_051), vec![Command::EndSession { session: SessionId(1) }]);
    assert_eq!(site.due(50_000 + MAX_SILENCE_MS).len(), 1, "the session's end again");
    assert!(site.due(50_000 + MAX_SILENCE_MS + 1).contains(&site.silent()[0]));
}

#[test]
fn a_lease_whose_end_was_proposed_is_never_extended_again() {
    let mut site = Site::new();
    site.due(MAX_SILENCE_MS + 1);
    assert!(site.hear(MAX_SILENCE_MS + 2), "it was unheard");
    assert_eq!(site.extended(), vec![]);
    // The proposal was lost, and the agent is heard again.
    site.hear(60_000);
    assert_eq!(site.extended(), vec![]);
    assert_eq!(site.due(60_000), site.silent());
}

#[test]
fn a_lease_expiry_is_proposed_repeatedly_until_it_is_applied() {
    let mut site = Site::new();
    let first = MAX_SILENCE_MS + 1;
    assert_eq!(site.due(first), site.silent());
    assert_eq!(site.due(first + REPROPOSE_DELAY_MS - 1), vec![]);
    assert_eq!(site.due(first + REPROPOSE_DELAY_MS), site.silent());
    let end = site.silent().remove(0);
    site.world.run(end);
    assert_eq!(site.due(first + 10 * REPROPOSE_DELAY_MS), vec![]);
    assert_eq!(site.tracker.ending_nodes(), BTreeSet::new());
}

#[test]
fn expiry_of_one_part_stops_extensions_for_the_whole_gang() {
    let mut world = World::new();
    let (one, _) = world.register(new_node("n1", 1, 1));
    let (two, epoch) = world.register(new_node("n2", 2, 1));
    let gang = world.submit(job(on_nodes(2).gpus(1)));
    world.place(gang, &[one, two]).unwrap();
    let mut tracker = LeaseTracker::new(&world.state, 0);
    tracker.record_heartbeat(&world.state, two, epoch, 10_000);
    assert_eq!(tracker.due(&world.state, MAX_SILENCE_MS + 1, 0).len(), 1, "of the first node alone");
    assert_eq!(tracker.answer(&world.state, two, epoch), HeartbeatResponse::Extend(vec![]));
}

#[test]
fn an_ack_extends_only_leases_that_are_live_on_the_node() {
    let mut site = Site::new();
    let (other, epoch) = site.world.register(new_node("n2", 2, 1));
    assert_eq!(site.tracker.answer(&site.world.state, other, epoch), HeartbeatResponse::Extend(vec![]));
    assert_eq!(site.extended(), vec![site.token]);
    site.start();
    site.world.report(site.node, site.token, ended(0, 1, 0)).unwrap();
    assert_eq!(site.extended(), vec![]);
}

#[test]
fn a_stopping_attempts_lease_is_extended_only_if_the_attempt_was_not_lost() {
    let mut site = Site::new();
    site.start();
    site.world.run(Command::Cancel { job: statemachine::JobId(1) });
    assert_eq!(site.extended(), vec![site.token]);
    let mut site = Site::new();
    site.start();
    let exit = world::exits(0, 1, 9, ExitCause::LeaseEnd);
    site.world.report(site.node, site.token, PartReport::Exited { exits: exit, released: false }).unwrap();
    assert_eq!(site.extended(), vec![]);
}

#[test]
fn a_heartbeat_of_another_epoch_is_ignored_and_told_to_reregister() {
    let mut site = Site::new();
    for (epoch, superseded) in [(site.epoch - 1, true), (site.epoch + 1, false)] {
        assert!(!site.tracker.record_heartbeat(&site.world.state, site.node, epoch, 9_000));
        let answer = site.tracker.answer(&site.world.state, site.node, epoch);
        assert!(
            matches!(answer, HeartbeatResponse::Reregister { superseded: is, .. } if is == superseded),
            "{answer:?}"
        );
    }
    assert!(!site.tracker.record_heartbeat(&site.world.state, NodeId(77), 1, 9_000));
    assert_eq!(site.due(MAX_SILENCE_MS + 1), site.silent());
}

#[test]
fn a_restored_lease_does_not_expire_until_its_job_is_released() {
    let mut site = Site::new();
    site.start();
    site.world.run(Command::Restore { generation: 9, within_ms: 0 });
    site.tracker = LeaseTracker::new(&site.world.state, 0);
    assert_eq!([site.due(0), site.due(100 * TTL_MS)], [vec![], vec![]]);
    site.world.run(Command::Release { job: statemachine::JobId(1) });
    site.due(100 * TTL_MS);
    site.due(200 * TTL_MS);
    assert!(site.tracker.is_ending(site.token, site.node));
}

#[test]
fn a_restored_lease_outlasts_a_release_before_the_confirmation() {
    let mut site = Site::new();
    site.start();
    site.world.run(Command::Restore { generation: 9, within_ms: 0 });
    site.world.run(Command::HoldRestore);
    site.world.run(Command::Release { job: statemachine::JobId(1) });
    site.tracker = LeaseTracker::new(&site.world.state, 0);
    assert_eq!([site.due(0), site.due(100 * TTL_MS)], [vec![], vec![]]);
}

#[test]
fn after_a_restore_an_agent_is_superseded_only_if_another_has_registered() {
    let mut site = Site::new();
    site.world.run(Command::Restore { generation: 9, within_ms: 0 });
    let answer = |site: &Site| site.tracker.answer(&site.world.state, site.node, site.epoch);
    // No newer agent has registered: the epoch is from before the restore.
    assert!(matches!(answer(&site), HeartbeatResponse::Reregister { superseded: false, .. }), "{:?}", answer(&site));
    let machine = world::new_node("n1", 1, 4);
    let (node, _) = site.world.register(machine);
    assert_eq!(node, site.node);
    assert!(matches!(answer(&site), HeartbeatResponse::Reregister { superseded: true, .. }), "{:?}", answer(&site));
}

#[test]
fn a_lease_missing_from_an_agents_registration_expires_after_its_ttl() {
    let mut site = Site::new();
    site.start();
    let (_, epoch) = site.world.register(new_node("n1", 1, 1));
    site.epoch = epoch;
    assert_eq!(site.due(20_000), vec![]);
    for now_ms in [20_001, 30_000, 20_000 + MAX_SILENCE_MS] {
        site.hear(now_ms);
        assert_eq!(site.extended(), vec![]);
        assert_eq!(site.due(now_ms), vec![]);
    }
    assert_eq!(site.due(20_000 + MAX_SILENCE_MS + 1), site.silent());
}

#[test]
fn an_expired_lease_on_a_node_with_weak_kill_is_not_extended_or_expired_again() {
    let mut weak = new_node("n1", 1, 1);
    weak.kill = KillStrength::Weak;
    let mut site = Site::on(weak);
    site.start();
    let end = site.due(MAX_SILENCE_MS + 1).remove(0);
    site.world.run(end);
    assert_eq!(site.due(10 * MAX_SILENCE_MS), vec![]);
    assert_eq!(site.extended(), vec![]);
}

#[test]
fn an_expiring_lease_leaves_the_desired_set_only_if_it_has_not_started() {
    let mut site = Site::new();
    let held = |site: &Site| {
        let set = desired(&site.world.state, site.node, &mut Default::default(), |token| {
            site.tracker.is_ending(token, site.node)
        })
        .unwrap();
        set.leases.iter().map(|lease| lease.token).collect::<Vec<_>>()
    };
    assert_eq!(held(&site), vec![site.token.0]);
    site.due(MAX_SILENCE_MS + 1);
    assert_eq!(held(&site), Vec::<u64>::new());
    // A running part is left to its deadline: ordering the agent to end it would make the attempt count as failed.
    site.start();
    assert_eq!(held(&site), vec![site.token.0]);
}

#[test]
fn a_start_does_not_time_out_while_its_node_may_have_run_it_unreported() {
    let mut world = World::new();
    let (node, epoch) = world.register(new_node("n1", 1, 1));
    let mut submit = one_gpu();
    submit.spec.lease_ttl_ms = 900_000;
    let job = world.submit(submit);
    let token = world.place(job, &[node]).unwrap();
    let (state, mut tracker) = (&world.state, LeaseTracker::new(&world.state, 0));
    let overdue_ms = state.leases.get(&token).unwrap().value.granted_ms + state.meta.settings.start_timeout_ms + 1;
    let silent_ms = HEARTBEAT_TIMEOUT_MS + 1;
    assert_eq!(tracker.due(state, silent_ms, overdue_ms), vec![]);
    let timeout = Command::LeaseDue { token, cause: DueCause::StartTimeout };
    for (since_ms, expected) in [(START_REPORT_SLACK_MS - 1, vec![]), (START_REPORT_SLACK_MS, vec![timeout])] {
        tracker.record_heartbeat(state, node, epoch, silent_ms + since_ms);
        assert_eq!(tracker.due(state, silent_ms + since_ms, overdue_ms), expected);
    }
}

#[test]
fn the_start_timeout_is_measured_in_cluster_time() {
    let mut site = Site::new();
    site.hear(1);
    let lease = &site.world.state.leases.get(&site.token).unwrap().value;
    let at = lease.granted_ms + site.world.state.meta.settings.start_timeout_ms;
    let due = |site: &mut Site, cluster_ms| site.tracker.due(&site.world.state, 1, cluster_ms);
    assert_eq!(due(&mut site, at), vec![]);
    let timeout = Command::LeaseDue { token: site.token, cause: DueCause::StartTimeout };
    assert_eq!(due(&mut site, at + 1), vec![timeout]);
    assert_eq!(due(&mut site, at + 2), vec![], "it is on its way");
    site.start();
    assert_eq!(site.tracker.due(&site.world.state, REPROPOSE_DELAY_MS + 1, at + 9_999), vec![]);
}

#[test]
fn fetching_an_image_suspends_the_start_timeout() {
    let mut site = Site::new();
    site.world.report(site.node, site.token, PartReport::Fetching).unwrap();
    let granted = site.world.state.leases.get(&site.token).unwrap().value.granted_ms;
    assert_eq!(site.tracker.due(&site.world.state, 1, granted + 3_600_000), vec![]);
}

#[test]
fn the_leader_enforces_a_time_limit_only_when_the_shim_is_late() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    let mut limited = one_gpu();
    limited.spec.limit_ms = 30_000;
    let grace_ms = limited.spec.kill_grace_ms;
    let id = world.submit(limited);
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    let started = world.state.leases.get(&token).unwrap().value.started_ms.unwrap();
    let mut tracker = LeaseTracker::new(&world.state, 0);
    let at = started + 30_000 + grace_ms + LIMIT_SLACK_MS;
    assert_eq!(tracker.due(&world.state, 1, at + 1), vec![], "a new leader has not heard the machine yet");
    tracker.record_heartbeat(&world.state, node, world.epoch(node), 1);
    assert_eq!(tracker.due(&world.state, 1, at), vec![]);
    let silent = LeaseTracker::new(&world.state, 0).due(&world.state, HEARTBEAT_TIMEOUT_MS + 1, at + 1);
    assert_eq!(silent, vec![], "the machine may have died before the limit");
    assert_eq!(tracker.due(&world.state, 1, at + 1), vec![Command::LeaseDue { token, cause: DueCause::TimeLimit }]);
}

#[test]
fn a_session_expires_a_ttl_after_its_newest_keepalive() {
    let mut world = World::new();
    world.run(Command::OpenSession { owner: "ada".into(), ttl_ms: 5_000 });
    let id = SessionId(1);
    let ttl_ms = world.state.sessions.get(&id).map(|session: &Session| session.ttl_ms).unwrap();
    let mut tracker = LeaseTracker::new(&world.state, 0);
    tracker.hear_session(id, 4_000);
    tracker.hear_session(id, 3_000);
    let last = 4_000 + ttl_ms + ttl_ms / 100;
    assert_eq!(tracker.due(&world.state, last, 0), vec![]);
    assert!(tracker.session_alive(&world.state, id));
    assert_eq!(tracker.due(&world.state, last + 1, 0), vec![Command::EndSession { session: id }]);
    assert!(!tracker.session_alive(&world.state, id));
}

#[test]
fn a_node_is_schedulable_only_while_it_sends_heartbeats() {
    let mut site = Site::new();
    let (idle, epoch) = site.world.register(new_node("n2", 2, 1));
    let silent_nodes = |site: &Site, now_ms| site.tracker.silent_nodes(&site.world.state, now_ms);
    assert_eq!(silent_nodes(&site, HEARTBEAT_TIMEOUT_MS), BTreeSet::from([idle]), "never heard in this term");
    assert_eq!(silent_nodes(&site, HEARTBEAT_TIMEOUT_MS + 1), BTreeSet::from([site.node, idle]));
    let unusable = site.tracker.unusable(&site.world.state, 1);
    assert_eq!(
        unusable,
        BTreeSet::from([site.node, idle]),
        "it holds a lease, and may have died under the leader before"
    );
    assert!(site.tracker.record_heartbeat(&site.world.state, idle, epoch, HEARTBEAT_TIMEOUT_MS + 1));
    assert!(!site.tracker.record_heartbeat(&site.world.state, idle, epoch, HEARTBEAT_TIMEOUT_MS + 2));
    assert_eq!(silent_nodes(&site, HEARTBEAT_TIMEOUT_MS + 2), BTreeSet::from([site.node]));
}
