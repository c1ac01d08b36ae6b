//! Stores copies of jobs' files in `attempts/trees/NAME`, and pulls them from other nodes. A tree has the layout of the
//! work directory that it came from, and gets its name only once it is complete. Jobs cannot reach it; workers get a
//! handle. The agent only passes chunks between a connection and a worker.

mod capture;
mod error;
mod freeze;
mod persisted;
pub mod reader;

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, chown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use job_runtime::atomic_file::sync_dir;
use job_runtime::checkpoint_log::CheckpointLog;
use proto::server::Quota;
use proto::v1::agent_trees_client::AgentTreesClient;
use proto::{Client, v1};
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, block_in_place, spawn_blocking};
use tonic::Status;
use uuid::Uuid;

use crate::agent::data_dir::attempts::Attempts;
use crate::agent::data_dir::trash::Trash;
use crate::agent::launch::accounts::{ACCOUNT, Accounts, Refusal};
use crate::agent::workers::Owner;
use crate::ipc::record::{Failure, is_gone};
use crate::sys::credentials::Credentials;
use crate::worker::remove::RemovePaths;
use crate::worker::seal::Seal;
pub use crate::worker::transfer::Summary;
use crate::worker::transfer::{
    Checksum, Digest, INDEX_FILE, Merge, Purpose, Receive, SaveVersion, Source, Strategy, Wanted,
};
pub use capture::{CaptureOrder, Pause};
pub use error::TreeError;
pub use freeze::MAX_FREEZE;

const DIR: &str = "trees";
/// For each chunk. The first may wait for one of the sender's workers.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a new copy waits for the space of deleted ones. A job may be paused meanwhile.
const DELETION_TIMEOUT: Duration = Duration::from_secs(5);
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone)]
pub struct Trees {
    trash: Trash,
    client: Client,
    accounts: Accounts,
    deletions: Arc<Mutex<Vec<JoinHandle<()>>>>,
    /// A lock for each attempt that is frozen.
    freezes: Quota,
}

/// A tree without a name, which is deleted on drop.
pub struct Temporary {
    dir: PathBuf,
    trash: Trash,
    /// It was pulled from a single file that its attempt wrote.
    pub is_file: bool,
}

impl Temporary {
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let (trash, dir) = (self.trash.clone(), std::mem::take(&mut self.dir));
        self.trash.runtime.spawn_blocking(move || trash.discard(&dir, None));
    }
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// `None` for an invalid name.
pub fn stored_dir(attempts: &Attempts, name: &str) -> Option<PathBuf> {
    is_name(name).then(|| attempts.root().join(DIR).join(name))
}

impl Trees {
    /// Discards the unfinished trees of an earlier agent.
    pub fn new(attempts: Attempts, client: Client, accounts: Accounts, runtime: Handle) -> Self {
        let trash = Trash { attempts, runtime };
        let trees = Self { trash, client, accounts, deletions: Arc::default(), freezes: Quota::new(1) };
        for name in trees.entries().unwrap_or_default().iter().filter(|name| !is_name(name)) {
            let _ = trees.remove(name);
        }
        trees
    }

    fn attempts(&self) -> &Attempts {
        &self.trash.attempts
    }

    fn root(&self) -> PathBuf {
        self.attempts().root().join(DIR)
    }

    pub fn dir(&self, name: &str) -> PathBuf {
        self.root().join(name)
    }

    fn entries(&self) -> io::Result<Vec<String>> {
        match fs::read_dir(self.root()) {
            Err(error) if is_gone(&error) => Ok(Vec::new()),
            entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
        }
    }

    pub fn names(&self) -> io::Result<Vec<String>> {
        Ok(self.entries()?.into_iter().filter(|name| is_name(name)).collect())
    }

    pub fn remove(&self, name: &str) -> io::Result<()> {
        let task = self.trash.discard(&self.dir(name), None)?;
        self.deletions().extend(task);
        Ok(())
    }

    /// Runs a task that frees disk space. New copies wait for it.
    pub fn spawn_deletion(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.deletions().push(self.trash.runtime.spawn(task));
    }

    /// Those that have not finished.
    fn deletions(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        let mut tasks = self.deletions.lock().unwrap_or_else(PoisonError::into_inner);
        tasks.retain(|task| !task.is_finished());
        tasks
    }

    /// Returns when the deletions that have begun so far are done, however long that takes.
    pub async fn finish_deletions(&self) {
        let tasks: Vec<_> = self.deletions().iter().map(JoinHandle::abort_handle).collect();
        while !tasks.iter().all(|task| task.is_finished()) {
            tokio::time::sleep(DELETION_POLL_INTERVAL).await;
        }
    }

