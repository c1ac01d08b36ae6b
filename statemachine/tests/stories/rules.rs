//! A site's rules: what they match, fill in, require and cap, for every way in which a job comes about.

use statemachine::command::*;
use statemachine::record::*;
use statemachine::spec::{HostResources, Shape};
use statemachine::*;

use crate::world::rules::{rule, set_rules};
use crate::world::services::{deployment, serving_node};
use crate::world::*;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;

/// Two nodes of 8 GPUs, 16 cores and 64 GiB; the tenant `vision` below `lab`; classes and partitions without limits.
fn site(rules: &[&str]) -> (World, [NodeId; 2]) {
    let mut world = World::new();
    let nodes = [("n1", 1), ("n2", 2)].map(|(name, seed)| world.register(serving_node(name, seed, 8)).0);
    let tenant = |name: &str, parent: &str| SetTenant {
        name: name.into(),
        parent: Some(parent.into()),
        members: Some(vec!["*".into()]),
        ..SetTenant::default()
    };
    let class = |name: &str, value| SetPriority {
        name: name.into(),
        value,
        preempts: value > 0,
        preemptible: value < 0,
        ..Default::default()
    };
    let site = Site {
        tenants: vec![tenant("default", ""), tenant("lab", ""), tenant("vision", "lab")],
        priorities: vec![class("debug", 10), class("spot", -10)],
        partitions: ["main", "short"]
            .map(|name| (name.into(), Partition { is_default: name == "main", ..Default::default() }))
            .into(),
        rules: Some(rules.iter().map(|line| rule(line)).collect()),
        ..Site::default()
    };
    assert_eq!(run(&mut world, Command::ApplySite(Box::new(ApplySite { site, ..ApplySite::default() }))), None);
    (world, nodes)
}

fn run(world: &mut World, command: Command) -> Option<Code> {
    World::code(&world.run(command))
}

fn try_submit(world: &mut World, job: SubmitJob) -> Option<Code> {
    run(world, Command::SubmitJob(Box::new(job)))
}

fn stored(world: &World, id: JobId) -> &Job {
    &world.state.jobs.get(&id).expect("a job").value
}

fn with(change: impl FnOnce(&mut SubmitJob)) -> SubmitJob {
    let mut job = one_gpu();
    change(&mut job);
    job
}

fn lasting(limit_ms: u64) -> SubmitJob {
    with(|job| job.spec.limit_ms = limit_ms)
}

fn in_partitions(names: &[&str], limit_ms: u64) -> SubmitJob {
    let mut job = lasting(limit_ms);
    job.spec.set_partitions(names.iter().map(|name| (*name).to_owned()).collect());
    job
}

fn sized(gpus_per_rank: u16, cores_per_rank: u16, mem_gib: u64) -> SubmitJob {
    job(Shape { cores_per_rank, mem_mib_per_rank: mem_gib << 10, ..gpus(gpus_per_rank) })
}

fn array_of(tasks: u32) -> SubmitJob {
    with(|job| job.spec.terms.get_or_insert_default().array = Some(Array { ranges: vec![(1, tasks)], throttle: 0 }))
}

fn exclusive() -> SubmitJob {
    job(Shape { host: HostResources::Whole, ..gpus(1) })
}

fn elastic(doublings: u8) -> SubmitJob {
    let mut elastic = job(any_nodes().gpus(2));
    elastic.spec.terms.get_or_insert_default().doublings = doublings;
    elastic
}

fn make_secure(world: &mut World) {
    assert_eq!(
        World::code(&world.run_as("root", None, Command::SetPerson { name: "root".into(), role: Role::Admin })),
        None
    );
}

