//! Planned starts: a task that can't start yet is not delayed by those behind it, and those behind it start where they
//! delay none.

use std::collections::BTreeMap;

use crate::site::{NodeModel, Site, gpus, hgx, mock_v100, on_nodes, pairs};
use proptest::prelude::*;
use proptest::test_runner::TestCaseResult;
use scheduling::plan::{Cache, Limits, plan};
use scheduling::{ENDLESS_MS, Reason};
use statemachine::command::{SetPolicy, SetTenant};
use statemachine::nodes::network_domain::{Level, Topology};
use statemachine::settings::OrderBy;
use statemachine::spec::Shape;
use statemachine::{JobId, Token};

const MINUTE: u64 = 60_000;
/// SIGTERM to SIGKILL of the site's jobs.
const GRACE: u64 = 10_000;

fn submit(site: &mut Site, shape: Shape, priority: i32, limit_ms: u64) -> JobId {
    site.submit_limited("default", shape, priority, &[], limit_ms)
}

fn small() -> Shape {
    gpus(1)
}

/// Two nodes of four GPUs, each with two taken for ten minutes, and a gang that needs both whole.
fn half_full() -> (Site, JobId) {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    site.join("n02", mock_v100());
    submit(&mut site, on_nodes(2).gpus(2), 0, 10 * MINUTE);
    site.start();
    let gang = submit(&mut site, on_nodes(2).gpus(4), 0, MINUTE);
    (site, gang)
}

#[test]
fn a_job_that_would_delay_a_planned_start_waits() {
    let (mut site, gang) = half_full();
    let endless = submit(&mut site, small(), 0, 0);
    let long = submit(&mut site, small(), 0, 11 * MINUTE);
    let short = submit(&mut site, small(), 0, 5 * MINUTE);
    let plan = site.plan();
    let placed: Vec<JobId> = plan.places.iter().map(|place| place.task.job).collect();
    assert_eq!(placed, [short]);
    assert_eq!(plan.planned_starts.len(), 1);
    assert_eq!(plan.planned_starts[0].task.job, gang);
    let starts_in = plan.planned_starts[0].known_start_ms().unwrap() - site.state.meta.clock_ms;
    assert!((10 * MINUTE..=10 * MINUTE + GRACE).contains(&starts_in), "{starts_in} ms");
    for job in [endless, long] {
        let reason = site.reason(job);
        assert_eq!(reason.code(), "RESERVED");
        assert!(
            reason.to_string().starts_with(&format!(
                "needs 1 GPU on one node; the free capacity is reserved for job {gang}, which starts in 10 min 10 s \
                 at the latest; it can backfill only with a time limit of 9 min 59 s or less"
            )),
            "{reason}"
        );
    }
}

#[test]
fn a_job_without_a_time_limit_is_backfilled_onto_unreserved_gpus() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    submit(&mut site, gpus(4), 0, 10 * MINUTE);
    site.start();
    let waits = submit(&mut site, gpus(6), 0, 0);
    let beside = submit(&mut site, gpus(2), 0, 0);
    let too_much = submit(&mut site, small(), 0, 0);
    let plan = site.plan();
    assert_eq!(plan.places.iter().map(|place| place.task.job).collect::<Vec<_>>(), [beside]);
    assert_eq!(plan.reasons.iter().map(|(task, _)| task.job).collect::<Vec<_>>(), [waits, too_much]);
}

#[test]
fn a_planned_start_does_not_reserve_an_idle_node_that_it_does_not_need() {
    let mut site = Site::default();
    let one_gpu = || NodeModel { class: pairs(1, 0, 0), cores_by_numa: vec![1, 1], ..mock_v100() };
    for name in ["n0", "n1", "n2"] {
        site.join(name, one_gpu());
    }
    for _ in 0..2 {
        submit(&mut site, small(), 0, 10 * MINUTE);
    }
    site.start();
    let gang = submit(&mut site, on_nodes(2).gpus(1), 0, MINUTE);
    let endless = submit(&mut site, small(), 0, 0);
    let plan = site.plan();
    assert_eq!(
        (plan.planned_starts[0].task.job, plan.places[0].task.job),
        (gang, endless),
        "the third is kept for no job"
    );
}

