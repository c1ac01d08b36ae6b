//! What happens to a job on a node that lacks its user's account, or something else that others have.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::spec::JobOptions;
use statemachine::*;

fn code<T>(answer: Result<T, Rejection>) -> Option<Code> {
    answer.err().map(|rejection| rejection.code)
}

/// The agent has no account for the attempt's user.
fn refuse_account(world: &mut World, node: NodeId, token: Token) {
    let why = "ACCOUNT: there is no account ada on a".into();
    world.report(node, token, PartReport::LaunchFailed { fault: LaunchFault::Node, why, in_vain: false }).unwrap();
    world.report(node, token, PartReport::Released).unwrap();
}

#[test]
fn a_job_moves_to_another_node_if_its_users_account_is_missing() {
    let mut world = World::new();
    let nodes = [world.register(new_node("a", 1, 2)).0, world.register(new_node("b", 2, 2)).0];
    let id = world.submit(one_gpu());
    let token = world.place(id, &nodes[..1]).unwrap();
    refuse_account(&mut world, nodes[0], token);
    assert_eq!(world.shown(id), "PENDING", "it waits for no backoff");
    let task = world.task(id);
    assert_eq!((task.used, task.excused_in_row), (AttemptCounts { refused: 1, ..AttemptCounts::default() }, 0));
    assert!(task.avoid.is_empty(), "once the account is there, the machine is as good as others");
    assert!(world.state.nodes.get(&nodes[0]).unwrap().value.launch_fails.is_empty());
    let later = world.submit(one_gpu());
    for job in [id, later] {
        assert_eq!(code(world.place(job, &nodes[..1])), Some(Code::NoFit));
    }
    world.place(id, &nodes[1..]).unwrap();
    let submit = Command::SubmitJob(Box::new(one_gpu()));
    let Outcome::Done(Reply::Stored(StoredReply::Job(of_bob))) = world.run_as("bob", None, submit) else { panic!() };
    world.place(of_bob, &nodes[..1]).unwrap();
    // Its agent has found the account.
    let running = vec![RunningPart {
        token: world.state.allocs.get(&nodes[0]).unwrap().leases[0],
        job: of_bob,
        gpus: vec![new_node("a", 1, 2).gpus[0].uuid],
        started: true,
        devices: Default::default(),
    }];
    world.register(RegisterNode { running, ..new_node("a", 1, 2) });
    world.place(later, &nodes[..1]).unwrap();
}

#[test]
fn a_job_backs_off_if_the_nodes_missing_account_list_is_full() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("a", 1, 1));
    let others = (0..1_000).map(|nth| format!("user{nth}"));
    world.state.nodes.update(&node, |node| node.value.lacks = others.collect());
    world.state.rebuild_indexes();
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    refuse_account(&mut world, node, token);
    assert_eq!(world.shown(id), "RETRYING", "at once it would be refused again and again");
    assert!(world.state.nodes.get(&node).unwrap().value.launch_fails.is_empty());
    world.wait(2_000);
    world.place(id, &[node]).unwrap();
}

#[test]
fn a_stale_missing_account_report_does_not_exclude_the_node() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("a", 1, 1));
    let id = world.submit(one_gpu());
    let token = world.place(id, &[node]).unwrap();
    world.wait(1_000);
    let again = new_node("a", 1, 1);
    let running = vec![RunningPart {
        token,
        job: id,
        gpus: vec![again.gpus[0].uuid],
        started: false,
        devices: Default::default(),
    }];
    world.register(RegisterNode { running, ..again });
    refuse_account(&mut world, node, token);
    world.wait(2_000);
    world.place(id, &[node]).unwrap();
}

/// Its agent does not start the attempt, and nothing of it is left.
fn give_back(world: &mut World, node: NodeId, token: Token, what: PartReport) {
    world.report(node, token, what).unwrap();
    world.report(node, token, PartReport::Released).unwrap();
}

fn lacking(what: &str) -> PartReport {
    PartReport::Lacks { what: what.into(), why: "there is no /home/ada on a".into() }
}

