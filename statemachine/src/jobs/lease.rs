//! How a lease ends, in three steps: it is *decided* (its verdict), *drains* part by part, and is *closed* with
//! the release of its last part. Closing it writes the task's next state and its only result. `blame` decides who
//! is at fault.
//!
//! Callers must run these functions inside [`State::change_job`] of the lease's job.

use planted::{Bug, planted};

use super::preemption::Loss;
use super::retry;
use super::time_slicing::gpu_milli_of;
use super::transition::{self, AttemptCounter, CloseFacts, Trigger};
use crate::command::context::Ctx;
use crate::command::{Rejection, decided, default_retry, stale};
use crate::id::*;
use crate::nodes::fit;
use crate::record::*;
use crate::spec::HostResources;
use crate::state::State;
use crate::text::clip;

const MAX_AVOIDED_NODES: usize = 8;
/// Maximum attempts kept per task: enough for a typical number of failures, node losses and preemptions.
pub const MAX_ATTEMPT_ROWS: usize = 20;
/// The limit on kept attempts at feature level 1.
const MAX_ATTEMPT_ROWS_LEVEL_1: usize = 4;

/// The input from which `State::decide` builds a verdict.
#[derive(Clone, Debug)]
pub(crate) struct Ruling {
    pub kind: VerdictKind,
    pub exit: Option<Exit>,
    pub node: Option<NodeId>,
    pub preemptor: Option<JobId>,
    pub for_turn: bool,
    pub text: String,
    pub cause: VerdictCause,
    /// Another attempt would end the same way.
    pub in_vain: bool,
}

impl Ruling {
    pub(crate) fn new(kind: VerdictKind, text: impl Into<String>) -> Self {
        Self {
            kind,
            exit: None,
            node: None,
            preemptor: None,
            for_turn: false,
            text: text.into(),
            cause: VerdictCause::Other,
            in_vain: false,
        }
    }

    pub(crate) fn caused_by(self, cause: VerdictCause) -> Self {
        Self { cause, ..self }
    }

    pub(crate) fn on(self, node: NodeId) -> Self {
        Self { node: Some(node), ..self }
    }

    pub(crate) fn making_room_for(self, job: JobId, for_turn: bool) -> Self {
        Self { preemptor: Some(job), for_turn, ..self }
    }

    pub(crate) fn permanent(self, is_permanent: bool) -> Self {
        Self { in_vain: is_permanent, ..self }
    }

    pub(crate) fn with_exit(self, exit: Exit) -> Self {
        Self { exit: Some(exit), ..self }
    }
}

impl State {
    /// Gives the lease its verdict. The first one in log order stands, except that a node fault replaces FAILED.
    pub(crate) fn decide(&mut self, ctx: &Ctx<'_>, token: Token, ruling: Ruling) -> Result<(), Rejection> {
        let lease = &self.leases.get(&token).ok_or_else(|| stale(token))?.value;
        let clock_ms = match &lease.verdict {
            None => self.meta.clock_ms,
            // The grace period began with the first verdict.
            Some(first) if self.overrules(ruling.kind, first.kind) => first.clock_ms,
            Some(first) => return Err(decided(token, first.kind)),
        };
        let verdict = Verdict {
            kind: ruling.kind,
            rev: ctx.rev,
            clock_ms,
            exit: ruling.exit,
            node: ruling.node,
            preemptor: ruling.preemptor,
            for_turn: ruling.for_turn,
            text: clip(&ruling.text),
            in_vain: ruling.in_vain,
            recorded_cause: self.storable_cause(ruling.cause),
        };
        self.leases.update(&token, |lease| lease.value.verdict = Some(verdict));
        Ok(())
    }

    /// " on NAME" for the text of a verdict. Empty below level 3, whose texts are frozen.
    pub(crate) fn on_node(&self, node: NodeId) -> String {
        if self.meta.level < 3 { String::new() } else { format!(" on {}", self.node_name(node)) }
    }

    /// Frees the part's GPUs, cores and memory. The last part closes the lease. If a part is released before all its
    /// ranks have exited, the whole lease is LOST.
    pub(crate) fn release_part(&mut self, ctx: &mut Ctx<'_>, token: Token, node: NodeId) {
        self.release_since(
            ctx,
            token,
            node,
            "has no process of the attempt left, and does not know how its ranks ended",
        );
    }

