//! What operators bound for users, and what is changed of a job later: as stories.

use crate::world::*;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::settings::DEFAULT_LEASE_TTL_MS;
use statemachine::spec::JobOptions;
use statemachine::tenants::quota::DEFAULT_MAX_PENDING_PER_USER;
use statemachine::*;

fn answer(outcome: Outcome) -> Result<(), (Code, String)> {
    match outcome {
        Outcome::Done(_) => Ok(()),
        Outcome::Rejected(no) => Err((no.code, no.detail)),
        Outcome::Replayed(_) => panic!("it was new"),
    }
}

fn submit(world: &mut World, user: &str, job: SubmitJob) -> Result<(), (Code, String)> {
    answer(world.run_as(user, None, Command::SubmitJob(Box::new(job))))
}

fn policy(world: &mut World, set: SetPolicy) -> Result<(), (Code, String)> {
    answer(world.run(Command::SetPolicy(Box::new(set))))
}

fn tenant(world: &mut World, set: SetTenant) -> Result<(), (Code, String)> {
    answer(world.run(Command::SetTenant(Box::new(set))))
}

fn class(world: &mut World, name: &str, value: i32, tenants: &[&str]) {
    let tenants = tenants.iter().map(|name| (*name).to_owned()).collect();
    let set = SetPriority {
        name: name.into(),
        create: true,
        value,
        tenants,
        preempts: false,
        preemptible: true,
        across_tenants: false,
    };
    answer(world.run(Command::SetPriority(set))).unwrap();
}

fn of_priority(priority: i32) -> SubmitJob {
    let mut job = one_gpu();
    job.spec.priority = priority;
    job
}

fn newest(world: &World) -> &Job {
    &world.state.jobs.get(&JobId(world.state.meta.next_job - 1)).expect("the job that came last").value
}

fn limit_of(world: &World, id: JobId) -> u64 {
    world.state.jobs.get(&id).expect("it is in memory").value.spec.limit_ms
}

fn update(job: JobId, limit_ms: u64) -> Command {
    Command::UpdateJob(UpdateJob { job, limit_ms: Some(limit_ms), ..UpdateJob::default() })
}

// ------------------------------------------------------------------------------------------------------ waiting jobs

#[test]
fn cpu_job_share_binds_from_level_7_and_raising_the_level_names_the_jobs_that_it_rules_out() {
    let mut world = World { level: 6, ..World::new() };
    let (node, _) = world.register(new_node("n1", 1, 8));
    let cores: u16 = world.state.nodes.get(&node).unwrap().value.cores_by_numa.iter().sum();
    let cpu_job =
        |cores_per_rank| job(statemachine::spec::Shape { gpus_per_rank: 0, cores_per_rank, ..one_gpu().spec.shape });
    let small = world.submit(cpu_job(1));
    let large = world.submit(cpu_job(cores / 2 + 1));
    world.place(large, &[node]).unwrap();
    let changes = world.state.settings_to_migrate();
    assert!(changes[0].change.starts_with("cpu-job-share") && changes[0].change.ends_with(&format!("job {large}")));

    world.level = 7;
    world.wait(1);
    assert_eq!(world.place(small, &[node]).unwrap_err().code, Code::NoFit);
    let share = |ppm| SetPolicy { cpu_job_share_ppm: Some(ppm), ..SetPolicy::default() };
    assert_eq!(policy(&mut world, share(1_000_001)).unwrap_err().0, Code::InvalidSpec);
    policy(&mut world, share(1_000_000)).unwrap();
    world.place(small, &[node]).unwrap();
}