#[test]
fn an_aged_job_reserves_the_node_with_the_fewest_unlimited_jobs() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    for _ in 0..4 {
        submit(&mut site, small(), 0, 0);
    }
    site.start();
    site.join("n02", mock_v100());
    submit(&mut site, small(), 0, 0);
    site.start();
    let whole = submit(&mut site, gpus(4), 0, 0);
    assert!(site.plan().planned_starts.is_empty(), "nothing idles for an unknown start");
    site.state.meta.settings.planning.aged_after_ms = 1;
    site.wait_ms(2);
    let endless = submit(&mut site, small(), 0, 0);
    let limited = submit(&mut site, small(), 0, 90 * 24 * 60 * MINUTE);
    let plan = site.plan();
    assert_eq!(plan.planned_starts[0].task.job, whole);
    assert_eq!(site.name(plan.planned_starts[0].parts[0].node), "n02");
    assert!(plan.planned_starts[0].start_ms >= ENDLESS_MS && plan.planned_starts[0].known_start_ms().is_none());
    assert_eq!(plan.places.iter().map(|place| place.task.job).collect::<Vec<_>>(), [limited]);
    assert!(site.reason(endless).to_string().ends_with("or for jobs without a time limit"));
}

#[test]
fn a_higher_priority_job_may_take_nodes_reserved_for_a_planned_start() {
    let (mut site, _) = half_full();
    let urgent = submit(&mut site, small(), 9, 0);
    assert_eq!(site.plan().places[0].task.job, urgent);
}

#[test]
fn an_infeasible_job_reserves_nothing() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    submit(&mut site, small(), 0, 0);
    site.start();
    submit(&mut site, gpus(9), 5, 0);
    submit(&mut site, on_nodes(2).gpus(4), 5, 0);
    let job = submit(&mut site, small(), 0, 0);
    let plan = site.plan();
    assert_eq!((plan.planned_starts.len(), plan.places[0].task.job), (0, job));
}

#[test]
fn each_gpu_type_gets_its_own_planned_start() {
    let mut site = Site::default();
    site.join("v1", mock_v100());
    site.join("h1", hgx("h100"));
    for (gpus, gpu_type) in [(2, "v100"), (4, "h100")] {
        site.submit_limited("default", on_nodes(1).gpus(gpus), 0, &[gpu_type], MINUTE);
    }
    site.start();
    let waits = [(4, "v100"), (8, "h100"), (8, "h100")]
        .map(|(gpus, gpu_type)| site.submit_limited("default", on_nodes(1).gpus(gpus), 0, &[gpu_type], MINUTE));
    let kept = |planned_starts: u32| -> Vec<JobId> {
        let limits = Limits { planned_starts: Some(planned_starts), ..Limits::default() };
        let plan = plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes);
        plan.planned_starts.iter().map(|kept| kept.task.job).collect()
    };
    assert_eq!(kept(0), []);
    assert_eq!(kept(1), waits[..2]);
    assert_eq!(kept(9), waits);
}

#[test]
fn later_jobs_cannot_use_the_quota_that_a_planned_start_needs() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    site.join("n02", mock_v100());
    site.tenant(SetTenant {
        name: "lab".into(),
        parent: Some(String::new()),
        limit_gpus: Some(Some(5)),
        ..SetTenant::default()
    });
    submit(&mut site, on_nodes(2).gpus(2), 0, MINUTE);
    site.start();
    let whole = site.submit_limited("lab", gpus(4), 1, &[], MINUTE);
    let one = site.submit_for("lab", small(), 0, &[]);
    let two = site.submit_for("lab", small(), 0, &[]);
    let plan = site.plan();
    assert_eq!(plan.planned_starts[0].task.job, whole);
    assert_eq!(plan.places.iter().map(|place| place.task.job).collect::<Vec<_>>(), [one]);
    assert_eq!(site.reason(two).code(), "QUOTA");
}

#[test]
fn a_resumed_cycle_keeps_earlier_planned_starts() {
    let (mut site, gang) = half_full();
    for n in 0..20 {
        submit(&mut site, Shape { cores_per_rank: n + 1, ..small() }, 0, 0);
    }
    let mut limits = Limits { steps: 3, ..Limits::default() };
    for _ in 0..100 {
        let plan = plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes);
        assert_eq!(plan.places, []);
        assert_eq!(plan.planned_starts[0].task.job, gang);
        if !plan.unfinished {
            return;
        }
        limits.after = plan.reached;
    }
    panic!("the end of the queue was never reached");
}

/// A cluster under virtual time: what runs ends at its limit and grace at the latest.
struct Running {
    site: Site,
    /// By token, when it ends.
    ends: BTreeMap<Token, u64>,
    started: BTreeMap<JobId, u64>,
}

impl Running {
    fn now(&self) -> u64 {
        self.site.state.meta.clock_ms
    }

