//! Nodes set aside for a window of wall time, as stories: which jobs may start there when, and what begin and end do.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::spec::{JobOptions, JobSpec};
use statemachine::*;

const MIN: u64 = 60_000;

fn machines(names: &[&str]) -> NodeSelection {
    NodeSelection { names: names.iter().map(|name| (*name).to_owned()).collect(), ..NodeSelection::default() }
}

/// A maintenance of these nodes, from so many minutes after the start of the story, for ten minutes.
fn maintenance(name: &str, nodes: &[&str], from_min: i64) -> CreateReservation {
    CreateReservation {
        name: name.into(),
        maintenance: true,
        nodes: machines(nodes),
        start_wall_ms: WALL0 + from_min * MIN as i64,
        duration_ms: 10 * MIN,
        ..CreateReservation::default()
    }
}

fn reservation(name: &str, nodes: &[&str], from_min: i64) -> CreateReservation {
    CreateReservation { maintenance: false, ..maintenance(name, nodes, from_min) }
}

fn create(world: &mut World, create: CreateReservation) -> Result<(), (Code, String)> {
    match world.run(Command::CreateReservation(Box::new(create))) {
        Outcome::Done(_) => Ok(()),
        Outcome::Rejected(no) => Err((no.code, no.detail)),
        other => panic!("{other:?}"),
    }
}

fn limited(minutes: u64) -> SubmitJob {
    let mut job = one_gpu();
    (job.spec.limit_ms, job.spec.kill_grace_ms) = (minutes * MIN, 1_000);
    job
}

fn inside(name: &str) -> SubmitJob {
    let mut job = one_gpu();
    job.spec.terms = Some(Box::new(JobOptions { reservation: name.into(), ..JobOptions::default() }));
    job
}

fn code<T>(answer: Result<T, Rejection>) -> Option<Code> {
    answer.err().map(|no| no.code)
}

#[test]
fn jobs_that_could_overlap_maintenance_are_blocked_until_it_ends() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 4));
    let (other, _) = world.register(new_node("n2", 2, 4));
    create(&mut world, maintenance("spring", &["n1"], 60)).unwrap();
    let (long, endless, short) = (world.submit(limited(60)), world.submit(one_gpu()), world.submit(limited(59)));
    assert_eq!(code(world.place(long, &[node])), Some(Code::Reserved));
    assert_eq!(code(world.place(endless, &[node])), Some(Code::Reserved));
    let token = world.place(short, &[node]).expect("it ends before");
    world.place(long, &[other]).expect("that machine is not set aside");

    // Nothing is left of its time.
    world.clock_ms = 60 * MIN - 1_001;
    world.entry(Vec::new());
    let last = world.submit(limited(1));
    assert_eq!(code(world.place(last, &[node])), Some(Code::Reserved));
    assert_eq!(world.state.next_due_wall_ms(), Some(WALL0 + 60 * MIN as i64));
    world.wait(2_000);
    assert!(world.state.reservation("spring").unwrap().1.begun.is_some());
    assert!(world.state.leases.get(&token).unwrap().value.verdict.is_none(), "what runs runs on");
    assert_eq!(code(world.place(last, &[node])), Some(Code::Reserved));

    // A wall clock that goes back ends nothing, and gives nothing back.
    world.wall_ahead_ms = -30 * MIN as i64;
    assert_eq!(code(world.place(last, &[node])), Some(Code::Reserved));
    world.wall_ahead_ms = 0;
    world.wait(10 * MIN);
    assert!(world.state.reservations.is_empty());
    world.place(last, &[node]).expect("the maintenance is over");
    world.place(endless, &[node]).expect("the maintenance is over");
}

