//! The answer to "why does my job wait": the reason, the holders, the interval of the start, and changes that hold what
//! they promise.

use crate::site::{NodeModel, Site, gpus, hgx, mock_v100, on_nodes};
use scheduling::explain::why::{HeldResource, why};
use scheduling::explain::{feasibility_view, infeasibility};
use scheduling::plan::{Cache, Limits, plan};
use scheduling::queue::fair_share::queue;
use scheduling::{Forecast, Start, Why};
use statemachine::command::{Command, NodeOut, SetPolicy, SetTenant};
use statemachine::settings::OrderBy;
use statemachine::spec::Shape;
use statemachine::{JobId, State, TaskKey};

const MINUTE: u64 = 60_000;
const GRACE: u64 = 10_000;

fn submit(site: &mut Site, shape: Shape, limit_ms: u64) -> JobId {
    site.submit_limited("default", shape, 0, &[], limit_ms)
}

fn ask(site: &Site, job: JobId) -> Why {
    why(&site.state, &mut Cache::default(), site.state.front_task(job), &site.silent_nodes).expect("it waits")
}

/// From now, in ms.
fn wait(site: &Site, start: Start) -> Option<u64> {
    match start {
        Start::Now => Some(0),
        Start::At(at_ms) => Some(at_ms - site.state.meta.clock_ms),
        Start::Unknown => None,
    }
}

fn asks(why: &Why) -> Vec<(&str, bool)> {
    why.changes.iter().map(|change| (change.ask.as_str(), change.start == Start::Now)).collect()
}

#[test]
fn a_job_that_fits_starts_now_and_reports_its_placement() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let job = submit(&mut site, gpus(2), 0);
    let why = ask(&site, job);
    assert_eq!((why.reason.code(), why.soonest, why.latest), ("SOON", Start::Now, Start::Now));
    assert_eq!(why.placed.expect("a placement").parts[0].gpu_order, [0, 1]);
    assert!(why.changes.is_empty() && why.holders.is_empty());
}

#[test]
fn why_reports_nothing_for_an_array_whose_tasks_all_run() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    let array = site.submit_array("default", gpus(1), 2, 0);
    assert_eq!(site.start().len(), 2);
    let task = site.state.front_task(array);
    assert!(why(&site.state, &mut Cache::default(), task, &site.silent_nodes).is_none());
}

#[test]
fn why_lists_the_running_jobs_that_must_end_on_a_busy_node() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    let long = submit(&mut site, gpus(4), 20 * MINUTE);
    let short = submit(&mut site, gpus(2), 5 * MINUTE);
    site.start();
    let job = submit(&mut site, gpus(4), 10 * MINUTE);
    let why = ask(&site, job);
    assert_eq!(why.reason.to_string(), "needs 4 GPUs on one node; the best candidate, n01, has 2 free");
    let holders: Vec<_> =
        why.holders.iter().map(|holder| (holder.job, holder.gpus, holder.ends_ms.is_some())).collect();
    assert_eq!(holders, [(short, 2, true)], "job {long} need not end first");
    assert!(wait(&site, why.soonest).unwrap() <= 1);
    let latest = wait(&site, why.latest).unwrap();
    assert!((5 * MINUTE..=5 * MINUTE + GRACE).contains(&latest), "{latest} ms");
    assert_eq!(asks(&why), [("--gpus 2", true)]);
}

#[test]
fn why_names_the_resource_through_which_a_job_is_in_the_way() {
    let many_cores = Shape { cores_per_rank: 60, ..gpus(1) };
    let much_memory = Shape { mem_mib_per_rank: 600 << 10, ..gpus(1) };
    let cases = [(gpus(5), None), (many_cores, Some(HeldResource::Cores)), (much_memory, Some(HeldResource::Memory))];
    for (shape, through) in cases {
        let mut site = Site::default();
        site.join("n01", hgx("h100"));
        let running = submit(&mut site, shape.clone(), 10 * MINUTE);
        site.start();
        let job = submit(&mut site, shape, 10 * MINUTE);
        let holders: Vec<_> = ask(&site, job).holders.iter().map(|holder| (holder.job, holder.through)).collect();
        assert_eq!(holders, [(running, through)]);
    }
}

