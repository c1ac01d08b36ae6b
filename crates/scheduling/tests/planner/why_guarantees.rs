//! The output of `ares why` where guarantees and preemption rights decide.

use crate::planned_starts::{run_small, with_guarantee};
use crate::site::{Site, gpus, hgx, on_nodes};
use scheduling::explain::why::why;
use scheduling::plan::Cache;
use statemachine::command::SetPolicy;
use statemachine::{Command, TaskKey};

const MINUTE: u64 = 60_000;

#[test]
fn why_reports_that_a_job_cannot_preempt_because_it_would_exceed_the_guarantee() {
    let mut site = with_guarantee(2, 16);
    for (tenant, count) in [("v", 1), ("o", 7), ("o", 8)] {
        site.submit_for(tenant, gpus(count), 0, &[]);
        assert_eq!(site.start().len(), 1);
    }
    let gang = site.submit_for("v", on_nodes(2).gpus(8), 0, &[]);
    let notes = site.why_notes(gang);
    assert!(
        notes.iter().any(|line| line == "no job is preempted for it: v would use 17 of 16 guaranteed h100"),
        "{notes:?}"
    );
}

#[test]
fn why_reports_how_long_a_preemption_victim_is_still_protected() {
    let mut site = with_guarantee(1, 8);
    site.policy(SetPolicy { preemptions: Some(1), ..SetPolicy::default() });
    let notebook = site.submit_for("o", gpus(8), 0, &[]);
    let first = site.start()[0];
    site.started(first);
    site.submit_limited("v", gpus(8), 0, &[], 5 * MINUTE);
    let made = site.plan().preempts.remove(0);
    site.command(Command::Preempt(made));
    site.drain(first);
    let quick = site.start()[0];
    site.finish(quick);
    let second = site.start()[0];
    site.started(second);
    let waits = site.submit_limited("v", gpus(8), 0, &[], 5 * MINUTE);
    let assert_protected = |site: &Site, least: &str| {
        let (job, safe) =
            (format!("job {notebook} will be preempted for it in "), format!("until its attempt has run {least}"));
        let notes = site.why_notes(waits);
        let safe = format!("it was preempted once and is protected {safe}");
        assert!(notes.iter().any(|line| line.starts_with(&job) && line.ends_with(&safe)), "{notes:?}");
    };
    assert_protected(&site, "1 h");
    site.policy(SetPolicy { preemptions: Some(3), min_run_ms: Some(10 * MINUTE), ..SetPolicy::default() });
    assert_protected(&site, "10 min");
}

#[test]
fn no_time_limit_is_suggested_if_the_blocking_job_may_preempt_this_one() {
    let mut site = Site::default();
    site.urgent_and_low();
    site.join("n01", hgx("h100"));
    site.submit_of_limited("", gpus(4), 10 * MINUTE);
    site.start();
    let urgent = site.submit_of_limited("high", gpus(8), MINUTE);
    let [low, plain] = ["low", ""].map(|class| site.submit_of(class, "default", gpus(2)));
    let no_help = |job| format!("a time limit does not help, since job {job} may preempt this one");
    assert!(site.reason(low).to_string().ends_with(&no_help(urgent)), "{}", site.reason(low));
    assert!(site.reason(plain).to_string().ends_with(" or less"), "{}", site.reason(plain));

    // For what is guaranteed to its tenant, as soon as the first job has run for a minute.
    let mut site = with_guarantee(1, 8);
    site.policy(SetPolicy { min_run_ms: Some(MINUTE), ..SetPolicy::default() });
    site.submit_limited("o", gpus(4), 0, &[], 10 * MINUTE);
    site.start();
    let owed = site.submit_limited("v", gpus(8), 0, &[], MINUTE);
    let borrows = site.submit_for("o", gpus(2), 0, &[]);
    assert!(site.reason(borrows).to_string().ends_with(&no_help(owed)), "{}", site.reason(borrows));
}

#[test]
fn why_names_a_later_job_that_started_first_within_its_guarantee() {
    let mut site = with_guarantee(1, 4);
    site.submit_limited("o", gpus(2), 0, &[], 10 * MINUTE);
    site.start();
    let whole = site.submit_limited("b", gpus(8), 0, &[], 60 * MINUTE);
    let notebook = site.submit_for("v", gpus(1), 0, &[]);
    assert_eq!(site.start().len(), 1);
    let notes = site.why_notes(whole);
    let line =
        format!("job {notebook}, submitted later, went first, probably since it started within the guarantee of v");
    assert!(notes.contains(&line), "{notes:?}");
}

/// The gang would start in an hour if `v` did not go on to use the second node. The third has a notebook.
#[test]
fn why_lists_running_jobs_even_if_other_tenants_guarantees_block_the_job() {
    let mut site = with_guarantee(3, 8);
    let half_an_hour = site.submit_limited("o", gpus(8), 0, &[], 30 * MINUTE);
    site.start();
    run_small(&mut site, "v", 8);
    site.submit_for("o", gpus(8), 0, &[]);
    site.start();
    site.submit_limited("v", gpus(1), 0, &[], 60 * MINUTE);
    let gang = site.submit_limited("b", on_nodes(2).gpus(8), 0, &[], MINUTE);
    let report = why(&site.state, &mut Cache::default(), TaskKey::only(gang), &site.silent_nodes).expect("it waits");
    assert!(
        report.assumes[0].ends_with("the GPUs that it needs are guaranteed to tenants with pending jobs: v"),
        "{:?}",
        report.assumes
    );
    assert!(report.assumes.iter().all(|line| !line.contains("have no time limit")), "{:?}", report.assumes);
    assert!(report.holders.iter().all(|holder| holder.ends_ms.is_some()), "{:?}", report.holders);
    assert_eq!((report.holders.len(), report.holders[0].job), (9, half_an_hour));
}
