//! Gives each attempt its own copy of its job's upload and inputs. Workers fill a staging directory, which becomes the
//! attempt's work directory at launch. An upload's archive is downloaded once per node.

mod cache;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, chown};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto::server::Quota;
use proto::{Client, v1};
use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;
use tokio::task::{block_in_place, spawn_blocking};
use vocabulary::checkpoint::RESTORE_FAILED;

use super::inputs::{self, Inputs, Staging};
use super::trees::{TreeError, Trees};
use super::versions::Checkpoints;
use crate::agent::containers::Containers;
use crate::agent::core::Event;
use crate::agent::core::part::{Container, is_staged};
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::data_dir::trash::Trash;
use crate::agent::workers::Owner;
use crate::ipc::record::{Failure, is_gone};
use crate::sys::dir_tree;
use crate::worker::manifest;
use crate::worker::transfer::Purpose;
use crate::worker::unpack::{Limits, Outcome, Unpack};
use cache::Cache;

/// The extension of a staging directory, which is next to the attempts so that it can be renamed into one.
const STAGING_EXTENSION: &str = "upload";
/// The unpacked files within it.
const TREE: &str = "tree";
/// The archive may be damaged or evicted, and the worker may be killed.
const MAX_UNPACK_TRIES: usize = 3;
/// Staging that takes this long is reported to the leader, which suspends the start timeout.
const REPORT_DELAY: Duration = Duration::from_secs(1);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

/// An attempt, and this node's place in it.
#[derive(Clone, Copy)]
pub struct Placement {
    pub token: u64,
    pub node_id: u32,
    pub node_rank: u32,
}

pub(in crate::agent) struct Uploads {
    cache: Cache,
    attempts: Attempts,
    client: Client,
    trees: Trees,
    checkpoints: Checkpoints,
    /// A lock for each attempt that is being finished.
    finishing: Quota,
    /// See [`Staging::filling`].
    filling: Quota,
    /// Calls of [`Self::finish`] whose work is not done.
    unfinished: AtomicUsize,
    events: UnboundedSender<Event>,
    runtime: Handle,
    /// Held while a staging directory is created or swept, since an attempt of an earlier agent may be staged again.
    staging_lock: tokio::sync::Mutex<()>,
    /// Attempts with an upload that are not forgotten yet. Held briefly, since the agent's loop takes it. Dropping a
    /// sender cancels the staging.
    wanted: Mutex<BTreeMap<u64, oneshot::Sender<()>>>,
}

fn staging_dir(attempts: &Attempts, token: u64) -> PathBuf {
    attempts.root().join(format!("{token}.{STAGING_EXTENSION}"))
}

/// Replaces the attempt's empty work directory with the staged one, if there is one.
pub fn install(attempts: &Attempts, token: u64, body: &v1::JobBody) -> io::Result<()> {
    let staging = staging_dir(attempts, token);
    if !is_staged(body) && !staging.try_exists()? {
        return Ok(());
    }
    fs::rename(staging.join(manifest::FILE), attempts.dir(token).join(manifest::FILE))?;
    fs::rename(staging.join(TREE), attempts.work(token))?;
    fs::remove_dir(staging)
}

/// Where the job starts, if not at the top of its directory.
pub fn subdirectory(body: &v1::JobBody) -> Option<&str> {
    let path = match &body.parent {
        Some(parent) => &parent.directory,
        None => &body.upload.as_ref()?.upload.as_ref()?.directory,
    };
    if path.is_empty() { None } else { Some(path) }
}

fn node_fault(error: impl std::fmt::Display) -> Failure {
    Failure::node_fault(format!("cannot store the upload: {error}"))
}

/// Repeated failures make the job fall back to an older checkpoint, which would not fit on a full disk either.
fn restore_failure(error: TreeError) -> Failure {
    Failure::node_fault(match error {
        TreeError::DiskFull => {
            format!("cannot store the checkpoint: {error}; free enough for a full copy in the agent's directory")
        }
        _ => format!("{RESTORE_FAILED}: {error}"),
    })
}

fn unpack_failure(error: io::Error) -> Failure {
    // Any other error may be caused by the archive, and a user must not be able to take a node out of service.
    let node_fault = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::ReadOnlyFilesystem)
        || error.raw_os_error() == Some(nix::libc::EIO);
    Failure {
        node_fault,
        is_permanent: error.kind() == io::ErrorKind::Other,
        why: format!("cannot unpack the upload: {error}"),
    }
}

