//! The network between replicas, agents and users: partitions, latency and message loss.

use std::collections::BTreeMap;

use crate::sim::event::Endpoint;
use crate::sim::random::Rng;

/// A fault that cuts sites off from each other until it is lifted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NetworkPartition {
    /// Between the sites of the set and all others: replicas by mask, agents by mask of their number modulo 4.
    Island { replicas: u64, agents: u64 },
    /// From this replica to other replicas.
    Mute(usize),
    /// Between replicas on two sides only.
    Halves(u64),
    /// Between an agent and one replica.
    Hidden { agent: usize, replica: usize },
    /// Towards an agent.
    Deaf(usize),
    /// From an agent.
    MuteAgent(usize),
    /// Between an agent and all others.
    Parted(usize),
    /// Between users and all replicas but one.
    UsersSee(usize),
}

impl NetworkPartition {
    fn holds(&self, from: Endpoint, to: Endpoint) -> bool {
        match *self {
            NetworkPartition::Island { replicas, agents } => {
                let inside = |site: Endpoint| match site {
                    Endpoint::Replica(at) => replicas >> at & 1 == 1,
                    Endpoint::Agent(at) => agents >> (at % 4) & 1 == 1,
                    Endpoint::User(at) => at == 0,
                };
                inside(from) != inside(to)
            }
            NetworkPartition::Mute(at) => from == Endpoint::Replica(at) && matches!(to, Endpoint::Replica(_)),
            NetworkPartition::Halves(mask) => match (from, to) {
                (Endpoint::Replica(a), Endpoint::Replica(b)) => mask >> a & 1 != mask >> b & 1,
                _ => false,
            },
            NetworkPartition::Hidden { agent, replica } => {
                let pair = [from, to];
                pair.contains(&Endpoint::Agent(agent)) && pair.contains(&Endpoint::Replica(replica))
            }
            NetworkPartition::Deaf(agent) => to == Endpoint::Agent(agent),
            NetworkPartition::MuteAgent(agent) => from == Endpoint::Agent(agent),
            NetworkPartition::Parted(agent) => [from, to].contains(&Endpoint::Agent(agent)),
            NetworkPartition::UsersSee(replica) => match (from, to) {
                (Endpoint::User(_), Endpoint::Replica(at)) | (Endpoint::Replica(at), Endpoint::User(_)) => {
                    at != replica
                }
                _ => false,
            },
        }
    }
}

#[derive(Debug, Default)]
pub struct Net {
    pub cuts: Vec<NetworkPartition>,
    pub loss_permille: u64,
    pub duplicate_permille: u64,
    pub extra_ms: u64,
    pub way_us: u64,
    /// The extra latency from the leader to these agents, in us.
    pub slow_words_us: BTreeMap<usize, u64>,
}

impl Net {
    pub fn reaches(&self, from: Endpoint, to: Endpoint) -> bool {
        self.cuts.is_empty() || !self.cuts.iter().any(|cut| cut.holds(from, to))
    }

    /// Whether both reach each other.
    pub fn linked(&self, a: Endpoint, b: Endpoint) -> bool {
        self.cuts.is_empty() || (self.reaches(a, b) && self.reaches(b, a))
    }

    /// How long one message takes, in us.
    pub fn way(&self, rng: &mut Rng) -> u64 {
        let base = rng.tail(self.way_us);
        if self.extra_ms == 0 { base } else { base + rng.tail(self.extra_ms * 1_000) }
    }

    pub fn loses(&self, rng: &mut Rng) -> bool {
        self.loss_permille > 0 && rng.chance(self.loss_permille)
    }
}

/// A node's clocks, with their own rate and offset.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// Millionths of true time.
    pub rate_ppm: u64,
    pub offset_us: u64,
    /// The wall clock's offset from true time.
    pub wall_offset_ms: i64,
    /// Time in suspension, which the boot clock counts and the monotonic one does not.
    pub slept_us: u64,
}

impl Clock {
    pub fn new(rng: &mut Rng, drift_ppm: u64) -> Self {
        let rate_ppm = 1_000_000 - drift_ppm + rng.below(2 * drift_ppm + 1);
        Self {
            rate_ppm,
            offset_us: rng.range(1_000_000, 1 << 40),
            wall_offset_ms: rng.range(0, 400) as i64,
            slept_us: 0,
        }
    }

    fn local_us(&self, true_us: u64) -> u64 {
        (u128::from(true_us) * u128::from(self.rate_ppm) / 1_000_000) as u64 + self.offset_us
    }

    pub fn boot_ms(&self, true_us: u64) -> u64 {
        self.local_us(true_us) / 1_000
    }

    pub fn monotonic_ms(&self, true_us: u64) -> u64 {
        (self.local_us(true_us) - self.slept_us) / 1_000
    }

    /// The clock that deadlines are counted by, as the agent's code chooses it.
    pub fn deadline_ms(&self, true_us: u64) -> u64 {
        gpu_agent::clock::deadline_clock(|| self.boot_ms(true_us), || self.monotonic_ms(true_us))
    }

    /// When that clock will show `ms`, in true time.
    pub fn when_deadline(&self, ms: u64) -> u64 {
        let local_us = gpu_agent::clock::deadline_clock(
            || u128::from(ms) * 1_000,
            || u128::from(ms) * 1_000 + u128::from(self.slept_us),
        );
        let since = local_us.saturating_sub(u128::from(self.offset_us));
        u64::try_from((since * 1_000_000).div_ceil(u128::from(self.rate_ppm))).unwrap_or(u64::MAX)
    }

    /// Ms since 1970.
    pub fn wall_ms(&self, true_us: u64) -> i64 {
        EPOCH_MS + (true_us / 1_000) as i64 + self.wall_offset_ms
    }
}

/// Wall time at the beginning of each run: a minute into 2026, so that clock skew books nothing to December.
pub const EPOCH_MS: i64 = 1_767_225_660_000;
