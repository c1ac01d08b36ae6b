//! A seeded week on 32 GPUs, with a full queue, large gangs, three services and a broken deployment.
//!
//! It has no faults, so that it can jump from event to event. `jepsen-style-tests` simulates services under faults.

use std::collections::BTreeMap;

use statemachine::jobs::preemption::mask_of;

use super::*;
use crate::leader::services::gaps::HOLD_MS;
use crate::leader::services::scaler::DRAIN_LEAD_MS;
use crate::leader::world::{ended, on_nodes};

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// With the GPUs of an instance.
const SERVICES: [(&str, u16); 3] = [("llm", 2), ("embed", 1), ("judge", 1)];
const QUEUE_LENGTH: usize = 6;
const LOAD_MS: u64 = MINUTE_MS;
const BROKEN: &str = "broken";

#[derive(Debug, Default)]
struct Totals {
    /// The time in which a service had requests.
    demand_ms: u64,
    /// The part of it with a ready instance.
    served_ms: u64,
    /// The part of it without any instance, although one would have fitted for the hold time.
    needless_wait_ms: u64,
    borrowers: BTreeSet<JobId>,
    fallbacks: BTreeSet<JobId>,
    kept_promises: usize,
    /// The jobs with a promise whose idle GPUs were all borrowed at some time.
    fully_lent: BTreeSet<JobId>,
    /// Those of them that any job could then have overtaken. Few do, so `slipped` seldom shows it.
    unprotected: BTreeSet<JobId>,
    slipped: Vec<JobId>,
}

struct Week {
    lab: Lab,
    random: u64,
    /// How long each unfinished job runs.
    run_ms: BTreeMap<JobId, u64>,
    /// By service: when its requests begin or end next.
    toggle_ms: [u64; 3],
    /// The start that was planned for each waiting job when GPUs began to idle for it.
    promises: BTreeMap<JobId, PlannedStart>,
    totals: Totals,
}

fn service(name: &str, gpu_count: u16) -> DeployService {
    let mut deploy = DeployService { name: name.to_owned(), ..deployment(0, 1) };
    deploy.template.spec.shape = gpus(gpu_count);
    deploy
}

impl Week {
    fn run(seed: u64, length_ms: u64) -> Totals {
        let mut lab = Lab::in_world(World::new(), &[8; 4], deployment(0, 1));
        for (name, gpu_count) in SERVICES {
            assert_eq!(lab.world.deploy(service(name, gpu_count)), None);
        }
        let (run_ms, toggle_ms, promises, totals) = Default::default();
        let mut week = Self { lab, random: seed, run_ms, toggle_ms, promises, totals };
        week.run_until(length_ms / 2);
        let mut broken = service("embed", 1);
        broken.template.body.argv = vec![BROKEN.into()];
        assert_eq!(week.lab.world.deploy(broken), None);
        week.run_until(length_ms);
        week.totals
    }

    fn run_until(&mut self, end_ms: u64) {
        while self.lab.world.clock_ms < end_ms {
            self.end_jobs_and_loads();
            self.toggle_requests();
            self.fill_queue();
            self.lab.after(0);
            self.check_promises();
            let step_ms = self.next_event_ms() - self.lab.world.clock_ms;
            self.count_waits(step_ms);
            self.lab.world.wait(step_ms);
        }
    }

