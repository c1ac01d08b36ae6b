//! Puts what `--input` names into a staged work directory: a private copy, or a mount point for an entry of the [`cache`].

pub mod cache;
pub mod copies;
mod sources;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use proto::server::Quota;
use proto::v1;
use tokio::task::block_in_place;
use vocabulary::removal::{EVERYTHING, normalized};

use crate::agent::data_dir::attempts::Attempts;
use crate::agent::files::trees::{Temporary, TreeError};
use crate::ipc::record::Failure;
use crate::worker::manifest::origin_entry;
use crate::worker::transfer::{MakeMountPoints, MountPoint, PrepareShared, Strategy};
use cache::{Entry, Mount, Origin};
pub(in crate::agent) use sources::Inputs;
use sources::missing;

/// The inputs of one attempt.
pub(super) struct Staging<'a> {
    pub inputs: Inputs<'a>,
    pub attempts: &'a Attempts,
    /// A lock for each entry of the cache, so that only one of its readers fills it.
    pub filling: &'a Quota,
    pub token: u64,
    pub body: &'a v1::JobBody,
    pub work: &'a Path,
    pub manifest: &'a Path,
}

fn label(input: &v1::JobInput) -> String {
    match input.task {
        Some(task) => format!("{}_{}:{}", task.array_job_id, task.index, input.path),
        None => format!("{}:{}", input.job_id, input.path),
    }
}

/// The input's path without `.`, so empty for all of a job's files.
fn plain_path(input: &v1::JobInput) -> PathBuf {
    Path::new(&input.path).iter().filter(|name| *name != ".").collect()
}

/// Where the input goes in the job's directory.
fn destination(input: &v1::JobInput) -> PathBuf {
    let mut path: PathBuf = input.task.iter().map(|task| task.index.to_string()).collect();
    path.extend(&plain_path(input));
    path
}

fn overlap(one: &Path, other: &Path) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

