//! Exporting and applying the whole configuration.

use statemachine::command::*;
use statemachine::record::*;

use crate::world::*;

/// The fields of `State`, `Meta` and `Settings`. Tenants and the policy have tables of their own.
const EXPORTED: &str = "meta settings planning tenants priorities rules people licenses partitions job_defaults";
const NOT_EXPORTED: [(&str, &str); 7] = [
    ("reservations", "they expire"),
    ("access invitations", "they are credentials"),
    ("federation partners", "they are the cluster's identity, and the keys that it shares with others"),
    ("services kept_service_names", "users deploy them"),
    ("nodes", "agents register them"),
    (
        "jobs bodies tasks leases allocs classes queues claims runs sessions locks user_keys requests ended
         buckets names last_use removed_machines audit spent waits totals gpu_time node_capacity guests
         uploads checkpoints removals
         gpu_tokens index events event_bytes archived cluster generation applied membership clock_ms
         wall_ms rev compacted_rev next_job next_node next_class next_user next_gpu_type next_session
         next_tenant next_reservation policy token level members request_horizon_wall_ms retiring
         restored_ms wall_ahead_ms leaps paused_ms resumes traced_rev reconciliation
         partners_without_history next_upload capacity lease_extensions restore_token restore_hold node_audit",
        "the cluster maintains them",
    ),
    (
        "live_jobs array_open body_bytes bodies_bytes labels label_bytes name_bytes leases_per_node
         parts_per_lease ranks_per_lease classes sessions locks lock_name_bytes lock_waiters requests
         request_keep_ms request_keep_least_ms request_future_ms linger_ms history_keep_ms lease_ttl_min_ms
         lease_ttl_max_ms start_timeout_ms excused_in_row excused_in_sum node_launch_fails event_ring
         usage_half_life_ms chore_steps timers_per_entry",
        "no command sets these limits",
    ),
];

#[test]
fn every_stored_field_is_exported_or_exempt() {
    let state = World::new().state;
    let lists = NOT_EXPORTED.iter().map(|(names, _)| *names).chain([EXPORTED]);
    let listed: Vec<&str> = lists.flat_map(str::split_whitespace).collect();
    let text = format!("{state:#?}\n{:#?}\n{:#?}", state.meta, state.meta.settings);
    let names = text.lines().filter_map(|line| Some(line.strip_prefix("    ")?.split_once(": ")?.0));
    let fields: Vec<&str> = names.filter(|name| !name.starts_with(' ')).collect();
    for field in &fields {
        assert!(listed.contains(field), "add {field} to State::site, or to NOT_EXPORTED");
    }
    assert_eq!(listed.iter().find(|name| !fields.contains(name)), None);
}

fn tenant(name: &str, parent: &str) -> SetTenant {
    SetTenant { name: name.into(), parent: (!parent.is_empty()).then(|| parent.into()), ..SetTenant::default() }
}

/// `a` precedes its parent, and it and its priority class refer to each other.
fn lab() -> Site {
    Site {
        policy: Some(SetPolicy { stall_timeout_ms: Some(60_000), ..SetPolicy::default() }),
        tenants: vec![SetTenant { default_class: Some("rush".into()), ..tenant("a", "b") }, tenant("b", "")],
        priorities: vec![SetPriority { name: "rush".into(), tenants: vec!["a".into()], ..SetPriority::default() }],
        licenses: [("solver".into(), 2)].into(),
        ..Site::default()
    }
}

fn apply(world: &mut World, site: Site, prune: bool) -> Option<Code> {
    World::code(&world.run(Command::ApplySite(Box::new(ApplySite { site, prune, may_change_roles: true }))))
}

fn world_with_lab() -> World {
    let mut world = World::new();
    assert_eq!(apply(&mut world, lab(), false), None);
    world
}

fn audit_lines(world: &World) -> usize {
    world.state.audit.iter().map(|(_, page)| page.lines.lines().count()).sum()
}

