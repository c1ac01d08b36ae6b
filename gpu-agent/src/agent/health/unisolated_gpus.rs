//! Keeps jobs off the GPUs that the node cannot isolate, until an operator accepts that.
//!
//! Such a GPU is registered as quarantined, and the operator's release is the acceptance. The cluster remembers a release
//! until the node boots, so the agent records it for good.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use job_runtime::atomic_file::{self, Durability};
use proto::v1;
use tokio::runtime::Handle;
use vocabulary::enforcement::NOT_ISOLATED;

/// In the agent's directory, with a UUID on each line.
const FILE: &str = "accepted-gpus";

pub struct UnisolatedGpus {
    file: PathBuf,
    accepted: BTreeSet<String>,
    waiting: BTreeSet<String>,
}

impl UnisolatedGpus {
    /// `gpus`: the UUIDs of those that cannot be isolated now.
    pub fn load(dir: &Path, gpus: BTreeSet<String>) -> Self {
        let file = dir.join(FILE);
        let accepted: BTreeSet<String> =
            fs::read_to_string(&file).unwrap_or_default().lines().map(Into::into).collect();
        Self { file, waiting: &gpus - &accepted, accepted }
    }

    pub fn awaits_operator(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Call it before the first registration. A GPU keeps the reason of any other fault, which a release also clears.
    pub fn quarantine(&self, node: &mut v1::MachineFacts) {
        let reason = format!(
            "{NOT_ISOLATED}: no device filter keeps a job off other jobs' GPUs here; to accept that, or once it is \
             fixed, run ares node resume {} --gpus",
            node.name
        );
        for gpu in node.gpus.iter_mut().filter(|gpu| self.waiting.contains(&gpu.uuid) && gpu.health != "GONE") {
            gpu.reason =
                if super::facts::has_fault(gpu) { format!("{}; {reason}", gpu.reason) } else { reason.clone() };
            "QUARANTINED".clone_into(&mut gpu.health);
        }
    }

    /// `released`: the GPUs that have no fault in the cluster's state.
    pub fn accept(&mut self, released: &[String], disk: &Handle) {
        let before = self.accepted.len();
        self.accepted.extend(released.iter().filter_map(|gpu| self.waiting.take(gpu)));
        if self.accepted.len() == before {
            return;
        }
        let file = self.file.clone();
        let text: String = self.accepted.iter().map(|gpu| format!("{gpu}\n")).collect();
        disk.spawn_blocking(move || {
            if let Err(error) = atomic_file::write_private(&file, text.as_bytes(), Durability::Full) {
                tracing::warn!(%error, "failed to record that GPUs may run jobs without isolation");
            }
        });
    }
}
