//! The one setting from which Raft's timeouts derive.

use std::ops::RangeInclusive;
use std::time::Duration;

/// How long a follower supports its leader after the last heartbeat. It campaigns after another half to whole timeout,
/// so a failover takes up to twice this time. Safety does not depend on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ElectionTimeout(u64);

impl ElectionTimeout {
    pub const DEFAULT: Self = Self(300);
    /// At the maximum, heartbeats still arrive before a follower with the minimum campaigns, so the setting can change
    /// one replica at a time. A failover also stays shorter than a client's timeout for one attempt.
    pub const RANGE_MS: RangeInclusive<u64> = Self::DEFAULT.0..=2_000;

    /// Returns `None` outside [`Self::RANGE_MS`].
    pub fn from_millis(ms: u64) -> Option<Self> {
        Self::RANGE_MS.contains(&ms).then_some(Self(ms))
    }

    /// The setting of a running replica.
    pub(crate) fn of(raft: &super::Raft) -> Self {
        Self(raft.config().election_timeout_max)
    }

    pub const fn as_millis(self) -> u64 {
        self.0
    }

    pub const fn duration(self) -> Duration {
        Duration::from_millis(self.0)
    }

    pub(crate) const fn heartbeat_interval_ms(self) -> u64 {
        self.0 / 6
    }

    /// The shortest delay between the end of a leader's lease and a campaign.
    pub(crate) const fn min_campaign_delay_ms(self) -> u64 {
        self.0 / 2
    }

    /// Lengthens a timeout between replicas by as much as this setting exceeds the default.
    pub(crate) fn extend(self, timeout: Duration) -> Duration {
        timeout + (self.duration() - Self::DEFAULT.duration())
    }
}

impl Default for ElectionTimeout {
    fn default() -> Self {
        Self::DEFAULT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_heartbeat_interval_is_below_the_shortest_election_timeout() {
        let (min, max) = ElectionTimeout::RANGE_MS.into_inner();
        let (follower, leader) = (ElectionTimeout(min), ElectionTimeout(max));
        assert!(leader.heartbeat_interval_ms() < follower.as_millis() + follower.min_campaign_delay_ms());
    }
}