#[test]
fn an_unchanged_or_rejected_site_file_changes_nothing() {
    let mut world = world_with_lab();
    world.submit(SubmitJob { tenant: "a".into(), ..one_gpu() });
    let observe = |world: &World| (world.state.site(), world.state.meta.clone(), audit_lines(world));
    let before = observe(&world);
    let changed = Site { policy: Some(SetPolicy::default()), ..lab() };
    for (site, code) in [
        (lab(), None),
        (before.0.clone(), None),
        (Site { licenses: [("No Slug".into(), 1)].into(), ..changed.clone() }, Some(Code::InvalidSpec)),
        (Site { roles: [("ada".into(), Role::Admin)].into(), ..changed.clone() }, Some(Code::Conflict)),
        (Site { tenants: vec![tenant("a", "b"), tenant("b", "a")], ..changed.clone() }, Some(Code::Conflict)),
        (Site { tenants: vec![tenant("a", "b")], ..changed.clone() }, Some(Code::Conflict)),
        (Site { priorities: Vec::new(), ..changed }, Some(Code::PriorityUnknown)),
        (Site::default(), Some(Code::NotEmpty)),
    ] {
        assert_eq!(apply(&mut world, site, true), code);
        assert_eq!(observe(&world), before);
    }
}

#[test]
fn a_site_file_removes_omitted_objects_only_when_pruning() {
    let mut world = world_with_lab();
    let (before, audited) = (world.state.site(), audit_lines(&world));
    let swapped = vec![tenant("b", "a"), tenant("a", "")];
    assert_eq!(apply(&mut world, Site { tenants: swapped, ..Site::default() }, false), None);
    let tenants = vec![tenant("a", ""), tenant("b", "a"), tenant("default", "")];
    assert_eq!(world.state.site(), Site { tenants, ..before });
    assert_eq!(audit_lines(&world), audited + 2);
    assert_eq!(apply(&mut world, Site::default(), true), None);
    let mut empty = World::new();
    empty.wait(0);
    assert_eq!(world.state.site(), empty.state.site());
}

#[test]
fn a_user_has_one_default_tenant() {
    let mut world = world_with_lab();
    let for_ann = |name: &str| SetTenant { default_for: Some(vec!["ann".into()]), ..tenant(name, "") };
    let default_of_ann = |world: &World| world.state.default_tenant_of("ann").map(str::to_owned);
    for name in ["a", "b", "a"] {
        assert_eq!(World::code(&world.run(Command::SetTenant(for_ann(name).into()))), None);
        assert_eq!(default_of_ann(&world).as_deref(), Some(name));
    }
    let twice = Site { tenants: vec![for_ann("a"), for_ann("b")], ..Site::default() };
    assert_eq!(apply(&mut world, twice, false), Some(Code::Conflict));
    assert_eq!(apply(&mut world, Site { tenants: vec![for_ann("b")], ..Site::default() }, false), None);
    assert_eq!(default_of_ann(&world).as_deref(), Some("b"));
}

#[test]
fn a_priority_class_stays_restricted_after_its_tenants_are_removed() {
    let mut world = world_with_lab();
    assert_eq!(World::code(&world.run(Command::RemoveTenant { name: "a".into() })), None);
    let site = Site { licenses: Default::default(), ..world.state.site() };
    assert_eq!(apply(&mut world, site, true), None);
    let job = SubmitJob { priority_class: "rush".into(), ..one_gpu() };
    assert_eq!(World::code(&world.run(Command::SubmitJob(Box::new(job)))), Some(Code::PriorityDenied));
}

#[test]
fn pruning_roles_neither_locks_out_admins_nor_readmits_blocked_users() {
    let mut world = World::new();
    for (name, role) in [("ada", Role::Admin), ("", Role::Viewer), ("bob", Role::Operator), ("dave", Role::None)] {
        assert_eq!(World::code(&world.run(Command::SetPerson { name: name.into(), role })), None);
    }
    assert_eq!(apply(&mut world, Site::default(), true), Some(Code::Conflict));
    let site = Site { roles: [("ada".into(), Role::Admin)].into(), ..Site::default() };
    for (actor, may_change_roles) in [("bob", true), ("ada", false)] {
        let change = Command::ApplySite(Box::new(ApplySite { site: site.clone(), prune: true, may_change_roles }));
        assert_eq!(World::code(&world.run_as(actor, None, change)), Some(Code::RoleNeeded));
    }
    assert_eq!(apply(&mut world, site, true), None);
    assert_eq!(["bob", "dave"].map(|name| world.state.role_of(name)), [Role::Viewer, Role::None]);
}
