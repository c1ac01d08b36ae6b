//! Clusters that start at an older feature level. They run the older branches of the state machine, and cross an upgrade
//! with jobs, leases and faults in progress. Replicas and agents always run the current code.

use statemachine::storage::codec::EncodedCmd;
use statemachine::{Cmd, Command, LEVEL};

use super::leader::{Waiter, cmd_of};
use crate::sim::coverage::LEVEL_RAISED;
use crate::sim::event::Rpc;
use crate::sim::random::Rng;
use crate::sim::world::World;

/// The oldest level that a run starts at. Below it, most of the workload would be refused.
const OLDEST_LEVEL: u16 = 3;

/// Released behaviour that a later level corrects: the invariant, the level that corrects it, and the behaviour.
const RELEASED_BEHAVIOUR: &[(&str, u16, &str)] = &[
    ("accounts_exact", 4, "a job's history has no GPU time, and a gang pays for GPUs that it has released"),
    ("faults_are_free", 4, "a crash during a partition, GPU fault or storage outage uses a retry"),
    ("limits_hold", 4, "a long kill grace counts against no budget or maximum time limit"),
    ("outage_keeps_newest", 6, "a job resumes from an older save as soon as the node with its newest is silent"),
];

/// The level at which a cluster starts, and when an operator raises it to the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upgrade {
    pub from_level: u16,
    pub at_ms: u64,
}

impl Upgrade {
    /// The cluster is at the newest level from the start.
    pub const NONE: Self = Self { from_level: LEVEL, at_ms: 0 };

    /// Half of the upgrades start at the previous level, and the others at any older one.
    pub fn draw(rng: &mut Rng, within_ms: u64) -> Self {
        let older: Vec<u16> = (OLDEST_LEVEL..LEVEL).collect();
        let from_level = if rng.chance(500) { LEVEL - 1 } else { rng.pick(&older) };
        Self { from_level, at_ms: rng.range(within_ms / 10, within_ms * 9 / 10) }
    }

    /// Whether the starting level is known to violate this invariant.
    pub fn exempts(self, invariant: &str) -> bool {
        RELEASED_BEHAVIOUR.iter().any(|(name, corrected_at, _)| *name == invariant && self.from_level < *corrected_at)
    }
}

/// Whether a cluster at `level` accepts the command and all of its fields.
pub fn fits_level(cmd: &Cmd, level: u16) -> bool {
    level == LEVEL || EncodedCmd::new(cmd).needs().1 <= level
}

impl World {
    /// The level of the entries that this replica proposes.
    pub fn level_at(&self, at: usize) -> u16 {
        self.replicas[at].state.meta.level.max(self.setup.upgrade.from_level)
    }

    /// The operator repeats `ares cluster level` until it takes effect, and again after restoring an older backup.
    pub(super) fn raise_level_if_due(&mut self, at: usize) {
        if self.level_at(at) < LEVEL && self.now / 1_000 >= self.setup.upgrade.at_ms {
            self.raise_level(at);
        }
    }

    pub(super) fn raise_level(&mut self, at: usize) {
        self.sometimes.hit(LEVEL_RAISED);
        let cmd = cmd_of("operator", Command::Member { replica: at as u64, level: LEVEL });
        self.propose(at, LEVEL, vec![cmd], vec![Waiter::Duty]);
    }

    /// The proposer refuses a command above the cluster's level. A user gets no answer, and so tries again until the
    /// upgrade. The leader and the agents must never send one.
    pub(super) fn refuse_for_level(&mut self, at: usize, cmd: &Cmd, waiter: &Waiter) {
        let is_from_user = matches!(waiter, Waiter::Call { rpc, .. } if matches!(**rpc, Rpc::Propose { .. }));
        // A deposed leader may have missed the upgrade. The agent then repeats its call to another replica.
        let newest_level = (0..self.replicas.len()).map(|replica| self.level_at(replica)).max().unwrap_or(0);
        let is_misdirected = matches!(waiter, Waiter::Call { .. }) && fits_level(cmd, newest_level);
        if !is_from_user && !is_misdirected {
            let (what, needs) = EncodedCmd::new(cmd).needs();
            self.violate(
                "level_allows",
                format!("{what} needs level {needs}, not {}: {:?}", self.level_at(at), cmd.body),
            );
        }
    }
}
