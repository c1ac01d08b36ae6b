//! Stops jobs when the node shuts down, while the network and shared file systems still work.
//!
//! A shim that receives SIGTERM signals its rank once, gives it its grace period, and records an interruption, after
//! which the job restarts. It ignores further signals.

use std::io;
use std::path::Path;
use std::time::Duration;

use job_runtime::own_binary::SELF_EXE;
use rustix::process::Signal;

use super::data_dir::attempts::{Attempts, is_lock_held};
use super::health::other_agents::alive_in;
use crate::clock::boot_ms;
use crate::ipc::record::Pid;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long each report to the leader may delay the shutdown.
const REPORT_TIMEOUT_MS: u64 = 5_000;
/// How long to wait after the grace period. A process that hangs in the kernel must not block the shutdown.
const KILL_TIMEOUT_MS: u64 = 20_000;
/// How long other nodes may take to copy this node's files, beyond the grace period in which a gang's peers save.
const REPLICATION_TIMEOUT_MS: u64 = 300_000;

/// The progress of a running agent's shutdown. Pure.
pub struct Shutdown {
    pub stage: Stage,
    deadline: u64,
    grace_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Takes the node out of service first, or the stopped jobs would be placed here again.
    Draining,
    Stopping,
    /// Reports the exits, so that the jobs restart elsewhere without waiting for their leases.
    Reporting,
    /// Stays up while the cluster still needs the node, and until the jobs' results are synced.
    Replicating,
    Done,
}

impl Shutdown {
    /// `grace_ms`: the longest grace period of the node's jobs.
    pub fn new(grace_ms: u64, now: u64) -> Self {
        Self { stage: Stage::Draining, deadline: now + REPORT_TIMEOUT_MS, grace_ms }
    }

    /// Moves on if the current stage is complete or has timed out.
    pub fn advance(&mut self, is_complete: bool, now: u64) {
        if is_complete || now >= self.deadline {
            (self.stage, self.deadline) = match self.stage {
                Stage::Draining => (Stage::Stopping, (now + KILL_TIMEOUT_MS).saturating_add(self.grace_ms)),
                Stage::Stopping => (Stage::Reporting, now + REPORT_TIMEOUT_MS),
                Stage::Reporting => (Stage::Replicating, (now + REPLICATION_TIMEOUT_MS).saturating_add(self.grace_ms)),
                Stage::Replicating | Stage::Done => (Stage::Done, now),
            };
        }
    }
}

/// Stops the jobs that a stopped or crashed agent left running in `dir`, and waits for them.
pub fn stop_orphaned_jobs(dir: &Path) -> io::Result<()> {
    let dir = dir.canonicalize()?;
    let attempts = Attempts::open(&dir)?;
    let (mut shims, mut grace_ms) = (Vec::new(), 0);
    for token in alive_in(&dir, Path::new(SELF_EXE)).into_keys() {
        grace_ms = grace_ms.max(attempts.read_record(token).map_or(0, |record| record.grace_ms));
        let ranks = (0..).map(|rank| attempts.rank_dir(token, rank)).take_while(|rank| rank.exists());
        shims.extend(ranks.filter(|rank| is_lock_held(rank)).filter_map(|rank| Pid::read(&rank).ok()));
    }
    let deadline = (boot_ms() + KILL_TIMEOUT_MS).saturating_add(grace_ms);
    shims.iter().for_each(|shim| shim.signal(Signal::TERM));
    while shims.iter().any(Pid::is_alive) {
        if boot_ms() >= deadline {
            return Err(io::Error::other("some jobs did not exit after SIGKILL"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_leader_and_a_hung_job_delay_the_shutdown_for_a_bounded_time() {
        let mut shutdown = Shutdown::new(60_000, 0);
        for (now, stage) in [
            (4_999, Stage::Draining),
            (5_000, Stage::Stopping),
            (84_999, Stage::Stopping),
            (85_000, Stage::Reporting),
            (90_000, Stage::Replicating),
            (449_999, Stage::Replicating),
            (450_000, Stage::Done),
        ] {
            shutdown.advance(false, now);
            assert_eq!(shutdown.stage, stage, "at {now}");
        }
    }
}
