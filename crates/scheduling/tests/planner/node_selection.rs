//! Jobs that select their nodes: the planner keeps to that wherever it looks at nodes, against brute force over
//! random clusters, and tells a waiting job of it.

use std::collections::BTreeSet;

use crate::site::{Site, gpus, hgx, on_nodes};
use proptest::prelude::*;
use scheduling::explain::why::why;
use scheduling::plan::{Cache, Limits, plan};
use scheduling::{Forecast, Start};
use statemachine::command::{PartReport, Preempt};
use statemachine::nodes::selector::Selector;
use statemachine::spec::Shape;
use statemachine::{Command, JobId, Outcome, TaskKey};

/// Nodes n0, n1 ... of these racks; some have an SSD.
fn cluster(nodes: &[(u8, bool)]) -> Site {
    let mut site = Site::default();
    for (nth, (rack, ssd)) in nodes.iter().enumerate() {
        let rack = format!("r{rack}");
        let labels = [("rack", rack.as_str()), ("ssd", "2TB")];
        site.join_with(&format!("n{nth}"), hgx("h100"), &labels[..1 + usize::from(*ssd)]);
    }
    site
}

fn named(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn by_labels(text: &str) -> Selector {
    Selector { constraint: text.parse().unwrap(), ..Selector::default() }
}

fn on(nodes: Selector, shape: Shape) -> Shape {
    Shape { node_selector: Some(Box::new(nodes)), ..shape }
}

/// A node's name, its rack and whether it has an SSD: the job may be on it.
type Is = fn(&str, u8, bool) -> bool;

/// What a job says, and a word on each node by the test's own reading.
fn selector() -> impl Strategy<Value = (Selector, Is)> {
    let only = Selector { only: named(&["n0", "n1", "n2"]), ..Selector::default() };
    let both = Selector { without: named(&["n0"]), ..by_labels("rack=r0|rack=r1") };
    let all: [(Selector, Is); 8] = [
        (by_labels("rack=r0"), |_, rack, _| rack == 0),
        (by_labels("rack!=r0&ssd"), |_, rack, ssd| rack != 0 && ssd),
        (by_labels("rack=r1|ssd=2TB"), |_, rack, ssd| rack == 1 || ssd),
        (by_labels("ssd!=2TB"), |_, _, ssd| !ssd),
        (only, |name, _, _| ["n0", "n1", "n2"].contains(&name)),
        (Selector { server_nodes: named(&["n1"]), ..Selector::default() }, |name, _, _| name == "n1"),
        (both, |name, rack, _| name != "n0" && rack < 2),
        (Selector::default(), |_, _, _| true),
    ];
    prop::sample::select(all.to_vec())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Whole nodes: each job that starts is where it may be, apply takes it, and one that does not start has too few
    /// nodes left of its own. Urgent ones then end others on nodes of their own alone.
    #[test]
    fn the_planner_respects_selectors(
        machines in prop::collection::vec((0u8..3, any::<bool>()), 3..9),
        jobs in prop::collection::vec((selector(), 1u16..4), 1..8),
        urgent in (selector(), 1u16..4),
    ) {
        let mut site = cluster(&machines);
        site.urgent_and_low();
        let may = |is: Is, name: &str| {
            let (rack, ssd) = machines[name[1..].parse::<usize>().unwrap()];
            is(name, rack, ssd)
        };
        let submit = |site: &mut Site, class: &str, (selector, nodes): (&Selector, u16)| {
            let own = (*selector != Selector::default()).then(|| Box::new(selector.clone()));
            if own.as_ref().is_some_and(|it| !it.only.is_empty() && it.only.len() < usize::from(nodes)) {
                return None;
            }
            Some(site.submit_of(class, "default", Shape { node_selector: own, ..on_nodes(nodes).gpus(8) }))
        };
        let ids: Vec<Option<JobId>> =
            jobs.iter().map(|((selector, _), nodes)| submit(&mut site, "low", (selector, *nodes))).collect();
        // Without planned starts every job that fits starts.
        let limits = Limits { planned_starts: Some(0), ..Limits::default() };
        let plan = plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes);
        let tokens = site.grant(&plan);
        let placed = |id: JobId| site.placed(&plan, id).map(|parts| parts.into_iter().map(|(name, _)| name).collect::<Vec<_>>());
        let taken: BTreeSet<String> = ids.iter().flatten().filter_map(|id| placed(*id)).flatten().collect();
        for (id, ((_, is), nodes)) in ids.iter().zip(&jobs) {
            let Some(id) = id else { continue };
            match placed(*id) {
                Some(names) => prop_assert!(names.iter().all(|name| may(*is, name)), "{names:?}"),
                None => {
                    let all = (0..machines.len()).map(|nth| format!("n{nth}"));
                    let own: Vec<String> = all.filter(|name| may(*is, name)).collect();
                    let left = own.iter().filter(|name| !taken.contains(*name)).count();
                    prop_assert!(left < usize::from(*nodes), "{left} of {own:?} are free");
                    let reason = site.reason(*id);
                    let too_few = own.len() < usize::from(*nodes) && own.len() < machines.len();
                    prop_assert_eq!(reason.code() == "CONSTRAINT", too_few, "{}", reason);
                }
            }
        }
        for token in tokens {
            site.started(token);
        }
        site.wait_ms(3_600_000);
        let ((selector, is), nodes) = &urgent;
        let high = submit(&mut site, "high", (selector, *nodes));
        let plan = site.plan();
        for made in &plan.preempts {
            prop_assert_eq!(Some(made.task.job), high);
            prop_assert!(made.parts.iter().all(|part| may(*is, &site.name(part.node))));
            let outcome = site.command(Command::Preempt(made.clone()));
            prop_assert!(matches!(outcome, Outcome::Done(_)), "{:?}", outcome);
        }
        site.state.check().unwrap();
    }
}

