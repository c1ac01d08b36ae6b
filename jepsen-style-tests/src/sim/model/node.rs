//! The GPU nodes: their disks, shims and processes. Shims run the real [`ShimCore`]; this module models the kernel
//! and the disk, and reports to the auditor which process runs where.

use std::collections::BTreeMap;
use std::ops::Range;

use gpu_agent::agent::core::part::RankState;
use gpu_agent::agent::data_dir::fence;
use gpu_agent::ipc::control_page::Stop;
use gpu_agent::ipc::record::{Cause, Exit, Outcome};
use gpu_agent::shim::state_machine::{ShimAction, ShimCore, ShimEvent};
use serde::{Deserialize, Serialize};

use super::agent::AgentProcess;
use super::net::Clock;
use crate::sim::event::{Event, Process};
use crate::sim::world::World;

const SLOW_KILLS_PERMILLE: u64 = 150;

/// What a rank of a job does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Script {
    pub run_ms: u64,
    /// The extra run time of each successive rank on a node.
    pub apart_ms: u64,
    pub code: i32,
    /// The delay from SIGTERM to exit, and the exit code. `None` ignores SIGTERM.
    pub on_term: Option<(u64, i32)>,
    /// Leaves a descendant that ends only when it is killed.
    pub forks: bool,
    /// The extra run time of each successive node of a gang.
    pub node_apart_ms: u64,
    /// The maximum extra run time of an attempt.
    pub spread_ms: u64,
    /// Falls silent instead of exiting.
    pub hangs: bool,
    /// Leaves its GPUs idle in its first two attempts.
    pub is_idle: bool,
    /// The kernel refuses to execute it.
    pub is_truncated: bool,
    /// Runs as rank 0 only.
    pub runs_once: bool,
    /// The time between managed checkpoints; 0 = it saves none.
    pub save_interval_ms: u64,
    /// Its job has a persistent directory.
    pub persists: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<super::servers::Server>,
}

impl Script {
    pub const ENDLESS_MS: u64 = 100_000_000;

    pub fn argv(&self) -> Vec<String> {
        vec![serde_json::to_string(self).expect("a script has only numbers")]
    }

    pub fn parse(argv: &[String]) -> Option<Self> {
        let [json] = argv else { return None };
        serde_json::from_str(json).ok()
    }

    pub fn is_endless(&self) -> bool {
        self.run_ms >= Self::ENDLESS_MS
    }

    /// What the other ranks of a script that runs once do.
    fn holder() -> Self {
        Self { hangs: true, on_term: Some((0, 0)), ..Self::default() }
    }

    pub fn is_holder(&self) -> bool {
        Self { persists: false, ..*self } == Self::holder()
    }

    /// What the ranks of this part do.
    pub fn on_node(self, lease: &proto::v1::DesiredLease) -> Self {
        if self.runs_once && lease.first_rank > 0 {
            return Self { persists: self.persists, ..Self::holder() };
        }
        let spread_ms = crate::sim::random::Rng::new(lease.token, 0).below(self.spread_ms);
        Self {
            run_ms: self.run_ms + spread_ms + u64::from(lease.first_rank / lease.ranks) * self.node_apart_ms,
            is_idle: self.is_idle && lease.attempt <= 2,
            ..self
        }
    }
}

pub type Key = (u64, u32);

/// An attempt's directory.
#[derive(Clone, Debug)]
pub struct AttemptDir {
    pub lease: proto::v1::DesiredLease,
    pub open: bool,
    pub port: u32,
    pub boot: u64,
    /// Ranks by their number on the node.
    pub exits: BTreeMap<u32, Outcome>,
    /// The serial number of the newest checkpoint.
    pub checkpoint: Option<u64>,
    pub finding: Option<proto::v1::Finding>,
    pub peer: Option<(String, u32)>,
}