#[test]
fn the_start_estimate_accounts_for_jobs_ahead_in_the_queue() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    submit(&mut site, gpus(4), 10 * MINUTE);
    site.start();
    let first = submit(&mut site, gpus(4), 10 * MINUTE);
    let second = submit(&mut site, gpus(4), 10 * MINUTE);
    let length = 10 * MINUTE + GRACE;
    for (job, soonest, latest) in [(first, 0, length), (second, length / 10, 2 * length)] {
        let why = ask(&site, job);
        let within = |start, expected| wait(&site, start).unwrap().abs_diff(expected) <= 10;
        assert!(within(why.soonest, soonest) && within(why.latest, latest), "job {job}: {why:?}");
    }
    let why = ask(&site, second);
    assert!(why.assumes.iter().any(|text| text.starts_with("1 job is ahead of it")), "{:?}", why.assumes);
    let outlook = Forecast::new(&site.state, &mut Cache::default(), &site.silent_nodes, 10_000);
    assert_eq!(outlook.start(TaskKey::only(second)), why.latest, "ares queue says the same");
}

#[test]
fn the_start_estimate_accounts_for_all_tasks_of_an_array_ahead() {
    for (order, nice) in [(OrderBy::Fair, -5), (OrderBy::Fifo, 0)] {
        let mut site = Site::default();
        site.policy(SetPolicy { order: Some(order), ..SetPolicy::default() });
        site.join("n01", hgx("h100"));
        submit(&mut site, gpus(8), 10 * MINUTE);
        site.start();
        site.submit_array_nice(gpus(8), 3, 10 * MINUTE, nice);
        let job = submit(&mut site, gpus(8), 10 * MINUTE);
        let why = ask(&site, job);
        let latest = wait(&site, why.latest).expect("all have limits");
        assert!(latest.abs_diff(4 * (10 * MINUTE + GRACE)) <= 10, "{order:?}: {latest} ms");
        assert!(why.assumes.iter().any(|text| text.starts_with("3 jobs are ahead of it")), "{:?}", why.assumes);
        let outlook = Forecast::new(&site.state, &mut Cache::default(), &site.silent_nodes, 10_000);
        assert_eq!(outlook.start(TaskKey::only(job)), why.latest, "ares queue says the same");
    }
}

/// The planner remembers that nodes idle for the gang. Without that the shorter job would go before it.
#[test]
fn why_does_not_promise_gpus_that_the_planner_reserves_for_a_gang() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    site.join("n02", hgx("h100"));
    submit(&mut site, gpus(2), 10 * MINUTE);
    site.start();
    let gang = site.submit_by("bob", on_nodes(2).gpus(8), 0, 60 * MINUTE);
    let carryover = site.plan().carryover(&site.state);
    let short = site.submit_by("cem", gpus(1), 0, 20 * MINUTE);
    site.wait_ms(MINUTE);
    let limits = Limits { carryover, ..Limits::default() };
    assert_eq!(plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes).places, []);
    let why = ask(&site, short);
    assert_eq!((why.reason.code(), why.holders[0].job), ("RESERVED", gang));
    let outlook = Forecast::new(&site.state, &mut Cache::default(), &site.silent_nodes, 10_000);
    assert_eq!(outlook.start(TaskKey::only(short)), why.latest);
}

#[test]
fn a_drained_node_is_reported_even_behind_a_long_queue() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    let out = site.join("n02", hgx("h100"));
    site.out(out);
    for _ in 0..3_000 {
        site.submit_by("ann", gpus(1), 1, 60 * MINUTE);
    }
    site.start();
    let job = site.submit_by("bob", gpus(8), 0, 60 * MINUTE);
    let why = ask(&site, job);
    assert_eq!(why.reason.code(), "GPUS_BUSY");
    assert!(why.assumes.iter().any(|text| text == "n02 is out of service: maintenance"), "{:?}", why.assumes);
}

