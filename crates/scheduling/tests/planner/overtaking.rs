//! A sweep overtakes a job that is ahead of it only for a bounded time, whatever resource they compete for.

use std::collections::BTreeMap;

use proptest::prelude::*;
use scheduling::{Cache, Limits, plan};
use statemachine::command::SetTenant;
use statemachine::record::ShareSize::Milli;
use statemachine::spec::Shape;
use statemachine::{Command, JobId, Token};

use crate::gpu_shares::share;
use crate::site::{Site, gpus, hgx, on_nodes, with_device};

const MINUTE: u64 = 60_000;
const DAY: u64 = 24 * 60 * MINUTE;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Resource {
    Shares,
    Gpus,
    Nodes,
    Cores,
    Memory,
    Devices,
    Licenses,
    Quota,
}

fn cores(cores_per_rank: u16) -> Shape {
    Shape { cores_per_rank, mem_mib_per_rank: 1, ..gpus(0) }
}

impl Resource {
    const ALL: [Self; 8] =
        [Self::Shares, Self::Gpus, Self::Nodes, Self::Cores, Self::Memory, Self::Devices, Self::Licenses, Self::Quota];

    /// A service that never ends, the sweep's tasks, and a job that needs all that the service leaves.
    fn shapes(self) -> [Shape; 3] {
        match self {
            Self::Shares => [gpus(7), share(Milli(250)), gpus(1)],
            Self::Gpus => [4, 1, 4].map(gpus),
            Self::Nodes => [on_nodes(2).gpus(4), gpus(2), on_nodes(2).gpus(4)],
            Self::Cores => [cores(48), cores(12), Shape { cores_per_rank: 48, ..gpus(1) }],
            Self::Memory => [4, 1, 4].map(|eighths: u64| Shape { mem_mib_per_rank: eighths << 17, ..cores(1) }),
            Self::Devices => [4, 1, 4].map(|count| with_device(cores(1), "fpga", count)),
            Self::Licenses => [4, 1, 4].map(|count| with_device(cores(1), "solver", count)),
            Self::Quota => [gpus(1), share(Milli(500)), gpus(2)],
        }
    }

    fn site(self) -> Site {
        let mut site = Site::default();
        for n in 0..=u8::from(self == Self::Nodes) {
            site.join_having(&format!("n{n}"), hgx("h100"), &[("fpga", 0xff)]);
        }
        site.command(Command::SetLicense { name: "solver".into(), count: 8 });
        let limit_gpus = Some((self == Self::Quota).then_some(3));
        site.command(Command::SetTenant(
            SetTenant { name: "default".into(), limit_gpus, ..SetTenant::default() }.into(),
        ));
        site
    }
}

/// Plans with the leader's memory, and applies the plan.
fn cycle(site: &mut Site, limits: &mut Limits) -> Vec<(JobId, Token)> {
    let plan = plan(&site.state, &mut Cache::default(), limits, &site.silent_nodes);
    limits.carryover = plan.carryover(&site.state);
    plan.places.iter().map(|place| place.task.job).zip(site.grant(&plan)).collect()
}

/// Whether the job starts within 2.5 task lengths, rounded up to whole cycles.
fn starts_in_time(resource: Resource, limits_ms: [u64; 3], task_minutes: u64, service_days: u64) -> bool {
    let (mut site, mut limits) = (resource.site(), Limits::for_leader());
    let ([service, task, large], [service_ms, task_ms, large_ms]) = (resource.shapes(), limits_ms);
    // Were the service its user's own, the job would not be ahead of the sweep.
    site.submit_by("cem", service, 0, service_ms);
    assert_eq!(site.start().len(), 1);
    site.wait_ms(service_days * DAY);
    site.submit_array_by("bob", "", task, 1_000, task_ms);
    // Staggered, so that the tasks never end together.
    let mut ends: BTreeMap<Token, u64> = site.start().into_iter().zip(1..).collect();
    assert_eq!(ends.len(), 4, "{resource:?}");
    let job = site.submit_limited("default", large, 0, &[], large_ms);
    (1..=task_minutes * 5 / 2 + 2).any(|minute| {
        site.wait_ms(MINUTE);
        ends.iter().filter(|(_, end)| **end == minute).for_each(|(token, _)| site.finish(*token));
        let started = cycle(&mut site, &mut limits);
        ends.extend(started.iter().map(|(_, token)| (*token, minute + task_minutes)));
        started.iter().any(|(id, _)| *id == job)
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn a_stream_of_small_jobs_never_starves_a_large_job(
        service_ms in prop::sample::select(vec![0, 5 * DAY]),
        task_ms in prop::sample::select(vec![0, 0, 60 * MINUTE, 2 * DAY, 9 * DAY]),
        large_ms in prop::sample::select(vec![0, MINUTE]),
        task_minutes in 4..12u64,
        service_days in 0..3u64,
    ) {
        let limits_ms = [service_ms, task_ms, large_ms];
        let starved = Resource::ALL.into_iter().filter(|it| !starts_in_time(*it, limits_ms, task_minutes, service_days));
        prop_assert_eq!(starved.collect::<Vec<_>>(), []);
    }
}

#[test]
fn short_tasks_do_not_starve_a_job_without_a_time_limit() {
    let starved = Resource::ALL.into_iter().filter(|it| !starts_in_time(*it, [0, 60 * MINUTE, 0], 5, 0));
    assert_eq!(starved.collect::<Vec<_>>(), []);
}

#[test]
fn a_stream_of_gpu_shares_does_not_starve_a_job_with_a_distant_planned_start() {
    for large_ms in [0, MINUTE] {
        assert!(starts_in_time(Resource::Shares, [DAY / 2, 0, large_ms], 5, 0));
    }
}

#[test]
fn gpus_are_held_idle_for_an_overtaken_job_in_proportion_to_its_wait() {
    let mut site = Resource::Gpus.site();
    site.submit(gpus(1), 0, &[]);
    let first = site.start()[0];
    site.submit(gpus(8), 1, &[]);
    site.wait_ms(10 * MINUTE);
    site.submit(gpus(1), 0, &[]);
    assert_eq!(site.start().len(), 1);
    site.finish(first);
    let next = site.submit(gpus(1), 0, &[]);
    site.wait_ms(19 * MINUTE);
    assert_eq!(site.reason(next).code(), "RESERVED");
    site.wait_ms(2 * MINUTE);
    assert_eq!(site.start().len(), 1);
}

#[test]
fn a_planned_start_survives_backfill_of_its_licenses_or_quota() {
    for is_license in [true, false] {
        let (mut site, mut limits) = (Resource::Gpus.site(), Limits::for_leader());
        site.tenant(SetTenant { name: "lab".into(), limit_gpus: Some(Some(8)), ..SetTenant::default() });
        site.submit_limited("default", gpus(4), 0, &[], 60 * MINUTE);
        site.start();
        site.submit_limited("lab", with_device(gpus(8), "solver", 8), 1, &[], MINUTE);
        let short = if is_license { with_device(cores(1), "solver", 1) } else { gpus(1) };
        site.submit_limited("lab", short, 0, &[], MINUTE);
        assert_eq!(cycle(&mut site, &mut limits).len(), 1);
        site.submit_limited("default", gpus(1), 0, &[], 120 * MINUTE);
        assert_eq!(cycle(&mut site, &mut limits), [], "license: {is_license}");
    }
}
