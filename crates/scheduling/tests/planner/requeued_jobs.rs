//! A job whose node failed keeps its place while it is on its way back to the queue.

use scheduling::explain::reason::Reason;
use scheduling::{Cache, Start, why};
use statemachine::command::{Command, PartReport, Report, ReportItem, SetPolicy};
use statemachine::record::{Exit, ExitCause, RankExit};
use statemachine::settings::OrderBy;
use statemachine::{JobId, TaskKey, Token};

use crate::site::{Site, gpus, hgx, on_nodes};

const HOUR: u64 = 3_600_000;

fn site(nodes: usize) -> Site {
    let mut site = Site::default();
    (1..=nodes).for_each(|n| _ = site.join(&format!("n{n}"), hgx("h100")));
    site
}

fn run(site: &mut Site) -> Vec<Token> {
    let tokens = site.start();
    tokens.iter().for_each(|token| site.started(*token));
    tokens
}

fn starting(site: &Site) -> Vec<JobId> {
    site.plan().places.iter().map(|place| place.task.job).collect()
}

#[test]
fn younger_jobs_do_not_take_a_rebooted_node_during_an_older_jobs_backoff() {
    let mut site = site(1);
    site.policy(SetPolicy { order: Some(OrderBy::Fifo), ..SetPolicy::default() });
    let older = site.submit_limited("default", gpus(6), 0, &[], HOUR);
    let mut tokens = run(&mut site);
    let younger = site.submit_limited("default", gpus(4), 0, &[], HOUR);
    // The first loss has no backoff but for the next entry, the second one of a second.
    for _ in 0..2 {
        site.lose(tokens[0]);
        assert_eq!(starting(&site), []);
        assert!(matches!(site.reason(younger), Reason::Reserved { job, .. } if job == older));
        site.wait_ms(2_000);
        assert_eq!(starting(&site), [older]);
        tokens = run(&mut site);
    }
}

/// A gang that has lost its first node, and a notebook that waits.
fn draining_gang() -> (Site, (JobId, Token), JobId) {
    let mut site = site(2);
    let gang = site.submit_limited("default", on_nodes(2).gpus(8), 0, &[], HOUR);
    let token = run(&mut site)[0];
    site.wait_ms(60_000);
    let notebook = site.submit(gpus(1), 0, &[]);
    site.lose(token);
    (site, (gang, token), notebook)
}

#[test]
fn a_requeued_gangs_nodes_stay_reserved_until_its_last_rank_stops() {
    let (mut site, (gang, token), notebook) = draining_gang();
    assert_eq!(starting(&site), []);
    let report =
        why(&site.state, &mut Cache::default(), TaskKey::only(notebook), &site.silent_nodes).expect("it waits");
    assert!(report.latest > Start::At(site.state.meta.clock_ms + HOUR), "{report:#?}");
    site.drain(token);
    assert_eq!(starting(&site), []);
    site.wait_ms(1);
    assert_eq!(starting(&site), [gang]);
}

#[test]
fn a_requeued_gangs_nodes_are_freed_if_it_is_cancelled_or_slow_to_stop() {
    let (mut site, (gang, _), notebook) = draining_gang();
    site.cancel(gang);
    assert_eq!(starting(&site), [notebook]);

    let (mut site, _, notebook) = draining_gang();
    site.wait_ms(60_000);
    assert_eq!(starting(&site), [notebook]);
}

#[test]
fn no_node_is_reserved_for_the_retry_of_a_job_that_failed_by_itself() {
    let mut site = site(1);
    site.submit(gpus(8), 0, &[]);
    let token = run(&mut site)[0];
    let next = site.submit(gpus(8), 0, &[]);
    site.fail(token);
    assert_eq!(starting(&site), [next]);
}

#[test]
fn a_failed_gang_frees_its_reachable_nodes_while_one_is_silent() {
    let mut site = site(2);
    site.submit_limited("default", on_nodes(2).gpus(8), 0, &[], HOUR);
    let token = run(&mut site)[0];
    let next = site.submit(gpus(8), 0, &[]);
    let parts = site.state.leases.get(&token).unwrap().value.parts.clone();
    site.silent_nodes.insert(parts[1].node);
    let exits = vec![RankExit { rank: 0, exit: Exit { code: 1, signal: 0 }, cause: ExitCause::Own, ended_ms: 0 }];
    let item = ReportItem {
        token,
        what: PartReport::Exited { exits, released: true },
        began_ms: 0,
        consumed: Default::default(),
    };
    site.command(Command::Report(Report { node: parts[0].node, epoch: parts[0].epoch, items: vec![item] }));
    assert_eq!(starting(&site), [next]);
}
