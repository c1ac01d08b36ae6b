//! What the accounts say of jobs' use and waits.

use std::collections::BTreeMap;

use crate::world::*;
use statemachine::accounting::{Days, Grouping, MAX_TENANTS, OTHERS, WaitStats};
use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const ALL: Days = Days { first: 0, end: u32::MAX };
const BY_DAY: Grouping = Grouping { day: true, month: false, tenant: false, user: false, gpu_type: false };

/// A node of 8 GPUs, the tenant lab and vision below it, at 2027-01-15T22:00Z.
fn site() -> (World, NodeId) {
    let mut world = World::new();
    world.clock_ms = 14 * HOUR;
    let (node, _) = world.register(new_node("n1", 1, 8));
    for (name, parent) in [("lab", ""), ("vision", "lab")] {
        let create = SetTenant { name: name.into(), create: true, parent: Some(parent.into()), ..Default::default() };
        assert_eq!(set(&mut world, create), None);
    }
    (world, node)
}

fn set(world: &mut World, tenant: SetTenant) -> Option<Code> {
    World::code(&world.run(Command::SetTenant(Box::new(tenant))))
}

fn job_in_tenant(tenant: &str, count: u16) -> SubmitJob {
    SubmitJob { tenant: tenant.into(), ..job(gpus(count)) }
}

fn start(world: &mut World, job: JobId, node: NodeId) -> Token {
    let token = world.place(job, &[node]).expect("it fits");
    world.report(node, token, PartReport::Started { port: 1 }).expect("a live part");
    token
}

fn run(world: &mut World, submit: SubmitJob, node: NodeId, ms: u64) {
    let job = world.submit(submit);
    let token = start(world, job, node);
    world.wait(ms);
    world.report(node, token, ended(0, 1, 0)).expect("a live part");
}

fn by_day(world: &World) -> BTreeMap<String, ResourceTime> {
    world.state.usage(ALL, BY_DAY, |_| true).1.into_iter().map(|(key, spent)| (key.period, spent)).collect()
}

fn served(world: &World, tenant: &str) -> WaitStats {
    world.state.wait_stats(ALL, |it| it.name == tenant).1.into_values().next().expect("the tenant")
}

#[test]
fn an_attempts_usage_is_split_by_day_while_it_runs_and_after_it_ends() {
    let (mut world, node) = site();
    let job = world.submit(job_in_tenant("vision", 4));
    let token = start(&mut world, job, node);
    world.wait(5 * HOUR);
    let held = |world: &World| by_day(world).into_iter().map(|(day, spent)| (day, spent.held_ms)).collect::<Vec<_>>();
    let wanted = [("2027-01-15".to_owned(), 4 * 2 * HOUR), ("2027-01-16".to_owned(), 4 * 3 * HOUR)];
    assert_eq!(held(&world), wanted);
    assert_eq!(world.state.totals_at(world.state.meta.real_ms())["lab"].gpus["h100"].held_ms, 20 * HOUR);

    let consumed = Consumption { gpus: GpuUse { looks: 10, busy_sum: 750, peak_mib: 1 }, ..Default::default() };
    let item = ReportItem { token, what: ended(0, 1, 0), began_ms: 0, consumed };
    world.report_item(node, world.epoch(node), item).expect("a live part");
    world.wait(DAY);
    assert_eq!(held(&world), wanted);
    let last = by_day(&world)["2027-01-16"];
    assert_eq!((last.measured_ms, last.busy_ms, last.lost_ms, last.ended), (12 * HOUR, 9 * HOUR, 0, [0, 0, 0, 0, 1]));
    let (account, _) = world.state.spent.iter().next().expect("a row");
    assert_eq!([&account.tenant, &account.user, &account.gpu_type], ["vision", "ada", "h100"]);
    let totals = &world.state.totals_at(world.state.meta.real_ms())["lab"];
    assert_eq!((totals.submitted, totals.ended[4], totals.gpus["h100"].busy_ms), (1, 1, 15 * HOUR));
}

