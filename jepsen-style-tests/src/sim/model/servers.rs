//! Jobs with `--ready`: their servers, the responses to the agent's probes, and the jobs that wait for them.

use std::net::Ipv4Addr;

use gpu_agent::agent::core::Event as AgentEvent;
use gpu_agent::agent::core::readiness::{ProbeOutcome, ServerMonitor};
use proto::v1::DesiredLease;
use serde::{Deserialize, Serialize};
use statemachine::JobId;
use statemachine::command::SubmitJob;
use statemachine::spec::{After, AfterKind};

use super::node::{Script, SimNode};
use crate::sim::event::Event;
use crate::sim::random::Rng;
use crate::sim::world::World;

/// When a server that reloads has its port closed, in ms since it was first ready. Longer than the probe interval.
const RELOAD_MS: std::ops::Range<u64> = 3_000..9_000;
const PROBE_TIMEOUT_US: u64 = 3_000_000;

/// The server in rank 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    pub load_ms: u64,
    is_loopback: bool,
    reloads: bool,
}

impl Server {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self { load_ms: rng.pick(&[0, 700, 2_000, 6_000]), is_loopback: rng.chance(400), reloads: rng.chance(150) }
    }

    pub(super) fn install(self, job: &mut SubmitJob, script: Script) {
        job.body.argv = Script { server: Some(self), ..script }.argv();
        "/health".clone_into(&mut job.body.ready);
    }
}

/// Differs between attempts, so that a stale address shows.
pub fn port_of(token: u64) -> u16 {
    30_000 + (token % 30_000) as u16
}

impl SimNode {
    /// What a probe would find now.
    pub fn server_status(&self, token: u64, now: u64) -> ProbeOutcome {
        let shim = self.shims.get(&(token, 0)).filter(|shim| shim.running);
        let Some((shim, server)) = shim.and_then(|shim| Some((shim, shim.script.server?))) else {
            return ProbeOutcome::Closed;
        };
        match ((now - shim.began_us) / 1_000).checked_sub(server.load_ms) {
            _ if shim.silent_since(now).is_some() => ProbeOutcome::Unresponsive,
            None => ProbeOutcome::Rejected(503),
            Some(ms) if server.reloads && RELOAD_MS.contains(&ms) => ProbeOutcome::Closed,
            Some(_) if server.is_loopback => ProbeOutcome::Ready(Ipv4Addr::LOCALHOST.into()),
            Some(_) => ProbeOutcome::Ready(Ipv4Addr::UNSPECIFIED.into()),
        }
    }

    /// The monitor of an attempt that a restarted agent finds.
    pub(super) fn resume_monitor(&self, lease: &DesiredLease, is_open: bool) -> Option<ServerMonitor> {
        let (_, shim) = self.shims.range((lease.token, 0)..=(lease.token, u32::MAX)).next()?;
        let monitor = if is_open { ServerMonitor::resumed } else { ServerMonitor::new };
        (shim.script.server.is_some() && lease.first_rank == 0).then(|| monitor(port_of(lease.token)))
    }
}

impl World {
    /// Turns some submissions into servers, and some later ones into their clients.
    pub(super) fn draw_servers(&mut self, rng: &mut Rng) {
        let mut servers = Vec::new();
        for (n, job) in self.users.jobs.iter_mut().map(|job| &mut job.command).enumerate() {
            if job.spec.after().is_empty() && !servers.is_empty() && rng.chance(200) {
                let newest = servers.iter().rev().take(rng.pick(&[1, 1, 2]));
                job.spec.terms.get_or_insert_default().after.extend(newest.copied());
            }
            if let Some(script) =
                Script::parse(&job.body.argv).filter(|_| job.spec.array().is_none() && rng.chance(120))
            {
                Server::draw(rng).install(job, Script { run_ms: script.run_ms + rng.pick(&[0, 20_000]), ..script });
                servers.push(After { kind: AfterKind::Ready, job: JobId(n as u64) });
            }
        }
    }

    pub(super) fn choose_server_port(&mut self, agent: usize, token: u64) {
        let event = Box::new(AgentEvent::ServerPortChosen { token, port: port_of(token) });
        self.after(1, Event::Agent { agent, process_epoch: self.nodes[agent].process_epoch, event });
    }

    pub(super) fn probe_server(&mut self, agent: usize, token: u64) {
        let outcome = self.nodes[agent].server_status(token, self.now);
        self.truth(token).passed_probe |= matches!(outcome, ProbeOutcome::Ready(_));
        let wait_us = if outcome == ProbeOutcome::Unresponsive { PROBE_TIMEOUT_US } else { 1_000 };
        let event = Box::new(AgentEvent::ServerProbed { token, outcome });
        self.after(wait_us, Event::Agent { agent, process_epoch: self.nodes[agent].process_epoch, event });
    }
}
