//! Traces in virtual time: the published EASY schedules of two real logs, job by job; time slicing by the planner;
//! and that nothing depends on a run time that has not passed. The logs are in $ARES_TEST_DATA/traces.

use std::collections::BTreeMap;

use crate::traces::unpacked;
use trace_simulator::baseline::profile::Profile;
use trace_simulator::placement::score::Score;
use trace_simulator::policy::{Policy, Queue, Scheduler};
use trace_simulator::rng::Rng;
use trace_simulator::schedule::Schedule;
use trace_simulator::trace::{Trace, TraceJob, read};
use trace_simulator::{Options, shares};

/// The log and its published waits by job.
fn log(name: &str) -> (Trace, BTreeMap<String, u64>) {
    let files = ["jobs.csv.gz", "nodes.csv", "easy-waits.csv.gz"];
    let [jobs, nodes, published] = files.map(|kind| unpacked(&format!("{name}.{kind}")));
    let line = |line: &str| line.split_once(',').map(|(id, wait)| (id.to_owned(), wait.parse().expect("seconds")));
    let published = published.lines().skip(1).filter_map(line).collect();
    (read(("jobs", &jobs), ("nodes", &nodes)).expect("a well-formed trace"), published)
}

/// Sum of the bounded slowdowns, in thousandths.
fn slowdowns<'a>(jobs: impl Iterator<Item = (&'a TraceJob, u64)>) -> u64 {
    jobs.map(|(job, wait)| ((wait + job.duration_s) * 1_000 / job.duration_s.max(10)).max(1_000)).sum()
}

fn run(trace: &Trace, policy: &Policy, options: Options) -> Schedule {
    trace_simulator::run(trace, policy, options, &mut || ()).expect("a schedule")
}

fn policy(queue: Queue) -> Policy {
    Policy { scheduler: Scheduler::Baseline(queue, Score::BestFit), ..Policy::by_name("easy").expect("a policy") }
}

/// By job, the seconds that it waited.
fn waits(trace: &Trace, queue: Queue) -> Vec<Option<u64>> {
    let schedule = run(trace, &policy(queue), Options::default());
    (0..trace.jobs.len()).map(|job| schedule.wait_s(trace, job)).collect()
}

fn agrees(name: &str) {
    let (trace, published) = log(name);
    let ours = waits(&trace, Queue::Easy { depth: 1 });
    let pairs: Vec<(&TraceJob, u64, u64)> =
        (trace.jobs.iter().zip(&ours)).map(|(job, wait)| (job, wait.expect("it starts"), published[&job.id])).collect();
    let equal = pairs.iter().filter(|(_, ours, published)| ours == published).count();
    assert_eq!(pairs.len(), published.len());
    let mean = |sum: u64| sum / pairs.len() as u64;
    let ours = mean(slowdowns(pairs.iter().map(|(job, ours, _)| (*job, *ours))));
    let theirs = mean(slowdowns(pairs.iter().map(|(job, _, published)| (*job, *published))));
    println!("{name}: {equal} of {} waits equal; bounded slowdown {ours}, published {theirs}", pairs.len());
    assert!(equal * 1_000 >= pairs.len() * 999, "{name}: only {equal} of {} waits agree", pairs.len());
    assert!(ours.abs_diff(theirs) * 1_000 <= theirs, "{name}: {ours} thousandths, published {theirs}");
}

