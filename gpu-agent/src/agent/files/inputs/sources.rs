//! Reads an input from the nodes that have it: from the sealed directories of its job if possible, and otherwise from a
//! stored copy. A pin is read only from its version.

use std::path::PathBuf;
use std::time::Duration;

use proto::{Client, Error, v1};
use tonic::Code;

use crate::agent::files::trees::{Temporary, TreeError, Trees};
use crate::agent::files::versions::{summary_of, try_sources};
use crate::agent::workers::Owner;
use crate::worker::transfer::{Layout, Purpose, Strategy};

/// Together they outlast a reboot of the source node. An outage of the replicas does not count.
const MAX_RETRIES: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// The wait for a pin's digests starts with the first, and doubles up to the second.
const MIN_SEAL_DELAY: Duration = Duration::from_millis(20);
const MAX_SEAL_DELAY: Duration = Duration::from_secs(1);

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
    /// `None` unless the shard's node has the path or may have deleted it.
    Shard(Option<Temporary>),
}

pub(super) fn missing(input: &v1::JobInput) -> TreeError {
    let job = input.job_id;
    TreeError::NotFound(format!(
        "job {job} left no such result on its nodes; ares fetch {job} shows where its files are"
    ))
}

fn is_sealed(assignment: &v1::ShardAssignment) -> bool {
    assignment.shard.as_ref().is_some_and(|shard| !shard.digest.is_empty())
}