/// Each criterion, with a job that meets it for certain and one that does not.
fn criteria() -> Vec<(&'static str, SubmitJob, SubmitJob)> {
    let in_tenant = |name: &str| with(|job| job.tenant = name.into());
    let of_types = |names: &[&str]| with(|job| job.gpu_types = names.iter().map(|it| (*it).to_owned()).collect());
    vec![
        ("tenant=lab", in_tenant("vision"), in_tenant("default")),
        ("partition=short", in_partitions(&["short"], 0), one_gpu()),
        ("class=spot", with(|job| job.priority_class = "spot".into()), one_gpu()),
        ("gpu-type=h100", of_types(&["h100-80gb"]), of_types(&["a100"])),
        ("kind=interactive", with(|job| job.body.terminal = true), one_gpu()),
        ("gpus=..4", job(on_nodes(2).gpus(2)), job(on_nodes(2).ranks(3).gpus(1))),
        ("gpus=1..", job(share(ShareSize::Milli(250))), job(gpus(0))),
        ("nodes=1", job(any_nodes().gpus(8)), job(any_nodes().gpus(16))),
        ("cores=..4", sized(1, 4, 0), sized(1, 5, 0)),
        ("mem=8G..", sized(0, 0, 8), sized(0, 0, 7)),
        ("cores-per-gpu=..2", sized(2, 4, 0), sized(2, 6, 0)),
        ("mem-per-gpu=..4G", sized(2, 0, 8), sized(2, 0, 10)),
        ("time-limit=30m..1h", lasting(HOUR), lasting(HOUR + 1)),
        (
            "gpu-time=..2h",
            SubmitJob { spec: JobSpec { shape: gpus(2), ..lasting(HOUR).spec }, ..one_gpu() },
            lasting(3 * HOUR),
        ),
        ("tasks=..10", array_of(10), array_of(11)),
        ("given=label.project", with(|job| job.spec.labels = [("project".into(), "x".into())].into()), one_gpu()),
        ("given=time-limit", lasting(HOUR), one_gpu()),
    ]
}

#[test]
fn each_criterion_tells_a_job_inside_from_one_outside_in_every_table() {
    for (criterion, inside, outside) in criteria() {
        let (mut world, _) = site(&[&format!("a require.{criterion}")]);
        let before = world.state.meta.next_job;
        assert_eq!(try_submit(&mut world, outside.clone()), Some(Code::RuleRefused), "{criterion}");
        assert_eq!(world.state.meta.next_job, before);
        assert_eq!(try_submit(&mut world, inside.clone()), None, "{criterion}");

        let lines = [format!("if when.{criterion}"), format!("else unless.{criterion}")];
        let lines = lines.each_ref().map(String::as_str);
        let (mut early, _) = site(&lines);
        let (mut late, _) = site(&[]);
        for (job, wanted) in [(inside, "if"), (outside, "else")] {
            let ids = [early.submit(job.clone()), late.submit(job)];
            assert_eq!(run(&mut late, set_rules(&lines)), None);
            for (world, id) in [&early, &late].into_iter().zip(ids) {
                let matched: Vec<&str> = world.state.rules_of(stored(world, id)).map(|it| it.name.as_str()).collect();
                assert_eq!(matched, [wanted], "{criterion}");
            }
            assert_eq!(run(&mut late, set_rules(&[])), None);
        }
    }
}

#[test]
fn leaving_a_choice_open_evades_no_rule() {
    let open = [
        ("gpu-type=a100", one_gpu()),
        ("gpu-type=a100", with(|job| job.gpu_types = vec!["a100".into(), "h100".into()])),
        ("gpus=..4", elastic(2)),
        ("gpus=..4", exclusive()),
        ("cores=..8", exclusive()),
    ];
    for (nth, (criterion, job)) in open.into_iter().enumerate() {
        let (mut world, _) = site(&[&format!("a require.{criterion}")]);
        assert_eq!(try_submit(&mut world, job.clone()), Some(Code::RuleRefused), "{nth}: {criterion}");
        let (mut world, _) = site(&[&format!("a unless.{criterion} per-user.pending=0")]);
        assert_eq!(try_submit(&mut world, job), Some(Code::QuotaPending), "{nth}: {criterion}");
    }
    let (mut world, _) =
        site(&["a when.gpus=8.. per-user.pending=0", "b when.time-limit=9h.. when.gpus=0 per-user.pending=0"]);
    for job in [elastic(2), exclusive(), job(gpus(0))] {
        assert_eq!(try_submit(&mut world, job), Some(Code::QuotaPending));
    }
    assert_eq!(try_submit(&mut world, elastic(1)), None);
}