#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub fence: fence::FenceState,
    pub fence_lost: bool,
    pub attempts: BTreeMap<u64, AttemptDir>,
    pub versions: super::versions::VersionDisk,
    pub results: super::results::ResultDisk,
}

pub struct Shim {
    pub watch: ShimCore,
    pub deadline: u64,
    pub stop: Option<Stop>,
    pub open: bool,
    pub started: bool,
    pub script: Script,
    /// The time in which it waits for hung storage.
    pub blocked: Range<u64>,
    hangs_since: Option<u64>,
    pub began_us: u64,
    /// The rank's own process.
    pub running: bool,
    descendants: bool,
    exit: Option<Exit>,
    killing: bool,
    serial: u64,
}

impl Shim {
    pub fn new(watch: ShimCore, deadline: u64, open: bool, script: Script) -> Self {
        Self {
            watch,
            deadline,
            stop: None,
            open,
            started: false,
            script,
            blocked: 0..0,
            hangs_since: None,
            began_us: u64::MAX,
            running: false,
            descendants: false,
            exit: None,
            killing: false,
            serial: 0,
        }
    }

    pub fn active_seconds(&self, now: u64) -> u64 {
        self.silent_since(now).unwrap_or(now).saturating_sub(self.began_us) / 1_000_000
    }

    pub fn silent_since(&self, now: u64) -> Option<u64> {
        self.hangs_since.or(self.blocked.contains(&now).then_some(self.blocked.start))
    }
}

pub struct SimNode {
    pub name: String,
    pub clock: Clock,
    pub boot: u64,
    pub up: bool,
    pub asleep_until: u64,
    pub agent_paused_until: u64,
    /// Incremented for each agent process.
    pub process_epoch: u64,
    pub agent: Option<Box<AgentProcess>>,
    pub disk: Disk,
    /// The disk as it was when an agent started last.
    pub backup: Disk,
    pub shims: BTreeMap<Key, Shim>,
    /// Ranks whose shim died and left processes behind, on a node where nothing else kills them.
    pub strays: BTreeMap<Key, ()>,
    pub gpus: Vec<String>,
    /// As reported by the driver.
    pub gpu_health: Vec<String>,
    /// The agent's latest report for each GPU.
    pub gpu_reasons: Vec<String>,
    /// Until this time a SIGKILL takes `kill_us`.
    pub stubborn_until: u64,
    pub kill_us: u64,
    pub bad_until: u64,
    /// Until this time it reaches no other node.
    pub isolated_until: u64,
    /// It never boots again.
    pub is_dead: bool,
    pub maintenance: Option<crate::sim::faults::maintenance::Maintenance>,
    /// How many shards of checkpoints fit on its disk.
    pub disk_shards: u64,
    /// The end of the last time in which no agent ran here.
    pub unobserved_until: u64,
    /// The slot of a GPU whose error the next poll will find.
    pub unseen_ecc: Option<u64>,
}

impl World {
    /// Passes an event to the shim and performs the resulting actions.
    pub fn shim_step(&mut self, agent: usize, key: Key, seen: ShimEvent) {
        let now_ms = self.nodes[agent].clock.deadline_ms(self.now);
        let Some(shim) = self.nodes[agent].shims.get_mut(&key) else { return };
        for what in shim.watch.step(seen, now_ms) {
            match what {
                ShimAction::Start => self.start_rank(agent, key),
                ShimAction::Signal(_) => self.terminate(agent, key),
                // No simulated job asks for it.
                ShimAction::Warn(_) => {}
                ShimAction::KillAll => self.kill_rank(agent, key),
                ShimAction::Record(outcome) => return self.record(agent, key, outcome),
            }
        }
        self.shim_sleeps(agent, key);
    }

    /// Rereads the control page after the timer fired or the agent woke the shim.
    pub fn shim_looks(&mut self, agent: usize, key: Key) {
        let Some(shim) = self.nodes[agent].shims.get(&key) else { return };
        let seen = ShimEvent::Page { deadline: shim.deadline, stop: shim.stop, open: shim.open };
        self.shim_step(agent, key, seen);
    }