#[test]
fn only_permitted_jobs_that_name_a_reservation_can_use_it() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 4));
    let (other, _) = world.register(new_node("n2", 2, 4));
    for (name, parent) in [("vision", ""), ("speech", "vision"), ("other", "")] {
        let set = SetTenant { name: name.into(), create: true, parent: Some(parent.into()), ..SetTenant::default() };
        assert!(matches!(world.run(Command::SetTenant(Box::new(set))), Outcome::Done(_)));
    }
    let (tenants, users) = (vec!["vision".to_owned()], vec!["bob".to_owned()]);
    create(&mut world, CreateReservation { tenants, users, ..reservation("demo", &["n1"], 1) }).unwrap();
    create(&mut world, maintenance("spring", &["n2"], 1)).unwrap();
    let submit = |world: &mut World, actor: &str, tenant: &str, name: &str| {
        let job = SubmitJob { tenant: tenant.into(), ..inside(name) };
        world.run_as(actor, None, Command::SubmitJob(Box::new(job)))
    };
    let refused = |outcome: Outcome| World::code(&outcome);
    assert_eq!(refused(submit(&mut world, "ada", "other", "demo")), Some(Code::ReservationDenied));
    assert_eq!(refused(submit(&mut world, "ada", "other", "spring")), Some(Code::ReservationDenied));
    assert_eq!(refused(submit(&mut world, "ada", "other", "nope")), Some(Code::ReservationUnknown));
    assert_eq!(refused(submit(&mut world, "bob", "other", "demo")), None);
    let job = match submit(&mut world, "ada", "speech", "demo") {
        Outcome::Done(Reply::Stored(StoredReply::Job(id))) => id,
        other => panic!("{other:?}"),
    };
    let mut wide = SubmitJob { tenant: "vision".into(), ..inside("demo") };
    wide.spec.shape.nodes = 2;
    assert_eq!(refused(world.run(Command::SubmitJob(Box::new(wide)))), Some(Code::NeverFits));

    let with = |terms: JobOptions| {
        let terms = Some(Box::new(JobOptions { reservation: "demo".into(), ..terms }));
        let spec = JobSpec { terms, ..inside("demo").spec };
        Command::SubmitJob(Box::new(SubmitJob { tenant: "vision".into(), spec, ..inside("demo") }))
    };
    let end_wall_ms = WALL0 + 11 * MIN as i64;
    let late = with(JobOptions { begin_wall_ms: end_wall_ms, ..JobOptions::default() });
    assert_eq!(refused(world.run(late)), Some(Code::InvalidSpec), "it begins after the window");
    let soon = with(JobOptions { deadline_wall_ms: WALL0 + MIN as i64 - 1, ..JobOptions::default() });
    assert_eq!(refused(world.run(soon)), Some(Code::DeadlineTooSoon), "the window begins after its deadline");

    assert_eq!(code(world.place(job, &[node])), Some(Code::Reserved), "it has not begun");
    world.wait(MIN);
    assert_eq!(code(world.place(job, &[other])), Some(Code::Reserved), "not one of its machines");
    let stranger = world.submit(limited(1));
    assert_eq!(code(world.place(stranger, &[node])), Some(Code::Reserved));
    world.place(job, &[node]).expect("its own, and without a limit");
    // It outlasts the window, and a job that still waits for it waits on.
    let late = world.submit(SubmitJob { tenant: "vision".into(), ..inside("demo") });
    assert!(matches!(world.run(Command::EndReservation { name: "demo".into() }), Outcome::Done(_)));
    assert_eq!(code(world.place(late, &[node])), Some(Code::Reserved), "there is no such reservation any more");
    world.place(stranger, &[node]).expect("the machine is for all jobs");
    let again = Command::EndReservation { name: "demo".into() };
    assert_eq!(World::code(&world.run(again)), Some(Code::ReservationUnknown));
}

#[test]
fn a_reservation_with_requeue_preempts_running_jobs_when_it_begins() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 4));
    let job = world.submit(one_gpu());
    let token = world.place(job, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 7_000 }).unwrap();
    create(&mut world, CreateReservation { requeue: true, ..maintenance("spring", &["n1"], 1) }).unwrap();
    world.wait(MIN - 2_000);
    assert!(world.state.leases.get(&token).unwrap().value.verdict.is_none());
    world.wait(2_000);
    let verdict = world.state.leases.get(&token).unwrap().value.verdict.clone().expect("it ends");
    assert_eq!((verdict.kind, verdict.text.as_str()), (VerdictKind::Preempted, "reservation \"spring\" has begun"));
    world.report(node, token, PartReport::Released).unwrap();
    assert_eq!(world.task(job).phase, Phase::Pending);
    assert_eq!((world.task(job).used.preempted, world.task(job).displaced), (1, 0));
    assert_eq!(code(world.place(job, &[node])), Some(Code::Reserved));
    world.wait(10 * MIN);
    world.place(job, &[node]).expect("the maintenance is over");
}

