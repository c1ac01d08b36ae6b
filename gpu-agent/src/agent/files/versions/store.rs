//! Shards on the node's disk. Each is a stored tree, and has a descriptor in the agent's private directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use job_runtime::atomic_file::{self, Durability};
use proto::v1::PersistTrigger;
use proto::{Client, Message, v1};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::block_in_place;
use vocabulary::checkpoint::{INPUT_PREFIX, SEQUENCE_AFTER_EXIT, TREE_PREFIX, size_limit_message, tree_name};

use super::core::{Key, Operation, OperationError, is_pin, key_of};
use super::directories::Directories;
use super::watcher::Watchers;
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::files::inputs::Inputs;
use crate::agent::files::removals::remover::Remover;
use crate::agent::files::removals::voids_input;
use crate::agent::files::trees::{CaptureOrder, MAX_FREEZE, Pause, Summary, Temporary, TreeError, Trees};
use crate::agent::workers::Owner;
use crate::ipc::record::is_gone;
use crate::worker::transfer::{Captured, Layout, Moment, Purpose};

/// Networks fail briefly, and an epilog may kill all of a user's processes.
pub(super) const MAX_TRIES: u32 = 3;
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A capture after an exit waits 10 minutes for disk space. The job is held meanwhile, so the wait must end.
const MAX_SPACE_WAITS: u32 = 20;
/// Each try may read the whole directory.
const SPACE_WAIT: Duration = Duration::from_secs(30);

/// Of the new files that a job's recorded checkpoint takes along, if its directory persists only by default.
const MAX_BYTES_BESIDE_CHECKPOINT: u64 = 1 << 30;

/// A worker holds the catalog of each in memory.
const MAX_BASES: usize = 3;
/// They take the place of one other base, since most are small.
const MAX_PIN_BASES: usize = 2;

#[derive(Clone)]
pub(super) struct Store {
    dir: PathBuf,
    /// The extension of unsealed copies' descriptors, which are valid only during this boot.
    boot: String,
    pub trees: Trees,
    pub directories: Directories,
    pub watchers: Watchers,
    pub remover: Remover,
    attempts: Attempts,
    /// The job of each tree that has a catalog; `None` for a pin.
    persisted: Arc<Mutex<Jobs>>,
}

type Jobs = BTreeMap<Key, Option<u64>>;

pub(super) fn name_of((token, sequence, index): Key) -> String {
    tree_name(token, sequence, index)
}

pub(in crate::agent) fn summary_of(assignment: &v1::ShardAssignment) -> Summary {
    let shard = assignment.shard.clone().unwrap_or_default();
    Summary { bytes: shard.bytes, digest: shard.digest[..].try_into().unwrap_or_default() }
}

fn is_capture(operation: &Operation, trigger: PersistTrigger) -> bool {
    matches!(operation, Operation::Capture { shard, .. } if shard.persist() == trigger)
}

/// Other operations have a successor. If the capture after an exit is given up, the next attempt lacks the files.
fn waits_for_space(operation: &Operation, waits: u32) -> bool {
    is_capture(operation, PersistTrigger::Exit) && waits < MAX_SPACE_WAITS
}

/// The copies that were taken after the exit of one of the job's attempts before `token`.
fn earlier_exit_copies(persisted: &Jobs, job_id: u64, token: u64) -> Vec<Key> {
    let mut keys = Vec::new();
    for (&key, &job) in persisted {
        if job == Some(job_id) && key.0 < token && key.1 == SEQUENCE_AFTER_EXIT {
            keys.push(key);
        }
    }
    keys
}

/// The trees that are most likely to have the shard's files: its own, then the newest versions of its job or attempt, and
/// then the newest pins of its attempt. Those of the same rank come first.
fn choose_bases(persisted: &Jobs, own: Key, job_id: u64) -> Vec<Key> {
    let mut versions = Vec::new();
    let mut pins = Vec::new();
    for (&key, &job) in persisted.iter().rev() {
        if job.is_none() && key.0 == own.0 && key != own {
            pins.push(key);
        } else if key.0 == own.0 || job == Some(job_id) {
            versions.push(key);
        }
    }
    versions.sort_by_key(|key| (*key != own, key.2 != own.2));
    versions.truncate(if pins.is_empty() { MAX_BASES } else { MAX_BASES - 1 });
    pins.sort_by_key(|key| key.2 != own.2);
    versions.extend(pins.into_iter().take(MAX_PIN_BASES));
    versions
}

