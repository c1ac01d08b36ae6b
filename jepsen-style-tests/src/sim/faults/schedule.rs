//! A run's fault schedule, generated from a seed or loaded from a shrunk failure.

use serde::{Deserialize, Serialize};

use super::gpu_conditions::GpuCondition;
use crate::sim::random::Rng;
use crate::sim::setup::Setup;

/// One fault. Replicas and agents by number; times in ms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// This share of messages, in thousandths, gets lost.
    Loss {
        permille: u64,
        for_ms: u64,
    },
    /// Adds heavy-tailed latency to messages.
    Delay {
        mean_ms: u64,
        for_ms: u64,
    },
    /// This share of requests arrives twice, the second time late.
    Duplicate {
        permille: u64,
        for_ms: u64,
    },
    /// Isolates the leader, along with the agents whose number (modulo 4) is in `with`.
    IsolateLeader {
        with: u64,
        for_ms: u64,
    },
    /// Drops this replica's messages to other replicas.
    Mute {
        replica: usize,
        for_ms: u64,
    },
    /// Replicas of the mask see only each other.
    Halves {
        mask: u64,
        for_ms: u64,
    },
    /// An agent sees every replica but the leader.
    FollowersOnly {
        agent: usize,
        for_ms: u64,
    },
    /// What is sent to this agent is lost; what it sends arrives.
    DeafAgent {
        agent: usize,
        for_ms: u64,
    },
    /// What this agent sends is lost; what is sent to it arrives.
    MuteAgent {
        agent: usize,
        for_ms: u64,
    },
    /// Delays the leader's messages to this agent, then mutes the agent while the last of them are in flight.
    SlowWords {
        agent: usize,
        by_ms: u64,
        for_ms: u64,
    },
    /// Isolates this agent, or one about to start an attempt, until its leases are due to expire, and slows the
    /// leader's disk. The agent then reconnects briefly and is isolated again.
    LateWord {
        agent: usize,
        by_ms: u64,
        for_ms: u64,
    },
    /// Users reach only the replica that leads now.
    UsersSeeOne {
        for_ms: u64,
    },
    CrashReplica {
        replica: usize,
        for_ms: u64,
    },
    CrashLeader {
        for_ms: u64,
    },
    PauseReplica {
        replica: usize,
        for_ms: u64,
    },
    PauseLeader {
        for_ms: u64,
    },
    /// A replica is down until the entries it needs are purged, so it catches up from a snapshot.
    Outage {
        replica: usize,
        for_ms: u64,
    },
    /// An operator moves the leadership.
    Transfer,
    /// Adds latency to the leader's fsync.
    SlowDisk {
        by_ms: u64,
        for_ms: u64,
    },
    /// A replica's wall clock jumps.
    WallLeap {
        replica: usize,
        by_ms: i64,
    },
    CrashAgent {
        agent: usize,
        for_ms: u64,
    },
    PauseAgent {
        agent: usize,
        for_ms: u64,
    },
    /// The node is suspended: nothing runs, but its boot clock advances.
    Suspend {
        agent: usize,
        for_ms: u64,
    },
    /// The node's power fails, and comes back.
    Reboot {
        agent: usize,
        for_ms: u64,
    },
    /// The node or its service shuts down cleanly, signalling every process.
    Shutdown {
        agent: usize,
        reboots: bool,
        for_ms: u64,
    },
    /// A shim of the node is killed.
    KillShim {
        agent: usize,
        nth: u64,
    },
    /// Agent and shims of the node are killed together.
    KillAll {
        agent: usize,
        for_ms: u64,
    },
    /// Delays the effect of SIGKILL on this node.
    Stubborn {
        agent: usize,
        by_ms: u64,
        for_ms: u64,
    },
    /// The agent finds its fence file damaged when it starts again.
    LoseFence {
        agent: usize,
    },
    /// Agent and shims are killed, and the agent's directory is put back as it was at its last start.
    PutBack {
        agent: usize,
    },
    /// The driver says that a GPU fell off the bus.
    LoseGpu {
        agent: usize,
        slot: u64,
    },
    /// Launches on this node fail by its own fault.
    BadMachine {
        agent: usize,
        for_ms: u64,
    },
    /// The leaders' planner is wrong: it puts gangs on nodes drawn at random.
    WrongPlanner {
        for_ms: u64,
    },
    /// An operator takes the node out of service temporarily.
    Drain {
        agent: usize,
        evict_ms: u64,
        for_ms: u64,
    },
    /// The driver reports this error (XID) of a GPU, which an operator resets after a while.
    SickGpu {
        agent: usize,
        slot: u64,
        code: u32,
        for_ms: u64,
    },
    /// An operator takes one GPU out of service temporarily.
    WithholdGpu {
        agent: usize,
        slot: u64,
        for_ms: u64,
    },
    /// The agent finds something wrong with a GPU of which the driver reports no error.
    TroubledGpu {
        agent: usize,
        slot: u64,
        trouble: GpuCondition,
        for_ms: u64,
    },
    /// A user gets the operator role temporarily, and tries to change another user's jobs before, during and after.
    ChangeRole {
        for_ms: u64,
    },
    /// The machine loses its key or its whole disk, and returns with a new key. An operator later releases its name.
    LoseKey {
        agent: usize,
        with_disk: bool,
        for_ms: u64,
    },
    /// The machine's disk is copied. After a while the machine boots from the copy; `rekeyed`: the key in it was lost meanwhile.
    OldDisk {
        agent: usize,
        rekeyed: bool,
        for_ms: u64,
    },
    /// Rotates the CA. The leader crashes at this share of the steps, in thousandths.
    Rotate {
        deaths_permille: u64,
    },
    /// A backup is taken. After a while all replicas are lost, and `down_ms` later restored from it.
    Restore {
        down_ms: u64,
        for_ms: u64,
    },
    /// The node is cut off from the other nodes and, as when its switch reboots, perhaps from the replicas.
    CutLinks {
        agent: usize,
        from_replicas: bool,
        for_ms: u64,
    },
    /// A GPU's jobs crash before the agent's poll sees its ECC error.
    LateEcc {
        agent: usize,
        slot: u64,
        for_ms: u64,
    },
    HungStorage {
        for_ms: u64,
    },
    /// The node loses power permanently.
    DeadNode {
        agent: usize,
    },
    /// The agent stops its jobs, and stays up while the node is needed. The node is then off for `down_ms`.
    CleanReboot {
        agent: usize,
        down_ms: u64,
    },
    /// An operator drains the node, waits until nothing is left, switches it off for good, and removes it.
    Retire {
        agent: usize,
        evict_ms: u64,
    },
    /// Other files fill the node's disk, and leave room for so many shards.
    SmallDisk {
        agent: usize,
        shards: u64,
        for_ms: u64,
    },
}