    /// Releases a part at its agent's report. Ranks that a verdict stopped before their start have no exits, which is
    /// no fault of the node.
    pub(crate) fn release_reported(&mut self, ctx: &mut Ctx<'_>, token: Token, node: NodeId) {
        let Some(lease) = self.leases.get(&token).map(|lease| &lease.value) else { return };
        let is_unstarted =
            |part: &Part| part.node == node && matches!(part.state, PartState::Held | PartState::Prepared { .. });
        if lease.verdict.is_some() && lease.parts.iter().any(is_unstarted) {
            self.free_part(ctx, token, node);
        } else {
            self.release_part(ctx, token, node);
        }
    }

    /// Releases the part. If some ranks have not exited, the lease is LOST with `what` as the reason.
    pub(crate) fn release_since(&mut self, ctx: &mut Ctx<'_>, token: Token, node: NodeId, what: &str) {
        let Some(lease) = self.leases.get(&token) else { return };
        let Some(part) = lease.value.parts.iter().find(|part| part.node == node) else { return };
        if part.state == PartState::Released {
            return;
        }
        if !part.all_exited() {
            let text = format!("{} {what}", self.node_name(node));
            let _ = self.decide(ctx, token, Ruling::new(VerdictKind::Lost, text).on(node));
        }
        self.free_part(ctx, token, node);
    }

    fn free_part(&mut self, ctx: &mut Ctx<'_>, token: Token, node: NodeId) {
        let open = self.leases.update(&token, |lease| {
            for part in lease.value.parts.iter_mut().filter(|part| part.node == node) {
                part.state = PartState::Released;
            }
            lease.value.parts.iter().any(|part| part.state != PartState::Released)
        });
        self.give_back(node, token);
        if open == Some(false) {
            self.close(ctx, token);
        } else {
            self.return_part(token, node);
        }
    }

    /// Adds the resource usage that an agent reports when it releases a part.
    pub(crate) fn consume(&mut self, token: Token, node: NodeId, consumed: &Consumption) {
        if *consumed == Consumption::default() {
            return;
        }
        self.leases.update(&token, |lease| {
            let Lease { parts, consumed: sum, .. } = &mut lease.value;
            let mut more = consumed.clone();
            more.parts.truncate(1);
            let part = (0..).zip(parts.iter()).find(|(_, part)| part.node == node);
            match part.zip(more.parts.first_mut()) {
                Some(((position, part), used)) if part.state != PartState::Released => used.add_grant(position, part),
                _ => more.parts.clear(),
            }
            sum.add(more);
        });
    }

    /// Frees a released part's resources. A node may run hundreds of CPU-only parts, so those are freed incrementally.
    /// If a free count is zero the node may be overcommitted, which needs a full recount.
    fn give_back(&mut self, node: NodeId, token: Token) {
        let part = self.leases.get(&token).and_then(|lease| lease.value.parts.iter().find(|part| part.node == node));
        let is_plain = |(part, alloc): &(&Part, &Alloc)| {
            let mut cores = alloc.cores_free.iter().zip(&part.cores_by_numa);
            part.gpu_order.is_empty()
                && part.devices == Devices::default()
                && alloc.leases.binary_search(&token).is_ok()
                && (alloc.mem_free_mib > 0 || part.mem_mib == 0)
                && cores.all(|(free, held)| *free > 0 || *held == 0)
        };
        let Some((part, _)) = part.zip(self.allocs.get(&node)).filter(is_plain) else { return self.recount(node) };
        self.allocs.update(&node, |alloc| {
            alloc.leases.retain(|other| *other != token);
            alloc.release_cpu_job_share(part.gpus, &part.cores_by_numa, part.mem_mib);
            alloc.mem_free_mib = alloc.mem_free_mib.saturating_add(part.mem_mib);
            for (free, held) in alloc.cores_free.iter_mut().zip(&part.cores_by_numa) {
                *free = free.saturating_add(*held);
            }
        });
    }

    /// Computes the free resources of a node from its parts.
    pub(crate) fn recount(&mut self, node: NodeId) {
        let Some(alloc) = self.allocs.get(&node) else { return };
        let orphans = alloc.orphans.clone();
        if let Some(alloc) = self.count_alloc(node, &alloc.leases, orphans) {
            self.allocs.insert(node, alloc);
        }
    }

    pub(crate) fn count_alloc(&self, id: NodeId, tokens: &[Token], orphans: Vec<Orphan>) -> Option<Alloc> {
        let node = self.nodes.get(&id)?;
        let parts = tokens.iter().filter_map(|token| {
            let part = self.leases.get(token)?.value.parts.iter().find(|part| part.node == id)?;
            Some((*token, part))
        });
        Some(fit::alloc_of(&node.value, self.cpu_job_share_ppm(), parts, orphans))
    }

