//! Measures the GPU memory of each share. Memory that cannot be attributed to an attempt counts against nobody.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use super::process_owners::ProcessOwners;
use super::prolog_epilog::PrologEpilog;
use crate::agent::core::Event;
use crate::agent::launch::shims::Shims;
use crate::agent::recovery::foreign_namespace::pid_namespace;
use crate::discovery::GpuBackend;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Consecutive samples after which a process counts as foreign. A starting or exiting rank can briefly look so.
const FOREIGN_SAMPLES: u32 = 3;

/// The kernel gives the initial PID namespace a fixed inode.
const HOST_PID_NAMESPACE: &str = "pid:[4026531836]";

/// The GPU of each live share, by token.
pub type Shares = BTreeMap<u64, String>;

pub struct ShareMonitor {
    pub backend: Arc<dyn GpuBackend>,
    pub shims: Shims,
    pub turnover: PrologEpilog,
    pub events: UnboundedSender<Event>,
}

/// In another PID namespace, the driver's PIDs could name the wrong job's processes.
fn can_attribute(backend: &dyn GpuBackend) -> bool {
    backend.is_simulated() || pid_namespace() == HOST_PID_NAMESPACE
}

/// The warning for operators while shares run unwatched.
pub fn warning(backend: &dyn GpuBackend, shares: &Shares) -> Option<String> {
    let text = "the memory of GPU shares is not watched: the agent must run in the host's PID namespace";
    (!shares.is_empty() && !can_attribute(backend)).then(|| text.to_owned())
}

impl ShareMonitor {
    /// Polls the driver while there are shares.
    pub async fn watch(self, mut shares: watch::Receiver<Shares>) {
        let (monitor, mut streaks) = (Arc::new(self), BTreeMap::new());
        while can_attribute(&*monitor.backend) && shares.wait_for(|shares| !shares.is_empty()).await.is_ok() {
            let (monitor, shares) = (monitor.clone(), shares.borrow().clone());
            streaks = tokio::task::spawn_blocking(move || monitor.sample(&shares, &streaks)).await.unwrap_or_default();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Takes and returns the number of consecutive samples in which each foreign PID was seen.
    fn sample(&self, shares: &Shares, streaks: &BTreeMap<u32, u32>) -> BTreeMap<u32, u32> {
        // An unresponsive driver is reported elsewhere.
        let gpus = self.backend.occupancy().unwrap_or_default();
        let owners = ProcessOwners::read(self.shims.rank_dirs());
        let owner = |pid: u32| owners.owner(pid.try_into().ok()?);
        let mut seen = BTreeMap::new();
        for gpu in gpus.iter().filter(|gpu| shares.values().any(|uuid| *uuid == gpu.gpu_uuid)) {
            let processes: Vec<_> = gpu.process_mib.iter().map(|(pid, mib)| (owner(*pid), *mib)).collect();
            for (&token, _) in shares.iter().filter(|(_, uuid)| **uuid == gpu.gpu_uuid) {
                let own = processes.iter().filter(|(owner, _)| *owner == Some(token));
                let used_mib = own.map(|(_, mib)| *mib).fold(0, u64::saturating_add);
                let _ = self.events.send(Event::GpuMemory { token, used_mib });
            }
            let foreign: Vec<u32> = gpu.pids.iter().copied().filter(|pid| owner(*pid).is_none()).collect();
            seen.extend(foreign.iter().map(|pid| (*pid, streaks.get(pid).unwrap_or(&0).saturating_add(1))));
            let mut lasting = foreign.into_iter().filter(|pid| seen[pid] >= FOREIGN_SAMPLES);
            let process = lasting.find_map(|pid| self.turnover.ignored.describe(pid, gpu));
            self.turnover.set_outside_use(&gpu.gpu_uuid, process);
        }
        seen
    }
}