impl Fault {
    /// The name of the fault's kind in `--only` and in the report.
    pub fn kind(&self) -> &'static str {
        match self {
            Fault::Loss { .. } => "loss",
            Fault::Delay { .. } => "delay",
            Fault::Duplicate { .. } => "duplicate",
            Fault::IsolateLeader { .. } => "isolate_leader",
            Fault::Mute { .. } => "mute",
            Fault::Halves { .. } => "halves",
            Fault::FollowersOnly { .. } => "followers_only",
            Fault::DeafAgent { .. } => "deaf_agent",
            Fault::MuteAgent { .. } => "mute_agent",
            Fault::SlowWords { .. } => "slow_words",
            Fault::LateWord { .. } => "late_word",
            Fault::UsersSeeOne { .. } => "users_see_one",
            Fault::CrashReplica { .. } => "crash_replica",
            Fault::CrashLeader { .. } => "crash_leader",
            Fault::PauseReplica { .. } => "pause_replica",
            Fault::PauseLeader { .. } => "pause_leader",
            Fault::Outage { .. } => "outage",
            Fault::Transfer => "transfer",
            Fault::SlowDisk { .. } => "slow_disk",
            Fault::WallLeap { .. } => "wall_leap",
            Fault::CrashAgent { .. } => "crash_agent",
            Fault::PauseAgent { .. } => "pause_agent",
            Fault::Suspend { .. } => "suspend",
            Fault::Reboot { .. } => "reboot",
            Fault::Shutdown { .. } => "shutdown",
            Fault::KillShim { .. } => "kill_shim",
            Fault::KillAll { .. } => "kill_all",
            Fault::Stubborn { .. } => "stubborn",
            Fault::LoseFence { .. } => "lose_fence",
            Fault::PutBack { .. } => "put_back",
            Fault::LoseGpu { .. } => "lose_gpu",
            Fault::BadMachine { .. } => "bad_machine",
            Fault::WrongPlanner { .. } => "wrong_planner",
            Fault::Drain { .. } => "drain",
            Fault::SickGpu { .. } => "sick_gpu",
            Fault::WithholdGpu { .. } => "withhold_gpu",
            Fault::TroubledGpu { .. } => "troubled_gpu",
            Fault::ChangeRole { .. } => "change_role",
            Fault::LoseKey { .. } => "lose_key",
            Fault::OldDisk { .. } => "old_disk",
            Fault::Rotate { .. } => "rotate",
            Fault::Restore { .. } => "restore",
            Fault::CutLinks { .. } => "cut_links",
            Fault::LateEcc { .. } => "late_ecc",
            Fault::HungStorage { .. } => "hung_storage",
            Fault::DeadNode { .. } => "dead_node",
            Fault::CleanReboot { .. } => "clean_reboot",
            Fault::Retire { .. } => "retire",
            Fault::SmallDisk { .. } => "small_disk",
        }
    }

    /// Whether the fault requires a secure cluster.
    pub fn needs_secure_cluster(&self) -> bool {
        matches!(self, Fault::ChangeRole { .. } | Fault::LoseKey { .. } | Fault::OldDisk { .. } | Fault::Rotate { .. })
    }

    /// The fault's duration; 0 if it is instantaneous.
    pub fn lasts_ms(&self) -> u64 {
        match self {
            Fault::Loss { for_ms, .. }
            | Fault::Delay { for_ms, .. }
            | Fault::Duplicate { for_ms, .. }
            | Fault::IsolateLeader { for_ms, .. }
            | Fault::Mute { for_ms, .. }
            | Fault::Halves { for_ms, .. }
            | Fault::FollowersOnly { for_ms, .. }
            | Fault::DeafAgent { for_ms, .. }
            | Fault::MuteAgent { for_ms, .. }
            | Fault::SlowWords { for_ms, .. }
            | Fault::LateWord { for_ms, .. }
            | Fault::UsersSeeOne { for_ms }
            | Fault::CrashReplica { for_ms, .. }
            | Fault::CrashLeader { for_ms }
            | Fault::PauseReplica { for_ms, .. }
            | Fault::PauseLeader { for_ms }
            | Fault::Outage { for_ms, .. }
            | Fault::SlowDisk { for_ms, .. }
            | Fault::CrashAgent { for_ms, .. }
            | Fault::PauseAgent { for_ms, .. }
            | Fault::Suspend { for_ms, .. }
            | Fault::Reboot { for_ms, .. }
            | Fault::Shutdown { for_ms, .. }
            | Fault::KillAll { for_ms, .. }
            | Fault::Stubborn { for_ms, .. }
            | Fault::BadMachine { for_ms, .. }
            | Fault::WrongPlanner { for_ms }
            | Fault::Drain { for_ms, .. }
            | Fault::SickGpu { for_ms, .. }
            | Fault::WithholdGpu { for_ms, .. }
            | Fault::TroubledGpu { for_ms, .. }
            | Fault::ChangeRole { for_ms }
            | Fault::LoseKey { for_ms, .. }
            | Fault::Restore { for_ms, .. }
            | Fault::CutLinks { for_ms, .. }
            | Fault::LateEcc { for_ms, .. }
            | Fault::HungStorage { for_ms }
            | Fault::SmallDisk { for_ms, .. }
            | Fault::OldDisk { for_ms, .. } => *for_ms,
            Fault::Transfer
            | Fault::Rotate { .. }
            | Fault::WallLeap { .. }
            | Fault::KillShim { .. }
            | Fault::LoseFence { .. }
            | Fault::PutBack { .. }
            | Fault::DeadNode { .. }
            | Fault::CleanReboot { .. }
            | Fault::Retire { .. }
            | Fault::LoseGpu { .. } => 0,
        }
    }
}

