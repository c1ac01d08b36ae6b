//! Jobs, without their specs.

use planted::{Bug, planted};
use serde::{Deserialize, Serialize};

use super::note::{JobNote, Push};
use super::outcome::TaskOutcome;
use crate::encoding::extension::Extension;
use crate::id::*;
use crate::record::{Array, ArrayRole, Element, JobSpec, Lending, Loan, Origin, Progress, Recovered, SpecChange};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    pub spec: JobSpec,
    pub tenant: TenantId,
    pub user: UserId,
    pub queue: QueueId,
    pub request: Option<RequestId>,
    pub submitted_clock_ms: u64,
    pub submitted_wall_ms: i64,
    /// Place among the jobs of one priority: the revision of the submission, kept over requeues.
    pub seq: u64,
    /// Reasons why the job must not start yet.
    pub holds: Holds,
    /// Fields that few jobs need.
    pub rare: Option<Box<JobExtras>>,
    pub ended: Option<Box<JobEnd>>,
    /// The parents in `spec.after` that the job still waits for: bit n is the n-th.
    pub unmet: u64,
}

/// Kept apart from `Job` so that a plain waiting job stays small in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobExtras {
    /// Set once by a cancel: no task starts any more, and a task that would return to the queue becomes CANCELLED.
    pub stop: Option<Stop>,
    /// Set if the job is an array or the task of one.
    pub role: Option<ArrayRole>,
    /// Set if the spec was changed after the submission.
    #[serde(with = "Extension::<24>")]
    pub changed: Option<SpecChange>,
    /// When its last hold before its first start ended; 0 = it had none.
    #[serde(with = "Extension::<78>")]
    pub eligible_wall_ms: i64,
    /// Earliest start (wall time) imposed by delays after its parents' starts; 0 = none.
    #[serde(with = "Extension::<89>")]
    pub delayed_wall_ms: i64,
    /// If the job asks for mail at its begin: the token of its first grant, for an array of any task's.
    #[serde(with = "Extension::<92>")]
    pub mailed_begin: Option<Token>,
    /// Set once the job was lent to a partner cluster.
    #[serde(with = "Extension::<95>")]
    pub lending: Option<Box<Lending>>,
    /// Set if a partner cluster has lent the job to this one.
    #[serde(with = "Extension::<96>")]
    pub origin: Option<Box<Origin>>,
    #[serde(with = "Extension::<107>")]
    pub recovered: Option<Box<Recovered>>,
    /// Cluster times of the latest successive GPU faults under this job, or under the tasks of this array.
    #[serde(with = "Extension::<110>")]
    pub gpu_faults_ms: Vec<u64>,
    #[serde(with = "Extension::<178>")]
    pub service: Option<Box<str>>,
    /// The nodes that have lately failed under this job, oldest first. For an array, those of the task that got it held.
    #[serde(with = "Extension::<210>")]
    pub node_losses: Vec<NodeLoss>,
    /// Oldest first. Read them through [`Job::notes`].
    #[serde(with = "Extension::<214>")]
    pub notes: Vec<JobNote>,
    #[serde(with = "Extension::<215>")]
    pub push: Option<Box<Push>>,
    #[serde(with = "Extension::<273>")]
    pub rules: Option<Box<crate::record::AppliedRules>>,
    /// For a job with several partitions: where its newest attempt was placed.
    #[serde(with = "Extension::<281>")]
    pub partitions_in_use: Vec<String>,
}

/// A node that failed by itself while it ran a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLoss {
    pub job: JobId,
    pub node: NodeId,
    /// Cluster time.
    pub at_ms: u64,
}

impl Job {
    /// The service of which the job is an instance.
    pub fn service(&self) -> Option<&str> {
        self.rare.as_ref()?.service.as_deref()
    }

    pub fn recovered(&self) -> Option<&Recovered> {
        self.rare.as_ref()?.recovered.as_deref()
    }

    /// Set if an operator has put the job at the top of the queue.
    pub fn push(&self) -> Option<&Push> {
        self.rare.as_ref()?.push.as_deref()
    }

    /// The accepted cancel, if any.
    pub fn stop(&self) -> Option<Stop> {
        self.rare.as_ref()?.stop
    }

    /// Wall time at which the job became eligible for its first start.
    pub fn eligible_wall_ms(&self) -> i64 {
        self.rare.as_ref().map(|rare| rare.eligible_wall_ms).filter(|ms| *ms != 0).unwrap_or(self.submitted_wall_ms)
    }

