//! In a secure cluster, what is not granted is refused; and raising the feature level keeps what was granted.

use statemachine::auth::redaction::Reader;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

use crate::random_state::Random;
use crate::world::services::deployment;
use crate::world::*;

const USERS: [&str; 4] = ["ann", "bob", "cy", "dee"];
const TENANTS: [&str; 5] = ["default", "lab", "vision", "robots", "speech"];

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

#[track_caller]
fn operate(world: &mut World, command: Command) {
    let outcome = world.run_as("root", None, command);
    assert_eq!(World::code(&outcome), None, "{outcome:?}");
}

fn tenant(name: &str) -> SetTenant {
    SetTenant { name: name.into(), ..SetTenant::default() }
}

#[track_caller]
fn set_members(world: &mut World, name: &str, members: &[&str]) {
    operate(world, Command::SetTenant(Box::new(SetTenant { members: Some(names(members)), ..tenant(name) })));
}

/// One node, and the tenants lab > vision > robots and speech, without lists.
fn site(level: u16, is_secure: bool) -> World {
    let mut world = World { level, ..World::new() };
    if is_secure {
        operate(&mut world, Command::SetPerson { name: "root".into(), role: Role::Admin });
    }
    world.register(new_node("n1", 1, 8));
    for (name, parent) in [("lab", ""), ("vision", "lab"), ("robots", "vision"), ("speech", "")] {
        let create = SetTenant { create: true, parent: Some(parent.into()), ..tenant(name) };
        operate(&mut world, Command::SetTenant(Box::new(create)));
    }
    world
}

fn class(preempts: bool, tenants: &[&str]) -> Command {
    let class = SetPriority { name: "c".into(), create: true, value: 9, preempts, ..SetPriority::default() };
    Command::SetPriority(SetPriority { tenants: names(tenants), ..class })
}

fn tier(value: i32, tenants: &[&str]) -> Command {
    let class = SetPriority { name: "c".into(), create: true, value, across_tenants: true, ..SetPriority::default() };
    Command::SetPriority(SetPriority { tenants: names(tenants), ..class })
}

fn reservation(tenants: &[&str], users: &[&str]) -> Command {
    let window = CreateReservation { name: "r".into(), duration_ms: 3_600_000, ..CreateReservation::default() };
    Command::CreateReservation(Box::new(CreateReservation { tenants: names(tenants), users: names(users), ..window }))
}

fn job_in(tenant: &str) -> SubmitJob {
    SubmitJob { tenant: tenant.into(), ..one_gpu() }
}

fn with_class(job: SubmitJob) -> SubmitJob {
    SubmitJob { priority_class: "c".into(), ..job }
}

fn with_reservation(mut job: SubmitJob) -> SubmitJob {
    job.spec.terms.get_or_insert_default().reservation = "r".into();
    job
}

/// The refusal of a command on a copy of the state.
fn refusal(world: &World, user: &str, command: Command) -> Option<Code> {
    let mut copy = World { state: world.state.clone(), log: Vec::new(), ..*world };
    World::code(&copy.run_as(user, None, command))
}

fn submitters(world: &World, job: &SubmitJob) -> String {
    let is_admitted = |user: &&str| refusal(world, user, Command::SubmitJob(Box::new(job.clone()))).is_none();
    USERS.into_iter().filter(is_admitted).collect::<Vec<_>>().join(" ")
}

