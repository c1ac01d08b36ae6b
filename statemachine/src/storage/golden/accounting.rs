//! Samples of the accounts, of a tenant's promise, and of traces.

use super::*;

pub(super) fn records(golden: &mut Golden) {
    let spent = ResourceTime {
        held_ms: 1 << 40,
        measured_ms: 70_000,
        busy_ms: 300,
        lost_ms: 4,
        core_ms: 5,
        ended: [1, 2, 3, 4, 300],
    };
    golden.record("spent", &spent);
    golden.record("job_end", &JobEnd { outcome: TaskOutcome::Succeeded, clock_ms: 5, wall_ms: -6, paused_ms: 300 });
    let counts: WaitCounts = std::array::from_fn(|place| 100 * place as u64);
    let waits = Waits { started: counts, started_ms: 70_000, given_up: counts.map(|count| count + 1) };
    golden.record("waits", &waits);
    golden.record("waits.bounds", &WAIT_BOUNDS_MS);
    let (attempts, gpus) = ([(VerdictKind::Lost, 300)].into(), [("h100".into(), spent)].into());
    golden.record(
        "totals",
        &Totals { submitted: 300, ended: [1, 2, 3, 4, 5], attempts, waits, gpus, ..Totals::default() },
    );
    golden.record("totals.refunded", &Totals { refunded_ms: [("h100".into(), 300)].into(), ..Totals::default() });
    let amounts = Amounts { gpu_milli: [(GpuTypeId(1), 8_000)].into(), cores: 4, mem_mib: 5, ..Amounts::default() };
    golden.record("tenant.returned", &Tenant { returned: amounts.clone(), ..Tenant::default() });
    let returned = vec![Returned { at_ms: 70_000, paused_ms: 300, amounts }];
    golden.record("lease.returned", &Lease { returned, ..lease(LeasePhase::Running) });
    let attempts = [AttemptRow { gpu_milli: 490, ..attempt(VerdictKind::Failed) }].into();
    golden.record("task.held", &Task { held_gpu_ms: 70_000, attempts, ..task(Phase::Pending) });
    golden.record("remote_attempt.gpus", &RemoteAttempt { gpu_milli: 490, ..RemoteAttempt::default() });
    let policy = Policy { promise: WaitObjective { within_ms: 900_000, share_ppm: 950_000 }, ..Policy::default() };
    golden.record("tenant.promise", &Tenant { policy, ..Tenant::default() });
    let policy = Policy { budget_gpu_ms: Some(1 << 40), ..Policy::default() };
    golden.record("tenant.budget", &Tenant { policy, ..Tenant::default() });
    let time = GpuTime {
        capacity_ms: 1 << 40,
        busy_ms: 70_000,
        unmeasured_ms: 300,
        idle_ms: 4,
        lost_ms: 5,
        out_of_service_ms: 6,
    };
    golden.record("gpu_time", &time);
    golden.record("node_capacity", &NodeCapacity { gpus: 8, out_milli: 7_750, is_unreachable: true });
    let meter = CapacityMeter { gpus: 8, out_milli: 7_750, started_ms: 1, booked_ms: 300, booked_wall_ms: 1 << 40 };
    golden.record("meta.capacity", &Meta { capacity: Some(meter), ..Meta::default() });
    let mut released = job();
    released.rare.get_or_insert_default().eligible_wall_ms = 1_800_000_000_000;
    golden.record("job.eligible", &versioned(released));
    let mut traced = Meta { traced_rev: Revision(300), ..meta() };
    traced.settings.planning.trace_collector = "http://collector:4318/v1/traces".into();
    golden.record("meta.traced", &traced);
}

pub(super) fn keys(golden: &mut Golden) {
    let key = |period, tenant: &str, gpu_type: &str, user: &str| Account {
        period,
        tenant: tenant.into(),
        gpu_type: gpu_type.into(),
        user: user.into(),
    };
    let (month, day) = (Period::Month(20_454), Period::Day(300));
    let keys =
        [key(month, "b", "", ""), key(day, "a", "z", "z"), key(day, "a-", "", "\0"), key(day, "a-", "h100", "ann")];
    assert!(keys.is_sorted() && keys.iter().map(StoredKey::bytes).is_sorted());
    for (nth, key) in keys.iter().enumerate() {
        assert_eq!(Account::take(&key.bytes()).as_ref(), Some(key));
        golden.bytes(&format!("key.account.{nth}"), &key.bytes());
    }
}

pub(super) fn budget_commands() -> Vec<Cmd> {
    let set = SetTenant { name: "a".into(), budget_gpu_ms: Some(Some(1 << 40)), ..SetTenant::default() };
    vec![Cmd { request: None, actor: "operator".into(), body: Command::SetTenant(set.into()) }]
}

pub(super) fn sample_commands() -> Vec<Cmd> {
    let (start_within_ms, start_share_ppm) = (Some(900_000), Some(990_000));
    let promised = SetTenant { name: "a".into(), start_within_ms, start_share_ppm, ..SetTenant::default() };
    let traced = SetPolicy { trace_collector: Some("http://collector:4318/v1/traces".into()), ..SetPolicy::default() };
    let bodies = [Command::SetTenant(promised.into()), Command::SetPolicy(Box::new(traced))];
    bodies.map(|body| Cmd { request: None, actor: "operator".into(), body }).into()
}
