//! The event loop. A planning cycle runs in each second in which a job arrives, ends or becomes preemptible. Planning,
//! launching and stopping take no virtual time.

use std::collections::{BTreeMap, BTreeSet};

use scheduling::{Cache, ENDLESS_MS, Limits, plan};
use statemachine::command::Plan;
use statemachine::{Command, JobId, Token};

use super::cluster::{Cluster, Termination};
use super::workload::{Job, SimulationError, Workload};
use crate::schedule::{JobOutcome, RunInterval, Schedule};

/// Seconds of work that a job loses with each preemption.
const RESTART_PENALTY_S: u64 = 60;

/// Cluster time of the first submission. Not 0, which the state machine reads as "unset".
const FIRST_CLOCK_MS: u64 = 1_000;

/// The longest simulation; the planner takes later times for unknown ones.
const MAX_SPAN_S: u64 = ENDLESS_MS / 2_000;

struct Progress {
    remaining_s: u64,
    first_start_s: Option<u64>,
    preemptions: u32,
}

struct Driver<'a> {
    workload: &'a Workload,
    cluster: Cluster<'a>,
    cache: Cache,
    limits: Limits,
    /// The time of the first submission.
    origin_s: u64,
    now_s: u64,
    /// The index in the workload of each submitted job, or of the first task of an array.
    indexes: BTreeMap<JobId, usize>,
    progress: Vec<Progress>,
    /// Each running attempt, with the time at which it will end unless it is preempted.
    running: BTreeMap<Token, RunInterval>,
    completions: BTreeSet<(u64, Token)>,
    schedule: Schedule,
}

/// Runs all jobs to completion. The schedule is indexed like `workload.jobs`.
pub fn simulate(workload: &Workload, on_job_end: &mut dyn FnMut()) -> Result<Schedule, SimulationError> {
    let progress = |job: &Job| Progress { remaining_s: job.runtime_s, first_start_s: None, preemptions: 0 };
    let origin_s = workload.jobs.first().map_or(0, |job| job.submission.submit_s);
    let mut driver = Driver {
        workload,
        cluster: Cluster::new(workload)?,
        cache: Cache::default(),
        // The leader spreads a long queue over several cycles to stay responsive. Here no client is waiting.
        limits: Limits { steps: u64::MAX, ..Limits::for_leader() },
        origin_s,
        now_s: origin_s,
        indexes: BTreeMap::new(),
        progress: workload.jobs.iter().map(progress).collect(),
        running: BTreeMap::new(),
        completions: BTreeSet::new(),
        schedule: Schedule::new(workload.jobs.len()),
    };
    driver.run(on_job_end)?;
    Ok(driver.schedule)
}