#[test]
fn overlapping_reservations_of_a_node_are_rejected() {
    let mut world = World::new();
    world.register(new_node("n1", 1, 4));
    world.register(new_node("n2", 2, 4));
    create(&mut world, maintenance("a", &["n1"], 10)).unwrap();
    let (conflict, detail) = create(&mut world, maintenance("b", &["n2", "n1"], 19)).unwrap_err();
    assert_eq!(conflict, Code::Conflict);
    assert!(detail.contains("node n1 is set aside by \"a\""), "{detail}");
    assert_eq!(create(&mut world, maintenance("a", &["n2"], 30)).unwrap_err().0, Code::Conflict, "the name");
    create(&mut world, maintenance("b", &["n1", "n2"], 20)).expect("the first has ended by then");
    create(&mut world, reservation("c", &["n2"], 10)).expect("another machine");
}

#[test]
fn a_reservation_selects_nodes_by_label_gpu_type_and_count() {
    let mut world = World::new();
    let ids: Vec<NodeId> = (1..=4u8)
        .map(|nth| {
            let mut node = new_node(&format!("n{nth}"), nth, 2);
            node.labels.insert("rack".into(), if nth < 4 { "r1" } else { "r2" }.into());
            world.register(node).0
        })
        .collect();
    let job = world.submit(one_gpu());
    world.place(job, &[ids[0]]).unwrap();
    create(&mut world, maintenance("taken", &["n2"], 1)).unwrap();
    let labels = [("rack".to_owned(), "r1".to_owned())];
    let of = |count: u32| NodeSelection { labels: labels.clone().into(), count, ..NodeSelection::default() };
    let mut with = |name: &str, machines: NodeSelection| {
        create(&mut world, CreateReservation { nodes: machines, ..reservation(name, &[], 1) }).map(|()| {
            let nodes = world.state.reservation(name).unwrap().1.nodes.clone();
            world.run(Command::EndReservation { name: name.into() });
            nodes
        })
    };
    assert_eq!(with("one", of(1)), Ok([ids[2]].into()), "not set aside, and nothing runs there");
    assert_eq!(with("two", of(2)), Ok([ids[0], ids[2]].into()));
    assert_eq!(with("three", of(3)).unwrap_err().0, Code::Conflict);
    assert_eq!(with("four", of(4)).unwrap_err(), (Code::NoFit, "3 machines match, the reservation needs 4".into()));
    let unknown = NodeSelection { gpu_type: "b200".into(), ..NodeSelection::default() };
    assert_eq!(with("none", unknown).unwrap_err().0, Code::NoFit);
    assert_eq!(with("all", NodeSelection::default()).unwrap_err().0, Code::Conflict);
    assert_eq!(with("nobody", machines(&["n9"])).unwrap_err(), (Code::NotFound, "there is no node \"n9\"".into()));
}

#[test]
fn reservation_errors_name_the_field_value_and_limit() {
    let mut world = World::new();
    world.register(new_node("n1", 1, 2));
    let wrong = CreateReservation {
        name: "No!".into(),
        tenants: vec!["t".into()],
        users: vec![String::new()],
        duration_ms: 999,
        start_wall_ms: WALL0 - 2_000,
        nodes: NodeSelection { count: 1, ..machines(&["n1"]) },
        ..maintenance("x", &[], 0)
    };
    let (code, detail) = create(&mut world, wrong).unwrap_err();
    assert_eq!(code, Code::InvalidSpec);
    for part in [
        "name is \"No!\"",
        "duration_ms is 999, must be 1000 to",
        "would be over",
        "maintenance reservation admits no jobs",
        "must have 1 to 256",
        "machines are named",
    ] {
        assert!(detail.contains(part), "{part} in {detail}");
    }
    let far = CreateReservation { start_wall_ms: i64::MAX, ..maintenance("x", &["n1"], 0) };
    assert!(create(&mut world, far).unwrap_err().1.contains("a year from now"));
    assert!(world.state.reservations.is_empty());
    create(&mut world, CreateReservation { start_wall_ms: 0, ..maintenance("now", &["n1"], 0) }).unwrap();
    assert!(world.state.reservation("now").unwrap().1.begun.is_some(), "0 = now");
}