#[test]
fn an_omitted_list_admits_nobody_and_a_star_everyone() {
    let all = USERS.join(" ");
    let members =
        |list: &[&str]| Command::SetTenant(Box::new(SetTenant { members: Some(names(list)), ..tenant("lab") }));
    let classy = with_class(job_in("default"));
    let reserving = with_reservation(job_in("default"));
    for (setting, job, admitted) in [
        (Command::Tick, job_in("lab"), ""),
        (members(&[]), job_in("lab"), ""),
        (members(&["bob"]), job_in("lab"), "bob"),
        (members(&["*"]), job_in("lab"), &all),
        (members(&["*"]), job_in("vision"), ""),
        (class(true, &[]), classy.clone(), ""),
        (class(true, &["lab"]), classy.clone(), ""),
        (class(true, &["default"]), classy.clone(), &all),
        (class(true, &["*"]), classy.clone(), &all),
        (class(false, &[]), classy.clone(), &all),
        (tier(9, &[]), classy.clone(), ""),
        (tier(9, &["*"]), classy.clone(), &all),
        (tier(-9, &[]), classy.clone(), &all),
        (reservation(&[], &[]), reserving.clone(), ""),
        (reservation(&["lab"], &["cy"]), reserving.clone(), "cy"),
        (reservation(&["*"], &[]), reserving.clone(), &all),
        (reservation(&[], &["*"]), reserving.clone(), &all),
    ] {
        let mut world = site(LEVEL, true);
        operate(&mut world, setting.clone());
        assert_eq!(submitters(&world, &job), admitted, "{setting:?}");
    }
    for (setting, job) in
        [(Command::Tick, job_in("lab")), (class(true, &[]), classy), (reservation(&[], &[]), reserving)]
    {
        let mut open = site(LEVEL, false);
        operate(&mut open, setting.clone());
        assert_eq!(submitters(&open, &job), all, "an open cluster needs no list: {setting:?}");
    }
}

#[test]
fn users_submit_only_where_they_are_listed_and_default_takes_the_others() {
    let mut world = site(LEVEL, true);
    set_members(&mut world, "vision", &["ann", "bob"]);
    set_members(&mut world, "speech", &["bob"]);
    operate(&mut world, Command::SetTenant(Box::new(SetTenant { owners: Some(names(&["cy"])), ..tenant("vision") })));
    let admitted = |world: &World| TENANTS.map(|name| submitters(world, &job_in(name)));
    assert_eq!(admitted(&world), ["dee", "", "ann bob cy", "cy", "bob"]);
    assert_eq!(USERS.map(|user| world.state.default_tenant_of(user)), [Some("vision"), None, Some("vision"), None]);

    set_members(&mut world, "default", &["+ann"]);
    assert_eq!(admitted(&world)[0], "ann dee");
    assert_eq!(world.state.default_tenant_of("ann"), None);
    set_members(&mut world, "default", &[]);
    assert_eq!(admitted(&world)[0], "");
    let site = world.state.site();
    let apply = |site| Command::ApplySite(Box::new(ApplySite { site, prune: false, may_change_roles: true }));
    operate(&mut world, apply(site));
    assert_eq!(admitted(&world)[0], "", "an export keeps it closed");
    operate(&mut world, apply(Site { tenants: vec![tenant("default")], ..Site::default() }));
    assert_eq!(admitted(&world)[0], "dee");
}

#[test]
fn a_secure_cluster_starts_with_a_policy_that_protects_users_from_each_other() {
    let policy = |world: &World| {
        let planning = &world.state.meta.settings.planning;
        (planning.max_priority, planning.preempt_grace_ms, planning.gpu_sharing)
    };
    let safe = (Some(0), 300_000, GpuSharing::SameUser);
    let mut open = site(LEVEL, false);
    assert_eq!(policy(&open), (None, 0, GpuSharing::Anyone));
    operate(&mut open, Command::SetPerson { name: "root".into(), role: Role::Admin });
    assert_eq!(policy(&open), safe);
    let site_file = Site { policy: Some(SetPolicy::default()), ..Site::default() };
    operate(
        &mut open,
        Command::ApplySite(Box::new(ApplySite { site: site_file, prune: false, may_change_roles: true })),
    );
    assert_eq!(policy(&open), safe, "a site file without the keys keeps it");

    let mut old = site(FLOOR, true);
    operate(&mut old, Command::SetPolicy(Box::new(SetPolicy { max_priority: Some(Some(7)), ..SetPolicy::default() })));
    let listed = old.state.settings_to_migrate();
    assert_eq!(listed.iter().filter(|setting| setting.subject == "policy").count(), 3);
    old.level = LEVEL;
    old.wait(1);
    assert_eq!(policy(&old), (Some(7), 300_000, GpuSharing::SameUser));
}