#[test]
fn a_pending_limit_of_zero_refuses_every_job_until_another_limit_replaces_it() {
    let default = || SetTenant { name: "default".into(), ..SetTenant::default() };
    let in_all = SetTenant { max_pending: Some(0), ..default() };
    let per_user = SetTenant { max_pending_per_user: Some(0), ..default() };
    for (forbid, lift) in [
        (SetTenant { forbids_pending: Some(true), ..in_all.clone() }, in_all),
        (SetTenant { forbids_pending_per_user: Some(true), ..per_user.clone() }, per_user),
    ] {
        let mut world = World::new();
        tenant(&mut world, forbid).unwrap();
        tenant(&mut world, SetTenant { weight: Some(2), ..default() }).unwrap();
        let site = world.state.site();
        let exported = statemachine::command::ApplySite { site: site.clone(), ..Default::default() };
        assert_eq!(world.state.with_site("root", &exported).unwrap().site(), site);
        assert_eq!(submit(&mut world, "ada", one_gpu()).unwrap_err().0, Code::QuotaPending);
        // This is also what earlier releases stored for 0.
        tenant(&mut world, lift).unwrap();
        submit(&mut world, "ada", one_gpu()).unwrap();
    }
}

#[test]
fn the_pending_job_limit_applies_per_user() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let two = SetTenant { name: "default".into(), max_pending_per_user: Some(2), ..SetTenant::default() };
    tenant(&mut world, two).unwrap();
    let first = world.submit(one_gpu());
    world.submit(one_gpu());
    let (code, detail) = submit(&mut world, "ada", one_gpu()).unwrap_err();
    assert_eq!(code, Code::QuotaPending);
    assert_eq!(detail, "ada has 2 jobs that wait in tenant \"default\", the limit of each of its users is 2");
    submit(&mut world, "bob", one_gpu()).unwrap();
    world.place(first, &[node]).unwrap();
    submit(&mut world, "ada", one_gpu()).unwrap();
    let none = SetTenant { name: "default".into(), max_pending_per_user: Some(0), ..SetTenant::default() };
    tenant(&mut world, none).unwrap();
    submit(&mut world, "ada", one_gpu()).unwrap();
}

#[test]
fn pending_limits_cover_subtenants_from_level_6_on() {
    let in_all = SetTenant { max_pending: Some(2), ..SetTenant::default() };
    let per_user = SetTenant { max_pending_per_user: Some(2), ..SetTenant::default() };
    for (limit, others_are_refused) in [(in_all, true), (per_user, false)] {
        for level in [5, 6] {
            let mut world = World::new();
            world.level = level;
            tenant(&mut world, SetTenant { name: "lab".into(), create: true, ..limit.clone() }).unwrap();
            for name in ["vision", "speech"] {
                let parent = Some("lab".into());
                tenant(&mut world, SetTenant { name: name.into(), create: true, parent, ..SetTenant::default() })
                    .unwrap();
            }
            let mut refusal = |user: &str, tenant: &str| {
                submit(&mut world, user, SubmitJob { tenant: tenant.into(), ..one_gpu() }).err().map(|(code, _)| code)
            };
            assert_eq!([refusal("ada", "vision"), refusal("ada", "speech"), refusal("ada", "default")], [None; 3]);
            let full = (level >= 6).then_some(Code::QuotaPending);
            assert_eq!([refusal("ada", "vision"), refusal("ada", "lab")], [full; 2], "level {level}");
            assert_eq!(refusal("bob", "speech"), full.filter(|_| others_are_refused), "level {level}");
        }
    }
}

#[test]
fn an_ended_job_does_not_count_as_pending() {
    let mut world = World::new();
    let id = world.submit(one_gpu());
    let user = newest(&world).user;
    assert_eq!(world.state.pending_of(TenantId(0), user), 1);
    answer(world.run(Command::Cancel { job: id })).unwrap();
    assert_eq!(world.state.pending_of(TenantId(0), user), 0);
}