#[test]
fn work_since_a_checkpoint_counts_as_lost_on_requeue_but_not_on_failure() {
    let (mut world, node) = site();
    let job = world.submit(job_in_tenant("lab", 2));
    let token = start(&mut world, job, node);
    world.wait(30 * MINUTE);
    world.run(Command::Checkpoint { token, path: "/c".into(), step: 1 });
    world.wait(10 * MINUTE);
    world.run(Command::Requeue { job });
    world.report(node, token, PartReport::Released).expect("a live part");
    let token = start(&mut world, job, node);
    world.wait(5 * MINUTE);
    world.report(node, token, ended(0, 1, 1)).expect("a live part");
    let spent = by_day(&world)["2027-01-15"];
    assert_eq!((spent.held_ms, spent.lost_ms, spent.measured_ms), (90 * MINUTE, 20 * MINUTE, 0));
}

#[test]
fn usage_records_survive_history_expiry_tenant_removal_and_a_restore() {
    let (mut world, node) = site();
    run(&mut world, job_in_tenant("vision", 1), node, HOUR);
    let before = by_day(&world);
    world.run(Command::RemoveTenant { name: "vision".into() });
    world.run(Command::Restore { generation: 1, within_ms: 0 });
    for _ in 0..3 {
        world.wait(100 * DAY);
        let buckets: Vec<u32> = world.state.buckets.iter().map(|(bucket, _)| *bucket).collect();
        buckets.into_iter().for_each(|bucket| drop(world.run(Command::Retain { bucket })));
    }
    assert!(world.state.tenants.iter().all(|(_, tenant)| tenant.name != "vision"), "its id is forgotten");
    assert_eq!(by_day(&world), before);
    assert_eq!(world.state.usage(ALL, BY_DAY, |account| account.tenant == "vision").1.len(), 1);
}

#[test]
fn a_long_jobs_usage_is_stored_as_monthly_and_daily_rows() {
    let (mut world, node) = site();
    run(&mut world, job_in_tenant("lab", 1), node, 180 * DAY);
    let rows = by_day(&world);
    assert_eq!(rows.values().map(|spent| spent.held_ms).sum::<u64>(), 180 * DAY);
    assert_eq!((rows["2027-02"].held_ms, rows["2027-07-01"].held_ms, rows.len()), (28 * DAY, DAY, 4 + 100));
}

#[test]
fn no_usage_is_recorded_below_feature_level_2() {
    let mut world = World { level: 1, ..World::new() };
    let (node, _) = world.register(new_node("n1", 1, 8));
    let job = world.submit(SubmitJob { hold: true, ..one_gpu() });
    world.run(Command::Release { job });
    let token = start(&mut world, job, node);
    world.report(node, token, ended(0, 1, 0)).expect("a live part");
    assert_eq!(world.state.jobs.get(&job).expect("in memory").value.rare, None);
    assert!(world.state.spent.is_empty() && world.state.waits.is_empty() && world.state.totals.is_empty());
}

#[test]
fn wait_statistics_exclude_holds_and_count_overdue_pending_jobs_as_misses() {
    let (mut world, node) = site();
    let bound = 15 * MINUTE;
    let [soon, late, patient, gives_up, hasty] = [(); 5].map(|()| world.submit(job_in_tenant("vision", 1)));
    let [held, never] = [(); 2].map(|()| world.submit(SubmitJob { hold: true, ..job_in_tenant("lab", 1) }));
    world.run(Command::Cancel { job: hasty });
    world.wait(bound);
    let token = start(&mut world, soon, node);
    assert_eq!(served(&world, "lab").share_ppm(bound), Some(1_000_000), "the bound itself is in time");
    world.wait(1);
    start(&mut world, late, node);
    world.run(Command::Cancel { job: gives_up });
    world.run(Command::Cancel { job: never });
    world.run(Command::Release { job: held });
    world.wait(MINUTE);
    start(&mut world, held, node);
    world.run(Command::Requeue { job: soon });
    world.report(node, token, PartReport::Released).expect("a live part");
    let summary = |world: &World, tenant| {
        let service = served(world, tenant);
        (service.in_time(bound), service.late(bound), service.overdue(bound), service.share_ppm(bound))
    };
    assert_eq!(summary(&world, "vision"), (1, 2, 1, Some(250_000)), "a second wait does not count");
    assert_eq!(summary(&world, "lab"), (2, 2, 1, Some(400_000)));
    assert_eq!(summary(&world, "default"), (0, 0, 0, None));
    start(&mut world, soon, node);
    start(&mut world, patient, node);
    assert_eq!(summary(&world, "lab"), (2, 3, 0, Some(400_000)));
    assert_eq!(
        [25, 50, 95].map(|percent| served(&world, "lab").bound_of(percent)),
        [MINUTE, bound, 2 * bound].map(Some)
    );
}

