//! Injects each kind of fault into a group.

use std::time::Duration;

use super::{DeferredAction, Driver, harness};
use crate::raft_sim::checks::Violation;
use crate::raft_sim::clients::OperatorRequest;
use crate::raft_sim::fault_schedule::{Fault, Kind};
use crate::raft_sim::group::{self, BOOT_DELAY, Loss, but};
use crate::raft_sim::libc_overrides;
use crate::sim::random::Rng;

const MAX_REPLICAS: usize = 7;
const SLOW_SYNC_INTERVAL: Duration = Duration::from_millis(700);

impl Driver {
    pub(super) fn took(&mut self, kind: Kind) {
        *self.took.entry(kind.name()).or_default() += 1;
    }

    pub(super) fn leader(&self) -> Option<u64> {
        self.group.running.borrow().iter().find(|(_, replica)| replica.is_leader()).map(|(id, _)| *id)
    }

    /// The running replica that the fault strikes.
    fn target(&self, fault: &Fault) -> Option<u64> {
        let running: Vec<u64> = self.group.running.borrow().keys().copied().collect();
        let by_chance = running.get((fault.chance % running.len().max(1) as u64) as usize).copied();
        if fault.leader { self.leader().or(by_chance) } else { by_chance }
    }

    pub(super) fn strike(&mut self, fault: Fault) -> Result<(), Violation> {
        let Some(target) = self.target(&fault) else { return Ok(()) };
        self.trace.event(self.us(), fault.kind.name(), target, fault.for_ms);
        let for_time = Duration::from_millis(fault.for_ms);
        match fault.kind {
            Kind::Cut => self.cut_counted(target, Loss::default(), &fault)?,
            // Only one replica at a time may lose its state, or the group itself would lose it.
            Kind::LostImage | Kind::LostSnapshots | Kind::LostState if !self.all_run() => {}
            // Skip while another disk is rolled back: the two may hold the only copies of an entry.
            Kind::LostImage | Kind::LostState if self.is_another_behind_itself(target) => {}
            Kind::LostImage => self.cut_counted(target, Loss { image: true, snapshots: false }, &fault)?,
            Kind::LostSnapshots => self.cut_counted(target, Loss { image: false, snapshots: true }, &fault)?,
            Kind::LostState => self.cut_counted(target, Loss { image: true, snapshots: true }, &fault)?,
            Kind::Kill => {
                self.kill(target)?;
                self.at(for_time.max(BOOT_DELAY), DeferredAction::Restart(target, Loss::default()));
                self.took(fault.kind);
            }
            Kind::CutAll => {
                for id in self.group.up() {
                    self.cut(id, Loss::default(), fault.for_ms)?;
                }
                self.took(fault.kind);
            }
            Kind::Isolate
            | Kind::Halves
            | Kind::Mute
            | Kind::Deaf
            | Kind::Bridge
            | Kind::Hold
            | Kind::Slow
            | Kind::Loss => {
                self.break_links(&fault, target);
                self.took(fault.kind);
            }
            Kind::SlowDisk => {
                let share = 1 + (fault.chance >> 8) as u32 % 10;
                for id in if (fault.chance >> 16).is_multiple_of(3) { self.group.up() } else { vec![target] } {
                    self.group.sync_every(id, Some(SLOW_SYNC_INTERVAL * share / 10));
                    self.at(for_time, DeferredAction::Sync(id));
                }
                self.took(fault.kind);
            }
            Kind::FullDisk => {
                self.group.fill_disk(target, true);
                self.at(for_time, DeferredAction::Space(target));
                self.took(fault.kind);
            }
            Kind::StuckDisk => {
                self.group.hang_disk(target, true);
                self.at(for_time, DeferredAction::Unstuck(target));
                self.took(fault.kind);
            }
            Kind::FullDisks => {
                for id in self.group.up() {
                    self.group.fill_disk(id, true);
                    self.at(for_time, DeferredAction::Space(id));
                }
                self.took(fault.kind);
            }
            Kind::Move => {
                // Skip while a replica is being added, which uses its old address. Also, two replicas that don't know
                // each other's new address can't connect while the rest are down.
                if !self.all_run() || !self.users.orders.borrow().is_empty() || !self.places_are_known() {
                    return Ok(());
                }
                self.kill(target)?;
                self.group.readdress(target);
                self.at(for_time.max(BOOT_DELAY), DeferredAction::Restart(target, Loss::default()));
                self.took(fault.kind);
            }
            Kind::SmallPackets => {
                let Some(leader) = self.leader().filter(|_| self.narrowed.is_none()) else { return Ok(()) };
                let others = but(&self.group.up(), &[leader]);
                // The leader reaches too few replicas; each of the others reaches a majority.
                let reached = (others.len().div_ceil(2)).saturating_sub(1);
                self.group.narrow(&others[reached..]);
                self.narrowed = Some(leader);
                self.at(for_time, DeferredAction::Wide);
                self.took(fault.kind);
            }
            Kind::FailedSync => self.group.fail_next_sync(target),
            Kind::OldDisk | Kind::ForgottenVote if !self.may_go_back() => {}
            Kind::OldDisk => self.go_back_after(target, 2 * BOOT_DELAY + for_time)?,
            Kind::ForgottenVote => self.forget_vote(&fault)?,
            Kind::ClockJump => {
                let hour = 3_600_000;
                libc_overrides::set_clock_jump_ms((fault.chance % (2 * hour)) as i64 - hour as i64);
                self.at(for_time, DeferredAction::Clock);
                self.took(fault.kind);
            }
            Kind::Transfer => self.order(OperatorRequest::Transfer),
            Kind::Snapshot => self.order(OperatorRequest::Snapshot),
            Kind::Add => self.add_replica()?,
            Kind::Remove => self.remove_replica(target),
        }
        Ok(())
    }

