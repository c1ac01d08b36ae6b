//! Tests whether this node can still start and contain a shim, with no input from any job. It runs after a failed
//! launch, and then again until it passes. Meanwhile the node takes no jobs.

use std::ffi::OsString;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::facts::CHECK_FAILED;
use super::report_queue::UnfitReason;
use crate::agent::node::privileges::{probe, probe_argument};
use crate::ipc::record::Containment;
use crate::shim::isolation::cgroups;

const RETRY_DELAY: Duration = Duration::from_secs(10);
const NO_NAMESPACES: &str = "NO_NAMESPACES";

/// Clones share the state.
#[derive(Clone, Default)]
pub struct LaunchCheck {
    failure: Arc<Mutex<UnfitReason>>,
    requested: Arc<Notify>,
}

impl LaunchCheck {
    pub fn request_recheck(&self) {
        self.requested.notify_one();
    }

    pub fn failure(&self) -> UnfitReason {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub async fn watch(self, shim: Vec<OsString>, containment: Containment) {
        loop {
            self.requested.notified().await;
            while !self.passes(shim.clone(), containment.clone()).await {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn passes(&self, shim: Vec<OsString>, containment: Containment) -> bool {
        let result = tokio::task::spawn_blocking(move || check(&shim, &containment)).await.unwrap_or(Ok(()));
        let mut failure = self.failure.lock().unwrap_or_else(PoisonError::into_inner);
        if failure.is_some() && result.is_ok() {
            tracing::info!("this node can launch jobs again");
        }
        *failure = result.err();
        failure.is_none()
    }
}

fn check(shim: &[OsString], containment: &Containment) -> Result<(), (&'static str, String)> {
    // No attempt has token 0.
    match containment.for_rank(0, 0) {
        Containment::PidNamespace { user_namespace } => {
            return probe(shim, probe_argument(user_namespace), None).map_err(|why| (NO_NAMESPACES, why));
        }
        Containment::Cgroup(path) => {
            cgroups::create(&path).map_err(|error| (CHECK_FAILED, format!("cannot create a cgroup: {error}")))?;
            cgroups::remove(&path);
        }
        Containment::Weak => {}
    }
    probe(shim, "weak", None).map_err(|why| (CHECK_FAILED, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_launch_check_fails_until_the_node_is_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let needed = dir.path().join("needed");
        let test = format!("test -e {}", needed.display());
        for (script, containment, reason) in [
            (test.as_str(), Containment::PidNamespace { user_namespace: false }, NO_NAMESPACES),
            (test.as_str(), Containment::Weak, CHECK_FAILED),
            ("true", Containment::Cgroup(needed.join("ares")), CHECK_FAILED),
        ] {
            let (check, shim) = (LaunchCheck::default(), ["sh", "-c", script].map(OsString::from).to_vec());
            assert!(!check.passes(shim.clone(), containment.clone()).await);
            assert_eq!(check.failure().unwrap().0, reason);
            std::fs::create_dir(&needed).unwrap();
            assert!(check.passes(shim, containment).await && check.failure().is_none());
            std::fs::remove_dir(&needed).unwrap();
        }
    }
}
