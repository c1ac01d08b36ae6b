//! What happened to a node, as the audit log and the node's own record tell it.

use crate::world::*;
use statemachine::audit::AuditEntry;
use statemachine::command::*;
use statemachine::nodes::status::NodeStatus;
use statemachine::record::*;
use statemachine::*;

const HOUR_MS: u64 = 3_600_000;

fn node(world: &World, id: NodeId) -> &Node {
    &world.state.nodes.get(&id).expect("a known node").value
}

/// The records about n1 since it joined.
fn records(world: &World) -> Vec<AuditEntry> {
    world.state.node_audit_entries(0, "", "n1").skip(1).map(|(entry, _)| entry).collect()
}

fn history(world: &World) -> Vec<String> {
    let line = |entry: AuditEntry| format!("{}: {} {:?}", entry.user, entry.change, entry.nodes.get("n1"));
    records(world).into_iter().map(line).collect()
}

/// The second report confirms the outage.
fn fall_silent(world: &mut World, nodes: &[NodeId]) {
    for _ in 0..2 {
        world.run_as("ares", None, Command::RecordReachability { unreachable: nodes.to_vec(), reachable: vec![] });
        world.clock_ms += 3_000;
    }
}

fn respond(world: &mut World, nodes: &[NodeId]) {
    world.run_as("ares", None, Command::RecordReachability { unreachable: vec![], reachable: nodes.to_vec() });
}

fn set_health(world: &mut World, node: NodeId, health: GpuHealth) {
    let epoch = world.epoch(node);
    let change =
        GpuHealthChange { node, epoch, slot: 0, health, xid: 0, reason: "hot".into(), end_lease: false, cause: None };
    world.run_as("node 1", None, Command::GpuHealth(change));
}

fn drain(node: NodeId, reason: &str, evict_in_ms: Option<u64>) -> Command {
    Command::NodeAdmin { node, out: Some(NodeOut { reason: reason.into(), evict_in_ms, cause: None }) }
}

fn start_job(world: &mut World, node: NodeId) -> Token {
    let job = world.submit(one_gpu());
    world.place(job, &[node]).expect("it fits")
}

fn missing(world: &World, id: NodeId) -> Vec<GpuUuid> {
    world.state.missing_gpus(node(world, id)).map(|gpu| gpu.uuid).collect()
}

#[test]
fn each_event_is_one_record_with_its_author_and_the_jobs_that_it_hit() {
    let mut world = World::new();
    let (id, epoch) = world.register(new_node("n1", 1, 2));
    let (first, _second) = (start_job(&mut world, id), start_job(&mut world, id));
    set_health(&mut world, id, GpuHealth::DrainWhenIdle);
    set_health(&mut world, id, GpuHealth::Ok);
    fall_silent(&mut world, &[id]);
    world.run_as("ares", None, Command::NodeSilent { node: id, epoch, tokens: vec![first] });
    world.register(RegisterNode { boot_id: [2; 16], ..new_node("n1", 1, 2) });
    respond(&mut world, &[id]);
    world.run_as("node 1", None, drain(id, "CHECK_FAILED: fans", None));
    // A check that fails with another text is no new event.
    world.run_as("node 1", None, drain(id, "CHECK_FAILED: fans at 310 rpm", None));
    world.run_as("node 1", None, Command::NodeAdmin { node: id, out: None });
    start_job(&mut world, id);
    world.run_as("oscar", None, drain(id, "new fans", Some(1_000)));
    world.wait(1_000);
    let expected = [
        "agent: GPU 0 is DRAIN_WHEN_IDLE (\"hot\") Some([1])",
        "agent: GPU 0 is sound again Some([])",
        "ares: stopped responding Some([1, 2])",
        "ares: its attempts are given up Some([1])",
        "ada: rebooted Some([2])",
        "ares: responds again Some([])",
        "agent: out of service (\"CHECK_FAILED: fans\") Some([])",
        "agent: back in service Some([])",
        "oscar: out of service (\"new fans\"), its jobs go back to the queue in 1 s None",
        "ares: the drain requeues its jobs Some([3])",
    ];
    assert_eq!(history(&world), expected);
}

