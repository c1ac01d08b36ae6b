//! Plays the lab's users and agents, minute by minute.

use std::collections::{BTreeMap, BTreeSet};

use scheduling::idle::IdleMonitor;
use scheduling::{Cache, Limits, plan};
use statemachine::command::{SetPolicy, SetTenant, StallChange};
use statemachine::record::{IdleMode, IdlePolicy, IdlePolicyChange};
use statemachine::{Command, JobId, NodeId, Token};

use super::workload::*;
use super::{Feature, Report};
use crate::SimulationError;
use crate::planner::cluster::{Cluster, Termination, user_name};
use crate::planner::workload::{Gang, Submission, Workload};
use crate::resources::{Capacity, Request};

const MINUTE_MS: u64 = 60_000;

struct Progress {
    job: Job,
    speed_pct: u64,
    /// Work done, in hundredths of a minute.
    done: u64,
    waited: u64,
    phase: Phase,
}

#[derive(Clone, Copy)]
enum Phase {
    Queued,
    Held { until: u64 },
    Running { token: Token, ran: u64, hung: u64 },
    Ended,
}

impl Progress {
    fn remaining(&self) -> u64 {
        100 * self.job.work - self.done
    }
}

struct Driver<'a> {
    cluster: Cluster<'a>,
    features: &'a [Feature],
    cache: Cache,
    limits: Limits,
    monitor: IdleMonitor,
    jobs: BTreeMap<JobId, Progress>,
    /// The GPUs that read as busy in the last minute.
    loaded: BTreeSet<(NodeId, u8)>,
    report: Report,
}

pub fn simulate(jobs: &[Job], features: &[Feature], minutes: u64) -> Result<Report, SimulationError> {
    let node = Capacity { gpus: GPUS_PER_NODE, gpu_type: 0, cpus: 128_000, mem_mib: 1 << 20 };
    let mut site = Workload { nodes: vec![node; NODES], ..Workload::default() };
    site.intern_node_set((0..NODES as u32).collect());
    let mut driver = Driver {
        cluster: Cluster::new(&site)?,
        features,
        cache: Cache::default(),
        limits: Limits { steps: u64::MAX, ..Limits::for_leader() },
        monitor: IdleMonitor::default(),
        jobs: BTreeMap::new(),
        loaded: BTreeSet::new(),
        report: Report::default(),
    };
    driver.configure()?;
    let mut arrivals = jobs.iter().peekable();
    for now in 0..minutes {
        let revision = driver.cluster.state.meta.rev;
        driver.cluster.advance((now + 1) * MINUTE_MS)?;
        driver.end_attempts_and_holds(now)?;
        while let Some(job) = arrivals.next_if(|job| job.submit <= now) {
            driver.submit(*job)?;
        }
        driver.reclaim(now)?;
        if driver.cluster.state.meta.rev != revision {
            driver.start_jobs()?;
        }
        driver.run_one_minute();
    }
    let mut waits_min: Vec<u64> = driver.jobs.values().map(|progress| progress.waited).collect();
    waits_min.sort_unstable();
    let finished = driver.jobs.values().filter(|progress| progress.remaining() == 0).count();
    Ok(Report { waits_min, finished, ..driver.report })
}