impl Driver<'_> {
    fn run(&mut self, on_job_end: &mut dyn FnMut()) -> Result<(), SimulationError> {
        let Workload { jobs, first_cycle_s, .. } = self.workload;
        let same_array = |a: &Job, b: &Job| a.submission.array.is_some() && a.submission == b.submission;
        let mut arrivals = jobs.chunk_by(same_array).peekable();
        let (mut submitted, mut wakeup_s) = (0, None);
        loop {
            let arrival_s = arrivals.peek().map(|tasks| tasks[0].submission.submit_s);
            let completion_s = self.completions.first().map(|(end_s, _)| *end_s);
            let Some(now_s) = [arrival_s, completion_s, wakeup_s].into_iter().flatten().min() else { return Ok(()) };
            self.advance(now_s)?;
            while let Some(&(_, token)) = self.completions.first().filter(|(end_s, _)| *end_s <= now_s) {
                self.complete(token)?;
                on_job_end();
            }
            while let Some(tasks) = arrivals.next_if(|tasks| tasks[0].submission.submit_s <= now_s) {
                self.submit(submitted, tasks)?;
                submitted += tasks.len();
            }
            wakeup_s = if now_s < *first_cycle_s { Some(*first_cycle_s) } else { self.run_cycles()? };
        }
    }

    fn advance(&mut self, now_s: u64) -> Result<(), SimulationError> {
        let elapsed_s = now_s - self.origin_s;
        if elapsed_s > MAX_SPAN_S {
            return Err(SimulationError(format!("the jobs span {elapsed_s} seconds, the limit is {MAX_SPAN_S}")));
        }
        self.now_s = now_s;
        self.cluster.advance(FIRST_CLOCK_MS + elapsed_s * 1_000)
    }

    fn submit(&mut self, index: usize, tasks: &[Job]) -> Result<(), SimulationError> {
        let Some(id) = self.cluster.submit(&tasks[0], tasks.len())? else { return Ok(()) };
        self.indexes.insert(id, index);
        if let Some(plan) = tasks[0].running_on.as_ref().and_then(|nodes| self.cluster.pin(id, nodes)) {
            self.launch(plan)?;
        }
        Ok(())
    }

    /// Plans until nothing more can start. Returns the time at which the next running job becomes preemptible.
    fn run_cycles(&mut self) -> Result<Option<u64>, SimulationError> {
        while !self.cluster.state.index.queue.is_empty() {
            let plan = plan(&self.cluster.state, &mut self.cache, &self.limits, &BTreeSet::new());
            self.limits.carryover = plan.carryover(&self.cluster.state);
            for command in plan.commands() {
                if !self.launch(command)? {
                    return Err(SimulationError("the state machine rejected a placement of the planner".to_owned()));
                }
            }
            for preemption in &plan.preempts {
                self.cluster.execute(Command::Preempt(preemption.clone()))?;
            }
            for victim in plan.preempts.iter().flat_map(|preemption| &preemption.victims) {
                self.requeue(*victim)?;
            }
            // The plan does not know when the jobs that it starts become preemptible.
            let is_preemptible = |job: &JobId| self.workload.jobs[self.indexes[job]].submission.preemptible;
            let is_stale = plan.places.iter().any(|place| is_preemptible(&place.task.job));
            if plan.preempts.is_empty() && !plan.unfinished && !is_stale {
                let delay_s = |at_ms: u64| at_ms.saturating_sub(self.cluster.state.meta.clock_ms).div_ceil(1_000);
                let at_ms = plan.preempts_from.filter(|at_ms| *at_ms < ENDLESS_MS);
                return Ok(at_ms.map(|at_ms| self.now_s + delay_s(at_ms).max(1)));
            }
        }
        self.limits.carryover = Default::default();
        Ok(None)
    }

    /// Returns whether all placements were accepted.
    fn launch(&mut self, plan: Plan) -> Result<bool, SimulationError> {
        let jobs: Vec<usize> =
            plan.places.iter().map(|place| self.indexes[&place.task.job] + place.task.index as usize).collect();
        let tokens = self.cluster.launch(plan)?;
        for (job, token) in jobs.into_iter().zip(&tokens) {
            let Some(token) = *token else { continue };
            let progress = &mut self.progress[job];
            progress.first_start_s.get_or_insert(self.now_s);
            let until_s = self.now_s.saturating_add(progress.remaining_s);
            self.running.insert(token, RunInterval { job, from_s: self.now_s, until_s });
            self.completions.insert((until_s, token));
        }
        Ok(tokens.iter().all(Option::is_some))
    }

    fn complete(&mut self, token: Token) -> Result<(), SimulationError> {
        let Some(job) = self.close_interval(token) else { return Ok(()) };
        let Progress { first_start_s, preemptions, .. } = self.progress[job];
        self.schedule.outcomes[job] =
            first_start_s.map(|start_s| JobOutcome { start_s, end_s: self.now_s, preemptions });
        let termination = if self.workload.jobs[job].fails { Termination::Failure } else { Termination::Success };
        self.cluster.terminate(token, termination)
    }

    fn requeue(&mut self, token: Token) -> Result<(), SimulationError> {
        let Some(job) = self.close_interval(token) else { return Ok(()) };
        let progress = &mut self.progress[job];
        progress.remaining_s += RESTART_PENALTY_S;
        progress.preemptions += 1;
        self.cluster.terminate(token, Termination::Preempted)
    }

    /// Records that an attempt stops now, and returns its job.
    fn close_interval(&mut self, token: Token) -> Option<usize> {
        let interval = self.running.remove(&token)?;
        self.completions.remove(&(interval.until_s, token));
        self.progress[interval.job].remaining_s = interval.until_s - self.now_s;
        self.schedule.intervals.push(RunInterval { until_s: self.now_s, ..interval });
        Some(interval.job)
    }
}
