//! The rules of services that `apply`, the proxy and the leader's controller share. An instance is an ordinary job.

mod access;
mod invariants;
mod lifecycle;
mod status;

pub use status::{InstancePhase, ServicePhase, ServiceStatus};

use crate::id::{JobId, NodeId, Token};
use crate::record::{Lease, Service};
use crate::state::State;

pub const MAX_INSTANCES: u32 = 64;
/// Includes draining instances, and cancelled ones that wait for their leases to expire.
pub const MAX_LIVE_INSTANCES: usize = 256;

/// Where a ready instance listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    pub job: JobId,
    pub token: Token,
    pub node: NodeId,
    pub port: u16,
}

impl State {
    pub fn service(&self, name: &str) -> Option<&Service> {
        self.services.get(&name.to_owned())
    }

    /// The instances that take new requests, oldest first.
    pub fn endpoints(&self, service: &Service) -> impl Iterator<Item = Endpoint> {
        let routed = service.instances.iter().filter(|(_, instance)| instance.drain.is_none());
        routed.filter_map(|(&job, _)| {
            let ready = self.ready_endpoint(job)?;
            Some(Endpoint { job, token: ready.token, node: ready.node, port: ready.port })
        })
    }

    pub fn instance_lease(&self, job: JobId) -> Option<(Token, &Lease)> {
        let token = self.lease_of(job)?;
        Some((token, &self.leases.get(&token)?.value))
    }
}

fn was_ready(lease: &Lease) -> bool {
    lease.server.as_ref().is_some_and(|server| server.was_ready)
}
