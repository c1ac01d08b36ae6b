//! A job that waits gets other GPUs, memory, nodes and parents, as stories.

use super::cancel_tasks::{array, end, start};
use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::spec::{After, AfterKind};
use statemachine::*;

fn change(world: &mut World, job: JobId, needs: RequirementsUpdate) -> Result<(), Code> {
    let update = UpdateJob { job, needs: Some(Box::new(needs)), ..UpdateJob::default() };
    World::code(&world.run(Command::UpdateJob(update))).map_or(Ok(()), Err)
}

fn in_all(count: u16) -> RequirementsUpdate {
    RequirementsUpdate { gpus: Some(NewGpus::InAll { count, doublings: 0 }), ..RequirementsUpdate::default() }
}

fn behind(world: &mut World, job: JobId, parents: &[(AfterKind, JobId)]) -> Result<(), Code> {
    let after = parents.iter().map(|(kind, job)| After { kind: *kind, job: *job }).collect();
    change(world, job, RequirementsUpdate { after: Some(after), ..RequirementsUpdate::default() })
}

fn record(world: &World, id: JobId) -> Job {
    world.state.jobs.get(&id).expect("a job").value.clone()
}

fn holds(world: &World, id: JobId) -> String {
    record(world, id).holds.names().join(" ")
}

#[test]
fn changing_a_pending_jobs_resources_keeps_its_queue_position() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let (id, _) = (world.submit(job(gpus(8))), world.submit(one_gpu()));
    let queue = |world: &World| world.state.index.queue.keys().copied().collect::<Vec<_>>();
    let (before, stale) = (queue(&world), world.placement(id, &[node]));
    change(&mut world, id, RequirementsUpdate { cores_per_rank: Some(2), mem_mib_per_rank: Some(512), ..in_all(5) })
        .unwrap();
    let shape = record(&world, id).spec.shape;
    assert_eq!((shape.nodes, shape.gpus(), shape.cores_per_rank, shape.mem_mib_per_rank), (1, 5, 2, 512));
    assert_eq!(queue(&world), before);
    assert!(world.plan(vec![stale])[0].is_err(), "a plan for the former shape is refused");
    let token = world.place(id, &[node]).unwrap();
    assert_eq!(world.state.leases.get(&token).unwrap().value.parts[0].gpu_order.len(), 5);
    assert_eq!(change(&mut world, id, in_all(4)), Err(Code::Conflict), "it runs");
}

#[test]
fn an_invalid_requirements_update_is_rejected_and_changes_nothing() {
    let mut world = World::new();
    let id = world.submit(job(on_nodes(2).ranks(2).gpus(2)));
    let before = record(&world, id);
    let types = |name: &str, count| RequirementsUpdate { gpu_types: Some(vec![name.into()]), ..in_all(count) };
    let label =
        RequirementsUpdate { labels: [("a".to_owned(), "x".repeat(200))].into(), ..RequirementsUpdate::default() };
    for (needs, code) in [
        (in_all(5), Code::InvalidSpec),
        (types("no such", 4), Code::InvalidSpec),
        (types("h100", 0), Code::InvalidSpec),
        (label, Code::InvalidSpec),
        (RequirementsUpdate { ranks_per_node: Some(0), ..RequirementsUpdate::default() }, Code::InvalidSpec),
        (RequirementsUpdate { gpus: Some(NewGpus::OnEach(200)), ..RequirementsUpdate::default() }, Code::NeverFits),
        (RequirementsUpdate { cores_per_rank: Some(u16::MAX), ..RequirementsUpdate::default() }, Code::NeverFits),
    ] {
        assert_eq!(change(&mut world, id, needs.clone()), Err(code), "{needs:?}");
    }
    assert_eq!(behind(&mut world, id, &[(AfterKind::Ok, JobId(99))]), Err(Code::DependencyUnknown));
    assert_eq!(record(&world, id), before);
    change(&mut world, id, types("h100", 4)).unwrap();
    change(&mut world, id, in_all(8)).unwrap();
    assert_eq!(record(&world, id).spec.shape.gpu_types.len(), 1, "its type stays");
    change(&mut world, id, in_all(0)).unwrap();
    assert!(record(&world, id).spec.shape.gpu_types.is_empty());
}