#[test]
fn unhealthy_gpus_are_reported_with_repair_advice() {
    let mut site = Site::default();
    let sick = site.join("n01", mock_v100());
    site.join("n02", mock_v100());
    site.sick(sick, 1);
    site.sick(sick, 3);
    submit(&mut site, gpus(4), 0);
    site.start();
    let job = submit(&mut site, gpus(4), 0);
    let why = ask(&site, job);
    let wanted = "needs 4 GPUs on one node; the best candidate, n01, has 2 free; 2 GPUs are unhealthy; 1 node has too few healthy GPUs";
    assert_eq!(why.reason.to_string(), wanted);
    let expected = "n01 has too few healthy GPUs: GPUs 1, 3 QUARANTINED: fell off the bus; reboot the node, or run ares \
         node resume n01 --gpus once the GPUs are repaired";
    assert!(why.assumes.iter().any(|text| text == expected), "{:?}", why.assumes);
    // The same if no other node could run it.
    let all = submit(&mut site, on_nodes(2).gpus(4), 0);
    let why = ask(&site, all);
    assert_eq!(why.reason.code(), "NODES_OUT");
    assert!(why.assumes.iter().any(|text| text == expected), "{:?}", why.assumes);
    // For a job that the sound GPUs can hold, the node is as good as others.
    let small = submit(&mut site, gpus(2), 0);
    assert!(site.why_notes(small).iter().all(|text| !text.contains("healthy")));
}

#[test]
fn infeasibility_is_reported_before_any_other_reason() {
    let mut site = Site::default();
    let hopeless = |site: &Site, job: JobId| {
        let job = &site.state.jobs.get(&job).expect("it is there").value;
        let of = |state: &State| infeasibility(state, &mut Cache::default(), job);
        assert_eq!(of(&feasibility_view(&site.state)), of(&site.state));
        of(&site.state).map(|reason| reason.code())
    };
    let early = submit(&mut site, gpus(9), 0);
    assert_eq!(hopeless(&site, early), None, "machines are still to come");
    let out = site.join("n01", mock_v100());
    site.out(out);
    let fits = submit(&mut site, gpus(4), 0);
    assert_eq!((hopeless(&site, fits), hopeless(&site, early)), (None, Some("NEVER")));
    let other = site.submit_for("default", gpus(1), 0, &["h200"]);
    site.command(Command::Hold { job: other });
    assert_eq!(hopeless(&site, other), Some("NO_SUCH_GPU_TYPE"));
    let large = submit(&mut site, Shape { mem_mib_per_rank: 1 << 30, ..gpus(0) }, 0);
    assert_eq!(hopeless(&site, large), Some("NEVER"));
    let fans = statemachine::command::CreateReservation {
        name: "fans".into(),
        maintenance: true,
        nodes: statemachine::command::NodeSelection { names: vec!["n01".into()], ..Default::default() },
        duration_ms: 600_000,
        ..Default::default()
    };
    site.command(Command::CreateReservation(Box::new(fans)));
    assert_eq!(hopeless(&site, fits), None, "a maintenance ends");
    let limit_gpus = Some(Some(2));
    site.tenant(SetTenant { name: "lab".into(), parent: Some(String::new()), limit_gpus, ..SetTenant::default() });
    let (over, within) = (site.submit_for("lab", gpus(3), 0, &[]), site.submit_for("lab", gpus(2), 0, &[]));
    assert_eq!((hopeless(&site, over), hopeless(&site, within)), (Some("QUOTA"), None));
}

#[test]
fn a_preempting_jobs_start_estimate_is_the_end_of_the_victims_grace_period() {
    let mut site = Site::default();
    site.urgent_and_low();
    let node = site.join("n01", mock_v100());
    let low = site.submit_of("low", "default", gpus(4));
    let token = site.start()[0];
    site.started(token);
    let urgent = site.submit_of("high", "default", gpus(4));
    let starts_in = |site: &Site| {
        let why = ask(site, urgent);
        assert_eq!((why.reason.code(), wait(site, why.soonest)), ("PREEMPTING", Some(0)));
        let outlook = Forecast::new(&site.state, &mut Cache::default(), &site.silent_nodes, 10_000);
        assert_eq!(outlook.start(TaskKey::only(urgent)), why.latest, "ares queue says the same");
        wait(site, why.latest)
    };
    assert_eq!(starts_in(&site), Some(GRACE), "before the planner has ended it");
    let made = site.plan().preempts.remove(0);
    site.command(Command::Preempt(made));
    assert_eq!(starts_in(&site), Some(GRACE));
    site.wait_ms(GRACE / 2);
    assert!(starts_in(&site).is_some_and(|ms| (1..=GRACE / 2).contains(&ms)));
    site.silent_nodes.insert(node);
    assert_eq!(starts_in(&site), None);
    let why = ask(&site, urgent);
    assert_eq!(why.holders.iter().map(|holder| (holder.job, holder.ends_ms)).collect::<Vec<_>>(), [(low, None)]);
    assert!(why.assumes.iter().any(|text| text.starts_with("n01 is not responding")), "{:?}", why.assumes);
}

