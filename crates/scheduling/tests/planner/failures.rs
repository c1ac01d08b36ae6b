//! Placement after failures: of a job, of an array's tasks, and of a node.

use scheduling::{Cache, Limits, plan};
use statemachine::command::{CreateReservation, NodeSelection};
use statemachine::{Command, JobId, NodeId, Token};

use crate::site::{Site, gpus, hgx, on_nodes};

fn site<const N: usize>() -> (Site, [NodeId; N]) {
    let mut site = Site::default();
    let nodes = std::array::from_fn(|n| site.join(&format!("n{n}"), hgx("h100")));
    (site, nodes)
}

/// The jobs that the next plan starts, with their first nodes.
fn starts(site: &Site) -> Vec<(JobId, NodeId)> {
    site.plan().places.iter().map(|place| (place.task.job, place.parts[0].node)).collect()
}

/// A retry whose attempt failed on the second node, and the attempt that fills the first one.
fn waiting_retry() -> (Site, [NodeId; 2], JobId, Token) {
    let (mut site, nodes) = site();
    site.submit(gpus(8), 0, &[]);
    let job = site.submit(gpus(8), 0, &[]);
    let tokens = site.start();
    site.fail(tokens[1]);
    site.wait_ms(2_000);
    assert_eq!(starts(&site), []);
    (site, nodes, job, tokens[0])
}

#[test]
fn a_retry_avoids_the_node_where_the_job_failed() {
    let (mut site, nodes, job, running) = waiting_retry();
    assert_eq!(site.reason(job).code(), "GPUS_BUSY");
    let other = site.submit(gpus(8), 0, &[]);
    assert_eq!(starts(&site), [(other, nodes[1])]);
    site.finish(running);
    assert!(starts(&site).contains(&(job, nodes[0])));
}

#[test]
fn a_retry_reuses_the_failed_node_if_requeued_or_no_other_is_in_service() {
    let (mut site, nodes, job, _) = waiting_retry();
    site.out(nodes[0]);
    assert_eq!(starts(&site), [(job, nodes[1])]);

    let (mut site, nodes, job, _) = waiting_retry();
    site.command(Command::Requeue { job });
    assert_eq!(starts(&site), [(job, nodes[1])]);
}

#[test]
fn a_retry_returns_to_its_node_if_maintenance_blocks_the_other() {
    let (mut site, nodes, job, _) = waiting_retry();
    site.command(Command::CreateReservation(Box::new(CreateReservation {
        name: "spring".into(),
        maintenance: true,
        nodes: NodeSelection { names: vec!["n0".into()], ..NodeSelection::default() },
        start_wall_ms: site.state.meta.wall_ms + 3_600_000,
        duration_ms: 600_000,
        ..CreateReservation::default()
    })));
    assert_eq!(starts(&site), [(job, nodes[1])]);
}

/// Plans until nothing starts, and fails every attempt on these nodes. Returns the number of failures.
fn fail_on(site: &mut Site, broken: &[NodeId]) -> usize {
    let mut failures = 0;
    loop {
        let tokens = site.start();
        if tokens.is_empty() {
            return failures;
        }
        for token in tokens {
            site.started(token);
            if broken.contains(&site.state.leases.get(&token).unwrap().value.parts[0].node) {
                site.fail(token);
                failures += 1;
            }
        }
    }
}

#[test]
fn an_array_backs_off_from_nodes_where_its_tasks_keep_failing() {
    let (mut site, [_, broken @ ..]) = site::<3>();
    site.submit_array("default", gpus(8), 100, 0);
    assert_eq!(fail_on(&mut site, &broken), 10);
    let other = site.submit(gpus(8), 0, &[]);
    assert_eq!(starts(&site), [(other, broken[0])]);
    site.cancel(other);
    for failures in [2, 0] {
        site.wait_ms(61_000);
        assert_eq!(fail_on(&mut site, &broken), failures);
    }
    site.wait_ms(240_000);
    site.start().into_iter().for_each(|token| site.finish(token));
    assert_eq!(fail_on(&mut site, &broken), 10);
}

#[test]
fn an_array_that_fails_on_every_node_excludes_none() {
    let (mut site, nodes) = site::<2>();
    let array = site.submit_array("default", gpus(8), 20, 0);
    assert_eq!(fail_on(&mut site, &nodes), 20);
    assert!(site.state.exclusions(array, &site.state.jobs.get(&array).unwrap().value).is_empty());
}

#[test]
fn a_node_on_probation_is_preferred_for_small_jobs_and_avoided_for_gangs() {
    let (mut site, [first, returned, last]) = site();
    let lost = site.submit_on("n1", gpus(1), 0);
    let tokens = site.start();
    site.command(Command::NodeSilent { node: returned, epoch: 1, tokens });
    site.cancel(lost);
    let mut cache = Cache::default();
    let mut nodes_for = |site: &mut Site, shape| {
        let job = site.submit(shape, 0, &[]);
        let plan = plan(&site.state, &mut cache, &Limits::default(), &site.silent_nodes);
        site.cancel(job);
        plan.places[0].parts.iter().map(|part| part.node).collect::<Vec<_>>()
    };
    assert_eq!(nodes_for(&mut site, gpus(1)), [returned]);
    assert_eq!(nodes_for(&mut site, on_nodes(3).gpus(8)), [first, returned, last]);
    assert_eq!(nodes_for(&mut site, on_nodes(2).gpus(8)), [first, last]);
    site.wait_ms(7 * 24 * 3_600_000);
    assert_eq!(nodes_for(&mut site, on_nodes(2).gpus(8)), [first, returned]);
    assert_eq!(nodes_for(&mut site, gpus(1)), [first]);
}