fn budget_message(new_bytes: u64) -> String {
    format!(
        "its {} MiB of new files exceed the budget for automatic copies, so they are saved later or at the exit \
         (--persist DIR has no budget)",
        new_bytes >> 20
    )
}

impl Store {
    pub fn new(data_dir: &Path, boot: &str, trees: Trees, directories: Directories, attempts: &Attempts) -> Self {
        Self {
            dir: data_dir.join("checkpoints"),
            boot: boot.to_owned(),
            trees,
            watchers: Watchers::new(attempts.clone(), directories.clone()),
            remover: Remover::new(attempts.clone(), directories.clone()),
            directories,
            attempts: attempts.clone(),
            persisted: Arc::default(),
        }
    }

    fn persisted(&self) -> MutexGuard<'_, Jobs> {
        self.persisted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remember(&self, shard: &v1::Shard) {
        if shard.persist() != PersistTrigger::None && !shard.is_empty {
            self.persisted().insert(key_of(shard), (!is_pin(shard)).then_some(shard.job_id));
        }
    }

    fn bases(&self, shard: &v1::Shard) -> Vec<String> {
        choose_bases(&self.persisted(), key_of(shard), shard.job_id).into_iter().map(name_of).collect()
    }

    /// Reads a shard for an attempt's work directory, which will have the path `root`.
    pub async fn unpack(
        &self,
        owner: &Owner,
        assignment: &v1::ShardAssignment,
        root: &Path,
        suspect: &impl Fn(),
    ) -> Result<Temporary, TreeError> {
        let (shard, expected) = (assignment.shard.clone().unwrap_or_default(), summary_of(assignment));
        if shard.persist() == PersistTrigger::None {
            let pull = |source| self.trees.pull(owner, source, Some(&expected), Purpose::Restore);
            return try_sources(assignment, pull, suspect).await;
        }
        let (bases, layout) = (self.bases(&shard), Layout::Unpacked { root: root.to_owned(), only: None });
        try_sources(assignment, |source| self.trees.pull_persisted(owner, source, &expected, &bases, &layout), suspect)
            .await
    }

    async fn capture_directory(&self, shard: &v1::Shard, max_bytes: u64) -> Result<v1::Shard, TreeError> {
        let key = key_of(shard);
        let token = key.0;
        let trigger = shard.persist();
        let is_exit = trigger == PersistTrigger::Exit;
        if is_exit && block_in_place(|| self.directories.was_pruned(token)) {
            return Err(TreeError::Refused("the node no longer has all files of the attempt".to_owned()));
        }
        let has_ended = (is_exit || is_pin(shard)) && block_in_place(|| self.attempts.has_ended(token));
        let _lock = if has_ended { self.hold_ended_directory(token, is_exit).await? } else { None };
        let (moment, budget, limit) = match trigger {
            PersistTrigger::Interval => {
                (self.watchers.moment(key), self.watchers.budget(token), self.watchers.freeze_limit(token))
            }
            _ if is_exit || has_ended => (Moment::AfterExit, None, Duration::ZERO),
            _ => (Moment::Now, None, MAX_FREEZE),
        };
        let saved = if is_exit { block_in_place(|| self.directories.track(token, shard.job_id)).ok() } else { None };
        // Nobody asked for the rest of the directory, so it must neither fail a save nor make it miss its grace period.
        let may_omit_rest =
            trigger == PersistTrigger::Request && block_in_place(|| self.attempts.persists_by_default(token));
        let budget = if may_omit_rest { Some(MAX_BYTES_BESIDE_CHECKPOINT) } else { budget };
        let name = name_of(key);
        let bases = self.bases(shard);
        let order = CaptureOrder {
            shard,
            name: &name,
            moment,
            bases: &bases,
            max_bytes,
            is_only_recorded: false,
            budget,
            saved,
        };
        let mut pause = Pause { limit, ..Pause::default() };
        let mut captured = self.trees.capture(order.clone(), &mut pause).await;
        let has_failed_early = captured.is_err() && pause.spent.is_zero();
        if may_omit_rest && (has_failed_early || matches!(captured, Ok(Captured::OverBudget { .. }))) {
            captured =
                self.trees.capture(CaptureOrder { is_only_recorded: true, budget: None, ..order }, &mut pause).await;
        }
        if !is_pin(shard) {
            self.watchers.note_capture(token, captured.as_ref().ok(), pause);
        }
        match captured? {
            Captured::Nothing => Ok(v1::Shard { bytes: 0, is_empty: true, ..shard.clone() }),
            Captured::Stored { bytes, .. } => Ok(v1::Shard { bytes, is_empty: false, ..shard.clone() }),
            Captured::OverBudget { new_bytes } => Err(TreeError::Refused(budget_message(new_bytes))),
        }
    }

