//! Deployments, instances and tokens of services. The scaling rules are tested with the leader's controller.

use statemachine::auth::redaction::Reader;
use statemachine::command::*;
use statemachine::record::*;
use statemachine::services::ServicePhase;
use statemachine::*;

use crate::world::services::{deployment, serving_node};
use crate::world::*;

fn deployed() -> World {
    let mut world = World::new();
    world.register(serving_node("n1", 1, 2));
    assert_eq!(world.deploy(deployment(0, 2)), None);
    world
}

/// Ada's service runs in her tenant `lab`, and bob's tenant `eval` may call it.
fn secure() -> World {
    let mut world = deployed();
    admin(&mut world, Command::SetPerson { name: "op".into(), role: Role::Operator });
    admin(&mut world, tenant("default", false, "*"));
    admin(&mut world, tenant("lab", true, "ada"));
    admin(&mut world, tenant("eval", true, "bob"));
    let mut deploy = deployment(0, 2);
    (deploy.template.tenant, deploy.settings.allowed_tenant) = ("lab".into(), "eval".into());
    assert_eq!(world.deploy(deploy), None);
    world
}

fn tenant(name: &str, create: bool, member: &str) -> Command {
    let members = Some(vec![member.into()]);
    Command::SetTenant(SetTenant { name: name.into(), create, members, ..SetTenant::default() }.into())
}

fn code(world: &mut World, actor: &str, command: Command) -> Option<Code> {
    World::code(&world.run_as(actor, None, command))
}

fn admin(world: &mut World, command: Command) {
    assert_eq!(code(world, "root", command), None);
}

fn scale(world: &mut World, action: ScaleAction) -> Command {
    let command = Command::ScaleService { name: "llm".into(), sequence: world.llm().sequence, actions: vec![action] };
    assert_eq!(code(world, "ares", command.clone()), None);
    command
}

fn start(world: &mut World) -> JobId {
    scale(world, ScaleAction::Start);
    let job = world.llm().last_instance.unwrap();
    world.place(job, &[NodeId(1)]).unwrap();
    world.report_instance(job, PartReport::Started { port: 1 });
    job
}

fn phase(world: &World) -> ServicePhase {
    world.state.service_status(world.llm()).phase
}

fn remove() -> Command {
    Command::RemoveService { name: "llm".into() }
}

fn token(nth: u8) -> Command {
    Command::CreateServiceToken { service: "llm".into(), name: nth.to_string(), secret: [nth; 32], lasts_ms: 1_000 }
}

#[test]
fn a_repeated_scaling_decision_starts_no_second_instance() {
    let mut world = deployed();
    let decision = scale(&mut world, ScaleAction::Start);
    assert_eq!(code(&mut world, "ares", decision), Some(Code::Conflict));
    assert_eq!(world.state.jobs.len(), 1);
    let job = world.state.job_view(JobId(1)).unwrap();
    assert_eq!((job.name.as_str(), job.user.as_str()), ("llm", "ada"));
    world.state.services = Default::default();
    assert_eq!(world.state.check().unwrap_err().invariant, "instances_listed");
}

#[test]
fn only_ready_instances_that_do_not_drain_are_routed() {
    let mut world = deployed();
    assert_eq!(phase(&world), ServicePhase::Idle);
    let job = start(&mut world);
    assert_eq!((phase(&world), world.routed()), (ServicePhase::Starting, vec![]));
    world.probe_instance(job, Readiness::Ready);
    scale(&mut world, ScaleAction::Drain(job, Some(DrainCause::Unneeded)));
    assert_eq!(world.routed(), []);
    scale(&mut world, ScaleAction::Drain(job, None));
    assert_eq!((phase(&world), world.routed()), (ServicePhase::Ready, vec![job]));
    world.run(Command::Cancel { job });
    assert_eq!(world.routed(), []);
    world.exit_instance(job, 143);
    assert_eq!((world.llm().instances.len(), &world.llm().failure), (0, &None));
}

