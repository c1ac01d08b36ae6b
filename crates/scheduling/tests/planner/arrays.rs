//! Arrays in the planner: one entry of the queue that gives task after task.

use crate::site::{Site, gpus, hgx, mock_v100, on_nodes};
use proptest::prelude::*;
use scheduling::Reason;
use scheduling::queue::fair_share::queue;
use statemachine::command::SetTenant;
use statemachine::{JobId, TaskKey};

fn set(name: &str, weight: u32) -> SetTenant {
    SetTenant { name: name.into(), parent: Some(String::new()), weight: Some(weight), ..SetTenant::default() }
}

fn open(site: &Site, array: JobId) -> u32 {
    site.state.jobs.get(&array).and_then(|job| job.value.array()).map_or(0, |(_, progress)| progress.open)
}

#[test]
fn one_planning_cycle_fills_all_free_gpus_with_array_tasks() {
    let mut site = Site::default();
    site.join("n1", hgx("h100"));
    let (array, behind) = (site.submit_array("default", gpus(1), 1_000_000, 0), site.submit(gpus(1), 0, &[]));
    let order: Vec<TaskKey> = queue(&site.state).map(|key| key.task).collect();
    assert_eq!(order, [TaskKey { job: array, index: 0 }, TaskKey::only(behind)]);
    let plan = site.plan();
    let named: Vec<TaskKey> = plan.places.iter().map(|place| place.task).collect();
    let first = [TaskKey { job: array, index: 0 }, TaskKey::only(behind)];
    assert_eq!(named[..2], first, "a single job passes the rest of a sweep");
    assert_eq!(named[2..], (1..7).map(|index| TaskKey { job: array, index }).collect::<Vec<_>>());
    assert_eq!(plan.reasons.iter().map(|(task, _)| task.job).collect::<Vec<_>>(), [array], "one reason for the rest");
    site.grant(&plan);
    assert_eq!(open(&site, array), 7);
    assert_eq!(site.reason(array).code(), "GPUS_BUSY");
}

#[test]
fn an_arrays_concurrency_limit_is_enforced_and_reported() {
    let mut site = Site::default();
    site.join("n1", hgx("h100"));
    let (array, behind) = (site.submit_array("default", gpus(1), 20, 3), site.submit(gpus(4), 0, &[]));
    assert_eq!(site.start().len(), 4);
    assert_eq!(open(&site, array), 3);
    assert_eq!(site.reason(array), Reason::ArrayLimit { open: 3, limit: 3 });
    assert!(site.state.tasks.contains(&TaskKey::only(behind)), "what is behind it starts");
    assert!(site.plan().places.is_empty());
}

#[test]
fn arrays_of_two_tenants_share_gpus_by_weight() {
    let mut site = Site::default();
    site.join("n1", hgx("h100"));
    site.tenant(set("a", 1));
    site.tenant(set("b", 3));
    let (a, b) = (site.submit_array("a", gpus(1), 100, 0), site.submit_array("b", gpus(1), 100, 0));
    site.start();
    assert_eq!((open(&site, a), open(&site, b)), (2, 6));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Every plan for arrays is accepted and respects their task order and limits, and all tasks finish.
    #[test]
    fn random_arrays_and_gangs_respect_array_limits_and_all_finish(
        arrays in prop::collection::vec((1u16..4, 1u32..30, 0u32..5), 1..4),
        gangs in 0usize..4,
    ) {
        let mut site = Site::default();
        for n in 0..3 {
            site.join(&format!("n{n}"), if n == 0 { hgx("h100") } else { mock_v100() });
        }
        let ids: Vec<JobId> =
            arrays.iter().map(|(gpus, tasks, limit)| site.submit_array("default", on_nodes(1).gpus(*gpus), *tasks, *limit)).collect();
        for _ in 0..gangs {
            site.submit(on_nodes(2).gpus(3), 0, &[]);
        }
        let mut rounds = 0;
        while site.state.jobs.iter().any(|(_, job)| job.value.ended.is_none()) {
            rounds += 1;
            prop_assert!(rounds < 200, "it does not end");
            let tokens = site.start();
            site.state.check().expect("all invariants hold");
            for (id, (_, _, limit)) in ids.iter().zip(&arrays) {
                prop_assert!(*limit == 0 || open(&site, *id) <= *limit);
            }
            // Finish some tasks, including the oldest.
            tokens.chunks(3).flat_map(|some| some.iter().take(2)).for_each(|token| site.finish(*token));
            let left: Vec<_> = site.state.leases.iter().map(|(token, _)| *token).take(1).collect();
            left.into_iter().for_each(|token| site.finish(token));
        }
        for (id, (_, tasks, _)) in ids.iter().zip(&arrays) {
            let job = site.state.jobs.get(id).unwrap();
            prop_assert_eq!(job.value.array().unwrap().1.ended, [0, 0, 0, 0, *tasks]);
        }
    }
}
