//! Who may do what in a secure cluster, as stories. The names were proven before a command is proposed.

use crate::world::*;
use statemachine::auth::rbac::CreateToken;
use statemachine::auth::redaction::Reader;
use statemachine::command::*;
use statemachine::keyspace::Keyspace;
use statemachine::record::*;
use statemachine::*;

use statemachine::auth::rbac;

const HOUR_MS: u64 = 3_600_000;

fn set(name: &str, role: Role) -> Command {
    Command::SetPerson { name: name.into(), role }
}

fn token(name: &str, user: &str, role: Role) -> Command {
    let secret = [name.len() as u8; 32];
    Command::CreateToken(CreateToken { name: name.into(), user: user.into(), secret, role, lasts_ms: HOUR_MS })
}

fn names(names: &[&str]) -> Option<Vec<String>> {
    Some(names.iter().map(|name| (*name).to_owned()).collect())
}

/// Gives a tenant these owners and no others.
fn owned(tenant: &str, owners: &[&str]) -> Command {
    Command::SetTenant(Box::new(SetTenant { name: tenant.into(), owners: names(owners), ..Default::default() }))
}

/// Gives a tenant these members and no others.
fn closed(tenant: &str, members: &[&str]) -> Command {
    Command::SetTenant(Box::new(SetTenant { name: tenant.into(), members: names(members), ..Default::default() }))
}

fn job_of(tenant: &str) -> SubmitJob {
    SubmitJob { tenant: tenant.into(), ..one_gpu() }
}

fn submit(tenant: &str) -> Command {
    Command::SubmitJob(Box::new(job_of(tenant)))
}

/// A secure cluster that root founded, in which carol is an admin and oscar an operator.
fn secure() -> World {
    let mut world = World::new();
    for (name, role) in [("root", Role::Admin), ("carol", Role::Admin), ("oscar", Role::Operator)] {
        assert_eq!(World::code(&world.run_as("root", None, set(name, role))), None, "{name}");
    }
    world
}

/// The same with the tenant vision, and robots below it. Both admit ada.
fn with_teams() -> World {
    let mut world = secure();
    for (name, parent) in [("vision", ""), ("robots", "vision")] {
        let parent = Some(parent.into());
        let create =
            SetTenant { name: name.into(), create: true, parent, members: names(&["ada"]), ..Default::default() };
        assert_eq!(World::code(&world.run(Command::SetTenant(Box::new(create)))), None);
    }
    world
}

#[test]
fn only_admins_assign_roles() {
    let mut world = secure();
    for actor in ["ada", "oscar"] {
        assert_eq!(World::code(&world.run_as(actor, None, set(actor, Role::Admin))), Some(Code::RoleNeeded));
    }
    assert_eq!(World::code(&world.run_as("carol", None, set("ada", Role::Operator))), None);
    assert_eq!(world.state.role_of("ada"), Role::Operator);
    assert_eq!(World::code(&world.run_as("carol", None, set("root", Role::User))), Some(Code::InvalidSpec));
    assert_eq!(World::code(&world.run_as("carol", None, set("a b", Role::User))), Some(Code::InvalidSpec));
}

#[test]
fn new_users_get_the_configurable_default_role() {
    let mut world = secure();
    assert_eq!(world.state.role_of("ada"), Role::User);
    world.run_as("carol", None, set(rbac::DEFAULT_ROLE_KEY, Role::None));
    assert_eq!((world.state.role_of("ada"), world.state.role_of("oscar")), (Role::None, Role::Operator));
    assert_eq!(world.state.role_of("root"), Role::Admin);
}

#[test]
fn only_the_owner_and_operators_can_modify_a_job() {
    let mut world = secure();
    let id = world.submit(one_gpu());
    assert_eq!(World::code(&world.run_as("bob", None, Command::Hold { job: id })), Some(Code::NotOwner));
    for actor in ["ada", "oscar", "carol", "root"] {
        assert_eq!(World::code(&world.run_as(actor, None, Command::Hold { job: id })), None, "{actor}");
    }
    // The role at the command's own entry counts.
    world.run_as("carol", None, set("oscar", Role::User));
    assert_eq!(World::code(&world.run_as("oscar", None, Command::Cancel { job: id })), Some(Code::NotOwner));
}