/// A fault and when it strikes, in ms from the beginning of the run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timed {
    pub at_ms: u64,
    pub fault: Fault,
}

/// All fault kinds, in the order in which they are drawn.
pub const KINDS: &[&str] = &[
    "loss",
    "delay",
    "duplicate",
    "isolate_leader",
    "mute",
    "halves",
    "followers_only",
    "deaf_agent",
    "mute_agent",
    "slow_words",
    "late_word",
    "users_see_one",
    "crash_replica",
    "crash_leader",
    "pause_replica",
    "pause_leader",
    "outage",
    "transfer",
    "slow_disk",
    "wall_leap",
    "crash_agent",
    "pause_agent",
    "suspend",
    "reboot",
    "kill_shim",
    "kill_all",
    "stubborn",
    "lose_fence",
    "lose_gpu",
    "bad_machine",
    "wrong_planner",
    "drain",
    "shutdown",
    "sick_gpu",
    "withhold_gpu",
    "troubled_gpu",
    "change_role",
    "lose_key",
    "old_disk",
    "rotate",
    "put_back",
    "restore",
    "cut_links",
    "late_ecc",
    "hung_storage",
    "dead_node",
    "clean_reboot",
    "retire",
    "small_disk",
];
/// These kinds are drawn separately, so that they do not change a seed's other faults.
const LATER: &[&str] = KINDS.split_at(32).1;