    /// The earliest wall time at which the job may start, by its begin time and its dependency delays.
    pub fn not_before_wall_ms(&self) -> i64 {
        let delayed_ms = self.rare.as_ref().map(|rare| rare.delayed_wall_ms).filter(|ms| *ms != 0);
        self.spec.begin_wall_ms().max(delayed_ms.unwrap_or(i64::MIN))
    }

    /// For an array: its tasks and their progress.
    pub fn array(&self) -> Option<(&Array, &Progress)> {
        match (self.spec.array(), &self.rare.as_deref()?.role) {
            (Some(array), Some(ArrayRole::Whole(progress))) => Some((array, progress)),
            _ => None,
        }
    }

    /// For the task of an array: the array and the index.
    pub fn element(&self) -> Option<Element> {
        match &self.rare.as_deref()?.role {
            Some(ArrayRole::Task(element)) => Some(*element),
            _ => None,
        }
    }

    pub(crate) fn progress_mut(&mut self) -> Option<&mut Progress> {
        match &mut self.rare.as_deref_mut()?.role {
            Some(ArrayRole::Whole(progress)) => Some(progress),
            _ => None,
        }
    }

    pub fn lending(&self) -> Option<&Lending> {
        self.rare.as_ref()?.lending.as_deref()
    }

    pub(crate) fn lending_mut(&mut self) -> &mut Lending {
        self.rare.get_or_insert_default().lending.get_or_insert_default()
    }

    /// The job's open loan, if any.
    pub fn loan(&self) -> Option<&Loan> {
        self.lending()?.loan.as_ref()
    }

    /// Set if the job is a partner's guest.
    pub fn origin(&self) -> Option<&Origin> {
        self.rare.as_ref()?.origin.as_deref()
    }

    /// The last change of the job's spec, if there was one.
    pub fn changed(&self) -> Option<SpecChange> {
        self.rare.as_ref()?.changed
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Holds {
    /// Too many excused attempts in a row, or faults that the job may have caused.
    pub launch: bool,
    /// A node reported a running attempt of this job that has no live lease.
    pub orphan: bool,
    /// Set by a user or operator, until it is released.
    pub user: bool,
    /// The job's begin time has not come.
    pub begin: bool,
    /// A parent of the job has not ended, or not started.
    pub after: bool,
    /// The cluster was restored from a backup: an attempt that the backup does not know may still run.
    pub restore: bool,
    /// The job is lent to a partner cluster.
    #[serde(with = "Extension::<97>")]
    pub away: bool,
    /// The job may run only in other clusters.
    #[serde(with = "Extension::<98>")]
    pub elsewhere: bool,
    /// The cluster was restored from a backup, and a partner has not yet reported whether it has the job.
    #[serde(with = "Extension::<99>")]
    pub partners: bool,
    /// Its managed checkpoint is still being synced, or has no reachable copy.
    #[serde(with = "Extension::<167>")]
    pub checkpoint: bool,
}

impl Holds {
    /// The job must not start in this cluster.
    pub fn any(self) -> bool {
        self.anywhere() || self.elsewhere || self.away && !planted(Bug::StartWhileAway)
    }

    /// Whether a hold blocks the job in every cluster.
    pub fn anywhere(self) -> bool {
        self.launch
            || self.orphan
            || self.user
            || self.begin
            || self.after
            || self.restore
            || self.partners
            || self.checkpoint
    }

    /// A partner cluster may run the job, so it must not end here.
    pub fn is_unsettled(self) -> bool {
        self.away || self.partners && !planted(Bug::CancelledAtOnce)
    }

    /// The names of the holds that are set.
    pub fn names(self) -> Vec<&'static str> {
        let words = [
            (self.launch, "LAUNCH"),
            (self.orphan, "ORPHAN"),
            (self.user, "USER"),
            (self.begin, "BEGIN"),
            (self.after, "AFTER"),
            (self.restore, "RESTORE"),
            (self.away, "AWAY"),
            (self.elsewhere, "ELSEWHERE"),
            (self.partners, "PARTNERS"),
            (self.checkpoint, "CHECKPOINT"),
        ];
        words.into_iter().filter(|word| word.0).map(|word| word.1).collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stop {
    pub by: UserId,
    pub rev: Revision,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobEnd {
    pub outcome: TaskOutcome,
    pub clock_ms: u64,
    pub wall_ms: i64,
    /// `Meta::paused_ms` at the end.
    #[serde(with = "Extension::<179>")]
    pub paused_ms: u64,
}

impl JobEnd {
    /// On the clock that times attempts.
    pub fn real_ms(&self) -> u64 {
        self.clock_ms.saturating_add(self.paused_ms)
    }
}
