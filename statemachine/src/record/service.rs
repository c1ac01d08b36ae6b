//! Services: job templates whose instances the leader starts and stops on demand.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::jobs::submission::SubmitJob;
use crate::encoding::extension::Extension;
use crate::id::JobId;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub owner: String,
    /// Submitted in the owner's name for each instance.
    pub template: Box<SubmitJob>,
    pub settings: ServiceSettings,
    /// The number of deployments so far.
    pub generation: u32,
    /// Changes with the generation and the instances, so that a repeated or outdated scaling decision is refused.
    pub sequence: u64,
    pub created_wall_ms: i64,
    pub deployed_wall_ms: i64,
    /// Those whose jobs have not ended.
    pub instances: BTreeMap<JobId, Instance>,
    /// The newest instance, which may have ended.
    pub last_instance: Option<JobId>,
    /// The latest failure of this generation.
    pub failure: Option<ServiceFailure>,
    /// By name.
    pub tokens: BTreeMap<String, ServiceToken>,
    /// An instance of this generation has been ready.
    #[serde(with = "Extension::<192>")]
    pub has_worked: bool,
    /// The last earlier generation that has been ready.
    #[serde(with = "Extension::<193>")]
    pub previous: Option<Box<PreviousGeneration>>,
    /// One instance is needed even without requests, until it is ready or has failed.
    #[serde(with = "Extension::<194>")]
    pub starts_now: bool,
}

impl Service {
    /// The newest generation's, and the previous one's.
    pub fn templates(&self) -> impl Iterator<Item = &SubmitJob> {
        std::iter::once(&*self.template).chain(self.previous.iter().map(|previous| &*previous.template))
    }

    /// The failure whose backoff keeps new instances from starting.
    pub fn backoff(&self) -> Option<&ServiceFailure> {
        self.failure.as_ref().filter(|failure| failure.retry_ms.is_some())
    }

    /// The generation that can stand in, as long as the newest has never been ready.
    pub fn fallback(&self) -> Option<&PreviousGeneration> {
        self.previous.as_deref().filter(|_| !self.has_worked)
    }
}

/// What a service falls back on, and what a rollback deploys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousGeneration {
    pub generation: u32,
    pub template: Box<SubmitJob>,
    /// Only for a rollback. Until then, the newest settings apply.
    pub settings: ServiceSettings,
    /// The latest failure of its instances since the last deployment.
    pub failure: Option<ServiceFailure>,
}

impl PreviousGeneration {
    pub fn backoff(&self) -> Option<&ServiceFailure> {
        self.failure.as_ref().filter(|failure| failure.retry_ms.is_some())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSettings {
    pub min_instances: u32,
    pub max_instances: u32,
    /// Concurrent requests per instance that scaling aims for.
    pub concurrency: u32,
    /// An instance that was not needed for this long yields to a waiting job.
    pub idle_ms: u64,
    /// An instance that was not needed for this long stops.
    pub keep_warm_ms: u64,
    /// Users who may submit to this tenant may call the service; empty = none.
    pub allowed_tenant: String,
    /// Earlier generations stop without waiting for their successors.
    pub recreate: bool,
}

impl Default for ServiceSettings {
    fn default() -> Self {
        Self {
            min_instances: 0,
            max_instances: 1,
            concurrency: 8,
            idle_ms: 5 * 60_000,
            keep_warm_ms: 3_600_000,
            allowed_tenant: String::new(),
            recreate: false,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    pub generation: u32,
    /// Set while it gets no new requests.
    pub drain: Option<DrainCause>,
    /// It would yield promptly to a waiting job, which therefore need not preempt others.
    pub is_idle: bool,
    /// Set while its job has a shorter time limit, to fit before a planned start: the limit that it was submitted with.
    #[serde(with = "Extension::<196>")]
    pub full_limit_ms: Option<u64>,
    /// It is queued, and the leader expects no start before held requests time out.
    #[serde(with = "Extension::<197>")]
    pub is_delayed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DrainCause {
    Replaced,
    Unneeded,
    /// A waiting job needs its resources, and it is idle or has borrowed them from that job.
    Reclaimed,
    TimeLimit,
    /// One of its nodes sends no heartbeats.
    Silent,
    /// The owner may no longer run jobs.
    Suspended,
}

impl DrainCause {
    pub const ALL: [Self; 6] =
        [Self::Replaced, Self::Unneeded, Self::Reclaimed, Self::TimeLimit, Self::Silent, Self::Suspended];

    pub fn name(self) -> &'static str {
        match self {
            Self::Replaced => "replaced",
            Self::Unneeded => "unneeded",
            Self::Reclaimed => "reclaimed",
            Self::TimeLimit => "time limit",
            Self::Silent => "silent node",
            Self::Suspended => "suspended",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceFailure {
    /// `None` if the submission was refused.
    pub job: Option<JobId>,
    /// Callers see it, so it never quotes a verdict, which may name files.
    pub message: String,
    /// Recent failures, including this one.
    pub count: u32,
    /// The instance had not become ready.
    pub at_startup: bool,
    pub clock_ms: u64,
    /// Cluster time at which the backoff is due to end; `None` once the leader has ended it.
    pub retry_ms: Option<u64>,
}

/// Lets its holder call one service, and nothing else.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceToken {
    /// SHA-256 of the secret.
    pub secret: [u8; 32],
    /// Cluster time at which it expires.
    pub ends_ms: u64,
}
