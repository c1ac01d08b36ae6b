//! Starts and ends faults. A fault without a target (no leader to isolate, no shim to kill) does not count as
//! effective.

use super::schedule::Fault;
use crate::sim::event::Event;
use crate::sim::features::Feature;
use crate::sim::model::net::NetworkPartition;
use crate::sim::model::node::SimNode;
use crate::sim::model::users::UserAction;
use crate::sim::model::versions::DISK_SHARDS;
use crate::sim::world::World;
use raft_node::api::enum_names::parse_gpu_uuid;
use statemachine::command::NodeOut;
use statemachine::record::Role;
use statemachine::{Command, NodeId};

/// Limits the total of lost GPUs, so that every job shape can eventually be placed.
const MAX_LOST_GPUS: u64 = 6;
/// The XID for a GPU that fell off the bus.
const OFF_THE_BUS: u32 = 79;
/// Longer than most leases.
const MUTE_AFTER_MS: u64 = 20_000;
/// How long an agent is reachable between two partitions: enough for one heartbeat.
const LATE_WORD_MS: u64 = 3_000;

impl World {
    pub fn inject(&mut self, fault: Fault) {
        let fault = self.aimed(fault);
        if self.healed_at.is_some() || !self.begin(&fault) {
            return;
        }
        *self.took.entry(fault.kind()).or_default() += 1;
        self.trace.say(self.now, || format!("fault {fault:?}"));
        let lasts_ms = fault.lasts_ms();
        if lasts_ms > 0 {
            self.after(lasts_ms * 1_000, Event::FaultOver(fault));
        }
    }

    /// A delayed message matters to an agent that would start an attempt because of it.
    fn aimed(&self, fault: Fault) -> Fault {
        let Fault::LateWord { agent, by_ms, for_ms } = fault else { return fault };
        let starts_soon = |node: &SimNode| node.agent.as_ref().is_some_and(|process| process.core.starts_soon());
        Fault::LateWord { agent: self.nodes.iter().position(starts_soon).unwrap_or(agent), by_ms, for_ms }
    }

    pub(crate) fn lasting(&self) -> Option<usize> {
        self.raft.leader.filter(|leader| self.replicas[*leader].awake(self.now))
    }