#[test]
fn a_too_narrow_selector_is_reported_with_suggestions() {
    let mut site = cluster(&[(0, false), (0, true), (1, false)]);
    let job = site.submit(on(by_labels("rack=r7"), gpus(8)), 0, &[]);
    let reason = site.reason(job);
    assert_eq!(reason.code(), "CONSTRAINT");
    let text = "no node satisfies --constraint rack=r7. Constraints match node labels (see ares nodes -o json); to \
         request a GPU type, use --gpu-type";
    assert_eq!(reason.to_string(), text);
    let report = why(&site.state, &mut Cache::default(), TaskKey::only(job), &site.silent_nodes).unwrap();
    let asks: Vec<(&str, Start)> = report.changes.iter().map(|change| (&*change.ask, change.start)).collect();
    assert_eq!(asks, [("no --constraint rack=r7", Start::Now)]);

    // Dropping either option would start the job; the first is suggested.
    let both = Selector { without: named(&["n1"]), ..by_labels("ssd") };
    let job = site.submit(on(both, gpus(8)), 0, &[]);
    let report = why(&site.state, &mut Cache::default(), TaskKey::only(job), &site.silent_nodes).unwrap();
    assert_eq!(report.reason.code(), "CONSTRAINT");
    assert_eq!((report.changes[0].ask.as_str(), report.changes[0].start), ("no --constraint", Start::Now));

    // No node could run it.
    let large = site.submit(on(by_labels("rack=r0"), gpus(9)), 0, &[]);
    let reason = site.reason(large);
    assert_eq!(reason.code(), "NEVER");
    let text = "needs 9 GPUs on one node (2 of 3 nodes eligible); no node is large enough; the largest, n0, has 8";
    assert_eq!(reason.to_string(), text);
}

#[test]
fn a_job_reports_the_nodes_that_lack_its_users_account() {
    let mut site = cluster(&[(0, false), (1, false)]);
    let job = site.submit(gpus(8), 0, &[]);
    let refuse = |site: &mut Site| {
        let tokens = site.start();
        assert_eq!(tokens.len(), 1, "the other machine is tried at once, and none twice");
        site.fail_launch_by(tokens[0], "ACCOUNT: there is no account alice here");
    };
    refuse(&mut site);
    let large = site.submit(gpus(9), 0, &[]);
    assert_eq!(site.reason(large).code(), "NEVER", "an account would not help");
    refuse(&mut site);
    assert!(site.start().is_empty());
    let later = site.submit(on(by_labels("rack=r1"), gpus(8)), 0, &[]);
    let text = |among, names| {
        format!("needs 8 GPUs on one node ({among} eligible); alice has no account that may run jobs on {names}")
    };
    for (job, wanted) in [(job, text("0 of 2 nodes", "n0, n1")), (later, text("0 of 2 nodes", "n1"))] {
        let report = why(&site.state, &mut Cache::default(), TaskKey::only(job), &site.silent_nodes).unwrap();
        assert_eq!((report.reason.code(), report.reason.to_string()), ("ACCOUNT", wanted));
        assert!(report.changes.is_empty(), "nothing that alice asks for would help: {:?}", report.changes);
    }
    site.submit_by("bob", gpus(8), 0, 0);
    assert_eq!(site.start().len(), 1);
}