#[test]
fn accounting_counts_an_array_as_one_job_with_the_usage_of_all_its_tasks() {
    let (mut world, node) = site();
    let mut submit = job_in_tenant("lab", 1);
    submit.spec.terms.get_or_insert_default().array = Some(Array { ranges: vec![(0, 2)], throttle: 1 });
    let array = world.submit(submit);
    for _ in 0..3 {
        let token = start(&mut world, array, node);
        world.wait(20 * MINUTE);
        world.report(node, token, ended(0, 1, 0)).expect("a live part");
    }
    let (spent, totals) = (by_day(&world)["2027-01-15"], &world.state.totals_at(0)["lab"]);
    assert_eq!((served(&world, "lab").started(), totals.submitted, totals.ended[4]), (1, 1, 1));
    assert_eq!((spent.held_ms, spent.ended[4], totals.attempts[&VerdictKind::Succeeded]), (HOUR, 3, 3));
}

#[test]
fn a_tenants_start_time_target_is_validated() {
    let (mut world, _) = site();
    let mut promise = |start_within_ms, start_share_ppm| {
        let code =
            set(&mut world, SetTenant { name: "lab".into(), start_within_ms, start_share_ppm, ..Default::default() });
        let promise = world.state.tenants.get(&TenantId(1)).expect("lab").policy.promise;
        (code, promise.within_ms, promise.share_ppm)
    };
    let refused = Some(Code::InvalidSpec);
    assert_eq!(promise(None, Some(990_000)), (refused, 0, 0));
    assert_eq!(promise(Some(7 * MINUTE), None), (refused, 0, 0));
    assert_eq!(promise(Some(HOUR), None), (None, HOUR, 950_000));
    assert_eq!(promise(None, Some(1_000_001)), (refused, HOUR, 950_000));
    assert_eq!(promise(None, Some(990_000)), (None, HOUR, 990_000));
    assert_eq!(promise(Some(MINUTE), None), (None, MINUTE, 990_000));
    assert_eq!(promise(Some(0), None), (None, 0, 0));
}

#[test]
fn tenants_beyond_the_counter_limit_are_aggregated_as_others() {
    let (mut world, node) = site();
    let name = |nth: usize| format!("t{nth}");
    for nth in 0..=MAX_TENANTS {
        set(&mut world, SetTenant { name: name(nth), create: true, ..Default::default() });
        run(&mut world, job_in_tenant(&name(nth), 1), node, MINUTE);
    }
    let job = world.submit(job_in_tenant(&name(MAX_TENANTS), 1));
    let token = start(&mut world, job, node);
    world.wait(MINUTE);
    let others = |world: &World| world.state.totals_at(world.state.meta.real_ms())[OTHERS].gpus["h100"].held_ms;
    assert_eq!((world.state.totals.len(), others(&world)), (MAX_TENANTS + 1, 2 * MINUTE));
    world.run(Command::RemoveTenant { name: name(0) });
    world.report(node, token, ended(0, 1, 0)).expect("a live part");
    assert_eq!(others(&world), 2 * MINUTE);
    assert!(world.state.totals.contains(&name(MAX_TENANTS)), "it has the place that has become free");
}

#[test]
fn a_retry_with_a_different_traceparent_is_deduplicated() {
    let mut world = World::new();
    let mut submit = |span: Option<&str>| {
        let mut job = one_gpu();
        job.body.env.extend(span.map(|span| ("TRACEPARENT".to_owned(), span.to_owned())));
        world.run_as("ada", Some(request(1)), Command::SubmitJob(Box::new(job)))
    };
    assert_eq!(submit(Some("first")), Outcome::Done(Reply::Stored(StoredReply::Job(JobId(1)))));
    for span in [Some("second"), None] {
        assert_eq!(submit(span), Outcome::Replayed(StoredReply::Job(JobId(1))));
    }
}