#[test]
fn the_most_specific_default_wins_within_the_lowest_maximum() {
    let (mut world, _) = site(&[
        "all default.time-limit=4h require.time-limit=..9h",
        "lab when.tenant=lab default.time-limit=5h",
        "vision when.tenant=vision default.time-limit=6h",
        "short when.partition=short default.time-limit=20m",
        "both when.tenant=lab when.gpus=2 default.time-limit=99h",
        "spot when.class=spot require.time-limit=..1h",
    ]);
    let table = [
        ("default", "main", 1, "", 4 * HOUR),
        ("lab", "main", 1, "", 5 * HOUR),
        ("vision", "main", 1, "", 6 * HOUR),
        ("vision", "short", 1, "", 20 * MINUTE),
        ("vision", "short", 2, "", 9 * HOUR),
        ("default", "main", 1, "spot", HOUR),
    ];
    for (tenant, partition, count, class, wanted_ms) in table {
        let mut job =
            SubmitJob { tenant: tenant.into(), priority_class: class.into(), ..in_partitions(&[partition], 0) };
        job.spec.shape = gpus(count);
        let id = world.submit(job);
        assert_eq!(stored(&world, id).spec.limit_ms, wanted_ms, "{tenant} {partition} {count} {class}");
    }
    let own = world.submit(lasting(7 * HOUR));
    assert_eq!(stored(&world, own).spec.limit_ms, 7 * HOUR);
    let of_site = world.submit(SubmitJob { job_defaults: vec![DefaultValue::TimeLimitMs(MINUTE)], ..one_gpu() });
    assert_eq!(stored(&world, of_site).spec.limit_ms, 4 * HOUR);
}

#[test]
fn each_default_is_matched_against_the_job_so_far() {
    let (mut world, _) = site(&[
        "a when.gpus=1.. default.partition=short",
        "b when.partition=short default.class=debug",
        "c when.class=debug default.gpu-type=h100",
        "d when.gpu-type=h100 default.time-limit=10m",
    ]);
    make_secure(&mut world);
    let id = world.submit(one_gpu());
    let spec = &stored(&world, id).spec;
    assert_eq!(spec.partitions(), ["short"]);
    assert_eq!((spec.class(), spec.priority, spec.limit_ms), ("debug", 10, 10 * MINUTE));
    assert_eq!(world.state.requested_gpu_types(&spec.shape), ["h100"]);
    // The class preempts and lists no tenants, so only the rule opens it.
    assert!(world.state.preempts_by_class(stored(&world, id)));
    let elsewhere = SubmitJob { priority_class: "debug".into(), ..in_partitions(&["main"], 0) };
    assert_eq!(try_submit(&mut world, elsewhere), Some(Code::PriorityDenied));
}

#[test]
fn unrequested_cores_and_memory_stay_within_what_rules_allow() {
    // Two GPUs have a share of 4 cores and 16 GiB.
    let table = [
        ("a", gpus(2), 4, 16),
        ("a require.cores-per-gpu=..1 require.mem-per-gpu=..2G", gpus(2), 2, 4),
        ("a require.cores-per-gpu=3 require.mem-per-gpu=10G..", gpus(2), 6, 20),
        ("a require.cores=..2 require.mem=..6G", gpus(2), 2, 6),
        ("a default.cores-per-gpu=3 default.mem-per-core=1G", gpus(2), 6, 6),
        ("a default.cores-per-gpu=9 require.cores-per-gpu=..3 default.mem=5G", gpus(2), 6, 5),
        ("a default.cores=2 default.cores-per-gpu=3 default.mem-per-core=2G", gpus(0), 2, 4),
        ("a default.cores-per-gpu=4 default.mem-per-gpu=8G", share(ShareSize::Milli(500)), 2, 4),
    ];
    for (line, shape, cores, mem_gib) in table {
        let (mut world, _) = site(&[line]);
        let id = world.submit(job(shape));
        let (node, _) = world.register(RegisterNode { version: "0.7.0".into(), ..new_node("n3", 3, 8) });
        let token = world.place(id, &[node]).expect(line);
        let amounts = &world.state.leases.get(&token).unwrap().value.amounts;
        assert_eq!((amounts.cores, amounts.mem_mib), (cores, mem_gib << 10), "{line}");
    }
}

