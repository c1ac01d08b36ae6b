//! Tracks whether this machine can still make PID namespaces for its jobs, since a kernel setting can change under a
//! running agent. It is probed after a failed start, and then again until it works.

use std::ffi::OsString;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::agent::node::privileges::probe;

const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Clones share the state.
#[derive(Clone, Default)]
pub struct NamespaceMonitor {
    refused: Arc<Mutex<Option<String>>>,
    doubted: Arc<Notify>,
}

impl NamespaceMonitor {
    /// Call this after a start that failed through the machine's fault: missing namespaces may be the cause.
    pub fn request_recheck(&self) {
        self.doubted.notify_one();
    }

    /// Why the kernel makes no namespaces; `None` = it does, as far as is known.
    pub fn refused(&self) -> Option<String> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// `kind`: the shim's probe argument, from [`probe_argument`](crate::agent::node::privileges::probe_argument).
    pub async fn watch(self, shim: Vec<OsString>, kind: &'static str) {
        loop {
            self.doubted.notified().await;
            while self.is_refused(&shim, kind).await {
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        }
    }

    async fn is_refused(&self, shim: &[OsString], kind: &'static str) -> bool {
        let shim = shim.to_vec();
        let tried = tokio::task::spawn_blocking(move || probe(&shim, kind, None)).await.unwrap_or(Ok(()));
        let refused = tried.err();
        let mut known = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        if known.is_some() && refused.is_none() {
            tracing::info!("PID namespaces are available again");
        }
        known.clone_from(&refused);
        refused.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_machine_that_makes_no_namespaces_says_why_until_it_does() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("allowed");
        // Stands in for the shim's probe.
        let script = format!("test -e {} || {{ echo 'ares shim: the limit is 0' >&2; exit 1; }}", file.display());
        let shim: Vec<OsString> = vec!["sh".into(), "-c".into(), script.into()];
        let namespaces = NamespaceMonitor::default();
        assert!(namespaces.is_refused(&shim, "pidns").await);
        assert_eq!(namespaces.refused().as_deref(), Some("the limit is 0"));
        std::fs::write(file, "").unwrap();
        assert!(!namespaces.is_refused(&shim, "pidns").await);
        assert_eq!(namespaces.refused(), None);
    }
}
