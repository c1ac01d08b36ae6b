//! Gives each attempt its own copy of its job's upload. The archive is downloaded once per node, and unpacked with the
//! user's rights into a staging directory, which becomes the attempt's work directory at launch.

mod cache;
pub mod manifest;
mod unpack;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, chown};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto::{Client, v1};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::spawn_blocking;

use super::containers::Containers;
use super::core::Event;
use super::core::part::Container;
use super::data_dir::attempts::Attempts;
use super::launch::accounts::{ACCOUNT, Accounts, Refusal};
use crate::ipc::record::{Failure, User};
use crate::sys::credentials::as_user;
use crate::sys::dir_tree;
use cache::Cache;

/// Of a staging directory, which lies beside the attempts so that it can be renamed.
const STAGING_EXTENSION: &str = "upload";
/// The unpacked files within it.
const TREE: &str = "tree";
const MAX_CONCURRENT_UNPACKS: usize = 4;
/// After this long the leader is told, which suspends the start timeout.
const REPORT_DELAY: Duration = Duration::from_secs(1);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

pub struct Uploads {
    cache: Cache,
    attempts: Attempts,
    accounts: Accounts,
    events: UnboundedSender<Event>,
    runtime: Handle,
    unpacking: Semaphore,
    /// Attempts with an upload that are not forgotten yet. Held briefly, since the agent's loop takes it.
    wanted: Mutex<BTreeSet<u64>>,
}

fn staging_dir(attempts: &Attempts, token: u64) -> PathBuf {
    attempts.root().join(format!("{token}.{STAGING_EXTENSION}"))
}

/// Replaces the attempt's empty work directory with the unpacked upload.
pub fn install(attempts: &Attempts, token: u64) -> io::Result<()> {
    let staging = staging_dir(attempts, token);
    fs::rename(staging.join(manifest::FILE), attempts.dir(token).join(manifest::FILE))?;
    fs::rename(staging.join(TREE), attempts.work(token))?;
    fs::remove_dir(staging)
}

/// Where the job starts, if not at the top of its upload.
pub fn subdirectory(body: &v1::JobBody) -> Option<&str> {
    Some(body.upload.as_ref()?.upload.as_ref()?.directory.as_str()).filter(|path| !path.is_empty())
}

fn node_fault(error: impl std::fmt::Display) -> Failure {
    Failure::node_fault(format!("cannot store the upload: {error}"))
}

impl Uploads {
    pub fn new(
        dir: &Path,
        client: Client,
        attempts: Attempts,
        accounts: Accounts,
        events: UnboundedSender<Event>,
        runtime: Handle,
    ) -> Arc<Self> {
        let (cache, unpacking) = (Cache::new(dir, client), Semaphore::new(MAX_CONCURRENT_UNPACKS));
        Arc::new(Self { cache, attempts, accounts, events, runtime, unpacking, wanted: Mutex::default() })
    }

    /// Prepares an attempt's upload and then its container, of which it has at least one.
    pub fn prepare(self: &Arc<Self>, token: u64, body: v1::JobBody, containers: Containers) {
        let Some(upload) = body.upload.clone() else { return containers.make(token, body) };
        self.wanted().insert(token);
        let uploads = self.clone();
        self.runtime.spawn(async move {
            let report = |container| drop(uploads.events.send(Event::Container { token, container }));
            let mut staging = pin!(uploads.stage(token, body.job_id, body.user.clone(), upload));
            let staged = match tokio::time::timeout(REPORT_DELAY, &mut staging).await {
                Ok(staged) => staged,
                Err(_) => {
                    report(Container::Fetching);
                    staging.await
                }
            };
            // Under the lock, so that no container is made after its attempt was forgotten.
            let wanted = uploads.wanted();
            match staged {
                _ if !wanted.contains(&token) => uploads.clean_up(token),
                Err(failure) => report(Container::Failed(failure)),
                Ok(()) if body.image.is_empty() => report(Container::Unneeded),
                Ok(()) => containers.make(token, body),
            }
        });
    }

