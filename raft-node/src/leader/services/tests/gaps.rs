//! Instances on reserved GPUs, and requests that have no chance.

use super::*;
use crate::leader::services::gaps::{HOLD_MS, MARGIN_MS, MIN_LIMIT_MS};
use crate::leader::services::scaler::DRAIN_LEAD_MS;

const SMALL: JobId = JobId(1);
const LARGE: JobId = JobId(2);
const INSTANCE: JobId = JobId(3);

impl Lab {
    /// Three of four GPUs are free, and reserved for a job that starts after this time.
    fn with_gap(world: World, gap_ms: u64) -> Self {
        let mut lab = Self::in_world(world, &[4], deployment(0, 1));
        lab.start(lasting(gpus(1), gap_ms));
        lab.start(lasting(gpus(4), 4 * HOUR_MS));
        lab
    }

    fn limit_ms(&self, job: JobId) -> u64 {
        self.world.state.jobs.get(&job).unwrap().value.spec.limit_ms
    }
}

#[test]
fn an_instance_borrows_reserved_gpus_without_delaying_the_planned_start() {
    let mut lab = Lab::with_gap(World::new(), 6 * HOUR_MS);
    let promised = lab.planned_starts.clone();
    assert_eq!(lab.request(1), [Starting]);
    assert_eq!(lab.planned_starts[0].start_ms, promised[0].start_ms);
    let limit_ms = lab.limit_ms(INSTANCE);
    assert!((6 * HOUR_MS - 2 * MARGIN_MS..6 * HOUR_MS).contains(&limit_ms), "{limit_ms}");
    lab.ready(INSTANCE);
    assert_eq!(lab.after(limit_ms - 600_000), [Ready, Pending], "a successor in the same gap would gain nothing");
    lab.world.register(serving_node("n2", 2, 1));
    assert_eq!(lab.after(0), [Ready, Starting]);
    assert_eq!((lab.ready(JobId(4)), lab.limit_ms(JobId(4))), (vec![Ready], 0));
}

#[test]
fn a_busy_instance_returns_borrowed_gpus_when_the_job_could_start_early() {
    let mut lab = Lab::with_gap(World::new(), 6 * HOUR_MS);
    lab.request(1);
    lab.ready(INSTANCE);
    lab.report.active.insert(INSTANCE, 1);
    lab.start(lasting(gpus(2), HOUR_MS));
    let later = lab.start(lasting(gpus(1), HOUR_MS));
    assert_eq!(lab.after(0), [Ready], "it borrowed nothing from this job");
    for job in [later, JobId(4), SMALL] {
        lab.world.run(Command::Cancel { job });
    }
    assert_eq!(lab.after(0), [Draining, Pending], "its successor must not borrow from the same job");
    assert_eq!(lab.after(DRAIN_LEAD_MS), [Pending]);
    assert_eq!((lab.world.shown(LARGE).as_str(), lab.refuses()), ("RUNNING", true));
}

#[test]
fn an_instance_does_not_borrow_gpus_if_the_planned_start_is_too_soon() {
    let mut lab = Lab::with_gap(World::new(), MIN_LIMIT_MS);
    assert_eq!((lab.request(1), lab.limit_ms(INSTANCE), lab.refuses()), (vec![Pending], 0, true));
}

#[test]
fn a_requeued_instance_regains_its_time_limit_if_it_can_no_longer_borrow() {
    let mut lab = Lab::with_gap(World::new(), HOUR_MS);
    lab.request(1);
    lab.world.wait(HOUR_MS - MIN_LIMIT_MS);
    lab.world.run(Command::Requeue { job: INSTANCE });
    assert_eq!((lab.after(0), lab.limit_ms(INSTANCE)), (vec![Pending], 0));
}

