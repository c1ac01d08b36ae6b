//! A job's own partitions, and partitions that only some tenants may use or that some own.

use statemachine::command::{ApplySite, Code, SetTenant};
use statemachine::record::Partition;
use statemachine::spec::Shape;
use statemachine::{Command, JobId, Outcome, Reply};

use crate::site::*;

/// The nodes `owned` and `open`, and the tenant `vision` with its child `faces`.
fn site() -> Site {
    let mut site = Site::default();
    site.join_with("owned", hgx("h100"), &[("owner", "vision")]);
    site.join("open", hgx("h100"));
    site.tenant(SetTenant { name: "vision".into(), ..SetTenant::default() });
    site.tenant(SetTenant { name: "faces".into(), parent: Some("vision".into()), ..SetTenant::default() });
    site
}

fn refusal(site: &mut Site, command: Command) -> Option<Code> {
    match site.command(command) {
        Outcome::Rejected(rejection) => Some(rejection.code),
        _ => None,
    }
}

fn set_partition(site: &mut Site, name: &str, constraint: &str, tenants: &[&str]) -> Option<Code> {
    let tenants = tenants.iter().map(|name| (*name).to_owned()).collect();
    let partition = Some(Partition { constraint: constraint.parse().unwrap(), tenants, ..Partition::default() });
    refusal(site, Command::SetPartition { name: name.into(), partition })
}

fn can_start(site: &Site, job: JobId) -> bool {
    site.placed(&site.plan(), job).is_some()
}

#[test]
fn a_node_in_a_restricted_partition_takes_other_tenants_only_via_an_open_one() {
    const VISION: &[&str] = &["vision"];
    const ALL: &[&str] = &[];
    for (partitions, is_open) in [
        (vec![("owner=vision", VISION)], false),
        (vec![("owner=vision", VISION), ("", ALL)], false),
        (vec![("owner=vision", VISION), ("owner", ALL)], true),
        (vec![("owner=speech", VISION)], true),
        (vec![("", VISION)], false),
        (vec![("", VISION), ("", ALL)], true),
        (vec![("", VISION), ("owner=vision", ALL)], true),
    ] {
        let mut site = site();
        for (nth, (constraint, tenants)) in partitions.iter().enumerate() {
            assert_eq!(set_partition(&mut site, &format!("p{nth}"), constraint, tenants), None);
        }
        let job = site.submit_on("owned", gpus(1), 0);
        assert_eq!(can_start(&site, job), is_open, "{partitions:?}");
    }
}

#[test]
fn jobs_with_equal_requests_get_only_nodes_open_to_their_tenants() {
    let mut site = site();
    set_partition(&mut site, "vision", "owner=vision", &["vision"]);
    let array = site.submit_array("default", gpus(8), 2, 0);
    let gang = site.submit(on_nodes(2).gpus(1), 0, &[]);
    assert_eq!(site.start().len(), 1);
    assert_eq!([array, gang].map(|job| site.reason(job).code()), ["GPUS_BUSY", "CONSTRAINT"]);
    let child = site.submit_for("faces", gpus(8), 0, &[]);
    assert!(can_start(&site, child));
}

#[test]
fn partition_access_of_a_pending_job_follows_partition_and_tenant_changes() {
    let mut site = site();
    let job = site.submit_for("faces", on_nodes(2).gpus(1), 0, &[]);
    set_partition(&mut site, "vision", "owner=vision", &["vision"]);
    assert!(can_start(&site, job));
    let moved = SetTenant { name: "faces".into(), parent: Some(String::new()), ..SetTenant::default() };
    assert_eq!(refusal(&mut site, Command::SetTenant(moved.into())), None);
    assert!(!can_start(&site, job));
    assert_eq!(refusal(&mut site, Command::SetPartition { name: "vision".into(), partition: None }), None);
    assert!(can_start(&site, job));
}