#[test]
fn a_startup_crash_fails_the_service_unless_another_instance_is_starting() {
    let mut world = deployed();
    for backoff_ms in [2_000, 4_000, 8_000] {
        let (first, second) = (start(&mut world), start(&mut world));
        world.exit_instance(first, 1);
        assert_eq!(phase(&world), ServicePhase::Starting);
        world.exit_instance(second, 0);
        scale(&mut world, ScaleAction::Start);
        assert_eq!(phase(&world), ServicePhase::Failed);
        assert_eq!(world.llm().backoff().unwrap().retry_ms, Some(world.clock_ms + backoff_ms));
        assert!(world.state.refuses_requests(world.llm()));
        scale(&mut world, ScaleAction::EndBackoff);
        assert_eq!(phase(&world), ServicePhase::Failed, "nothing has worked since");
        assert!(!world.state.refuses_requests(world.llm()), "a request starts the next instance");
    }
    let job = start(&mut world);
    world.probe_instance(job, Readiness::Ready);
    world.exit_instance(job, 1);
    assert_eq!(phase(&world), ServicePhase::Pending, "requests wait for a server that has worked");
    world.deploy(deployment(0, 2));
    assert_eq!(world.llm().failure, None);
}

fn roll_back() -> Command {
    Command::RollbackService { name: "llm".into() }
}

/// Deploys a generation that runs this program.
fn deploy_program(world: &mut World, program: &str) {
    let mut deploy = deployment(0, 2);
    deploy.template.body.argv = vec![program.into()];
    assert_eq!(world.deploy(deploy), None);
}

fn program(world: &World, job: JobId) -> &str {
    &world.state.body(job).unwrap().argv[0]
}

#[test]
fn the_last_ready_generation_is_the_fallback_until_it_fails_too() {
    let mut world = deployed();
    deploy_program(&mut world, "good");
    let job = start(&mut world);
    world.probe_instance(job, Readiness::Ready);
    world.exit_instance(job, 0);
    for _ in 0..2 {
        deploy_program(&mut world, "broken");
        let job = start(&mut world);
        world.exit_instance(job, 1);
    }
    assert!(world.state.failed_deployment(world.llm()).is_some());
    assert_eq!((phase(&world), world.state.refuses_requests(world.llm())), (ServicePhase::Failed, false));

    scale(&mut world, ScaleAction::StartFallback);
    let job = world.llm().last_instance.unwrap();
    assert_eq!((program(&world, job), world.llm().instances[&job].generation), ("good", 2));
    scale(&mut world, ScaleAction::Fail(job));
    assert!(world.state.refuses_requests(world.llm()));
    scale(&mut world, ScaleAction::StartFallback);
    assert_eq!(world.llm().last_instance, Some(job), "it has a backoff of its own");
    scale(&mut world, ScaleAction::EndFallbackBackoff);
    assert!(!world.state.refuses_requests(world.llm()));
}

#[test]
fn a_service_rollback_deploys_the_previous_working_generation() {
    let mut world = secure();
    assert_eq!(code(&mut world, "ada", roll_back()), Some(Code::Conflict));
    let old = start(&mut world);
    world.probe_instance(old, Readiness::Ready);
    let first = world.llm().template.clone();
    deploy_program(&mut world, "broken");
    assert_eq!(code(&mut world, "root", roll_back()), Some(Code::NotOwner));
    assert_eq!(code(&mut world, "ada", roll_back()), None);
    assert_eq!((&world.llm().template, phase(&world), world.routed()), (&first, ServicePhase::Ready, vec![old]));
    assert_eq!(world.llm().settings.allowed_tenant, "", "access that was withdrawn stays so");
    assert_eq!(code(&mut world, "ada", roll_back()), Some(Code::Conflict), "nothing else has worked");

    deploy_program(&mut world, "second");
    let new = start(&mut world);
    world.probe_instance(new, Readiness::Ready);
    let second = world.llm().template.clone();
    for template in [first, second] {
        assert_eq!(code(&mut world, "ada", roll_back()), None);
        assert_eq!(world.llm().template, template);
        assert!(world.llm().fallback().is_none(), "the rejected generation never stands in");
    }
}