#[test]
fn a_registration_records_what_differs_and_a_restart_nothing() {
    let original = || RegisterNode { driver: "550".into(), ..new_node("n1", 1, 2) };
    let with_gpus = |count| RegisterNode { driver: "550".into(), ..new_node("n1", 1, count) };
    let cases = [
        (RegisterNode { address: "n1:9".into(), mem_mib: 65_530, driver: String::new(), ..original() }, None),
        (RegisterNode { version: "0.6.0".into(), ..original() }, Some("agent 0.1.0 -> 0.6.0")),
        (RegisterNode { driver: "570".into(), boot_id: [2; 16], ..original() }, Some("rebooted; driver 550 -> 570")),
        (RegisterNode { machine_id: [9; 16], ..original() }, Some("another machine took its name")),
        (RegisterNode { host: "n1.lab".into(), ..original() }, Some("host n1 -> n1.lab")),
        (RegisterNode { kill: KillStrength::Weak, ..original() }, Some("containment pidns -> weak")),
        (RegisterNode { cores_by_numa: vec![8], ..original() }, Some("cores 16 -> 8")),
        (RegisterNode { mem_mib: 32_768, ..original() }, Some("memory 65536 -> 32768 MiB")),
        (RegisterNode { devices: [("fpga".to_owned(), 1)].into_iter().collect(), ..original() }, Some("fpga 0 -> 1")),
        (
            RegisterNode { class: Class { pcie_mbps: 1, ..original().class }, ..original() },
            Some("the links of its GPUs, network cards or devices changed"),
        ),
        (with_gpus(1), Some("missing: GPU-01010000-0000-0000-0000-000000000001")),
        (with_gpus(3), Some("added: GPU-01020000-0000-0000-0000-000000000001")),
    ];
    for (register, expected) in cases {
        let mut world = World::new();
        world.register(original());
        world.register(register);
        let changes: Vec<String> = records(&world).into_iter().map(|entry| entry.change).collect();
        assert_eq!(changes, Vec::from_iter(expected));
    }
}

#[test]
fn a_status_has_the_time_and_author_of_its_own_cause() {
    let mut world = World::new();
    let (id, _) = world.register(new_node("n1", 1, 1));
    let since = |world: &World, is_silent| {
        let status = node(world, id).status(is_silent);
        node(world, id).status_since(status).map(|(wall_ms, author)| (status, wall_ms - WALL0, author.to_owned()))
    };
    assert_eq!(since(&world, true), None, "the outage is not confirmed");
    world.clock_ms = 10_000;
    world.run_as("oscar", None, drain(id, "fans", None));
    world.clock_ms = 20_000;
    fall_silent(&mut world, &[id]);
    assert_eq!(since(&world, true), Some((NodeStatus::Out, 10_000, "oscar".into())));
    world.run_as("olga", None, Command::NodeAdmin { node: id, out: None });
    assert_eq!(since(&world, true), Some((NodeStatus::Silent, 20_000, "ares".into())));
    world.clock_ms = 30_000;
    respond(&mut world, &[id]);
    assert_eq!(since(&world, false), Some((NodeStatus::Ready, 30_000, "ares".into())));
    world.run_as("oscar", None, drain(id, "fans", None));
    world.clock_ms = 40_000;
    let (renamed, _) = world.register(new_node("n2", 1, 1));
    assert_eq!(node(&world, renamed).status_since(NodeStatus::Out), Some((WALL0 + 30_000, "oscar")));
}

#[test]
fn a_flapping_node_gets_an_hourly_summary_that_ends_in_its_true_status() {
    let mut world = World::new();
    let (id, _) = world.register(new_node("n1", 1, 1));
    start_job(&mut world, id);
    for _ in 0..50 {
        set_health(&mut world, id, GpuHealth::Dirty);
        set_health(&mut world, id, GpuHealth::Ok);
    }
    assert_eq!(records(&world).len(), 30, "a GPU leaves half of the allowance to outages");
    for _ in 0..50 {
        fall_silent(&mut world, &[id]);
        respond(&mut world, &[id]);
    }
    fall_silent(&mut world, &[id]);
    world.run_as(
        "oscar",
        None,
        Command::GpuAdmin { node: id, gpu: node(&world, id).gpus[0].uuid, out: None, cause: None },
    );
    assert_eq!(records(&world).len(), 61, "an operator's record is never dropped");
    assert!(world.state.next_due_ms().is_some_and(|due_ms| due_ms <= HOUR_MS));
    world.wait(HOUR_MS);
    let summary = records(&world).pop().expect("a record");
    assert!(summary.change.starts_with("is SILENT; ") && summary.change.contains(": 141 ("), "{summary:?}");
    assert!(summary.change.contains("36 x stopped responding") && summary.nodes["n1"] == [1], "{summary:?}");
    world.wait(HOUR_MS);
    respond(&mut world, &[id]);
    assert_eq!(history(&world)[62..], ["ares: responds again Some([])"]);
}

/// Without the checks of `World`, which take time for each node and record.
fn apply(world: &mut World, commands: impl Iterator<Item = Command>) {
    let cmds = commands.map(|body| Cmd { request: None, actor: "ares".into(), body }).collect();
    let entry = Entry { level: LEVEL, clock_ms: world.clock_ms, wall_ms: WALL0, salt: 1, cmds };
    world.state.apply(&entry).expect("a known level");
}

