//! A site that lives for years: what nothing names any more gives up its place.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::settings::Settings;
use statemachine::storage::codec;
use statemachine::*;

const DAY_MS: u64 = 24 * 3_600_000;

/// So many days pass, and what history is over is dropped.
fn days(world: &mut World, days: u64) {
    for _ in 0..days {
        world.wait(DAY_MS);
        let kept_from = world.clock_ms.saturating_sub(world.state.meta.settings.history_keep_ms) / 3_600_000;
        let over =
            world.state.buckets.iter().map(|(bucket, _)| *bucket).filter(|bucket| u64::from(*bucket) < kept_from);
        for bucket in over.collect::<Vec<_>>() {
            world.run(Command::Retain { bucket });
        }
    }
}

fn run_one(world: &mut World, submit: SubmitJob, node: NodeId) -> JobId {
    let job = world.submit(submit);
    let token = world.place(job, &[node]).expect("it fits");
    world.report(node, token, ended(0, 1, 0)).expect("a live part");
    job
}

fn tenant(name: &str) -> Command {
    Command::SetTenant(Box::new(SetTenant { name: name.into(), create: true, ..SetTenant::default() }))
}

#[test]
fn an_unused_gpu_type_name_expires_with_the_history_of_its_jobs() {
    let mut world = World::new();
    world.register(new_node("n1", 1, 4));
    let typo = SubmitJob { gpu_types: vec!["h1000".into()], ..one_gpu() };
    let job = world.submit(typo);
    let number = world.state.jobs.get(&job).unwrap().value.spec.shape.gpu_types[0];
    days(&mut world, 200);
    assert_eq!(world.state.gpu_type_name(number), "h1000", "a job still waits for it");
    world.run(Command::Cancel { job });
    days(&mut world, 89);
    assert_eq!(world.state.gpu_type_name(number), "h1000", "the job can be looked up");
    days(&mut world, 100);
    assert_eq!(world.state.gpu_type_name(number), "");
    assert_eq!(world.state.names.len(), 1, "what machines have stays: {:?}", world.state.names);
}

#[test]
fn expired_gpu_type_ids_are_reused() {
    let settings = Settings { history_keep_ms: DAY_MS, ..Settings::default() };
    let mut world = World::with(settings);
    let (node, _) = world.register(new_node("n1", 1, 4));
    let types = |round: u16| (0..8_000).map(|nth| (format!("t{round}-{nth}"), 1)).collect();
    for round in 0..6 {
        let set = SetTenant { name: "default".into(), guaranteed: Some(types(round)), ..SetTenant::default() };
        assert_eq!(World::code(&world.run(Command::SetTenant(Box::new(set)))), None, "round {round}");
        days(&mut world, 3);
    }
    run_one(&mut world, SubmitJob { gpu_types: vec!["h100".into()], ..one_gpu() }, node);
}

#[test]
fn jobs_cannot_use_up_the_gpu_type_ids_that_nodes_need() {
    let mut world = World::new();
    let set = |count: u32| SetTenant {
        name: "default".into(),
        guaranteed: Some((0..count).map(|nth| (format!("t{nth}"), 1)).collect()),
        ..SetTenant::default()
    };
    world.run(Command::SetTenant(Box::new(set(32_000))));
    let asks = SubmitJob { gpu_types: vec!["h1000".into()], ..one_gpu() };
    assert_eq!(World::code(&world.run(Command::SubmitJob(Box::new(asks)))), Some(Code::Limit));
    world.register(new_node("n1", 1, 4));
}

#[test]
fn removed_tenants_do_not_count_against_the_limit_and_expire_with_history() {
    let mut world = World::with(Settings { tenants: 3, ..Settings::default() });
    let (node, _) = world.register(new_node("n1", 1, 4));
    world.run(tenant("t0"));
    let job = run_one(&mut world, SubmitJob { tenant: "t0".into(), ..one_gpu() }, node);
    for nth in 0..20 {
        assert_eq!(World::code(&world.run(tenant("other"))), None, "tenant {nth}");
        world.run(Command::RemoveTenant { name: "other".into() });
    }
    world.run(Command::RemoveTenant { name: "t0".into() });
    world.wait(600_000);
    assert_eq!(world.state.job_view(job).expect("in history").tenant, "t0");
    assert_eq!(world.state.tenants.len(), 22);
    days(&mut world, 95);
    assert_eq!(world.state.tenants.len(), 1, "nothing names them any more");
}

#[test]
fn removed_tenants_count_against_the_limit_at_level_1() {
    let mut old = World { level: 1, ..World::with(Settings { tenants: 3, ..Settings::default() }) };
    old.run(tenant("a"));
    old.run(Command::RemoveTenant { name: "a".into() });
    old.run(tenant("b"));
    assert_eq!(World::code(&old.run(tenant("c"))), Some(Code::Limit), "as before at level 1");
    old.level = 2;
    assert_eq!(World::code(&old.run(tenant("c"))), None);
}