#[test]
fn a_placement_planned_before_a_partition_was_restricted_is_rejected() {
    let mut site = site();
    site.submit_on("owned", gpus(1), 0);
    let plan = site.plan().commands().into_iter().next().unwrap();
    let mut file = site.state.site();
    let (constraint, tenants) = ("owner=vision".parse().unwrap(), vec!["vision".into()]);
    file.partitions.insert("vision".into(), Partition { constraint, tenants, ..Partition::default() });
    let change = ApplySite { site: file, prune: false, may_change_roles: false };
    assert_eq!(refusal(&mut site, Command::ApplySite(change.into())), None);
    let Outcome::Done(Reply::Plan(grants)) = site.command(Command::Plan(plan)) else { panic!("no plan") };
    assert_eq!(grants[0].as_ref().unwrap_err().code, Code::NoFit);
}

#[test]
fn a_job_that_names_only_closed_partitions_is_refused() {
    let mut site = site();
    set_partition(&mut site, "vision", "owner=vision", &["vision"]);
    set_partition(&mut site, "main", "", &[]);
    for (names, code) in [("vision", Some(Code::TenantDenied)), ("vision,main", None)] {
        let mut job = job_request("default", gpus(1), 0, &[], 0);
        job.spec.set_partitions(names.split(',').map(str::to_owned).collect());
        assert_eq!(refusal(&mut site, Command::SubmitJob(job.into())), code);
    }
}

#[test]
fn a_partition_lists_only_tenants_that_exist() {
    let mut site = site();
    assert_eq!(set_partition(&mut site, "vision", "", &["visoin"]), Some(Code::TenantUnknown));
    set_partition(&mut site, "vision", "", &["faces"]);
    assert_eq!(refusal(&mut site, Command::RemoveTenant { name: "faces".into() }), Some(Code::Conflict));
    let mut file = site.state.site();
    file.tenants.retain(|tenant| tenant.name != "faces");
    let prune = |site| Command::ApplySite(Box::new(ApplySite { site, prune: true, may_change_roles: false }));
    assert_eq!(refusal(&mut site, prune(file.clone())), Some(Code::TenantUnknown));
    file.partitions.get_mut("vision").unwrap().tenants = vec!["vision".into()];
    assert_eq!(refusal(&mut site, prune(file)), None);
}

fn submit_to(site: &mut Site, names: &[&str], shape: Shape) -> JobId {
    let mut job = job_request("default", shape, 0, &[], 0);
    job.spec.set_partitions(names.iter().map(|name| (*name).to_owned()).collect());
    site.submitted(job)
}

fn partitions_of(site: &Site, job: JobId) -> Vec<String> {
    site.state.jobs.get(&job).unwrap().value.spec.partitions().to_vec()
}

#[test]
fn a_job_runs_only_in_its_partitions_or_else_the_default() {
    let mut site = site();
    set_partition(&mut site, "a", "owner", &[]);
    set_partition(&mut site, "b", "owner!=vision", &[]);
    set_partition(&mut site, "closed", "", &["vision"]);
    for (named, stored, has_both_nodes) in [
        (&[][..], &["a"][..], false),
        (&["b"], &["b"], false),
        (&["b", "closed", "b"], &["b"], false),
        (&["b", "a"], &["b", "a"], true),
    ] {
        let gang = submit_to(&mut site, named, on_nodes(2).gpus(1));
        assert_eq!(partitions_of(&site, gang), stored);
        assert_eq!(can_start(&site, gang), has_both_nodes, "{named:?}");
    }
    let mut job = job_request("default", gpus(1), 0, &[], 0);
    job.spec.set_partitions(vec!["a".into(), "main".into()]);
    assert_eq!(refusal(&mut site, Command::SubmitJob(job.into())), Some(Code::NotFound));
}

#[test]
fn an_array_follows_its_partition_and_keeps_the_nodes_of_a_removed_one() {
    let mut site = site();
    set_partition(&mut site, "a", "nothing", &[]);
    site.submit_array("default", gpus(8), 2, 0);
    assert_eq!(site.start().len(), 0);
    set_partition(&mut site, "a", "owner", &[]);
    assert_eq!(refusal(&mut site, Command::SetPartition { name: "a".into(), partition: None }), None);
    assert_eq!(site.start().len(), 1);
    assert!(site.state.jobs.iter().all(|(_, job)| job.value.spec.partitions() == ["a"]));
}

