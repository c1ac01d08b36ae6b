//! Stores each read-only input once for each user, in `attempts/inputs/`.
//!
//! An entry is a directory of the agent, which only its user's account can enter. So no job can redirect `content`, the
//! input's file or directory. The file `origin` beside it is written last and deleted first, and its time is the entry's
//! last use. `TOKEN.mounts` lists the entries that an attempt uses, also for the next agent.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use job_runtime::atomic_file::{self, Durability};
use proto::v1;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, block_in_place};
use vocabulary::removal::is_everything;

use super::overlap;
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::data_dir::trash::Trash;
use crate::agent::files::removals::concerns;
use crate::agent::workers::Owner;
use crate::ipc::record::is_gone;
use crate::sys::disk_space::DiskSpace;
use crate::sys::{dir_tree, private_dir};

const DIR: &str = "inputs";
const CONTENT: &str = "content";
const ORIGIN: &str = "origin";
const MOUNTS_EXTENSION: &str = "mounts";
const MAX_IDLE: Duration = Duration::from_secs(7 * 24 * 3_600);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// A file or a directory on the node.
    pub source: PathBuf,
    /// Relative to the work directory.
    pub path: PathBuf,
}

/// Tells which orders of `ares rm` concern an entry.
#[derive(Serialize, Deserialize)]
pub(super) struct Origin {
    pub job_id: u64,
    pub path: PathBuf,
    /// The token of the attempt that filled the entry. The entry already lacks what earlier orders removed.
    pub first_reader: u64,
}

impl Origin {
    fn is_removed_by(&self, removal: &v1::FileRemoval) -> bool {
        let names_path = removal.paths.iter().any(|path| overlap(Path::new(path), &self.path));
        concerns(removal, self.job_id, self.first_reader) && (names_path || is_everything(&removal.paths))
    }
}

pub(super) struct Entry<'a> {
    attempts: &'a Attempts,
    dir: PathBuf,
}

impl<'a> Entry<'a> {
    pub fn new(attempts: &'a Attempts, owner: &Owner, path: &Path, located: &v1::LocateInputReply) -> Self {
        let removed: BTreeSet<&str> =
            located.removed_paths.iter().map(String::as_str).filter(|it| overlap(Path::new(it), path)).collect();
        let key = serde_json::json!([owner.user, owner.credentials.uid, located.content_key, path.to_str(), removed]);
        let hash = blake3::hash(key.to_string().as_bytes());
        Self { attempts, dir: root(attempts).join(hex::encode(&hash.as_bytes()[..16])) }
    }

    pub fn content(&self) -> PathBuf {
        self.dir.join(CONTENT)
    }

    pub fn is_complete(&self) -> bool {
        self.last_use().is_some() && self.content().symlink_metadata().is_ok()
    }

    /// Moves the synced files into the entry, which the caller has claimed.
    pub fn fill(&self, files: &Path, owner: &Owner, origin: &Origin) -> io::Result<()> {
        // A crash may have left a part of it.
        self.discard()?;
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        if owner.credentials.uid != rustix::process::geteuid().as_raw() {
            private_dir::admit_only(&self.dir, owner.credentials.uid, owner.credentials.gid)?;
        }
        fs::rename(files, self.content())?;
        atomic_file::sync_dir(&self.dir)?;
        atomic_file::write_private(&self.dir.join(ORIGIN), &serde_json::to_vec(origin)?, Durability::Full)?;
        atomic_file::sync_dir(&root(self.attempts))
    }

    /// `None` for an incomplete entry.
    fn last_use(&self) -> Option<SystemTime> {
        self.dir.join(ORIGIN).metadata().and_then(|meta| meta.modified()).ok()
    }

    fn is_expired(&self) -> bool {
        self.last_use().is_none_or(|time| time.elapsed().is_ok_and(|idle| idle > MAX_IDLE))
    }

    fn origin(&self) -> Option<Origin> {
        serde_json::from_slice(&fs::read(self.dir.join(ORIGIN)).ok()?).ok()
    }

