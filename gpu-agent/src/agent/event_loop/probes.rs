//! Supplies the core with evidence of infrastructure faults: known conditions, and fresh probes after a failure.

use std::io;
use std::path::Path;
use std::time::Duration;

use job_runtime::steps::{DISK_FULL_MARKER, SCRATCH_DIR};
use proto::v1::Finding;

use super::Agent;
use crate::agent::core::Event;
use crate::agent::core::inspection::Probe;
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::launch::rendezvous;
use crate::clock::boot_ms;
use crate::job::environment;
use crate::preflight::fs_probe::{ProbeResult, run_probe};
use crate::sys::disk_space::DiskSpace;

const DISK_PROBE_TIMEOUT: Duration = Duration::from_secs(5);

impl Agent {
    /// Passes on the current conditions that can break a running job.
    pub(super) fn observe_conditions(&mut self) {
        let now = boot_ms();
        let is_upgraded = self.driver.upgraded().is_some();
        for gpu in self.facts.gpus.iter().filter(|gpu| is_upgraded || self.conditions.is_broken(&gpu.uuid)) {
            self.core.observe(Finding::Gpu, Some(&gpu.uuid), now);
        }
        if self.turnover.refusal().is_some() || self.home.is_gone() {
            self.core.observe(Finding::Node, None, now);
        } else if self.files.hung_operation().is_some() || self.files.write_error().is_some() {
            self.core.observe(Finding::Storage, None, now);
        } else if self.disk.shortage().is_some() {
            self.core.observe(Finding::DiskFull, None, now);
        }
    }

    pub(super) fn save_finding(&self, token: u64) {
        let Some(finding) = self.core.part(token).and_then(|part| part.inspection.finding()) else { return };
        self.save(token, "a finding", move |attempts| attempts.save_finding(token, finding));
    }

    pub(super) fn save_peer(&self, token: u64) {
        let Some(peer) = self.core.part(token).and_then(|part| part.inspection.peer()) else { return };
        self.save(token, "the address of rank 0", move |attempts| attempts.save_peer(token, &peer));
    }

    /// Writes in the background, since the disk may hang.
    fn save(&self, token: u64, what: &'static str, write: impl FnOnce(&Attempts) -> io::Result<()> + Send + 'static) {
        let attempts = self.attempts.clone();
        tokio::spawn(run_probe(DISK_PROBE_TIMEOUT, move || {
            if let Err(error) = write(&attempts) {
                tracing::debug!(token, %error, "failed to store {what}");
            }
        }));
    }

    pub(super) fn probe(&self, token: u64, probe: Probe) {
        let has_gpus = self.core.part(token).is_some_and(|part| !part.gpus.is_empty());
        let (monitor, backend, epilogs) = (self.conditions.clone(), self.backend.clone(), self.turnover.clone());
        let (attempts, events) = (self.attempts.clone(), self.senders.events.clone());
        tokio::spawn(async move {
            let finding = match probe {
                Probe::Peer { host, port } => {
                    let reached = rendezvous::connect_to_master(&environment::join(&host, port), false).await;
                    reached.map_or(Finding::Network, |_| Finding::Unspecified)
                }
                Probe::Node => {
                    let check = move || is_disk_full(attempts.root(), &attempts.work(token));
                    let disk = run_probe(DISK_PROBE_TIMEOUT, check).await;
                    // The loop collects what these two find before it passes on the event.
                    if has_gpus {
                        monitor.recheck(backend).await;
                    }
                    epilogs.await_epilog(token).await;
                    match disk {
                        ProbeResult::Found(true) => Finding::DiskFull,
                        ProbeResult::Silent => Finding::Storage,
                        ProbeResult::Found(false) | ProbeResult::NotRun => Finding::Unspecified,
                    }
                }
            };
            let _ = events.send(Event::Probed { token, finding });
        });
    }
}

/// A step that fails to unpack its image frees the space again, and leaves a marker.
fn is_disk_full(root: &Path, work: &Path) -> bool {
    let scratch = work.join(SCRATCH_DIR);
    DiskSpace::at(root).is_ok_and(|space| space.shortage(None).is_some())
        || !scratch.is_symlink() && scratch.join(DISK_FULL_MARKER).symlink_metadata().is_ok()
}