    /// Plans and starts; `early` is the share of its limit that a job really runs, in percent.
    fn cycle(&mut self, early: u64) {
        let plan = self.site.plan();
        let tokens = self.site.grant(&plan);
        for (token, place) in tokens.into_iter().zip(plan.places) {
            let limit = self.site.state.jobs.get(&place.task.job).unwrap().value.spec.limit_ms;
            let length = if limit == 0 { 3 * 60 * MINUTE } else { limit + GRACE };
            self.ends.insert(token, self.now() + length * early / 100);
            self.started.insert(place.task.job, self.now());
        }
    }

    fn pass(&mut self, ms: u64) {
        self.site.wait_ms(ms);
        let now = self.now();
        let due: Vec<Token> = self.ends.iter().filter(|(_, end)| **end <= now).map(|(token, _)| *token).collect();
        for token in due {
            self.ends.remove(&token);
            self.site.finish(token);
        }
    }
}

#[test]
fn a_gang_starts_as_planned_despite_a_stream_of_small_jobs() {
    for limit in [4 * MINUTE, 0] {
        let mut running = Running { site: Site::default(), ends: BTreeMap::new(), started: BTreeMap::new() };
        running.site.join("n01", mock_v100());
        running.site.join("n02", mock_v100());
        for n in 0..8 {
            submit(&mut running.site, small(), 0, limit);
            running.cycle(100);
            running.pass(n * 1_000);
        }
        let gang = submit(&mut running.site, on_nodes(2).gpus(4), 0, MINUTE);
        if limit == 0 {
            assert!(running.site.plan().planned_starts.is_empty());
            running.site.state.meta.settings.planning.aged_after_ms = 1;
            running.site.wait_ms(2);
        }
        let promised = running.site.plan().planned_starts[0].known_start_ms();
        for _ in 0..400 {
            submit(&mut running.site, small(), 0, limit);
            running.cycle(100);
            running.pass(30_000);
        }
        let start = *running.started.get(&gang).expect("it has started");
        assert!(promised.is_none_or(|promised| start <= promised + 31_000), "{start} ms, promised {promised:?}");
        assert_eq!(promised.is_none(), limit == 0);
    }
}

/// A job of the lowest priority that needs a whole node, in a stream of small urgent ones: when it starts.
fn start_in_a_stream_of_urgent_jobs(aged_after_ms: u64) -> Option<u64> {
    let mut running = Running { site: Site::default(), ends: BTreeMap::new(), started: BTreeMap::new() };
    running.site.join("n01", mock_v100());
    running.site.policy(SetPolicy { aged_after_ms: Some(aged_after_ms), ..SetPolicy::default() });
    let low = submit(&mut running.site, gpus(4), -5, MINUTE);
    submit(&mut running.site, small(), 9, 4 * MINUTE);
    for _ in 0..400 {
        submit(&mut running.site, small(), 9, 4 * MINUTE);
        running.cycle(100);
        running.pass(MINUTE / 2);
    }
    running.started.get(&low).copied()
}

/// The bound: its age, and then the longest of what runs.
#[test]
fn an_aged_job_starts_despite_a_stream_of_higher_priority_jobs() {
    let age = 60 * MINUTE;
    let start = start_in_a_stream_of_urgent_jobs(age).expect("it starts");
    assert!((age..=age + 4 * MINUTE + GRACE + MINUTE).contains(&start), "{start} ms");
    assert_eq!(start_in_a_stream_of_urgent_jobs(0), None, "without ageing it starves");
}

const IN_A_RACK: Topology = Topology { level: Level::Rack, required: true };

#[derive(Clone, Debug)]
struct JobRequest {
    shape: Shape,
    limit_minutes: u64,
    /// Percent of its limit that it runs.
    runs: u64,
}

fn asks() -> impl Strategy<Value = Vec<JobRequest>> {
    let limit = prop_oneof![1 => Just(0u64), 6 => 1u64..30];
    let ask = (1u16..=3, 1u16..=4, 0u16..=6, any::<bool>(), limit, 20u64..=100).prop_map(
        |(nodes, gpus, cores_per_rank, together, limit_minutes, runs)| JobRequest {
            shape: Shape { cores_per_rank, topology: together.then_some(IN_A_RACK), ..on_nodes(nodes).gpus(gpus) },
            limit_minutes,
            runs,
        },
    );
    prop::collection::vec(ask, 5..60)
}

