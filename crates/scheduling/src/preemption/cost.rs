//! What it costs to preempt a set of jobs. Any number of jobs of a lower standing cost less than one of a higher standing.
//! Otherwise a victim could preempt one of those in turn, and both would lose their work.

use std::cmp::Reverse;

use smallvec::{SmallVec, smallvec};
use statemachine::State;
use statemachine::jobs::preemption::PreemptionRights;
use statemachine::nodes::ownership::Tenure;
use statemachine::record::{Job, Lease};

/// Jobs of a lower standing are preempted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Standing {
    /// How many guarantees cover both this job and the preempting task; 0 for a borrower. Such a job could reclaim GPUs
    /// as soon as it is requeued.
    guarantees: usize,
    /// The job's tenant owns one of its nodes, so it too could preempt as soon as it is requeued.
    is_owner: bool,
    priority: i32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct LostWork {
    gpu_ms: u64,
    core_ms: u64,
    /// Keeps a job that has nothing to lose from being free.
    leases: u64,
}

/// The work lost at each standing, the highest first, so that the derived order compares from the highest standing down.
/// Less is better, and adding a lease always costs more.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost(SmallVec<[(Standing, LostWork); 2]>);

impl Cost {
    /// More than any set of leases costs.
    pub fn unbounded() -> Self {
        Self(smallvec![(Standing { guarantees: usize::MAX, is_owner: true, priority: 0 }, LostWork::default())])
    }

    pub fn for_lease(state: &State, rights: &PreemptionRights<'_>, job: &Job, lease: &Lease) -> Self {
        if lease.verdict.is_some() {
            // It is ending anyway, and only has its grace period shortened.
            let lowest = Standing { guarantees: 0, is_owner: false, priority: i32::MIN };
            return Self(smallvec![(lowest, LostWork { leases: 1, ..LostWork::default() })]);
        }
        let guarantees = if lease.amounts.gpu_milli.is_empty() { 0 } else { rights.guarantees_shared_with(job) };
        // A priority above that of the job's class is the user's own number, which must not shield the job.
        let priority = job.spec.priority.min(state.class_value(job));
        let is_owner = lease.parts.iter().any(|part| state.tenure(job.tenant, part.node) == Tenure::Owner);
        let loss = state.loss(lease);
        let work = LostWork { gpu_ms: loss.gpu_ms, core_ms: loss.core_ms, leases: 1 };
        Self(smallvec![(Standing { guarantees, is_owner, priority }, work)])
    }

    pub fn plus(mut self, other: &Self) -> Self {
        for (standing, more) in &other.0 {
            match self.0.binary_search_by_key(&Reverse(*standing), |(standing, _)| Reverse(*standing)) {
                Ok(at) => {
                    let (_, work) = &mut self.0[at];
                    work.gpu_ms = work.gpu_ms.saturating_add(more.gpu_ms);
                    work.core_ms = work.core_ms.saturating_add(more.core_ms);
                    work.leases += more.leases;
                }
                Err(at) => self.0.insert(at, (*standing, *more)),
            }
        }
        self
    }

    /// The part of the cost that falls on jobs within the preempting task's own guarantees.
    pub fn within_guarantees(&self) -> Self {
        Self(self.0.iter().copied().take_while(|(standing, _)| standing.guarantees > 0).collect())
    }
}