#[test]
fn the_default_pending_limit_applies_from_level_2_on() {
    let full = |level| {
        let mut world = World::new();
        world.level = level;
        world.submit(one_gpu());
        let owner = (TenantId(0), newest(&world).user);
        let mut state = world.state.clone();
        state.index.live.insert(owner, u32::try_from(DEFAULT_MAX_PENDING_PER_USER).unwrap());
        state.tenants.update(&owner.0, |tenant| tenant.live_jobs = DEFAULT_MAX_PENDING_PER_USER);
        let body = Command::SubmitJob(Box::new(one_gpu()));
        let cmds = vec![Cmd { request: None, actor: "ada".into(), body }];
        let entry = Entry { level, clock_ms: 1_000, wall_ms: WALL0, salt: 1, cmds };
        matches!(state.apply(&entry).unwrap()[..], [Outcome::Rejected(_)])
    };
    assert_eq!((full(1), full(2)), (false, true));
}

// -------------------------------------------------------------------------------------------------------- priorities

#[test]
fn jobs_without_a_class_get_the_default_class_and_keep_their_priority() {
    let mut world = World::new();
    class(&mut world, "normal", 5, &[]);
    let site = |class: &str| SetPolicy { default_class: Some(class.into()), ..SetPolicy::default() };
    assert_eq!(policy(&mut world, site("norml")).unwrap_err().0, Code::PriorityUnknown);
    policy(&mut world, site("normal")).unwrap();
    let class_of = |job: &Job| job.spec.terms.as_ref().map_or(String::new(), |terms| terms.class.clone());
    for (own, has) in [(0, 5), (3, 3), (-1, -1)] {
        submit(&mut world, "ada", of_priority(own)).unwrap();
        let job = newest(&world);
        assert_eq!((class_of(job).as_str(), job.spec.priority), ("normal", has));
        assert!(world.state.is_preemptible(job));
    }
    let (code, detail) = answer(world.run(Command::RemovePriority { name: "normal".into() })).unwrap_err();
    assert_eq!((code, detail.as_str()), (Code::Conflict, "priority \"normal\" is the cluster's default"));
    policy(&mut world, site("")).unwrap();
    answer(world.run(Command::RemovePriority { name: "normal".into() })).unwrap();
    submit(&mut world, "ada", one_gpu()).unwrap();
    assert_eq!(class_of(newest(&world)), "");
}

#[test]
fn a_tenants_default_class_overrides_the_clusters() {
    let mut world = World::new();
    tenant(&mut world, SetTenant { name: "lab".into(), create: true, ..SetTenant::default() }).unwrap();
    tenant(&mut world, SetTenant { name: "ops".into(), create: true, ..SetTenant::default() }).unwrap();
    class(&mut world, "normal", 0, &["lab"]);
    class(&mut world, "ops", 9, &["ops"]);
    policy(&mut world, SetPolicy { default_class: Some("normal".into()), ..SetPolicy::default() }).unwrap();
    let own =
        |tenant: &str| SetTenant { name: tenant.into(), default_class: Some("ops".into()), ..SetTenant::default() };
    assert_eq!(tenant(&mut world, own("lab")).unwrap_err().0, Code::PriorityDenied);
    tenant(&mut world, own("ops")).unwrap();
    for (tenant, priority, preemptible) in [("lab", 0, true), ("ops", 9, true), ("default", 0, false)] {
        submit(&mut world, "ada", SubmitJob { tenant: tenant.into(), ..one_gpu() }).unwrap();
        let job = newest(&world);
        assert_eq!((job.spec.priority, world.state.is_preemptible(job)), (priority, preemptible), "{tenant}");
    }
    let (code, detail) = answer(world.run(Command::RemovePriority { name: "ops".into() })).unwrap_err();
    assert_eq!(code, Code::Conflict);
    assert_eq!(detail, "priority \"ops\" is the default of tenant \"ops\"");
}