#[test]
fn a_partitions_limits_bind_every_job_and_narrow_a_list() {
    let (mut world, _) = site(&[]);
    for (name, max_limit_ms) in [("short", 30 * MINUTE), ("main", 9 * HOUR)] {
        let partition = Some(Partition { max_limit_ms, is_default: name == "short", ..Partition::default() });
        assert_eq!(run(&mut world, Command::SetPartition { name: name.into(), partition }), None);
    }
    assert_eq!(try_submit(&mut world, lasting(HOUR)), Some(Code::RuleRefused));
    assert_eq!(try_submit(&mut world, in_partitions(&["short", "main"], 10 * HOUR)), Some(Code::RuleRefused));
    let table: [(&[&str], u64, &[&str], u64); 4] = [
        (&[], 0, &["short"], 30 * MINUTE),
        (&["short", "main"], MINUTE, &["short", "main"], MINUTE),
        (&["short", "main"], HOUR, &["main"], HOUR),
        (&["short", "main"], 0, &["main"], 9 * HOUR),
    ];
    for (named, own_ms, partitions, limit_ms) in table {
        let id = world.submit(in_partitions(named, own_ms));
        assert_eq!(stored(&world, id).spec.partitions(), partitions);
        assert_eq!(stored(&world, id).spec.limit_ms, limit_ms);
    }
}

#[test]
fn of_partitions_with_different_classes_a_job_keeps_those_that_let_it_finish() {
    let (mut world, _) = site(&[
        "own when.partition=main default.class=debug require.class=debug require.time-limit=..1h",
        "guests when.partition=short default.class=spot require.class=spot",
    ]);
    for (own_ms, partition, class) in [(0, "main", "debug"), (MINUTE, "main", "debug"), (2 * HOUR, "short", "spot")] {
        let id = world.submit(in_partitions(&["short", "main"], own_ms));
        assert_eq!(stored(&world, id).spec.partitions(), [partition]);
        assert_eq!(stored(&world, id).spec.class(), class);
    }
    let (mut world, _) = site(&["quick when.partition=short default.class=debug require.time-limit=..30m"]);
    for (own_ms, partition) in [(0, "main"), (MINUTE, "short")] {
        let id = world.submit(in_partitions(&["short", "main"], own_ms));
        assert_eq!(stored(&world, id).spec.partitions(), [partition]);
    }
}

fn needing(job: JobId, needs: RequirementsUpdate) -> UpdateJob {
    UpdateJob { job, needs: Some(Box::new(needs)), ..UpdateJob::default() }
}

fn with_option(job: JobId, option: NewOption) -> UpdateJob {
    UpdateJob { job, options: vec![option], ..UpdateJob::default() }
}

fn with_class(job: JobId, class: &str) -> UpdateJob {
    UpdateJob { job, order: NewOrder { class: Some(class.into()), ..NewOrder::default() }, ..UpdateJob::default() }
}