#[test]
fn below_level_5_no_earlier_generation_is_stored() {
    let mut world = World { level: 4, ..World::new() };
    world.register(serving_node("n1", 1, 2));
    deploy_program(&mut world, "first");
    let job = start(&mut world);
    world.probe_instance(job, Readiness::Ready);
    assert!(!world.llm().has_worked);
    deploy_program(&mut world, "second");
    assert_eq!(world.llm().previous, None);
    let job = start(&mut world);
    world.probe_instance(job, Readiness::Ready);
    world.level = 5;
    deploy_program(&mut world, "third");
    assert_eq!(world.llm().fallback().map(|it| it.generation), Some(2));
}

#[test]
fn an_upgrade_to_level_5_keeps_the_generation_that_has_worked() {
    type History = fn(&mut World, JobId);
    let serve: History = |world, job| world.probe_instance(job, Readiness::Ready);
    let scale_to_zero: History = |world, job| {
        world.probe_instance(job, Readiness::Ready);
        scale(world, ScaleAction::Stop(job));
        world.exit_instance(job, 143);
    };
    let replace_without_a_start: History = |world, job| {
        world.probe_instance(job, Readiness::Ready);
        world.exit_instance(job, 0);
        world.wait(1_000);
        deploy_program(world, "untried");
    };
    let (fail, load): (History, History) = (|world, job| world.exit_instance(job, 1), |_, _| {});
    let cases = [(serve, true), (scale_to_zero, true), (replace_without_a_start, false), (fail, false), (load, false)];
    for (nth, (history, has_worked)) in cases.into_iter().enumerate() {
        let mut world = World { level: 4, ..World::new() };
        world.register(serving_node("n1", 1, 2));
        deploy_program(&mut world, "first");
        let job = start(&mut world);
        history(&mut world, job);
        world.level = 5;
        scale(&mut world, ScaleAction::EndBackoff);
        assert_eq!(world.llm().has_worked, has_worked, "case {nth}");
    }
}

#[test]
fn an_instances_time_limit_changes_only_while_queued_and_within_the_template() {
    let mut world = deployed();
    let mut deploy = deployment(0, 2);
    deploy.template.spec.limit_ms = 600_000;
    world.deploy(deploy);
    scale(&mut world, ScaleAction::Start);
    let job = JobId(1);
    let limit_after = |world: &mut World, limit_ms| {
        scale(world, ScaleAction::SetLimit(job, limit_ms));
        world.state.jobs.get(&job).unwrap().value.spec.limit_ms
    };
    let limits = [Some(0), Some(600_001), Some(9_000), None, Some(70_000)].map(|ms| limit_after(&mut world, ms));
    assert_eq!(limits, [600_000, 600_000, 9_000, 600_000, 70_000]);
    world.place(job, &[NodeId(1)]).unwrap();
    assert_eq!(limit_after(&mut world, None), 70_000, "other jobs are planned around its end");
}

#[test]
fn a_service_is_scaling_up_only_while_adding_to_ready_instances() {
    let mut world = deployed();
    let first = start(&mut world);
    world.probe_instance(first, Readiness::Ready);
    assert!(!world.state.is_scaling_up(world.llm()));
    let second = start(&mut world);
    assert!(world.state.is_scaling_up(world.llm()));
    world.exit_instance(second, 1);
    deploy_program(&mut world, "successor");
    start(&mut world);
    assert!(!world.state.is_scaling_up(world.llm()));
}