/// The seed's swarm: a random subset of the kinds, each with its own rate. At least five kinds and ten faults, if `only` names no
/// fewer.
pub fn draw(setup: &Setup, only: &[String]) -> Vec<Timed> {
    let mut rng = Rng::new(setup.seed, 2);
    let (later, allowed): (Vec<&'static str>, Vec<&'static str>) = KINDS
        .iter()
        .copied()
        .filter(|kind| only.is_empty() || only.iter().any(|word| word == kind))
        .partition(|kind| LATER.contains(kind));
    let mut kinds: Vec<&'static str> = allowed.iter().copied().filter(|_| rng.chance(350)).collect();
    while kinds.len() < allowed.len().min(6) {
        let more = rng.pick(&allowed);
        if !kinds.contains(&more) {
            kinds.push(more);
        }
    }
    let mut faults = Vec::new();
    for kind in kinds {
        some(kind, setup, &mut rng, &mut faults);
    }
    let mut rng = Rng::new(setup.seed, 6);
    for kind in later {
        if !only.is_empty() || rng.chance(250) {
            some(kind, setup, &mut rng, &mut faults);
        }
    }
    faults.sort_by_key(|timed| timed.at_ms);
    faults
}

fn some(kind: &str, setup: &Setup, rng: &mut Rng, faults: &mut Vec<Timed>) {
    let often = rng.range(3, 7);
    faults.extend((0..often).map(|_| {
        // Long runs exist to let time pass, so their faults are concentrated in one period.
        let at_ms = rng.range(1_500, setup.busy_ms.saturating_sub(4_000).max(2_000));
        Timed { at_ms, fault: one(kind, setup, rng) }
    }));
}