    /// Returns whether the fault took effect.
    fn begin(&mut self, fault: &Fault) -> bool {
        let now = self.now;
        match *fault {
            Fault::Loss { permille, .. } => self.net.loss_permille = permille,
            Fault::Delay { mean_ms, .. } => self.net.extra_ms = mean_ms,
            Fault::Duplicate { permille, .. } => self.net.duplicate_permille = permille,
            Fault::IsolateLeader { with, .. } => {
                let Some(leader) = self.lasting() else { return false };
                if self.replicas[leader].leadership.is_none() {
                    return false;
                }
                self.net.cuts.push(NetworkPartition::Island { replicas: 1 << leader, agents: with });
            }
            Fault::Mute { replica, .. } => self.net.cuts.push(NetworkPartition::Mute(replica)),
            Fault::Halves { mask, .. } => self.net.cuts.push(NetworkPartition::Halves(mask)),
            Fault::FollowersOnly { agent, .. } => {
                let Some(replica) = self.lasting() else { return false };
                self.net.cuts.push(NetworkPartition::Hidden { agent, replica });
            }
            Fault::DeafAgent { agent, .. } => self.net.cuts.push(NetworkPartition::Deaf(agent)),
            Fault::MuteAgent { agent, .. } => self.net.cuts.push(NetworkPartition::MuteAgent(agent)),
            Fault::SlowWords { agent, by_ms, for_ms } => {
                self.net.slow_words_us.insert(agent, by_ms * 1_000);
                let mute = Fault::MuteAgent { agent, for_ms: MUTE_AFTER_MS };
                self.after(for_ms * 1_000, Event::Fault(mute));
            }
            Fault::LateWord { agent, by_ms, for_ms } => {
                self.net.cuts.push(NetworkPartition::Parted(agent));
                let slow = Fault::SlowDisk { by_ms, for_ms: LATE_WORD_MS + by_ms };
                self.after(for_ms.saturating_sub(LATE_WORD_MS) * 1_000, Event::Fault(slow));
                for again in [
                    Fault::MuteAgent { agent, for_ms: MUTE_AFTER_MS },
                    Fault::DeafAgent { agent, for_ms: MUTE_AFTER_MS },
                ] {
                    self.after((for_ms + LATE_WORD_MS) * 1_000, Event::Fault(again));
                }
            }
            Fault::UsersSeeOne { .. } => {
                let Some(replica) = self.lasting() else { return false };
                self.net.cuts.push(NetworkPartition::UsersSee(replica));
            }
            Fault::CrashReplica { replica, .. } | Fault::Outage { replica, .. } => {
                if !self.replicas[replica].up {
                    return false;
                }
                self.crash_replica(replica);
            }
            Fault::CrashLeader { .. } => {
                let Some(leader) = self.lasting() else { return false };
                if self.granted_unseen() {
                    self.sometimes.hit("a leader was lost between a grant and its receipt");
                }
                self.crash_replica(leader);
            }
            Fault::PauseReplica { replica, for_ms } => {
                return self.replicas[replica].awake(now) && self.pause_replica(replica, for_ms);
            }
            Fault::PauseLeader { for_ms } => {
                let Some(leader) = self.lasting() else { return false };
                return self.pause_replica(leader, for_ms);
            }
            Fault::Transfer => {
                let before = self.raft.leader;
                let next = before.map_or(0, |leader| (leader + 1) % self.replicas.len());
                self.elect(Some(next));
                return self.raft.leader != before;
            }
            Fault::SlowDisk { by_ms, .. } => {
                let Some(leader) = self.lasting() else { return false };
                self.replicas[leader].disk_us = by_ms * 1_000;
            }
            Fault::WallLeap { replica, by_ms } => self.replicas[replica].clock.wall_offset_ms += by_ms,
            Fault::CrashAgent { agent, .. } => {
                if self.nodes[agent].agent.is_none() {
                    return false;
                }
                self.kill_agent(agent);
            }
            Fault::PauseAgent { agent, for_ms } => {
                let until = now + for_ms * 1_000;
                let sim_node = &mut self.nodes[agent];
                (sim_node.agent_paused_until, sim_node.unobserved_until) =
                    (until, sim_node.unobserved_until.max(until));
                return self.nodes[agent].agent.is_some();
            }
            Fault::Suspend { agent, for_ms } => {
                if !self.nodes[agent].up || self.nodes[agent].asleep_until > now {
                    return false;
                }
                let slept_us = for_ms * 1_000;
                self.nodes[agent].asleep_until = now + slept_us;
                self.after(slept_us, Event::Wake { agent, slept_us });
            }
            Fault::Reboot { agent, .. } => {
                if !self.nodes[agent].up || self.nodes[agent].asleep_until > now {
                    return false;
                }
                self.cut_power(agent);
                if self.has_replica(agent) {
                    self.crash_replica(agent);
                }
            }
            Fault::DeadNode { agent } => {
                if !self.may_lose(agent) {
                    return false;
                }
                self.cut_power(agent);
                self.nodes[agent].is_dead = true;
            }
            Fault::CleanReboot { agent, down_ms } => return self.reboot_cleanly(agent, down_ms),
            Fault::Retire { agent, evict_ms } => return self.retire(agent, evict_ms),
            Fault::SmallDisk { agent, shards, .. } => self.shrink_disk(agent, shards),
            Fault::Restore { .. } => return self.take_backup(),
            Fault::CutLinks { agent, from_replicas, for_ms } => self.cut_links(agent, from_replicas, for_ms),
            Fault::LateEcc { agent, slot, .. } => return self.corrupt_gpu(agent, slot),
            Fault::HungStorage { for_ms } => return self.hang_storage(for_ms),
            Fault::Shutdown { agent, .. } => {
                if self.nodes[agent].agent.is_none() || self.nodes[agent].asleep_until > now {
                    return false;
                }
                self.shut_down(agent);
            }
            Fault::KillShim { agent, nth } => {
                let count = self.nodes[agent].shims.len() as u64;
                let key = self.nodes[agent].shims.keys().nth((nth % count.max(1)) as usize).copied();
                return key.is_some_and(|key| self.nodes[agent].asleep_until <= now && self.kill_shim(agent, key));
            }
            Fault::KillAll { agent, .. } => {
                if self.nodes[agent].agent.is_none() || self.nodes[agent].asleep_until > now {
                    return false;
                }
                self.kill_agent_and_shims(agent);
            }
            Fault::Stubborn { agent, by_ms, for_ms } => {
                self.nodes[agent].stubborn_until = now + for_ms * 1_000;
                self.nodes[agent].kill_us = by_ms * 1_000;
            }
            Fault::LoseFence { agent } => {
                if self.nodes[agent].agent.is_none() || self.nodes[agent].asleep_until > now {
                    return false;
                }
                self.kill_agent(agent);
                self.nodes[agent].disk.fence_lost = true;
                self.after(1_000_000, Event::StartAgent { agent });
            }
            Fault::PutBack { agent } => {
                if self.nodes[agent].agent.is_none() || self.nodes[agent].asleep_until > now {
                    return false;
                }
                self.kill_agent_and_shims(agent);
                let sim_node = &mut self.nodes[agent];
                sim_node.disk = sim_node.backup.clone();
                sim_node.disk.versions.fail_unanswered_requests();
                sim_node.disk.fence.has_gaps = true;
                if self.restores > 0 {
                    self.kill_unrecorded(agent);
                }
                self.after(1_000_000, Event::StartAgent { agent });
            }
            Fault::LoseGpu { agent, slot } => {
                let slot = slot as usize % self.setup.gpus;
                let lost = self.took.get("lose_gpu").copied().unwrap_or(0);
                if lost >= MAX_LOST_GPUS || self.nodes[agent].gpu_health[slot] != "OK" {
                    return false;
                }
                self.report_gpu(agent, slot, OFF_THE_BUS);
            }
            Fault::SickGpu { agent, slot, code, .. } => {
                let slot = slot as usize % self.setup.gpus;
                if self.nodes[agent].gpu_health[slot] != "OK" {
                    return false;
                }
                self.report_gpu(agent, slot, code);
            }
            Fault::WithholdGpu { agent, slot, .. } => return self.judge_gpu(agent, slot, Some("odd results")),
            Fault::TroubledGpu { agent, slot, trouble, .. } => return self.trouble_gpu(agent, slot, trouble),
            Fault::ChangeRole { .. } => self.give_role(Role::Operator),
            Fault::LoseKey { agent, with_disk, .. } => return self.lose_key(agent, with_disk),
            Fault::OldDisk { agent, rekeyed, .. } => return self.copy_disk(agent, rekeyed),
            Fault::Rotate { deaths_permille } => return self.begin_rotation(deaths_permille),
            Fault::BadMachine { agent, for_ms } => self.nodes[agent].bad_until = now + for_ms * 1_000,
            Fault::WrongPlanner { for_ms } => self.planner_wrong_until = now + for_ms * 1_000,
            Fault::Drain { agent, evict_ms, .. } => {
                let Some(node) = self.node_of(agent) else { return false };
                let out = Some(NodeOut { reason: "maintenance".into(), evict_in_ms: Some(evict_ms), cause: None });
                self.wish_after(1, UserAction::Operate(Box::new(Command::NodeAdmin { node, out })));
            }
        }
        true
    }