    fn shim_sleeps(&mut self, agent: usize, key: Key) {
        let now = self.now;
        let node = &mut self.nodes[agent];
        let boot = node.boot;
        let Some(shim) = node.shims.get_mut(&key) else { return };
        let Some(wake) = shim.watch.next_wake() else { return };
        shim.serial += 1;
        let serial = shim.serial;
        let at = node.clock.when_deadline(wake).max(now + 500);
        let late = self.rng.range(10, 3_000);
        self.after(at - now + late, Event::Shim { agent, boot, key, serial });
    }

    pub fn shim_wakes(&mut self, agent: usize, boot: u64, key: Key, serial: u64) {
        let node = &self.nodes[agent];
        let due = node.boot == boot && node.shims.get(&key).is_some_and(|shim| shim.serial == serial);
        if due {
            self.shim_looks(agent, key);
        }
    }

    fn start_rank(&mut self, agent: usize, key: Key) {
        let boot = self.nodes[agent].boot;
        let Some(shim) = self.nodes[agent].shims.get_mut(&key) else { return };
        (shim.running, shim.began_us) = (true, self.now);
        shim.descendants = shim.script.forks;
        shim.blocked = self.now..self.storage_hung_until;
        let wait = self.rng.range(800, 6_000);
        self.after(wait, Event::Process { agent, boot, key, what: Process::Runs });
        self.rank_began(agent, key);
        self.watch_directory(agent, key);
    }

    fn terminate(&mut self, agent: usize, key: Key) {
        let boot = self.nodes[agent].boot;
        let Some(shim) = self.nodes[agent].shims.get(&key) else { return };
        if let Some((wait_ms, code)) = shim.script.on_term {
            self.after(wait_ms * 1_000 + 200, Event::Process { agent, boot, key, what: Process::Aborts { code } });
        }
    }

    fn kill_rank(&mut self, agent: usize, key: Key) {
        let now = self.now;
        let node = &mut self.nodes[agent];
        let boot = node.boot;
        let stubborn = node.stubborn_until > now;
        let kill_us = node.kill_us;
        let Some(shim) = node.shims.get_mut(&key) else { return };
        if std::mem::replace(&mut shim.killing, true) {
            return;
        }
        let alive = shim.running || shim.descendants;
        let wait = match () {
            () if stubborn && alive => kill_us,
            // A process that holds memory or waits for a device dies late, but within the lease's margin.
            () if self.rng.chance(SLOW_KILLS_PERMILLE) => self.rng.range(50_000, 1_800_000),
            () => self.rng.range(20, 15_000),
        };
        if stubborn && alive && wait > 2_000_000 {
            // The agent hears of a crash only when the rank's last process is gone.
            node.unobserved_until = node.unobserved_until.max(now + wait);
            // Exceeding the margin breaks the timing assumption, which leaves only the fencing token as protection.
            self.excuse(agent, key, u64::MAX);
            self.sometimes.hit("a process outlived its SIGKILL by more than the margin");
        }
        self.after(wait, Event::Process { agent, boot, key, what: Process::Killed });
    }

