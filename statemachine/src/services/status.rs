//! The status that `ares service show`, `ares why` and the proxy share. It reads no clock, so followers agree with the
//! leader.

use crate::id::JobId;
use crate::record::{DrainCause, Instance, PreviousGeneration, Service, ServiceFailure};
use crate::state::State;

/// Sorts the most useful first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum InstancePhase {
    Ready,
    /// It was ready, and now fails its probes.
    Unready,
    Starting,
    Pending,
    Draining,
    Stopping,
}

impl InstancePhase {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ready => "READY",
            Self::Unready => "UNREADY",
            Self::Starting => "STARTING",
            Self::Pending => "PENDING",
            Self::Draining => "DRAINING",
            Self::Stopping => "STOPPING",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServicePhase {
    Idle,
    Pending,
    Starting,
    Ready,
    /// An earlier generation still takes requests.
    Updating,
    /// No instance is ready or on its way, and the newest generation failed before it was ready.
    Failed,
    /// No instance is ready, and one that was now fails its probes.
    Failing,
}

impl ServicePhase {
    pub const ALL: [Self; 7] =
        [Self::Idle, Self::Pending, Self::Starting, Self::Ready, Self::Updating, Self::Failed, Self::Failing];

    pub fn name(self) -> &'static str {
        match self {
            Self::Idle => "IDLE",
            Self::Pending => "PENDING",
            Self::Starting => "STARTING",
            Self::Ready => "READY",
            Self::Updating => "UPDATING",
            Self::Failed => "FAILED",
            Self::Failing => "FAILING",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceStatus {
    pub phase: ServicePhase,
    pub reason: String,
    /// A queued instance, whose own reason for waiting completes `reason`.
    pub waiting: Option<JobId>,
}

impl State {
    pub fn instance_phase(&self, job: JobId, instance: &Instance) -> InstancePhase {
        match self.instance_lease(job) {
            _ if self.jobs.get(&job).is_none_or(|job| job.value.stop().is_some()) => InstancePhase::Stopping,
            None => InstancePhase::Pending,
            Some((_, lease)) if lease.verdict.is_some() => InstancePhase::Stopping,
            Some(_) if instance.drain.is_some() => InstancePhase::Draining,
            Some((_, lease)) if lease.ready_server().is_some() => InstancePhase::Ready,
            Some((_, lease)) if super::was_ready(lease) => InstancePhase::Unready,
            Some(_) => InstancePhase::Starting,
        }
    }

    pub fn service_status(&self, service: &Service) -> ServiceStatus {
        if self.is_suspended(service) {
            let reason = format!("its owner {} may no longer run jobs", service.owner);
            return ServiceStatus { phase: ServicePhase::Failed, reason, waiting: None };
        }
        if let Some((failure, fallback)) = self.failed_deployment(service).zip(service.fallback()) {
            return self.fallback_status(service, failure, fallback);
        }
        let is_old = |job| service.instances.get(&job).is_some_and(|it| it.generation != service.generation);
        let (old, current): (Vec<_>, Vec<_>) = self.endpoints(service).partition(|endpoint| is_old(endpoint.job));
        let next = self.next_instance_status(service);
        let (phase, mut reason) = match (old.len(), current.len()) {
            (0, 0) => return next,
            (0, 1) => (ServicePhase::Ready, "1 instance is ready".to_owned()),
            (0, count) => (ServicePhase::Ready, format!("{count} instances are ready")),
            _ if service.settings.recreate => {
                (ServicePhase::Updating, format!("earlier instances stop for generation {}", service.generation))
            }
            _ => {
                let advice = " (deploy --recreate stops them first, but a waiting job may then take their GPUs)";
                let hint = if next.waiting.is_some() { advice } else { "" };
                let reason = format!("earlier instances serve until generation {} is ready{hint}", service.generation);
                (ServicePhase::Updating, reason)
            }
        };
        if next.phase != ServicePhase::Idle {
            reason = format!("{reason}; {}", next.reason);
        }
        ServiceStatus { phase, reason, ..next }
    }

    /// Why the newest generation has never been ready, if it has tried.
    pub fn failed_deployment<'a>(&self, service: &'a Service) -> Option<&'a ServiceFailure> {
        // Below feature level 5, a later instance may have been ready without leaving a record.
        let is_known = |job: JobId| self.meta.level >= 5 || Some(job) == service.last_instance;
        service.failure.as_ref().filter(|it| it.at_startup && it.job.is_none_or(is_known) && !self.has_worked(service))
    }