    fn may_go_back(&self) -> bool {
        let waits = self.later.iter().any(|(_, what)| matches!(what, DeferredAction::OldDisk(_)));
        !waits && self.all_run() && self.serving.len() >= 3 && !self.is_one_behind_itself()
    }

    /// Copies a replica's directory now, and puts it back later.
    fn go_back_after(&mut self, id: u64, time: Duration) -> Result<(), Violation> {
        self.kill(id)?;
        self.group.copy_disk(id, false).map_err(|error| harness(&error))?;
        self.at(BOOT_DELAY, DeferredAction::Restart(id, Loss::default()));
        self.at(time, DeferredAction::OldDisk(id));
        Ok(())
    }

    /// One replica decides the majority: first it sides with the others, then, rolled back, with the old leader.
    fn forget_vote(&mut self, fault: &Fault) -> Result<(), Violation> {
        let Some(leader) = self.leader().filter(|leader| self.serving.contains(leader)) else { return Ok(()) };
        let mut others: Vec<u64> = self.serving.iter().copied().filter(|id| *id != leader).collect();
        let old = others.remove((fault.chance % others.len() as u64) as usize);
        let mut deposed = others.split_off(self.serving.len() / 2);
        deposed.push(leader);
        let back = 2 * BOOT_DELAY + Duration::from_millis(fault.for_ms);
        // In a quarter of the cases this exceeds the time that a rolled-back replica waits for the candidate it voted
        // for.
        let then = Duration::from_millis((fault.chance >> 8) % 11_000);
        self.go_back_after(old, back)?;
        self.break_for(group::LinkFault::Both(deposed.clone(), others.clone()), back + then);
        self.break_for(group::LinkFault::Both(deposed, vec![old]), back);
        self.at(back, DeferredAction::Break(group::LinkFault::Both(others, vec![old]), then));
        self.took(fault.kind);
        Ok(())
    }

    /// Whether any replica is still rolled back. A group tolerates one such disk, not two.
    pub(super) fn is_one_behind_itself(&self) -> bool {
        self.serving.iter().any(|id| self.group.is_behind_itself(*id))
    }

    fn is_another_behind_itself(&self, than: u64) -> bool {
        self.serving.iter().any(|id| *id != than && self.group.is_behind_itself(*id))
    }

    /// Whether each replica knows where all others are.
    fn places_are_known(&self) -> bool {
        let running = self.group.running.borrow();
        running.values().all(|replica| {
            replica.members().iter().all(|member| member.peer.peer_addr == self.group.address(member.id))
        })
    }

    pub(super) fn all_run(&self) -> bool {
        let running = self.group.running.borrow();
        self.serving.iter().all(|id| running.contains_key(id))
    }

    fn order(&mut self, order: OperatorRequest) {
        let mut orders = self.users.orders.borrow_mut();
        // Queue nothing while an earlier request is stuck.
        if orders.is_empty() {
            orders.push_back(order);
        }
    }

