//! Texts that users and operators choose decide nothing, even if they read like the cluster's own.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::spec::JobOptions;
use statemachine::*;

const NEUTRAL: &str = "new fans";
/// Every text from which a cause was read below feature level 7.
const MAGIC_TEXTS: [&str; 23] = [
    "DISK_FULL on /scratch",
    "DISK_HANGS",
    "READ_ONLY: x",
    "ADDRESS_GONE",
    "ROOT_JOBS",
    "CAP_KILL",
    "DIR_CLOSED",
    "NO_NAMESPACES",
    "CHECK_FAILED",
    "RENAMED: it is called n2 now",
    REMOVED,
    ACCESS_REVOKED,
    "its agent has not registered since the restore from a backup",
    RELEASED,
    "its UUID vanished",
    "registered by node n2",
    "drained for ares gpu reset",
    "XID 79",
    "requeued by ada",
    "idle GPUs reclaimed",
    "ACCOUNT: ada",
    "cannot restore the checkpoint",
    "rank 3 failed",
];

fn node(world: &World, id: NodeId) -> &Node {
    &world.state.nodes.get(&id).unwrap().value
}

fn drain(world: &mut World, node: NodeId, reason: &str, evict_in_ms: Option<u64>) {
    let cause = world.state.storable_cause(OutCause::Operator);
    let out = Some(NodeOut { reason: reason.into(), evict_in_ms, cause });
    assert_eq!(World::code(&world.run(Command::NodeAdmin { node, out })), None);
}

/// Starts a job that ends rather than run again, unless a user requeues it.
fn start_no_requeue_job(world: &mut World, node: NodeId) -> (JobId, Token) {
    let mut submit = one_gpu();
    submit.spec.terms = Some(Box::new(JobOptions { no_requeue: true, ..JobOptions::default() }));
    let job = world.submit(submit);
    let token = world.place(job, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 1 }).unwrap();
    (job, token)
}

fn stop_ranks(world: &mut World, node: NodeId, token: Token) {
    let stopped = PartReport::Exited { exits: exits(0, 1, 143, ExitCause::Stopped), released: true };
    world.report(node, token, stopped).unwrap();
}

/// The job's state, and how its last attempt ended.
fn fate(world: &World, job: JobId) -> (String, VerdictKind, VerdictCause) {
    let row = world.task(job).attempts.back().unwrap();
    (world.shown(job), row.verdict, row.verdict_cause())
}

#[track_caller]
fn assert_wording_is_ignored<T: PartialEq + std::fmt::Debug>(story: impl Fn(&str) -> T) {
    let expected = story(NEUTRAL);
    for text in MAGIC_TEXTS {
        assert_eq!(story(text), expected, "{text}");
    }
}

#[test]
fn a_drain_outlasts_a_registration_and_a_rename_whatever_its_reason() {
    for reason in MAGIC_TEXTS {
        let mut world = World::new();
        let facts = RegisterNode { key: MachineKey([1; 32]), has_join_token: true, ..new_node("n1", 1, 1) };
        let (id, _) = world.register(facts.clone());
        drain(&mut world, id, reason, None);
        world.register(facts.clone());
        assert_eq!(node(&world, id).admin.cause(), Some(OutCause::Operator), "{reason}");
        let (renamed, _) = world.register(RegisterNode { name: "n2".into(), ..facts });
        assert_eq!(node(&world, renamed).admin.cause(), Some(OutCause::Operator), "{reason}");
        assert_eq!(World::code(&world.run(Command::NodeAdmin { node: renamed, out: None })), None, "{reason}");
    }
}

#[test]
fn a_gpu_drain_is_the_operators_whatever_its_reason() {
    for reason in MAGIC_TEXTS {
        let mut world = World::new();
        let facts = new_node("n1", 1, 1);
        let (id, _) = world.register(facts.clone());
        let out = Some(reason.to_owned());
        world.run(Command::GpuAdmin { node: id, gpu: facts.gpus[0].uuid, out, cause: Some(GpuCause::Operator) });
        world.register(RegisterNode { boot_id: [9; 16], ..facts });
        let node = node(&world, id);
        assert_eq!(node.gpus[0].cause(), GpuCause::Operator, "{reason}");
        assert_eq!(node.gpu_cause(&node.gpus[0]), GpuCause::Operator, "{reason}");
    }
}