    pub fn process(&mut self, agent: usize, boot: u64, key: Key, what: Process) {
        if self.nodes[agent].boot != boot {
            return;
        }
        if let Some(shim) = self.nodes[agent].shims.get_mut(&key) {
            match what {
                Process::Runs if shim.running => {
                    shim.started = true;
                    let script = shim.script;
                    let ends = Event::Process { agent, boot, key, what: Process::Ends { code: script.code } };
                    let run_ms = script.run_ms + u64::from(key.1) * script.apart_ms;
                    self.after(run_ms * 1_000, ends);
                    self.record_checkpoint(agent, key);
                    self.shim_step(agent, key, ShimEvent::Started);
                    self.tell_rank(agent, key, RankState::Started);
                }
                Process::Saves if shim.running && shim.hangs_since.is_none() => self.record_checkpoint(agent, key),
                Process::Ends { .. } if shim.blocked.contains(&self.now) => {
                    self.queue.push(shim.blocked.end, Event::Process { agent, boot, key, what });
                }
                Process::Ends { .. } if shim.script.hangs => {
                    shim.hangs_since = Some(self.now);
                    let is_broken = shim.running && !shim.script.is_holder();
                    self.truth(key.0).is_broken |= is_broken;
                }
                // Its last collective fails.
                Process::Ends { code: 0 } if self.audit.truth.get(&key.0).is_some_and(|it| it.has_hardware_fault()) => {
                    self.process(agent, boot, key, Process::Aborts { code: 1 });
                }
                Process::Ends { code } | Process::Aborts { code } | Process::GivesWay { code } if shim.running => {
                    if matches!(what, Process::Ends { .. }) && code != 0 {
                        self.audit.truth.entry(key.0).or_default().is_broken = true;
                    }
                    if matches!(what, Process::GivesWay { .. }) && !shim.script.is_holder() {
                        self.audit.gave_way.insert(key.0);
                    }
                    let exit = Exit { code, signal: 0 };
                    shim.running = false;
                    shim.exit = Some(exit);
                    let gone = !shim.descendants;
                    self.record_checkpoint(agent, key);
                    self.rank_ended(agent, key, exit);
                    self.shim_step(agent, key, ShimEvent::RankEnded(exit));
                    if gone {
                        self.all_gone(agent, key);
                    }
                }
                Process::Killed => {
                    shim.killing = false;
                    shim.descendants = false;
                    if std::mem::replace(&mut shim.running, false) {
                        let exit = Exit { code: 0, signal: 9 };
                        shim.exit = Some(exit);
                        self.rank_ended(agent, key, exit);
                        self.shim_step(agent, key, ShimEvent::RankEnded(exit));
                    }
                    self.all_gone(agent, key);
                }
                _ => {}
            }
        } else if what == Process::Killed && self.nodes[agent].strays.remove(&key).is_some() {
            self.rank_gone(agent, key);
            self.tell_rank(agent, key, RankState::Vanished);
        }
    }

    fn all_gone(&mut self, agent: usize, key: Key) {
        self.rank_gone(agent, key);
        self.shim_step(agent, key, ShimEvent::AllGone);
    }

    /// Syncs the exit record and ends the shim.
    fn record(&mut self, agent: usize, key: Key, mut outcome: Outcome) {
        let node = &mut self.nodes[agent];
        let started_at = node.shims.remove(&key).and_then(|shim| shim.watch.started_at());
        if let (Outcome::Exited { at, used, .. }, Some(started_at)) = (&mut outcome, started_at) {
            used.run_ms = at.saturating_sub(started_at);
        }
        if let Some(kept) = node.disk.attempts.get_mut(&key.0) {
            kept.exits.insert(key.1, outcome.clone());
        }
        if node.agent.is_none() {
            self.sometimes.hit("a shim ended its rank after the agent had died");
        }
        if let Outcome::Exited { cause: cause @ (Cause::LeaseEnd | Cause::Interrupted | Cause::TimeLimit), .. } =
            outcome
        {
            self.crash_peers(key.0, cause.as_str());
        }
        self.tell_rank(agent, key, RankState::Ended(outcome));
    }

    /// Schedules the watcher's notification to the agent.
    fn tell_rank(&mut self, agent: usize, key: Key, rank: RankState) {
        let node = &self.nodes[agent];
        if node.agent.is_none() {
            return;
        }
        let process_epoch = node.process_epoch;
        let event = Box::new(gpu_agent::agent::core::Event::Rank { token: key.0, local: key.1, rank });
        let wait = self.rng.range(50, 4_000);
        self.after(wait, Event::Agent { agent, process_epoch, event });
    }