fn in_dir(cwd: &str) -> SubmitJob {
    let plain = one_gpu();
    SubmitJob { body: Body { cwd: cwd.into(), cwd_inode: 7, ..plain.body }, ..plain }
}

#[test]
fn a_job_moves_to_another_node_if_its_directory_is_missing() {
    let mut world = World::new();
    let nodes = [world.register(new_node("a", 1, 2)).0, world.register(new_node("b", 2, 2)).0];
    let id = world.submit(in_dir("/home/ada"));
    let token = world.place(id, &nodes[..1]).unwrap();
    give_back(&mut world, nodes[0], token, lacking("directory /home/ada (inode 7)"));
    assert_eq!(world.shown(id), "PENDING", "it waits for no backoff");
    let task = world.task(id);
    assert_eq!((task.used, task.excused_in_row), (AttemptCounts { refused: 1, ..AttemptCounts::default() }, 0));
    assert!(world.state.nodes.get(&nodes[0]).unwrap().value.launch_fails.is_empty(), "others need no such directory");
    let (later, elsewhere) = (world.submit(in_dir("/home/ada")), world.submit(in_dir("/home/bob")));
    for job in [id, later] {
        assert_eq!(code(world.place(job, &nodes[..1])), Some(Code::NoFit));
    }
    world.place(id, &nodes[1..]).unwrap();
    let token = world.place(elsewhere, &nodes[..1]).unwrap();
    world.report(nodes[0], token, ended(0, 1, 0)).unwrap();
    // Its agent has found the directory.
    world.register(new_node("a", 1, 2));
    world.place(later, &nodes[..1]).unwrap();
}

#[test]
fn array_tasks_avoid_a_node_that_lacks_their_program() {
    let mut world = World::new();
    let nodes = [world.register(new_node("a", 1, 2)).0, world.register(new_node("b", 2, 2)).0];
    let mut tasks = one_gpu();
    let array = Some(Array { ranges: vec![(0, 9)], throttle: 0 });
    tasks.spec.terms = Some(Box::new(JobOptions { array, ..JobOptions::default() }));
    let id = world.submit(tasks);
    let token = world.place(id, &nodes[..1]).unwrap();
    give_back(&mut world, nodes[0], token, lacking("program python3"));
    assert_eq!(code(world.place(id, &nodes[..1])), Some(Code::NoFit));
    world.place(id, &nodes[1..]).unwrap();
}

#[test]
fn an_unnamed_missing_prerequisite_causes_a_backoff_without_excluding_the_node() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("a", 1, 1));
    let id = world.submit(in_dir("/home/ada"));
    let token = world.place(id, &[node]).unwrap();
    give_back(&mut world, node, token, lacking(""));
    assert_eq!((world.shown(id).as_str(), world.task(id).used.launch), ("RETRYING", 1));
    assert!(world.state.nodes.get(&node).unwrap().value.launch_fails.is_empty());
    world.wait(2_000);
    world.place(id, &[node]).unwrap();
}

#[test]
fn a_gang_whose_nodes_cannot_connect_avoids_one_of_them() {
    let mut world = World::new();
    let nodes = [world.register(new_node("a", 1, 1)).0, world.register(new_node("b", 2, 1)).0];
    let id = world.submit(job(on_nodes(2).gpus(1)));
    let token = world.place(id, &nodes).unwrap();
    let why = "at 10.0.0.1:29500: timed out".into();
    world.report(nodes[1], token, PartReport::Unreached { why }).unwrap();
    assert_eq!(world.state.job_view(id).unwrap().verdict_text, "b can't reach a at 10.0.0.1:29500: timed out");
    for node in nodes {
        world.report(node, token, PartReport::Released).unwrap();
    }
    let task = world.task(id);
    assert_eq!((world.shown(id).as_str(), task.used.launch), ("RETRYING", 1));
    assert!(task.avoid == [nodes[0]] || task.avoid == [nodes[1]], "{:?}", task.avoid);
    let fails = |node: &NodeId| world.state.nodes.get(node).unwrap().value.launch_fails.len();
    assert_eq!(nodes.iter().map(fails).sum::<usize>(), 0, "each may be sound for itself");
}