    /// Whether holding a request is pointless. After its backoff a failed service takes requests again, since they
    /// start its next instance.
    pub fn refuses_requests(&self, service: &Service) -> bool {
        if self.is_suspended(service) {
            return true;
        }
        let phases = service.instances.iter().map(|(job, instance)| (self.instance_phase(*job, instance), instance));
        let coming: Vec<_> = phases.filter(|(phase, _)| *phase <= InstancePhase::Pending).collect();
        let are_delayed =
            !coming.is_empty() && coming.iter().all(|(phase, it)| *phase == InstancePhase::Pending && it.is_delayed);
        // With `recreate`, only a failure brings the previous generation back.
        let may_stand_in = !service.settings.recreate || self.failed_deployment(service).is_some();
        match service.fallback().filter(|it| may_stand_in && !it.backoff().is_some_and(|failure| failure.at_startup)) {
            Some(fallback) => are_delayed && coming.iter().any(|(_, it)| it.generation == fallback.generation),
            None => {
                are_delayed || service.backoff().is_some() && self.service_status(service).phase == ServicePhase::Failed
            }
        }
    }

    /// The status of a service whose newest generation has failed, and that has an earlier one to fall back on.
    fn fallback_status(
        &self,
        service: &Service,
        failure: &ServiceFailure,
        fallback: &PreviousGeneration,
    ) -> ServiceStatus {
        let (next, earlier) = (self.next_instance_status(service), fallback.generation);
        let (phase, detail, waiting) = match fallback.backoff() {
            _ if self.endpoints(service).next().is_some() => {
                (ServicePhase::Updating, format!("generation {earlier} serves instead"), None)
            }
            _ if matches!(next.phase, ServicePhase::Starting | ServicePhase::Failing) || next.waiting.is_some() => {
                (next.phase, next.reason, next.waiting)
            }
            Some(ServiceFailure { at_startup, message, .. }) => {
                let phase = if *at_startup { ServicePhase::Failed } else { ServicePhase::Pending };
                (phase, format!("generation {earlier} failed too: {message}"), None)
            }
            None => (ServicePhase::Failed, format!("a request starts generation {earlier} instead"), None),
        };
        let reason = format!("generation {} did not start: {}; {detail}", service.generation, failure.message);
        ServiceStatus { phase, reason, waiting }
    }

    /// The status without the ready instances.
    fn next_instance_status(&self, service: &Service) -> ServiceStatus {
        let status = |phase, reason| ServiceStatus { phase, reason, waiting: None };
        let phases = service.instances.iter().map(|(job, instance)| (self.instance_phase(*job, instance), *job));
        let silent = service.instances.iter().find(|(_, instance)| instance.drain == Some(DrainCause::Silent));
        match (phases.filter(|(phase, _)| *phase != InstancePhase::Ready).min(), service.backoff(), silent) {
            (Some((InstancePhase::Unready, job)), ..) => {
                status(ServicePhase::Failing, format!("job {job} was ready, and is now {}", self.server_status(job)))
            }
            (Some((InstancePhase::Starting, job)), ..) => {
                status(ServicePhase::Starting, format!("job {job} is {}", self.server_status(job)))
            }
            (Some((InstancePhase::Pending, job)), ..) => {
                let is_delayed = service.instances.get(&job).is_some_and(|instance| instance.is_delayed);
                let reason = format!("job {job} is queued{}", if is_delayed { " and will not start soon" } else { "" });
                ServiceStatus { waiting: Some(job), ..status(ServicePhase::Pending, reason) }
            }
            (_, Some(failure), _) => {
                let phase = if failure.at_startup { ServicePhase::Failed } else { ServicePhase::Pending };
                status(phase, failure.message.clone())
            }
            (_, None, Some((job, _))) => status(ServicePhase::Idle, format!("job {job} is on a silent node")),
            (Some((_, job)), ..) => status(ServicePhase::Idle, format!("job {job} is stopping")),
            _ if (service.settings.min_instances > 0 || service.starts_now)
                && self.endpoints(service).next().is_none() =>
            {
                status(ServicePhase::Pending, "an instance is about to be submitted".to_owned())
            }
            _ => match service.failure.as_ref().filter(|it| it.at_startup && it.job == service.last_instance) {
                Some(ServiceFailure { job: Some(_), message, .. }) => {
                    let generation = service.generation;
                    let reason = format!("generation {generation} did not start: {message}; a request tries again");
                    status(ServicePhase::Failed, reason)
                }
                _ => status(ServicePhase::Idle, "it is scaled to zero; a request starts an instance".to_owned()),
            },
        }
    }
}