#[test]
fn a_priority_above_the_sites_maximum_needs_a_priority_class() {
    let mut world = World::new();
    class(&mut world, "urgent", 100, &[]);
    policy(&mut world, SetPolicy { max_priority: Some(Some(10)), ..SetPolicy::default() }).unwrap();
    submit(&mut world, "ada", of_priority(10)).unwrap();
    let (code, detail) = submit(&mut world, "ada", of_priority(11)).unwrap_err();
    assert_eq!(
        (code, detail.as_str()),
        (Code::PriorityDenied, "priority is 11, the limit without a priority class is 10")
    );
    submit(&mut world, "ada", SubmitJob { priority_class: "urgent".into(), ..one_gpu() }).unwrap();
    assert_eq!(newest(&world).spec.priority, 100);
    policy(&mut world, SetPolicy { max_priority: Some(None), ..SetPolicy::default() }).unwrap();
    submit(&mut world, "ada", of_priority(11)).unwrap();
}

// ------------------------------------------------------------------------------------------------------------ leases

#[test]
fn a_job_without_a_lease_ttl_gets_the_sites_default() {
    let mut world = World::new();
    let plain = || {
        let mut job = one_gpu();
        job.spec.lease_ttl_ms = 0;
        job
    };
    submit(&mut world, "ada", plain()).unwrap();
    assert_eq!(newest(&world).spec.lease_ttl_ms, DEFAULT_LEASE_TTL_MS);
    let lease = |ms| SetPolicy { lease_ms: Some(ms), ..SetPolicy::default() };
    let (code, detail) = policy(&mut world, lease(60_000)).unwrap_err();
    assert_eq!((code, detail.as_str()), (Code::InvalidSpec, "lease_ms is 60000, must be 120000 to 86400000"));
    policy(&mut world, lease(600_000)).unwrap();
    submit(&mut world, "ada", plain()).unwrap();
    assert_eq!(newest(&world).spec.lease_ttl_ms, 600_000);
    submit(&mut world, "ada", one_gpu()).unwrap();
    assert_eq!(newest(&world).spec.lease_ttl_ms, one_gpu().spec.lease_ttl_ms);
}

#[test]
fn a_retried_submission_is_deduplicated_across_a_feature_level_upgrade() {
    let mut world = World::new();
    world.level = 1;
    let id = Some(request(7));
    let mut job = one_gpu();
    job.spec.lease_ttl_ms = 300_000;
    let named = Command::SubmitJob(Box::new(job.clone()));
    assert!(matches!(world.run_as("ada", id, named), Outcome::Done(_)));
    world.level = 2;
    job.spec.lease_ttl_ms = 0;
    let again = Command::SubmitJob(Box::new(job.clone()));
    assert!(matches!(world.run_as("ada", id, again), Outcome::Replayed(_)));
    job.spec.limit_ms = 1;
    let other = world.run_as("ada", id, Command::SubmitJob(Box::new(job)));
    assert_eq!(World::code(&other), Some(Code::RequestMismatch));
}

// ------------------------------------------------------------------------------------------------ another time limit

#[test]
fn the_time_limit_of_a_pending_or_running_job_can_be_changed() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let id = world.submit(one_gpu());
    let before = world.state.meta.rev;
    answer(world.run(update(id, 60_000))).unwrap();
    assert_eq!(limit_of(&world, id), 60_000);
    let kv = keyspace::Keyspace::new(&world.state).get(&format!("/jobs/{id}")).expect("its key");
    assert_eq!((kv.create_rev, kv.version), (before, 2));
    assert!(kv.mod_rev > before && keyspace::text(kv.value).contains("\"limit_ms\":60000"));
    let token = world.place(id, &[node]).unwrap();
    world.report(node, token, PartReport::Started { port: 0 }).unwrap();
    world.wait(50_000);
    answer(world.run(update(id, 120_000))).unwrap();
    world.wait(50_000);
    let due = Command::LeaseDue { token, cause: DueCause::TimeLimit };
    assert_eq!(World::code(&world.run(due.clone())), Some(Code::NotDue));
    answer(world.run(update(id, 0))).unwrap();
    world.wait(50_000);
    assert_eq!(World::code(&world.run(due.clone())), Some(Code::NotDue));
    let (code, detail) = answer(world.run(update(id, 90_000))).unwrap_err();
    assert_eq!(code, Code::Conflict);
    assert!(detail.starts_with("limit_ms is 90000, the job has run for 15"), "{detail}");
    answer(world.run(update(id, 170_000))).unwrap();
    world.wait(30_000);
    answer(world.run(due)).unwrap();
}