    fn add_replica(&mut self) -> Result<(), Violation> {
        if self.serving.len() >= MAX_REPLICAS || !self.users.orders.borrow().is_empty() {
            return Ok(());
        }
        let id = self.next_id;
        self.next_id += 1;
        self.group.add(id, false).map_err(|error| harness(&error))?;
        self.serving.insert(id);
        self.set_links();
        self.order(OperatorRequest::Add(id));
        Ok(())
    }

    fn remove_replica(&mut self, target: u64) {
        if self.serving.len() > 3 && self.serving.contains(&target) {
            self.order(OperatorRequest::Remove(target));
        }
    }

    fn break_links(&mut self, fault: &Fault, target: u64) {
        let ids = self.group.ids();
        let others = but(&ids, &[target]);
        let half: Vec<u64> = others.iter().copied().filter(|id| fault.chance >> id & 1 == 1).collect();
        let rest = but(&others, &half);
        let with_target: Vec<u64> = half.iter().copied().chain([target]).collect();
        let most = Duration::from_millis(30 + fault.chance % 300);
        let broken = match fault.kind {
            Kind::Isolate => group::LinkFault::Both(vec![target], others),
            Kind::Halves => group::LinkFault::Both(with_target, rest),
            Kind::Mute => group::LinkFault::OneWay(vec![target], others),
            Kind::Deaf => group::LinkFault::OneWay(others, vec![target]),
            // The target sees both halves.
            Kind::Bridge => group::LinkFault::Both(half, rest),
            Kind::Hold => group::LinkFault::Held(vec![target], others),
            Kind::Loss => group::LinkFault::Lossy((1 + fault.chance % 20) as f64 / 1_000.0),
            _ => group::LinkFault::Slow(most),
        };
        self.parted = self.leader().filter(|leader| *leader == target);
        self.break_for(broken, Duration::from_millis(fault.for_ms));
    }

    pub(super) fn break_for(&mut self, broken: group::LinkFault, time: Duration) {
        let link = self.next_link;
        self.next_link += 1;
        self.links.insert(link, broken);
        self.set_links();
        self.at(time, DeferredAction::Mend(link));
    }

    pub(super) fn set_links(&mut self) {
        let broken: Vec<group::LinkFault> = self.links.values().cloned().collect();
        self.group.set_links(&broken);
    }

    fn cut_counted(&mut self, id: u64, loss: Loss, fault: &Fault) -> Result<(), Violation> {
        self.took(fault.kind);
        if loss.snapshots {
            self.checks.hit(if loss.image { "a replica lost its state" } else { "a replica had its image alone" });
        } else if loss.image {
            self.checks.hit("a replica lost its image");
        }
        self.cut(id, loss, fault.for_ms)
    }

    /// The power of one machine fails, for a while.
    pub(super) fn cut(&mut self, id: u64, loss: Loss, for_ms: u64) -> Result<(), Violation> {
        // Lose all unsynced data, none of it, or a random choice of sectors.
        let mode = self.rng.below(4);
        let lost = self.down(id, |rng| match mode {
            0 => true,
            1 => false,
            _ => rng.chance(500),
        })?;
        if lost > 0 {
            self.checks.hit("a power cut took what was not synced");
            if mode > 1 {
                self.checks.hit("a power cut tore what was not synced");
            }
        }
        self.at(Duration::from_millis(for_ms).max(BOOT_DELAY), DeferredAction::Restart(id, loss));
        Ok(())
    }

    /// Kills the process, keeping its unsynced writes.
    pub(super) fn kill(&mut self, id: u64) -> Result<(), Violation> {
        self.goes_down(id);
        self.group.kill(id).map_err(|error| harness(&error))?;
        self.trace.event(self.us(), "down", id, 0);
        Ok(())
    }

    fn down(&mut self, id: u64, mut kept: impl FnMut(&mut Rng) -> bool) -> Result<u64, Violation> {
        self.goes_down(id);
        let rng = &mut self.rng;
        let lost = self.group.cut_power(id, || kept(rng)).map_err(|error| harness(&error))?;
        self.trace.event(self.us(), "down", id, lost);
        Ok(lost)
    }

    fn goes_down(&mut self, id: u64) {
        let led = self.leading.remove(&id).is_some();
        if led {
            self.checks.hit("a leader went down");
            let joint =
                self.group.running.borrow().get(&id).is_some_and(raft_node::replica::Replica::is_in_joint_state);
            if joint {
                self.checks.hit("a leader went down while the membership was half-way");
            }
        }
        self.checks.down(id);
    }
}