    /// Removes the lease, and writes the task's next state and, if the task ended, its result.
    fn close(&mut self, ctx: &mut Ctx<'_>, token: Token) {
        let Some(lease) = self.leases.remove(&token) else { return };
        self.shorten_claims(&lease.value);
        let recorded = &lease.value;
        let corrected = self.without_clock_skew(recorded);
        let lease = corrected.as_ref().unwrap_or(recorded);
        let (verdict, evidence) = self.final_verdict(ctx, lease);
        if let Some(job) = self.jobs.get(&lease.task.job) {
            let tenant = job.value.tenant;
            self.index.count_lease(token, recorded, &job.value, false);
            self.count_attempt(tenant, lease, recorded, verdict.kind);
            self.discharge(tenant, lease, recorded);
        }
        let causes_faults = self.count_fault(ctx, lease, &verdict);
        let Some(facts) = self.close_facts(ctx, lease, &verdict, causes_faults) else { return };
        let Some(phase) = self.tasks.get(&lease.task).map(|task| &task.value.phase) else { return };
        let Some(next) = transition::next(phase, Trigger::Close { verdict: verdict.kind, facts }) else { return };
        let outcome = if let Phase::Ended { outcome } = next.phase { Some(outcome) } else { None };
        self.book_attempt(lease, verdict.kind, outcome);
        self.request_exit_version(ctx, token, lease, verdict.kind, outcome.is_none());
        let cause = self.write_attempt(token, lease, &verdict, evidence, &next);
        self.record_gpu_time(lease);
        if next.burns != Some(AttemptCounter::Refused) {
            self.update_suspects(lease, verdict.kind);
        }
        if next.hold {
            self.jobs.update(&lease.task.job, |job| job.value.holds.launch = true);
        }
        if next.burns == Some(AttemptCounter::Refused) && self.is_of_account(verdict.cause()) {
            self.keep_to_account(lease.task.job);
        }
        if let Some(outcome) = outcome {
            self.learn_run(lease, &verdict);
            let exit = lease_exit(lease, &verdict);
            let since_ms = self.since_end_ms(lease);
            let result = TaskResult {
                outcome,
                token: Some(token),
                attempt: lease.attempt,
                exit,
                rev: ctx.rev,
                wall_ms: self.meta.wall_ms.saturating_sub_unsigned(since_ms),
                cause: cause.filter(|_| outcome == TaskOutcome::Failed),
            };
            self.count_instance_failure(lease, &result);
            if outcome != TaskOutcome::Cancelled && self.defers_result(lease.task.job, token) {
                self.tasks.update(&lease.task, |task| task.value.phase = Phase::Pending);
                self.defer_result(lease.task.job, result);
            } else {
                self.end_task(ctx, lease.task, result);
            }
        }
    }

    fn close_facts(&self, ctx: &Ctx<'_>, lease: &Lease, verdict: &Verdict, causes_faults: bool) -> Option<CloseFacts> {
        let job = &self.jobs.get(&lease.task.job)?.value;
        let task = &self.tasks.get(&lease.task)?.value;
        let (spec, settings) = (&job.spec.retry, &self.meta.settings);
        let wanted = spec.on_exit.is_empty()
            || lease.consumed.stalled
            || verdict.exit.is_some_and(|exit| spec.on_exit.contains(&exit.shell_code()));
        let nth = match verdict.kind {
            VerdictKind::Lost => u32::from(task.used.lost),
            VerdictKind::LaunchNode | VerdictKind::GpuFault => u32::from(task.excused_in_row).saturating_add(1),
            _ => u32::from(task.used.retries).saturating_add(1),
        };
        let requeue = retry::nth_requeue_backoff(task, verdict, self.run_ms(lease)).filter(|_| self.meta.level >= 3);
        let wait_ms = match (requeue, nth) {
            // This backoff protects the cluster, so the job's own settings don't apply.
            (Some(nth), _) => retry::backoff_ms(&default_retry(), nth, ctx.salt, lease.task, lease.attempt),
            // After the first lost node the task may start again at once.
            (None, 0) => 0,
            (None, nth) => retry::backoff_ms(spec, nth, ctx.salt, lease.task, lease.attempt),
        };
        let excused_out = causes_faults
            || task.excused_in_row.saturating_add(1) >= settings.excused_in_row
            || task.used.excused().saturating_add(1) >= settings.excused_in_sum;
        let is_excused = verdict.kind.is_of_machine() || verdict.kind == VerdictKind::LaunchNode;
        // A guest returns home instead of being held, since no local user would release it.
        let goes_back = excused_out && is_excused && job.origin().is_some();
        Some(CloseFacts {
            stop: self.is_stopped(job) && !job.holds.is_unsettled() || goes_back,
            retry_left: wanted
                && !verdict.in_vain
                && !is_short_of_memory(job, task, lease, verdict)
                && task.used.retries < spec.max,
            excused_out,
            not_before_ms: self.meta.clock_ms.saturating_add(wait_ms),
            refused: self.is_refused(job, verdict),
            requeue_loop: requeue.is_some(),
            no_requeue: job.spec.no_requeue() && !verdict.cause().is_requeue(),
        })
    }

