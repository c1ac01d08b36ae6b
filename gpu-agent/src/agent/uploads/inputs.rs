//! Copies the results that `--input` names into a staged work directory.

use std::path::Path;
use std::time::Duration;

use proto::{Client, Error, v1};
use tonic::Code;

use crate::agent::trees::{Temporary, TreeError, Trees};
use crate::agent::workers::Owner;
use crate::ipc::record::Failure;
use crate::worker::transfer::{Purpose, Strategy};

/// Together they outlast a reboot of the source node. An outage of the replicas does not count.
const MAX_RETRIES: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_secs(3);

pub(super) struct Inputs<'a> {
    pub client: &'a Client,
    pub trees: &'a Trees,
    pub owner: &'a Owner,
    pub job_id: u64,
    pub node_id: u32,
    pub manifest: &'a Path,
}

impl Inputs<'_> {
    pub async fn stage(&self, input: &v1::JobInput, into: &Path) -> Result<(), Failure> {
        self.merge_shards(input, into).await.map_err(|error| Failure {
            // A user must not be able to take a node out of service with a large input.
            node_fault: false,
            in_vain: matches!(error, TreeError::NotFound(_) | TreeError::Failed(_)),
            why: format!("cannot copy the input {}:{}: {error}", input.job_id, input.path),
        })
    }

    /// A directory is the union of what the source's nodes have there. The lowest rank that wrote a file wins.
    async fn merge_shards(&self, input: &v1::JobInput, into: &Path) -> Result<(), TreeError> {
        let mut pulled: Vec<Temporary> = Vec::new();
        for shard in 0..u32::MAX {
            let (tree, shards) = self.pull(input, shard).await?;
            pulled.extend(tree);
            if shard + 1 >= shards || pulled.last().is_some_and(|tree| tree.is_file) {
                break;
            }
        }
        let missing = || TreeError::NotFound(format!("no such result; ares fetch {} lists them", input.job_id));
        let merged = pulled.pop().ok_or_else(missing)?;
        while let Some(tree) = pulled.pop() {
            self.trees.merge(self.owner, tree, merged.dir(), Strategy::Shards).await?;
        }
        let strategy = Strategy::Input { manifest: self.manifest.into(), path: input.path.as_str().into() };
        match self.trees.merge(self.owner, merged, into, strategy).await {
            Err(TreeError::NotFound(_)) => Err(missing()),
            result => result,
        }
    }

    /// Returns the shard, if its node has the path or may have deleted it, and the number of shards.
    async fn pull(&self, input: &v1::JobInput, shard: u32) -> Result<(Option<Temporary>, u32), TreeError> {
        let request =
            v1::LocateInputRequest { job_id: self.job_id, node_id: self.node_id, input: Some(input.clone()), shard };
        let mut retries = 0;
        loop {
            let v1::LocateInputReply { source, shards } = self.locate(&request).await?;
            match self.trees.pull(self.owner, &source.unwrap_or_default(), None, Purpose::Input).await {
                Ok(tree) => return Ok((Some(tree), shards)),
                Err(TreeError::NotFound(_)) => return Ok((None, shards)),
                Err(TreeError::Unreachable(error)) if retries < MAX_RETRIES => {
                    tracing::debug!(job_id = self.job_id, error, "failed to copy an input; retrying");
                }
                Err(error) => return Err(error),
            }
            retries += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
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