#[test]
fn a_service_is_named_beforehand_if_the_new_level_would_refuse_its_instances() {
    for (priority, refused) in [(0, Vec::new()), (5, vec!["llm"])] {
        let mut old = site(FLOOR, true);
        let mut deploy = deployment(0, 1);
        deploy.template.spec.priority = priority;
        assert_eq!(World::code(&old.run_as("ann", None, Command::DeployService(Box::new(deploy)))), None);
        let named = old.state.services_refused_after_migration();
        assert_eq!(Vec::from_iter(named.iter().map(|(name, _)| name.as_str())), refused);
    }
}

#[test]
fn no_priority_takes_a_user_above_a_negative_default_class() {
    let mut world = site(LEVEL, true);
    let spot = SetPriority { name: "spot".into(), create: true, value: -10, ..SetPriority::default() };
    operate(&mut world, Command::SetPriority(spot));
    let policy = SetPolicy { default_class: Some("spot".into()), ..SetPolicy::default() };
    operate(&mut world, Command::SetPolicy(Box::new(policy)));
    for (priority, expected) in
        [(1, Some(Code::PriorityDenied)), (-1, Some(Code::PriorityDenied)), (0, None), (-11, None)]
    {
        let mut job = one_gpu();
        job.spec.priority = priority;
        assert_eq!(refusal(&world, "ann", Command::SubmitJob(Box::new(job))), expected, "{priority}");
    }
}

#[test]
fn an_earlier_job_gains_nothing_from_a_name_that_is_used_anew() {
    let mut world = site(LEVEL, true);
    operate(&mut world, class(false, &[]));
    operate(&mut world, reservation(&["*"], &[]));
    let id = world.submit(with_reservation(with_class(job_in("default"))));
    operate(&mut world, Command::RemovePriority { name: "c".into() });
    operate(&mut world, class(true, &["lab"]));
    assert!(!world.state.preempts_by_class(&world.state.jobs.get(&id).unwrap().value));
    operate(&mut world, Command::EndReservation { name: "r".into() });
    assert_eq!(refusal(&world, "root", reservation(&["lab"], &[])), Some(Code::Conflict));
    assert_eq!(refusal(&world, "root", reservation(&["lab"], &["ada"])), None);
}

#[test]
fn a_removed_services_name_stays_its_users_until_an_operator_frees_it() {
    let mut world = site(LEVEL, true);
    let deploy = || Command::DeployService(deployment(0, 1).into());
    let remove = || Command::RemoveService { name: "llm".into() };
    for (user, command, expected) in [
        ("ann", deploy(), None),
        ("ann", remove(), None),
        ("bob", deploy(), Some(Code::NotOwner)),
        ("bob", remove(), Some(Code::NotFound)),
        ("ann", remove(), Some(Code::NotFound)),
        ("ann", deploy(), None),
        ("root", remove(), None),
        ("bob", deploy(), Some(Code::NotOwner)),
        ("root", remove(), None),
        ("bob", deploy(), None),
    ] {
        assert_eq!(World::code(&world.run_as(user, None, command.clone())), expected, "{user}: {command:?}");
    }
}

#[test]
fn a_service_outlives_its_users_joining_a_team_but_not_the_closing_of_its_tenant() {
    let mut world = site(LEVEL, true);
    let deploy = || Command::DeployService(deployment(0, 9).into());
    let instances_after_start = |world: &mut World| {
        let actions = vec![ScaleAction::Start];
        world.run(Command::ScaleService { name: "llm".into(), sequence: world.llm().sequence, actions });
        world.llm().instances.len()
    };
    assert_eq!(World::code(&world.run_as("ann", None, deploy())), None);
    set_members(&mut world, "lab", &["ann"]);
    assert_eq!(instances_after_start(&mut world), 1);
    assert_eq!(submitters(&world, &job_in("default")), "bob cy dee");
    set_members(&mut world, "default", &[]);
    assert_eq!(instances_after_start(&mut world), 1);
}