#[test]
fn a_site_file_cannot_prune_a_priority_class_that_a_service_uses() {
    let mut world = deployed();
    let site = world.state.site();
    let class = SetPriority { name: "serve".into(), create: true, ..SetPriority::default() };
    admin(&mut world, Command::SetPriority(class));
    let mut deploy = deployment(0, 1);
    deploy.template.priority_class = "serve".into();
    assert_eq!(world.deploy(deploy), None);
    let prune = Command::ApplySite(Box::new(ApplySite { site, prune: true, may_change_roles: true }));
    assert_eq!(code(&mut world, "root", prune.clone()), Some(Code::Conflict));
    world.run(remove());
    admin(&mut world, prune);
}

#[test]
fn invalid_or_excess_service_deployments_are_rejected() {
    type Edit = fn(&mut DeployService);
    let cases: [(Edit, Code); 11] = [
        (|it| it.name = "7b".into(), Code::InvalidSpec),
        (|it| it.name = "a/b".into(), Code::InvalidSpec),
        (|it| it.settings.min_instances = 2, Code::InvalidSpec),
        (|it| it.settings.max_instances = 65, Code::InvalidSpec),
        (|it| it.settings.concurrency = 0, Code::InvalidSpec),
        (|it| it.settings.allowed_tenant = "none".into(), Code::TenantUnknown),
        (|it| it.template.hold = true, Code::InvalidSpec),
        (|it| it.template.body.ready.clear(), Code::InvalidSpec),
        (|it| it.template.body.upload = Some(Box::default()), Code::NotFound),
        (|it| it.template.spec.shape = gpus(999), Code::NeverFits),
        (|it| it.template.priority_class = "none".into(), Code::PriorityUnknown),
    ];
    let mut world = deployed();
    for (nth, (edit, code)) in cases.into_iter().enumerate() {
        let mut deploy = deployment(0, 1);
        edit(&mut deploy);
        assert_eq!(world.deploy(deploy), Some(code), "case {nth}");
    }
    let refusal = (0..99).find_map(|nth| world.deploy(DeployService { name: format!("s{nth}"), ..deployment(0, 1) }));
    assert_eq!((refusal, world.state.services.len()), (Some(Code::Limit), 50));
    assert_eq!(world.deploy(deployment(0, 1)), None);
    assert_eq!((world.llm().generation, world.state.meta.next_job), (2, 1));
}

#[test]
fn an_operator_may_remove_another_users_service_but_not_redeploy_it() {
    let mut world = secure();
    let job = start(&mut world);
    for command in [Command::DeployService(deployment(0, 1).into()), token(1)] {
        assert_eq!(code(&mut world, "root", command), Some(Code::NotOwner));
    }
    assert_eq!(code(&mut world, "bob", remove()), Some(Code::NotOwner));
    let mut in_lab = deployment(0, 1);
    in_lab.template.tenant = "lab".into();
    for (body, code) in [(remove(), Code::NotOwner), (Command::DeployService(in_lab.into()), Code::TenantDenied)] {
        let mut cmd = Cmd { request: None, actor: "op".into(), body };
        assert_eq!(world.state.restrict_to(Role::User, &mut cmd).unwrap_err().code, code);
    }
    let audited = world.state.last_audit_number();
    assert_eq!(code(&mut world, "op", remove()), None);
    assert_eq!(world.state.last_audit_number(), audited + 1);
    assert_eq!(code(&mut world, "op", remove()), None, "this frees the name");
    assert_eq!(code(&mut world, "bob", Command::DeployService(deployment(0, 1).into())), None);
    world.exit_instance(job, 1);
    assert_eq!((world.shown(job).as_str(), &world.llm().failure), ("CANCELLED", &None));
}

#[test]
fn service_access_follows_tenants_and_roles() {
    let mut world = secure();
    let callers =
        |world: &World, role| ["ada", "bob", "op"].map(|name| world.state.may_call(world.llm(), Reader { name, role }));
    assert_eq!(callers(&world, Role::Admin), [true, true, false]);
    assert_eq!(callers(&world, Role::Viewer), [false; 3]);
    admin(&mut world, Command::RemoveTenant { name: "eval".into() });
    admin(&mut world, tenant("eval", true, "bob"));
    assert_eq!(callers(&world, Role::User), [true, false, false], "a new tenant inherits nothing by its name");
    assert_eq!(code(&mut world, "root", Command::RemoveTenant { name: "lab".into() }), Some(Code::NotEmpty));

    admin(&mut world, tenant("lab", false, "bob"));
    scale(&mut world, ScaleAction::Start);
    assert_eq!((phase(&world), world.state.jobs.len()), (ServicePhase::Failed, 0));
    assert!(world.state.service_status(world.llm()).reason.contains(Code::TenantDenied.name()));
}