/// The notes of `why` for a job that was preempted at the end of its time slice on the only node.
fn notes_after_time_slice(next: impl FnOnce(&mut Site) -> JobId) -> (JobId, Vec<String>) {
    let mut site = Site::default();
    site.urgent_and_low();
    site.policy(SetPolicy { turn_gpu_ms: Some(200 * MINUTE), ..SetPolicy::default() });
    site.join("n01", hgx("h100"));
    let notebook = site.submit_of("low", "default", gpus(8));
    let token = site.start()[0];
    site.started(token);
    site.wait_ms(60 * MINUTE);
    let next = next(&mut site);
    let made = site.plan().preempts.remove(0);
    assert_eq!(made.victims, [token]);
    site.command(Command::Preempt(made));
    site.drain(token);
    assert_eq!(site.start().len(), 1);
    (next, site.why_notes(notebook))
}

#[test]
fn why_names_the_jobs_ahead_of_one_that_used_its_time_slice() {
    let (sweep, notes) = notes_after_time_slice(|site| site.submit_array_by("ann", "low", gpus(8), 50, 0));
    let first = format!("jobs that have not used theirs go first: job {sweep} with its 49 tasks");
    let then = "it goes first after a total wait of 2 d 16 h";
    assert!(notes.contains(&format!("it has used its time slice, so {first}; {then}")), "{notes:?}");
    let (_, notes) = notes_after_time_slice(|site| site.submit_of("low", "default", gpus(8)));
    assert!(notes.contains(&format!("it has used its time slice, so no job is preempted for it; {then}")), "{notes:?}");
}

const USES_LESS: &str = "its current usage is lower relative to its weight, which counts more than past usage";

/// `ares report share` says that b is owed some GPU time, and a is not.
#[test]
fn current_usage_outweighs_an_hour_of_past_usage_in_the_order() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    for name in ["a", "b"] {
        site.tenant(SetTenant { name: name.into(), parent: Some(String::new()), ..SetTenant::default() });
    }
    site.submit_for("a", gpus(8), 0, &[]);
    let past = site.start()[0];
    site.started(past);
    site.wait_ms(60 * MINUTE);
    site.finish(past);
    for (tenant, count) in [("a", 3), ("b", 4), ("default", 1)] {
        site.submit_for(tenant, gpus(count), 0, &[]);
    }
    assert_eq!(site.start().len(), 3);
    let [of_b, of_a] = ["b", "a"].map(|tenant| site.submit_for(tenant, gpus(1), 0, &[]));
    let order: Vec<JobId> = queue(&site.state).map(|key| key.task.job).collect();
    assert_eq!(order, [of_a, of_b]);
    let shares = site.state.shares();
    let owed = ["a", "b"].map(|name| shares[site.state.index.tenant_by_name.get(name).unwrap()].owed_gpu_ms);
    assert!(owed[0] < 0 && owed[1] > 0, "{owed:?}");
    let notes = site.why_notes(of_b);
    assert!(notes.contains(&format!("tenant a goes first: {USES_LESS}")), "{notes:?}");
}

#[test]
fn only_jobs_that_must_end_first_are_listed_as_holders() {
    // A notebook beside a short job, and two notebooks, of which the older one is taken to end first.
    for (runs, wants, held) in [([(3, 0), (5, MINUTE)], 5, 1), ([(4, 0), (4, 0)], 4, 0)] {
        let mut site = Site::default();
        site.join("n01", hgx("h100"));
        let jobs = runs.map(|(count, limit_ms)| {
            let job = submit(&mut site, gpus(count), limit_ms);
            assert_eq!(site.start().len(), 1);
            job
        });
        let job = submit(&mut site, gpus(wants), MINUTE);
        let holders: Vec<JobId> = ask(&site, job).holders.iter().map(|holder| holder.job).collect();
        assert_eq!(holders, [jobs[held]], "{runs:?}");
    }
}