#[test]
fn a_label_selects_no_partition() {
    let mut site = site();
    set_partition(&mut site, "vision", "owner=vision", &["vision"]);
    let mut job = job_request("default", gpus(1), 0, &[], 0);
    job.spec.labels.insert("partition".into(), "vision".into());
    let job = site.submitted(job);
    assert_eq!(site.state.jobs.get(&job).unwrap().value.spec.listed_partitions(), ["main"]);
    assert!(can_start(&site, job));
}

const HOUR: u64 = 3_600_000;

fn set_owners(site: &mut Site, owners: &[&str]) -> Option<Code> {
    set_partition(site, "all", "", &[]);
    let owners = owners.iter().map(|name| (*name).to_owned()).collect();
    let partition = Some(Partition { constraint: "owner=vision".parse().unwrap(), owners, ..Partition::default() });
    refusal(site, Command::SetPartition { name: "bought".into(), partition })
}

#[test]
fn an_owner_is_a_named_tenant_and_cannot_be_removed() {
    let mut site = site();
    assert_eq!(set_owners(&mut site, &["*"]), Some(Code::TenantUnknown));
    assert_eq!(set_owners(&mut site, &["faces"]), None);
    assert_eq!(refusal(&mut site, Command::RemoveTenant { name: "faces".into() }), Some(Code::Conflict));
}

#[test]
fn the_tasks_of_an_owners_array_preempt_guests_only_on_its_nodes() {
    let mut site = site();
    for _ in 0..4 {
        site.submit(gpus(4), 0, &[]);
    }
    site.start();
    site.submit_array("faces", gpus(4), 4, 0);
    assert_eq!(site.plan().preempts, []);
    set_owners(&mut site, &["vision"]);
    let preempts = site.plan().preempts;
    assert_eq!(preempts.iter().map(|it| site.name(it.parts[0].node)).collect::<Vec<_>>(), ["owned", "owned"]);
    for preempt in preempts {
        assert_eq!(refusal(&mut site, Command::Preempt(preempt)), None);
    }
}

#[test]
fn apply_refuses_a_guests_preemption_on_an_owned_node() {
    let mut site = site();
    site.urgent_and_low();
    site.out(*site.state.index.node_by_name.get("open").unwrap());
    site.submit_of("low", "vision", gpus(8));
    site.start();
    site.submit_of("high", "default", gpus(8));
    let preempt = site.plan().preempts.remove(0);
    set_owners(&mut site, &["vision"]);
    assert_eq!(site.plan().preempts, []);
    assert_eq!(refusal(&mut site, Command::Preempt(preempt)), Some(Code::VictimProtected));
}

#[test]
fn apply_lets_an_owner_stop_a_guest_only_to_start_on_its_own_node() {
    let mut site = site();
    set_owners(&mut site, &["vision"]);
    site.submit(on_nodes(2).gpus(8), 0, &[]);
    site.start();
    site.submit_for("vision", gpus(8), 0, &[]);
    let preempt = site.plan().preempts.remove(0);
    let mut elsewhere = preempt.clone();
    elsewhere.parts[0].node = *site.state.index.node_by_name.get("open").unwrap();
    elsewhere.parts[0].epoch = site.state.nodes.get(&elsewhere.parts[0].node).unwrap().value.epoch;
    assert_eq!(refusal(&mut site, Command::Preempt(elsewhere)), Some(Code::VictimProtected));
    assert_eq!(refusal(&mut site, Command::Preempt(preempt)), None);
}

#[test]
fn an_owners_gpus_do_not_idle_for_a_guest_while_the_owner_waits() {
    let mut site = site();
    site.out(*site.state.index.node_by_name.get("open").unwrap());
    set_owners(&mut site, &["vision"]);
    site.submit_limited("vision", gpus(4), 0, &[], HOUR);
    site.start();
    let guest = site.submit_limited("default", gpus(8), 0, &[], HOUR);
    assert_eq!(site.plan().planned_starts[0].task.job, guest);
    let owner = site.submit_limited("vision", gpus(4), 0, &[], 5 * HOUR);
    assert!(can_start(&site, owner));
}