#[test]
fn a_single_node_batch_script_stays_single_node_after_a_gpu_update() {
    let mut world = World::new();
    let mut script = one_gpu();
    script.body.attached = Some(Box::new(Attachments { slurm: true, ..Attachments::default() }));
    let jobs = [world.submit(script), world.submit(one_gpu())];
    jobs.iter().for_each(|id| change(&mut world, *id, in_all(16)).unwrap());
    assert_eq!(jobs.map(|id| record(&world, id).spec.shape.nodes), [1, 0]);
}

#[test]
fn changing_a_jobs_resources_drops_its_preemption_claim() {
    let mut world = World::new();
    for (name, value) in [("low", 0), ("high", 9)] {
        let (preempts, preemptible) = (value > 0, true);
        let set = SetPriority {
            name: name.into(),
            create: true,
            value,
            tenants: vec![],
            preempts,
            preemptible,
            across_tenants: false,
        };
        world.run(Command::SetPriority(set));
    }
    let (node, _) = world.register(new_node("n1", 1, 4));
    let of = |class: &str| SubmitJob { priority_class: class.into(), ..job(gpus(4)) };
    let (victim, urgent) = (world.submit(of("low")), world.submit(of("high")));
    let token = world.place(victim, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 29_500 }).unwrap();
    world.wait(9_500);
    assert_eq!(World::code(&world.preempt(urgent, &[token], &[node])), None);
    assert_eq!(world.state.claims.len(), 1);
    change(&mut world, urgent, in_all(2)).unwrap();
    assert!(world.state.claims.is_empty());
}

#[test]
fn a_dependency_update_replaces_the_parents_and_rejects_cycles() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let [a, b, c, d] = [(); 4].map(|()| world.submit(one_gpu()));
    behind(&mut world, a, &[(AfterKind::Ok, b)]).unwrap();
    behind(&mut world, b, &[(AfterKind::Any, c)]).unwrap();
    for parent in [a, b, c] {
        assert_eq!(behind(&mut world, c, &[(AfterKind::Ok, d), (AfterKind::Any, parent)]), Err(Code::Conflict));
    }
    behind(&mut world, b, &[]).unwrap();
    assert_eq!((holds(&world, a).as_str(), record(&world, b).spec.terms), ("AFTER", None));
    let (_, token) = start(&mut world, b, node);
    behind(&mut world, c, &[(AfterKind::Started { delay_ms: 60_000 }, b)]).unwrap();
    assert_eq!(holds(&world, c), "BEGIN");
    end(&mut world, node, token, 0);
    assert_eq!(behind(&mut world, c, &[(AfterKind::NotOk, b)]), Err(Code::Conflict), "it would be skipped");
    behind(&mut world, c, &[(AfterKind::Ok, b)]).unwrap();
    assert_eq!([a, c].map(|id| holds(&world, id)), ["", ""]);
}

#[test]
fn updating_an_array_affects_only_tasks_that_have_not_started() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let (first, second) = (world.submit(array(&[(0, 2)], &[])), world.submit(array(&[(0, 2)], &[])));
    assert_eq!(behind(&mut world, first, &[(AfterKind::Ok, first.nth_task(1))]), Err(Code::Conflict));
    behind(&mut world, first, &[(AfterKind::Corr, second)]).unwrap();
    assert_eq!(behind(&mut world, second, &[(AfterKind::Any, first.nth_task(2))]), Err(Code::Conflict));
    assert_eq!(world.state.task_to_start(first, 0), None);
    let (task, token) = start(&mut world, second, node);
    change(&mut world, second, in_all(2)).unwrap();
    assert_eq!(behind(&mut world, second, &[(AfterKind::Any, task)]), Err(Code::Conflict), "it has begun");
    let (next, _) = start(&mut world, second, node);
    assert_eq!([task, next].map(|id| record(&world, id).spec.shape.gpus()), [1, 2]);
    end(&mut world, node, token, 0);
    assert!(world.state.task_to_start(first, 0).is_some() && world.state.task_to_start(first, 1).is_none());
    behind(&mut world, first, &[]).unwrap();
    assert!(world.state.task_to_start(first, 2).is_some());
}