#[test]
fn an_urgent_job_reports_that_nothing_is_preemptible() {
    let mut site = Site::default();
    site.urgent_and_low();
    site.join("n01", hgx("h100"));
    site.submit_of("", "default", gpus(8));
    site.start();
    let urgent = site.submit_of("high", "default", gpus(8));
    let notes = site.why_notes(urgent);
    assert!(
        notes.iter().any(|text| text == "it cannot preempt: no running job has a --preemptible priority class"),
        "{notes:?}"
    );
}

/// No node is kept for the first job, since its start is two days away, and a later one takes half of it for longer.
#[test]
fn queue_and_why_agree_on_the_start_if_a_later_job_has_a_planned_start() {
    const DAY: u64 = 24 * 60 * MINUTE;
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    for limit_ms in [2 * DAY, 60 * MINUTE] {
        submit(&mut site, gpus(4), limit_ms);
    }
    site.start();
    let whole = submit(&mut site, gpus(8), 60 * MINUTE);
    let half = submit(&mut site, gpus(4), 3 * DAY);
    let kept: Vec<JobId> = site.plan().planned_starts.iter().map(|start| start.task.job).collect();
    assert_eq!(kept, [half]);
    let latest = ask(&site, whole).latest;
    assert!(wait(&site, latest).is_some_and(|ms| ms.abs_diff(2 * DAY + GRACE) <= 10), "{latest:?}");
    let outlook = Forecast::new(&site.state, &mut Cache::default(), &site.silent_nodes, 10_000);
    assert_eq!(outlook.start(TaskKey::only(whole)), latest);
}

#[test]
fn why_names_the_tenant_that_is_scheduled_first() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    for name in ["lab", "other"] {
        site.tenant(SetTenant { name: name.into(), parent: Some(String::new()), ..SetTenant::default() });
    }
    site.submit_limited("lab", gpus(8), 0, &[], 60 * MINUTE);
    site.start();
    let job = site.submit_limited("lab", gpus(8), 0, &[], 60 * MINUTE);
    site.submit_limited("other", gpus(8), 0, &[], 60 * MINUTE);
    let notes = site.why_notes(job);
    assert!(notes.contains(&format!("tenant other goes first: {USES_LESS}")), "{notes:?}");
    let guaranteed = Some([("h100".into(), 8)].into());
    let set = SetTenant { name: "other".into(), guaranteed, ..SetTenant::default() };
    site.command(Command::SetTenant(Box::new(set)));
    let notes = site.why_notes(job);
    assert!(
        notes.iter().any(|text| text == "tenant other goes first: it uses less than it is guaranteed"),
        "{notes:?}"
    );
}

#[test]
fn behind_a_job_without_a_limit_no_latest_start_is_reported() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    submit(&mut site, gpus(4), 0);
    site.start();
    let job = submit(&mut site, gpus(1), MINUTE);
    let why = ask(&site, job);
    assert_eq!(why.latest, Start::Unknown);
    assert!(wait(&site, why.soonest).unwrap() <= 1);
    assert_eq!(why.holders[0].ends_ms, None);
    assert!(why.assumes.iter().any(|text| text.contains("has no time limit")), "{:?}", why.assumes);
}

#[test]
fn unkillable_processes_have_no_estimated_end() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let first = submit(&mut site, gpus(4), 10 * MINUTE);
    site.start();
    site.cancel(first);
    let job = submit(&mut site, gpus(4), MINUTE);
    assert_ne!(ask(&site, job).latest, Start::Unknown, "it has its grace");
    site.wait_ms(GRACE + MINUTE);
    let why = ask(&site, job);
    assert_eq!((why.latest, why.holders[0].ends_ms), (Start::Unknown, None));
}

#[test]
fn the_start_estimate_counts_leaderless_time_against_a_running_jobs_limit() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    submit(&mut site, gpus(4), 10 * MINUTE);
    let token = site.start()[0];
    site.started(token);
    let waits = submit(&mut site, gpus(4), MINUTE);
    let task = site.state.front_task(waits);
    let mut cache = Cache::default();
    let mut starts_in = |site: &Site| {
        let why = why(&site.state, &mut cache, task, &site.silent_nodes).expect("it waits");
        wait(site, why.latest).expect("the other job has a limit")
    };
    let before = starts_in(&site);
    // For so long there was no leader.
    site.state.meta.paused_ms += 4 * MINUTE;
    assert_eq!(starts_in(&site), before - 4 * MINUTE);
}

