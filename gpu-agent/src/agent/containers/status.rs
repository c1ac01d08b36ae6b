//! The result of probing the node's container engines. It is saved for the next agent and for `ares doctor`.

use std::fs;
use std::path::Path;

use job_runtime::atomic_file::{self, Durability};
use serde::{Deserialize, Serialize};

use super::RuntimeKind;

const FILE: &str = "engine.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EngineStatus {
    /// The first probe has not finished.
    #[default]
    Unknown,
    /// No permitted engine is installed.
    Missing,
    Failed(String),
    Working(RuntimeKind),
}

impl EngineStatus {
    /// `dir`: the agent's directory for containers.
    pub fn load(dir: &Path) -> Self {
        fs::read(dir.join(FILE)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    pub(super) fn save(&self, dir: &Path) {
        let write = || atomic_file::write_private(&dir.join(FILE), &serde_json::to_vec(self)?, Durability::Unsynced);
        if let Err(error) = write() {
            tracing::debug!(%error, "cannot save the container engine's status");
        }
    }

    pub(super) fn engine(&self) -> Option<RuntimeKind> {
        match self {
            Self::Working(kind) => Some(*kind),
            _ => None,
        }
    }
}
