//! Which nodes the policy fences and when, and why it refuses.

use statemachine::command::{NodeOut, PartReport, RegisterNode};
use statemachine::{Command, JobId};

use super::*;
use crate::leader::fencing::{advice, confirmations};
use crate::leader::world::{self, World, one_gpu};

fn new_node(name: &str, seed: u8, gpus: u8) -> RegisterNode {
    RegisterNode { version: vocabulary::release::PREVIOUS.into(), ..world::new_node(name, seed, gpus) }
}

/// The seconds and nodes of all calls. Nodes 1 to 5 are busy, and 6 is idle.
fn calls(seconds: impl Iterator<Item = u64>, succeeds: bool, is_silent: impl Fn(u64, u32) -> bool) -> Vec<(u64, u32)> {
    let mut world = World::new();
    for n in 1..=6 {
        let (node, _) = world.register(new_node(&format!("n{n}"), n, 1));
        let job = world.submit(one_gpu());
        assert!(n == 6 || world.place(job, &[node]).is_ok());
    }
    let (mut lease_tracker, mut policy, mut calls) =
        (LeaseTracker::new(&world.state, 0), Policy::default(), Vec::new());
    for second in seconds {
        for node in (1..=6).filter(|node| !is_silent(second, *node)) {
            lease_tracker.record_heartbeat(&world.state, NodeId(node), 1, second * 1_000);
        }
        for node in policy.decide(&world.state, &lease_tracker, &Quorum::default(), 45_000, second * 1_000).fence {
            calls.push((second, node.0));
            if succeeds {
                let tokens = world.state.allocs.get(&node).unwrap().leases.clone();
                world.run(Command::NodeSilent { node, epoch: 1, tokens });
            }
        }
    }
    calls
}

#[test]
fn fencing_a_silent_busy_node_is_retried_until_it_succeeds() {
    let dead = |second, node| second > 10 && node >= 5;
    assert_eq!(calls(0..150, true, dead), [(55, 5)]);
    assert_eq!(calls(0..150, false, dead), [(55, 5), (116, 5)]);
    assert_eq!(calls(0..150, true, |second, node| dead(second, node) && second < 55), []);
}

#[test]
fn a_leader_that_was_isolated_or_frozen_does_not_fence_nodes_that_reconnect_late() {
    assert_eq!(calls(0..300, true, |second, node| (10..100 + 8 * u64::from(node)).contains(&second)), []);
    assert_eq!(calls((0..10).chain(100..300), true, |second, node| node == 1 && (10..130).contains(&second)), []);
}

#[test]
fn fencing_in_a_large_cluster_waits_longer_to_allow_for_agent_jitter() {
    let mut world = World::new();
    let (silent, _) = world.register(new_node("n1", 1, 1));
    let job = world.submit(one_gpu());
    world.place(job, &[silent]).unwrap();
    let (mut state, others) = (world.state.clone(), (2..=2_000).map(NodeId));
    for node in others.clone() {
        state.nodes.insert(node, world.state.nodes.get(&silent).unwrap().clone());
    }
    let (mut tracker, mut policy) = (LeaseTracker::new(&state, 0), Policy::default());
    let fenced_at = (0..20).find(|second| {
        for node in others.clone() {
            tracker.record_heartbeat(&state, node, 1, second * 1_000);
        }
        policy.decide(&state, &tracker, &Quorum::default(), 10_000, second * 1_000).fence == [silent]
    });
    assert_eq!(fenced_at, Some(12));
}

#[test]
fn fencing_is_limited_when_many_nodes_fall_silent() {
    assert_eq!(calls(0..900, true, |second, node| second > 10 && node <= 3), []);
    let in_a_row = |second, node| node <= 3 && second > 100 * u64::from(node);
    assert_eq!(calls(0..900, true, in_a_row), [(145, 1), (245, 2), (745, 3)]);
}

/// Six nodes. The first three also run the replicas of the same numbers, and 1 leads.
struct Site {
    world: World,
    tracker: LeaseTracker,
    quorum: Quorum,
    policy: Policy,
    now_ms: u64,
}