#[test]
fn an_idle_instance_yields_borrowed_gpus_to_another_service() {
    let mut lab = Lab::with_gap(World::new(), 6 * HOUR_MS);
    lab.request(1);
    lab.ready(INSTANCE);
    lab.start(lasting(gpus(2), 5 * HOUR_MS));
    lab.request(0);
    lab.after(IDLE_MS);
    lab.world.deploy(DeployService { name: "other".into(), ..deployment(1, 1) });
    assert_eq!(lab.after(0), []);
    assert_eq!(lab.world.shown(JobId(5)), "RUNNING");
}

#[test]
fn a_job_keeps_its_planned_start_while_an_instance_borrows_its_last_idle_gpu() {
    let mut lab = Lab::with_gap(World::new(), 6 * HOUR_MS);
    let filler = lab.start(lasting(gpus(2), 5 * HOUR_MS));
    let promised = lab.planned_starts[0].clone();
    assert_eq!((lab.request(1), lab.refuses()), (vec![Starting], false));
    // It is shorter, so it would soon rank first.
    let rival = lab.start(lasting(gpus(4), HOUR_MS / 6));
    lab.after(HOUR_MS / 2);
    assert_eq!((lab.planned_starts[0].task, lab.planned_starts[0].start_ms), (promised.task, promised.start_ms));
    for job in [filler, SMALL] {
        lab.world.run(Command::Cancel { job });
    }
    assert_eq!(lab.after(0), [Pending]);
    assert_eq!([LARGE, rival].map(|job| lab.world.state.lease_of(job).is_some()), [true, false]);
}

#[test]
fn an_instance_on_gpus_that_are_not_reserved_stays_until_it_is_idle() {
    let mut lab = Lab::with_gap(World::new(), 0);
    assert_eq!((lab.request(1), lab.limit_ms(INSTANCE)), (vec![Starting], 0));
    lab.ready(INSTANCE);
    lab.world.run(Command::Cancel { job: SMALL });
    assert_eq!(lab.after(0), [Ready]);
    lab.request(0);
    assert_eq!((lab.after(IDLE_MS), lab.world.shown(LARGE).as_str()), (vec![], "RUNNING"));
}

#[test]
fn an_instance_returns_borrowed_gpus_to_an_aged_job_with_an_unknown_start() {
    let mut lab = Lab::with_gap(World::new(), 0);
    lab.world.state.meta.settings.planning.aged_after_ms = HOUR_MS;
    lab.after(HOUR_MS);
    assert_eq!((lab.planned_starts[0].task.job, lab.planned_starts[0].known_start_ms()), (LARGE, None));
    assert_eq!(lab.request(1), [Starting]);
    lab.ready(INSTANCE);
    lab.world.run(Command::Cancel { job: SMALL });
    assert_eq!((lab.after(0), lab.world.shown(LARGE).as_str()), (vec![Pending], "RUNNING"));
}

#[test]
fn requests_are_refused_only_while_no_start_is_expected_in_time() {
    let mut lab = Lab::new(&[1], deployment(0, 1));
    lab.start(lasting(gpus(1), HOUR_MS));
    assert_eq!((lab.request(1), lab.refuses()), (vec![Pending], true));
    assert_eq!((lab.after(HOUR_MS - HOLD_MS / 2), lab.refuses()), (vec![Pending], false));

    let mut lab = Lab::new(&[1], deployment(0, 1));
    lab.start(one_gpu());
    assert_eq!((lab.request(1), lab.refuses()), (vec![Pending], false), "a job without a limit may end at any time");
}

#[test]
fn requests_are_held_while_a_recreation_drains_the_old_instance() {
    let mut deploy = deployment(1, 1);
    (deploy.template.spec.limit_ms, deploy.settings.recreate) = (6 * HOUR_MS, true);
    let mut lab = Lab::warm(&[1], deploy.clone());
    lab.report.active.insert(FIRST, 1);
    lab.world.deploy(deploy);
    assert_eq!((lab.request(1), lab.refuses()), (vec![Draining, Pending], false));
}
