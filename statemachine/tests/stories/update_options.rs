//! A job that waits gets other options of a submission. The oracle is a submission with those options.

use std::collections::BTreeSet;

use super::cancel_tasks::{array, start};
use crate::world::*;
use statemachine::command::NewOption::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::spec::JobOptions;
use statemachine::*;

const HOUR: u64 = 3_600_000;
const TOMORROW: i64 = WALL0 + 24 * HOUR as i64;

fn change_as(world: &mut World, actor: &str, job: JobId, options: &[NewOption]) -> Option<Code> {
    let update = UpdateJob { job, options: options.to_vec(), ..UpdateJob::default() };
    World::code(&world.run_as(actor, None, Command::UpdateJob(update)))
}

fn change(world: &mut World, job: JobId, options: &[NewOption]) -> Option<Code> {
    change_as(world, "ada", job, options)
}

fn record(world: &World, id: JobId) -> Job {
    world.state.jobs.get(&id).expect("a job").value.clone()
}

fn names(all: &[&str]) -> BTreeSet<String> {
    all.iter().map(|name| (*name).to_owned()).collect()
}

fn operate(world: &mut World, command: Command) {
    assert_eq!(World::code(&world.run_as("root", None, command)), None);
}

/// A secure cluster in which each tenant has one rule. `ada` is a user, and `carol` owns the tenant `home`.
fn site() -> World {
    let mut world = World::new();
    world.register(new_node("n1", 1, 8));
    world.register(new_node("n2", 2, 8));
    operate(&mut world, Command::SetPerson { name: "root".into(), role: Role::Admin });
    let everyone = || Some(vec!["*".to_owned()]);
    let tenant =
        |name: &str| SetTenant { name: name.into(), create: true, members: everyone(), ..SetTenant::default() };
    operate(&mut world, Command::SetTenant(Box::new(SetTenant { create: false, ..tenant("default") })));
    let class = |name: &str, value, tenants: &[&str]| {
        let tenants = names(tenants).into_iter().collect();
        Command::SetPriority(SetPriority { name: name.into(), create: true, value, tenants, ..Default::default() })
    };
    operate(&mut world, class("low", -5, &[]));
    operate(&mut world, class("high", 5, &[]));
    for set in [
        SetTenant { owners: Some(vec!["carol".into()]), default_class: Some("high".into()), ..tenant("home") },
        SetTenant { members: Some(vec!["bob".into()]), ..tenant("closed") },
        SetTenant { members: Some(vec!["ada".into()]), ..tenant("adas") },
        SetTenant { max_limit_ms: Some(HOUR / 2), ..tenant("short") },
        SetTenant { max_limit_ms: Some(HOUR), ..tenant("hour") },
        SetTenant { default_limit_ms: Some(2 * HOUR), default_class: Some("low".into()), ..tenant("defaults") },
        SetTenant { max_pending: Some(1), ..tenant("full") },
        SetTenant { parent: Some("full".into()), ..tenant("below-full") },
        SetTenant { members: Some(Vec::new()), ..tenant("parent") },
        SetTenant { max_pending_per_user: Some(1), ..tenant("full-for-ada") },
    ] {
        operate(&mut world, Command::SetTenant(Box::new(set)));
    }
    operate(&mut world, class("own", 7, &["home", "defaults"]));
    for tenant in ["full", "full-for-ada"] {
        world.submit(SubmitJob { tenant: tenant.into(), ..one_gpu() });
    }
    let partition = Partition { tenants: vec!["home".into()], ..Partition::default() };
    operate(&mut world, Command::SetPartition { name: "private".into(), partition: Some(partition) });
    operate(&mut world, Command::SetLicense { name: "solver".into(), count: 2 });
    for (name, node, tenant) in [("ours", "n1", "home"), ("theirs", "n2", "closed")] {
        let create = CreateReservation {
            name: name.into(),
            tenants: vec![tenant.into()],
            nodes: NodeSelection { names: vec![node.into()], ..NodeSelection::default() },
            duration_ms: 2 * HOUR,
            ..CreateReservation::default()
        };
        operate(&mut world, Command::CreateReservation(Box::new(create)));
    }
    world
}

