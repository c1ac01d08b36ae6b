//! Time slicing: jobs without a time limit share GPUs by taking turns, since their end is unknown. `apply` enforces
//! these rules and the planner follows them.
//!
//! A job takes turns if it has no time limit and its class is preemptible. It shares with jobs of the same priority, in
//! its own tenant or in one that has more than its guarantee. A task has had its turn after `turn_gpu_ms` of GPU time.
//! A task that has not had its turn and finds no room may end attempts of tasks that have, once such an attempt has run
//! for `turn_run_ms`.
//!
//! This least run time grows by `turn_run_ms` each time a job gives up its place. So a job that runs for `t` ms in all
//! gives it up at most `sqrt(2 t / turn_run_ms)` times. A job that has waited for `turn_wait_ms` in all goes first and
//! does not give up its place. There are no turns under `fifo`.

use crate::id::*;
pub use crate::record::TimeSliceUsage;
use crate::record::*;
use crate::settings::OrderBy;
use crate::state::State;

impl State {
    /// Whether the job is time-sliced with others of its priority.
    pub fn takes_turns(&self, job: &Job) -> bool {
        let planning = &self.meta.settings.planning;
        job.spec.limit_ms == 0
            && planning.turn_gpu_ms > 0
            && planning.preemptions > 0
            && planning.order == OrderBy::Fair
            && job.spec.shape.gpus() > 0
            && self.is_preemptible(job)
            && !job.spec.no_requeue()
            && job.service().is_none()
    }

    /// Whether the job is time-sliced and has not used up its slice, so that it may preempt others.
    pub fn may_take_turn(&self, task: TaskKey, job: &Job) -> bool {
        self.takes_turns(job) && self.tasks.get(&task).is_none_or(|task| !task.value.had.turn)
    }

    /// Whether the priorities of the two jobs let `job` take its turn from `other`. From level 6 their classes decide, so
    /// that a user's own number neither exempts a job from time slicing nor lets it take turns from another class.
    pub fn takes_turns_with(&self, job: &Job, other: &Job) -> bool {
        if self.meta.level < 6 {
            return job.spec.priority == other.spec.priority;
        }
        self.class_value(job) == self.class_value(other)
            && self.preemption_priority(other) <= self.preemption_priority(job)
    }

    /// Time since the job's submission, or since its requested begin time.
    pub fn in_line_ms(&self, job: &Job) -> u64 {
        let since_ms = self.meta.clock_ms.saturating_sub(job.submitted_clock_ms);
        match job.spec.begin_wall_ms() {
            0 => since_ms,
            begin_ms => since_ms.min(u64::try_from(self.meta.wall_ms.saturating_sub(begin_ms)).unwrap_or(0)),
        }
    }

    /// The cluster time from which time slicing may preempt the lease; `None` = never.
    pub fn turn_ends_ms(&self, lease: &Lease) -> Option<u64> {
        let job = &self.jobs.get(&lease.task.job)?.value;
        let started_ms = lease.started_ms.filter(|_| lease.verdict.is_none() && self.takes_turns(job))?;
        let (planning, had) = (&self.meta.settings.planning, self.tasks.get(&lease.task)?.value.had);
        if self.is_owed_first(job, had.run_ms.saturating_add(self.clocked_run_ms(lease))) {
            return None;
        }
        let left_gpu_ms = if had.turn { 0 } else { planning.turn_gpu_ms.saturating_sub(had.gpu_ms) };
        let had_in_ms = left_gpu_ms.saturating_mul(MILLI_PER_GPU.into()).checked_div(gpu_milli_of(lease))?;
        let run_ms = planning.turn_run_ms.saturating_mul(u64::from(had.given) + 1);
        Some(started_ms.saturating_add(had_in_ms.max(run_ms)))
    }

    /// Whether time slicing may preempt the lease now.
    pub(crate) fn gives_turn(&self, lease: &Lease) -> bool {
        self.turn_ends_ms(lease).is_some_and(|ends_ms| ends_ms <= self.meta.clock_ms)
    }

    /// Whether the job, after running for `ran_ms`, has waited long enough in all to go first.
    pub fn is_owed_first(&self, job: &Job, ran_ms: u64) -> bool {
        let wait_ms = self.meta.settings.planning.turn_wait_ms;
        wait_ms > 0 && self.in_line_ms(job).saturating_sub(ran_ms) >= wait_ms
    }

    /// How long an attempt has run in real time, until now or until its end.
    pub(crate) fn run_ms(&self, lease: &Lease) -> u64 {
        lease.began_ms().map_or(0, |began_ms| self.ended_ms(lease).saturating_sub(began_ms))
    }

    /// The attempt's run time in cluster time, which is the clock for time slices and queue time.
    pub(crate) fn clocked_run_ms(&self, lease: &Lease) -> u64 {
        let since_ms = lease.started_ms.map_or(0, |started_ms| self.meta.clock_ms.saturating_sub(started_ms));
        self.run_ms(lease).min(since_ms)
    }

    /// The run time that a finished attempt adds to its task's time slice. An attempt preempted by time slicing is
    /// charged the time that justified this, even if its node reports an earlier end.
    pub(crate) fn booked_run_ms(&self, lease: &Lease) -> u64 {
        let verdict = lease.verdict.as_ref().filter(|verdict| verdict.for_turn);
        let held_ms =
            verdict.zip(lease.started_ms).map(|(verdict, started_ms)| verdict.clock_ms.saturating_sub(started_ms));
        self.clocked_run_ms(lease).max(held_ms.unwrap_or(0))
    }

    /// Real time at which the attempt's last process ended, even if its agent reported that late. The current time
    /// while a process may be running.
    pub(crate) fn ended_ms(&self, lease: &Lease) -> u64 {
        let now_ms = self.meta.real_ms();
        if !lease.parts.iter().all(Part::all_exited) {
            return now_ms;
        }
        let last_ms =
            lease.parts.iter().flat_map(|part| &part.exits).map(|exit| self.exit_ms(exit)).max().unwrap_or(now_ms);
        last_ms.max(lease.since_ms()).min(now_ms)
    }

    pub(crate) fn exit_ms(&self, exit: &RankExit) -> u64 {
        if exit.ended_ms == 0 { self.meta.real_ms() } else { exit.ended_ms }
    }

    /// How long the attempt's GPUs were held after its end, because its agent was away.
    pub(crate) fn since_end_ms(&self, lease: &Lease) -> u64 {
        self.meta.real_ms().saturating_sub(self.ended_ms(lease))
    }
}

impl TimeSliceUsage {
    /// Adds an attempt that ended.
    pub(crate) fn add(&mut self, run_ms: u64, gpu_milli: u64, turn_gpu_ms: u64) {
        self.run_ms = self.run_ms.saturating_add(run_ms);
        self.gpu_ms = self.gpu_ms.saturating_add(gpu_ms(run_ms, gpu_milli));
        self.turn = turn_gpu_ms > 0 && self.gpu_ms >= turn_gpu_ms;
    }
}

pub(crate) fn gpu_milli_of(lease: &Lease) -> u64 {
    lease.parts.iter().map(|part| u64::from(part.gpu_milli())).sum()
}
