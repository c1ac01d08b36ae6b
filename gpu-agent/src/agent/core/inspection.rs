//! Collects evidence of infrastructure faults for one part, without I/O or clocks.
//!
//! A rank's crash looks the same whether the job has a bug or its GPU, disk or network failed. So if an attempt fails,
//! each part's release waits for fresh probes and carries their *finding*. The state machine decides what that excuses.

use proto::v1::{DesiredLease, Finding};

/// How long after it was last seen a condition can explain a failure.
const CONDITION_TTL_MS: u64 = 900_000;
/// Longest wait for probes. The epilog may take 20 s for the GPUs to be freed, and 20 s for the site's checks.
const PROBE_TIMEOUT_MS: u64 = 45_000;
const WATCH_INTERVAL_MS: u64 = 2_000;
/// A stray connection to a running job's port could disturb it. A refusal on this one also shows that the node answers.
const UNUSED_PORT: u32 = 65_535;
const FAILED: &str = "FAILED";

/// A check for the agent to run. Its result returns through [`Inspection::record_probe`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Does the node of rank 0 still answer?
    Peer { host: String, port: u32 },
    /// Poll the GPUs and the disk, and wait for the epilog.
    Node,
}

/// The evidence about one part. The core passes on what it learns through [`Self::update`] and [`Self::observe`], and
/// calls [`Self::advance`] at each step. An inspection has three stages:
///
/// 1. While the attempt runs, it remembers a recent condition, which may be gone by the time the job crashes.
/// 2. When the attempt fails, it probes the node of rank 0.
/// 3. When no rank is left, it probes this node. The release waits while [`Self::is_pending`], up to a timeout.
///
/// Only the best finding is kept: the first in the order of [`Finding`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    /// False until a restarted agent has heard of the lease from the leader.
    has_lease: bool,
    /// The part was seen running before then, so a crash in that time is probed.
    is_adopted: bool,
    /// The attempt has failed, here or on another node.
    has_failed: bool,
    /// The host and port of rank 0, if it is on another node.
    peer: Option<(String, u32)>,
    is_peer_probed: bool,
    /// The earliest time of the next probe by [`Self::watch_peer`].
    next_watch: u64,
    pending_probes: u8,
    /// Set once no rank is left and the node is probed.
    deadline: Option<u64>,
    /// The best finding, and when it was last seen.
    finding: Option<(Finding, u64)>,
}

impl Inspection {
    pub fn new(lease: &DesiredLease) -> Self {
        let mut inspection = Self::default();
        inspection.update(lease);
        inspection
    }

    /// Continues from what an earlier agent has stored.
    pub fn resumed(finding: Option<Finding>, peer: Option<(String, u32)>) -> Self {
        Self { has_failed: finding.is_some(), finding: finding.map(|finding| (finding, 0)), peer, ..Self::default() }
    }

    /// The host and port of rank 0, if it is on another node.
    pub fn peer(&self) -> Option<(String, u32)> {
        self.peer.clone()
    }

    /// Takes the leader's latest description of the lease.
    pub fn update(&mut self, lease: &DesiredLease) {
        self.has_lease = true;
        self.is_adopted &= self.is_pending();
        self.has_failed |= lease.stop == FAILED;
        if self.peer.is_none() && lease.first_rank > 0 && lease.master_port > 0 {
            self.peer = Some((lease.master_addr.clone(), lease.master_port));
        }
    }

    /// Records a condition of the node or of the part's GPUs, unless the inspection is over.
    pub fn observe(&mut self, finding: Finding, now: u64) {
        let is_over = self.deadline.is_some() && self.pending_probes == 0;
        if finding != Finding::Unspecified && !is_over && self.finding.is_none_or(|(best, _)| finding <= best) {
            self.finding = Some((finding, now));
        }
    }

    pub fn record_probe(&mut self, finding: Finding, now: u64) {
        self.observe(finding, now);
        self.pending_probes = self.pending_probes.saturating_sub(1);
    }

    /// Returns the probes to start. The peer is probed at once, since a partition may heal during the grace period.
    pub fn advance(&mut self, has_failed: bool, is_alive: bool, now: u64) -> Vec<Probe> {
        if !self.has_failed {
            self.finding.take_if(|(_, seen)| now.saturating_sub(*seen) > CONDITION_TTL_MS);
        }
        self.has_failed |= has_failed;
        self.is_adopted |= is_alive && !self.has_lease;
        let may_probe = self.is_adopted || self.has_lease;
        if !self.has_failed || !may_probe {
            return Vec::new();
        }
        let probes = self.start_probes(is_alive, now);
        // A probe that hangs must not hold the part's resources forever.
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            self.pending_probes = 0;
        }
        probes
    }

    /// The probes that are due after a failure. Each starts only once.
    fn start_probes(&mut self, is_alive: bool, now: u64) -> Vec<Probe> {
        let mut probes = Vec::new();
        if !self.is_peer_probed {
            self.is_peer_probed = true;
            if let Some((host, port)) = self.peer.clone() {
                probes.push(Probe::Peer { host, port });
            }
        }
        if !is_alive && self.deadline.is_none() {
            self.deadline = Some(now + PROBE_TIMEOUT_MS);
            probes.push(Probe::Node);
        }
        self.pending_probes += probes.len() as u8;
        probes
    }

    /// When [`Self::watch_peer`] is next due.
    pub fn watch_at(&self) -> Option<u64> {
        let is_needed = self.peer.is_some() && !self.has_failed;
        (is_needed && !self.is_pending()).then_some(self.next_watch)
    }

    /// Probes the node of rank 0 at intervals while the leader is unreachable. Without the leader, the part would not
    /// hear of a crash on another node until the partition has healed.
    pub fn watch_peer(&mut self, now: u64) -> Option<Probe> {
        if now < self.watch_at()? {
            return None;
        }
        self.pending_probes = 1;
        self.next_watch = now + WATCH_INTERVAL_MS;
        self.peer.clone().map(|(host, _)| Probe::Peer { host, port: UNUSED_PORT })
    }

    /// Whether a probe's result is awaited.
    pub fn is_pending(&self) -> bool {
        self.pending_probes > 0
    }

    /// The finding to report; `None` unless the attempt has failed.
    pub fn finding(&self) -> Option<Finding> {
        self.finding.filter(|_| self.has_failed).map(|(finding, _)| finding)
    }

    pub fn has_gpu_fault(&self) -> bool {
        matches!(self.finding, Some((Finding::Gpu, _)))
    }

    /// Until the agent has heard of the lease, it reports a GPU fault as the cause of the exits.
    pub fn overrides_exit_cause(&self) -> bool {
        !self.has_lease && self.has_gpu_fault()
    }
}