/// The submission that has the option from the start.
fn submitted_with(mut job: SubmitJob, option: &NewOption) -> SubmitJob {
    let SubmitJob { spec, body, tenant, .. } = &mut job;
    let (terms, attached) = (spec.terms.get_or_insert_default(), body.attached.get_or_insert_default());
    let selector = spec.shape.node_selector.get_or_insert_default();
    match option.clone() {
        Nodes(nodes) => spec.shape.nodes = nodes,
        Once => attached.once = true,
        Nodelist(names) => selector.only = names,
        Exclude(names) => selector.without = names,
        Topology(topology) => spec.shape.topology = topology,
        MixTypes(mixes) => spec.shape.mix_types = mixes,
        MinGpuMemMib(mib) => selector.gpu_memory.min_mib = mib,
        MinBandwidthMbps(mbps) => spec.shape.min_bandwidth_mbps = mbps,
        Devices(counts) => selector.devices = counts,
        Tenant(name) => *tenant = name,
        Reservation(name) => terms.reservation = name,
        BeginWallMs(ms) => terms.begin_wall_ms = ms,
        DeadlineWallMs(ms) => terms.deadline_wall_ms = ms,
        KillGraceMs(ms) => spec.kill_grace_ms = ms,
        CheckpointSignal(signal) => terms.checkpoint_signal = signal,
        StallTimeoutMs(ms) => (terms.stall.timeout_ms, selector.activity_reports) = (ms, true),
        StallStartupMs(ms) => terms.stall.startup_ms = ms,
        NoRequeue(fails) => terms.no_requeue = fails,
        Retries(retries) => spec.retry.max = retries,
        RetryInitialMs(ms) => spec.retry.initial_ms = ms,
        RetryMultMilli(milli) => spec.retry.mult_milli = milli,
        RetryMaxMs(ms) => spec.retry.max_ms = ms,
        RetryOnExit(codes) => spec.retry.on_exit = codes.into(),
        MailTypes(types) => attached.mail.types = types,
        MailUser(addresses) => attached.mail.to = addresses,
        Partitions(names) => terms.partitions = names,
        WaitForNodes(waits) => terms.wait_for_nodes = waits,
    }
    spec.shape.node_selector.take_if(|selector| selector.is_empty());
    spec.terms.take_if(|terms| **terms == JobOptions::default());
    body.attached.take_if(|attached| **attached == Attachments::default());
    job
}

/// Valid and invalid values of every option.
fn samples() -> Vec<NewOption> {
    let tenants = ["closed", "adas", "short", "hour", "defaults", "full", "full-for-ada", "default", "unknown"];
    let tenants = [&tenants[..], &["below-full", "parent"]].concat();
    let mut all: Vec<_> = tenants.into_iter().map(|name| Tenant(name.into())).collect();
    all.extend(["ours", "theirs", "unknown"].map(|name| Reservation(name.into())));
    all.extend(
        [&["n1"][..], &["n1", "n2"], &["unknown"]]
            .map(names)
            .into_iter()
            .flat_map(|it| [Nodelist(it.clone()), Exclude(it)]),
    );
    all.extend(["solver", "unknown"].map(|name| Devices([(name.to_owned(), 1)].into())));
    all.extend([Nodes(2), Nodes(60_000), Once, Topology("rack:require".parse().ok()), MixTypes(true)]);
    all.extend([MinGpuMemMib(10_000), MinBandwidthMbps(9), BeginWallMs(TOMORROW), NoRequeue(true)]);
    all.extend([DeadlineWallMs(TOMORROW), DeadlineWallMs(WALL0 + 60_000), KillGraceMs(1_234), KillGraceMs(HOUR)]);
    all.extend([CheckpointSignal(10), CheckpointSignal(9), StallTimeoutMs(HOUR), StallTimeoutMs(1), StallStartupMs(9)]);
    all.extend([Retries(7), Retries(60_000), RetryInitialMs(5), RetryInitialMs(HOUR), RetryMaxMs(HOUR), RetryMaxMs(1)]);
    all.extend([RetryMultMilli(3_000), RetryMultMilli(1), RetryOnExit(vec![3]), RetryOnExit(vec![0])]);
    all.extend([MailTypes(MailType::ALL.into()), MailUser("ada@example.org".into()), MailUser("|sh".into())]);
    all.extend(["private", "main", "unknown"].map(|name| Partitions(vec![name.into()])));
    all.extend([Partitions(Vec::new()), WaitForNodes(true)]);
    all
}