fn random_names(rng: &mut Random, from: &[&str]) -> Vec<String> {
    let percent = [0, 30, 80][rng.below(3) as usize];
    from.iter().filter(|_| rng.below(100) < percent).map(|name| (*name).to_owned()).collect()
}

fn random_site_at_level_6(rng: &mut Random) -> World {
    let mut world = site(FLOOR, true);
    operate(&mut world, Command::DeployService(deployment(0, 1).into()));
    for name in TENANTS {
        let set = SetTenant {
            members: Some(random_names(rng, &["ann", "bob", "cy", "*"])),
            owners: Some(random_names(rng, &["dee"])),
            direct_members: if rng.below(3) == 0 { Some(Some(random_names(rng, &USERS))) } else { None },
            members_read: Some(rng.below(2) == 0),
            ..tenant(name)
        };
        operate(&mut world, Command::SetTenant(Box::new(set)));
    }
    let [of_class, of_reservation] = [(); 2].map(|()| random_names(rng, &TENANTS));
    let users = random_names(rng, &["ann", "*"]);
    let [of_class, of_reservation, users] =
        [&of_class, &of_reservation, &users].map(|list| Vec::from_iter(list.iter().map(String::as_str)));
    operate(&mut world, class(rng.below(2) == 0, &of_class));
    operate(&mut world, reservation(&of_reservation, &users));
    world
}

/// For each job and user, whether the user may read it.
fn read_rights(world: &World) -> Vec<bool> {
    let jobs = world.state.jobs.iter().map(|(id, job)| (*id, &job.value));
    let readers = |(id, job): (JobId, &Job)| {
        USERS.map(|name| {
            world.state.read_right(Reader { name, role: Role::User }, job.tenant, Some((id, job.user))).is_some()
        })
    };
    jobs.flat_map(readers).collect()
}

/// For each tenant and user, whether the user may call a service that allows the tenant.
fn call_rights(world: &World) -> Vec<bool> {
    let callers = |tenant: &str| {
        let mut service = world.llm().clone();
        service.settings.allowed_tenant = tenant.into();
        USERS.map(|name| world.state.may_call(&service, Reader { name, role: Role::User }))
    };
    TENANTS.into_iter().flat_map(callers).collect()
}

#[test]
fn raising_the_level_admits_exactly_those_whom_the_site_admitted() {
    let jobs =
        TENANTS.map(job_in).into_iter().flat_map(|job| [with_class(job.clone()), with_reservation(job.clone()), job]);
    let jobs: Vec<SubmitJob> = jobs.collect();
    for seed in 0..40 {
        let mut world = random_site_at_level_6(&mut Random(seed));
        for name in TENANTS {
            world.run_as("ann", None, Command::SubmitJob(Box::new(job_in(name))));
        }
        let admitted = |world: &World| Vec::from_iter(jobs.iter().map(|job| submitters(world, job)));
        let admitted_before = admitted(&world);
        let readers_before = read_rights(&world);
        let callers_before = call_rights(&world);
        let announced = world.state.settings_to_migrate().len() as u64;
        let audited_before = world.state.last_audit_number();

        world.level = LEVEL;
        world.wait(1);
        assert_eq!(admitted(&world), admitted_before, "seed {seed}");
        assert!(read_rights(&world).iter().zip(readers_before).all(|(now, before)| before || !now), "seed {seed}");
        assert!(call_rights(&world).iter().zip(callers_before).all(|(now, before)| before || !now), "seed {seed}");
        assert_eq!(world.state.last_audit_number() - audited_before, announced, "seed {seed}");
    }
}
