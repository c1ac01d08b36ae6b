//! Copies the results that `--input` names into a staged work directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use proto::{Client, Error, v1};
use tonic::Code;

use crate::agent::checkpoints::{summary_of, try_sources};
use crate::agent::trees::{Temporary, TreeError, Trees};
use crate::agent::workers::Owner;
use crate::ipc::record::Failure;
use crate::worker::transfer::{Layout, Purpose, Strategy};

/// Together they outlast a reboot of the source node. An outage of the replicas does not count.
const MAX_RETRIES: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_secs(3);

pub(in crate::agent) struct Inputs<'a> {
    pub client: &'a Client,
    pub trees: &'a Trees,
    pub owner: &'a Owner,
    pub job_id: u64,
    pub node_id: u32,
    pub purpose: Purpose,
}

enum Pulled {
    /// From a stored copy.
    Whole(Temporary),
    /// `tree` is `None` unless the shard's node has the path or may have deleted it.
    Shard { tree: Option<Temporary>, count: u32 },
}

fn missing(input: &v1::JobInput) -> TreeError {
    let job = input.job_id;
    TreeError::NotFound(format!(
        "job {job} left no such result on its nodes; ares fetch {job} shows where its files are"
    ))
}

impl Inputs<'_> {
    pub async fn stage(&self, input: &v1::JobInput, into: &Path, manifest: &Path) -> Result<(), Failure> {
        self.install(input, into, manifest).await.map_err(|error| Failure {
            // The job keeps its retries and moves on. A failed launch does not take the node out of service.
            node_fault: error == TreeError::DiskFull,
            is_permanent: matches!(error, TreeError::NotFound(_) | TreeError::Failed(_)),
            why: format!("cannot copy the input {}:{}: {error}", input.job_id, input.path),
        })
    }

    async fn install(&self, input: &v1::JobInput, into: &Path, manifest: &Path) -> Result<(), TreeError> {
        let tree = self.gather(input).await?;
        let directory = input.task.map(|task| task.index.to_string().into());
        let strategy = Strategy::Input { manifest: manifest.into(), path: input.path.as_str().into(), directory };
        match self.trees.merge(self.owner, tree, into, strategy).await {
            Err(TreeError::NotFound(_)) => Err(missing(input)),
            result => result,
        }
    }

    /// A directory is the union of what the source's nodes have there. The lowest rank that wrote a file wins.
    pub async fn gather(&self, input: &v1::JobInput) -> Result<Temporary, TreeError> {
        let mut removed = Vec::new();
        let tree = self.pull_all(input, &mut removed).await?;
        self.trees.omit(self.owner, &tree, &removed).await?;
        Ok(tree)
    }

    /// Sets `removed` to the paths that `ares rm` has removed, and that the sources may still have.
    async fn pull_all(&self, input: &v1::JobInput, removed: &mut Vec<String>) -> Result<Temporary, TreeError> {
        let mut pulled: Vec<Temporary> = Vec::new();
        for shard in 0..u32::MAX {
            let (tree, count) = match self.pull(input, shard, removed).await? {
                Pulled::Whole(tree) => return Ok(tree),
                Pulled::Shard { tree, count } => (tree, count),
            };
            pulled.extend(tree);
            if shard + 1 >= count || pulled.last().is_some_and(|tree| tree.is_file) {
                break;
            }
        }
        let merged = pulled.pop().ok_or_else(|| missing(input))?;
        while let Some(tree) = pulled.pop() {
            self.trees.merge(self.owner, tree, merged.dir(), Strategy::Shards).await?;
        }
        Ok(merged)
    }

    /// Prefers the original, because nothing but its holder vouches for a stored copy.
    async fn pull(&self, input: &v1::JobInput, shard: u32, removed: &mut Vec<String>) -> Result<Pulled, TreeError> {
        let request =
            v1::LocateInputRequest { job_id: self.job_id, node_id: self.node_id, input: Some(input.clone()), shard };
        let mut retries = 0;
        loop {
            let v1::LocateInputReply { source, shards: count, copies, persisted, removed_paths } =
                self.locate(&request).await?;
            *removed = removed_paths;
            let pulled = match &source {
                Some(source) => self.trees.pull(self.owner, source, None, self.purpose).await,
                None => Err(TreeError::Unreachable("its node was removed, and no copy is reachable".to_owned())),
            };
            if !matches!(pulled, Ok(_) | Err(TreeError::DiskFull))
                && let Some(tree) = self.pull_copy(&copies).await?
            {
                return Ok(Pulled::Whole(tree));
            }
            if !matches!(pulled, Ok(_) | Err(TreeError::DiskFull))
                && let Some(tree) = self.pull_persisted(input, &persisted).await?
            {
                return Ok(Pulled::Whole(tree));
            }
            match pulled {
                Ok(tree) => return Ok(Pulled::Shard { tree: Some(tree), count }),
                Err(TreeError::NotFound(_)) => return Ok(Pulled::Shard { tree: None, count }),
                Err(TreeError::Unreachable(error)) if retries < MAX_RETRIES => {
                    tracing::debug!(job_id = self.job_id, error, "failed to copy an input; retrying");
                }
                Err(error) => return Err(error),
            }
            retries += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// `None` if no copy can be read.
    async fn pull_copy(&self, copies: &[v1::TreeSource]) -> Result<Option<Temporary>, TreeError> {
        for copy in copies {
            match self.trees.pull(self.owner, copy, None, self.purpose).await {
                Ok(tree) => return Ok(Some(tree)),
                Err(TreeError::DiskFull) => return Err(TreeError::DiskFull),
                Err(error) => tracing::debug!(job_id = self.job_id, %error, "failed to read a copy of an input"),
            }
        }
        Ok(None)
    }

    /// Reads the input from the copies of its job's persistent directory. `None` if a shard cannot be read.
    async fn pull_persisted(
        &self,
        input: &v1::JobInput,
        shards: &[v1::ShardAssignment],
    ) -> Result<Option<Temporary>, TreeError> {
        let layout = Layout::Unpacked { root: PathBuf::new(), only: Some(input.path.as_str().into()) };
        let mut merged: Option<Temporary> = None;
        for shard in shards.iter().rev() {
            let expected = summary_of(shard);
            let pull = |source| self.trees.pull_persisted(self.owner, source, &expected, &[], &layout);
            match (try_sources(shard, pull, &|| ()).await, &merged) {
                (Ok(tree), Some(merged)) => self.trees.merge(self.owner, tree, merged.dir(), Strategy::Shards).await?,
                (Ok(tree), None) => merged = Some(tree),
                (Err(TreeError::DiskFull), _) => return Err(TreeError::DiskFull),
                (Err(_), _) => return Ok(None),
            }
        }
        Ok(merged)
    }

    async fn locate(&self, request: &v1::LocateInputRequest) -> Result<v1::LocateInputReply, TreeError> {
        loop {
            match self.client.locate_input(request).await {
                Ok(reply) => return Ok(reply),
                Err(Error::Refused { code, message, .. })
                    if !matches!(code, Code::Unavailable | Code::ResourceExhausted) =>
                {
                    return Err(TreeError::Failed(message));
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }
}