#[test]
fn a_reservation_blocks_preemption_and_drops_claims_on_its_nodes() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 1));
    for (name, value) in [("high", 9), ("low", 1)] {
        let (preempts, preemptible) = (value == 9, value == 1);
        let set = SetPriority {
            name: name.into(),
            create: true,
            value,
            tenants: vec![],
            preempts,
            preemptible,
            across_tenants: false,
        };
        assert!(matches!(world.run(Command::SetPriority(set)), Outcome::Done(_)));
    }
    let of = |class: &str, job: SubmitJob| SubmitJob { priority_class: class.into(), ..job };
    let low = world.submit(of("low", one_gpu()));
    let victim = world.place(low, &[node]).unwrap();
    let high = world.submit(of("high", one_gpu()));
    create(&mut world, maintenance("far", &["n1"], 30)).unwrap();
    assert_eq!(World::code(&world.preempt(high, &[victim], &[node])), Some(Code::Reserved));
    world.run(Command::EndReservation { name: "far".into() });
    assert_eq!(World::code(&world.preempt(high, &[victim], &[node])), None);
    assert_eq!(world.state.claims.len(), 1);
    create(&mut world, maintenance("near", &["n1"], 1)).unwrap();
    assert!(world.state.claims.is_empty(), "it could not start there any more");
}

#[test]
fn a_renamed_node_keeps_its_reservations() {
    let mut world = World::new();
    world.register(new_node("n1", 1, 2));
    create(&mut world, maintenance("fans", &["n1"], 0)).unwrap();
    let (renamed, _) = world.register(new_node("gpu01", 1, 2));
    let job = world.submit(one_gpu());
    assert_eq!(world.place(job, &[renamed]).map_err(|no| no.code), Err(Code::Reserved));
    assert_eq!(world.state.reservation("fans").unwrap().1.nodes, [renamed].into());
}

fn set(world: &mut World, set: SetReservation) -> Option<Code> {
    World::code(&world.run(Command::SetReservation(Box::new(SetReservation { name: "paper".into(), ..set }))))
}

fn paper(world: &World) -> Reservation {
    world.state.reservation("paper").expect("it has not ended").1.clone()
}

#[test]
fn an_extended_reservation_keeps_other_jobs_out_until_its_new_end() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 4));
    create(&mut world, reservation("paper", &["n1"], 0)).unwrap();
    create(&mut world, maintenance("fans", &["n1"], 60)).unwrap();
    let (other, before) = (world.submit(limited(1)), paper(&world));
    let lasting = |minutes| SetReservation { duration_ms: Some(minutes * MIN), ..SetReservation::default() };
    world.wait(5 * MIN);
    for (change, refusal) in [
        (lasting(61), Code::Conflict),
        (lasting(4), Code::InvalidSpec),
        (SetReservation { start_wall_ms: Some(WALL0 + 6 * MIN as i64), ..lasting(20) }, Code::Conflict),
        (SetReservation { tenants: Some(vec!["nobody".into()]), ..lasting(20) }, Code::TenantUnknown),
        (SetReservation { nodes: Some(machines(&["n9"])), ..lasting(20) }, Code::NotFound),
    ] {
        assert_eq!((set(&mut world, change), paper(&world)), (Some(refusal), before.clone()));
    }
    assert_eq!(set(&mut world, lasting(20)), None);
    world.wait(10 * MIN);
    assert_eq!(code(world.place(other, &[node])), Some(Code::Reserved));
    world.wait(5 * MIN);
    world.place(other, &[node]).expect("the reservation has ended");
    assert_eq!(set(&mut world, lasting(30)), Some(Code::ReservationUnknown));
}