    async fn await_deletions(&self) {
        let began = Instant::now();
        while !self.deletions().is_empty() && began.elapsed() < DELETION_TIMEOUT {
            tokio::time::sleep(DELETION_POLL_INTERVAL).await;
        }
    }

    /// The account that this user's jobs have on this node.
    pub async fn owner(&self, user: &str) -> Result<Owner, Failure> {
        let (accounts, user) = (self.accounts.clone(), user.to_owned());
        let lookup = spawn_blocking(move || {
            let credentials = match accounts.user_for_job(&user) {
                Ok(Some(account)) => (&account).into(),
                Ok(None) => Credentials::current().map_err(|error| error.to_string())?,
                Err(Refusal::Account(why)) => return Err(format!("{ACCOUNT}: {why}")),
                Err(Refusal::Unknown(why)) => return Err(why),
            };
            Ok(Owner { user, credentials })
        });
        lookup.await.unwrap_or_else(|error| Err(error.to_string())).map_err(Failure::node_fault)
    }

    /// Stores a path of an attempt's work directory, without syncing it. Returns its size. See [`SaveVersion::saved`].
    pub async fn save_version(
        &self,
        token: u64,
        path: &str,
        name: &str,
        max_bytes: u64,
        saved: Option<PathBuf>,
    ) -> Result<u64, TreeError> {
        self.await_deletions().await;
        let owner = block_in_place(|| self.attempts().owner(token))?;
        let tree = block_in_place(|| self.temporary(&owner))?;
        let (source, alias) = block_in_place(|| self.recorded(token, path));
        let has_ended = block_in_place(|| !self.attempts().may_run(token));
        let target = tree.dir.clone();
        let save_version = SaveVersion { source, alias, target, max_bytes, saved, has_ended };
        let bytes = self.attempts().workers().run(&owner, save_version).await?;
        block_in_place(|| self.publish(&tree, name))?;
        Ok(bytes)
    }

    /// A recorded checkpoint, and the path by which the job named it. `path` is resolved, since other nodes may lack the
    /// links; only the caller's node knows the original.
    fn recorded(&self, token: u64, path: &str) -> (Source, Option<PathBuf>) {
        let request = CheckpointLog::in_dir(&self.attempts().dir(token)).newest().ok().flatten();
        let alias = request.and_then(|(request, _)| (request.snapshot?.path == path).then(|| request.path.into()));
        (self.attempts().source(token, path), alias)
    }

    /// Reads the whole tree.
    pub async fn digest(&self, name: &str) -> Result<Summary, TreeError> {
        let root = self.dir(name);
        let owner = block_in_place(|| Owner::of_dir(&root))?;
        Ok(self.attempts().workers().run(&owner, Checksum(Source { root, ..Source::default() })).await?)
    }

    pub async fn sync(&self, name: &str) -> Result<(), TreeError> {
        self.sync_tree(self.dir(name)).await.map_err(TreeError::of_sync)
    }

    pub async fn sync_tree(&self, dir: PathBuf) -> io::Result<()> {
        let owner = block_in_place(|| Owner::of_dir(&dir))?;
        self.attempts()
            .workers()
            .run(&owner, Seal { dir, manifest: None, aliases: Vec::new(), may_be_incomplete: false })
            .await?;
        block_in_place(|| sync_dir(self.attempts().root()))
    }

    /// Makes a verified, durable copy of another node's stored tree, under the same name.
    pub async fn replicate(&self, owner: &Owner, source: &v1::TreeSource, expected: &Summary) -> Result<(), TreeError> {
        let tree = self.pull(owner, source, Some(expected), Purpose::Store).await?;
        self.store(tree, source.tree.as_ref().map_or("", |tree| &tree.name)).await
    }

    /// Syncs the tree, and gives it a name.
    pub async fn store(&self, tree: Temporary, name: &str) -> Result<(), TreeError> {
        self.sync_tree(tree.dir.clone()).await?;
        Ok(block_in_place(|| self.publish(&tree, name).and_then(|()| sync_dir(&self.root())))?)
    }

    pub async fn merge(
        &self,
        owner: &Owner,
        tree: Temporary,
        into: &Path,
        strategy: Strategy,
    ) -> Result<(), TreeError> {
        let merge = Merge { from: tree.dir.clone(), into: into.to_owned(), strategy };
        match self.attempts().workers().run(owner, merge).await? {
            Some(path) => Err(TreeError::Conflict(path)),
            None => Ok(()),
        }
    }

