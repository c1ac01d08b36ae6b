//! Compares each verdict with the true cause of the exit: `faults_are_free`, `broken_jobs_end`, `nodes_stay_in` and
//! `end_is_final`.

use std::collections::BTreeSet;

use statemachine::record::{AttemptRow, Node, NodeAdmin, VerdictKind};
use statemachine::{JobId, NodeId, State, Token};

use super::attempts::{OpenAttempt, Truth};
use crate::sim::world::World;

/// How often a job's own failure may be blamed on a healthy cluster.
const MAX_WRONG_EXCUSES: u32 = 5;
const MIN_WITNESSES: usize = 3;

impl World {
    pub(super) fn audit_verdict(&mut self, state: &State, attempt: &OpenAttempt, row: &AttemptRow) {
        let (job, truth) = (attempt.lease.task.job, self.truth(row.token.0).clone());
        let describe =
            || format!("token {} of job {job} is {:?} ({}), but {truth:?}", row.token, row.verdict, row.text);
        // A restore may have undone a shorter limit. Clocks drift by up to 1 %.
        let reached_limit = state.is_before_restore(row.token)
            || (0..self.nodes.len()).any(|agent| self.audit.runs(agent, row.token.0))
            || truth.ran_us.values().any(|us| us / 990 >= attempt.limit_ms);
        match row.verdict {
            VerdictKind::Failed | VerdictKind::LaunchJob
                if !truth.is_broken && !truth.stalled_alone && !self.left_no_evidence(row.token, &truth) =>
            {
                self.violate("faults_are_free", describe());
            }
            VerdictKind::TimedOut if !reached_limit => self.violate("faults_are_free", describe()),
            VerdictKind::Lost | VerdictKind::GpuFault | VerdictKind::LaunchNode
                if self.is_calm_at(attempt.granted_us) =>
            {
                let excuses = self.audit.log.excuses.entry(job).or_default();
                *excuses += 1;
                if *excuses > MAX_WRONG_EXCUSES {
                    self.violate("broken_jobs_end", describe());
                }
            }
            _ => {}
        }
        let is_interrupted = row.verdict.is_of_machine() || row.preemptor.is_some();
        let no_requeue = state.jobs.get(&job).is_some_and(|job| job.value.spec.no_requeue());
        // Whatever the verdict says, unless the limit was changed.
        let is_unchanged = state.jobs.get(&job).is_some_and(|job| job.value.changed().is_none());
        let was_stopped =
            truth.crashed_by.contains("TIME_LIMIT") && is_unchanged && self.is_calm_at(attempt.granted_us);
        let timed_out = row.verdict == VerdictKind::TimedOut || was_stopped && row.preemptor.is_some();
        // After a restore, a later attempt may yet turn up.
        if (timed_out || no_requeue && is_interrupted) && !state.is_before_restore(row.token) {
            self.audit.log.final_jobs.insert(job, row.token);
        }
    }

    /// A cut link or an ECC error is known only if an agent is there to probe for it.
    fn left_no_evidence(&self, token: Token, truth: &Truth) -> bool {
        let nodes = || truth.ran_us.keys().map(|agent| &self.nodes[*agent]);
        truth.has_hardware_fault()
            && nodes().any(|node| Some(node.unobserved_until.max(node.asleep_until)) > truth.crashed_us)
            && nodes().all(|node| node.disk.attempts.get(&token.0).is_none_or(|dir| dir.finding.is_none()))
    }

    /// Hung storage shows only in the silence of other jobs that used to write, on nodes that the leader hears.
    pub(super) fn note_stall(&mut self, state: &State, token: Token) {
        let shims = self.nodes.iter().flat_map(|node| &node.shims);
        let witnesses = shims.filter_map(|((other, _), shim)| {
            let lease = &state.leases.get(&Token(*other))?.value;
            let silent_ms = (self.now - shim.silent_since(self.now)?) / 1_000;
            let quiet_ms = state.stall_limits(lease.task.job).filter(|it| it.has_timeout())?.timeout_ms / 2;
            let is_visible = lease.verdict.is_none() && !state.is_recorded_unreachable(lease.parts[0].node);
            (is_visible && lease.parts.len() == 1 && shim.active_seconds(self.now) > 5 && silent_ms > quiet_ms + 2_500)
                .then(|| state.body_id(lease.task.job))
        });
        let are_few = witnesses.collect::<BTreeSet<_>>().len() < MIN_WITNESSES.max(state.leases.len() / 5);
        self.truth(token.0).stalled_alone = are_few && self.storage_hung_until > 0 && !self.is_calm_at(self.now);
    }

    /// `token` was just granted to the job.
    pub(super) fn audit_finality(&mut self, state: &State, job: JobId, token: Token) {
        let array = state.jobs.get(&job).and_then(|job| job.value.element()).map(|element| element.array);
        let mut ends = array.into_iter().chain([job]).filter_map(|id| self.audit.log.final_jobs.get(&id));
        if let Some(last) = ends.find(|last| **last < token) {
            self.violate("end_is_final", format!("job {job} got token {token}, but none may follow {last}"));
        }
    }

    pub(super) fn audit_node_state(&mut self, id: NodeId, node: &Node) {
        let NodeAdmin::Out { reason, .. } = &node.admin else {
            self.audit.log.nodes_out.remove(&id);
            return;
        };
        if self.audit.log.nodes_out.insert(id) && self.is_calm_at(self.now) && !node.admin.is_revoked() {
            self.violate("nodes_stay_in", format!("{} is healthy, but went out of service: {reason}", node.name));
        }
    }
}
