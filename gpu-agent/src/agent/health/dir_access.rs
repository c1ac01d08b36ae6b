//! Checks that the shared job account can traverse the path to the attempts' directories. Most programs fail if they
//! cannot enter a parent of their working directory.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::agent::data_dir::attempts::Attempts;
use crate::agent::launch::accounts::Accounts;
use crate::agent::workers::Owner;
use crate::ipc::record::User;
use crate::worker::access::FindInaccessible;

/// The check is periodic because a hardening script may change permissions at any time.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Clones share what was found.
#[derive(Clone)]
pub struct DirAccess {
    /// `None` = jobs run as the agent's user, or each as its own.
    user: Option<User>,
    attempts: Attempts,
    closed: Arc<Mutex<Option<String>>>,
}

impl DirAccess {
    pub fn new(attempts: Attempts, accounts: &Accounts) -> Self {
        Self { user: accounts.shared_user().cloned(), attempts, closed: Arc::default() }
    }

    /// Why no job may start here; `None` = the last check found no problem.
    pub fn denial_reason(&self) -> Option<String> {
        self.closed.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub async fn check(&self) {
        let Some(user) = &self.user else { return };
        let (name, owner) = (&user.name, Owner { user: String::new(), credentials: user.into() });
        let check = self.attempts.workers().run(&owner, FindInaccessible(self.attempts.root().to_owned()));
        // A hung file system is reported elsewhere.
        let Ok(barred) = check.await else { return };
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
