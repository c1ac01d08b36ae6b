//! Rescans the node's GPUs while the agent runs. The backend itself reports a vanished GPU as a health event. For new
//! hardware, such as after a late driver load, the agent restarts and registers again; its jobs keep running.

use std::sync::Arc;
use std::time::Duration;

use proto::v1;
use tokio::sync::Notify;

use crate::discovery::{self, GpuBackend, Survey};

/// The interval doubles from the first to the second: drivers and fabrics mostly come up soon after a boot.
const FIRST_INTERVAL: Duration = Duration::from_secs(2);
const RESCAN_INTERVAL: Duration = Duration::from_secs(60);

/// The hardware that the agent found at its start.
#[derive(Clone)]
pub struct Registered {
    gpus: Vec<String>,
    nvlinks: u32,
    nvlink_domain: Option<String>,
}

impl Registered {
    pub fn new(gpus: &[v1::GpuFacts], links: &v1::MachineLinks, nvlink_domain: Option<String>) -> Self {
        Self {
            gpus: gpus.iter().map(|gpu| gpu.uuid.clone()).collect(),
            nvlinks: links.nvlinks.iter().sum(),
            nvlink_domain,
        }
    }

    /// Losses do not count: they are faults, which a new registration would hide.
    fn is_outdated(&self, Survey { inventory, topology, .. }: &Survey) -> bool {
        inventory.gpus.iter().any(|gpu| !self.gpus.contains(&gpu.uuid))
            || topology.nvlinks.iter().flatten().sum::<u32>() > self.nvlinks
            || inventory.nvlink_domain.is_some() && inventory.nvlink_domain != self.nvlink_domain
    }
}

/// Runs until the task is aborted, and notifies `restart` of new hardware.
pub async fn watch(backend: Arc<dyn GpuBackend>, registered: Registered, restart: Arc<Notify>) {
    let (mut interval, mut was_failing) = (FIRST_INTERVAL, false);
    loop {
        tokio::time::sleep(interval).await;
        interval = RESCAN_INTERVAL.min(interval * 2);
        let backend = Arc::clone(&backend);
        let Ok(survey) = tokio::task::spawn_blocking(move || discovery::survey(backend.as_ref())).await else { return };
        match &survey {
            // An agent that starts while GPUs join their fabric waits for them.
            Ok(survey) if !survey.inventory.joining && registered.is_outdated(survey) => restart.notify_one(),
            Err(error) if !was_failing => tracing::warn!(%error, "failed to list the GPUs; retrying"),
            _ => {}
        }
        was_failing = survey.is_err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::sim::Verb;
    use crate::discovery::{Model, SimBackend};

    #[test]
    fn only_gains_outdate_a_registration() {
        let sim = SimBackend::new(Model::named("hgx-h100").unwrap(), "n1", 7);
        let mut survey = discovery::survey(&sim).unwrap();
        let gpus = survey.inventory.gpus.iter().map(|gpu| gpu.uuid.clone()).collect();
        let complete = Registered { gpus, nvlinks: 8 * 7 * 18, nvlink_domain: None };
        assert!(!complete.is_outdated(&survey));
        assert!(Registered { gpus: Vec::new(), ..complete.clone() }.is_outdated(&survey));
        assert!(Registered { nvlinks: 0, ..complete.clone() }.is_outdated(&survey));
        survey.inventory.nvlink_domain = Some("a.1".into());
        assert!(complete.is_outdated(&survey));
        sim.act(&Verb::Lost { gpu: 1 }).unwrap();
        assert!(!complete.is_outdated(&discovery::survey(&sim).unwrap()));
    }
}