    /// Returns the task that frees the space.
    fn discard(&self) -> io::Result<Option<JoinHandle<()>>> {
        if !self.dir.try_exists()? {
            return Ok(None);
        }
        dir_tree::remove(&self.dir.join(ORIGIN))?;
        atomic_file::sync_dir(&self.dir)?;
        let trash = Trash { attempts: self.attempts.clone(), runtime: Handle::current() };
        let deletion = trash.discard(&self.content(), None)?;
        // On a full disk the content is deleted in place, and the next eviction removes the rest.
        if self.content().symlink_metadata().is_err() {
            dir_tree::remove(&self.dir)?;
        }
        Ok(deletion)
    }

    /// Waits until the space is free. Returns false if an attempt uses the entry.
    async fn delete_if_unused(&self) -> io::Result<bool> {
        let deletion = {
            let _lock = block_in_place(|| lock(self.attempts))?;
            if block_in_place(|| used_sources(self.attempts))?.contains(&self.content()) {
                return Ok(false);
            }
            block_in_place(|| self.discard())?
        };
        if let Some(deletion) = deletion {
            let _ = deletion.await;
        }
        Ok(true)
    }
}

fn root(attempts: &Attempts) -> PathBuf {
    attempts.root().join(DIR)
}

fn mounts_file(attempts: &Attempts, token: u64) -> PathBuf {
    root(attempts).join(format!("{token}.{MOUNTS_EXTENSION}"))
}

/// Keeps a claim from falling between an eviction's check and its deletion.
fn lock(attempts: &Attempts) -> io::Result<File> {
    let dir = File::open(root(attempts))?;
    flock(&dir, FlockOperation::LockExclusive)?;
    Ok(dir)
}

fn list(attempts: &Attempts) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(root(attempts)) {
        Err(error) if is_gone(&error) => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn entries(attempts: &Attempts) -> io::Result<Vec<Entry<'_>>> {
    let dirs = list(attempts)?.into_iter().filter(|path| path.extension().is_none() && path.is_dir());
    Ok(dirs.map(|dir| Entry { attempts, dir }).collect())
}

/// The attempts that have claimed entries.
pub(in crate::agent::files) fn readers(attempts: &Attempts) -> io::Result<Vec<u64>> {
    let files = list(attempts)?.into_iter().filter(|path| path.extension().is_some_and(|it| it == MOUNTS_EXTENSION));
    Ok(files.filter_map(|file| file.file_stem()?.to_str()?.parse().ok()).collect())
}

fn used_sources(attempts: &Attempts) -> io::Result<BTreeSet<PathBuf>> {
    let mut sources = BTreeSet::new();
    for token in readers(attempts)? {
        sources.extend(mounts(attempts, token)?.into_iter().map(|mount| mount.source));
    }
    Ok(sources)
}

/// What to mount for an attempt, from the end of its staging until it has ended.
pub fn mounts(attempts: &Attempts, token: u64) -> io::Result<Vec<Mount>> {
    match fs::read(mounts_file(attempts, token)) {
        Err(error) if is_gone(&error) => Ok(Vec::new()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}

/// Sets the attempt's [`mounts`], whose entries then stay. They need not exist yet.
pub(super) fn claim(attempts: &Attempts, token: u64, mounts: &[Mount]) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o711).create(root(attempts))?;
    let _lock = lock(attempts)?;
    atomic_file::write_private(&mounts_file(attempts, token), &serde_json::to_vec(mounts)?, Durability::Unsynced)
}

/// Ends the attempt's claim, unless its processes may still run.
pub(in crate::agent::files) fn release(attempts: &Attempts, token: u64) {
    let file = mounts_file(attempts, token);
    if !file.exists() || attempts.may_run(token) {
        return;
    }
    // A power cut may have damaged the list.
    for mount in mounts(attempts, token).unwrap_or_default() {
        let _ = File::open(mount.source.with_file_name(ORIGIN)).and_then(|it| it.set_modified(SystemTime::now()));
    }
    let _ = fs::remove_file(file);
}