#[test]
fn a_job_waits_for_a_node_that_has_its_working_directory() {
    let mut site = cluster(&[(0, false), (1, false)]);
    let refuse = |site: &mut Site| {
        let token = site.start()[0];
        site.give_back(token, PartReport::Lacks { what: "directory /data".into(), why: "there is none".into() });
    };
    site.submit(gpus(8), 0, &[]);
    refuse(&mut site);
    let elsewhere = site.start()[0];
    site.started(elsewhere);
    let next = site.submit(gpus(8), 0, &[]);
    refuse(&mut site);
    assert!(site.start().is_empty(), "the free machine lacks it");
    assert_eq!(site.reason(next).code(), "GPUS_BUSY");
    site.finish(elsewhere);
    refuse(&mut site);
    let wanted = "needs 8 GPUs on one node (0 of 2 nodes eligible); its directory is missing on n0, n1";
    assert_eq!((site.reason(next).code(), site.reason(next).to_string().as_str()), ("LACKING", wanted));
}

/// One node reaches no other.
#[test]
fn a_gang_eventually_avoids_a_node_that_its_peers_cannot_reach() {
    for apart in ["n0", "n1", "n2"] {
        let mut site = cluster(&[(0, false), (0, false), (0, false)]);
        let job = site.submit(on_nodes(2).gpus(8), 0, &[]);
        let meets = (0..20).any(|_| {
            let placed = site.placed(&site.plan(), job).expect("a start");
            let token = site.start()[0];
            if placed.iter().all(|(name, _)| *name != apart) {
                return true;
            }
            site.give_back(token, PartReport::Unreached { why: "at 10.0.0.1:29500".into() });
            site.wait_ms(600_000);
            false
        });
        assert!(meets, "{apart} is taken again and again");
    }
}

/// The account is sooner made than the node repaired.
#[test]
fn why_reports_a_missing_account_even_if_another_node_is_unresponsive() {
    let mut site = cluster(&[(0, false), (1, false), (2, false)]);
    let silent = *site.state.index.node_by_name.get("n2").unwrap();
    site.silent_nodes.insert(silent);
    let job = site.submit(gpus(8), 0, &[]);
    for _ in 0..2 {
        let tokens = site.start();
        site.fail_launch_by(tokens[0], "ACCOUNT: there is no account alice here");
    }
    let report = why(&site.state, &mut Cache::default(), TaskKey::only(job), &site.silent_nodes).unwrap();
    let wanted = "needs 8 GPUs on one node (1 of 3 nodes eligible); alice has no account that may run jobs on n0, n1; 1 \
         node out of service or silent";
    assert_eq!((report.reason.code(), report.reason.to_string().as_str()), ("ACCOUNT", wanted));
    assert!(report.assumes.contains(&"n2 is not responding".to_owned()), "{:?}", report.assumes);
    site.silent_nodes.clear();
    assert_eq!(site.start().len(), 1, "the machine that has the account is back");
}

/// Of 200 equivalent nodes, only one is checked per selector, and one per user with a missing account.
#[test]
fn selectors_are_checked_once_per_group_of_equivalent_nodes() {
    const JOBS: usize = 20;
    let mut site = cluster(&[(0, false); 200]);
    let racks = 0..JOBS;
    racks.for_each(|n| _ = site.submit(on(by_labels(&format!("rack=gone{n}")), gpus(1)), 0, &[]));
    let plan = site.plan();
    assert_eq!((plan.places.len(), plan.reasons.len()), (0, JOBS));
    assert!(plan.steps < 10 * JOBS as u64, "{} steps", plan.steps);

    (0..JOBS).for_each(|n| _ = site.submit_by(&format!("user{n}"), gpus(8), 0, 0));
    let tokens = site.start();
    assert_eq!(tokens.len(), JOBS);
    tokens.into_iter().for_each(|token| site.fail_launch_by(token, "ACCOUNT: there is no such account here"));
    let again = site.plan();
    assert_eq!(again.places.len(), JOBS);
    assert!(again.steps < 2 * plan.steps + 20 * JOBS as u64, "{} steps", again.steps);
}