/// No nodes are reserved for a job that waits for one without a time limit. Once that ends, the job may go before later
/// jobs that were promised a start. So may a job that they have overtaken.
fn pass_and_withdraw(running: &mut Running, ms: u64, promised: &mut BTreeMap<JobId, u64>) {
    let endless = |running: &Running| {
        let jobs = running.site.state.jobs.iter().map(|(_, job)| &job.value);
        jobs.filter(|job| job.spec.limit_ms == 0 && job.ended.is_some()).count()
    };
    let before = endless(running);
    running.pass(ms);
    if promised.keys().all(|job| running.started.contains_key(job)) {
        return;
    }
    let plan = running.site.plan();
    promised.retain(|job, _| running.started.contains_key(job) || plan.overtaken.iter().all(|older| older >= job));
    if endless(running) == before {
        return;
    }
    let waiting = plan.reasons.iter().filter(|(_, reason)| reason.ends_with_time()).map(|(task, _)| task.job);
    let first = waiting.chain(plan.places.iter().map(|place| place.task.job)).min();
    promised.retain(|job, _| running.started.contains_key(job) || first.is_none_or(|first| first >= *job));
}

/// The first pending task starts by its planned time, as long as only later tasks arrive and the order is unchanged.
fn starts_as_promised(nodes: usize, asks: Vec<JobRequest>) -> TestCaseResult {
    let mut running = Running { site: Site::default(), ends: BTreeMap::new(), started: BTreeMap::new() };
    running.site.policy(SetPolicy { order: Some(OrderBy::Fifo), ..SetPolicy::default() });
    for n in 0..nodes {
        // Two racks, of two and of one.
        running.site.join_with(&format!("n{n}"), mock_v100(), &[("rack", ["r0", "r1", "r0"][n])]);
    }
    let mut promised: BTreeMap<JobId, u64> = BTreeMap::new();
    for ask in asks {
        submit(&mut running.site, ask.shape, 0, ask.limit_minutes * MINUTE);
        running.cycle(ask.runs);
        let plan = running.site.plan();
        prop_assert_eq!(&plan.places, &[]);
        if let Some(first) = plan.planned_starts.first()
            && let Some(start) = first.known_start_ms()
        {
            let first_promised = *promised.entry(first.task.job).or_insert(start);
            // A few ms pass with each command.
            prop_assert!(
                start <= first_promised + 1_000,
                "job {} slips from {first_promised} to {start}",
                first.task.job
            );
        }
        pass_and_withdraw(&mut running, MINUTE / 2, &mut promised);
        prop_assert_eq!(running.site.state.check(), Ok(()));
    }
    for _ in 0..100 {
        running.cycle(100);
        pass_and_withdraw(&mut running, MINUTE, &mut promised);
    }
    for (job, start) in promised {
        let started = running.started.get(&job).copied();
        prop_assert!(started.is_some_and(|at| at <= start + MINUTE + 1_000), "job {job}: told {start}, {started:?}");
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn the_first_pending_job_never_starts_later_than_planned(nodes in 1usize..4, asks in asks()) {
        starts_as_promised(nodes, asks)?;
    }
}

/// Nodes, GPUs and cores of each, whether in one rack, the limit in minutes, and the percent of it that the job runs.
fn ask((nodes, gpus, cores_per_rank, together, limit_minutes, runs): (u16, u16, u16, bool, u64, u64)) -> JobRequest {
    let topology = together.then_some(IN_A_RACK);
    JobRequest { shape: Shape { cores_per_rank, topology, ..on_nodes(nodes).gpus(gpus) }, limit_minutes, runs }
}

/// The tenth job could start once the eighth ends, so the eleventh is not promised that time.
#[test]
fn jobs_behind_gangs_with_unknown_starts_begin_no_later_than_estimated() {
    let asks = [
        (1, 3, 0, false, 3, 64),
        (3, 2, 0, false, 1, 23),
        (3, 4, 4, false, 29, 22),
        (1, 3, 3, false, 0, 76),
        (1, 1, 5, true, 0, 78),
        (1, 1, 1, true, 0, 40),
        (2, 4, 5, true, 20, 42),
        (1, 4, 3, true, 23, 99),
        (3, 1, 3, false, 29, 63),
        (1, 4, 4, false, 18, 49),
        (2, 1, 3, false, 0, 99),
    ];
    starts_as_promised(3, asks.map(ask).into()).unwrap();
}

#[test]
fn a_planned_start_does_not_rely_on_a_long_overdue_job() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    submit(&mut site, small(), 0, MINUTE);
    site.start();
    let whole = submit(&mut site, gpus(4), 0, MINUTE);
    assert_eq!(site.plan().planned_starts[0].task.job, whole);
    site.wait_ms(5 * MINUTE);
    assert!(site.plan().planned_starts[0].known_start_ms().is_some(), "any moment");
    site.wait_ms(15 * MINUTE);
    assert!(site.plan().planned_starts.is_empty());
    let limited = submit(&mut site, small(), 0, 60 * MINUTE);
    assert_eq!(site.plan().places[0].task.job, limited, "nothing idles for it");
}