fn host(n: u8) -> RegisterNode {
    RegisterNode { boot_id: [n; 16], ..new_node(&format!("n{n}"), n, 2) }
}

impl Site {
    fn new(host: impl Fn(u8) -> RegisterNode, busy: &[u32]) -> Self {
        let mut world = World::new();
        for n in 1..=6 {
            world.register(host(n));
        }
        let alive = (1..=3u8).map(|n| (n.into(), vec![host(n).boot_id])).collect();
        let quorum = Quorum { leader: 1, is_loopback: false, voter_sets: vec![[1, 2, 3].into()], alive };
        let tracker = LeaseTracker::new(&world.state, 0);
        let mut site = Self { world, tracker, quorum, policy: Policy::default(), now_ms: 0 };
        for node in busy {
            site.start_job(*node);
        }
        site
    }

    fn start_job(&mut self, node: u32) -> Token {
        let job = self.world.submit(one_gpu());
        let token = self.world.place(job, &[NodeId(node)]).unwrap();
        self.world.report(NodeId(node), token, PartReport::Started { port: 1 }).unwrap();
        token
    }

    /// Returns the nodes that are fenced within 20 s.
    fn run(&mut self, silent: &[u32]) -> Vec<u32> {
        let (state, mut fenced) = (&self.world.state, Vec::new());
        for _ in 0..20 {
            self.now_ms += 1_000;
            for (id, node) in state.nodes.iter().filter(|(id, _)| !silent.contains(&id.0)) {
                self.tracker.record_heartbeat(state, *id, node.value.epoch, self.now_ms);
            }
            let decision = self.policy.decide(state, &self.tracker, &self.quorum, 10_000, self.now_ms);
            fenced.extend(decision.fence.iter().map(|node| node.0));
        }
        fenced
    }

    fn refusal(&self, node: u32) -> Option<Refusal> {
        self.policy.suspended().get(&NodeId(node)).cloned()
    }

    fn record(&mut self, node: u8, status: FenceStatus) {
        self.world.run(Command::RecordFencing { node: NodeId(node.into()), boot_id: [node; 16], status });
    }
}

#[test]
fn fencing_never_breaks_the_raft_quorum() {
    let check = |change: fn(&mut Quorum), silent: &[u32], fenced: &[u32]| {
        let mut site = Site::new(host, silent);
        change(&mut site.quorum);
        assert_eq!(site.run(silent), fenced, "{:?}", site.quorum);
        for node in silent.iter().filter(|node| !fenced.contains(node)) {
            assert_eq!(site.refusal(*node), Some(Refusal::Quorum));
        }
    };
    check(|_| (), &[1, 4], &[1, 4]);
    check(|_| (), &[2, 3], &[2]);
    check(|it| _ = it.alive.remove(&3), &[2, 3], &[3]);
    check(|it| _ = it.alive.remove(&3), &[1, 4], &[4]);
    check(|it| it.voter_sets = vec![[1].into()], &[1, 2], &[2]);
    check(|it| it.voter_sets.push([1, 2].into()), &[2, 3], &[3]);
    check(|it| it.alive.extend([(2, vec![]), (3, vec![])]), &[4, 5], &[4]);
    // The host of replica 3 has rebooted, and its agent has not registered since.
    check(|it| it.alive.extend([(3, vec![[9; 16], [3; 16]])]), &[2, 3], &[2]);
}

#[test]
fn a_node_on_a_replicas_host_is_fenced_only_if_the_quorum_can_spare_a_follower() {
    let mut site = Site::new(|n| RegisterNode { boot_id: [1; 16], ..host(n) }, &[4]);
    let third = site.quorum.alive.remove_entry(&3);
    assert!(site.run(&[4]).is_empty());
    site.quorum.alive.extend(third);
    assert_eq!(site.run(&[4]), [4]);
}