#[test]
fn a_removed_node_that_registers_again_starts_out_of_service() {
    let mut world = World::with(Settings { nodes: 2, ..Settings::default() });
    let (first, _) = world.register(new_node("n1", 1, 4));
    world.register(new_node("n2", 2, 4));
    let job = world.submit(one_gpu());
    let token = world.place(job, &[first]).expect("it fits");
    let remove = |node| Command::RemoveNode { node };
    assert_eq!(World::code(&world.run(remove(first))), Some(Code::Conflict), "a job runs there");
    world.report(first, token, ended(0, 1, 0)).expect("a live part");
    let mark = world.state.meta.rev;
    assert_eq!(World::code(&world.run(remove(first))), None);
    let gone = world.state.events_since(mark).expect("events").flat_map(|event| keyspace::project(event, &world.state));
    let gone: Vec<String> = gone.filter(|(_, value)| value.is_none()).map(|(key, _)| key).collect();
    assert_eq!(gone.len(), 2, "its own key, and the fence of the GPU that was used: {gone:?}");
    assert!(gone.iter().all(|key| keyspace::get(&world.state, key).is_none()));
    assert_eq!(world.state.job_view(job).expect("it ended").nodes, ["n1"], "history names it");

    let (third, _) = world.register(new_node("n3", 3, 4));
    assert_eq!(World::code(&world.run(remove(third))), None);
    let (back, _) = world.register(new_node("n1", 1, 4));
    let admin = |world: &World, node| world.state.nodes.get(&node).unwrap().value.admin.clone();
    assert_eq!(admin(&world, back).cause(), Some(OutCause::Removed));
    world.run(Command::NodeAdmin { node: back, out: None });
    world.register(new_node("n1", 1, 4));
    assert_eq!(admin(&world, back), NodeAdmin::Ready);

    world.run(remove(back));
    days(&mut world, 95);
    assert!(world.state.index.removed_nodes.is_empty(), "nothing names them any more");
    let (new, _) = world.register(new_node("n1", 1, 4));
    assert_eq!(admin(&world, new), NodeAdmin::Ready);
}

/// An entry without the check of the whole state behind it.
fn apply(state: &mut State, body: Vec<Command>) -> Vec<Outcome> {
    let cmds = body.into_iter().map(|body| Cmd { request: None, actor: "ada".into(), body });
    let (clock_ms, wall_ms) = (state.meta.clock_ms + 1, WALL0);
    state.apply(&Entry { level: LEVEL, clock_ms, wall_ms, salt: 1, cmds: cmds.collect() }).expect("a known level")
}

#[test]
fn a_gang_of_4096_nodes_runs_on_a_25_000_node_cluster() {
    const NODES: u32 = 25_000;
    const GANG: u16 = 4_096;
    let mut world = World::new();
    let register = |nth: u32| {
        let mut register = new_node(&format!("gpu-node-{nth:05}"), 1, 8);
        register.machine_id[..4].copy_from_slice(&nth.to_be_bytes());
        register.gpus.iter_mut().for_each(|gpu| gpu.uuid.0[4..8].copy_from_slice(&nth.to_be_bytes()));
        Command::RegisterNode(Box::new(register))
    };
    for outcome in apply(&mut world.state, (0..NODES).map(register).collect()) {
        assert_eq!(World::code(&outcome), None);
    }
    let too_wide = apply(&mut world.state, vec![Command::SubmitJob(Box::new(job(on_nodes(GANG).gpus(64))))]);
    assert_eq!(World::code(&too_wide[0]), Some(Code::NeverFits), "no entry could name its GPUs");
    let outcomes = apply(&mut world.state, vec![Command::SubmitJob(Box::new(job(on_nodes(GANG).ranks(8).gpus(1))))]);
    let Outcome::Done(Reply::Stored(StoredReply::Job(job))) = outcomes[0] else { panic!("{outcomes:?}") };
    let nodes: Vec<NodeId> = (1..=u32::from(GANG)).map(NodeId).collect();
    let plan = Command::Plan(Plan { base_index: 0, places: vec![world.placement(job, &nodes)] });
    let cmd = Cmd { request: None, actor: "planner".into(), body: plan.clone() };
    let entry = codec::EncodedCmd::new(&cmd).len();
    let outcomes = apply(&mut world.state, vec![plan]);
    let Outcome::Done(Reply::Plan(answers)) = &outcomes[0] else { panic!("{outcomes:?}") };
    let token = *answers[0].as_ref().expect("it fits");

    let exits = |world: &World, node: NodeId| {
        let lease = &world.state.leases.get(&token).expect("a lease").value;
        let part = lease.parts.iter().find(|part| part.node == node).expect("a part");
        exits(part.first_rank, 8, 0, ExitCause::Own)
    };
    let report = |node: NodeId, what: PartReport| {
        Command::Report(Report {
            node,
            epoch: 1,
            items: vec![ReportItem { token, what, began_ms: 0, consumed: Default::default() }],
        })
    };
    for what in ["prepare", "start", "exit"] {
        let of = |node: &NodeId| match what {
            "prepare" => report(*node, PartReport::Prepared { port: 29_500 }),
            "start" => report(*node, PartReport::Started { port: 29_500 }),
            _ => report(*node, PartReport::Exited { exits: exits(&world, *node), released: false }),
        };
        let commands = nodes.iter().map(of).collect();
        apply(&mut world.state, commands);
    }
    let mut record = Vec::new();
    codec::canonical(world.state.leases.get(&token).expect("a lease"), &mut record);
    println!("{entry} bytes in the log, {} as a record", record.len());
    assert!(entry < 320 << 10, "the proposer packs {entry} bytes at most");
    assert!(record.len() < codec::MAX_RECORD_BYTES / 4);
    let released = nodes.iter().map(|node| report(*node, PartReport::Released)).collect();
    apply(&mut world.state, released);
    assert_eq!(world.shown(job), "SUCCEEDED");
    world.state.check().expect("all invariants hold");
}
