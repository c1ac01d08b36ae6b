//! Who changed what, as the audit log tells it. The hashes of its records are checked after each entry.

use crate::world::*;
use statemachine::audit::{self, AuditEntry};
use statemachine::command::*;
use statemachine::record::*;
use statemachine::settings::OrderBy;
use statemachine::*;

const DAY_MS: u64 = 24 * 3_600_000;

/// User, subject and change of each record after this one.
fn audit_lines(world: &World, after: u64) -> Vec<String> {
    let acts = world.state.audit_entries(after, "");
    acts.map(|(act, _)| format!("{}: {}: {}", act.user, act.subject, act.change)).collect()
}

fn accepted(world: &mut World, actor: &str, body: Command) {
    assert_eq!(World::code(&world.run_as(actor, None, body.clone())), None, "{body:?}");
}

fn order(order: OrderBy) -> Command {
    Command::SetPolicy(Box::new(SetPolicy { order: Some(order), ..SetPolicy::default() }))
}

fn note(change: String) -> Command {
    Command::Note { subject: "cluster".into(), change }
}

fn tenant(create: bool, gpus: u32) -> Command {
    let set = SetTenant { name: "vision".into(), create, limit_gpus: Some(Some(gpus)), ..SetTenant::default() };
    Command::SetTenant(Box::new(set))
}

/// Replicas of different releases write the same lines, and copies outside are compared with them.
#[test]
fn audit_record_format_and_hash_chain_are_stable() {
    let mut world = World::new();
    accepted(&mut world, "ada", order(OrderBy::Fifo));
    accepted(&mut world, "b\"ob", note("copied".into()));
    let lines: Vec<&str> = world.state.audit_entries(0, "").map(|(_, line)| line).collect();
    let first = r#"{"number":1,"time":"2027-01-15T08:00:01.000Z","user":"ada","subject":"policy","change":"order fair -> fifo","before":""}"#;
    let second = r#"{"number":2,"time":"2027-01-15T08:00:01.000Z","user":"b\"ob","subject":"cluster","change":"copied","before":"HASH"}"#;
    assert_eq!(lines, [first, &second.replace("HASH", &audit::hash(first))]);
    assert_eq!(audit::hash(first), "c05328afb26b985f7fca9d30aa76a37f9e5e25e2f81a80127981531483997044");
    assert_eq!((world.state.last_audit_number(), world.state.last_audit_hash()), (2, audit::hash(lines[1])));
}

#[test]
fn a_change_is_recorded_with_old_and_new_values() {
    let mut world = World::new();
    accepted(&mut world, "ada", order(OrderBy::Fifo));
    accepted(&mut world, "ada", order(OrderBy::Fifo));
    accepted(&mut world, "ada", tenant(true, 8));
    accepted(&mut world, "bob", tenant(false, 20));
    accepted(&mut world, "bob", Command::RemoveTenant { name: "vision".into() });
    let priority = SetPriority { name: "urgent".into(), create: true, value: 9, ..SetPriority::default() };
    accepted(&mut world, "bob", Command::SetPriority(priority));
    let wanted = [
        "ada: policy: order fair -> fifo",
        "ada: tenant vision: created with limit-gpus 8",
        "bob: tenant vision: limit-gpus 8 -> 20",
        "bob: tenant vision: removed",
        "bob: priority urgent: created with value 9",
    ];
    assert_eq!(audit_lines(&world, 0), wanted, "what was so before is no change");
    assert_eq!(audit_lines(&world, 3), wanted[3..]);
}

#[test]
fn node_joins_and_removals_are_recorded_but_not_restarts() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 4));
    world.register(new_node("n1", 1, 4));
    let out = |reason: &str| Some(NodeOut { reason: reason.into(), evict_in_ms: None, cause: None });
    accepted(&mut world, "oscar", Command::NodeAdmin { node, out: out("fans") });
    // Its agent takes it out and back in by itself.
    accepted(&mut world, "node 1", Command::NodeAdmin { node, out: out("DISK_FULL") });
    accepted(&mut world, "oscar", Command::RemoveNode { node });
    let wanted = [
        "ada: node n1: joined from n1:7401 with 4 GPUs",
        "oscar: node n1: out of service (\"fans\")",
        "agent: node n1: out of service (\"DISK_FULL\")",
        "oscar: node n1: removed",
    ];
    assert_eq!(audit_lines(&world, 0), wanted);
}