#[test]
fn a_tenants_owner_can_modify_jobs_in_it_and_its_subtenants() {
    let mut world = with_teams();
    assert_eq!(World::code(&world.run(owned("vision", &["olga"]))), None);
    assert_eq!(World::code(&world.run(owned("robots", &["rob"]))), None);
    for wrong in [&[""][..], &["a b"], &["olga"; 65]] {
        assert_eq!(World::code(&world.run(owned("vision", wrong))), Some(Code::InvalidSpec), "{wrong:?}");
    }
    let [above, below] = ["vision", "robots"].map(|tenant| world.submit(job_of(tenant)));
    for (actor, job, refused) in
        [("olga", above, None), ("olga", below, None), ("rob", below, None), ("rob", above, Some(Code::NotOwner))]
    {
        assert_eq!(World::code(&world.run_as(actor, None, Command::Hold { job })), refused, "{actor} {job}");
    }
    // The owners at the command's own entry count.
    assert_eq!(World::code(&world.run(owned("vision", &[]))), None);
    assert_eq!(World::code(&world.run_as("olga", None, Command::Release { job: below })), Some(Code::NotOwner));
    assert_eq!(World::code(&world.run_as("rob", None, Command::Release { job: below })), None);
}

#[test]
fn the_members_at_a_submissions_own_entry_count() {
    let mut world = with_teams();
    for wrong in [&[""][..], &["a b"], &["alice"; 1_025]] {
        assert_eq!(World::code(&world.run(closed("vision", wrong))), Some(Code::InvalidSpec), "{}", wrong.len());
    }
    assert_eq!(World::code(&world.run_as("ada", Some(request(1)), submit("vision"))), None);
    assert_eq!(World::code(&world.run(closed("vision", &["eve"]))), None);
    assert!(matches!(world.run_as("ada", Some(request(1)), submit("vision")), Outcome::Replayed(_)));
    assert_eq!(World::code(&world.run_as("ada", None, submit("vision"))), Some(Code::TenantDenied));
    assert_eq!(World::code(&world.run_as("oscar", None, submit("vision"))), None);
    let mut with_users_token = Cmd { request: None, actor: "oscar".into(), body: submit("vision") };
    assert_eq!(world.state.restrict_to(Role::User, &mut with_users_token).unwrap_err().code, Code::TenantDenied);
}

/// The priority and nice value that a job gets when this user submits it with them, and when they update it to them.
fn order_given(world: &World, (user, role): (&str, Role), priority: i32, nice: i16) -> [Result<(i32, i16), Code>; 2] {
    let mut job = one_gpu();
    job.spec.priority = priority;
    job.spec.terms.get_or_insert_default().nice = nice;
    let id = JobId(world.state.meta.next_job);
    let order = NewOrder { priority: Some(priority), nice: Some(nice), ..NewOrder::default() };
    let update = Command::UpdateJob(UpdateJob { job: id, order, ..UpdateJob::default() });
    [vec![Command::SubmitJob(Box::new(job))], vec![submit("default"), update]].map(|commands| {
        let mut state = world.state.clone();
        for body in commands {
            let mut cmd = Cmd { request: None, actor: user.into(), body };
            state.restrict_to(role, &mut cmd).map_err(|no| no.code)?;
            let (clock_ms, wall_ms) = (state.meta.clock_ms + 1, state.meta.wall_ms + 1);
            let entry = Entry { level: world.level, clock_ms, wall_ms, salt: 1, cmds: vec![cmd] };
            World::code(&state.apply(&entry).unwrap()[0]).map_or(Ok(()), Err)?;
        }
        let spec = &state.jobs.get(&id).unwrap().value.spec;
        Ok((spec.priority, spec.nice()))
    })
}

