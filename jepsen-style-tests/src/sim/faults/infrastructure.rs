//! Faults that crash or stall healthy jobs while their nodes stay up, so that the jobs look guilty.

use std::collections::BTreeSet;

use gpu_agent::agent::core::inspection::Probe;
use proto::v1::Finding;

use super::gpu_conditions::GpuCondition;
use crate::sim::features::Feature;
use crate::sim::model::net::NetworkPartition;
use crate::sim::world::World;

pub const CUT_LINK: &str = "a cut link";
pub const ECC_ERROR: &str = "an ECC error";

impl World {
    fn running_on(&self, agent: usize) -> impl Iterator<Item = &proto::v1::DesiredLease> {
        let node = &self.nodes[agent];
        let tokens: BTreeSet<_> = node.shims.iter().filter(|(_, shim)| shim.started).map(|(key, _)| key.0).collect();
        tokens.into_iter().filter_map(|token| Some(&node.disk.attempts.get(&token)?.lease))
    }

    /// The node reaches no other node, and perhaps no replica. Its gangs crash.
    pub(super) fn cut_links(&mut self, agent: usize, from_replicas: bool, for_ms: u64) {
        self.net.cuts.extend(from_replicas.then_some(NetworkPartition::Parted(agent)));
        let until = &mut self.nodes[agent].isolated_until;
        *until = (*until).max(self.now + for_ms * 1_000);
        let has_peer = |token| (0..self.nodes.len()).any(|other| other != agent && self.audit.runs(other, token));
        let gangs: Vec<u64> =
            self.running_on(agent).filter(|lease| has_peer(lease.token)).map(|lease| lease.token).collect();
        gangs.into_iter().for_each(|token| self.crash_peers(token, CUT_LINK));
    }

    /// An ECC error crashes the jobs of a GPU before the agent's next poll.
    pub(super) fn corrupt_gpu(&mut self, agent: usize, slot: u64) -> bool {
        let (node, index) = (&self.nodes[agent], slot as usize % self.setup.gpus);
        let users = self.running_on(agent).filter(|lease| lease.gpu_uuids.contains(&node.gpus[index]));
        let tokens: Vec<u64> = users.map(|lease| lease.token).collect();
        if tokens.is_empty() || node.gpu_health[index] != "OK" || node.unseen_ecc.is_some() {
            return false;
        }
        tokens.into_iter().for_each(|token| self.crash_peers(token, ECC_ERROR));
        self.nodes[agent].unseen_ecc = Some(slot);
        true
    }

    pub(super) fn poll_gpus(&mut self, agent: usize) {
        if let Some(slot) = self.nodes[agent].unseen_ecc.take() {
            self.trouble_gpu(agent, slot, GpuCondition::Ecc);
        }
    }

    /// What the agent finds when it inspects a failed attempt.
    pub(crate) fn probe(&mut self, agent: usize, token: u64, probe: &Probe) -> Finding {
        let finding = match probe {
            Probe::Peer { host, .. } => {
                let mut ends = self.nodes.iter().filter(|peer| peer.name == *host).chain([&self.nodes[agent]]);
                ends.any(|end| !end.up || end.isolated_until > self.now).then_some(Finding::Network)
            }
            Probe::Node => {
                self.poll_gpus(agent);
                let node = &self.nodes[agent];
                let is_used = |gpu| node.disk.attempts.get(&token).is_some_and(|it| it.lease.gpu_uuids.contains(gpu));
                let mut gpus = node.gpus.iter().zip(&node.gpu_health);
                gpus.any(|(gpu, health)| health != "OK" && is_used(gpu)).then_some(Finding::Gpu)
            }
        };
        // Some broken jobs fill every disk that they get.
        let job = self.nodes[agent].disk.attempts.get(&token).map_or(0, |dir| dir.lease.job_id);
        let fills_disk = self.setup.has(Feature::BrokenPrograms) && job % 4 == 1 && self.truth(token).is_broken;
        finding.or(fills_disk.then_some(Finding::DiskFull)).unwrap_or(Finding::Unspecified)
    }

    /// Every running rank blocks until the shared storage is back.
    pub(super) fn hang_storage(&mut self, for_ms: u64) -> bool {
        if self.storage_hung_until > self.now {
            return false;
        }
        self.storage_hung_until = self.now + for_ms * 1_000;
        for shim in self.nodes.iter_mut().flat_map(|node| node.shims.values_mut()) {
            shim.blocked = self.now..self.storage_hung_until;
        }
        true
    }
}