/// The least recently used comes first.
fn unused_entries(attempts: &Attempts) -> io::Result<Vec<Entry<'_>>> {
    let used = used_sources(attempts)?;
    let mut entries = entries(attempts)?;
    entries.retain(|entry| !used.contains(&entry.content()));
    entries.sort_by_cached_key(Entry::last_use);
    Ok(entries)
}

/// Deletes the unused entries that have expired, and others while the disk is short of space. Returns whether unused
/// entries are left.
pub async fn evict(attempts: &Attempts) -> bool {
    let is_short = || DiskSpace::at(attempts.root()).is_ok_and(|space| space.to_free().is_some());
    for entry in block_in_place(|| unused_entries(attempts)).unwrap_or_default() {
        if !block_in_place(|| entry.is_expired() || is_short()) {
            return true;
        }
        if let Err(error) = entry.delete_if_unused().await {
            tracing::warn!(dir = %entry.dir.display(), %error, "failed to evict a read-only input");
        }
    }
    false
}

/// Deletes the entries with files that the order names. Returns false if that has to be tried again.
pub(in crate::agent::files) async fn remove(attempts: &Attempts, removal: &v1::FileRemoval) -> bool {
    let Ok(entries) = block_in_place(|| entries(attempts)) else { return false };
    let mut is_done = true;
    for entry in entries {
        if block_in_place(|| entry.origin()).is_some_and(|origin| origin.is_removed_by(removal)) {
            is_done &= entry.delete_if_unused().await.unwrap_or(false);
        }
    }
    is_done
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::credentials::Credentials;

    fn owner(user: &str) -> Owner {
        Owner { user: user.into(), credentials: Credentials::current().unwrap() }
    }

    /// An entry with one file of job 17, which the attempt 5 has read.
    fn filled<'a>(attempts: &'a Attempts, path: &str) -> Entry<'a> {
        let entry = Entry::new(attempts, &owner("ann"), Path::new(path), &Default::default());
        claim(attempts, 5, &[Mount { source: entry.content(), path: path.into() }]).unwrap();
        let file = attempts.root().join("file");
        fs::write(&file, path).unwrap();
        entry.fill(&file, &owner("ann"), &Origin { job_id: 17, path: path.into(), first_reader: 5 }).unwrap();
        entry
    }

    #[test]
    fn an_entry_depends_on_its_user_its_content_and_the_removals_within_it() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let content = |user: &str, key: &str, removed: &str| {
            let removed_paths = vec![removed.to_owned()];
            let located = v1::LocateInputReply { content_key: key.into(), removed_paths, ..Default::default() };
            Entry::new(&attempts, &owner(user), Path::new("model"), &located).content()
        };
        let first = content("ann", "1", "out");
        assert_eq!(first, content("ann", "1", "model-2"));
        for other in [content("bob", "1", "out"), content("ann", "2", "out"), content("ann", "1", "model/old")] {
            assert_ne!(first, other);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_old_entry_is_evicted_only_if_no_attempt_uses_it() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let entry = filled(&attempts, "model");
        let age = || File::open(entry.dir.join(ORIGIN)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        age();
        assert!(!evict(&attempts).await && entry.is_complete());
        release(&attempts, 5);
        assert!(!entry.is_expired(), "the end of a reader is a use");
        age();
        assert!(!evict(&attempts).await && !entry.dir.exists());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_removal_deletes_the_older_entries_that_it_overlaps_once_they_are_unused() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let order = |token, job, path: &str| v1::FileRemoval {
            token,
            jobs: vec![v1::RemovedJobs { first: job, last: job }],
            paths: vec![path.to_owned()],
            ..Default::default()
        };
        for path in [".", "out", "out/model", "out/model/part"] {
            let entry = filled(&attempts, "out/model");
            assert!(!remove(&attempts, &order(6, 17, path)).await);
            release(&attempts, 5);
            for unrelated in [order(4, 17, path), order(6, 18, path), order(6, 17, "out/other")] {
                assert!(remove(&attempts, &unrelated).await && entry.is_complete());
            }
            assert!(remove(&attempts, &order(6, 17, path)).await && !entry.dir.exists(), "{path}");
        }
    }
}
