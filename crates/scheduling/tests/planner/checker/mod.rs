//! Checks that the planner chooses as an administrator would. The other property tests show that a plan is legal; this
//! one asks whether a better plan existed, by enumerating placements and victims on small random clusters.
//!
//! `scenario` generates clusters and jobs, `play` runs them on the real planner, `model` restates the manual's rules, and
//! `properties` compares the two. A new property is a function in `PROPERTIES`. One that compares two runs needs `play`
//! to record the other run, as it does for the spare node. `subtree_limits`, `caps` and `priority_cap` need a queue, and so have
//! scenarios of their own.
//!
//! `PROPTEST_RNG_SEED` and `PROPTEST_CASES` vary the scenarios and their number.

mod caps;
mod model;
mod owners;
mod play;
mod priority_cap;
mod properties;
mod push;
mod scenario;
mod subtree_limits;
mod user_order;

use std::fmt::Write;

use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

use play::{Episode, play};
use properties::{Check, PROPERTIES};
use scenario::{Scenario, scenario};

/// How many failing scenarios are shrunk for each property, to report the smallest.
const MAX_SHRUNK: usize = 3;

#[test]
fn the_planner_chooses_as_an_administrator_would() {
    let mut runner = TestRunner::default();
    let (strategy, count) = (scenario(), runner.config().cases);
    let mut failed: [Vec<Scenario>; PROPERTIES.len()] = Default::default();
    let mut preemptions = 0;
    for _ in 0..count {
        let scenario = strategy.new_tree(&mut runner).unwrap().current();
        let episodes = play(&scenario);
        preemptions += episodes.iter().map(|episode| episode.preemptions.len() as u32).sum::<u32>();
        for ((_, check), failed) in PROPERTIES.iter().zip(&mut failed) {
            if episodes.iter().any(|episode| check(episode).is_err()) {
                failed.push(scenario.clone());
            }
        }
    }
    let mut report = String::new();
    for ((name, check), failed) in PROPERTIES.iter().zip(failed) {
        let failures = failed.len();
        if let Some(smallest) =
            failed.into_iter().take(MAX_SHRUNK).map(|it| shrink(it, *check)).min_by_key(|it| it.requests.len())
        {
            writeln!(report, "\n\"{name}\" fails in {failures} of {count} scenarios:\n{}", describe(&smallest, *check))
                .unwrap();
        }
    }
    assert!(report.is_empty(), "{report}");
    assert!(preemptions >= count / 2, "only {preemptions} preemptions were judged");
}

fn first_violation(scenario: &Scenario, check: Check) -> Option<(Episode, String)> {
    play(scenario).into_iter().find_map(|episode| check(&episode).err().map(|violation| (episode, violation)))
}

/// Removes each job without which the check still fails.
fn shrink(mut scenario: Scenario, check: Check) -> Scenario {
    for nth in (0..scenario.requests.len()).rev() {
        let mut smaller = scenario.clone();
        smaller.requests.remove(nth);
        if first_violation(&smaller, check).is_some() {
            scenario = smaller;
        }
    }
    scenario
}

fn describe(scenario: &Scenario, check: Check) -> String {
    let (episode, violation) = first_violation(scenario, check).expect("the planner is deterministic");
    let mut lines = vec![violation, format!("{:?}, spare {:?}", scenario.nodes, scenario.spare_node)];
    let with_quota = scenario.tenants.iter().filter(|tenant| tenant.guaranteed_gpus.or(tenant.limit_gpus).is_some());
    lines.extend(with_quota.map(|tenant| format!("{tenant:?}")));
    lines.extend(scenario.requests.iter().enumerate().map(|(id, request)| format!("job {id}: {request:?}")));
    let cluster = episode.preemptions.first().map_or(&episode.after, |preemption| &preemption.before);
    lines.extend(cluster.running.iter().map(|job| format!("job {} holds {:?}", job.id, job.parts)));
    lines.join("\n")
}
