//! Cancelling without a grace period.

use statemachine::command::*;
use statemachine::*;

use super::cancel_tasks::{answer, array, start};
use crate::world::*;

fn is_killed(world: &World, token: Token) -> bool {
    world.state.leases.get(&token).expect("a lease").value.killed
}

#[test]
fn a_kill_during_the_grace_period_keeps_the_verdict_and_ends_the_job() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 2));
    let job = world.submit(one_gpu());
    let token = world.place(job, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    answer(world.run(Command::Requeue { job })).unwrap();
    let kill = Command::Kill { job, ranges: Vec::new() };
    assert_eq!(World::code(&world.run_as("eve", None, kill.clone())), Some(Code::NotOwner));
    assert!(!is_killed(&world, token));
    answer(world.run(kill.clone())).unwrap();
    assert!(is_killed(&world, token));
    world.report(node, token, PartReport::Released).unwrap();
    assert_eq!(world.shown(job), "CANCELLED");
    assert_eq!(world.task(job).attempts.back().unwrap().verdict, record::VerdictKind::Preempted);
    assert_eq!(World::code(&world.run(kill)), Some(Code::AlreadyEnded));
}

#[test]
fn a_kill_reaches_only_the_selected_tasks() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let job = world.submit(array(&[(10, 19)], &[]));
    let tokens = [(); 3].map(|()| start(&mut world, job, node).1);
    for (command, killed) in [
        (Command::Kill { job, ranges: vec![(11, 11), (15, 16)] }, [false, true, false]),
        (Command::Cancel { job }, [false, true, false]),
        (Command::Kill { job, ranges: vec![(12, 12)] }, [false, true, true]),
        (Command::Kill { job, ranges: Vec::new() }, [true; 3]),
    ] {
        answer(world.run(command)).unwrap();
        assert_eq!(tokens.map(|token| is_killed(&world, token)), killed);
    }
}