impl Driver<'_> {
    fn configure(&mut self) -> Result<(), SimulationError> {
        let has = |feature| self.features.contains(&feature);
        let set = IdlePolicy { mode: Some(IdleMode::Preempt), ..IdlePolicy::default() };
        self.cluster.execute(Command::SetPolicy(Box::new(SetPolicy {
            idle: has(Feature::IdleReclaim).then(|| IdlePolicyChange { reset: false, set }.into()),
            stall_timeout_ms: has(Feature::StallTimeout).then_some(STALL_TIMEOUT * MINUTE_MS),
            ..SetPolicy::default()
        })))?;
        let budget_gpu_ms = has(Feature::Budgets).then_some(Some(BUDGET_GPU_HOURS * HOUR * MINUTE_MS));
        for name in (0..TEAM_PCT.len()).map(team_name) {
            let tenant = SetTenant { name, create: true, budget_gpu_ms, ..SetTenant::default() };
            self.cluster.execute(Command::SetTenant(tenant.into()))?;
        }
        Ok(())
    }

    fn submit(&mut self, job: Job) -> Result<(), SimulationError> {
        let is_shared = job.need_milli < 1_000 && self.features.contains(&Feature::Shares);
        let milli = if is_shared { job.need_milli as u32 } else { 1_000 };
        let per_machine = Request { gpus: job.gpus, milli, cpus: 0, mem_mib: 0, types: 0 };
        let submission = Submission {
            submit_s: 60 * job.submit,
            user: job.team as u32,
            gang: Gang { nodes: job.nodes, per_machine, node_set: 0 },
            limit_s: Some(60 * job.limit),
            preemptible: false,
            array: None,
        };
        let id = self.cluster.submit_with(submission, 1, |request| {
            request.tenant = team_name(job.team);
            request.spec.retry.max = 1;
        })?;
        let id = id.ok_or_else(|| SimulationError("a job does not fit the lab".to_owned()))?;
        let speed_pct = if is_shared { SHARED_SPEED_PCT } else { 100 };
        self.jobs.insert(id, Progress { job, speed_pct, done: 0, waited: 0, phase: Phase::Queued });
        Ok(())
    }

    fn end_attempts_and_holds(&mut self, now: u64) -> Result<(), SimulationError> {
        let has_timeout = self.features.contains(&Feature::StallTimeout);
        for (id, progress) in &mut self.jobs {
            if matches!(progress.phase, Phase::Held { until } if until <= now) {
                self.cluster.execute_as(&user_name(progress.job.team as u32), Command::Release { job: *id })?;
                progress.phase = Phase::Queued;
            }
            let Phase::Running { token, ran, hung } = progress.phase else { continue };
            let (at_limit, is_stalled) = (ran >= progress.job.limit, has_timeout && hung >= STALL_TIMEOUT);
            if progress.remaining() == 0 && (at_limit || progress.job.problem != Some(Problem::LeftOpen)) {
                self.cluster.terminate(token, Termination::Success)?;
                progress.phase = Phase::Ended;
            } else if is_stalled || at_limit || hung >= REACTION_TIME {
                let stall = Command::Stall { token, change: StallChange::End { silent_ms: hung * MINUTE_MS } };
                let command = if is_stalled { stall } else { Command::Requeue { job: *id } };
                self.cluster.execute_as(&user_name(progress.job.team as u32), command)?;
                self.cluster.terminate(token, Termination::Preempted)?;
                let unsaved = progress.done % (100 * CHECKPOINT_INTERVAL);
                self.report.busy -= gpu_hours(progress.job.need_milli, unsaved);
                self.report.lost += gpu_hours(progress.job.need_milli, unsaved);
                progress.done -= unsaved;
                (progress.job.problem, progress.phase) = (None, Phase::Queued);
            }
        }
        Ok(())
    }

    fn reclaim(&mut self, now: u64) -> Result<(), SimulationError> {
        let busy_pct = |node, slot| Some(if self.loaded.contains(&(node, slot)) { 100 } else { 0 });
        for command in self.monitor.observe(&self.cluster.state, busy_pct) {
            self.cluster.execute(command)?;
        }
        while let Some(preempt) = self.monitor.reclaim(&self.cluster.state, &self.limits, &BTreeSet::new()) {
            self.cluster.execute(Command::ReclaimIdle(preempt.clone()))?;
            for progress in self.jobs.values_mut() {
                if let Phase::Running { token, .. } = progress.phase
                    && preempt.victims.contains(&token)
                {
                    self.cluster.terminate(token, Termination::Preempted)?;
                    let has_work = progress.remaining() > 0;
                    self.report.reclaims += 1;
                    self.report.harmful_reclaims += u32::from(has_work);
                    progress.phase = if has_work { Phase::Held { until: now + REACTION_TIME } } else { Phase::Ended };
                }
            }
            self.start_jobs()?;
        }
        Ok(())
    }

    fn start_jobs(&mut self) -> Result<(), SimulationError> {
        let plan = plan(&self.cluster.state, &mut self.cache, &self.limits, &BTreeSet::new());
        self.limits.carryover = plan.carryover(&self.cluster.state);
        let mut tokens = Vec::new();
        for command in plan.commands() {
            tokens.extend(self.cluster.launch(command)?);
        }
        for (place, token) in plan.places.iter().zip(tokens) {
            let token = token.ok_or_else(|| SimulationError("the state machine rejected a placement".to_owned()))?;
            let running = Phase::Running { token, ran: 0, hung: 0 };
            self.jobs.entry(place.task.job).and_modify(|progress| progress.phase = running);
        }
        Ok(())
    }

    fn run_one_minute(&mut self) {
        let mut free_milli = NODES as u64 * u64::from(GPUS_PER_NODE) * 1_000;
        self.loaded.clear();
        for progress in self.jobs.values_mut() {
            progress.waited += u64::from(matches!(progress.phase, Phase::Queued | Phase::Held { .. }));
            let Phase::Running { token, ran, hung } = progress.phase else { continue };
            let Some(lease) = self.cluster.state.leases.get(&token).map(|lease| &lease.value) else { continue };
            let is_hung = progress.job.problem == Some(Problem::HangsAt(progress.done / 100));
            let is_starting = progress.job.problem == Some(Problem::SlowStart) && ran < SLOW_START;
            let work = if is_hung || is_starting { 0 } else { progress.remaining().min(progress.speed_pct) };
            progress.done += work;
            progress.phase = Phase::Running { token, ran: ran + 1, hung: hung + u64::from(is_hung) };

            let (held_milli, busy) = (lease.amounts.all_milli(), gpu_hours(progress.job.need_milli, work));
            let wasted = if is_hung { &mut self.report.lost } else { &mut self.report.idle };
            *wasted += gpu_hours(held_milli, 100) - busy;
            self.report.busy += busy;
            free_milli -= held_milli;
            // A GPU that hangs in NCCL reads as busy.
            for part in lease.parts.iter().filter(|_| is_hung || work > 0) {
                self.loaded.extend(part.gpu_order.iter().map(|slot| (part.node, *slot)));
            }
        }
        self.report.free += gpu_hours(free_milli, 100);
    }
}

fn team_name(team: usize) -> String {
    format!("team{team}")
}

/// From thousandths of a GPU and hundredths of a minute.
fn gpu_hours(milli: u64, time: u64) -> f64 {
    (milli * time) as f64 / (1_000 * 100 * HOUR) as f64
}