#[test]
fn under_a_cap_only_operators_move_a_job_ahead() {
    let capped = |level: u16, cap: Option<i32>| {
        let mut world = World::new();
        world.level = level;
        assert_eq!(World::code(&world.run_as("root", None, set("root", Role::Admin))), None);
        assert_eq!(World::code(&world.run_as("root", None, set("oscar", Role::Operator))), None);
        let policy = SetPolicy { max_priority: Some(cap), ..SetPolicy::default() };
        assert_eq!(World::code(&world.run(Command::SetPolicy(Box::new(policy)))), None);
        world
    };
    let (user, operator, users_token) = (("ada", Role::User), ("oscar", Role::Operator), ("oscar", Role::User));
    let denied = Err(Code::PriorityDenied);
    for (level, cap, caller, (priority, nice), expected) in [
        (6, None, user, (9, -5), Ok((9, -5))),
        (6, Some(0), user, (0, -5), Ok((0, 0))),
        (6, Some(0), user, (-1, 5), Ok((-1, 5))),
        (6, Some(0), user, (9, 5), denied),
        (6, Some(0), operator, (9, -5), Ok((9, -5))),
        (6, Some(0), users_token, (0, -5), Ok((0, 0))),
        (6, Some(0), users_token, (9, 5), denied),
        (6, Some(-3), user, (0, 5), Ok((0, 5))),
        (6, Some(-3), user, (-2, 5), denied),
        (5, Some(0), user, (0, -5), Ok((0, -5))),
        (5, Some(0), operator, (9, 5), denied),
        (5, Some(-3), user, (0, 5), denied),
    ] {
        let given = order_given(&capped(level, cap), caller, priority, nice);
        assert_eq!(given, [expected; 2], "level {level}, cap {cap:?}, {caller:?} asks for {priority} and {nice}");
    }
}

#[test]
fn tenant_members_and_owners_can_be_added_and_removed_individually() {
    let mut world = with_teams();
    let listed = |world: &World, of: fn(&Tenant) -> &Vec<String>| {
        let id = world.state.index.tenant_by_name.get("vision").expect("it is there");
        of(world.state.tenants.get(id).expect("it is there")).join(" ")
    };
    assert_eq!(World::code(&world.run(closed("vision", &["alice", "bob"]))), None);
    for (change, refused) in [
        (&["+carl", "-alice", "+bob"][..], None),
        (&["+dora", "eve"][..], Some(Code::InvalidSpec)),
        (&["-bobb"][..], Some(Code::InvalidSpec)),
        (&["+"][..], Some(Code::InvalidSpec)),
    ] {
        assert_eq!(World::code(&world.run(closed("vision", change))), refused, "{change:?}");
    }
    assert_eq!(listed(&world, |tenant| &tenant.policy.members), "bob carl");
    assert_eq!(World::code(&world.run(owned("vision", &["+olga"]))), None);
    assert_eq!(World::code(&world.run(owned("vision", &["-olga"]))), None);
    assert_eq!(listed(&world, |tenant| &tenant.policy.owners), "");
    assert_eq!(World::code(&world.run(closed("vision", &["-bob", "-carl"]))), None);
    assert_eq!(World::code(&world.run_as("bob", None, submit("vision"))), Some(Code::TenantDenied));
}

#[test]
fn a_site_file_keeps_the_shared_jobs_until_it_turns_sharing_off() {
    let mut world = with_teams();
    assert_eq!(World::code(&world.run(closed("vision", &["ada", "bob"]))), None);
    let apply = |world: &mut World, members_read: Option<bool>, weight: u32| {
        let mut site = world.state.site();
        let vision = site.tenants.iter_mut().find(|tenant| tenant.name == "vision").unwrap();
        (vision.members_read, vision.weight) = (members_read, Some(weight));
        let change = statemachine::command::ApplySite { site, prune: false, may_change_roles: true };
        assert_eq!(World::code(&world.run(Command::ApplySite(Box::new(change)))), None);
    };
    let bob_reads = |world: &World, id: statemachine::JobId| {
        let (bob, job) = (Reader { name: "bob", role: Role::User }, &world.state.jobs.get(&id).unwrap().value);
        !world.state.redacted(Some(bob), (id, job), None, None).is_partial
    };
    let earlier = world.submit(job_of("vision"));
    apply(&mut world, Some(true), 2);
    let [shared, of_subtenant] = ["vision", "robots"].map(|tenant| world.submit(job_of(tenant)));
    apply(&mut world, Some(true), 3);
    assert_eq!([earlier, shared, of_subtenant].map(|id| bob_reads(&world, id)), [false, true, false]);
    apply(&mut world, None, 3);
    apply(&mut world, Some(true), 3);
    assert!(!bob_reads(&world, shared));
}