#[test]
fn only_actions_on_other_users_jobs_are_recorded() {
    let mut world = World::new();
    for (name, role) in [("root", Role::Admin), ("oscar", Role::Operator)] {
        accepted(&mut world, "root", Command::SetPerson { name: name.into(), role });
    }
    let before = world.state.last_audit_number();
    let job = world.submit(one_gpu());
    let mut of_array = one_gpu();
    of_array.spec.terms.get_or_insert_default().array = Some(Array { ranges: vec![(0, 9)], throttle: 0 });
    let array = world.submit(of_array);
    for actor in ["ada", "oscar"] {
        accepted(&mut world, actor, Command::Hold { job });
        accepted(&mut world, actor, Command::Release { job });
    }
    accepted(
        &mut world,
        "oscar",
        Command::UpdateJob(UpdateJob { job, limit_ms: Some(3_600_000), ..UpdateJob::default() }),
    );
    accepted(&mut world, "oscar", Command::CancelTasks { array, ranges: vec![(0, 3), (5, 5)] });
    accepted(&mut world, "oscar", Command::HoldTasks { array, ranges: vec![(6, 7)], held: true });
    let limit = UpdateJob { job: array, array_limit: Some(2), ..UpdateJob::default() };
    accepted(&mut world, "oscar", Command::UpdateJob(limit));
    let task = JobId(array.0 + 9);
    accepted(&mut world, "oscar", Command::Cancel { job: task });
    assert_eq!(World::code(&world.run_as("bob", None, Command::Cancel { job })), Some(Code::NotOwner));
    let wanted = [
        format!("oscar: job {job} of ada: held"),
        format!("oscar: job {job} of ada: released"),
        format!("oscar: job {job} of ada: time limit none -> 1 h"),
        format!("oscar: job {array} of ada: tasks 0-3,5 cancelled"),
        format!("oscar: job {array} of ada: tasks 6-7 held"),
        format!("oscar: job {array} of ada: array limit 0 -> 2"),
        format!("oscar: job {task} of ada: cancelled"),
    ];
    assert_eq!(audit_lines(&world, before), wanted, "a refused command changes nothing, its replica tells of it");
}

#[test]
fn nothing_is_audited_below_feature_level_2() {
    let mut world = World::new();
    world.level = 1;
    accepted(&mut world, "ada", order(OrderBy::Fifo));
    assert_eq!((world.state.last_audit_number(), world.state.last_audit_hash()), (0, String::new()));
    world.level = LEVEL;
    accepted(&mut world, "ada", order(OrderBy::Fair));
    assert_eq!(audit_lines(&world, 0), ["ada: policy: order fifo -> fair"]);
}

#[test]
fn audit_records_expire_after_400_days_without_breaking_the_hash_chain() {
    let mut world = World::new();
    for at in 0..120 {
        accepted(&mut world, "ada", note(format!("{at} {}", "x".repeat(500))));
    }
    world.wait(399 * DAY_MS);
    accepted(&mut world, "ada", note("new".into()));
    assert_eq!(audit_lines(&world, 0).len(), 121);
    world.wait(2 * DAY_MS);
    accepted(&mut world, "ada", note("newest".into()));
    let (first, _) = world.state.audit_entries(0, "").next().expect("some are left");
    assert!((10..100).contains(&first.number) && first.before.len() == 64, "{first:?}");
    assert_eq!(world.state.last_audit_number(), 122);
    let since = world.state.audit_entries(121, "").next().map(|(AuditEntry { time, .. }, _)| time).expect("the newest");
    assert_eq!(world.state.audit_entries(0, &since).count(), 1, "only what came since then");
}