#[test]
fn a_count_prefers_nodes_that_are_neither_drained_nor_silent() {
    for (level, expected) in [(5, [0, 1]), (6, [2, 3])] {
        let mut world = World::new();
        world.level = level;
        let ids = [1, 2, 3, 4].map(|seed| world.register(new_node(&format!("n{seed}"), seed, 4)).0);
        let out = Some(NodeOut { reason: "bad fan".into(), evict_in_ms: None, cause: None });
        world.run(Command::NodeAdmin { node: ids[0], out });
        world.run_as("ares", None, Command::RecordReachability { unreachable: vec![ids[1]], reachable: vec![] });
        let nodes = NodeSelection { count: 2, ..NodeSelection::default() };
        create(&mut world, CreateReservation { nodes, ..reservation("paper", &[], 0) }).unwrap();
        assert_eq!(Vec::from_iter(paper(&world).nodes), expected.map(|at| ids[at]), "at level {level}");
    }
}

#[test]
fn a_resized_reservation_keeps_its_nodes_and_requeues_jobs_on_new_ones() {
    let mut world = World::new();
    let [n1, n2, n3] = [1, 2, 3].map(|seed| world.register(new_node(&format!("n{seed}"), seed, 4)).0);
    create(&mut world, CreateReservation { requeue: true, ..reservation("paper", &["n3"], 0) }).unwrap();
    let (own, other) = (world.submit(inside("paper")), world.submit(one_gpu()));
    let (own, other) = (world.place(own, &[n3]).unwrap(), world.place(other, &[n1]).unwrap());
    let is_preempted =
        |world: &World, token| world.state.leases.get(&token).is_none_or(|it| it.value.verdict.is_some());
    for (count, nodes, preempts) in [(2, vec![n2, n3], false), (3, vec![n1, n2, n3], true), (1, vec![n3], true)] {
        let chosen = Some(NodeSelection { count, ..NodeSelection::default() });
        assert_eq!(set(&mut world, SetReservation { nodes: chosen, ..SetReservation::default() }), None);
        assert_eq!(Vec::from_iter(paper(&world).nodes), nodes);
        assert_eq!((is_preempted(&world, own), is_preempted(&world, other)), (false, preempts));
    }
    let audited = world.state.last_audit_number();
    assert_eq!(set(&mut world, SetReservation { nodes: Some(machines(&["n2"])), ..SetReservation::default() }), None);
    assert_eq!(world.state.last_audit_number(), audited + 1, "another node, but as many");
    let closed = SetReservation { maintenance: Some(true), ..SetReservation::default() };
    assert_eq!(set(&mut world, closed), Some(Code::Conflict), "it has a job");
}

#[test]
fn a_changed_reservation_equals_one_created_with_those_values() {
    let world = || {
        let mut world = World::new();
        world.register(new_node("n1", 1, 4));
        world.register(new_node("n2", 2, 4));
        world
    };
    let wanted = CreateReservation {
        tenants: vec!["default".into()],
        users: vec!["bob".into()],
        duration_ms: 7 * MIN,
        requeue: true,
        reason: "deadline".into(),
        ..reservation("paper", &["n2"], 30)
    };
    let (mut created, mut changed) = (world(), world());
    create(&mut created, wanted.clone()).unwrap();
    create(&mut changed, maintenance("paper", &["n1"], 60)).unwrap();
    let CreateReservation { name, maintenance, tenants, users, nodes, start_wall_ms, duration_ms, requeue, reason } =
        wanted;
    let all = SetReservation {
        name,
        maintenance: Some(maintenance),
        tenants: Some(tenants),
        users: Some(users),
        nodes: Some(nodes),
        start_wall_ms: Some(start_wall_ms),
        duration_ms: Some(duration_ms),
        duration_change_ms: 0,
        requeue: Some(requeue),
        reason: Some(reason),
    };
    for change in [all, SetReservation::default()] {
        assert_eq!((set(&mut changed, change), paper(&changed)), (None, paper(&created)));
    }
}
