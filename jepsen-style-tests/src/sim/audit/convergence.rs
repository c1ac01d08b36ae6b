//! The liveness of servers and services: after the faults, no discrepancy between the state and the truth lasts.

use std::collections::{BTreeMap, BTreeSet};

use gpu_agent::agent::core::readiness::ProbeOutcome;
use scheduling::Limits;
use scheduling::plan::plan;
use statemachine::record::{LeasePhase, Service};
use statemachine::services::{InstancePhase, ServicePhase};
use statemachine::{Command, JobId, NodeId, State, Token};

use super::fairness::contestant;
use crate::sim::model::site::USERS;
use crate::sim::model::users::UserAction;
use crate::sim::world::{World, planner_cache};

/// Longer than a probe takes to give up on a server.
const MAX_DISCREPANCY_US: u64 = 36_000_000;

/// An invariant, and a description that does not change while the discrepancy lasts.
type Discrepancy = (&'static str, String);

#[derive(Default)]
pub struct Convergence {
    since_us: BTreeMap<Discrepancy, u64>,
    /// A job has been submitted that needs the GPUs of an idle instance.
    has_rival: bool,
}

impl World {
    pub(crate) fn audit_convergence(&mut self, state: &State) {
        let mut found = self.stale_readiness(state);
        let mut idle = Vec::new();
        for (name, service) in state.services.iter() {
            found.extend(self.unexplained_wait(state, name, service));
            let used_us = self.services.used_us.get(name.as_str()).copied().unwrap_or(0);
            let may_idle = service.settings.min_instances == 0 && !service.starts_now;
            let unused_ms = if may_idle { (self.now - used_us) / 1_000 } else { 0 };
            for (job, instance) in &service.instances {
                if state.instance_phase(*job, instance) == InstancePhase::Stopping {
                    continue;
                }
                if unused_ms > service.settings.keep_warm_ms {
                    found.push(("idle_instances_yield", format!("job {job} of {name} outlives its keep-warm time")));
                }
                let is_idle = unused_ms > service.settings.idle_ms;
                idle.extend(state.ready_endpoint(*job).filter(|_| is_idle));
            }
        }
        if let Some(first) = idle.first() {
            self.submit_rival(state.node_name(first.node));
            found.extend(self.blocked_jobs(state, &idle.iter().map(|it| it.token).collect::<Vec<_>>()));
        }
        let earlier = std::mem::take(&mut self.audit.convergence.since_us);
        for discrepancy in found {
            let since_us = earlier.get(&discrepancy).copied().unwrap_or(self.now);
            if self.now - since_us > MAX_DISCREPANCY_US {
                self.violate(discrepancy.0, discrepancy.1.clone());
            }
            self.audit.convergence.since_us.insert(discrepancy, since_us);
        }
    }

    fn stale_readiness(&self, state: &State) -> Vec<Discrepancy> {
        let leases = state.leases.iter().map(|(token, lease)| (token, &lease.value));
        let running = leases.filter(|(_, lease)| lease.phase == LeasePhase::Running && lease.verdict.is_none());
        let stale = running.filter_map(|(token, lease)| {
            let node = &self.nodes[self.machine_of(state, lease.parts.first()?.node)?];
            let truth = node.server_status(token.0, self.now);
            (node.up && matches!(truth, ProbeOutcome::Ready(_)) != lease.ready_server().is_some())
                .then(|| ("ready_is_true", format!("token {token} is {truth:?}, but has {:?}", lease.server)))
        });
        stale.collect()
    }

    /// A request is held only for an instance that is queued, loading or in a backoff.
    fn unexplained_wait(&self, state: &State, name: &str, service: &Service) -> Option<Discrepancy> {
        let mut requests = self.services.proxies.iter().flat_map(|proxy| &proxy.requests);
        requests.find(|request| request.service == name && request.backend.is_none())?;
        let status = state.service_status(service);
        let has_reason = |job| scheduling::reason_for(state, state.front_task(job), &Default::default()).is_some();
        let is_in_backoff = service.backoff().or(service.fallback().and_then(|it| it.backoff())).is_some();
        let is_explained = match status.phase {
            ServicePhase::Starting | ServicePhase::Failing => true,
            ServicePhase::Pending => status.waiting.map_or(is_in_backoff, has_reason),
            _ => false,
        };
        (!is_explained).then(|| ("demand_is_served", format!("{name} holds requests while it is {:?}", status.phase)))
    }

    /// The jobs that would start without these idle instances, and only then.
    fn blocked_jobs(&self, state: &State, idle: &[Token]) -> Vec<Discrepancy> {
        // A successor may not displace its predecessor, which would change the plan.
        let mut instances = state.services.iter().flat_map(|(_, service)| service.instances.keys());
        if state.index.queue.is_empty() || instances.any(|job| state.lease_of(*job).is_none()) {
            return Vec::new();
        }
        let is_off = |node: &NodeId| self.machine_of(state, *node).is_none_or(|agent| !self.nodes[agent].up);
        let off: BTreeSet<NodeId> = state.nodes.iter().map(|(node, _)| *node).filter(is_off).collect();
        let starts_without = |leases: &[Token]| -> BTreeSet<JobId> {
            let planned = plan(&state.with_leases_freed(leases), &mut planner_cache(), &Limits::for_leader(), &off);
            planned.places.iter().map(|place| place.task.job).collect()
        };
        let blocked = &starts_without(idle) - &starts_without(&[]);
        blocked.iter().map(|job| ("idle_instances_yield", format!("job {job} waits for the idle {idle:?}"))).collect()
    }

    /// By now the queue is often empty, so one job asks for a whole node with an idle instance.
    fn submit_rival(&mut self, node: &str) {
        if !std::mem::replace(&mut self.audit.convergence.has_rival, true) {
            let mut job = contestant("trainer", node);
            job.spec.shape.gpus_per_rank = self.setup.gpus as u16;
            self.wish_after(1, UserAction::As(USERS[0], Box::new(Command::SubmitJob(Box::new(job)))));
        }
    }
}