    /// Nothing is deleted from the ended attempt's directory while the result lives.
    async fn hold_ended_directory(&self, token: u64, is_exit: bool) -> Result<Option<OwnedSemaphorePermit>, TreeError> {
        // A restart waits for this capture, so it runs beside the sync of the directory.
        if is_exit && block_in_place(|| self.directories.stays_for_capture(token)) {
            block_in_place(|| self.attempts.unpin_work(token))?;
            return Ok(None);
        }
        let lock = self.directories.lock(token).await;
        block_in_place(|| self.directories.end_capture_if_brief(token))?;
        // The capture leaves out what a seal deletes, and reports a directory that is gone.
        if let Err(error) = self.attempts.seal(token).await {
            tracing::debug!(token, %error, "failed to seal a directory before its capture");
        }
        Ok(lock)
    }

    async fn digest(&self, shard: &v1::Shard, reads_files: bool) -> Result<Summary, TreeError> {
        match shard.persist() {
            PersistTrigger::None => self.trees.digest(&name_of(key_of(shard))).await,
            _ => self.trees.catalog_digest(&name_of(key_of(shard)), reads_files).await,
        }
    }

    async fn replicate(&self, assignment: &v1::ShardAssignment, suspect: &impl Fn()) -> Result<(), TreeError> {
        let owner = self.trees.owner(&assignment.user).await.map_err(|failure| TreeError::Failed(failure.why))?;
        let (shard, expected) = (assignment.shard.clone().unwrap_or_default(), summary_of(assignment));
        if shard.persist() == PersistTrigger::None {
            return try_sources(assignment, |source| self.trees.replicate(&owner, source, &expected), suspect).await;
        }
        // Once a copy was found damaged, the trees that share its files may be too.
        let bases = if assignment.audits == 0 { self.bases(&shard) } else { Vec::new() };
        let pull = |source| self.trees.pull_persisted(&owner, source, &expected, &bases, &Layout::Stored);
        self.trees.store(try_sources(assignment, pull, suspect).await?, &name_of(key_of(&shard))).await
    }

    /// Returns the intact copies, and deletes the remains of others.
    pub fn load(&self) -> io::Result<Vec<v1::Shard>> {
        let trees: BTreeSet<String> = self.trees.names()?.into_iter().collect();
        let mut names = trees.clone();
        for entry in fs::read_dir(&self.dir).into_iter().flatten() {
            let path = entry?.path();
            names.extend(path.file_stem().and_then(|stem| stem.to_str()).map(str::to_owned));
            if path.extension().is_some_and(|extension| *extension != *self.boot) {
                let _ = fs::remove_file(path);
            }
        }
        let mut copies = Vec::new();
        for name in names.iter().filter(|name| name.starts_with(TREE_PREFIX)) {
            match self
                .descriptors(name)
                .iter()
                .map(fs::read)
                .find(|read| !read.as_ref().is_err_and(is_gone))
                .transpose()
            {
                Ok(bytes) => match bytes.and_then(|bytes| v1::Shard::decode(&bytes[..]).ok()) {
                    Some(shard) if name_of(key_of(&shard)) == *name && (shard.is_empty || trees.contains(name)) => {
                        copies.push(shard)
                    }
                    _ => self.delete_named(name),
                },
                Err(error) => tracing::warn!(name, %error, "failed to read a checkpoint's descriptor"),
            }
        }
        copies.iter().for_each(|shard| self.remember(shard));
        Ok(copies)
    }