/// The policy waits less than the best published one without hindsight (58.9 and 65.1), and its worst job is no
/// worse than twice the worst under EASY (14,805 and 10,953; 262,194 s and 459,740 s).
fn waits_less(policy: &str, name: &str, mean: u64, worst: u64, worst_wait_s: u64) {
    let (trace, _) = log(name);
    let schedule = run(&trace, &Policy::by_name(policy).expect("a policy"), Options::default());
    let metrics = schedule.metrics(&trace);
    println!("{name}: {metrics:?}");
    assert_eq!(metrics.jobs as usize, trace.jobs.len());
    assert!(metrics.bounded_slowdown_mean <= mean * 1_000, "{name}: {metrics:?}");
    assert!(metrics.bounded_slowdown_max <= 2 * worst * 1_000, "{name}: {metrics:?}");
    assert!(metrics.wait_max <= 2 * worst_wait_s * 1_000, "{name}: {metrics:?}");
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn the_ratio_policy_waits_less_on_kth_sp2() {
    waits_less("ratio", "kth-sp2", 58, 14_805, 262_194);
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn the_ratio_policy_waits_less_on_sdsc_sp2() {
    waits_less("ratio", "sdsc-sp2", 65, 10_953, 459_740);
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn easy_backfill_wait_times_on_kth_sp2_are_as_published() {
    agrees("kth-sp2");
}

#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn easy_backfill_wait_times_on_sdsc_sp2_are_as_published() {
    agrees("sdsc-sp2");
}

fn jobs(rows: &[(u64, u64, u32, u64)]) -> Trace {
    let line = |(at, (submit, duration, gpus, limit)): (usize, &(u64, u64, u32, u64))| {
        format!("{at},{submit},{duration},{gpus},{limit},u{}\n", at % 40)
    };
    let text: String = rows.iter().enumerate().map(line).collect();
    let text = format!("id,submit_s,duration_s,gpus,requested_s,tenant\n{text}");
    read(("jobs", &text), ("nodes", "name,gpus\nn,10\n")).expect("a well-formed trace")
}

#[test]
fn easy_backfill_starts_a_small_job_only_if_it_delays_no_reservation() {
    // 6 of 10 run until 100 and 8 wait for them. The 4 that might end at 101 wait too; 2 that run on find room beside
    // the 8, and the last 2 may end at 100.
    let log = jobs(&[(0, 100, 6, 100), (1, 50, 8, 50), (2, 90, 4, 99), (3, 20, 2, 200), (4, 20, 2, 96)]);
    assert_eq!(waits(&log, Queue::Fifo), [0, 99, 148, 147, 146].map(Some));
    assert_eq!(waits(&log, Queue::FifoSkip), [0, 111, 0, 89, 88].map(Some));
    assert_eq!(waits(&log, Queue::Easy { depth: 1 }), [0, 99, 148, 0, 0].map(Some));
}

/// The starts up to a given time don't depend on the durations of unfinished jobs. The test shuffles those durations,
/// keeping the jobs unfinished.
#[test]
fn baseline_policies_do_not_use_run_times_that_are_not_yet_known() {
    let mut rng = Rng::new(7);
    let mut draw = |most: usize| rng.below(most) as u64;
    let rows: Vec<(u64, u64, u32, u64)> = (0..400)
        .map(|at| {
            let limit = [20, 60, 300, 900][draw(4) as usize];
            (at * 9 + draw(9), 1 + draw(limit as usize), 1 + draw(10) as u32, limit)
        })
        .collect();
    let log = jobs(&rows);
    for queue in
        [Queue::Fifo, Queue::FifoSkip, Queue::Easy { depth: 1 }, Queue::Easy { depth: 9 }, Queue::ResponseRatio]
    {
        let first = waits(&log, queue);
        for moment in [500, 1_500, 3_000] {
            let start = |job: usize, waits: &[Option<u64>]| log.jobs[job].submit_s + waits[job].expect("it starts");
            let ended = |job: usize| start(job, &first) + log.jobs[job].duration_s <= moment;
            let rest: Vec<usize> = (0..rows.len()).filter(|job| !ended(*job)).collect();
            let mut other = log.clone();
            for (at, job) in rest.iter().enumerate() {
                let dealt = log.jobs[rest[rest.len() - 1 - at]].duration_s;
                let passed = moment.saturating_sub(start(*job, &first));
                let of = &mut other.jobs[*job];
                of.duration_s = dealt.max(passed + 1).min(of.requested_s.unwrap_or(u64::MAX));
            }
            let changed =
                (0..rows.len()).filter(|job| other.jobs[*job].duration_s != log.jobs[*job].duration_s).count();
            assert!(changed > rest.len() / 4, "too few durations changed");
            let second = waits(&other, queue);
            let until = |waits: &[Option<u64>]| -> Vec<u64> {
                (0..rows.len()).map(|job| start(job, waits)).filter(|start| *start <= moment).collect()
            };
            assert_eq!(until(&first), until(&second), "{queue:?} until {moment}");
        }
    }
}

/// The same property under time slicing, for every interval in which a job holds GPUs.
#[test]
fn future_durations_do_not_affect_time_slicing() {
    let mut rng = Rng::new(11);
    let line = |at: usize, rng: &mut Rng| {
        let duration = [300, 2_000, 9_000, 40_000][rng.below(4)] + rng.below(300);
        format!("{at},{},{duration},{}\n", at * 1_700 + rng.below(900), 1 + rng.below(8))
    };
    let rows: String = (0..300).map(|at| line(at, &mut rng)).collect();
    let text = format!("id,submit_s,duration_s,gpus\n{rows}");
    let log = read(("jobs", &text), ("nodes", "name,gpus\nm,8\nn,8\n")).expect("a well-formed trace");
    let default = Policy::by_name("default").expect("a policy");
    let first = run(&log, &default, Options::default());
    assert!(first.metrics(&log).preemptions > 50, "too few preemptions to tell");
    for moment in [90_000, 250_000, 420_000] {
        let held = |schedule: &Schedule, job: usize| -> u64 {
            let intervals =
                schedule.intervals.iter().filter(|interval| interval.job == job && interval.from_s < moment);
            intervals.map(|interval| interval.until_s.min(moment) - interval.from_s).sum()
        };
        let ends = |job: usize| first.outcomes[job].expect("it ends").end_s;
        let rest: Vec<usize> = (0..log.jobs.len()).filter(|job| ends(*job) > moment).collect();
        let mut other = log.clone();
        for (at, job) in rest.iter().enumerate() {
            let dealt = log.jobs[rest[rest.len() - 1 - at]].duration_s;
            other.jobs[*job].duration_s = dealt.max(held(&first, *job) + 1);
        }
        let second = run(&other, &default, Options::default());
        let until = |schedule: &Schedule| {
            let intervals = schedule.intervals.iter().filter(|interval| interval.from_s <= moment);
            let mut intervals: Vec<_> =
                intervals.map(|interval| (interval.from_s, interval.job, interval.until_s.min(moment))).collect();
            intervals.sort_unstable();
            intervals
        };
        assert!(until(&first) == until(&second), "other decisions until {moment}");
    }
}

#[test]
fn a_job_that_waited_a_week_outranks_any_response_ratio() {
    // Of two that wait for the first, the shorter one has the higher ratio, but not when the other has waited a week.
    let starts = |until: u64| -> Vec<Option<u64>> {
        let rows = [(0, until, 10, until), (0, 50_000, 10, 50_000), (until - 100_000, 100, 10, 100)];
        let log = jobs(&rows);
        let waits = waits(&log, Queue::ResponseRatio).into_iter().zip(&log.jobs);
        waits.map(|(wait, job)| wait.map(|wait| wait + job.submit_s)).collect()
    };
    let week = 7 * 86_400;
    assert_eq!(starts(week - 1), [Some(0), Some(week + 99), Some(week - 1)]);
    assert_eq!(starts(week), [Some(0), Some(week), Some(week + 50_000)]);
}

/// By job, (first start, end, preemptions).
fn outcomes(jobs: &str, nodes: &str, pooled: bool) -> Vec<Option<(u64, u64, u32)>> {
    let jobs = format!("id,submit_s,duration_s,gpus,tenant\n{jobs}");
    let log = read(("jobs", &jobs), ("nodes", nodes)).expect("a well-formed trace");
    let options = Options { pooled, ..Options::default() };
    let schedule = run(&log, &Policy::by_name("default").expect("a policy"), options);
    schedule.outcomes.iter().map(|outcome| outcome.map(|it| (it.start_s, it.end_s, it.preemptions))).collect()
}

#[test]
fn a_new_job_preempts_a_long_running_one_after_its_minimum_run_time() {
    // The first is old after 1,200 s but may be preempted from 1,800 s on; it loses 60 s. The third fits beside the second.
    let jobs = "a,0,10000,10,x\nb,1000,100,1,x\nc,1790,100,9,x\n";
    let of = outcomes(jobs, "name,gpus\nn,10\n", false);
    assert_eq!(of, [Some((0, 10_160, 1)), Some((1_800, 1_900, 0)), Some((1_800, 1_900, 0))]);
    // A young job is never preempted.
    let of = outcomes("a,0,2000,5,x\nb,1900,100,10,x\n", "name,gpus\nn,10\n", false);
    assert_eq!(of, [Some((0, 2_000, 0)), Some((2_000, 2_100, 0))]);
}

#[test]
fn a_job_that_waited_long_is_not_preempted_for_a_new_one() {
    // The second waits for the first, which has a time limit and is not preempted; the third would take its turn from the second.
    let starts = |long: u64| -> Vec<u64> {
        let head = "id,submit_s,duration_s,gpus,requested_s\n";
        let jobs = format!("{head}a,0,{long},1,{long}\nb,0,50000,1,\nc,{},100,1,\n", long + 40_000);
        let log = read(("jobs", &jobs), ("nodes", "name,gpus\nm,1\n")).expect("a well-formed trace");
        let schedule = run(&log, &Policy::by_name("default").expect("a policy"), Options::default());
        schedule.outcomes.iter().map(|outcome| outcome.expect("it runs").start_s).collect()
    };
    let long = 64 * 3_600;
    assert_eq!(starts(long), [0, long, long + 50_000]);
    assert_eq!(starts(long - 1), [0, long - 1, long - 1 + 40_000]);
}

#[test]
fn each_preemption_lengthens_the_jobs_next_time_slice() {
    // Young ones come all the time. It is old after 1,500 s with its 8 GPUs, and loses 60 s each time.
    let young: String = (0..11_000).step_by(10).map(|at| format!("y{at},{at},1,1\n")).collect();
    let jobs = format!("id,submit_s,duration_s,gpus\na,0,12000,8\n{young}");
    let log = read(("jobs", &jobs), ("nodes", "name,gpus\nm,8\n")).expect("a well-formed trace");
    let schedule = run(&log, &Policy::by_name("default").expect("a policy"), Options::default());
    let own = schedule.intervals.iter().filter(|interval| interval.job == 0);
    let own: Vec<u64> = own.map(|interval| interval.until_s - interval.from_s).collect();
    assert_eq!(own, [1_800, 3_600, 5_400, 12_000 + 3 * 60 - 10_800]);
}

#[test]
fn borrowed_gpus_are_reclaimed() {
    let nodes = "name,gpus,gpu_type\nm,5,x\nn,5,y\n";
    let jobs = "a,0,9000,10,x\nb,2000,100,5,y\nc,2000,100,5,x\n";
    // Within 100 s the second has its share; the third has its tenant's own, which the first can't use alone.
    let of = outcomes(jobs, nodes, true);
    assert_eq!(of, [Some((0, 9_160, 1)), Some((2_000, 2_100, 0)), Some((2_000, 2_100, 0))]);
    // Without pooling, the first job fits nowhere.
    assert_eq!(outcomes(jobs, nodes, false), [None, Some((2_000, 2_100, 0)), Some((2_000, 2_100, 0))]);
}

#[test]
fn the_default_policy_places_gpu_fractions() {
    let jobs = "id,submit_s,duration_s,gpus,gpu_milli\na,0,10,1,500\nb,0,10,1,500\nc,0,10,1,500\n";
    let log = read(("jobs", jobs), ("nodes", "name,gpus\nm,1\n")).expect("a well-formed trace");
    let schedule = run(&log, &Policy::by_name("default").expect("a policy"), Options::default());
    assert_eq!([0, 1, 2].map(|job| schedule.wait_s(&log, job)), [0, 0, 10].map(Some));
}

#[test]
fn the_availability_profile_finds_the_earliest_gap() {
    let mut profile = Profile::new(10);
    profile.take(0, 100, 6);
    profile.take(150, 200, 8);
    assert_eq!(profile.earliest(0, 50, 4), Some(0));
    assert_eq!(profile.earliest(0, 50, 5), Some(100));
    assert_eq!(profile.earliest(0, 51, 5), Some(200));
    assert_eq!(profile.earliest(0, 1, 11), None);
    assert_eq!(profile.earliest(120, 30, 10), Some(120));
    assert_eq!(profile.earliest(121, 30, 10), Some(200));
    let availability = profile.availability(0);
    assert_eq!([2, 4, 5].map(|gpus| availability.until(gpus)), [Some(u64::MAX), Some(150), None]);
    profile.give(40, 100, 6);
    profile.give(150, 200, 8);
    profile.advance(40);
    assert!(profile.fits(40, u64::MAX, 10));
    assert_eq!((profile.free_at(40), profile.free_at(150)), (10, 10));
}

#[test]
#[ignore = "the planner takes minutes on a whole log: run with --release and ARES_TEST_DATA"]
fn the_pooled_philly_trace_gives_each_tenant_its_share() {
    let [jobs, nodes] = ["jobs.csv.gz", "nodes.csv"].map(|kind| unpacked(&format!("philly.{kind}")));
    let mut log = read(("jobs", &jobs), ("nodes", &nodes)).expect("a well-formed trace");
    log.jobs.retain(|job| (2_592_000..7_862_400).contains(&job.submit_s));
    let default = Policy::by_name("default").expect("a policy");
    let pooled = run(&log, &default, Options { pooled: true, ..Options::default() });
    let (metrics, shortfall) = (pooled.metrics(&log), pooled.shortfall(&log, &shares(&log, true)));
    println!("pooled: shortfall {shortfall}, {metrics:?}");
    assert!(shortfall < 200 && metrics.jct_mean <= 14_250_000, "shortfall {shortfall}, {metrics:?}");
    assert_eq!(metrics.jobs, 38_128);
}

#[test]
#[ignore = "the planner takes minutes on a whole log: run with --release and ARES_TEST_DATA"]
fn the_default_policy_waits_less_on_kth_sp2() {
    waits_less("default", "kth-sp2", 58, 14_805, 262_194);
}

#[test]
#[ignore = "the planner takes minutes on a whole log: run with --release and ARES_TEST_DATA"]
fn the_default_policy_waits_less_on_sdsc_sp2() {
    waits_less("default", "sdsc-sp2", 65, 10_953, 459_740);
}