#[test]
fn an_eviction_ignores_the_name_of_its_node_and_the_reason_of_the_drain() {
    assert_wording_is_ignored(|text| {
        let mut world = World::new();
        let (node, _) = world.register(new_node(&text.replace('/', ""), 1, 1));
        let (job, token) = start_no_requeue_job(&mut world, node);
        drain(&mut world, node, text, Some(1));
        world.wait(2);
        stop_ranks(&mut world, node, token);
        fate(&world, job)
    });
}

#[test]
fn a_reservation_preempts_alike_whatever_its_reason() {
    assert_wording_is_ignored(|text| {
        let mut world = World::new();
        let (node, _) = world.register(new_node("n1", 1, 1));
        let (job, token) = start_no_requeue_job(&mut world, node);
        let reservation = CreateReservation {
            name: "work".into(),
            maintenance: true,
            duration_ms: 3_600_000,
            requeue: true,
            reason: text.into(),
            ..CreateReservation::default()
        };
        assert_eq!(World::code(&world.run(Command::CreateReservation(Box::new(reservation)))), None);
        world.wait(1);
        stop_ranks(&mut world, node, token);
        fate(&world, job)
    });
}

#[test]
fn a_cancel_hold_or_requeue_ignores_its_reason() {
    for action in [JobAction::Cancel, JobAction::Kill, JobAction::Hold, JobAction::Requeue] {
        assert_wording_is_ignored(|text| {
            let mut world = World::new();
            let (node, _) = world.register(new_node("n1", 1, 1));
            let (job, token) = start_no_requeue_job(&mut world, node);
            let control = ControlJob { job, ranges: Vec::new(), action, reason: text.into() };
            assert_eq!(World::code(&world.run(Command::ControlJob(Box::new(control)))), None);
            stop_ranks(&mut world, node, token);
            fate(&world, job)
        });
    }
}

#[test]
fn only_the_owners_requeue_stands_after_a_clean_exit() {
    // An empty actor may change any job, and owns none.
    for actor in ["ada", ""] {
        let mut world = World::new();
        let (node, _) = world.register(new_node("n1", 1, 1));
        let (job, token) = start_no_requeue_job(&mut world, node);
        assert_eq!(World::code(&world.run_as(actor, None, Command::Requeue { job })), None);
        let _ = world.report(node, token, ended(0, 1, 0));
        assert_eq!(world.shown(job), if actor == "ada" { "PENDING" } else { "SUCCEEDED" }, "{actor}");
    }
}

#[test]
fn a_launch_that_fails_by_the_jobs_fault_ignores_the_name_of_its_command() {
    assert_wording_is_ignored(|text| {
        let mut world = World::new();
        let (node, _) = world.register(new_node("n1", 1, 1));
        let job = world.submit(one_gpu());
        let token = world.place(job, &[node]).unwrap();
        let failed = PartReport::LaunchFailed { fault: LaunchFault::Job, why: text.into(), in_vain: false };
        world.report(node, token, failed).unwrap();
        world.report(node, token, PartReport::Released).unwrap();
        fate(&world, job)
    });
}

#[test]
fn records_of_level_6_keep_their_meaning_at_level_7() {
    let mut world = World { level: 6, ..World::new() };
    let (id, _) = world.register(new_node("n1", 1, 1));
    let (job, token) = start_no_requeue_job(&mut world, id);
    world.run(Command::Requeue { job });
    drain(&mut world, id, "DISK_FULL: no room", None);
    assert!(matches!(node(&world, id).admin, NodeAdmin::Out { recorded_cause: None, .. }));

    world.level = 7;
    let _ = world.report(id, token, ended(0, 1, 0));
    assert_eq!(world.shown(job), "PENDING");
    assert_eq!(world.task(job).attempts[0].recorded_cause, Some(VerdictCause::Requeue));
    assert_eq!(node(&world, id).admin.unfit_code(), Some("DISK_FULL"));
}

#[test]
fn a_failed_fencing_call_is_remembered_until_one_succeeds() {
    let mut world = World::new();
    let (id, epoch) = world.register(new_node("n1", 1, 1));
    world.run(Command::RecordFencingFailure { node: id });
    assert_eq!(node(&world, id).fence_failed_wall_ms, Some(world.state.meta.wall_ms));
    world.run(Command::RecordFencing { node: id, boot_id: [1; 16], status: FenceStatus::Fenced { epoch } });
    assert_eq!(node(&world, id).fence_failed_wall_ms, None);
}