    /// Records the closed attempt in its task. Returns the cause of its failure, if known.
    fn write_attempt(
        &mut self,
        token: Token,
        lease: &Lease,
        verdict: &Verdict,
        evidence: Option<Evidence>,
        next: &transition::Next,
    ) -> Option<EndCause> {
        let preempted = verdict.kind == VerdictKind::Preempted;
        let loss = if preempted { self.loss(lease) } else { Loss::default() };
        // A job can resume from its persistent directory without any recorded checkpoint.
        let is_loss_known = preempted && !(self.meta.level >= 6 && self.may_resume_from_directory(lease.task.job));
        let job = self.jobs.get(&lease.task.job);
        let is_exact = job.is_none_or(|job| job.value.spec.shape.host == HostResources::Exact);
        let mut row = AttemptRow {
            attempt: lease.attempt,
            token,
            verdict: verdict.kind,
            exit: verdict.exit,
            nodes: lease.parts.iter().map(|part| part.node).collect(),
            granted_ms: lease.taken_ms(),
            started_ms: lease.began_ms(),
            ended_ms: self.ended_ms(lease),
            text: if is_loss_known { loss.append_to(&verdict.text, self.meta.level) } else { verdict.text.clone() },
            preemptor: verdict.preemptor.filter(|_| preempted),
            lost_gpu_ms: loss.gpu_ms,
            consumed: Consumption { evidence, ..lease.consumed.clone() },
            stay: None,
            gpu_milli: 0,
            cores_and_mem_mib: if is_exact { (0, 0) } else { (lease.amounts.cores, lease.amounts.mem_mib) },
            recorded_cause: self.storable_cause(verdict.cause()),
        };
        let cause = row.cause();
        if let Some(rank) = lease.consumed.starved.filter(|_| cause == Some(EndCause::OutOfMemory)) {
            // Name the rank that ran out of memory: its peers often fail first, on losing contact with it.
            row.text = self.starved(lease, rank);
            row.recorded_cause = self.storable_cause(VerdictCause::Rank(rank));
        }
        if cause == Some(EndCause::GpuMemory) {
            row.text = self.describe_gpu_overrun(lease);
            row.recorded_cause = self.storable_cause(VerdictCause::Other);
        }
        let (run_ms, gpu_milli) = (self.booked_run_ms(lease), gpu_milli_of(lease));
        let turn_gpu_ms = self.meta.settings.planning.turn_gpu_ms;
        let max_rows = if self.meta.level < 2 { MAX_ATTEMPT_ROWS_LEVEL_1 } else { MAX_ATTEMPT_ROWS };
        self.tasks.update(&lease.task, |task| {
            let task = &mut task.value;
            task.phase = next.phase.clone();
            task.charge(next.burns);
            task.had.add(run_ms, gpu_milli, turn_gpu_ms);
            if row.preemptor.is_some() && next.burns == Some(AttemptCounter::Preempted) {
                let count = if verdict.for_turn { &mut task.had.given } else { &mut task.displaced };
                *count = count.saturating_add(1);
            }
            if let Some(node) =
                verdict.node.filter(|_| next.burns.is_some_and(|burns| burns != AttemptCounter::Refused))
            {
                task.avoid.retain(|avoided| *avoided != node);
                task.avoid.push_back(node);
                while task.avoid.len() > MAX_AVOIDED_NODES {
                    task.avoid.pop_front();
                }
            }
            // For a large gang they would be most of its record.
            if !row.consumed.parts.is_empty() {
                task.attempts.iter_mut().for_each(|earlier| earlier.consumed.parts.clear());
            }
            task.attempts.push_back(row);
            while task.attempts.len() > max_rows {
                task.attempts.pop_front();
            }
        });
        cause
    }

