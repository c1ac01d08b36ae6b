//! The records that home and partner keep of a lent job. `loans` has the rules.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Consumption, EndCause, Exit, TaskOutcome, VerdictCause, VerdictKind};
use crate::encoding::extension::Extension;
use crate::id::*;

/// The clusters that a job may run in, its own among them. The default is any.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FederationPolicy {
    /// Only these, by name; empty = any.
    pub clusters: BTreeSet<String>,
    /// Only those of this region; empty = any.
    pub region: String,
    /// The highest price of a GPU hour at a partner, in hundredths.
    pub max_price: Option<u32>,
    /// MiB of each data set that the job has to copy where a cluster lacks it.
    pub data: BTreeMap<String, u64>,
    /// Home takes the job back once the partner has been unreachable for this long; 0 = never.
    pub return_after_ms: u64,
}

impl FederationPolicy {
    pub fn names(&self, cluster: &str) -> bool {
        self.clusters.is_empty() || self.clusters.contains(cluster)
    }

    pub fn allows(&self, cluster: &str, region: &str) -> bool {
        self.names(cluster) && (self.region.is_empty() || self.region == region)
    }
}

/// Home's record of a job that may be lent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lending {
    /// While it is open, the job has the hold `away`.
    pub loan: Option<Loan>,
    /// The id of its newest loan.
    pub newest: Token,
    /// Number of loans that a partner accepted and later returned.
    pub moves: u16,
    /// Its attempts in all partners.
    pub attempts: u32,
    /// A parent whose dependency failed at a time when the job could not be ended.
    pub skipped_by: Option<JobId>,
    /// How the last loan ended, if no attempt records that.
    pub remark: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loan {
    /// A token issued by home. The guest's n-th attempt uses this token plus n.
    pub id: Token,
    pub partner: [u8; 16],
    /// The partner's name.
    pub cluster: String,
    /// The partner's `Federation::generation` when the loan was made. After a restore, the partner does not accept the loan.
    pub to_generation: Token,
    /// The partner accepts the job only if it can start within this time; `None` = no deadline.
    pub within_ms: Option<u64>,
    pub lent_wall_ms: i64,
    /// Cluster time since which the guest has no attempt.
    pub waits_since_ms: u64,
    /// The job's attempts before this loan.
    pub attempts_before: u32,
    /// A user has sent the job back to the queue.
    pub is_recalled: bool,
    /// The guest's last reported version; `None` = the partner has not answered the offer.
    pub seen: Option<GuestVersion>,
    /// The guest's id in the partner; 0 before that answer.
    pub guest: JobId,
    /// The attempt that currently holds a lease, with timestamps in home's real time.
    pub live: Option<RemoteAttempt>,
    /// What the job was charged for the guest so far.
    pub retries: u16,
    pub gpu_ms: u64,
}

impl Loan {
    /// Attempts of the guest that home knows of.
    pub fn attempts(&self) -> u32 {
        self.seen.map_or(0, |seen| seen.attempts)
    }

    /// The fencing token of the guest's attempt with this number.
    pub fn token(&self, attempt: u32) -> Token {
        Token(self.id.0.saturating_add(u64::from(attempt)))
    }
}

/// Increases with each change to a guest that is reported to its home.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GuestVersion {
    pub attempts: u32,
    pub stage: Stage,
    /// The partner's real time of the newest checkpoint.
    pub checkpoint_ms: u64,
}

/// The progress of a guest's newest attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    Starting,
    Running,
    /// Also the stage before the first attempt.
    #[default]
    Over,
}

/// An attempt of a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteAttempt {
    /// Counted within the loan, from 1.
    pub attempt: u32,
    /// Its lease in the partner.
    pub lease: Token,
    /// Node names, with the GPU slots while the attempt holds them.
    pub nodes: Vec<(String, Vec<u8>)>,
    pub granted_ms: u64,
    pub started_ms: Option<u64>,
    pub ended_ms: u64,
    /// `None` while the attempt holds its lease.
    pub verdict: Option<VerdictKind>,
    pub exit: Option<Exit>,
    pub text: String,
    pub consumed: Consumption,
    /// Thousandths of GPUs that it was granted; 0 = not reported.
    #[serde(with = "Extension::<151>")]
    pub gpu_milli: u32,
    /// `None` without a verdict, or if either cluster is below feature level 7.
    #[serde(with = "Extension::<239>")]
    pub recorded_cause: Option<VerdictCause>,
}

/// Where in a partner an attempt ran.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestLocation {
    pub cluster: String,
    pub guest: JobId,
    pub lease: Token,
    pub nodes: Vec<String>,
}

/// The details that a guest receives from its home.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub home: [u8; 16],
    /// Home's name.
    pub cluster: String,
    /// The job's id there.
    pub job: JobId,
    pub loan: Token,
    pub attempts_before: u32,
    /// For an array task: the array, the index and the task's input item.
    pub task: Option<(JobId, u32, String)>,
    pub return_after_ms: u64,
    /// Cluster time by which it was promised to start.
    pub promised_ms: Option<u64>,
    /// A user of this cluster cancelled the guest, which becomes the job's result.
    pub is_cancelled: bool,
}

/// Sorts a home's active loans before its archived (filed) ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GuestKey {
    pub home: [u8; 16],
    /// Archived: home needs the record again only if it is restored from a backup.
    pub is_filed: bool,
    pub loan: Token,
}

/// What a partner keeps of a loan; it outlasts the guest's job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guest {
    pub home_job: JobId,
    /// 0 = the offer was declined.
    pub job: JobId,
    pub wish: Wish,
    /// The reason for any wish other than `Wish::Keep`.
    pub why: String,
    /// Set when its job has ended.
    pub last: Option<GuestStatus>,
    /// Cluster time of its last change.
    pub at_ms: u64,
}

/// The requested action for a guest. Later variants override earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Wish {
    Keep,
    /// The current attempt continues, but no new one starts.
    Return,
    /// The current attempt ends as PREEMPTED.
    Requeue,
    Cancel,
}

/// A partner's report on a guest, with timestamps in the partner's real time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestStatus {
    pub loan: Token,
    pub home_job: JobId,
    pub guest: JobId,
    pub stamp: GuestVersion,
    /// Oldest first.
    pub tried: Vec<RemoteAttempt>,
    pub retries: u16,
    pub gpu_ms: u64,
    /// Its path and step, and the attempt that recorded it.
    pub checkpoint: Option<(String, u64, u32)>,
    pub end: Option<End>,
}

/// No process of the guest is left, and none will start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// The job's result; `None` = the job returns to its home's queue.
    pub outcome: Option<TaskOutcome>,
    /// The result is that of the guest's last attempt.
    pub is_by_attempt: bool,
    pub exit: Option<Exit>,
    pub cause: Option<EndCause>,
    pub at_ms: u64,
    pub why: String,
}