#[test]
fn a_service_token_ends_on_revocation_expiry_or_its_owners_demotion() {
    let mut world = secure();
    let accepts = |world: &World, nth| world.state.accepts_service_token(world.llm(), &[nth; 32], world.clock_ms);
    assert_eq!((0..33).find_map(|nth| code(&mut world, "ada", token(nth))), Some(Code::Limit));
    assert_eq!(code(&mut world, "ada", token(1)), Some(Code::Conflict));
    assert!(world.state.token_of(&[1; 32]).is_none());
    world.deploy(deployment(0, 1));
    admin(&mut world, Command::RevokeServiceToken { service: "llm".into(), name: "0".into() });
    assert_eq!([0, 1, 32].map(|nth| accepts(&world, nth)), [false, true, false]);
    world.wait(1_000);
    assert!(!accepts(&world, 1));
    assert_eq!(code(&mut world, "ada", token(1)), None);
    admin(&mut world, Command::SetPerson { name: "ada".into(), role: Role::Viewer });
    assert!(!accepts(&world, 1));
}

#[test]
fn a_service_scaled_to_zero_keeps_its_newest_and_its_last_working_upload() {
    let mut world = World::new();
    world.register(serving_node("n1", 1, 2));
    for (serial, digest, works) in [(0, "a", true), (1, "b", false), (2, "c", false)] {
        world.run(Command::ReserveUpload { digest: digest.into(), size: 1 });
        world.run(Command::ConfirmUpload { digest: digest.into(), serial });
        let mut deploy = deployment(0, 1);
        deploy.template.body.upload = Some(Upload { digest: digest.into(), ..Upload::default() }.into());
        assert_eq!(world.deploy(deploy), None);
        if works {
            let job = start(&mut world);
            world.probe_instance(job, Readiness::Ready);
            world.exit_instance(job, 0);
        }
    }
    world.wait(30 * 24 * 3_600_000);
    for kept in [vec![0, 2], vec![]] {
        world.wait(30 * 24 * 3_600_000);
        assert_eq!(Vec::from_iter(world.state.uploads.iter().map(|(_, upload)| upload.serial)), kept);
        world.run(remove());
    }
}

#[test]
fn instances_are_exempt_from_stalls_time_slices_and_the_idle_policy() {
    let mut world = deployed();
    let low = SetPriority { name: "low".into(), create: true, preemptible: true, ..SetPriority::default() };
    admin(&mut world, Command::SetPriority(low));
    let set = IdlePolicy { mode: Some(IdleMode::Preempt), ..IdlePolicy::default() };
    let policy = SetPolicy {
        idle: Some(IdlePolicyChange { reset: false, set }.into()),
        turn_gpu_ms: Some(3_600_000),
        default_class: Some("low".into()),
        ..SetPolicy::default()
    };
    admin(&mut world, Command::SetPolicy(policy.into()));
    let (instance, plain) = (start(&mut world), world.submit(one_gpu()));
    world.place(plain, &[NodeId(1)]).unwrap();
    world.report_instance(plain, PartReport::Started { port: 2 });
    let state = &world.state;
    let rules = |id| {
        let (job, (_, lease)) = (&state.jobs.get(&id).unwrap().value, state.instance_lease(id).unwrap());
        [state.stall_limits(id).is_some(), state.takes_turns(job), state.idle_rule(lease).is_some()]
    };
    assert_eq!((rules(plain), rules(instance)), ([true; 3], [false; 3]));
}