    fn starved(&self, lease: &Lease, rank: u32) -> String {
        let limit_mib = self.jobs.get(&lease.task.job).map_or(0, |job| job.value.spec.shape.mem_mib_per_rank);
        let used = format!("rank {rank} used {} MiB of memory", lease.consumed.peak_mib);
        match limit_mib {
            0 if self.meta.level >= 7 => {
                format!(
                    "{used} when its job was above its share and its node had no more to spare: reserve it with --mem"
                )
            }
            0 => format!("{used}, all of its share, to which its machine holds it: --mem asks for more"),
            _ => format!("{used}, and --mem allows {limit_mib} MiB"),
        }
    }

    /// Ends a task and its job, and counts it in its array. The task's phase must be Ended already.
    pub(crate) fn end_task(&mut self, ctx: &mut Ctx<'_>, task: TaskKey, result: TaskResult) {
        let paused_ms = if self.meta.level >= 4 { self.meta.paused_ms } else { 0 };
        let end = JobEnd { outcome: result.outcome, clock_ms: self.meta.clock_ms, wall_ms: result.wall_ms, paused_ms };
        debug_assert_eq!(result.rev, ctx.rev);
        if result.outcome != TaskOutcome::Skipped {
            self.book_wait(task.job, false);
        }
        self.end_guest(task.job, &result);
        self.end_instance(task.job);
        self.tasks.update(&task, |task| task.value.result = Some(result));
        let outcome = end.outcome;
        let job = self.jobs.update(&task.job, |job| {
            job.value.ended = Some(Box::new(end));
            // After a restore, a local attempt may end a job that also has a recovered loan.
            if std::mem::take(&mut job.value.holds.away) {
                job.value.lending_mut().loan = None;
            }
            (job.value.tenant, job.value.element())
        });
        let Some((tenant, element)) = job else { return };
        self.tenants.update(&tenant, |tenant| tenant.live_jobs = tenant.live_jobs.saturating_sub(1));
        match element {
            Some(element) => self.count_ended(ctx, element.array, outcome),
            None => self.count_outcome(tenant, outcome),
        }
    }
}

/// Whether the attempt ran out of memory and a retry would too. False if it saved a checkpoint, since resuming may need
/// less, or if the job explicitly lists the exit codes to retry.
fn is_short_of_memory(job: &Job, task: &Task, lease: &Lease, verdict: &Verdict) -> bool {
    let has_checkpointed = task.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.attempt == lease.attempt);
    let is_starved =
        verdict.kind == VerdictKind::Failed && (lease.consumed.starved.is_some() || lease.consumed.gpu_overrun_mib > 0);
    is_starved && !has_checkpointed && job.spec.retry.on_exit.is_empty()
}

/// The exit that the result shows: the verdict's, or the first bad one of any rank.
fn lease_exit(lease: &Lease, verdict: &Verdict) -> Option<Exit> {
    let exits = lease.parts.iter().flat_map(|part| &part.exits);
    verdict.exit.or_else(|| exits.map(|exit| exit.exit).find(|exit| !exit.ok()))
}

impl Task {
    /// A task that never left its first PENDING.
    pub(crate) fn untouched() -> Self {
        Self {
            phase: Phase::Pending,
            attempt: 0,
            used: AttemptCounts::default(),
            excused_in_row: 0,
            avoid: Default::default(),
            attempts: Default::default(),
            result: None,
            fence: None,
            displaced: 0,
            checkpoint: None,
            had: TimeSliceUsage::default(),
            held_gpu_ms: 0,
        }
    }

    fn charge(&mut self, burns: Option<AttemptCounter>) {
        self.excused_in_row = match burns {
            Some(AttemptCounter::Lost | AttemptCounter::Launch | AttemptCounter::GpuFault) => {
                self.excused_in_row.saturating_add(1)
            }
            Some(AttemptCounter::Refused) => self.excused_in_row,
            _ => 0,
        };
        let used = &mut self.used;
        let counter = match burns {
            None => return,
            Some(AttemptCounter::Retry) => &mut used.retries,
            Some(AttemptCounter::Lost) if planted(Bug::LostBurnsRetry) => &mut used.retries,
            Some(AttemptCounter::Lost) => &mut used.lost,
            Some(AttemptCounter::Launch) => &mut used.launch,
            Some(AttemptCounter::Refused) => {
                used.refused = used.refused.saturating_add(1);
                return;
            }
            Some(AttemptCounter::GpuFault) => &mut used.gpu_fault,
            Some(AttemptCounter::Preempted) => &mut used.preempted,
            Some(AttemptCounter::Timeout) => &mut used.timeout,
        };
        *counter = counter.saturating_add(1);
    }
}
