//! Readiness, as `/readyz` and gRPC health checks report it.

use crate::v1::StatusReply;

/// A leader that heard no majority for so long may have been replaced.
const QUORUM_TIMEOUT_MS: u64 = 5_000;

impl StatusReply {
    /// Whether the replica is in touch with a leader that has a majority.
    pub fn is_ready(&self) -> bool {
        let has_quorum = self.role != "LEADER" || self.quorum_silent_ms < QUORUM_TIMEOUT_MS;
        // A follower goes on naming a leader that has died.
        self.leader_id != 0 && has_quorum && self.cut_off_since_unix_ms == 0
    }
}
