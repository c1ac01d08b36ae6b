//! Each account's cache of images for step containers. Jobs fill it; the agent creates it and keeps it within bounds.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use job_runtime::steps::IMAGE_CACHE_DIR;
use nix::unistd::geteuid;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::attempts::Attempts;
use crate::agent::workers::Owner;
use crate::ipc::record::User;
use crate::sys::dir_tree;
use crate::sys::disk_space::DiskSpace;
use crate::worker::step_images::EvictImages;

/// The part of the disk that one account's cache may take without `--image-space`.
const DEFAULT_DISK_PERCENT: u64 = 20;
const EVICTION_INTERVAL: Duration = Duration::from_secs(3_600);

fn root(attempts: &Attempts) -> PathBuf {
    attempts.root().with_file_name(IMAGE_CACHE_DIR)
}

/// Creates the cache of a job's account unless it exists. `None` = the agent's account.
pub fn create_cache(attempts: &Attempts, user: Option<&User>) -> io::Result<()> {
    let (root, uid) = (root(attempts), user.map_or_else(|| geteuid().as_raw(), |user| user.uid));
    let dir = root.join(uid.to_string());
    if dir.symlink_metadata().is_ok_and(|meta| meta.uid() == uid) {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    fs::set_permissions(root, Permissions::from_mode(0o711))?;
    lchown(dir, Some(uid), user.map(|user| user.gid))
}

pub struct ImageEviction {
    max_age: Duration,
    max_bytes: Option<u64>,
    next_run: Instant,
    /// By cache directory.
    running: BTreeMap<PathBuf, JoinHandle<()>>,
}

impl ImageEviction {
    pub fn new(max_age: Duration, max_bytes: Option<u64>) -> Self {
        Self { max_age, max_bytes, next_run: Instant::now(), running: BTreeMap::new() }
    }

    /// Call this when a cache may have grown.
    pub fn request(&mut self) {
        self.next_run = Instant::now();
    }

    /// Starts a worker for each cache that has images, if that is due or the disk is low.
    pub fn poll(&mut self, attempts: &Attempts, runtime: &Handle) {
        self.running.retain(|_, task| !task.is_finished());
        let Ok(space) = DiskSpace::at(attempts.root()) else { return };
        if Instant::now() < self.next_run && space.to_free().is_none() {
            return;
        }
        self.next_run = Instant::now() + EVICTION_INTERVAL;
        let max_bytes = self.max_bytes.unwrap_or(space.size / 100 * DEFAULT_DISK_PERCENT);
        for dir in fs::read_dir(root(attempts)).into_iter().flatten().flatten().map(|entry| entry.path()) {
            let names = dir_tree::open_dir(&dir).and_then(|dir| dir_tree::names(&dir));
            let is_empty = names.is_ok_and(|mut names| names.next().is_none());
            let Some(owner) = Owner::of_dir(&dir).ok().filter(|_| !is_empty) else { continue };
            let operation = EvictImages { dir: dir.clone(), max_age: self.max_age, max_bytes };
            let workers = attempts.workers().clone();
            let evict = async move {
                if let Err(error) = workers.run(&owner, operation).await {
                    tracing::warn!(uid = owner.credentials.uid, %error, "failed to evict cached images");
                }
            };
            self.running.entry(dir).or_insert_with(|| runtime.spawn(evict));
        }
    }
}
