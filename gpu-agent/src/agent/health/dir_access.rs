//! Checks that the shared job account can traverse the path to the attempts' directories. Most programs fail if they
//! cannot enter a parent of their working directory.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::agent::launch::accounts::Accounts;
use crate::ipc::record::User;
use crate::preflight::fs_probe::{first_inaccessible_dir, run_probe};
use crate::sys::credentials::as_user;

/// The check is periodic because a hardening script may change permissions at any time.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the file system has to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Clones share what was found.
#[derive(Clone)]
pub struct DirAccess {
    /// `None` = jobs run as the agent's user, or each as its own.
    user: Option<User>,
    attempts: PathBuf,
    closed: Arc<Mutex<Option<String>>>,
}

impl DirAccess {
    /// `attempts`: the directory of all attempts.
    pub fn new(attempts: &Path, accounts: &Accounts) -> Self {
        Self { user: accounts.shared_user().cloned(), attempts: attempts.to_owned(), closed: Arc::default() }
    }

    /// Why no job may start here; `None` = the last check found no problem.
    pub fn denial_reason(&self) -> Option<String> {
        self.closed.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub async fn check(&self) {
        let Some(user) = self.user.clone() else { return };
        let (name, attempts) = (user.name.clone(), self.attempts.clone());
        let look =
            move || as_user(Some(&user), || first_inaccessible_dir(&attempts).map(Path::to_owned)).ok().flatten();
        // A file system that hangs is told elsewhere.
        let Some(barred) = run_probe(PROBE_TIMEOUT, look).await.found() else { return };
        let why = barred.map(|dir| {
            let dir = dir.display();
            format!("jobs run as {name}, who cannot enter {dir}, a parent of their directories: run chmod o+x {dir}")
        });
        let mut known = self.closed.lock().unwrap_or_else(PoisonError::into_inner);
        if known.is_some() && why.is_none() {
            tracing::info!("job directories are accessible again");
        }
        *known = why;
    }

    pub async fn watch(self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.check().await;
        }
    }
}
