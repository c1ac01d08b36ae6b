//! Three groups whose sweeps fill six nodes: a larger job starts all the same.

use std::collections::BTreeMap;

use scheduling::plan::{Cache, plan};
use statemachine::JobId;
use statemachine::command::SetTenant;

use crate::site::{gpus, on_nodes};
use crate::small_sites::Afternoon;

const LIMIT_MS: u64 = 13_000;

/// The tenants `a`, `b` and `c`, with these guarantees.
fn groups(guarantees: [u32; 3]) -> Afternoon {
    let mut noon = Afternoon::new(6);
    for ((name, weight), gpus) in [("a", 2), ("b", 1), ("c", 1)].into_iter().zip(guarantees) {
        let guaranteed = (gpus > 0).then(|| [("h100".to_owned(), gpus)].into());
        let (name, parent, weight) = (name.to_owned(), Some(String::new()), Some(weight));
        noon.site.tenant(SetTenant {
            name,
            parent,
            weight,
            guaranteed,
            default_limit_ms: Some(LIMIT_MS),
            ..SetTenant::default()
        });
    }
    noon
}

fn sweeping(guarantees: [u32; 3]) -> Afternoon {
    let mut noon = groups(guarantees);
    ["a", "b", "c"].into_iter().for_each(|tenant| _ = noon.site.submit_array(tenant, gpus(2), 5_000, 0));
    (0..30).for_each(|_| noon.second_with_preemptions());
    noon
}

/// Seconds until the job starts, at most 200.
fn waits(noon: &mut Afternoon, job: JobId) -> usize {
    let waiting = (0..200).take_while(|_| {
        noon.second_with_preemptions();
        !noon.has_started(job)
    });
    waiting.count()
}

#[test]
fn an_array_that_fills_the_guarantee_does_not_starve_a_larger_job() {
    for (priority, shape) in [(100, gpus(8)), (0, on_nodes(2).gpus(8))] {
        let mut noon = sweeping([24, 16, 8]);
        let job = noon.site.submit_limited("a", shape, priority, &[], 2 * LIMIT_MS);
        let waited = waits(&mut noon, job);
        assert!(waited <= 40, "priority {priority}: {waited} s");
        (0..30).for_each(|_| noon.second_with_preemptions());
        assert_eq!(noon.busy_gpus(), 48, "nothing is kept afterwards");
    }
}

#[test]
fn a_gang_starts_though_the_fair_share_order_alternates_between_tenants() {
    let mut noon = sweeping([0; 3]);
    let gang = noon.site.submit_limited("b", on_nodes(3).gpus(8), 0, &[], 2 * LIMIT_MS);
    let waited = waits(&mut noon, gang);
    assert!(waited <= 40, "{waited} s");
}

#[test]
fn a_small_guaranteed_job_avoids_the_nodes_reserved_for_a_gang() {
    let Afternoon { mut site, mut limits, .. } = groups([24, 16, 8]);
    site.submit_on("n0", gpus(1), 0);
    site.submit_on("n1", gpus(4), 240_000);
    site.start();
    let gang = site.submit_for("a", on_nodes(5).gpus(8), 0, &[]);
    limits.carryover = site.plan().carryover(&site.state);
    let notebook = site.submit_limited("c", gpus(1), 0, &[], 3_000_000);
    let next = plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes);
    assert_eq!(site.placed(&next, notebook).expect("it is guaranteed")[0].0, "n0");
    assert_eq!(next.planned_starts[0].task.job, gang);
}

#[test]
fn separate_jobs_and_an_array_get_equal_shares_of_the_cluster() {
    let mut noon = Afternoon::new(6);
    noon.site.submit_array_by("ann", "", gpus(4), 500, LIMIT_MS);
    (0..200).for_each(|_| _ = noon.site.submit_by("vic", gpus(4), 0, LIMIT_MS));
    (0..60).for_each(|_| noon.second_with_preemptions());
    let running: BTreeMap<_, _> =
        noon.site.state.index.user_loads.iter().map(|(user, load)| (*user, load.jobs)).collect();
    assert!(running.len() == 2 && running.values().all(|jobs| (5..=7).contains(jobs)), "{running:?}");
}