/// For a path that is staged already, with other contents.
fn conflict(path: &str, earlier: &[v1::JobInput], has_upload: bool) -> TreeError {
    let mut sources = Vec::new();
    let mut is_certain = false;
    for input in earlier {
        let place = destination(input);
        if overlap(&place, Path::new(path)) {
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

fn failure(what: &str, error: TreeError) -> Failure {
    Failure {
        // The job keeps its retries and moves on. A failed launch does not take the node out of service.
        node_fault: error == TreeError::DiskFull,
        is_permanent: matches!(error, TreeError::NotFound(_) | TreeError::Failed(_)),
        why: format!("cannot {what}: {error}"),
    }
}

impl Staging<'_> {
    /// Stages the inputs in their order, after the upload. Returns those that are to be mounted.
    pub async fn stage_inputs(&self) -> Result<Vec<Mount>, Failure> {
        let mut mounts = Vec::new();
        for (position, input) in self.body.inputs.iter().enumerate() {
            let error = match self.stage(position, &mut mounts).await {
                Ok(()) => continue,
                Err(TreeError::Conflict(path)) => {
                    conflict(&path, &self.body.inputs[..position], self.body.upload.is_some())
                }
                Err(error) => error,
            };
            return Err(failure(&format!("copy the input {}", label(input)), error));
        }
        Ok(mounts)
    }

    async fn stage(&self, position: usize, mounts: &mut Vec<Mount>) -> Result<(), TreeError> {
        let input = &self.body.inputs[position];
        let located = self.inputs.locate(input, 0).await?;
        let is_shared = input.read_only && !located.content_key.is_empty() && self.attempts.can_mount_inputs(self.body);
        let tree = if is_shared {
            let Some(unshareable) = self.share(input, located, mounts).await? else { return Ok(()) };
            unshareable
        } else {
            match self.inputs.read(input, located).await? {
                Some(tree) => tree,
                None if input.replaces && normalized(&input.path) == EVERYTHING => return Ok(()),
                None => return Err(missing(input)),
            }
        };
        match self.inputs.trees.merge(self.inputs.owner, tree, self.work, self.strategy(position)).await {
            Err(TreeError::NotFound(_)) => Err(missing(input)),
            result => result,
        }
    }

    fn strategy(&self, position: usize) -> Strategy {
        let input = &self.body.inputs[position];
        let manifest = self.manifest.to_owned();
        let path = PathBuf::from(&input.path);
        if input.replaces {
            let origin = origin_entry(self.body.upload.as_ref(), &self.body.inputs[..position]);
            return Strategy::Parent { manifest, path, origin };
        }
        Strategy::Input { manifest, path, directory: input.task.map(|task| task.index.to_string().into()) }
    }

    /// Adds the input to `mounts`, and to the cache unless it is there. Returns its files instead if a mount of its path
    /// would lack what its links lead to.
    async fn share(
        &self,
        input: &v1::JobInput,
        located: v1::LocateInputReply,
        mounts: &mut Vec<Mount>,
    ) -> Result<Option<Temporary>, TreeError> {
        let Inputs { trees, owner, .. } = self.inputs;
        let path = plain_path(input);
        let entry = Entry::new(self.attempts, owner, &path, &located);
        let mount = Mount { source: entry.content(), path: destination(input) };
        if mounts.contains(&mount) {
            return Ok(None);
        }
        // First, so that the entry is not evicted once it has been found.
        mounts.push(mount);
        block_in_place(|| cache::claim(self.attempts, self.token, mounts))?;
        let _guard = self.filling.of(&entry.content().to_string_lossy()).acquire_owned().await;
        if block_in_place(|| entry.is_complete()) {
            return Ok(None);
        }

        let tree = self.inputs.read(input, located).await?.ok_or_else(|| missing(input))?;
        let prepare = PrepareShared { tree: tree.dir().to_owned(), path: path.clone() };
        if !self.attempts.workers().run(owner, prepare).await? {
            mounts.pop();
            block_in_place(|| cache::claim(self.attempts, self.token, mounts))?;
            return Ok(Some(tree));
        }
        trees.sync_tree(tree.dir().to_owned()).await.map_err(TreeError::of_sync)?;
        let files = tree.dir().join(&path);
        let origin = Origin { job_id: input.job_id, path, first_reader: self.token };
        match block_in_place(|| entry.fill(&files, owner, &origin)).map_err(TreeError::from) {
            Ok(()) => Ok(None),
            Err(TreeError::NotFound(_)) => Err(missing(input)),
            Err(error) => Err(error),
        }
    }

    /// Comes after all files are staged or restored, so that it sees whatever a mount would hide.
    pub async fn make_mount_points(&self, mounts: &[Mount]) -> Result<(), Failure> {
        let start = self.body.parent.as_ref().map(|parent| PathBuf::from(&parent.directory)).unwrap_or_default();
        if mounts.is_empty() && start.as_os_str().is_empty() {
            return Ok(());
        }
        let made = self.try_make_mount_points(mounts, start).await;
        made.map_err(|error| failure("mount the read-only inputs", error))
    }

    async fn try_make_mount_points(&self, mounts: &[Mount], start: PathBuf) -> Result<(), TreeError> {
        let mut points = Vec::new();
        for (position, Mount { source, path }) in mounts.iter().enumerate() {
            if let Some(other) = mounts[..position].iter().find(|other| overlap(&other.path, path)) {
                return Err(TreeError::Failed(format!(
                    "those at {} and {} overlap; name only one of them",
                    other.path.display(),
                    path.display()
                )));
            }
            let meta = block_in_place(|| fs::symlink_metadata(source))?;
            let path = path.clone();
            points.push(MountPoint { path, is_dir: meta.is_dir(), mode: meta.mode(), modified: meta.modified()? });
        }
        let make = MakeMountPoints { work: self.work.to_owned(), manifest: self.manifest.to_owned(), points, start };
        match self.attempts.workers().run(self.inputs.owner, make).await? {
            None => Ok(()),
            Some(path) => Err(TreeError::Failed(format!(
                "one would hide {path}, which comes from the upload, another input or an earlier attempt; leave that \
                 file out, or name the input without :ro"
            ))),
        }
    }
}