#[test]
fn nodes_that_fall_silent_together_share_records() {
    let mut world = World::new();
    let register = |number| Command::RegisterNode(Box::new(new_node(&format!("n{number}"), 1, 0)));
    let with_own_id = |(number, mut command): (u16, Command)| {
        if let Command::RegisterNode(register) = &mut command {
            register.machine_id[..2].copy_from_slice(&number.to_be_bytes());
        }
        command
    };
    apply(&mut world, (1..=600).map(|number| (number, register(number))).map(with_own_id));
    let all: Vec<NodeId> = world.state.nodes.iter().map(|(id, _)| *id).collect();
    fall_silent(&mut world, &all);
    let sizes: Vec<usize> = world.state.audit_entries(600, "").map(|(entry, _)| entry.nodes.len()).collect();
    assert_eq!(sizes, [250, 250, 100]);
    assert_eq!(history(&world), ["ares: stopped responding Some([])"], "n10 is not n1");

    // n1 must not join the earlier record of n2's return, which precedes its own second outage.
    respond(&mut world, &all[..1]);
    let report = |unreachable: &[NodeId], reachable: &[NodeId]| Command::RecordReachability {
        unreachable: unreachable.to_vec(),
        reachable: reachable.to_vec(),
    };
    let (n1, n2) = (&all[..1], &all[1..2]);
    apply(&mut world, [report(&[], n2), report(n1, &[]), report(n1, &[]), report(&[], n1)].into_iter());
    assert_eq!(history(&world)[2..], ["ares: stopped responding Some([])", "ares: responds again Some([])"]);
}

#[test]
fn node_records_wait_once_they_have_used_their_half_of_the_log() {
    let mut world = World::new();
    let (id, _) = world.register(new_node("n1", 1, 1));
    let bytes = |world: &World| world.state.audit.iter().map(|(_, page)| page.lines.len() as u64).sum::<u64>();
    let before = bytes(&world);
    fall_silent(&mut world, &[id]);
    let charged_ms = world.state.meta.node_audit.charged_until_ms - world.state.meta.clock_ms;
    let ms_per_byte = charged_ms / (bytes(&world) - before);
    assert!(400 * 24 * HOUR_MS / ms_per_byte <= 56 << 20, "{ms_per_byte}");

    world.state.meta.node_audit.charged_until_ms = (8 << 20) * ms_per_byte + HOUR_MS * 3 / 2;
    respond(&mut world, &[id]);
    world.wait(HOUR_MS);
    assert_eq!(records(&world).len(), 1);
    world.wait(HOUR_MS);
    assert!(records(&world)[1].change.starts_with("is READY; "));
}

#[test]
fn a_vanished_gpu_is_missing_until_it_returns_is_replaced_or_is_released() {
    let whole = new_node("n1", 1, 3);
    let lost = whole.gpus[2].uuid;
    let with_last = |change: fn(&mut GpuFacts)| {
        let mut register = whole.clone();
        change(&mut register.gpus[2]);
        Command::RegisterNode(Box::new(register))
    };
    let mut elsewhere = new_node("n2", 2, 1);
    elsewhere.gpus[0].uuid = lost;
    let endings = [
        with_last(|_| {}),
        with_last(|gpu| gpu.uuid.0[2] = 9),
        Command::RegisterNode(Box::new(elsewhere)),
        Command::GpuAdmin { node: NodeId(1), gpu: lost, out: None, cause: None },
    ];
    for (ending, is_busy) in endings.iter().flat_map(|ending| [(ending, false), (ending, true)]) {
        let mut world = World::new();
        let (id, _) = world.register(whole.clone());
        if is_busy {
            // Its lease keeps the lost GPU's slot for one registration.
            start_job(&mut world, id);
        }
        for boot in 2..5 {
            world.register(RegisterNode { boot_id: [boot; 16], ..new_node("n1", 1, 2) });
            assert_eq!(missing(&world, id), [lost]);
        }
        let quarantine = Command::GpuAdmin { node: id, gpu: lost, out: Some("odd".into()), cause: None };
        assert_eq!(World::code(&world.run(quarantine)), Some(Code::NotFound));
        match ending.clone() {
            Command::RegisterNode(register) => drop(world.register(*register)),
            release => assert_eq!(World::code(&world.run(release)), None),
        }
        assert_eq!(missing(&world, id), [], "{ending:?}");
    }
}

#[test]
fn partitioning_a_gpu_leaves_none_missing() {
    let mut world = World::new();
    let mut sliced = new_node("n1", 1, 3);
    for gpu in &mut sliced.gpus {
        (gpu.uuid.0[2], gpu.gpu_type) = (9, "h100-1g.10gb".into());
    }
    for register in [new_node("n1", 1, 1), sliced, new_node("n1", 1, 1)] {
        let (id, _) = world.register(register);
        assert_eq!(missing(&world, id), []);
    }
}

#[test]
fn nodes_have_no_history_below_feature_level_6() {
    let mut world = World::new();
    world.level = 5;
    let (id, _) = world.register(new_node("n1", 1, 2));
    fall_silent(&mut world, &[id]);
    world.register(RegisterNode { boot_id: [2; 16], ..new_node("n1", 1, 1) });
    world.run_as("node 1", None, drain(id, "DISK_FULL", None));
    assert_eq!((history(&world), missing(&world, id)), (vec![], vec![]));
    assert_eq!((&node(&world, id).history, world.state.meta.node_audit), (&NodeHistory::default(), Default::default()));
}