#[test]
fn no_update_takes_a_users_job_past_a_requirement() {
    type Change = fn(JobId) -> UpdateJob;
    let changes: [(&str, Change); 10] = [
        ("require.time-limit=..2h", |job| UpdateJob { job, limit_ms: Some(3 * HOUR), ..Default::default() }),
        ("require.time-limit=..2h", |job| UpdateJob { job, limit_change_ms: 2 * HOUR as i64, ..Default::default() }),
        ("require.gpus=..2", |job| {
            needing(job, RequirementsUpdate { gpus: Some(NewGpus::OnEach(4)), ..Default::default() })
        }),
        ("require.cores-per-gpu=..2", |job| {
            needing(job, RequirementsUpdate { cores_per_rank: Some(3), ..Default::default() })
        }),
        ("require.mem=..8G", |job| {
            needing(job, RequirementsUpdate { mem_mib_per_rank: Some(9 << 10), ..Default::default() })
        }),
        ("require.given=label.project", |job| {
            needing(
                job,
                RequirementsUpdate { labels: [("project".into(), String::new())].into(), ..Default::default() },
            )
        }),
        ("require.nodes=1", |job| with_option(job, NewOption::Nodes(2))),
        ("when.tenant=lab require.time-limit=..30m", |job| with_option(job, NewOption::Tenant("vision".into()))),
        ("when.partition=short require.time-limit=..30m", |job| {
            with_option(job, NewOption::Partitions(vec!["short".into()]))
        }),
        ("when.class=spot require.time-limit=..30m", |job| with_class(job, "spot")),
    ];
    for (line, change) in changes {
        let (mut world, _) = site(&[&format!("a {line}")]);
        make_secure(&mut world);
        let mut job = lasting(HOUR);
        job.spec.labels.insert("project".into(), "x".into());
        let id = world.submit(job);
        let before = stored(&world, id).clone();
        assert_eq!(run(&mut world, Command::UpdateJob(change(id))), Some(Code::RuleRefused), "{line}");
        assert_eq!(*stored(&world, id), before, "{line}");

        let mut cmd = Cmd { request: None, actor: "root".into(), body: Command::UpdateJob(change(id)) };
        let as_user = world.state.restrict_to(Role::User, &mut cmd);
        assert_eq!(as_user.err().map(|refusal| refusal.code), Some(Code::RuleRefused), "{line}");
        assert_eq!(World::code(&world.entry(vec![cmd]).remove(0)), None, "{line}");
    }
}

#[test]
fn an_update_of_a_waiting_job_gives_its_defaults_anew() {
    let (mut world, _) = site(&[
        "main when.partition=main default.class=spot require.class=spot default.time-limit=9h",
        "short when.partition=short default.class=debug require.class=debug require.time-limit=..30m",
    ]);
    let id = world.submit(one_gpu());
    assert_eq!(run(&mut world, Command::UpdateJob(with_option(id, NewOption::Partitions(vec!["short".into()])))), None);
    let spec = &stored(&world, id).spec;
    assert_eq!((spec.class(), spec.priority, spec.limit_ms), ("debug", 10, 30 * MINUTE));
}

#[test]
fn new_rules_leave_admitted_jobs_their_values() {
    let (mut world, [node, _]) = site(&[]);
    let waiting = world.submit(lasting(9 * HOUR));
    let running = world.submit(SubmitJob { spec: JobSpec { shape: gpus(4), ..lasting(9 * HOUR).spec }, ..one_gpu() });
    world.place(running, &[node]).unwrap();
    assert_eq!(run(&mut world, set_rules(&["a require.time-limit=..1h require.gpus=..1 per-user.gpus=4"])), None);
    assert_eq!(stored(&world, waiting).spec.limit_ms, 9 * HOUR);
    assert_eq!(world.place(waiting, &[node]).unwrap_err().code, Code::Quota);
    let renamed = UpdateJob { job: waiting, name: Some("other".into()), ..UpdateJob::default() };
    let shortened = UpdateJob { job: running, limit_ms: Some(HOUR), ..UpdateJob::default() };
    for update in [renamed, shortened] {
        assert_eq!(run(&mut world, Command::UpdateJob(update)), None);
    }
}

