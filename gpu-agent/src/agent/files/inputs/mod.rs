//! Copies the results that `--input` names into a staged work directory.

pub mod copies;

use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use proto::{Client, Error, v1};
use tonic::Code;

use crate::agent::files::trees::{Temporary, TreeError, Trees};
use crate::agent::files::versions::{summary_of, try_sources};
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

fn label(input: &v1::JobInput) -> String {
    match input.task {
        Some(task) => format!("{}_{}:{}", task.array_job_id, task.index, input.path),
        None => format!("{}:{}", input.job_id, input.path),
    }
}

/// Where the input goes in the job's directory.
fn destination(input: &v1::JobInput) -> PathBuf {
    let mut path: PathBuf = input.task.iter().map(|task| task.index.to_string()).collect();
    path.extend(Path::new(&input.path).components().filter(|part| *part != Component::CurDir));
    path
}

/// For a path that is staged already, with other contents.
fn conflict(path: &str, earlier: &[v1::JobInput], has_upload: bool) -> TreeError {
    let mut sources = Vec::new();
    let mut is_certain = false;
    for input in earlier {
        let place = destination(input);
        if place.starts_with(path) || Path::new(path).starts_with(&place) {
            is_certain |= place.starts_with(path);
            sources.push(format!("the input {}", label(input)));
        }
    }
    let mut advice = "name only paths that do not overlap, or rename the file in one of the jobs";
    if has_upload && !is_certain {
        sources.push("the upload".to_owned());
        advice = "name only paths that do not overlap, or list the file in .aresignore";
    }
    let sources = if sources.is_empty() { "an earlier input".to_owned() } else { sources.join(" or ") };
    TreeError::Failed(format!("its {path} differs from that of {sources}; {advice}"))
}

impl Inputs<'_> {
    /// Copies the input at this position, after the upload and the inputs before it.
    pub async fn stage(
        &self,
        body: &v1::JobBody,
        position: usize,
        into: &Path,
        manifest: &Path,
    ) -> Result<(), Failure> {
        let input = &body.inputs[position];
        let installed = self.install(input, into, manifest).await.map_err(|error| match error {
            TreeError::Conflict(path) => conflict(&path, &body.inputs[..position], body.upload.is_some()),
            error => error,
        });
        installed.map_err(|error| Failure {
            // The job keeps its retries and moves on. A failed launch does not take the node out of service.
            node_fault: error == TreeError::DiskFull,
            is_permanent: matches!(error, TreeError::NotFound(_) | TreeError::Failed(_)),
            why: format!("cannot copy the input {}: {error}", label(input)),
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

    /// A directory is the union of what the source's nodes have there.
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
            let is_file = tree.as_ref().is_some_and(|tree| tree.is_file);
            pulled.extend(tree);
            if is_file {
                // Other nodes may have written that file too, but the job does not wait for one that is down.
                for other in shard + 1..count {
                    pulled.extend(self.pull_if_reachable(input, other).await?);
                }
            }
            if is_file || shard + 1 >= count {
                break;
            }
        }
        let merged = pulled.pop().ok_or_else(|| missing(input))?;
        while let Some(tree) = pulled.pop() {
            self.merge_shard(input, tree, &merged).await?;
        }
        Ok(merged)
    }

    async fn merge_shard(&self, input: &v1::JobInput, shard: Temporary, merged: &Temporary) -> Result<(), TreeError> {
        match self.trees.merge(self.owner, shard, merged.dir(), Strategy::InputShards).await {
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
        let Some(source) = self.locate(&self.request(input, shard)).await?.source else { return Ok(None) };
        match self.trees.pull(self.owner, &source, None, self.purpose).await {
            Err(TreeError::NotFound(_) | TreeError::Unreachable(_)) => Ok(None),
            pulled => pulled.map(Some),
        }
    }

    fn request(&self, input: &v1::JobInput, shard: u32) -> v1::LocateInputRequest {
        v1::LocateInputRequest { job_id: self.job_id, node_id: self.node_id, input: Some(input.clone()), shard }
    }

    /// Prefers the original, because nothing but its holder vouches for a stored copy.
    async fn pull(&self, input: &v1::JobInput, shard: u32, removed: &mut Vec<String>) -> Result<Pulled, TreeError> {
        let request = self.request(input, shard);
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
                (Ok(tree), Some(merged)) => self.merge_shard(input, tree, merged).await?,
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
