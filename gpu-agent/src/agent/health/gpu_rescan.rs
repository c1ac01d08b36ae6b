//! Checks the machine's GPUs again while the agent runs. The backend itself reports a vanished GPU as a health event. A
//! new GPU is only logged; it is registered when the agent starts again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::discovery::GpuBackend;
use crate::discovery::machine::Gpu;

/// Time between two checks.
pub const RESCAN_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the task is aborted. `known`: UUIDs of the registered GPUs.
pub async fn watch(backend: Arc<dyn GpuBackend>, known: impl Iterator<Item = String>, every: Duration) {
    let mut seen = KnownGpus { known: known.collect(), failing: false };
    loop {
        tokio::time::sleep(every).await;
        let looking = Arc::clone(&backend);
        let look = tokio::task::spawn_blocking(move || looking.inventory()).await;
        let Ok(look) = look else { return };
        seen.judge(look.map(|inventory| inventory.gpus).map_err(|error| error.to_string()));
    }
}

struct KnownGpus {
    known: BTreeSet<String>,
    failing: bool,
}

impl KnownGpus {
    /// Logs each change once, and returns the new GPUs.
    fn judge(&mut self, look: Result<Vec<Gpu>, String>) -> Vec<String> {
        let gpus = match look {
            Ok(gpus) => gpus,
            Err(error) => {
                if !std::mem::replace(&mut self.failing, true) {
                    tracing::warn!(error, "failed to list the GPUs; retrying");
                }
                return Vec::new();
            }
        };
        if std::mem::take(&mut self.failing) {
            tracing::info!("listing the GPUs works again");
        }
        let new: Vec<String> =
            gpus.into_iter().map(|gpu| gpu.uuid).filter(|uuid| self.known.insert(uuid.clone())).collect();
        for gpu in &new {
            tracing::warn!(gpu, "a GPU is new here: restart the agent to register it; jobs go on meanwhile");
        }
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ffi::OsString;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::Notify;

    use crate::discovery::machine::{Host, Inventory};
    use crate::discovery::telemetry::{Occupancy, Reading};
    use crate::discovery::{BackendError, HealthEvent, Selection, TestFailure, Topology, open};

    fn machine() -> Arc<dyn GpuBackend> {
        open(&Selection::parse(Some("sim:rtx4090x8"), None).unwrap(), "n1", 7).unwrap().backend
    }

    #[test]
    fn a_new_gpu_and_a_failing_look_are_told_once() {
        let gpus = machine().inventory().unwrap().gpus;
        let known = gpus[1..].iter().map(|gpu| gpu.uuid.clone()).collect();
        let mut seen = KnownGpus { known, failing: false };
        assert_eq!(seen.judge(Ok(gpus.clone())), [gpus[0].uuid.clone()]);
        assert!(seen.judge(Err("no answer in 30 s".into())).is_empty() && seen.failing);
        assert!(
            seen.judge(Ok(gpus[2..].to_vec())).is_empty() && !seen.failing,
            "a missing one is the backend's to tell"
        );
        assert!(seen.judge(Ok(gpus)).is_empty());
    }

    /// Counts the calls of `inventory` on a simulated machine.
    struct Counting(Arc<dyn GpuBackend>, AtomicUsize);

    impl GpuBackend for Counting {
        fn inventory(&self) -> Result<Inventory, BackendError> {
            self.1.fetch_add(1, Ordering::Relaxed);
            self.0.inventory()
        }

        fn topology(&self) -> Result<Topology, BackendError> {
            self.0.topology()
        }

        fn vitals(&self) -> Result<Vec<Reading>, BackendError> {
            self.0.vitals()
        }

        fn occupancy(&self) -> Result<Vec<Occupancy>, BackendError> {
            self.0.occupancy()
        }

        fn test(&self, gpus: &[String], shim: &[OsString]) -> Result<Vec<TestFailure>, String> {
            self.0.test(gpus, shim)
        }

        fn listen(&self) {
            self.0.listen();
        }

        fn drain_health(&self) -> Vec<HealthEvent> {
            self.0.drain_health()
        }

        fn health_signal(&self) -> Arc<Notify> {
            self.0.health_signal()
        }

        fn host(&self) -> Result<Host, BackendError> {
            self.0.host()
        }

        fn source(&self) -> String {
            self.0.source()
        }

        fn is_simulated(&self) -> bool {
            true
        }
    }

    #[tokio::test]
    async fn it_looks_again_and_again() {
        let backend = Arc::new(Counting(machine(), AtomicUsize::new(0)));
        let watching = tokio::spawn(watch(backend.clone(), std::iter::empty(), Duration::from_millis(1)));
        while backend.1.load(Ordering::Relaxed) < 3 {
            assert!(!watching.is_finished());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        watching.abort();
    }
}