#[test]
fn an_updated_job_is_accepted_and_stored_like_a_submission_with_that_option() {
    let plain = SubmitJob { tenant: "home".into(), ..job(on_nodes(1).gpus(2)) };
    let (mut limited, mut partitioned) = (plain.clone(), plain.clone());
    limited.spec.limit_ms = HOUR;
    partitioned.spec.set_partitions(vec!["private".into()]);
    let originals = [
        submitted_with(limited.clone(), &Reservation("ours".into())),
        submitted_with(limited.clone(), &Devices([("solver".to_owned(), 2)].into())),
        SubmitJob { priority_class: "own".into(), ..plain.clone() },
        SubmitJob { tenant: "home".into(), ..array(&[(0, 3)], &[]) },
        limited,
        partitioned,
        plain,
    ];
    let site = site();
    let copy = || World { state: site.state.clone(), clock_ms: site.clock_ms, ..World::new() };
    let (mut accepted, mut codes) = (BTreeSet::new(), BTreeSet::new());
    for (original, option) in originals.iter().flat_map(|job| samples().into_iter().map(move |it| (job, it))) {
        let (mut updating, mut submitting) = (copy(), copy());
        let id = updating.submit(original.clone());
        let before = record(&updating, id);
        let code = change(&mut updating, id, std::slice::from_ref(&option));
        let wanted = submitting.run(Command::SubmitJob(Box::new(submitted_with(original.clone(), &option))));
        // Outside its tenant, a job in the private partition may break a second rule, and either can be named.
        let breaks_two = !original.spec.partitions().is_empty() && code.is_some() && World::code(&wanted).is_some();
        assert!(breaks_two || code == World::code(&wanted), "{option:?} on {original:?}: {code:?}, {wanted:?}");
        let job = record(&updating, id);
        if let Some(code) = code {
            assert_eq!(job, before, "{option:?}");
            codes.insert(code.name());
            continue;
        }
        let stored = |world: &World| {
            let Job { spec, tenant, holds, .. } = record(world, id);
            let counts: Vec<_> = world.state.tenants.iter().map(|(_, it)| (it.live_jobs, it.body_bytes)).collect();
            (spec, tenant, holds, world.state.body(id).cloned(), counts)
        };
        assert_eq!(stored(&updating), stored(&submitting), "{option:?}");
        assert_eq!(job.seq, before.seq);
        accepted.insert(format!("{option:?}").split('(').next().unwrap().to_owned());
    }
    // The error lists the unknown variant and then all known ones, in backticks.
    let error = serde_json::from_str::<NewOption>("\"?\"").unwrap_err().to_string();
    assert_eq!(accepted, error.split('`').skip(3).step_by(2).map(str::to_owned).collect());
    let limits = "TENANT_DENIED QUOTA_PENDING PRIORITY_DENIED RESERVATION_DENIED DEADLINE_TOO_SOON NEVER_FITS";
    assert!(limits.split(' ').all(|code| codes.contains(code)), "{codes:?}");
}

