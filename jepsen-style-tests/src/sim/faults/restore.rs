//! The loss of all replicas, the restore from a backup, and the history that the agents then report.

use std::collections::BTreeMap;

use gpu_agent::agent::core::finished::Finished;
use gpu_agent::agent::core::inspection::Inspection;
use gpu_agent::agent::core::part::{Part, RankState};
use proto::v1;
use statemachine::{Command, Entry, LEVEL, State};

use super::schedule::{Fault, Timed};
use crate::sim::audit::LogModel;
use crate::sim::event::Event;
use crate::sim::features::Feature;
use crate::sim::model::leader::cmd_of;
use crate::sim::model::net::{EPOCH_MS, NetworkPartition};
use crate::sim::setup::Setup;
use crate::sim::world::World;

/// The auditor's model goes back with the state: the restored cluster owes only what the backup had acknowledged.
pub struct Backup {
    state: State,
    model: LogModel,
}

/// A run in which only the hold prevents an overlap. Jobs are queued at the backup, and then start on nodes that join
/// later. These stay cut off for long after the restore, with extended leases of which no record is left.
pub fn with_cut_off_nodes(seed: u64) -> (Setup, Vec<Timed>) {
    let features = [Feature::LongJobs, Feature::AddedNodes, Feature::ExtendedLeases].into();
    let setup = Setup { agents: 5, jobs: 100, gpus: 4, ..Setup::with_features(seed, Some(100), features) };
    (setup, vec![Timed { at_ms: 12_000, fault: Fault::Restore { down_ms: 500, for_ms: 25_000 } }])
}

impl World {
    pub(super) fn take_backup(&mut self) -> bool {
        (0..self.replicas.len()).for_each(|at| self.replay_skipped(at));
        let newest = self.replicas.iter().find(|replica| replica.up && replica.applied == self.audit.log.applied);
        let Some(replica) = newest.filter(|_| self.backup.is_none()) else { return false };
        self.backup = Some(Backup { state: replica.state.clone(), model: self.audit.log.clone() });
        true
    }

    pub(super) fn restore(&mut self, down_ms: u64) {
        let Some(Backup { state, model }) = self.backup.take().filter(|_| self.healed_at.is_none()) else { return };
        self.restores += 1;
        // Unsupported: neither the cluster nor their node would have any record of these processes.
        (0..self.nodes.len()).for_each(|agent| self.kill_unrecorded(agent));
        for replica in 0..self.replicas.len() {
            self.crash_replica(replica);
            self.after(down_ms * 1_000, Event::FaultOver(Fault::CrashReplica { replica, for_ms: down_ms }));
        }
        // Nobody gives the new address to nodes that the backup lacks.
        let added = self.nodes.iter().enumerate().filter(|(_, it)| !state.index.node_by_name.contains_key(&it.name));
        for (agent, _) in added {
            self.net.cuts.push(NetworkPartition::Parted(agent));
            self.checkpoints.forget_agent(agent);
        }
        let restore = Command::Restore { generation: self.restores, within_ms: 0 };
        let cmds = vec![cmd_of("operator", restore), cmd_of("operator", Command::HoldRestore)];
        let entry = Entry {
            level: LEVEL,
            clock_ms: state.meta.clock_ms,
            wall_ms: EPOCH_MS + (self.now / 1_000) as i64,
            salt: self.rng.draw(),
            cmds,
        };
        self.rewind_log(&state, model.applied, entry);
        self.audit.log = model;
        self.forget_lost_jobs();
    }

    /// Whether a node may be unable to report what it ran.
    pub(crate) fn has_lost_records(&self) -> bool {
        ["put_back", "lose_key", "old_disk", "dead_node", "retire"].iter().any(|kind| self.took.contains_key(kind))
    }

    /// `unsettled`: the agent's parts at the time of its registration.
    pub(crate) fn history(&self, agent: usize, unsettled: &BTreeMap<u64, Part>) -> Vec<v1::PastPart> {
        let node = &self.nodes[agent];
        let now_ms = node.clock.deadline_ms(self.now);
        let parts = node.disk.attempts.iter().map(|(&token, dir)| {
            let part = unsettled.get(&token).cloned().unwrap_or_else(|| {
                let mut part = Part::new(&dir.lease, RankState::Vanished);
                part.inspection = Inspection::resumed(dir.finding, None);
                for (local, outcome) in &dir.exits {
                    part.ranks[*local as usize] = RankState::Ended(outcome.clone());
                }
                part.date_start(part.ranks.iter().filter_map(RankState::started_at).max().unwrap_or(0));
                part
            });
            let serial = dir.checkpoint;
            v1::PastPart {
                lease: Some(v1::DesiredLease { ttl_ms: part.ttl_ms, ..dir.lease.clone() }),
                progress: Some(Finished::from_part(&part, now_ms).to_proto(token, now_ms)),
                is_running: part.is_alive() && part.has_started(),
                checkpoint: serial.map(|serial| serial.to_string()).unwrap_or_default(),
                checkpoint_step: serial.unwrap_or(0),
            }
        });
        parts.collect()
    }
}