fn one(kind: &str, setup: &Setup, rng: &mut Rng) -> Fault {
    let replica = rng.below(setup.replicas as u64) as usize;
    let agent = rng.below(setup.agents as u64) as usize;
    let short = rng.range(100, 4_000);
    let long = rng.range(1_000, 25_000);
    match kind {
        "loss" => Fault::Loss { permille: rng.range(10, 300), for_ms: long },
        "delay" => Fault::Delay { mean_ms: rng.range(5, 400), for_ms: long },
        "duplicate" => Fault::Duplicate { permille: rng.range(50, 400), for_ms: long },
        "isolate_leader" => Fault::IsolateLeader { with: rng.below(16), for_ms: long },
        "mute" => Fault::Mute { replica, for_ms: short },
        "halves" => Fault::Halves { mask: rng.range(1, (1 << setup.replicas) - 2), for_ms: long / 2 },
        "followers_only" => Fault::FollowersOnly { agent, for_ms: long },
        "deaf_agent" => Fault::DeafAgent { agent, for_ms: long },
        "mute_agent" => Fault::MuteAgent { agent, for_ms: long },
        "slow_words" => Fault::SlowWords { agent, by_ms: rng.range(2_200, 5_800), for_ms: long / 2 },
        // The shortest lease, its drift bound and the margin after the last heartbeat, which was up to one interval ago.
        "late_word" => Fault::LateWord { agent, by_ms: rng.range(2_500, 4_500), for_ms: rng.range(10_500, 14_500) },
        "users_see_one" => Fault::UsersSeeOne { for_ms: long },
        "crash_replica" => Fault::CrashReplica { replica, for_ms: short },
        "crash_leader" => Fault::CrashLeader { for_ms: short },
        "pause_replica" => Fault::PauseReplica { replica, for_ms: long / 2 },
        "pause_leader" => Fault::PauseLeader { for_ms: long },
        "outage" => Fault::Outage { replica, for_ms: rng.range(10_000, 25_000) },
        "transfer" => Fault::Transfer,
        "slow_disk" => Fault::SlowDisk { by_ms: rng.range(50, 2_000), for_ms: long / 2 },
        "wall_leap" => Fault::WallLeap { replica, by_ms: rng.range(0, 7_200_000) as i64 - 3_600_000 },
        "crash_agent" => Fault::CrashAgent { agent, for_ms: rng.pick(&[200, 1_000, 5_000, 16_000, 30_000]) },
        "pause_agent" => Fault::PauseAgent { agent, for_ms: rng.pick(&[500, 4_000, 12_000, 20_000]) },
        "suspend" => Fault::Suspend { agent, for_ms: rng.pick(&[3_000, 12_000, 16_000, 25_000]) },
        "reboot" => Fault::Reboot { agent, for_ms: rng.range(2_000, 20_000) },
        "shutdown" => Fault::Shutdown { agent, reboots: rng.chance(500), for_ms: rng.range(500, 15_000) },
        "kill_shim" => Fault::KillShim { agent, nth: rng.below(4) },
        "kill_all" => Fault::KillAll { agent, for_ms: rng.range(500, 20_000) },
        "stubborn" => {
            let in_bounds = rng.chance(700);
            let by_ms = if in_bounds { rng.range(200, 1_500) } else { rng.range(5_000, 30_000) };
            Fault::Stubborn { agent, by_ms, for_ms: long }
        }
        "lose_fence" => Fault::LoseFence { agent },
        "put_back" => Fault::PutBack { agent },
        "lose_gpu" => Fault::LoseGpu { agent, slot: rng.below(8) },
        "bad_machine" => Fault::BadMachine { agent, for_ms: long },
        "wrong_planner" => Fault::WrongPlanner { for_ms: long },
        // Some end the job on the GPU, and some let it run on.
        "sick_gpu" => {
            Fault::SickGpu { agent, slot: rng.below(8), code: rng.pick(&[48, 63, 74, 92, 94, 95, 119]), for_ms: long }
        }
        "withhold_gpu" => Fault::WithholdGpu { agent, slot: rng.below(8), for_ms: long },
        "troubled_gpu" => {
            Fault::TroubledGpu { agent, slot: rng.below(8), trouble: rng.pick(&GpuCondition::ALL), for_ms: long }
        }
        "change_role" => Fault::ChangeRole { for_ms: short },
        "lose_key" => Fault::LoseKey { agent, with_disk: rng.chance(500), for_ms: long / 2 },
        "old_disk" => Fault::OldDisk { agent, rekeyed: rng.chance(500), for_ms: long },
        "rotate" => Fault::Rotate { deaths_permille: rng.pick(&[100, 300, 600]) },
        "restore" => Fault::Restore { down_ms: rng.pick(&[500, 3_000, 15_000]), for_ms: long },
        // Longer than a collective's timeout.
        "cut_links" => Fault::CutLinks { agent, from_replicas: rng.chance(500), for_ms: 10_000 + long },
        "late_ecc" => Fault::LateEcc { agent, slot: rng.below(8), for_ms: rng.range(1, 10_000) },
        "hung_storage" => Fault::HungStorage { for_ms: long },
        "dead_node" => Fault::DeadNode { agent },
        "clean_reboot" => Fault::CleanReboot { agent, down_ms: long },
        "retire" => Fault::Retire { agent, evict_ms: rng.pick(&[0, 2_000]) },
        "small_disk" => Fault::SmallDisk { agent, shards: rng.below(8), for_ms: long },
        _ => Fault::Drain { agent, evict_ms: rng.pick(&[0, 2_000, 60_000]), for_ms: long },
    }
}
