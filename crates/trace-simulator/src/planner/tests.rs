use super::driver::simulate;
use super::workload::{Gang, Job, Submission, Workload};
use crate::resources::{Capacity, MILLI_PER_GPU, Request};
use crate::rng::Rng;

/// (user, arrival, GPUs on each node, nodes, run time, time limit) of a job that accepts all nodes.
type Row = (u32, u64, u32, u32, u64, u64);

fn workload(nodes: &[u32], rows: &[Row]) -> Workload {
    let capacity = |gpus: &u32| Capacity { gpus: *gpus, gpu_type: 0, cpus: 64_000, mem_mib: 1_000 };
    let job = |&(user, submit_s, gpus, nodes, runtime_s, limit_s): &Row| {
        let per_machine = Request { gpus, milli: MILLI_PER_GPU, cpus: 1_000, mem_mib: 1, types: 0 };
        let gang = Gang { nodes, per_machine, node_set: 0 };
        let limit_s = (limit_s > 0).then_some(limit_s);
        let submission = Submission { submit_s, user, gang, limit_s, preemptible: false, array: None };
        Job { submission, runtime_s, fails: false, running_on: None }
    };
    Workload {
        nodes: nodes.iter().map(capacity).collect(),
        node_sets: vec![(0..nodes.len() as u32).collect()],
        jobs: rows.iter().map(job).collect(),
        ..Workload::default()
    }
}

fn start_times(workload: &Workload) -> Vec<Option<u64>> {
    let mut ended = 0;
    let schedule = simulate(workload, &mut || ended += 1).expect("a valid workload");
    assert_eq!(ended, schedule.outcomes.iter().flatten().count());
    schedule.outcomes.iter().map(|outcome| outcome.map(|outcome| outcome.start_s)).collect()
}

fn starts(nodes: &[u32], rows: &[Row]) -> Vec<Option<u64>> {
    start_times(&workload(nodes, rows))
}

#[test]
fn a_job_already_running_when_a_replay_begins_keeps_its_node() {
    // Best fit would put the second job on the small node.
    let mut workload = workload(&[8, 2], &[(0, 0, 8, 1, 10, 10), (1, 50, 2, 1, 100, 100)]);
    workload.first_cycle_s = 50;
    workload.jobs[1].running_on = Some(vec![0]);
    assert_eq!(start_times(&workload), [Some(150), Some(50)]);
}

#[test]
fn array_tasks_keep_their_run_times_and_their_node_set() {
    let mut workload = workload(&[1, 1], &[10, 20, 30].map(|runtime_s| (0, 0, 1, 1, runtime_s, 60)));
    workload.node_sets = vec![vec![1]];
    workload.jobs.iter_mut().for_each(|job| job.submission.array = Some(7));
    assert_eq!(start_times(&workload), [0, 10, 30].map(Some));
}

#[test]
fn a_failed_job_is_not_retried() {
    let mut workload = workload(&[1, 1], &[(0, 0, 1, 2, 10, 60), (0, 1_000, 1, 2, 10, 60)]);
    workload.jobs[0].fails = true;
    assert_eq!(simulate(&workload, &mut || ()).expect("a valid workload").intervals.len(), 2);
}

#[test]
fn a_very_large_node_acts_as_a_pool_of_gpus() {
    let rows = [(0, 0, 25, 1, 10, 10), (0, 1, 15, 1, 20, 20), (0, 2, 1, 1, 5, 5), (0, 3, 41, 1, 5, 5)];
    assert_eq!(starts(&[40], &rows), [Some(0), Some(1), Some(10), None]);
}

#[test]
fn a_workload_beyond_the_limits_is_an_error() {
    let error = |gpus, runtime_s| {
        simulate(&workload(&[gpus], &[(0, 0, 1, 1, runtime_s, 0)]), &mut || ()).unwrap_err().to_string()
    };
    assert!(error(1 << 20, 1).contains("1048576 nodes, the limit is 32768"));
    assert!(error(1, u64::MAX).contains("the jobs span"));
}

#[test]
fn backfill_does_not_delay_a_planned_start() {
    // The second waits for the first; the third ends before that, and the fourth would not.
    let rows = [(0, 0, 6, 1, 100, 100), (1, 1, 8, 1, 50, 50), (2, 2, 2, 1, 50, 50), (3, 3, 2, 1, 90, 200)];
    assert_eq!(starts(&[8], &rows), [Some(0), Some(100), Some(2), Some(150)]);
}

#[test]
fn a_replayed_gang_starts_once_all_its_nodes_are_free() {
    let rows = [(0, 0, 4, 1, 100, 100), (1, 1, 4, 2, 10, 10), (2, 2, 4, 1, 500, 500), (3, 3, 5, 1, 1, 1)];
    assert_eq!(starts(&[4, 4], &rows), [Some(0), Some(100), Some(110), None]);
}

#[test]
fn the_user_with_less_running_work_is_scheduled_first() {
    let mut rows = vec![(0, 0, 1, 1, 1_000, 1_000); 4];
    rows.extend([(2, 0, 4, 1, 100, 100), (0, 1, 4, 1, 10, 10), (1, 2, 4, 1, 10, 10)]);
    assert_eq!(starts(&[8], &rows)[5..], [Some(110), Some(100)]);
}

/// Random jobs: each that fits starts once, and never do nodes give out more than they have.
#[test]
fn every_job_starts_and_gpu_capacity_is_never_exceeded() {
    for seed in 0..30 {
        let mut rng = Rng::new(seed);
        let mut rows: Vec<Row> = (0..200)
            .map(|_| {
                let (runs_s, nodes) = (1 + rng.below(300) as u64, 1 + rng.below(3) as u32);
                let limit_s = [0, runs_s, 2 * runs_s, 1_000][rng.below(4)];
                (rng.below(5) as u32, rng.below(2_000) as u64, rng.below(5) as u32, nodes, runs_s, limit_s)
            })
            .collect();
        rows.sort_by_key(|(_, arrives_s, ..)| *arrives_s);
        let found = starts(&[4, 4, 4], &rows);
        let mut changes: Vec<(u64, i64)> = Vec::new();
        for ((_, arrives_s, gpus, nodes, runs_s, _), start_s) in rows.iter().zip(&found) {
            let start_s = start_s.unwrap_or_else(|| panic!("seed {seed}: a job never starts"));
            assert!(start_s >= *arrives_s, "seed {seed}");
            let gpus = i64::from(gpus * nodes);
            changes.extend([(start_s, gpus), (start_s + runs_s, -gpus)]);
        }
        changes.sort_unstable();
        let mut used = 0;
        assert!(changes.into_iter().all(|(_, more)| {
            used += more;
            (0..=12).contains(&used)
        }));
    }
}