#[test]
fn a_removed_tenants_owners_and_teammates_lose_their_rights() {
    let mut world = with_teams();
    let shared = SetTenant { name: "robots".into(), members_read: Some(true), ..Default::default() };
    let settings = [owned("vision", &["vera"]), owned("robots", &["olga"]), closed("robots", &["ada", "bob"])];
    for command in settings.into_iter().chain([Command::SetTenant(Box::new(shared))]) {
        assert_eq!(World::code(&world.run(command)), None);
    }
    let id = world.submit(job_of("robots"));
    let readers = |world: &World| {
        let job = &world.state.jobs.get(&id).unwrap().value;
        let reads =
            |name| !world.state.redacted(Some(Reader { name, role: Role::User }), (id, job), None, None).is_partial;
        ["ada", "bob", "olga", "vera"].map(reads)
    };
    assert_eq!(World::code(&world.run(Command::Cancel { job: id })), None);
    assert_eq!(readers(&world), [true; 4]);
    assert_eq!(World::code(&world.run(Command::RemoveTenant { name: "robots".into() })), None);
    assert_eq!(readers(&world), [true, false, false, true]);
}

#[test]
fn unrelated_users_cannot_see_a_jobs_command_or_error_text() {
    let mut world = with_teams();
    assert_eq!(World::code(&world.run(owned("vision", &["olga"]))), None);
    let (node, _) = world.register(new_node("n1", 1, 1));
    let mut job = job_of("robots");
    job.spec.labels = ["topic", "partition", "tasks"].map(|name| (name.into(), "hush".into())).into();
    job.body = Body {
        argv: vec!["hush.py".into()],
        env: [("HUSH".into(), "1".into())].into(),
        cwd: "/hush".into(),
        ..Default::default()
    };
    let id = world.submit(job);
    let token = world.place(id, &[node]).unwrap();
    let failed = PartReport::LaunchFailed { fault: LaunchFault::Job, why: "no /hush/hush.py".into(), in_vain: true };
    world.report(node, token, failed).unwrap();
    world.report(node, token, PartReport::Released).unwrap();

    let state = &world.state;
    let record = &state.jobs.get(&id).expect("in memory").value;
    let visible_texts = |reader: Option<Reader<'_>>| {
        let seen = state.redacted(reader, (id, record), state.body(id), Some(world.task(id)));
        let key = Keyspace::new(state).seen_by(reader).get(&format!("/jobs/{id}")).expect("its key");
        let key = keyspace::text(key.value);
        assert!(key.contains("\"user\":\"ada\"") && key.contains("\"tenant\":\"robots\""), "{key}");
        [key, format!("{seen:?}")]
    };
    for (name, role, sees) in [
        ("ada", Role::Viewer, true),
        ("olga", Role::User, true),
        ("olga", Role::Viewer, false),
        ("oscar", Role::Operator, true),
        ("eve", Role::User, false),
        // By a token that allows less than its person may.
        ("oscar", Role::Viewer, false),
        // An operator until a moment ago.
        ("eve", Role::Operator, false),
    ] {
        for text in visible_texts(Some(Reader { name, role })) {
            assert_eq!(text.to_lowercase().contains("hush"), sees, "{name} as {}: {text}", role.name());
        }
    }
    assert!(visible_texts(None).iter().all(|text| text.contains("hush.py")), "an open cluster has no readers");
}

#[test]
fn roles_and_tenant_membership_do_not_apply_in_an_open_cluster() {
    let mut world = World::new();
    let id = world.submit(one_gpu());
    assert_eq!(World::code(&world.run(owned("default", &["olga"]))), None);
    assert_eq!(World::code(&world.run(closed("default", &["olga"]))), None);
    assert_eq!(World::code(&world.run(submit("default"))), None);
    for actor in ["root", "olga"] {
        assert_eq!(World::code(&world.run_as(actor, None, Command::Cancel { job: id })), Some(Code::NotOwner));
    }
}

#[test]
fn only_an_admin_manages_api_tokens_beyond_a_users_own_name_and_role() {
    let mut world = secure();
    assert_eq!(World::code(&world.run_as("ada", None, token("a", "ada", Role::User))), None);
    assert_eq!(World::code(&world.run_as("ada", None, token("ab", "ada", Role::Operator))), Some(Code::RoleNeeded));
    assert_eq!(World::code(&world.run_as("ada", None, token("ab", "bob", Role::User))), Some(Code::RoleNeeded));
    assert_eq!(World::code(&world.run_as("carol", None, token("ab", "bob", Role::Viewer))), None);
    assert_eq!(World::code(&world.run_as("ada", None, token("a", "ada", Role::User))), Some(Code::Conflict));
    let found = world.state.token_of(&[2; 32]).map(|(name, token)| (name.to_owned(), token.user.clone()));
    assert_eq!(found, Some(("ab".to_owned(), "bob".to_owned())));

    let revoke = || Command::RevokeToken { name: "ab".into() };
    assert_eq!(World::code(&world.run_as("ada", None, revoke())), Some(Code::RoleNeeded));
    assert_eq!(World::code(&world.run_as("bob", None, revoke())), None);
    assert_eq!(World::code(&world.run_as("bob", None, revoke())), Some(Code::NotFound));
    assert_eq!(world.state.token_of(&[2; 32]), None);
}

