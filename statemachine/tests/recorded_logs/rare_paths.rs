//! Histories that meet level checks which no test or simulation meets below its level. They need no assertions: the
//! search replays each at every level, and the digests are the result.

use statemachine::command::*;
use statemachine::record::*;
use statemachine::settings::Settings;
use statemachine::spec::{After, AfterKind, JobInput};
use statemachine::*;

use crate::world::*;

const HOUR_MS: u64 = 3_600_000;

pub fn play_all() {
    name_a_group_and_remove_a_tenant();
    depend_on_a_failed_array();
    read_a_failed_jobs_files();
    lose_attempts_in_three_ways();
    preempt_beyond_the_budget();
    outrank_a_class_by_ones_own_number();
    label_a_running_job();
    leave_a_name_unused();
}

fn cluster(settings: Settings) -> (World, NodeId) {
    let mut world = World::with(settings);
    for (name, value) in [("low", 0), ("high", 100)] {
        let class = SetPriority {
            name: name.into(),
            create: true,
            value,
            tenants: vec![],
            preempts: true,
            preemptible: true,
            across_tenants: false,
        };
        world.run(Command::SetPriority(class));
    }
    let (node, _) = world.register(RegisterNode { version: "0.6.0".into(), ..new_node("n1", 1, 1) });
    (world, node)
}

fn start(world: &mut World, node: NodeId, job: JobId) -> Token {
    let token = world.place(job, &[node]).expect("it fits");
    world.report(node, token, PartReport::Started { port: 29_500 }).expect("a live part");
    token
}

fn exit(world: &mut World, node: NodeId, token: Token, cause: ExitCause) {
    let report = PartReport::Exited { exits: exits(0, 1, 1, cause), released: true };
    world.report(node, token, report).expect("a live part");
}

fn job_without_retries() -> SubmitJob {
    let mut job = one_gpu();
    job.spec.retry.max = 0;
    job
}

fn job_in_class(class: &str) -> SubmitJob {
    SubmitJob { priority_class: class.into(), ..one_gpu() }
}

fn tenant_owned_by(name: &str, owner: &str) -> Command {
    let owners = Some(vec![owner.into()]);
    Command::SetTenant(Box::new(SetTenant { name: name.into(), create: true, owners, ..SetTenant::default() }))
}

fn name_a_group_and_remove_a_tenant() {
    let (mut world, _) = cluster(Settings::default());
    world.run(tenant_owned_by("group", "@staff"));
    world.run(tenant_owned_by("team", "bob"));
    world.run(Command::RemoveTenant { name: "team".into() });
}

fn depend_on_a_failed_array() {
    let (mut world, node) = cluster(Settings::default());
    let mut array = job_without_retries();
    array.spec.terms.get_or_insert_default().array = Some(Array { ranges: vec![(0, 1)], throttle: 0 });
    let parent = world.submit(array.clone());
    for _ in 0..2 {
        let token = start(&mut world, node, parent);
        exit(&mut world, node, token, ExitCause::Own);
    }
    for _ in 0..3 {
        world.wait(Settings::default().linger_ms);
    }
    array.spec.terms.get_or_insert_default().after = vec![After { kind: AfterKind::Corr, job: parent }];
    world.run(Command::SubmitJob(Box::new(array)));
}

fn read_a_failed_jobs_files() {
    let (mut world, _) = cluster(Settings::default());
    let source = world.submit(one_gpu());
    let mut reader = one_gpu();
    reader.body.inputs = vec![JobInput { job: source, path: "out".into(), ..Default::default() }];
    reader.spec.terms.get_or_insert_default().after = vec![After { kind: AfterKind::Any, job: source }];
    world.run(Command::SubmitJob(Box::new(reader)));
}

fn lose_attempts_in_three_ways() {
    for actor in ["operator", statemachine::apply::FENCING_ACTOR] {
        let (mut world, node) = cluster(Settings::default());
        let job = world.submit(one_gpu());
        let tokens = vec![start(&mut world, node, job)];
        world.run_as(actor, None, Command::NodeSilent { node, epoch: world.epoch(node), tokens });
    }
    let (mut world, node) = cluster(Settings::default());
    let job = world.submit(one_gpu());
    let token = start(&mut world, node, job);
    exit(&mut world, node, token, ExitCause::LeaseEnd);
}

fn preempt_beyond_the_budget() {
    let (mut world, node) = cluster(Settings::default());
    world.run(Command::SetPolicy(Box::new(SetPolicy { preemptions: Some(1), ..SetPolicy::default() })));
    let victim = world.submit(job_in_class("low"));
    let token = start(&mut world, node, victim);
    let first = world.submit(job_in_class("high"));
    world.preempt(first, &[token], &[node]);
    exit(&mut world, node, token, ExitCause::Stopped);
    world.run(Command::Cancel { job: first });
    let token = start(&mut world, node, victim);
    let second = world.submit(job_in_class("high"));
    world.preempt(second, &[token], &[node]);
    world.wait(HOUR_MS);
    world.preempt(second, &[token], &[node]);
}

fn outrank_a_class_by_ones_own_number() {
    let (mut world, node) = cluster(Settings::default());
    let victim = world.submit(job_in_class("high"));
    let token = start(&mut world, node, victim);
    let climber = world.submit(job_in_class("low"));
    let order = NewOrder { priority: Some(500), ..NewOrder::default() };
    world.run(Command::UpdateJob(UpdateJob { job: climber, order, ..UpdateJob::default() }));
    world.preempt(climber, &[token], &[node]);
}

fn label_a_running_job() {
    let (mut world, node) = cluster(Settings::default());
    let job = world.submit(one_gpu());
    start(&mut world, node, job);
    let needs = RequirementsUpdate { labels: [("run".into(), "7".into())].into(), ..RequirementsUpdate::default() };
    world.run(Command::UpdateJob(UpdateJob { job, needs: Some(Box::new(needs)), ..UpdateJob::default() }));
}

fn leave_a_name_unused() {
    let (mut world, _) = cluster(Settings { history_keep_ms: HOUR_MS, ..Settings::default() });
    world.run(tenant_owned_by("team", "bob"));
    world.run(Command::RemoveTenant { name: "team".into() });
    world.wait(72 * HOUR_MS);
}