#[test]
fn a_node_that_is_silent_because_its_agent_is_refused_is_not_fenced() {
    for version in ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0"] {
        let mut site = Site::new(|n| RegisterNode { version: version.into(), ..host(n) }, &[4]);
        assert!(site.run(&[4]).is_empty(), "{version}");
        assert_eq!(site.refusal(4), Some(Refusal::OldAgent), "{version}");
    }
}

#[test]
fn a_node_name_that_looks_like_a_list_or_option_is_not_fenced() {
    for name in ["-a", "n1,n2", "n[1-9]", "n1 n2", "n*", "@all", "n{1..3}", "a=b", "n1;n2", "+x", ".."] {
        let mut site =
            Site::new(|n| if n == 4 { RegisterNode { name: name.into(), ..host(n) } } else { host(n) }, &[4]);
        assert_eq!((site.run(&[4]), site.refusal(4)), (vec![], Some(Refusal::UnsafeName)), "{name}");
    }
    assert!(is_safe_argument("7-GPU_a.example.org"));
}

#[test]
fn fencing_is_suspended_if_a_fenced_node_keeps_running() {
    let untrusted = (vec![], Some(Refusal::Untrusted("n5".into())));
    let mut site = Site::new(host, &[4]);
    site.record(5, FenceStatus::Fenced { epoch: 1 });
    site.world.register(host(5));
    assert_eq!((site.run(&[4]), site.refusal(4)), untrusted);
    site.record(5, FenceStatus::Survived);
    site.world.register(RegisterNode { boot_id: [9; 16], ..host(5) });
    site.policy = Policy::default();
    assert_eq!((site.run(&[4]), site.refusal(4)), untrusted, "after a reboot and a leader change");

    // One node reboots before its result is recorded, and one after.
    site.record(5, FenceStatus::Fenced { epoch: 2 });
    site.record(6, FenceStatus::Fenced { epoch: 1 });
    site.world.register(RegisterNode { boot_id: [8; 16], ..host(6) });
    assert_eq!(site.run(&[4]), [4]);
}

#[test]
fn a_node_that_forgot_an_unlimited_lease_is_fenced_only_when_otherwise_idle() {
    let mut site = Site::new(host, &[5]);
    let tokens = vec![site.start_job(4)];
    site.world.run(Command::ExtendLeases { tokens, ttl_ms: UNLIMITED_LEASE_TTL_MS });
    let has_advice = |site: &Site| !advice::for_job(&site.world.state, JobId(2), &[].into(), &[].into()).is_empty();
    assert!(site.run(&[]).is_empty() && !has_advice(&site));
    site.world.register(host(4));
    site.world.register(host(5));
    let other = site.start_job(4);
    assert_eq!((site.run(&[]), site.refusal(4)), (vec![], Some(Refusal::InUse)));
    assert!(has_advice(&site));
    site.world.report(NodeId(4), other, crate::leader::world::ended(0, 1, 0)).unwrap();
    assert_eq!(site.run(&[]), [4]);
    for command in confirmations(&site.world.state, NodeId(4)) {
        site.world.run(command);
    }
    assert!(!has_attempts(&site.world.state, NodeId(4)) && !has_advice(&site));
}

#[test]
fn a_fencing_test_needs_a_drained_empty_and_responsive_node() {
    let mut site = Site::new(host, &[4]);
    for node in (1..=5).map(NodeId) {
        site.world.run(Command::NodeAdmin {
            node,
            out: Some(NodeOut { reason: "test".into(), evict_in_ms: None, cause: None }),
        });
    }
    site.run(&[5]);
    let test = |node| site.policy.begin_test(&site.world.state, &site.tracker, &site.quorum, NodeId(node), site.now_ms);
    use Refusal::{AlreadySilent, InUse, Leader};
    let expected = [Err(Leader), Ok(()), Err(Refusal::Quorum), Err(InUse), Err(AlreadySilent), Err(InUse)];
    assert_eq!([1, 2, 3, 4, 5, 6].map(test), expected);
}