impl Uploads {
    pub fn new(
        dir: &Path,
        client: Client,
        attempts: Attempts,
        trees: Trees,
        checkpoints: Checkpoints,
        events: UnboundedSender<Event>,
        runtime: Handle,
    ) -> Arc<Self> {
        Arc::new(Self {
            cache: Cache::new(dir, client.clone()),
            attempts,
            client,
            trees,
            checkpoints,
            finishing: Quota::new(1),
            filling: Quota::new(1),
            unfinished: AtomicUsize::new(0),
            events,
            runtime,
            staging_lock: Default::default(),
            wanted: Mutex::default(),
        })
    }

    /// Prepares an attempt's upload and then its container, of which it has at least one.
    pub fn prepare(self: &Arc<Self>, placement: Placement, body: v1::JobBody, restores: bool, containers: Containers) {
        let Placement { token, node_id, .. } = placement;
        if !is_staged(&body) && !restores {
            return containers.make(token, node_id, body);
        }
        let (cancel, cancelled) = oneshot::channel();
        self.wanted().insert(token, cancel);
        let uploads = self.clone();
        self.runtime.spawn(async move {
            let report = |container| drop(uploads.events.send(Event::Container { token, container }));
            let staging = async {
                let mut staging = pin!(uploads.stage(placement, &body, restores));
                match tokio::time::timeout(REPORT_DELAY, &mut staging).await {
                    Ok(staged) => staged,
                    Err(_) => {
                        report(Container::Fetching);
                        staging.await
                    }
                }
            };
            let staged = tokio::select! {
                staged = staging => Some(staged),
                _ = cancelled => None,
            };
            // Under the lock, so that no container is made after its attempt was forgotten.
            let wanted = uploads.wanted();
            match staged {
                _ if !wanted.contains_key(&token) => uploads.finish(vec![token]),
                None => {}
                Some(Err(failure)) => report(Container::Failed(failure)),
                Some(Ok(())) if body.image.is_empty() => report(Container::Unneeded),
                Some(Ok(())) => containers.make(token, node_id, body),
            }
        });
    }

    async fn stage(&self, placement: Placement, body: &v1::JobBody, restores: bool) -> Result<(), Failure> {
        let Self { client, trees, attempts, filling, .. } = self;
        let Placement { token, node_id, .. } = placement;
        let owner = trees.owner(&body.user).await?;
        let dir = staging_dir(attempts, token);
        match &body.upload {
            Some(upload) => self.unpack(&owner, &dir, body.job_id, upload).await?,
            None => self.create_staging(&dir, &owner).await?,
        }
        let work = &dir.join(TREE);
        let manifest = &dir.join(manifest::FILE);
        let origin = manifest::origin_entry(body.upload.as_ref(), &body.inputs);
        block_in_place(|| File::options().append(true).open(manifest)?.write_all(&origin)).map_err(node_fault)?;
        // An earlier agent may have begun to stage the attempt.
        block_in_place(|| inputs::cache::release(attempts, token));

        let inputs = Inputs { client, trees, owner: &owner, job_id: body.job_id, node_id, purpose: Purpose::Input };
        let staging = Staging { inputs, attempts, filling, token, body, work, manifest };
        let mounts = staging.stage_inputs().await?;
        if restores {
            let restored = self.checkpoints.restore(placement, body, &owner, work, manifest).await;
            restored.map_err(restore_failure)?;
        }
        staging.make_mount_points(&mounts).await
    }

    async fn unpack(&self, owner: &Owner, staging: &Path, job_id: u64, upload: &v1::JobUpload) -> Result<(), Failure> {
        let v1::UploadLimits { max_mib, max_files, .. } = upload.limits.unwrap_or_default();
        let mut damaged = None;
        for tries in 1..=MAX_UNPACK_TRIES {
            let archive = self.cache.open(job_id, upload, damaged.as_ref()).await?;
            self.create_staging(staging, owner).await?;
            let unpack = Unpack {
                archive: archive.path.clone(),
                digest: upload.upload.clone().unwrap_or_default().digest,
                tree: staging.join(TREE),
                manifest: staging.join(manifest::FILE),
                limits: Limits { max_mib, max_files },
            };
            match self.attempts.workers().run(owner, unpack).await {
                Ok(Outcome::Unpacked) => return Ok(()),
                Ok(Outcome::BadArchive) => damaged = Some(archive),
                // Another job's epilog may kill all of the user's processes.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && tries < MAX_UNPACK_TRIES => {}
                Err(error) => return Err(unpack_failure(error)),
            }
        }
        Err(cache::download_failure("it does not match its digest", false))
    }

