//! An estimated start moves only for a reported reason, and estimates agree with the leader's next plan.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::site::{Site, gpus, hgx, on_nodes};
use scheduling::explain::why::{Why, why, why_after};
use scheduling::plan::{Cache, Carryover, Limits, Plan, plan};
use scheduling::{Forecast, Start, carryover_of};
use statemachine::command::SetTenant;
use statemachine::{JobId, TaskKey, Token};

const MINUTE: u64 = 60_000;

/// An eight-GPU node on which `cem` runs `running` one-GPU jobs. Earlier ones were very short, so the next ones are
/// predicted to be, whatever their limit.
fn beside_short_jobs(running: usize) -> Site {
    let mut site = Site::default();
    site.join("n0", hgx("h100"));
    (0..2).for_each(|_| site.ran("cem", 10 * MINUTE, 100));
    (0..running).for_each(|_| _ = site.submit_by("cem", gpus(1), 0, 10 * MINUTE));
    site.start();
    site
}

/// What the leader plans after a cycle that it remembers.
fn next(site: &Site, carryover: &Arc<Carryover>) -> Plan {
    let limits = Limits { carryover: carryover.clone(), ..Limits::default() };
    plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes)
}

fn kept(plan: &Plan) -> Vec<JobId> {
    plan.planned_starts.iter().map(|start| start.task.job).collect()
}

fn why_with_carryover(site: &Site, job: JobId, carryover: &Arc<Carryover>) -> Why {
    let answer =
        why_after(&site.state, &mut Cache::default(), TaskKey::only(job), &site.silent_nodes, Some(carryover.clone()));
    answer.expect("it waits")
}

#[test]
fn a_small_job_does_not_overtake_a_planned_start_of_its_tenant() {
    let mut site = beside_short_jobs(0);
    // A third user's, or `cem` would rank behind `bob` anyway.
    (0..3).for_each(|_| _ = site.submit_by("dan", gpus(1), 0, 10 * MINUTE));
    site.start();
    let whole = site.submit_by("bob", gpus(8), 0, 60 * MINUTE);
    let carryover = site.plan().carryover(&site.state);
    let small = site.submit_by("cem", gpus(1), 0, 10 * MINUTE);
    site.wait_ms(MINUTE);
    assert!(site.placed(&site.plan(), small).is_some(), "it has the higher ratio by now");
    let plan = next(&site, &carryover);
    assert_eq!((plan.places.len(), kept(&plan)), (0, vec![whole]));
    // All replicas answer so, with the leader's memory or without it.
    let alone = why(&site.state, &mut Cache::default(), TaskKey::only(small), &site.silent_nodes).expect("it waits");
    for answer in [alone, why_with_carryover(&site, small, &carryover)] {
        assert_eq!((answer.reason.code(), answer.holders[0].job), ("RESERVED", whole));
    }
    // With a limit that ends before that start it uses what idles.
    let short = site.submit_by("cem", gpus(1), 0, 5 * MINUTE);
    assert_eq!(next(&site, &carryover).places.iter().map(|place| place.task.job).collect::<Vec<_>>(), [short]);
}

/// A shell loop submits them, with limits far above the half to whole minute that each takes.
#[test]
fn a_whole_node_job_starts_despite_a_backlog_of_small_jobs() {
    let mut site = Site::default();
    site.join("n0", hgx("h100"));
    (0..200).for_each(|_| _ = site.submit_by("ann", gpus(1), 0, 60 * MINUTE));
    let (mut carryover, mut ends, mut whole) = (Arc::default(), BTreeMap::<Token, u64>::new(), JobId::default());
    for second in 0..160 {
        site.wait_ms(1_000);
        let over: Vec<Token> = ends.iter().filter(|(_, end)| **end <= second).map(|(token, _)| *token).collect();
        for token in over {
            ends.remove(&token);
            site.finish(token);
        }
        if second == 90 {
            whole = site.submit_by("bob", gpus(8), 0, 60 * MINUTE);
        }
        let plan = next(&site, &carryover);
        carryover = plan.carryover(&site.state);
        for token in site.grant(&plan) {
            site.started(token);
            ends.insert(token, second + 30 + token.0 * 7_919 % 31);
        }
    }
    let task = site.state.tasks.get(&TaskKey::only(whole));
    assert!(task.is_some_and(|task| task.value.attempt > 0), "it starts once those that ran have ended");
}

/// Both need the whole node and no GPU is idle, so the shorter goes first. `why` reports that for the other.
#[test]
fn why_names_the_overtaking_job_and_the_cause() {
    let mut site = beside_short_jobs(8);
    let long = site.submit_by("bob", gpus(8), 0, 60 * MINUTE);
    let carryover = site.plan().carryover(&site.state);
    let short = site.submit_by("cem", gpus(8), 0, 10 * MINUTE);
    site.wait_ms(MINUTE);
    assert_eq!(kept(&next(&site, &carryover)), [long], "cem has more running");
    let lines = why_with_carryover(&site, long, &carryover).assumes;
    assert!(lines.iter().all(|line| !line.contains("submitted later")), "{lines:?}");

    let shorter = site.submit_by("dan", gpus(8), 0, MINUTE);
    site.wait_ms(5 * MINUTE);
    assert_eq!(kept(&next(&site, &carryover)), [shorter]);
    let lines = why_with_carryover(&site, long, &carryover).assumes;
    let why = "shorter jobs move up faster";
    assert!(lines.contains(&format!("job {shorter}, submitted later, goes first: {why}")), "{lines:?}");
    let lines = why_with_carryover(&site, short, &carryover).assumes;
    assert!(lines.contains(&format!("job {shorter}, submitted later, goes first: its user holds fewer GPUs")));
}