    pub(crate) fn has_replica(&self, agent: usize) -> bool {
        self.setup.has(Feature::ReplicasOnNodes) && agent < self.replicas.len()
    }

    /// Whether the cluster can do without this node for good.
    pub(super) fn may_lose(&self, agent: usize) -> bool {
        !self.has_replica(agent) && self.nodes.iter().filter(|node| node.is_dead).count() < 2
    }

    fn pause_replica(&mut self, replica: usize, for_ms: u64) -> bool {
        self.replicas[replica].paused_until = self.now + for_ms * 1_000;
        true
    }

    /// A lease was granted of which no agent has started anything.
    fn granted_unseen(&self) -> bool {
        let Some(leader) = self.raft.leader else { return false };
        let held = |lease: &statemachine::record::Lease| {
            lease.parts.iter().all(|part| part.state == statemachine::record::PartState::Held)
        };
        self.replicas[leader].state.leases.iter().any(|(_, lease)| held(&lease.value))
    }

    pub fn lift(&mut self, fault: &Fault) {
        match *fault {
            Fault::Loss { .. } => self.net.loss_permille = 0,
            Fault::Delay { .. } => self.net.extra_ms = 0,
            Fault::Duplicate { .. } => self.net.duplicate_permille = 0,
            Fault::IsolateLeader { .. } => self.uncut(|cut| matches!(cut, NetworkPartition::Island { .. })),
            Fault::Mute { replica, .. } => self.uncut(|cut| *cut == NetworkPartition::Mute(replica)),
            Fault::Halves { mask, .. } => self.uncut(|cut| *cut == NetworkPartition::Halves(mask)),
            Fault::FollowersOnly { agent, .. } => {
                self.uncut(|cut| matches!(cut, NetworkPartition::Hidden { agent: hidden, .. } if *hidden == agent));
            }
            Fault::DeafAgent { agent, .. } => self.uncut(|cut| *cut == NetworkPartition::Deaf(agent)),
            Fault::MuteAgent { agent, .. } => self.uncut(|cut| *cut == NetworkPartition::MuteAgent(agent)),
            Fault::SlowWords { agent, .. } => {
                self.net.slow_words_us.remove(&agent);
            }
            Fault::SmallDisk { agent, .. } => self.nodes[agent].disk_shards = DISK_SHARDS,
            Fault::LateEcc { agent, .. } => self.poll_gpus(agent),
            Fault::Restore { down_ms, .. } => self.restore(down_ms),
            Fault::LateWord { agent, .. } | Fault::CutLinks { agent, from_replicas: true, .. } => {
                self.uncut(|cut| *cut == NetworkPartition::Parted(agent))
            }
            Fault::UsersSeeOne { .. } => self.uncut(|cut| matches!(cut, NetworkPartition::UsersSee(_))),
            Fault::CrashReplica { replica, .. } | Fault::Outage { replica, .. } => self.restart_replica(replica),
            Fault::CrashLeader { .. } => {
                // This fault takes down only one replica at a time.
                if let Some(down) = (0..self.replicas.len()).find(|at| !self.replicas[*at].up) {
                    self.restart_replica(down);
                }
            }
            Fault::SlowDisk { .. } => self.replicas.iter_mut().for_each(|replica| replica.disk_us = 0),
            Fault::CrashAgent { agent, .. } | Fault::KillAll { agent, .. } => self.start_agent(agent),
            Fault::Reboot { agent, .. } => {
                self.nodes[agent].up = !self.nodes[agent].is_dead;
                self.start_agent(agent);
                if self.has_replica(agent) {
                    self.restart_replica(agent);
                }
            }
            Fault::Shutdown { agent, reboots, .. } => {
                if reboots && self.nodes[agent].up && self.nodes[agent].asleep_until <= self.now {
                    self.cut_power(agent);
                    self.nodes[agent].up = true;
                }
                self.start_agent(agent);
            }
            Fault::Drain { agent, .. } => {
                // An operator cannot resume a node that is shutting down, and its maintenance ends with a resume anyway.
                if let Some(node) = self.node_of(agent).filter(|_| self.nodes[agent].maintenance.is_none()) {
                    self.wish_after(1, UserAction::Operate(Box::new(Command::NodeAdmin { node, out: None })));
                }
            }
            Fault::SickGpu { agent, slot, .. } => {
                "OK".clone_into(&mut self.nodes[agent].gpu_health[slot as usize % self.setup.gpus]);
                self.judge_gpu(agent, slot, None);
            }
            Fault::WithholdGpu { agent, slot, .. } => {
                self.judge_gpu(agent, slot, None);
            }
            Fault::TroubledGpu { agent, slot, trouble, .. } => self.end_trouble(agent, slot, trouble),
            Fault::ChangeRole { .. } => self.give_role(Role::User),
            Fault::LoseKey { agent, .. } => self.let_back_in(agent),
            Fault::OldDisk { agent, .. } => self.put_disk_back(agent),
            _ => {}
        }
    }