#[test]
fn resuming_a_node_that_recovers_by_itself_is_not_suggested() {
    let mut site = Site::default();
    let node = site.join("n01", mock_v100());
    let out = NodeOut { reason: "DISK_FULL: no room".into(), evict_in_ms: None, cause: None };
    site.command(Command::NodeAdmin { node, out: Some(out) });
    let job = submit(&mut site, gpus(4), MINUTE);
    assert!(asks(&ask(&site, job)).is_empty());
}

#[test]
fn why_suggests_a_time_limit_that_fits_before_a_planned_start() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    submit(&mut site, gpus(2), 10 * MINUTE);
    site.start();
    let whole = submit(&mut site, gpus(4), MINUTE);
    let job = submit(&mut site, gpus(2), 0);
    let why = ask(&site, job);
    assert_eq!(why.reason.code(), "RESERVED");
    assert_eq!((why.holders.len(), why.holders[0].job, why.holders[0].waits), (1, whole, true));
    assert_eq!(asks(&why), [("--time-limit 9m", true)]);
}

#[test]
fn why_suggests_another_gpu_type_more_nodes_or_resuming_a_node() {
    let mut site = Site::default();
    site.join("v1", mock_v100());
    site.join("v2", mock_v100());
    let out = site.join("h1", hgx("h100"));
    site.join("h2", hgx("h100"));
    site.out(out);
    site.submit_limited("default", gpus(8), 0, &["h100"], 0);
    site.start();
    let job = site.submit_limited("default", gpus(8), 0, &["h100"], 0);
    assert_eq!(asks(&ask(&site, job)), [("ares node resume h1", true)]);
    let any = site.submit_limited("default", on_nodes(1).ranks(2).gpus(4), 1, &[], 0);
    let why = ask(&site, any);
    assert_eq!(
        asks(&why),
        [
            ("--nodes 2 --gpus-per-node 4 --ranks-per-node 1", true),
            ("--gpus 4 --ranks-per-node 2", true),
            ("ares node resume h1", true)
        ]
    );
    let small = site.submit_limited("default", gpus(4), 2, &["h100"], 0);
    assert_eq!(asks(&ask(&site, small))[0], ("--gpu-type v100", true));
}

#[test]
fn an_infeasible_job_gets_a_suggestion_that_fits() {
    let mut site = Site::default();
    site.join("n01", NodeModel { cores_by_numa: vec![4, 4], ..mock_v100() });
    let job = submit(&mut site, Shape { cores_per_rank: 20, ..gpus(1) }, 0);
    let why = ask(&site, job);
    assert_eq!((why.reason.code(), why.latest, asks(&why)), ("NEVER", Start::Unknown, vec![("--cores 8", true)]));
    let job = submit(&mut site, Shape { min_bandwidth_mbps: 90_000, ..gpus(2) }, 0);
    assert_eq!(asks(&ask(&site, job))[0], ("--min-bandwidth 40000MB/s", true));
}

#[test]
fn why_names_the_jobs_that_fill_a_quota_and_suggests_a_sufficient_one() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    site.tenant(SetTenant {
        name: "lab".into(),
        parent: Some(String::new()),
        limit_gpus: Some(Some(4)),
        ..SetTenant::default()
    });
    let runs = site.submit_for("lab", gpus(3), 0, &[]);
    submit(&mut site, gpus(1), 0);
    site.start();
    let job = site.submit_for("lab", gpus(2), 0, &[]);
    let why = ask(&site, job);
    assert_eq!(why.reason.code(), "QUOTA");
    assert_eq!(why.holders.iter().map(|holder| holder.job).collect::<Vec<_>>(), [runs]);
    let changes = [("--gpus 1", true), ("--tenant default", true), ("ares tenant set lab --limit-gpus 5", true)];
    assert_eq!(asks(&why), changes);
    site.tenant(SetTenant { name: "below".into(), parent: Some("lab".into()), ..SetTenant::default() });
    assert!(!asks(&ask(&site, job)).contains(&("--tenant below", true)), "the limit above binds it too");
}