/// Busy, of that unmeasured, idle, lost, free, out of service and capacity, in GPU hours.
fn efficiency(world: &World) -> [u64; 7] {
    let mut sum = GpuTime::default();
    world.state.efficiency(ALL).1.values().for_each(|time| sum.add(time));
    let parts = [
        sum.busy_ms,
        sum.unmeasured_ms,
        sum.idle_ms,
        sum.lost_ms,
        sum.free_ms(),
        sum.out_of_service_ms,
        sum.capacity_ms,
    ];
    assert!(parts.iter().all(|ms| ms.is_multiple_of(HOUR)), "{sum:?}");
    parts.map(|ms| ms / HOUR)
}

#[test]
fn the_efficiency_report_splits_gpu_time_into_busy_idle_and_lost() {
    let (mut world, node) = site();
    let job = world.submit(job_in_tenant("vision", 4));
    let token = start(&mut world, job, node);
    world.wait(3 * HOUR);
    world.run(Command::Checkpoint { token, path: "/saved".into(), step: 1 });
    world.wait(2 * HOUR);
    assert_eq!(efficiency(&world), [20, 20, 0, 0, 20, 0, 40]);
    let consumed = Consumption { gpus: GpuUse { looks: 10, busy_sum: 750, peak_mib: 1 }, ..Default::default() };
    let item = ReportItem { token, what: ended(0, 1, 1), began_ms: 0, consumed };
    world.report_item(node, world.epoch(node), item).expect("a live part");
    assert_eq!(efficiency(&world), [9, 0, 3, 8, 20, 0, 40]);
    run(&mut world, one_gpu(), node, HOUR);
    assert_eq!(efficiency(&world), [10, 1, 3, 8, 27, 0, 48]);
}

#[test]
fn efficiency_tracks_nodes_that_join_drain_fail_and_leave() {
    let (mut world, first) = site();
    let (second, _) = world.register(new_node("n2", 2, 4));
    let job = world.submit(one_gpu());
    let token = start(&mut world, job, second);
    world.run(Command::NodeAdmin {
        node: second,
        out: Some(NodeOut { reason: "fans".into(), evict_in_ms: None, cause: None }),
    });
    world.wait(HOUR);
    assert_eq!(efficiency(&world), [1, 1, 0, 0, 8, 3, 12], "a held GPU of a draining node counts once");
    world.report(second, token, ended(0, 1, 0)).expect("a live part");
    world.run(Command::RecordReachability { unreachable: vec![first, NodeId(99)], reachable: vec![] });
    world.wait(HOUR);
    assert_eq!(efficiency(&world), [1, 1, 0, 0, 8, 15, 24]);
    world.run(Command::RecordReachability { unreachable: vec![], reachable: vec![first] });
    assert_eq!(World::code(&world.run(Command::RemoveNode { node: second })), None);
    let nodes = NodeSelection { names: ["n1".to_owned()].into(), ..NodeSelection::default() };
    let window = CreateReservation {
        name: "firmware".into(),
        maintenance: true,
        nodes,
        duration_ms: HOUR,
        ..Default::default()
    };
    assert_eq!(World::code(&world.run(Command::CreateReservation(Box::new(window)))), None);
    world.wait(HOUR);
    // Longer than daily rows are kept.
    world.wait(3_000 * HOUR);
    assert_eq!(efficiency(&world), [1, 1, 0, 0, 24_008, 23, 24_032]);
}

#[test]
fn efficiency_is_recorded_from_level_3_on() {
    let mut world = World::new();
    world.level = 2;
    let (node, _) = world.register(new_node("n1", 1, 8));
    let job = world.submit(one_gpu());
    start(&mut world, job, node);
    assert!(world.state.meta.capacity.is_none() && world.state.node_capacity.is_empty());
    world.level = 3;
    world.wait(DAY);
    world.wait(HOUR);
    assert_eq!(efficiency(&world), [1, 1, 0, 0, 7, 0, 8]);
}