    /// The shim dies without a record. Where its death kills the ranks, they are gone with it; else they are left behind.
    pub fn kill_shim(&mut self, agent: usize, key: Key) -> bool {
        let boot = self.nodes[agent].boot;
        let Some(shim) = self.nodes[agent].shims.remove(&key) else { return false };
        if shim.running {
            self.crash_peers(key.0, "a killed shim");
        }
        let alive = shim.running || shim.descendants;
        if !alive {
            self.rank_gone(agent, key);
            self.tell_rank(agent, key, RankState::Vanished);
        } else if self.setup.weak {
            self.nodes[agent].strays.insert(key, ());
            if self.nodes[agent].agent.is_some() {
                // The watcher sweeps until nothing is found.
                self.after(25_000, Event::Process { agent, boot, key, what: Process::Killed });
            }
        } else {
            if shim.running {
                self.rank_ended(agent, key, Exit { code: 0, signal: 9 });
            }
            self.rank_gone(agent, key);
            self.tell_rank(agent, key, RankState::Vanished);
        }
        true
    }

    /// An operator kills the orphans that the agent's restored directory does not record. The agent must kill the
    /// others.
    pub fn kill_unrecorded(&mut self, agent: usize) {
        let SimNode { strays, disk, .. } = &mut self.nodes[agent];
        let is_known = |token: &u64| disk.attempts.contains_key(token) || disk.fence.live.contains_key(token);
        let unrecorded: Vec<Key> = strays.keys().copied().filter(|(token, _)| !is_known(token)).collect();
        strays.retain(|key, ()| !unrecorded.contains(key));
        for key in unrecorded {
            self.sometimes.hit("an operator ended processes that no agent knew");
            self.rank_gone(agent, key);
        }
    }

    /// Signals the agent, shims and ranks to terminate, all at once.
    pub fn shut_down(&mut self, agent: usize) {
        self.kill_agent(agent);
        let keys: Vec<Key> = self.nodes[agent].shims.keys().copied().collect();
        keys.into_iter().for_each(|key| self.signal_shutdown(agent, key));
    }

    /// Signals a shim and its rank that the node shuts down.
    pub fn signal_shutdown(&mut self, agent: usize, key: Key) {
        let node = &self.nodes[agent];
        if let Some((wait_ms, code)) = node.shims.get(&key).and_then(|shim| shim.script.on_term) {
            let (boot, what) = (node.boot, Process::GivesWay { code });
            self.after(wait_ms * 1_000 + 200, Event::Process { agent, boot, key, what });
        }
        self.shim_step(agent, key, ShimEvent::Signalled);
    }

    /// The power fails: nothing runs any more; the disk keeps what was synced.
    pub fn cut_power(&mut self, agent: usize) {
        self.kill_agent(agent);
        let node = &mut self.nodes[agent];
        node.boot += 1;
        node.up = false;
        node.disk.results.lose_unsynced(self.now);
        let running: Vec<u64> = node.shims.iter().filter(|(_, shim)| shim.running).map(|(key, _)| key.0).collect();
        let mut keys: Vec<Key> = std::mem::take(&mut node.shims).into_keys().collect();
        keys.extend(std::mem::take(&mut node.strays).into_keys());
        for key in keys {
            self.rank_gone(agent, key);
        }
        for token in running {
            self.crash_peers(token, "a power cut");
        }
    }

    /// The node slept: its boot clock counted the time, its monotonic clock did not. Processes that ran go on.
    pub fn wake_node(&mut self, agent: usize, slept_us: u64) {
        self.nodes[agent].clock.slept_us += slept_us;
        let keys: Vec<Key> = self.nodes[agent].shims.keys().copied().collect();
        for key in keys {
            // The kernel's timers fire late rather than never: what is planned meanwhile is run through now.
            self.shim_sleeps(agent, key);
            self.rank_woke(agent, key);
        }
    }
}