    /// Takes the paths that `ares rm` has removed out of an unpacked tree. Its index stays.
    pub async fn omit(&self, owner: &Owner, tree: &Temporary, removed: &[String]) -> Result<(), TreeError> {
        let paths: Vec<String> = removed.iter().filter(|path| *path != INDEX_FILE).cloned().collect();
        if paths.is_empty() {
            return Ok(());
        }
        let remove = RemovePaths { dir: tree.dir.clone(), paths };
        self.attempts().workers().run(owner, remove).await.map_err(TreeError::local)
    }

    /// Copies a tree and verifies it against `expected`, or else against the sender's digest.
    /// [`TreeError::NotFound`] and [`TreeError::Corrupt`] always describe the source.
    pub async fn pull(
        &self,
        owner: &Owner,
        source: &v1::TreeSource,
        expected: Option<&Summary>,
        purpose: Purpose,
    ) -> Result<Temporary, TreeError> {
        let (tree, digest, claimed) = self.receive(owner, source, None, expected.map(|it| it.bytes), purpose).await?;
        let is_intact = digest == expected.map_or(&claimed[..], |summary| &summary.digest[..]);
        if is_intact { Ok(tree) } else { Err(TreeError::Corrupt) }
    }

    /// Returns the unpacked archive, its digest, and the digest that the sender claims.
    async fn receive(
        &self,
        owner: &Owner,
        source: &v1::TreeSource,
        wanted: Option<Wanted>,
        expected_bytes: Option<u64>,
        purpose: Purpose,
    ) -> Result<(Temporary, Digest, Bytes), TreeError> {
        self.await_deletions().await;
        let mut tree = block_in_place(|| self.temporary(owner)).map_err(TreeError::local)?;
        let receive = Receive { target: tree.dir.clone(), expected_bytes, purpose };
        // First, so that a sender never waits in this node's queue.
        let mut worker = self.attempts().workers().start(owner, receive).await.map_err(TreeError::local)?;
        let mut chunks = from_source(source, self.open(source, wanted)).await?;
        let mut last = v1::TreeChunk::default();
        while let Some(chunk) = from_source(source, chunks.try_next()).await? {
            // The worker's result says why it stopped reading.
            if worker.write(&chunk.data).await.is_err() {
                break;
            }
            last = chunk;
        }
        tree.is_file = last.is_file;
        match worker.finish().await {
            Ok(digest) => Ok((tree, digest, last.digest)),
            Err(error) if error.kind() != io::ErrorKind::Other => Err(TreeError::local(error)),
            // A malformed or oversized archive.
            Err(_) => Err(TreeError::Corrupt),
        }
    }

    async fn open(&self, source: &v1::TreeSource, wanted: Option<Wanted>) -> Result<reader::Chunks, Status> {
        let tails = wanted.iter().flat_map(|wanted| &wanted.tails);
        let request = v1::ReadTreeRequest {
            tree: source.tree.clone(),
            permit: source.permit.clone(),
            accepts_holes: true,
            wanted_tails: tails.flat_map(|(position, offset)| [*position, *offset]).collect(),
            wanted_files: wanted.map(|wanted| wanted.files.into()),
        };
        if source.address.is_empty() {
            return reader::read(self.attempts(), request).await;
        }
        let transport = self.client.bulk_transport_to_agent(&source.address);
        let mut agent = AgentTreesClient::new(transport.map_err(|error| Status::unavailable(error.to_string()))?);
        Ok(agent.read(request).await?.into_inner().boxed())
    }

    fn temporary(&self, owner: &Owner) -> io::Result<Temporary> {
        let dir = self.root().join(format!("{}.partial", Uuid::now_v7()));
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let tree = Temporary { dir, trash: self.trash.clone(), is_file: false };
        chown(&tree.dir, Some(owner.credentials.uid), Some(owner.credentials.gid))?;
        Ok(tree)
    }

    fn publish(&self, tree: &Temporary, name: &str) -> io::Result<()> {
        let dir = stored_dir(self.attempts(), name).ok_or(io::ErrorKind::InvalidFilename)?;
        self.remove(name)?;
        fs::rename(&tree.dir, dir)
    }
}

async fn from_source<T>(
    source: &v1::TreeSource,
    next: impl Future<Output = Result<T, Status>>,
) -> Result<T, TreeError> {
    let result = tokio::time::timeout(STALL_TIMEOUT, next).await;
    let result = result.unwrap_or_else(|_| Err(Status::unavailable("the transfer stalled")));
    result.map_err(|status| TreeError::remote(source, &status))
}