#[test]
fn a_running_job_cannot_move_into_a_full_cap() {
    let (mut world, [node, _]) = site(&["share unless.class=spot per-user.gpus=1"]);
    let spot = world.submit(with(|job| job.priority_class = "spot".into()));
    let regular = world.submit(one_gpu());
    for id in [spot, regular] {
        world.place(id, &[node]).unwrap();
    }
    assert_eq!(run(&mut world, Command::UpdateJob(with_class(spot, "debug"))), Some(Code::Quota));
    assert_eq!(run(&mut world, Command::UpdateJob(with_class(regular, "spot"))), None);
    assert_eq!(run(&mut world, Command::UpdateJob(with_class(spot, "debug"))), None);
    let third = world.submit(one_gpu());
    assert_eq!(world.place(third, &[node]).unwrap_err().code, Code::Quota);
}

#[test]
fn an_array_is_one_pending_job_and_each_running_task_one_job() {
    let (mut world, [node, _]) = site(&["a when.tasks=5.. per-user.jobs=2 per-user.pending=1"]);
    let array = world.submit(array_of(5));
    for _ in 0..2 {
        world.place(array, &[node]).unwrap();
    }
    // Matching anew must still find the tasks under their array's rule.
    assert_eq!(run(&mut world, set_rules(&["a when.tasks=5.. per-user.jobs=2 per-user.pending=1", "Z"])), None);
    assert_eq!(world.place(array, &[node]).unwrap_err().code, Code::Quota);
    assert_eq!(try_submit(&mut world, array_of(5)), Some(Code::QuotaPending));
    assert_eq!(World::code(&world.run_as("bob", None, Command::SubmitJob(Box::new(array_of(5))))), None);
}

#[test]
fn a_service_is_checked_as_a_service() {
    let (mut world, _) = site(&["a when.kind=service require.gpus=2", "b when.kind=batch require.gpus=1"]);
    assert_eq!(world.deploy(deployment(1, 1)), Some(Code::RuleRefused));
    let mut larger = deployment(1, 1);
    larger.template.spec.shape = gpus(2);
    assert_eq!(world.deploy(larger), None);
}

#[test]
fn a_job_counts_as_the_gpus_whose_cores_or_memory_it_takes() {
    let table = [
        (sized(1, 2, 8), 1),
        (sized(1, 3, 0), 1),
        (sized(1, 8, 0), 4),
        (sized(2, 0, 48), 6),
        (exclusive(), 8),
        (sized(0, 8, 0), 0),
    ];
    for (job, counted) in table {
        let (mut world, [node, _]) = site(&[]);
        let id = world.submit(job);
        if counted > 0 {
            assert_eq!(run(&mut world, set_rules(&[&format!("a per-user.gpus={}", counted - 1)])), None);
            assert_eq!(world.place(id, &[node]).unwrap_err().code, Code::Quota, "{counted}");
        }
        assert_eq!(run(&mut world, set_rules(&[&format!("a per-user.gpus={counted}")])), None);
        let token = world.place(id, &[node]).unwrap();
        world.wait(HOUR);
        assert_eq!(world.state.held_gpu_ms(&world.state.leases.get(&token).unwrap().value), counted * HOUR);
    }
}

#[test]
fn what_a_rule_names_must_exist_and_cannot_be_removed() {
    let rules = ["a when.tenant=vision when.class=spot default.partition=short"];
    let (mut world, _) = site(&rules);
    let before = world.state.site();
    let wrong = [
        "when.tenant=visoin",
        "unless.class=no",
        "default.partition=no",
        "when.kind=job",
        "require.gpus=4..2",
        "require.given=colour",
        "default.cores=0",
        "per-user.types.H100=1",
        "when.user=@staff",
    ];
    for setting in wrong {
        assert_eq!(run(&mut world, set_rules(&[&format!("a {setting}")])), Some(Code::InvalidSpec), "{setting}");
    }
    let removals = [
        Command::RemoveTenant { name: "vision".into() },
        Command::RemovePriority { name: "spot".into() },
        Command::SetPartition { name: "short".into(), partition: None },
    ];
    for removal in removals {
        assert_eq!(run(&mut world, removal), Some(Code::Conflict));
    }
    // A file without rules keeps them, so it cannot prune what they name.
    assert_eq!(run(&mut world, Command::ApplySite(Box::default())), None);
    assert!(run(&mut world, Command::ApplySite(Box::new(ApplySite { prune: true, ..ApplySite::default() }))).is_some());
    assert_eq!(world.state.site(), before);
}