/// Once GPUs idle for a job, another tenant's turn does not take them. A job that has come before has no time limit, so the start is
/// unknown from then on.
#[test]
fn why_names_a_running_job_that_overtook_by_fair_share() {
    let mut site = beside_short_jobs(2);
    site.tenant(SetTenant { name: "other".into(), parent: Some(String::new()), ..SetTenant::default() });
    let whole = site.submit_by("bob", gpus(8), 0, 60 * MINUTE);
    let carryover = site.plan().carryover(&site.state);
    assert!(matches!(why_with_carryover(&site, whole, &carryover).latest, Start::At(_)));
    let notebook = site.submit_for("other", gpus(1), 0, &[]);
    assert!(next(&site, &carryover).places.is_empty());
    let lines = why_with_carryover(&site, notebook, &carryover).assumes;
    assert!(
        lines.iter().any(|line| line == "tenant default goes first: idle GPUs are already reserved for its job"),
        "{lines:?}"
    );
    let plan = next(&site, &Arc::default());
    assert!(site.placed(&plan, notebook).is_some());
    site.grant(&plan);
    let answer = why_with_carryover(&site, whole, &plan.carryover(&site.state));
    let line = format!("job {notebook}, submitted later, went first, probably since fair share favoured its tenant");
    assert_eq!(answer.latest, Start::Unknown);
    assert!(answer.assumes.contains(&line), "{:?}", answer.assumes);
}

/// `robots` uses all nodes now and has used less before: by its present use it goes last, and first once that ends.
#[test]
fn why_predicts_a_change_of_the_fair_share_order() {
    let mut site = Site::default();
    for name in ["n0", "n1"] {
        site.join(name, hgx("h100"));
    }
    for name in ["robots", "speech"] {
        site.tenant(SetTenant { name: name.into(), parent: Some(String::new()), ..SetTenant::default() });
    }
    site.submit_limited("speech", gpus(8), 0, &[], 60 * MINUTE);
    let past = site.start()[0];
    site.started(past);
    site.wait_ms(10 * MINUTE);
    site.finish(past);
    let runs = site.submit_limited("robots", on_nodes(2).gpus(8), 0, &[], MINUTE);
    let token = site.start()[0];
    let gang = site.submit_limited("speech", on_nodes(2).gpus(8), 0, &[], 2 * MINUTE);
    let single = site.submit_limited("robots", gpus(8), 0, &[], 5 * MINUTE);
    assert_eq!(kept(&site.plan()), [gang]);
    let notes = site.why_notes(gang);
    let line = format!(
        "once job {runs} has ended, fair share may favour tenant robots: then job {single} goes first, and this one \
         starts in 6 min"
    );
    assert!(notes.iter().any(|note| note.starts_with(&line)), "{notes:?}");
    let notes = site.why_notes(single);
    let line = format!("once job {runs} has ended, fair share may move this job ahead of job {gang}");
    assert!(notes.contains(&line), "{notes:?}");
    site.finish(token);
    let placed: Vec<JobId> = site.plan().places.iter().map(|place| place.task.job).collect();
    assert_eq!(placed, [single]);
}

/// All GPUs are busy, so none idles for the larger job yet when one of them comes free.
#[test]
fn why_names_a_running_short_job_that_delayed_the_start() {
    let mut site = Site::default();
    site.join("n0", hgx("h100"));
    (0..2).for_each(|_| site.ran("dan", 30 * MINUTE, 100));
    (0..8).for_each(|_| _ = site.submit_by("cem", gpus(1), 0, 10 * MINUTE));
    let running = site.start();
    let whole = site.submit_by("bob", gpus(8), 0, 60 * MINUTE);
    let carryover = site.plan().carryover(&site.state);
    let before = why_with_carryover(&site, whole, &carryover).latest;
    let quick = site.submit_by("dan", gpus(1), 0, 30 * MINUTE);
    site.wait_ms(MINUTE);
    site.finish(running[0]);
    let plan = next(&site, &carryover);
    assert!(site.placed(&plan, quick).is_some());
    site.grant(&plan);
    let answer = why_with_carryover(&site, whole, &plan.carryover(&site.state));
    let why = "it is smaller, and used resources that were not reserved for this job";
    let line = format!("job {quick}, submitted later, went first, probably since {why}");
    assert!(answer.latest > before && answer.latest != Start::Unknown);
    assert!(answer.assumes.contains(&line), "{:?}", answer.assumes);
}

/// A later one with a higher ratio waits for the node, too. By the state alone it would go first.
#[test]
fn a_replica_given_the_planners_carryover_reports_the_leaders_start_time() {
    let mut site = beside_short_jobs(2);
    let first = site.submit_by("bob", gpus(8), 0, 60 * MINUTE);
    let leader = site.plan().carryover(&site.state);
    let short = site.submit_by("dan", gpus(8), 0, MINUTE);
    site.wait_ms(MINUTE);
    assert_eq!(kept(&site.plan()), [short]);
    let planned = next(&site, &leader).planned_starts;
    // Rebuild the memory as another replica would.
    let carryover = carryover_of(&site.state, leader.kept_for());
    let start = Start::At(planned[0].start_ms);
    assert_eq!((planned[0].task.job, why_with_carryover(&site, first, &carryover).latest), (first, start));
    let outlook =
        Forecast::after(&site.state, &mut Cache::default(), &site.silent_nodes, 10_000, Some(carryover.clone()));
    assert_eq!(outlook.start(TaskKey::only(first)), start);
    assert_eq!(outlook.start(TaskKey::only(short)), why_with_carryover(&site, short, &carryover).latest);
}
