//! Deletes jobs' directories in the background. Each is renamed to `attempts/UUID.trash` and emptied by a worker of its
//! owner. What the owner cannot delete stays there, and is retried by the next sweep.

use std::os::unix::fs::lchown;
use std::path::{Path, PathBuf};
use std::{fs, io};

use tokio::runtime::Handle;
use tokio::task::{JoinHandle, block_in_place};
use uuid::Uuid;

use super::attempts::Attempts;
use crate::agent::workers::Owner;
use crate::ipc::record::is_gone;
use crate::sys::dir_tree;
use crate::worker::tree::Delete;

const EXTENSION: &str = "trash";

#[derive(Clone)]
pub struct Trash {
    pub attempts: Attempts,
    pub runtime: Handle,
}

impl Trash {
    /// Returns the deletion's task, unless the directory was empty or missing. `owner` defaults to the directory's.
    pub fn discard(&self, dir: &Path, owner: Option<Owner>) -> io::Result<Option<JoinHandle<()>>> {
        match fs::remove_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            // A job with the agent's own account can put a link in its place.
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => return fs::remove_file(dir).map(|()| None),
            Err(error) if !is_gone(&error) => return Err(error),
            _ => return Ok(None),
        }
        let owner = owner.map_or_else(|| Owner::of_dir(dir), Ok)?;
        // Some earlier releases began a removal by making root the owner.
        let _ = lchown(dir, Some(owner.credentials.uid), None);
        dir_tree::make_writable(&dir_tree::open_dir(dir)?);
        let target = self.attempts.root().join(format!("{}.{EXTENSION}", Uuid::now_v7()));
        // On a full disk the rename may fail.
        let dir = if fs::rename(dir, &target).is_ok() { target } else { dir.to_owned() };
        Ok(Some(self.delete(dir, owner)))
    }

    /// Retries the deletions that failed, or that an earlier agent did not finish.
    pub fn sweep(&self) -> Vec<JoinHandle<()>> {
        let paths = fs::read_dir(self.attempts.root()).into_iter().flatten().flatten().map(|entry| entry.path());
        let dirs = paths.filter(|path| path.extension().is_some_and(|it| it == EXTENSION));
        dirs.filter_map(|dir| Owner::of_dir(&dir).ok().map(|owner| self.delete(dir, owner))).collect()
    }

    fn delete(&self, dir: PathBuf, owner: Owner) -> JoinHandle<()> {
        let workers = self.attempts.workers().clone();
        self.runtime.spawn(async move {
            let emptied = workers.run(&owner, Delete { dir: dir.clone(), entry: None }).await;
            if let Err(error) = emptied.and_then(|()| block_in_place(|| fs::remove_dir(&dir)))
                && !is_gone(&error)
            {
                let (dir, uid) = (dir.display(), owner.credentials.uid);
                tracing::warn!(%dir, uid, %error, "keeping files that their job's account could not delete");
            }
        })
    }
}