#[test]
fn a_job_that_an_old_agent_stops_at_its_former_time_limit_is_retried_for_free() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let mut job = one_gpu();
    job.spec.limit_ms = 60_000;
    let id = world.submit(job);
    for (limit_ms, ran_ms, shown) in [(600_000, 60_000, "RETRYING"), (600_000, 600_000, "TIMED_OUT")] {
        let token = world.place(id, &[node]).unwrap();
        world.report(node, token, PartReport::Started { port: 0 }).unwrap();
        answer(world.run(update(id, limit_ms))).unwrap();
        world.wait(ran_ms);
        let exits = exits(0, 1, 15, ExitCause::TimeLimit);
        world.report(node, token, PartReport::Exited { exits, released: true }).unwrap();
        assert_eq!(world.shown(id), shown);
        world.wait(60_000);
    }
    assert_eq!(world.task(id).used.retries, 0);
}

#[test]
fn a_time_limit_update_is_validated_like_a_submission() {
    let mut world = World::new();
    tenant(&mut world, SetTenant { name: "default".into(), max_limit_ms: Some(60_000), ..SetTenant::default() })
        .unwrap();
    let deadline_wall_ms = WALL0 + 71_000;
    let mut job = one_gpu();
    job.spec.terms = Some(Box::new(JobOptions { deadline_wall_ms, ..JobOptions::default() }));
    job.spec.limit_ms = 10_000;
    let id = world.submit(job);
    let mut code = |user: &str, command| World::code(&world.run_as(user, None, command));
    assert_eq!(code("ada", update(id, 60_001)), Some(Code::InvalidSpec));
    assert_eq!(code("ada", update(id, u64::MAX)), Some(Code::InvalidSpec));
    assert_eq!(code("bob", update(id, 5_000)), Some(Code::NotOwner));
    assert_eq!(code("ada", update(JobId(99), 5_000)), Some(Code::NotFound));
    assert_eq!(code("ada", update(id, 60_000)), None);
    assert_eq!(code("ada", update(id, 20_000)), None);
    world.wait(30_000);
    assert_eq!(World::code(&world.run(update(id, 41_000))), Some(Code::DeadlineTooSoon));
    let (node, _) = world.register(new_node("n1", 1, 8));
    world.place(id, &[node]).unwrap();
    assert_eq!(World::code(&world.run(update(id, 30_000))), None);
    assert_eq!(World::code(&world.run(update(id, 41_000))), Some(Code::DeadlineTooSoon));
}

#[test]
fn updating_an_arrays_time_limit_affects_only_tasks_that_start_later() {
    let mut world = World::new();
    let (node, _) = world.register(new_node("n1", 1, 8));
    let mut job = one_gpu();
    let array = Some(Array { ranges: vec![(0, 2)], throttle: 0 });
    job.spec.terms = Some(Box::new(JobOptions { array, ..JobOptions::default() }));
    let id = world.submit(job);
    world.place(id, &[node]).unwrap();
    answer(world.run(update(id, 60_000))).unwrap();
    world.place(id, &[node]).unwrap();
    assert_eq!((limit_of(&world, id.nth_task(0)), limit_of(&world, id.nth_task(1))), (0, 60_000));
    assert_eq!(World::code(&world.run(update(id.nth_task(2), 60_000))), Some(Code::Conflict));
    answer(world.run(update(id.nth_task(0), 70_000))).unwrap();
    assert_eq!(limit_of(&world, id.nth_task(0)), 70_000);
}