    /// The machine's node, if its agent runs and is registered.
    pub(super) fn node_of(&self, agent: usize) -> Option<NodeId> {
        let node = self.nodes[agent].agent.as_ref()?.core.node_id();
        (node > 0).then_some(NodeId(node))
    }

    /// An operator takes a GPU out of service, or declares it healthy.
    pub(super) fn judge_gpu(&mut self, agent: usize, slot: u64, out: Option<&str>) -> bool {
        let uuid = parse_gpu_uuid(&self.nodes[agent].gpus[slot as usize % self.setup.gpus]);
        let Some((node, gpu)) = self.node_of(agent).zip(uuid) else { return false };
        let command = Command::GpuAdmin { node, gpu, out: out.map(str::to_owned), cause: None };
        self.wish_after(1, UserAction::Operate(Box::new(command)));
        true
    }

    fn uncut(&mut self, lifted: impl Fn(&NetworkPartition) -> bool) {
        if let Some(at) = self.net.cuts.iter().position(lifted) {
            self.net.cuts.remove(at);
        }
    }

    /// Ends all faults. In half of the runs a minority of the replicas stays down.
    pub fn heal(&mut self) {
        self.healed_at = Some(self.now);
        self.planner_wrong_until = 0;
        self.net.cuts.clear();
        self.net.slow_words_us.clear();
        (self.net.loss_permille, self.net.duplicate_permille, self.net.extra_ms) = (0, 0, 0);
        self.nodes.iter_mut().for_each(|node| node.up = !node.is_dead);
        let away = self.setup.stays_broken.then_some(self.setup.seed as usize % self.replicas.len());
        for at in 0..self.replicas.len() {
            self.replicas[at].paused_until = self.replicas[at].paused_until.min(self.now);
            self.replicas[at].disk_us = 0;
            // An operator sets the clocks right.
            self.replicas[at].clock.wall_offset_ms = 0;
            if Some(at) == away && self.replicas[at].received < self.committed() {
                self.crash_replica(at);
            } else {
                self.restart_replica(at);
            }
        }
        for agent in 0..self.nodes.len() {
            let node = &mut self.nodes[agent];
            node.agent_paused_until = 0;
            node.bad_until = 0;
            node.disk_shards = DISK_SHARDS;
            node.stubborn_until = 0;
            // A node that sleeps wakes by itself.
            let wait = node.asleep_until.saturating_sub(self.now) + 1;
            self.after(wait, Event::StartAgent { agent });
        }
        self.trace.say(self.now, || "the faults are over".to_owned());
    }
}