#[test]
fn a_token_keeps_its_newest_browser_sessions_until_a_restore() {
    let mut world = secure();
    let sign_in = |number: u8| Command::SignIn { token: [1; 32], session: [number; 32] };
    let sessions = |world: &World| -> Vec<u8> {
        world.state.token_of(&[1; 32]).unwrap().1.sessions.iter().map(|session| session[0]).collect()
    };
    assert_eq!(World::code(&world.run(sign_in(0))), Some(Code::NotFound));
    world.run_as("ada", None, token("a", "ada", Role::Viewer));
    for number in (1..=40).chain([40]) {
        world.run(sign_in(number));
    }
    world.run(Command::SignOut { token: [1; 32], session: [9; 32] });
    assert_eq!(sessions(&world), (10..=40).collect::<Vec<_>>());
    world.run(Command::Restore { generation: 1, within_ms: 0 });
    assert!(sessions(&world).is_empty());
}

#[test]
fn an_expired_token_is_pruned_only_after_a_retention_period() {
    let mut world = secure();
    world.run_as("ada", None, token("a", "ada", Role::User));
    world.wait(2 * HOUR_MS);
    world.run_as("ada", None, token("ab", "ada", Role::User));
    assert!(world.state.token_of(&[1; 32]).is_some_and(|(_, token)| token.ends_ms < world.state.meta.clock_ms));
    world.wait(40 * 24 * HOUR_MS);
    world.run_as("ada", None, token("abc", "ada", Role::User));
    assert_eq!(world.state.token_of(&[1; 32]), None);
}

/// It stands among the tokens, by its key.
#[test]
fn a_revoked_login_node_cannot_reuse_its_invitation() {
    let mut world = secure();
    let (secret, key) = ([9; 32], [6; 32]);
    world.run_as("carol", None, set(rbac::DEFAULT_ROLE_KEY, Role::None));
    let admitted = token("login1", rbac::ACCOUNTS, Role::User);
    assert_eq!(World::code(&world.run_as("ada", None, admitted.clone())), Some(Code::RoleNeeded));
    let invite = Command::Invite(Invite { secret, replica: false, lasts_ms: HOUR_MS });
    let accept = || Command::Accept(Accept { secret, replica: false, machine: key });
    for (actor, command) in [("carol", invite), ("machine", accept()), ("machine", accept()), ("root", admitted)] {
        assert_eq!(World::code(&world.run_as(actor, None, command.clone())), None, "{command:?}");
    }
    assert_eq!(world.state.token_of(&key).map(|(name, _)| name), Some("login1"));
    assert_eq!(World::code(&world.run_as("carol", None, Command::RevokeToken { name: "login1".into() })), None);
    assert_eq!(World::code(&world.run_as("machine", None, accept())), Some(Code::InvitationRefused));
}

/// The copy of a secure cluster whose CA's key is lost.
#[test]
fn converting_to_an_open_cluster_drops_roles_tokens_and_node_keys() {
    let mut world = secure();
    assert!(world.state.is_secure());
    let (node, _) = world.register(RegisterNode { key: MachineKey([1; 32]), ..new_node("n1", 1, 1) });
    assert_eq!(World::code(&world.run_as("alice", None, token("grafana", "alice", Role::Viewer))), None);
    let job = world.submit(one_gpu());
    assert_eq!(World::code(&world.run_as("oscar", None, Command::Hold { job })), None, "an operator may");
    world.state.open();
    assert!(!world.state.is_secure() && world.state.token_of(&[7; 32]).is_none());
    assert_eq!(World::code(&world.run_as("oscar", None, Command::Cancel { job })), Some(Code::NotOwner));
    assert_eq!(world.register(new_node("n1", 1, 1)).0, node, "without a key, since an open cluster proves none");
    world.state.check().expect("all invariants hold");
}