    async fn stage(
        self: &Arc<Self>,
        token: u64,
        job_id: u64,
        name: String,
        upload: v1::JobUpload,
    ) -> Result<(), Failure> {
        let accounts = self.accounts.clone();
        let user = spawn_blocking(move || accounts.user_for_job(&name)).await.map_err(node_fault)?;
        let user = user.map_err(|refusal| match refusal {
            Refusal::Account(why) => Failure::node_fault(format!("{ACCOUNT}: {why}")),
            Refusal::Unknown(why) => Failure::node_fault(why),
        })?;
        let archive = self.cache.open(job_id, &upload, || self.wanted().contains(&token)).await?;
        let (_permit, uploads) = (self.unpacking.acquire().await, self.clone());
        let unpack = move || uploads.unpack(token, archive, user.as_ref(), upload.limits.unwrap_or_default());
        spawn_blocking(unpack).await.map_err(node_fault)?
    }

    fn unpack(&self, token: u64, archive: File, user: Option<&User>, limits: v1::UploadLimits) -> Result<(), Failure> {
        let staging = staging_dir(&self.attempts, token);
        let tree = staging.join(TREE);
        let create = || {
            dir_tree::remove(&staging)?;
            DirBuilder::new().mode(0o711).create(&staging)?;
            DirBuilder::new().mode(0o700).create(&tree)?;
            chown(&tree, user.map(|user| user.uid), user.map(|user| user.gid))?;
            File::options().create_new(true).write(true).mode(0o600).open(staging.join(manifest::FILE))
        };
        let mut manifest = BufWriter::new(create().map_err(node_fault)?);
        let record = |path: &Path, meta: &fs::Metadata| match self.wanted().contains(&token) {
            true => Ok(manifest::entry(path, meta)),
            false => Err(io::Error::other("the attempt has ended")),
        };
        let unpack = || unpack::unpack(archive, &tree, limits, |path, meta| manifest.write_all(&record(path, meta)?));
        as_user(user, unpack).map_err(node_fault)?.map_err(|error| {
            // Any other error may be caused by the archive, and a user must not be able to take a node out of service.
            let node_fault = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::ReadOnlyFilesystem)
                || error.raw_os_error() == Some(nix::libc::EIO);
            Failure {
                node_fault,
                in_vain: error.raw_os_error().is_none(),
                why: format!("cannot unpack the upload: {error}"),
            }
        })?;
        manifest.flush().map_err(node_fault)
    }

    /// Call this before [`Containers::forget`].
    pub fn forget(self: &Arc<Self>, tokens: &[u64]) {
        let mut wanted = self.wanted();
        tokens.iter().filter(|token| wanted.remove(token)).for_each(|token| self.clean_up(*token));
    }

    fn clean_up(&self, token: u64) {
        let attempts = self.attempts.clone();
        self.runtime.spawn_blocking(move || {
            if let Err(error) = dir_tree::remove(&staging_dir(&attempts, token)).and(manifest::prune(&attempts, token))
            {
                tracing::debug!(token, %error, "failed to remove the upload of an ended attempt");
            }
        });
    }

    /// Evicts cached archives, and removes the staging directories of earlier agents.
    pub async fn watch(self: Arc<Self>) {
        loop {
            // With all permits, since an attempt that an earlier agent was staging may be staged again.
            let permits = self.unpacking.acquire_many(MAX_CONCURRENT_UNPACKS as u32).await;
            let uploads = self.clone();
            let _ = spawn_blocking(move || uploads.remove_abandoned()).await;
            drop(permits);
            self.cache.evict().await;
            tokio::time::sleep(CLEANUP_INTERVAL).await;
        }
    }

    fn remove_abandoned(&self) {
        let paths = fs::read_dir(self.attempts.root()).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in paths.filter(|path| path.extension().is_some_and(|it| it == STAGING_EXTENSION)) {
            let token = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
            if token.is_some_and(|token| !self.wanted().contains(&token)) {
                let _ = dir_tree::remove(&path);
            }
        }
    }

    fn wanted(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
