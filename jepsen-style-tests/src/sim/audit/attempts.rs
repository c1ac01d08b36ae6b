//! Follows each attempt from its grant to its close, in the log and on the nodes.

use std::collections::{BTreeMap, BTreeSet};

use statemachine::record::{Lease, Part, PartState, VerdictKind};
use statemachine::{State, Token};

use super::accounts::counted_milli;
use crate::sim::faults::infrastructure::{CUT_LINK, ECC_ERROR};
use crate::sim::world::World;

/// A job that is retried for ever must still violate liveness.
const MAX_ATTEMPTS_AS_PROGRESS: u32 = 10;

/// What really happened to the ranks of an attempt.
#[derive(Clone, Debug, Default)]
pub struct Truth {
    /// A rank crashed, hung or could not be executed, through the job's own fault.
    pub is_broken: bool,
    /// It stalled on hung storage, and too few other jobs did so visibly.
    pub stalled_alone: bool,
    /// Its server has passed a readiness probe.
    pub passed_probe: bool,
    /// What else made ranks crash.
    pub crashed_by: BTreeSet<&'static str>,
    pub crashed_us: Option<u64>,
    /// The lifetime of the longest rank on each node, in us.
    pub ran_us: BTreeMap<usize, u64>,
}

impl Truth {
    pub fn has_hardware_fault(&self) -> bool {
        [CUT_LINK, ECC_ERROR].iter().any(|cause| self.crashed_by.contains(cause))
    }
}

/// What the log has shown of an open lease.
#[derive(Clone, Debug)]
pub(super) struct OpenAttempt {
    /// The lease as it was granted.
    pub lease: Lease,
    pub granted_us: u64,
    pub preempted_us: Option<u64>,
    /// For the earlier attempts of its job.
    pub charged_ms: u64,
    /// The shortest time limit that it has had.
    pub limit_ms: u64,
    /// The cluster's real time at the release of each part.
    pub released_ms: Vec<Option<u64>>,
    /// The thousandths of GPUs that each part counts as.
    pub counted_milli: Vec<u64>,
}

impl World {
    pub(crate) fn truth(&mut self, token: u64) -> &mut Truth {
        self.audit.truth.entry(token).or_default()
    }

    pub(super) fn audit_attempts(&mut self, state: &State) {
        let is_closed = |token: &Token, _: &mut OpenAttempt| !state.leases.contains(token);
        for (token, attempt) in self.audit.log.open.extract_if(.., is_closed).collect::<Vec<_>>() {
            let Some(task) = state.tasks.get(&attempt.lease.task) else { continue };
            let Some(row) = task.value.attempts.iter().rfind(|row| row.token == token) else { continue };
            self.audit_verdict(state, &attempt, row);
            self.audit_charge(state, &attempt, row);
            if row.verdict == VerdictKind::Failed && row.attempt <= MAX_ATTEMPTS_AS_PROGRESS {
                self.audit.progress_us = self.now;
            }
        }
        for (token, lease) in state.leases.iter() {
            let lease = &lease.value;
            if !self.audit.log.open.contains_key(token) && !state.is_before_restore(*token) {
                // A claim's cost was checked at the preemption.
                let was_claimed = self.audit.log.claimants.contains(&state.body_id(lease.task.job));
                self.audit_limits(state, lease.task.job, if was_claimed { 0 } else { lease.amounts.charged_milli() });
                self.audit_access_rules(state, *token, lease);
            }
            let count = |part: &Part| {
                counted_milli(state, part.node, part.gpu_milli().into(), &part.cores_by_numa, part.mem_mib)
            };
            let attempt = self.audit.log.open.entry(*token).or_insert_with(|| OpenAttempt {
                lease: lease.clone(),
                granted_us: self.now,
                preempted_us: None,
                charged_ms: state.tasks.get(&lease.task).map_or(0, |task| task.value.held_gpu_ms),
                limit_ms: u64::MAX,
                released_ms: vec![None; lease.parts.len()],
                counted_milli: lease.parts.iter().map(count).collect(),
            });
            if let Some(limit_ms @ 1..) = state.jobs.get(&lease.task.job).map(|job| job.value.spec.limit_ms) {
                attempt.limit_ms = attempt.limit_ms.min(limit_ms);
            }
            if lease.verdict.as_ref().is_some_and(|verdict| verdict.preemptor.is_some()) {
                attempt.preempted_us.get_or_insert(self.now);
            }
            for (part, released_ms) in lease.parts.iter().zip(&mut attempt.released_ms) {
                if part.state == PartState::Released {
                    released_ms.get_or_insert(state.meta.real_ms());
                }
            }
        }
    }
}