/// Nodes, and the tenants `v` (with `guaranteed` GPUs), `o` and `b`.
pub fn with_guarantee(nodes: usize, guaranteed: u32) -> Site {
    let mut site = Site::default();
    (0..nodes).for_each(|n| _ = site.join(&format!("n{n}"), hgx("h100")));
    let guaranteed = |name: &str| (name == "v").then(|| [("h100".to_owned(), guaranteed)].into());
    for name in ["v", "o", "b"] {
        let (parent, guaranteed) = (Some(String::new()), guaranteed(name));
        site.tenant(SetTenant { name: name.into(), parent, guaranteed, ..SetTenant::default() });
    }
    site
}

/// Starts `jobs` one-GPU jobs of an hour, one after the other.
pub fn run_small(site: &mut Site, tenant: &str, jobs: usize) -> Vec<Token> {
    let run = |_| {
        site.submit_limited(tenant, small(), 0, &[], 60 * MINUTE);
        site.start()[0]
    };
    (0..jobs).map(run).collect()
}

/// A tenant at its guarantee replaces each finished job with its next one on the same node.
#[test]
fn a_planned_start_uses_only_a_node_without_guaranteed_jobs() {
    for (runs, kept) in [(vec![("v", 8), ("o", 8)], Some("n1")), (vec![("o", 4), ("v", 8), ("o", 4)], None)] {
        let mut site = with_guarantee(2, 8);
        for (tenant, jobs) in &runs {
            run_small(&mut site, tenant, *jobs);
        }
        site.submit_limited("v", small(), 0, &[], 60 * MINUTE);
        let whole = site.submit_limited("b", gpus(8), 0, &[], 60 * MINUTE);
        let plan = site.plan();
        let start = plan.planned_starts.iter().find(|start| start.task.job == whole);
        let node = start.map(|start| site.name(start.parts[0].node));
        assert_eq!(node.as_deref(), kept, "{runs:?}");
    }
}

#[test]
fn a_planned_start_reserves_the_gpus_that_a_guarantee_leaves_free() {
    let mut site = with_guarantee(1, 2);
    run_small(&mut site, "v", 2);
    let others = run_small(&mut site, "o", 6);
    // `v` has another pending job, which no node can run.
    site.submit_limited("v", small(), 0, &["a100"], 0);
    let six = site.submit_limited("b", gpus(6), 0, &[], 60 * MINUTE);
    let endless = site.submit_for("b", small(), -1, &[]);
    site.finish(others[5]);
    let plan = site.plan();
    assert_eq!((plan.planned_starts[0].task.job, plan.places), (six, vec![]), "{endless} would never leave it six");
}

/// Its next job may start at once, wait, or make room: for some seconds, while a notebook would stay for ever.
#[test]
fn a_short_guaranteed_job_does_not_cancel_another_jobs_planned_start() {
    for (wants, preemptions, starts, waits) in [(1, 3, true, false), (6, 0, false, true), (6, 3, false, false)] {
        let mut site = with_guarantee(1, 8);
        site.policy(SetPolicy { preemptions: Some(preemptions), ..SetPolicy::default() });
        site.submit_limited("o", gpus(4), 0, &[], 2 * MINUTE);
        site.start();
        let whole = site.submit_limited("b", gpus(8), 0, &[], 2 * MINUTE);
        let notebook = site.submit_for("o", gpus(2), 0, &[]);
        assert!(site.plan().places.is_empty(), "{notebook} would never leave it the machine");
        let quick = site.submit_limited("v", gpus(wants), 0, &[], MINUTE / 2);
        let plan = site.plan();
        let placed: Vec<JobId> = plan.places.iter().map(|place| place.task.job).collect();
        let kept: Vec<JobId> = plan.planned_starts.iter().map(|start| start.task.job).collect();
        let wanted = if waits { vec![quick, whole] } else { vec![whole] };
        assert_eq!((placed, kept), (if starts { vec![quick] } else { vec![] }, wanted), "{wants} GPUs");
        assert_eq!(plan.preempts.len(), usize::from(!starts && !waits));
    }
}

#[test]
fn a_reason_names_the_job_that_resources_are_reserved_for() {
    let (mut site, gang) = half_full();
    let job = submit(&mut site, small(), 0, 0);
    assert!(matches!(site.reason(job), Reason::Reserved { job, .. } if job == gang));
}