#[test]
fn why_does_not_suggest_a_tenant_that_the_user_has_no_jobs_in() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    let limit_gpus = Some(Some(4));
    site.tenant(SetTenant { name: "lab".into(), parent: Some(String::new()), limit_gpus, ..SetTenant::default() });
    site.submit_for("lab", gpus(4), 0, &[]);
    site.submit_by("bob", gpus(1), 0, 0);
    site.start();
    let job = site.submit_for("lab", gpus(2), 0, &[]);
    assert!(asks(&ask(&site, job)).iter().all(|(ask, _)| !ask.starts_with("--tenant")));
}

/// A job without GPUs took most cores and memory of a node, all of whose GPUs are free.
#[test]
fn why_suggests_requesting_only_the_free_cores_and_memory() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    submit(&mut site, Shape { cores_per_rank: 60, mem_mib_per_rank: 600 << 10, ..gpus(0) }, 0);
    site.start();
    let job = submit(&mut site, gpus(8), 0);
    let why = ask(&site, job);
    assert_eq!((why.reason.code(), asks(&why)[0]), ("CORES_BUSY", ("--cores 36 --mem 434176MiB", true)));
}

#[test]
fn a_job_without_gpus_reports_why_gpu_jobs_block_it() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    let whole = submit(&mut site, gpus(8), 0);
    site.start();
    let job = submit(&mut site, gpus(0), 0);
    let why = ask(&site, job);
    assert_eq!((why.reason.code(), why.holders[0].job, why.holders[0].cores), ("CORES_BUSY", whole, 96));
    assert!(why.reason.advice().contains("by default, a GPU job holds all cores local to its GPUs"));
}

#[test]
fn why_reports_when_a_jobs_restore_hold_ends() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let job = submit(&mut site, gpus(1), 0);
    site.command(statemachine::Command::Restore { generation: 9, within_ms: 0 });
    assert!(ask(&site, job).reason.to_string().ends_with("waiting for n01 to report what ran since"));
    site.command(statemachine::Command::ConfirmDead { node: statemachine::NodeId(1), token: None });
    site.wait_ms(MINUTE);
    let why = ask(&site, job);
    assert!(why.reason.to_string().ends_with("the hold ends in 4 min 5 s at the latest"), "{}", why.reason);
    assert_eq!((wait(&site, why.soonest), why.latest), (Some(4 * MINUTE + 5_000 - 2), Start::Unknown));
    site.wait_ms(4 * MINUTE + 5_000);
    assert_ne!(ask(&site, job).reason.code(), "HELD");
}

#[test]
fn a_job_larger_than_its_tenants_quota_is_reported_as_infeasible() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    let limit = |gpus| SetTenant {
        name: "misc".into(),
        parent: Some(String::new()),
        limit_gpus: Some(Some(gpus)),
        ..SetTenant::default()
    };
    site.tenant(limit(4));
    let job = site.submit_for("misc", gpus(6), 0, &[]);
    let why = ask(&site, job);
    let wanted = "tenant \"misc\" may never use more than 4 GPUs, and this job needs 6: it cannot start";
    assert_eq!((why.reason.code(), why.reason.to_string().as_str()), ("QUOTA", wanted));
    assert_eq!(why.reason.advice(), "reduce the request to the limit, or ask an operator to raise the limit");
    assert_eq!(asks(&why), [("--gpus 4", true), ("ares tenant set misc --limit-gpus 6", true)]);
    // What the tenant uses now is not in the way.
    site.submit_for("misc", gpus(1), 5, &[]);
    site.start();
    let why = ask(&site, job);
    assert_eq!((why.reason.to_string().as_str(), why.holders.len()), (wanted, 0));
    let four = site.submit_for("misc", gpus(4), 0, &[]);
    assert!(ask(&site, four).reason.to_string().contains("uses 1 of its 4 GPUs"), "that one may wait");
}

#[test]
fn a_job_above_a_per_type_quota_is_infeasible_even_while_gpus_are_busy() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    site.tenant(SetTenant {
        name: "infra".into(),
        parent: Some(String::new()),
        limit_by_type: Some([("h100".to_owned(), 4)].into()),
        ..SetTenant::default()
    });
    submit(&mut site, gpus(8), 60 * MINUTE);
    site.start();
    let job = site.submit_for("infra", gpus(5), 0, &[]);
    let warning = |site: &Site| {
        let record = &site.state.jobs.get(&job).expect("it waits").value;
        infeasibility(&feasibility_view(&site.state), &mut Cache::default(), record).map(|reason| reason.to_string())
    };
    let wanted = "tenant \"infra\" may never use more than 4 h100 GPUs, and this job needs 5: it cannot start";
    assert_eq!((ask(&site, job).reason.to_string().as_str(), warning(&site).as_deref()), (wanted, Some(wanted)));
    site.join("n02", hgx("a100"));
    assert_eq!(warning(&site), None, "it may have these");
}