    async fn create_staging(&self, staging: &Path, owner: &Owner) -> Result<(), Failure> {
        let _guard = self.staging_lock.lock().await;
        let create = || {
            let tree = staging.join(TREE);
            self.remove_staging(staging)?;
            DirBuilder::new().mode(0o711).create(staging)?;
            DirBuilder::new().mode(0o700).create(&tree)?;
            chown(&tree, Some(owner.credentials.uid), Some(owner.credentials.gid))?;
            File::options().create_new(true).write(true).mode(0o600).open(staging.join(manifest::FILE)).map(drop)
        };
        block_in_place(create).map_err(node_fault)
    }

    fn remove_staging(&self, staging: &Path) -> io::Result<()> {
        if !staging.try_exists()? {
            return Ok(());
        }
        Trash { attempts: self.attempts.clone(), runtime: self.runtime.clone() }.discard(&staging.join(TREE), None)?;
        dir_tree::remove(&staging.join(manifest::FILE))?;
        fs::remove_dir(staging)
    }

    /// Call this before [`Containers::forget`].
    pub fn forget(self: &Arc<Self>, tokens: &[u64]) {
        let mut wanted = self.wanted();
        for token in tokens {
            wanted.remove(token);
            self.finish(vec![*token]);
        }
    }

    /// Removes what was staged for these ended attempts, and syncs their results, one by one in the background.
    pub fn finish(self: &Arc<Self>, tokens: Vec<u64>) {
        self.unfinished.fetch_add(1, Ordering::Relaxed);
        let uploads = self.clone();
        self.runtime.spawn(async move {
            for token in tokens {
                let _guard = uploads.finishing.of(&token.to_string()).acquire_owned().await;
                // The next sweep retries this.
                let _ = block_in_place(|| uploads.remove_staging(&staging_dir(&uploads.attempts, token)));
                block_in_place(|| inputs::cache::release(&uploads.attempts, token));
                if let Err(error) = uploads.checkpoints.seal(token).await
                    && !is_gone(&error)
                {
                    tracing::warn!(token, %error, "failed to sync the results of an attempt");
                }
            }
            uploads.unfinished.fetch_sub(1, Ordering::Relaxed);
        });
    }

    /// Whether a reboot could damage the results of an ended attempt.
    pub fn is_syncing_results(&self) -> bool {
        self.unfinished.load(Ordering::Relaxed) > 0
    }

    /// Evicts from the caches, and removes what earlier agents have staged or claimed.
    pub async fn watch(self: Arc<Self>) {
        loop {
            let guard = self.staging_lock.lock().await;
            let uploads = self.clone();
            let _ = spawn_blocking(move || uploads.remove_abandoned()).await;
            drop(guard);
            self.drop_caches().await;
            tokio::time::sleep(CLEANUP_INTERVAL).await;
        }
    }

    /// Deletes unused archives and read-only inputs, as far as the disk is short of space.
    pub async fn drop_caches(&self) {
        self.cache.evict().await;
        inputs::cache::evict(&self.attempts).await;
    }

    fn remove_abandoned(&self) {
        let paths = fs::read_dir(self.attempts.root()).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in paths.filter(|path| path.extension().is_some_and(|it| it == STAGING_EXTENSION)) {
            let token = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
            if token.is_some_and(|token| !self.wanted().contains_key(&token)) {
                let _ = self.remove_staging(&path);
            }
        }
        for token in inputs::cache::readers(&self.attempts).unwrap_or_default() {
            if !self.wanted().contains_key(&token) {
                inputs::cache::release(&self.attempts, token);
            }
        }
    }

    fn wanted(&self) -> MutexGuard<'_, BTreeMap<u64, oneshot::Sender<()>>> {
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