/// Otherwise one node without accounts would give each of its users a start for which nodes idle.
#[test]
fn users_with_a_missing_account_on_a_node_share_one_planned_start() {
    const HOUR: u64 = 3_600_000;
    let mut site = cluster(&[(0, false), (1, false)]);
    site.submit_on("n1", gpus(8), HOUR);
    site.start();
    let waits = ["ann", "bob"].map(|user| {
        let job = site.submit_by(user, gpus(8), 0, HOUR);
        let tokens = site.start();
        assert_eq!(tokens.len(), 1, "n0 is free");
        site.fail_launch_by(tokens[0], "ACCOUNT: there is no such account here");
        job
    });
    let plan = site.plan();
    assert!(plan.places.is_empty(), "{:?}", plan.places);
    assert_eq!(plan.planned_starts.len(), 1, "of {waits:?}");
}

#[test]
fn a_planned_start_uses_the_selected_nodes() {
    let mut site = cluster(&[(0, false), (1, false), (1, false)]);
    for minutes in [1, 20, 30] {
        site.submit_limited("default", gpus(8), 0, &[], minutes * 60_000);
        site.start();
    }
    let job = site.submit_limited("default", on(by_labels("rack=r1"), gpus(8)), 0, &[], 60_000);
    let reason = site.reason(job);
    assert_eq!(
        reason.to_string(),
        "needs 8 GPUs on one node (2 of 3 nodes eligible); the best candidate, n1, has 0 free"
    );
    let plan = site.plan();
    assert_eq!(site.name(plan.planned_starts[0].parts[0].node), "n1");
    let start =
        Forecast::new(&site.state, &mut Cache::default(), &site.silent_nodes, 100_000).start(TaskKey::only(job));
    assert!(matches!(start, Start::At(at) if at > site.state.meta.clock_ms + 19 * 60_000), "{start:?}");
}

/// The one that loses least is on a node that the urgent job keeps out, and apply would refuse it there.
#[test]
fn victims_are_chosen_on_the_selected_nodes() {
    let mut site = cluster(&[(0, false), (1, false)]);
    site.urgent_and_low();
    for _ in 0..2 {
        site.submit_of("low", "default", gpus(8));
        let token = site.start()[0];
        site.started(token);
        site.wait_ms(600_000);
    }
    let free = site.submit_of("high", "default", gpus(8));
    let cheapest = site.plan().preempts[0].clone();
    assert_eq!((cheapest.task.job, site.name(cheapest.parts[0].node)), (free, "n1".to_owned()));
    site.command(Command::Cancel { job: free });
    let without = Selector { without: named(&["n1"]), ..Selector::default() };
    let job = site.submit_of("high", "default", on(without, gpus(8)));
    let plan = site.plan();
    assert_eq!(site.name(plan.preempts[0].parts[0].node), "n0");
    let wrong = Preempt { task: TaskKey::only(job), ..cheapest };
    assert!(matches!(site.command(Command::Preempt(wrong)), Outcome::Rejected(_)));
    assert!(matches!(site.command(Command::Preempt(plan.preempts[0].clone())), Outcome::Done(_)));
}

#[test]
fn a_job_with_an_image_needs_a_node_with_a_container_runtime() {
    let mut site = Site::default();
    site.join("n0", hgx("h100"));
    let image = |shape| on(Selector { containers: true, ..Selector::default() }, shape);
    let job = site.submit(image(gpus(8)), 0, &[]);
    let ask =
        |site: &Site, job| why(&site.state, &mut Cache::default(), TaskKey::only(job), &site.silent_nodes).unwrap();
    let report = ask(&site, job);
    assert_eq!(report.reason.code(), "NO_CONTAINERS");
    assert_eq!(report.reason.to_string(), "needs a container runtime for its image; no node has one");
    assert!(report.changes.is_empty(), "{:?}", report.changes);
    let able = site.join_with("n1", hgx("h100"), &[("containers", "podman")]);
    assert_eq!(ask(&site, job).placed.expect("it fits").parts[0].node, able);
    site.start();
    let next = site.submit(image(gpus(8)), 0, &[]);
    let report = ask(&site, next);
    assert_eq!(report.reason.code(), "GPUS_BUSY");
    assert!(
        report.assumes.contains(&"only nodes with a container runtime can run it: n1".to_owned()),
        "{:?}",
        report.assumes
    );
}
