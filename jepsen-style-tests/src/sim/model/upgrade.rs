//! Clusters that start at the previous release's feature level, and cross an upgrade
//! with jobs, leases and faults in progress. Replicas and agents always run the current code.

use statemachine::storage::codec::EncodedCmd;
use statemachine::{Cmd, Command, FLOOR, LEVEL};

use super::leader::{Waiter, cmd_of};
use crate::sim::coverage::LEVEL_RAISED;
use crate::sim::event::Rpc;
use crate::sim::random::Rng;
use crate::sim::world::World;

/// The level at which a cluster starts, and when an operator raises it to the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upgrade {
    pub from_level: u16,
    pub at_ms: u64,
}

impl Upgrade {
    /// The cluster is at the newest level from the start.
    pub const NONE: Self = Self { from_level: LEVEL, at_ms: 0 };

    pub fn draw(rng: &mut Rng, within_ms: u64) -> Self {
        Self { from_level: FLOOR, at_ms: rng.range(within_ms / 10, within_ms * 9 / 10) }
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

    /// The operator repeats `ares cluster level` until it takes effect.
    pub(super) fn raise_level_if_due(&mut self, at: usize) {
        if self.level_at(at) < LEVEL && self.now / 1_000 >= self.setup.upgrade.at_ms {
            self.sometimes.hit(LEVEL_RAISED);
            let cmd = cmd_of("operator", Command::Member { replica: at as u64, level: LEVEL });
            self.propose(at, LEVEL, vec![cmd], vec![Waiter::Duty]);
        }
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