#[test]
fn a_moved_tenants_jobs_get_the_rules_of_its_new_parent() {
    let (mut world, [node, _]) = site(&["a when.tenant=default total.gpus=0"]);
    let id = world.submit(with(|job| job.tenant = "vision".into()));
    let moved = SetTenant { name: "vision".into(), parent: Some("default".into()), ..SetTenant::default() };
    assert_eq!(run(&mut world, Command::SetTenant(Box::new(moved))), None);
    assert_eq!(world.place(id, &[node]).unwrap_err().code, Code::Quota);
}

#[test]
fn a_cap_on_a_gpu_size_counts_the_jobs_that_could_get_it() {
    let line = "a per-user.types.h100-80gb=1";
    let (mut world, [node, _]) = site(&[line]);
    let mut submit = |name: &str| world.submit(SubmitJob { gpu_types: vec![name.into()], ..one_gpu() });
    let [first, second, other_size] = ["h100", "h100", "h100-40gb"].map(&mut submit);
    assert!(world.place(first, &[node]).is_ok());
    assert!(world.place(second, &[node]).is_err());
    let accounts = world.state.accounts_of(stored(&world, other_size).cap_key());
    assert!(accounts.iter().all(|account| !world.state.limits_of(*account).has_types()));
    assert_eq!(world.state.site().rules, Some(vec![rule(line)]));
}

#[test]
fn a_running_job_leaves_its_classes_cap_only_to_become_preemptible() {
    let (mut world, [node, _]) = site(&["a when.class=debug per-user.gpus=1"]);
    let regular = SetPriority { name: "regular".into(), create: true, ..Default::default() };
    assert_eq!(run(&mut world, Command::SetPriority(regular)), None);
    let id = world.submit(with(|job| job.priority_class = "debug".into()));
    world.place(id, &[node]).unwrap();
    make_secure(&mut world);
    assert_eq!(run(&mut world, Command::UpdateJob(with_class(id, "regular"))), Some(Code::RuleRefused));
    assert_eq!(run(&mut world, Command::UpdateJob(with_class(id, "spot"))), None);
}

#[test]
fn no_default_shortens_a_job_that_asks_for_no_time_limit() {
    for (line, expected_ms) in
        [("a default.time-limit=4h require.time-limit=..9h", 9 * HOUR), ("a default.time-limit=4h", 0)]
    {
        let (mut world, _) = site(&[line]);
        let submitted = world.submit(with(|job| job.spec.set_wants_no_limit(true)));
        let updated = world.submit(lasting(6 * HOUR));
        let update = UpdateJob { job: updated, limit_ms: Some(0), ..UpdateJob::default() };
        assert_eq!(run(&mut world, Command::UpdateJob(update)), None);
        for id in [submitted, updated] {
            assert_eq!(run(&mut world, Command::UpdateJob(with_class(id, "spot"))), None);
            assert_eq!(stored(&world, id).spec.limit_ms, expected_ms, "{line}");
        }
    }
}

#[test]
fn a_job_that_may_grow_gets_no_class_that_is_meant_for_small_ones() {
    let (mut world, _) = site(&["a when.gpus=..2 default.class=debug"]);
    for (job, class) in [(elastic(0), "debug"), (elastic(2), ""), (exclusive(), "")] {
        let id = world.submit(job);
        assert_eq!(stored(&world, id).spec.class(), class);
    }
}