#[test]
fn why_names_a_job_ahead_that_has_no_time_limit() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    site.join("n02", hgx("h100"));
    submit(&mut site, gpus(8), 60 * MINUTE);
    submit(&mut site, gpus(4), 60 * MINUTE);
    site.start();
    let first = submit(&mut site, on_nodes(2).gpus(8), 0);
    let job = submit(&mut site, gpus(8), 120 * MINUTE);
    let why = ask(&site, job);
    assert_eq!(why.latest, Start::Unknown);
    let named = why.holders.iter().find(|holder| holder.waits).map(|holder| (holder.job, holder.gpus));
    assert_eq!(named, Some((first, 16)), "{why:?}");
    let expected = format!("behind job {first} (16 GPUs, no time limit), which goes first");
    assert!(why.assumes.iter().any(|text| text.starts_with(&expected)), "{:?}", why.assumes);
}

#[test]
fn a_requested_node_that_was_removed_is_reported() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    let gone = site.join("n02", hgx("h100"));
    site.out(gone);
    let job = site.submit_on("n02", gpus(2), 0);
    site.command(statemachine::Command::RemoveNode { node: gone });
    let why = ask(&site, job);
    assert_eq!((why.reason.code(), why.reason.to_string()), ("CONSTRAINT", "node n02 no longer exists".into()));
}

#[test]
fn a_held_job_has_a_reason_but_no_start_estimate() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let job = submit(&mut site, gpus(1), 0);
    site.command(statemachine::Command::Hold { job });
    let why = ask(&site, job);
    assert_eq!((why.reason.code(), why.soonest, why.latest), ("HELD", Start::Unknown, Start::Unknown));
    assert!(!why.reason.advice().is_empty());
    assert!(
        scheduling::why(&site.state, &mut Cache::default(), TaskKey::only(JobId(99)), &site.silent_nodes).is_none()
    );
}

#[test]
fn the_earliest_start_of_a_job_in_backoff_is_the_end_of_the_backoff() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let job = submit(&mut site, gpus(1), 0);
    let token = site.start()[0];
    site.fail_launch(token);
    let why = ask(&site, job);
    let scheduling::Reason::Backoff { in_ms, .. } = *why.reason else { panic!("{:?}", why.reason) };
    assert_eq!((wait(&site, why.soonest), why.latest), (Some(in_ms), Start::Unknown));
}

/// The tasks of the array started one after the other, so four GPUs are free a moment before eight.
#[test]
fn why_suggests_no_change_that_saves_only_a_negligible_wait() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    site.submit_array_nice(gpus(4), 2, 2 * MINUTE, 0);
    for token in site.start() {
        site.started(token);
    }
    let whole = submit(&mut site, gpus(8), 3 * MINUTE);
    let why = ask(&site, whole);
    assert!(matches!(why.latest, Start::At(_)), "{why:?}");
    assert!(why.changes.is_empty(), "{:?}", why.changes);
}

/// The promise of a change: a job with that request starts now.
#[test]
fn a_suggestion_marked_as_starting_now_starts_the_job_now() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    submit(&mut site, gpus(5), 30 * MINUTE);
    site.start();
    let job = submit(&mut site, gpus(8), 0);
    assert_eq!(asks(&ask(&site, job))[0], ("--gpus 3", true));
    site.command(statemachine::Command::Cancel { job });
    let job = submit(&mut site, gpus(3), 0);
    assert!(site.placed(&site.plan(), job).is_some());
}

#[test]
fn reason_codes_are_unique() {
    let names: Vec<&str> = scheduling::explain::reason::CODES.iter().map(|(name, ..)| *name).collect();
    let mut unique = names.clone();
    unique.sort_unstable();
    unique.dedup();
    assert_eq!(unique.len(), names.len());
    assert!(names.contains(&"SOON") && names.contains(&"RESERVED"));
}
