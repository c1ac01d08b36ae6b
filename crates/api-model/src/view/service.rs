//! Services, their instances and their tokens.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::format::{Timestamp, non_empty, non_zero};

/// A service, as in `ares service show NAME -o json`.
#[derive(Serialize, JsonSchema)]
pub struct Service {
    pub name: String,
    pub user: String,
    pub tenant: String,
    /// IDLE, PENDING, STARTING, READY, UPDATING, FAILING or FAILED.
    pub state: String,
    pub reason: String,
    /// At the replica that responded; null if it has no service listener.
    pub url: Option<String>,
    /// Each deployment adds one.
    pub generation: u32,
    pub deployed: Option<Timestamp>,
    /// An instance of this generation has been ready.
    pub has_worked: bool,
    /// This generation has failed, and has never been ready.
    pub deployment_failed: bool,
    /// The last earlier generation that was ready. It stands in for a failed deployment, and a rollback returns to it.
    pub previous_generation: Option<u32>,
    pub min_instances: u32,
    pub max_instances: u32,
    pub ready_instances: usize,
    pub concurrency: u32,
    pub idle_after_ms: u64,
    pub keep_warm_ms: u64,
    pub recreate: bool,
    pub allow_tenant: Option<String>,
    /// Empty in lists, and if the caller may not see it.
    pub command: Vec<String>,
    /// Those that have not ended, oldest first.
    pub instances: Vec<ServiceInstance>,
    /// The newest instance, even if it has ended.
    pub last_job: Option<u64>,
    /// A queued instance that the service waits for.
    pub waiting_job: Option<u64>,
    /// The latest failure in this generation.
    pub failure: Option<ServiceFailure>,
    /// Empty unless the caller may manage the service.
    pub tokens: Vec<ServiceToken>,
}

impl Service {
    pub fn new(service: &v1::Service) -> Self {
        let spec = service.spec.clone().unwrap_or_default();
        let job = spec.job.unwrap_or_default();
        Self {
            name: spec.name,
            user: service.user.clone(),
            tenant: job.tenant,
            state: service.state.clone(),
            reason: service.reason.clone(),
            url: non_empty(&service.url),
            generation: service.generation,
            deployed: Timestamp::optional(service.deployed_unix_ms),
            has_worked: service.has_worked,
            deployment_failed: service.deployment_failed,
            previous_generation: (service.previous_generation > 0).then_some(service.previous_generation),
            min_instances: spec.min_instances,
            max_instances: spec.max_instances,
            ready_instances: service.instances.iter().filter(|instance| instance.state == "READY").count(),
            concurrency: spec.concurrency,
            idle_after_ms: spec.idle_after_ms,
            keep_warm_ms: spec.keep_warm_ms,
            recreate: spec.recreate,
            allow_tenant: non_empty(&spec.allow_tenant),
            command: job.body.unwrap_or_default().argv,
            instances: service.instances.iter().map(ServiceInstance::new).collect(),
            last_job: non_zero(service.last_job_id),
            waiting_job: non_zero(service.waiting_job_id),
            failure: service.failure.as_ref().map(ServiceFailure::new),
            tokens: service.tokens.iter().map(ServiceToken::new).collect(),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct ServiceInstance {
    pub job: u64,
    pub generation: u32,
    /// PENDING, STARTING, READY, UNREADY, DRAINING or STOPPING.
    pub state: String,
    /// The node of rank 0.
    pub node: Option<String>,
}

impl ServiceInstance {
    fn new(v1::ServiceInstance { job_id, generation, state, node }: &v1::ServiceInstance) -> Self {
        Self { job: *job_id, generation: *generation, state: state.clone(), node: non_empty(node) }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct ServiceFailure {
    /// Null if the submission of an instance was refused.
    pub job: Option<u64>,
    pub message: String,
    /// Consecutive failures.
    pub count: u32,
    pub time: Option<Timestamp>,
}

impl ServiceFailure {
    fn new(v1::ServiceFailure { job_id, message, count, unix_ms }: &v1::ServiceFailure) -> Self {
        Self { job: non_zero(*job_id), message: message.clone(), count: *count, time: Timestamp::optional(*unix_ms) }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct ServiceToken {
    pub name: String,
    pub expires: Option<Timestamp>,
}

impl ServiceToken {
    pub fn new(token: &v1::ServiceToken) -> Self {
        Self { name: token.name.clone(), expires: Timestamp::optional(token.expires_unix_ms) }
    }
}