    fn draw(&mut self, range: std::ops::RangeInclusive<u64>) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        range.start() + (self.random >> 33) % (range.end() - range.start() + 1)
    }

    fn fill_queue(&mut self) {
        while self.run_ms.keys().filter(|job| self.started_ms(**job).is_none()).count() < QUEUE_LENGTH {
            let shape = match self.draw(0..=2) {
                0 => on_nodes(self.draw(2..=4) as u16).gpus(8),
                1 => gpus(8),
                _ => gpus(self.draw(1..=6) as u16),
            };
            let limit_ms = self.draw(1..=6) * HOUR_MS;
            let run_ms = (limit_ms * self.draw(40..=130) / 100).min(limit_ms);
            self.run_ms.insert(self.lab.world.submit(lasting(shape, limit_ms)), run_ms);
        }
    }

    fn toggle_requests(&mut self) {
        let now_ms = self.lab.world.clock_ms;
        for (nth, (name, _)) in SERVICES.into_iter().enumerate() {
            if self.toggle_ms[nth] <= now_ms {
                let was_busy = self.lab.report.requests.remove(name).is_some();
                self.lab.report.requests.extend((!was_busy).then(|| (name.to_owned(), 1)));
                self.toggle_ms[nth] = now_ms + self.draw(if was_busy { 30..=300 } else { 5..=90 }) * MINUTE_MS;
            }
        }
    }

    fn started_ms(&self, job: JobId) -> Option<u64> {
        self.lab.world.state.instance_lease(job)?.1.started_ms
    }

    fn instances(&self) -> Vec<(JobId, InstancePhase)> {
        let state = &self.lab.world.state;
        let instances = state.services.iter().flat_map(|(_, service)| &service.instances);
        instances.map(|(job, instance)| (*job, state.instance_phase(*job, instance))).collect()
    }

    fn end_jobs_and_loads(&mut self) {
        let now_ms = self.lab.world.clock_ms;
        for (job, run_ms) in self.run_ms.clone() {
            if self.started_ms(job).is_some_and(|ms| ms + run_ms <= now_ms) {
                let (token, lease) = self.lab.world.state.instance_lease(job).unwrap();
                for (rank, part) in (0..).zip(lease.parts.clone()) {
                    self.lab.world.report(part.node, token, ended(rank, 1, 0)).unwrap();
                }
                self.run_ms.remove(&job);
            }
        }
        for (job, phase) in self.instances() {
            if phase == Starting && self.started_ms(job).is_some_and(|ms| ms + LOAD_MS <= now_ms) {
                match self.lab.world.state.body(job).unwrap().argv[0] == BROKEN {
                    true => self.lab.world.exit_instance(job, 1),
                    false => self.lab.world.probe_instance(job, Readiness::Ready),
                }
            }
        }
    }

    fn next_event_ms(&self) -> u64 {
        let (state, now_ms) = (&self.lab.world.state, self.lab.world.clock_ms);
        let mut times = self.toggle_ms.to_vec();
        times.extend(self.run_ms.iter().filter_map(|(job, run_ms)| Some(self.started_ms(*job)? + run_ms)));
        times.extend(state.services.iter().filter_map(|(_, service)| service.backoff()?.retry_ms));
        for (job, _) in self.instances() {
            let (Some(started_ms), limit_ms) =
                (self.started_ms(job), state.jobs.get(&job).unwrap().value.spec.limit_ms)
            else {
                continue;
            };
            assert!(limit_ms == 0 || now_ms < started_ms + limit_ms, "job {job} was not drained before its limit");
            times.extend([started_ms + LOAD_MS, started_ms + limit_ms - DRAIN_LEAD_MS.min(limit_ms / 10)]);
        }
        times.into_iter().filter(|ms| *ms > now_ms).fold(now_ms + 3 * IDLE_MS, u64::min)
    }

    fn idle_gpus(&self, part: &PlacementPart) -> u32 {
        (self.lab.world.state.allocs.get(&part.node).unwrap().free_gpus & mask_of(part)).count_ones()
    }

    fn has_borrower(&self, start: &PlannedStart) -> bool {
        let state = &self.lab.world.state;
        let instances = state.services.iter().flat_map(|(_, service)| &service.instances);
        let borrowers = instances.filter(|(_, instance)| instance.full_limit_ms.is_some());
        let mut parts = borrowers.filter_map(|(job, _)| state.instance_lease(*job)).flat_map(|(_, it)| &it.parts);
        parts.any(|part| start.parts.iter().any(|planned| planned.node == part.node))
    }

    fn is_unprotected(&self, job: JobId) -> bool {
        let is_lent = |part: &PlacementPart| self.lab.world.state.borrowed_gpus(part.node) & mask_of(part) != 0;
        let start = self.lab.planned_starts.iter().find(|start| start.task.job == job);
        start.is_some_and(|start| start.parts.iter().any(is_lent))
            && !self.lab.limits.carryover.kept_for().protected.contains(&job)
    }

    /// The planner promises only its first start, and only while a GPU idles for it. So a promise lapses if ordinary
    /// jobs end that idling, but not if an instance may have.
    fn check_promises(&mut self) {
        let has_idle = |part: &PlacementPart| part.gpu_order.len() > 1 && self.idle_gpus(part) > 0;
        let first = self.lab.planned_starts.first().filter(|start| start.known_start_ms().is_some());
        let protected = first.filter(|start| start.parts.iter().any(has_idle)).cloned();
        for (job, promise) in std::mem::take(&mut self.promises) {
            match self.started_ms(job) {
                Some(started_ms) if started_ms <= promise.start_ms => self.totals.kept_promises += 1,
                Some(_) => self.totals.slipped.push(job),
                None if protected.as_ref().is_some_and(|it| it.task.job == job) || self.has_borrower(&promise) => {
                    if promise.parts.iter().all(|part| self.idle_gpus(part) == 0) && self.has_borrower(&promise) {
                        self.totals.fully_lent.insert(job);
                        self.totals.unprotected.extend(self.is_unprotected(job).then_some(job));
                    }
                    self.promises.insert(job, promise);
                }
                None => {}
            }
        }
        if let Some(start) = protected {
            self.promises.entry(start.task.job).or_insert(start);
        }
    }

    /// Whether a node has this many free GPUs, which no job needs within the hold time. It does not ask the planner.
    fn has_room(&self, gpu_count: u16) -> bool {
        let count = u32::from(gpu_count);
        let can_spare = |start: &PlannedStart, node: NodeId| {
            start.start_ms >= self.lab.world.clock_ms + HOLD_MS || start.parts.iter().all(|part| part.node != node)
        };
        self.lab.world.state.allocs.iter().any(|(node, alloc)| {
            alloc.free_gpus.count_ones() >= count && self.lab.planned_starts.iter().all(|start| can_spare(start, *node))
        })
    }

    fn count_waits(&mut self, step_ms: u64) {
        let state = &self.lab.world.state;
        for (name, gpu_count) in SERVICES {
            let (service, has_room) = (state.service(name).unwrap(), self.has_room(gpu_count));
            let running = || service.instances.iter().filter(|(job, _)| state.lease_of(**job).is_some());
            let totals = &mut self.totals;
            totals.borrowers.extend(running().filter(|(_, it)| it.full_limit_ms.is_some()).map(|(job, _)| job));
            totals.fallbacks.extend(running().filter(|(_, it)| it.generation < service.generation).map(|(job, _)| job));
            if self.lab.report.requests.contains_key(name) {
                totals.demand_ms += step_ms;
                totals.served_ms += if state.endpoints(service).next().is_some() { step_ms } else { 0 };
                totals.needless_wait_ms += if has_room && running().next().is_none() { step_ms } else { 0 };
            }
        }
    }
}

/// `ARES_TEST_SEED` selects another week.
#[test]
fn services_delay_no_job_in_a_simulated_week() {
    let seed = std::env::var("ARES_TEST_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let totals = Week::run(seed, 7 * DAY_MS);
    let Totals { demand_ms, served_ms, kept_promises, borrowers, fallbacks, fully_lent, .. } = &totals;
    println!("{served_ms} of {demand_ms} ms served, {} borrowers, {kept_promises} starts kept", borrowers.len());
    println!("{} jobs lent their last idle GPU", fully_lent.len());
    assert_eq!((totals.needless_wait_ms, &totals.slipped), (0, &vec![]));
    assert_eq!(totals.unprotected, BTreeSet::new());
    assert!(borrowers.len() > 20 && fallbacks.len() > 3 && *kept_promises > 10 && !fully_lent.is_empty(), "{totals:?}");
}