#[test]
fn a_job_moves_only_to_a_tenant_that_both_its_user_and_the_caller_may_use() {
    let mut world = site();
    let id = world.submit(SubmitJob { tenant: "home".into(), ..one_gpu() });
    let to = |name: &str| [Tenant(name.into())];
    assert_eq!(change_as(&mut world, "root", id, &to("closed")), Some(Code::TenantDenied));
    assert_eq!(change_as(&mut world, "carol", id, &to("adas")), Some(Code::TenantDenied));
    assert_eq!(change_as(&mut world, "bob", id, &to("default")), Some(Code::NotOwner));

    let own = Command::SubmitJob(Box::new(one_gpu()));
    let Outcome::Done(Reply::Stored(StoredReply::Job(job))) = world.run_as("root", None, own) else { panic!() };
    let body = Command::UpdateJob(UpdateJob { job, options: to("closed").into(), ..UpdateJob::default() });
    let by_token = world.state.restrict_to(Role::User, &mut Cmd { request: None, actor: "root".into(), body });
    assert_eq!(by_token.map_err(|no| no.code), Err(Code::TenantDenied), "an admin's token with a user's role");
    assert_eq!(change_as(&mut world, "root", id, &to("adas")), None);
}

#[test]
fn a_job_moves_within_a_subtree_that_is_at_its_pending_limit() {
    let mut world = site();
    let in_full = JobId(1);
    assert_eq!(change(&mut world, in_full, &[Tenant("below-full".into())]), None);
    assert_eq!(change(&mut world, in_full, &[Tenant("full".into())]), None);
}

#[test]
fn a_new_tenant_and_a_time_limit_that_fits_it_are_accepted_together() {
    let mut world = site();
    let mut long = one_gpu();
    long.spec.limit_ms = HOUR;
    let job = world.submit(long);
    for (limit_ms, code) in [(HOUR, Some(Code::InvalidSpec)), (HOUR / 4, None)] {
        let options = vec![Tenant("short".into())];
        let update = UpdateJob { job, limit_ms: Some(limit_ms), options, ..UpdateJob::default() };
        assert_eq!(World::code(&world.run(Command::UpdateJob(update))), code);
    }
}

#[test]
fn an_early_start_does_not_count_the_time_before_it_as_waiting() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let id = world.submit(submitted_with(one_gpu(), &BeginWallMs(TOMORROW)));
    world.wait(HOUR);
    assert_eq!(change(&mut world, id, &[BeginWallMs(1)]), None);
    let job = record(&world, id);
    assert_eq!((job.spec.begin_wall_ms(), job.holds.begin), (world.state.meta.wall_ms, false));
    world.place(id, &[node]).expect("it may start");
    assert_eq!(change(&mut world, id, &[Retries(9)]), Some(Code::Conflict), "it runs");
}

#[test]
fn an_array_changes_only_for_the_tasks_that_have_not_started() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    world.register(new_node("n2", 2, 8));
    world.run(Command::SetTenant(Box::new(SetTenant { name: "lab".into(), create: true, ..SetTenant::default() })));
    let id = world.submit(array(&[(0, 3)], &[]));
    let (first, _) = start(&mut world, id, node);
    let running = record(&world, first);
    assert_eq!(change(&mut world, id, &[Tenant("lab".into())]), Some(Code::Conflict));
    let mail = MailTypes(MailType::ALL.into());
    assert_eq!(change(&mut world, id, &[Exclude(names(&["n1"])), mail]), None);
    assert_eq!(record(&world, first), running);
    assert!(world.place(id, &[node]).is_err(), "the next task avoids the node");
    assert!(record(&world, id).rare.unwrap().mailed_begin.is_some(), "the array has begun, so no mail says so");
}

#[test]
fn a_total_of_gpus_is_split_evenly_over_new_nodes() {
    let mut world = World::new();
    world.register(new_node("n1", 1, 8));
    let id = world.submit(job(any_nodes().gpus(16)));
    assert_eq!(change(&mut world, id, &[Nodes(3)]), Some(Code::InvalidSpec));
    assert_eq!(change(&mut world, id, &[Nodes(4)]), None);
    let shape = record(&world, id).spec.shape;
    assert_eq!((shape.nodes, shape.gpus()), (4, 16));
}
