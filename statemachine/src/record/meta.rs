//! The cluster-wide metadata record.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    CapacityMeter, Federation, Invitation, LeaseExtensions, License, NodeAuditBudget, Partition, Reconciliation,
    RestoreHold,
};
use crate::encoding::extension::Extension;
use crate::id::*;
use crate::settings::{DEFAULT_LEASE_TTL_MS, LEVEL_1_LEASE_TTL_MS, Settings, UNLIMITED_LEASE_TTL_MS};

/// Position in the replicated log. The leader's id is part of it, as several leaders may share a term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    pub term: u64,
    pub leader: u64,
    pub index: u64,
}

/// Counters and clocks of the whole cluster: the one record that every entry changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    pub cluster: [u8; 16],
    /// Grows with each restore from a backup: the generation of newly minted tokens.
    pub generation: u32,
    pub applied: LogPosition,
    /// The consensus layer's membership and the position of its entry, opaque here.
    pub membership: Vec<u8>,
    pub clock_ms: u64,
    pub wall_ms: i64,
    pub rev: Revision,
    /// Watches can't begin at or below this revision.
    pub compacted_rev: Revision,
    pub next_job: u64,
    pub next_node: u32,
    pub next_class: u32,
    pub next_user: u32,
    pub next_gpu_type: u16,
    pub next_session: u64,
    pub next_tenant: u32,
    pub next_reservation: u64,
    /// Grows with each change of tenants, priorities, reservations or the policy.
    pub policy: u64,
    /// The last token minted.
    pub token: Token,
    pub level: u16,
    pub settings: Settings,
    /// Feature level of each replica's binary, by replica id.
    pub members: BTreeMap<u64, u16>,
    /// Wall time up to which request ids may have been forgotten: an unknown older id is refused. The smallest number =
    /// nothing was forgotten yet.
    pub request_horizon_wall_ms: i64,
    /// Dropped buckets of history whose jobs are still in `ended`, each with the next chunk to clear.
    pub retiring: BTreeMap<u32, u64>,
    /// Cluster time of the last restore from a backup.
    pub restored_ms: Option<u64>,
    /// By how much wall clocks are ahead of cluster time, jumps left out; 0 = not known yet.
    #[serde(with = "Extension::<5>")]
    pub wall_ahead_ms: i64,
    /// Forgotten request ids of clocks that had jumped ahead. Kept apart, so that they don't move the horizon ahead of
    /// true time.
    #[serde(with = "Extension::<6>")]
    pub leaps: Vec<ClockJump>,
    #[serde(with = "Extension::<25>")]
    pub invitations: Vec<Invitation>,
    /// Total wall time for which cluster time was paused, between one leader's last entry and the next leader's start.
    #[serde(with = "Extension::<39>")]
    pub paused_ms: u64,
    /// A new leader has taken over, and none of its entries has carried a timestamp yet.
    #[serde(with = "Extension::<40>")]
    pub resumes: bool,
    /// By name.
    #[serde(with = "Extension::<62>")]
    pub licenses: BTreeMap<String, License>,
    /// By name.
    #[serde(with = "Extension::<74>")]
    pub partitions: BTreeMap<String, Partition>,
    /// The collector has the traces of the jobs that ended up to this revision.
    #[serde(with = "Extension::<81>")]
    pub traced_rev: Revision,
    #[serde(with = "Extension::<93>")]
    pub federation: Federation,
    #[serde(with = "Extension::<106>")]
    pub reconciliation: Option<Reconciliation>,
    /// Partners that may have run jobs since the backup and can't say which: they were restored too, or written off.
    #[serde(with = "Extension::<108>")]
    pub partners_without_history: BTreeSet<String>,
    /// Serial number of the next upload.
    #[serde(with = "Extension::<116>")]
    pub next_upload: u64,
    /// `None` until the cluster has a node at feature level 3.
    #[serde(with = "Extension::<134>")]
    pub capacity: Option<CapacityMeter>,
    #[serde(with = "Extension::<160>")]
    pub lease_extensions: LeaseExtensions,
    #[serde(with = "Extension::<163>")]
    pub job_defaults: JobDefaults,
    /// The value of `token` right after the last restore. Two restores in one minute share a generation, but not this.
    #[serde(with = "Extension::<180>")]
    pub restore_token: Token,
    #[serde(with = "Extension::<181>")]
    pub restore_hold: RestoreHold,
    #[serde(with = "Extension::<222>")]
    pub node_audit: NodeAuditBudget,
}

impl Meta {
    pub fn allows_lease(&self, ttl_ms: u64) -> bool {
        let is_unlimited = ttl_ms == UNLIMITED_LEASE_TTL_MS && self.level >= 3;
        is_unlimited || (self.settings.lease_ttl_min_ms..=self.settings.lease_ttl_max_ms).contains(&ttl_ms)
    }

    /// The lease as partners get it, and as it limits the kill grace.
    pub(crate) fn finite_lease_ms(&self, ttl_ms: u64) -> u64 {
        if ttl_ms == UNLIMITED_LEASE_TTL_MS { self.settings.lease_ttl_max_ms } else { ttl_ms }
    }

    /// Default lease of jobs, in ms.
    pub fn lease_ms(&self) -> u64 {
        match self.settings.planning.lease_ms {
            _ if self.level < 2 => LEVEL_1_LEASE_TTL_MS,
            0 => DEFAULT_LEASE_TTL_MS,
            site_ms => site_ms,
        }
    }

    /// Advances the clocks to an entry's timestamps, or to the present.
    pub fn move_on(&mut self, clock_ms: u64, wall_ms: i64) {
        self.paused_ms = self.paused_at(clock_ms, wall_ms);
        self.resumes = false;
        self.clock_ms = self.clock_ms.max(clock_ms);
        self.wall_ms = wall_ms;
    }

    /// Real time in ms: cluster time plus its pauses. Used to measure attempts and usage, but never for expiry, because
    /// it depends on wall clocks.
    pub fn real_ms(&self) -> u64 {
        self.clock_ms.saturating_add(self.paused_ms)
    }

    /// Real time at the given clock readings.
    pub fn real_at(&self, clock_ms: u64, wall_ms: i64) -> u64 {
        self.clock_ms.max(clock_ms).saturating_add(self.paused_at(clock_ms, wall_ms))
    }

    /// `paused_ms` at the given clock readings. A wall clock jump under an active leader does not count as a pause.
    fn paused_at(&self, clock_ms: u64, wall_ms: i64) -> u64 {
        if !self.resumes {
            return self.paused_ms;
        }
        let passed_ms = u64::try_from(wall_ms.saturating_sub(self.wall_ms)).unwrap_or(0);
        self.paused_ms.saturating_add(passed_ms.saturating_sub(clock_ms.saturating_sub(self.clock_ms)))
    }
}

/// The site's job options. The leader adds them to a submission before it proposes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDefaults {
    /// As the operator wrote them, such as `--time-limit=4h`.
    pub flags: Vec<String>,
    /// The same as an encoded `ares.v1.JobSpec`, opaque here.
    pub spec: Vec<u8>,
}

/// A range of forgotten request ids, by the time within the ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockJump {
    pub from_wall_ms: i64,
    pub to_wall_ms: i64,
    /// Cluster time at which the last of them was forgotten.
    pub at_ms: u64,
}