    /// A copy of an input gets its name once it is synced. Its descriptor only names the job that it came from.
    pub fn load_inputs(&self) -> io::Result<Vec<String>> {
        Ok(self.trees.names()?.into_iter().filter(|name| name.starts_with(INPUT_PREFIX)).collect())
    }

    pub async fn pull_input(&self, client: &Client, assignment: &v1::InputAssignment) -> Result<(), TreeError> {
        let v1::InputAssignment { name, job_id, user, node_id, input } = assignment;
        let owner = self.trees.owner(user).await.map_err(|failure| TreeError::Failed(failure.why))?;
        let inputs = Inputs {
            client,
            trees: &self.trees,
            owner: &owner,
            job_id: *job_id,
            node_id: *node_id,
            purpose: Purpose::InputCopy,
        };
        let input = input.clone().unwrap_or_default();
        self.trees.store(inputs.gather(&input).await?, name).await?;
        let describe = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
            atomic_file::write_private(&self.dir.join(name), input.job_id.to_string().as_bytes(), Durability::Full)
        };
        if let Err(error) = block_in_place(describe) {
            tracing::warn!(name, %error, "failed to record the job of an input's copy");
        }
        Ok(())
    }

    /// Whether one of the orders has made this copy of an input useless. A copy of unknown origin stays.
    pub fn is_removed_input(&self, name: &str, removals: &[v1::FileRemoval]) -> bool {
        let token = name.strip_prefix(INPUT_PREFIX).and_then(|rest| rest.split('-').next()?.parse().ok());
        let job_id = fs::read_to_string(self.dir.join(name)).ok().and_then(|text| text.parse().ok());
        job_id.zip(token).is_some_and(|(job_id, token)| removals.iter().any(|it| voids_input(it, job_id, token)))
    }

    /// Of the sealed and of the unsealed copy.
    fn descriptors(&self, name: &str) -> [PathBuf; 2] {
        [self.dir.join(name), self.dir.join(name).with_extension(&self.boot)]
    }

    pub fn persist(&self, shard: &v1::Shard) -> io::Result<()> {
        self.remember(shard);
        let [sealed, unsealed] = self.descriptors(&name_of(key_of(shard)));
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        if shard.digest.is_empty() {
            return fs::write(unsealed, shard.encode_to_vec());
        }
        atomic_file::write_private(&sealed, &shard.encode_to_vec(), Durability::Full)?;
        let _ = fs::remove_file(unsealed);
        self.dir.parent().map_or(Ok(()), atomic_file::sync_dir)
    }

    pub fn delete(&self, key: Key) {
        self.persisted().remove(&key);
        self.delete_named(&name_of(key));
    }

    pub fn delete_named(&self, name: &str) {
        let results = self.descriptors(name).map(fs::remove_file).into_iter().chain([self.trees.remove(name)]);
        if let Some(error) = results.filter_map(Result::err).find(|error| !is_gone(error)) {
            tracing::warn!(name, %error, "failed to delete a stored copy");
        }
    }

    /// Makes room for the attempt `token`. Deletes the files of the job's earlier attempts from their work directories,
    /// if this node also has them in an intact copy. Returns whether it deleted any.
    pub async fn prune_duplicates(&self, job_id: u64, token: u64) -> bool {
        let keys = earlier_exit_copies(&self.persisted(), job_id, token);
        let mut has_pruned = false;
        for key in keys {
            // In a gang, the copy may be of another node's directory.
            let is_own = block_in_place(|| self.directories.captured_shard(key.0, job_id)) == Some(key.2);
            if is_own && self.has_intact_copy(key).await {
                tracing::info!(token = key.0, "deleting files that a checkpoint also has, because the disk is full");
                let directory = v1::CheckpointDirectory { token: key.0, job_id, ..Default::default() };
                has_pruned |= self.directories.prune(directory).await;
            }
        }
        has_pruned
    }

    /// Whether the copy is sealed, and all of its files match their digests. Any error counts as no.
    async fn has_intact_copy(&self, key: Key) -> bool {
        let [sealed, _] = self.descriptors(&name_of(key));
        let Ok(descriptor) = block_in_place(|| fs::read(sealed)) else { return false };
        let Ok(shard) = v1::Shard::decode(&descriptor[..]) else { return false };
        self.digest(&shard, true).await.is_ok_and(|summary| summary.digest == shard.digest[..])
    }

    /// Returns whether it freed any space for an operation that found the disk full.
    async fn make_room(&self, operation: &Operation) -> bool {
        let shard = match operation {
            Operation::Capture { shard, .. } | Operation::Seal(shard) | Operation::Verify(shard) => shard,
            Operation::Pull(v1::ShardAssignment { shard: Some(shard), .. }) => shard,
            Operation::Pull(_) => return false,
        };
        let has_pruned = self.prune_duplicates(shard.job_id, key_of(shard).0).await;
        let has_released =
            is_capture(operation, PersistTrigger::Exit) && block_in_place(|| self.directories.release_reserve());
        has_pruned || has_released
    }

    /// Calls `suspect` if another node's copy seems corrupt.
    pub async fn run(&self, operation: Operation, suspect: impl Fn()) -> Result<v1::Shard, OperationError> {
        // A periodic version has missed its moment by then, and the next one follows soon.
        let is_periodic = is_capture(&operation, PersistTrigger::Interval);
        let mut space_waits = 0;
        let mut tries = if is_periodic { MAX_TRIES } else { 1 };
        let error = loop {
            match self.try_run(&operation, &suspect).await {
                Ok(shard) => return Ok(shard),
                Err(TreeError::Unreachable(_) | TreeError::Failed(_)) if tries < MAX_TRIES => tries += 1,
                Err(TreeError::DiskFull) => {
                    if self.make_room(&operation).await && tries < MAX_TRIES {
                        tries += 1;
                    } else if waits_for_space(&operation, space_waits) {
                        tracing::warn!("waiting for disk space to save the persistent directory of an ended attempt");
                        space_waits += 1;
                        tokio::time::sleep(SPACE_WAIT).await;
                    } else {
                        break TreeError::DiskFull;
                    }
                }
                Err(error) => break error,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        let is_transient = matches!(error, TreeError::Unreachable(_) | TreeError::Failed(_) | TreeError::DiskFull);
        let blocks_restart = is_capture(&operation, PersistTrigger::Exit)
            && !matches!(error, TreeError::Refused(_) | TreeError::NotFound(_));
        let message = match (error, operation) {
            (TreeError::TooLarge, Operation::Capture { max_bytes, .. }) => size_limit_message(max_bytes),
            (error, _) => error.to_string(),
        };
        Err(OperationError { message, is_transient, blocks_restart })
    }

    async fn try_run(&self, operation: &Operation, suspect: &impl Fn()) -> Result<v1::Shard, TreeError> {
        let sealed = match operation {
            Operation::Capture { shard, max_bytes } if shard.persist() != PersistTrigger::None => {
                return self.capture_directory(shard, *max_bytes).await;
            }
            Operation::Capture { shard, max_bytes } => {
                let key = key_of(shard);
                let saved = block_in_place(|| self.directories.track(key.0, shard.job_id)).ok();
                return match self.trees.save_version(key.0, &shard.path, &name_of(key), *max_bytes, saved).await {
                    Err(TreeError::NotFound(_)) => Ok(v1::Shard { is_empty: true, ..shard.clone() }),
                    bytes => Ok(v1::Shard { bytes: bytes?, ..shard.clone() }),
                };
            }
            Operation::Verify(shard) => {
                let is_intact = shard.is_empty || self.digest(shard, true).await?.digest == shard.digest[..];
                return if is_intact { Ok(shard.clone()) } else { Err(TreeError::Corrupt) };
            }
            Operation::Seal(shard) if shard.is_empty => v1::Shard { digest: vec![0; 32].into(), ..shard.clone() },
            Operation::Seal(shard) => {
                let name = name_of(key_of(shard));
                // The sync is never cancelled, because a retry would not see its error.
                let (synced, summary) = tokio::join!(self.trees.sync(&name), self.digest(shard, false));
                let Summary { bytes, digest } = synced.and(summary)?;
                v1::Shard { bytes, digest: digest.to_vec().into(), ..shard.clone() }
            }
            Operation::Pull(assignment) => {
                self.replicate(assignment, suspect).await?;
                assignment.shard.clone().unwrap_or_default()
            }
        };
        block_in_place(|| self.persist(&sealed)).map_err(|error| TreeError::Failed(error.to_string()))?;
        Ok(sealed)
    }
}

/// Pulls a shard from the first source that has it intact.
pub(in crate::agent) async fn try_sources<'a, T, F: Future<Output = Result<T, TreeError>>>(
    assignment: &'a v1::ShardAssignment,
    pull: impl Fn(&'a v1::TreeSource) -> F,
    suspect: &impl Fn(),
) -> Result<T, TreeError> {
    let mut result = Err(TreeError::Unreachable("no reachable node has a copy".to_owned()));
    for source in &assignment.sources {
        result = pull(source).await;
        match &result {
            Ok(_) | Err(TreeError::DiskFull) => break,
            Err(error @ (TreeError::Corrupt | TreeError::NotFound(_))) => {
                tracing::warn!(node = source.node, %error, "a checkpoint's copy is unusable");
                suspect();
            }
            Err(_) => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_save_after_exit_waits_for_disk_space_up_to_a_retry_limit() {
        let capture = |trigger: PersistTrigger| Operation::Capture {
            shard: v1::Shard { persist: trigger.into(), ..Default::default() },
            max_bytes: 0,
        };
        assert!(waits_for_space(&capture(PersistTrigger::Exit), 0));
        assert!(!waits_for_space(&capture(PersistTrigger::Exit), MAX_SPACE_WAITS));
        for trigger in [PersistTrigger::None, PersistTrigger::Request, PersistTrigger::Interval] {
            assert!(!waits_for_space(&capture(trigger), 0));
        }
    }

    #[test]
    fn earlier_exit_copies_lists_only_the_same_jobs_earlier_attempts() {
        let (job, other_job, exit) = (Some(1), Some(2), SEQUENCE_AFTER_EXIT);
        let persisted =
            BTreeMap::from([((3, 1, 0), job), ((4, exit, 0), job), ((5, exit, 0), other_job), ((6, exit, 0), job)]);
        assert_eq!(earlier_exit_copies(&persisted, 1, 6), [(4, exit, 0)]);
    }

    #[test]
    fn pins_and_versions_of_an_attempt_are_bases_of_each_other() {
        let versions = [((3, 1, 0), Some(1)), ((4, 10, 0), Some(1)), ((5, 1, 0), Some(2))];
        let pins = [(3, 2, 0), (4, 11, 0), (4, 12, 0), (4, 13, 0)].map(|key| (key, None));
        let persisted: Jobs = versions.into_iter().chain(pins).collect();
        assert_eq!(choose_bases(&persisted, (4, 20, 0), 1), [(4, 10, 0), (3, 1, 0), (4, 13, 0), (4, 12, 0)]);
        assert_eq!(choose_bases(&persisted, (4, 11, 0), 99), [(4, 11, 0), (4, 10, 0), (4, 13, 0), (4, 12, 0)]);
    }
}