impl Inputs<'_> {
    /// A directory is the union of what the source's nodes have there.
    pub async fn gather(&self, input: &v1::JobInput) -> Result<Temporary, TreeError> {
        let located = self.locate(input, 0).await?;
        self.read(input, located).await?.ok_or_else(|| missing(input))
    }

    /// Like [`Self::gather`], once the first shard is located. `None` if no node has the path.
    pub(super) async fn read(
        &self,
        input: &v1::JobInput,
        mut located: v1::LocateInputReply,
    ) -> Result<Option<Temporary>, TreeError> {
        if input.pin != 0 && located.persisted.is_empty() {
            return Ok(None);
        }
        let Some(tree) = self.pull_all(input, &mut located).await? else { return Ok(None) };
        self.trees.omit(self.owner, &tree, &located.removed_paths).await?;
        Ok(Some(tree))
    }

    /// Leaves the latest reply in `located`.
    async fn pull_all(
        &self,
        input: &v1::JobInput,
        located: &mut v1::LocateInputReply,
    ) -> Result<Option<Temporary>, TreeError> {
        let mut pulled: Vec<Temporary> = Vec::new();
        for shard in 0..u32::MAX {
            let tree = match self.pull(input, shard, located).await? {
                Pulled::Whole(tree) => return Ok(Some(tree)),
                Pulled::Shard(tree) => tree,
            };
            let is_file = tree.as_ref().is_some_and(|tree| tree.is_file);
            pulled.extend(tree);
            if is_file {
                // Other nodes may have written that file too, but the job does not wait for one that is down.
                for other in shard + 1..located.shards {
                    pulled.extend(self.pull_if_reachable(input, other).await?);
                }
            }
            if is_file || shard + 1 >= located.shards {
                break;
            }
            *located = self.locate(input, shard + 1).await?;
        }
        let Some(merged) = pulled.pop() else { return Ok(None) };
        while let Some(tree) = pulled.pop() {
            self.merge_shard(input, tree, &merged).await?;
        }
        Ok(Some(merged))
    }

    async fn merge_shard(&self, input: &v1::JobInput, shard: Temporary, merged: &Temporary) -> Result<(), TreeError> {
        // A child that gets all of its parent's files cannot avoid those that several nodes wrote, such as their logs.
        let is_whole_parent =
            input.replaces && vocabulary::removal::normalized(&input.path) == vocabulary::removal::EVERYTHING;
        let strategy = if is_whole_parent { Strategy::Shards } else { Strategy::InputShards };
        match self.trees.merge(self.owner, shard, merged.dir(), strategy).await {
            Err(TreeError::Conflict(path)) => Err(TreeError::Failed(format!(
                "two nodes of job {0} wrote different files at {path}; name only other paths, or get one node's file \
                 with ares fetch {0} --rank N and upload it",
                input.job_id
            ))),
            result => result,
        }
    }

    /// `None` if the shard's node lacks the path or cannot be read now.
    async fn pull_if_reachable(&self, input: &v1::JobInput, shard: u32) -> Result<Option<Temporary>, TreeError> {
        let Some(source) = self.locate(input, shard).await?.source else { return Ok(None) };
        match self.trees.pull(self.owner, &source, None, self.purpose).await {
            Err(TreeError::NotFound(_) | TreeError::Unreachable(_)) => Ok(None),
            pulled => pulled.map(Some),
        }
    }

    /// Prefers the original, because nothing but its holder vouches for a copy without a catalog.
    async fn pull(
        &self,
        input: &v1::JobInput,
        shard: u32,
        located: &mut v1::LocateInputReply,
    ) -> Result<Pulled, TreeError> {
        let mut retries = 0;
        loop {
            let error = match &located.source {
                Some(source) => match self.trees.pull(self.owner, source, None, self.purpose).await {
                    Ok(tree) => return Ok(Pulled::Shard(Some(tree))),
                    Err(TreeError::DiskFull) => return Err(TreeError::DiskFull),
                    Err(error) => error,
                },
                None if input.pin != 0 => TreeError::Unreachable("no reachable node has an intact copy".to_owned()),
                None => TreeError::Unreachable("its node was removed, and no copy is reachable".to_owned()),
            };
            if let Some(tree) = self.pull_copy(&located.copies).await? {
                return Ok(Pulled::Whole(tree));
            }
            if let Some(tree) = self.pull_version(input, &located.persisted).await? {
                return Ok(Pulled::Whole(tree));
            }
            match error {
                TreeError::NotFound(_) => return Ok(Pulled::Shard(None)),
                TreeError::Unreachable(error) if retries < MAX_RETRIES => {
                    tracing::debug!(job_id = self.job_id, error, "failed to copy an input; retrying");
                }
                error => return Err(error),
            }
            retries += 1;
            tokio::time::sleep(RETRY_DELAY).await;
            *located = self.locate(input, shard).await?;
        }
    }

    /// Reads one of the [`super::copies`]. `None` if none can be read.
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

    /// `None` if a shard cannot be read.
    async fn pull_version(
        &self,
        input: &v1::JobInput,
        shards: &[v1::ShardAssignment],
    ) -> Result<Option<Temporary>, TreeError> {
        if shards.iter().any(|shard| shard.sources.is_empty()) {
            return Ok(None);
        }
        let layout = Layout::Unpacked { root: PathBuf::new(), only: Some(input.path.as_str().into()) };
        let mut merged: Option<Temporary> = None;
        for shard in shards.iter().rev() {
            let expected = summary_of(shard);
            let pull = |source| self.trees.pull_persisted(self.owner, source, &expected, &[], &layout);
            match (try_sources(shard, pull, &|| ()).await, &merged) {
                (Ok(tree), Some(merged)) => self.merge_shard(input, tree, merged).await?,
                (Ok(tree), None) => merged = Some(tree),
                (Err(TreeError::DiskFull), _) => return Err(TreeError::DiskFull),
                (Err(error), _) => {
                    tracing::debug!(job_id = self.job_id, %error, "failed to read the version of an input");
                    return Ok(None);
                }
            }
        }
        Ok(merged)
    }

    /// Also waits until a pin is sealed. Hashing takes as long as the files need, so only the leader can give up.
    pub(super) async fn locate(&self, input: &v1::JobInput, shard: u32) -> Result<v1::LocateInputReply, TreeError> {
        let request =
            v1::LocateInputRequest { job_id: self.job_id, node_id: self.node_id, input: Some(input.clone()), shard };
        let mut seal_delay = MIN_SEAL_DELAY;
        loop {
            match self.client.locate_input(&request).await {
                Ok(reply) if input.pin == 0 || reply.persisted.iter().all(is_sealed) => return Ok(reply),
                Ok(_) => {
                    tokio::time::sleep(seal_delay).await;
                    seal_delay = (seal_delay * 2).min(MAX_SEAL_DELAY);
                }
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
