//! Puts the version that an attempt resumes from into its work directory.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use proto::v1;
use tokio::task::block_in_place;

use super::Checkpoints;
use super::core::{Key, key_of};
use super::driver::Event;
use super::store::{MAX_TRIES, RETRY_DELAY, name_of};
use crate::agent::files::staging::Placement;
use crate::agent::files::trees::{Temporary, TreeError};
use crate::agent::workers::Owner;
use crate::worker::manifest::restored_tree_entry;
use crate::worker::transfer::{MarkOwn, Strategy};

fn unlisted() -> TreeError {
    TreeError::Failed("the cluster no longer lists it".to_owned())
}

impl Checkpoints {
    /// Merges all shards of the attempt's version into its staged work directory. If several nodes wrote a path of a
    /// persistent directory, each gets back its own. Otherwise the lowest rank that wrote it wins.
    pub async fn restore(
        &self,
        Placement { token, node_rank, .. }: Placement,
        body: &v1::JobBody,
        owner: &Owner,
        into: &Path,
        manifest: &Path,
    ) -> Result<(), TreeError> {
        let job_id = body.job_id;
        let _ = block_in_place(|| self.store.directories.track(token, job_id));
        let _ = self.events.send(Event::Track(v1::CheckpointDirectory { token, job_id, ..Default::default() }));
        let version = self.version_to_restore(token).await?;
        let shards: Vec<v1::Shard> = version.shards.iter().filter_map(|it| it.shard.clone()).collect();
        let root = self.attempts.persistent_root(body);
        let mut reader = ShardReader { checkpoints: self, token, job_id, owner, root, version };

        let merged = reader.merge_shards(&shards, node_rank).await?;
        self.store.trees.omit(owner, &merged, &reader.version.removed_paths).await?;
        self.store.trees.merge(owner, merged, into, Strategy::Restore(manifest.into())).await?;
        // Another node's shard may have replaced a file of that tree, and kept its size and time.
        let tree = match &shards[..] {
            [only] if key_of(only).2 == 0 => name_of(key_of(only)),
            _ => String::new(),
        };
        Ok(block_in_place(|| File::options().append(true).open(manifest)?.write_all(&restored_tree_entry(&tree)))?)
    }

    /// With the current holders, and fresh permits.
    async fn version_to_restore(&self, token: u64) -> Result<v1::SnapshotRestore, TreeError> {
        let reply = self.sync_until_answered().await;
        reply.restores.iter().find(|restore| restore.token == token).cloned().ok_or_else(unlisted)
    }
}

struct ShardReader<'a> {
    checkpoints: &'a Checkpoints,
    token: u64,
    job_id: u64,
    owner: &'a Owner,
    /// Where the job will see its directory.
    root: PathBuf,
    version: v1::SnapshotRestore,
}

impl ShardReader<'_> {
    /// `shards` are in the order of their ranks.
    async fn merge_shards(&mut self, shards: &[v1::Shard], node_rank: u32) -> Result<Temporary, TreeError> {
        let Checkpoints { store, attempts, .. } = self.checkpoints;
        let is_own = |shard: &&v1::Shard| key_of(shard).2 == node_rank && shard.persist() != v1::PersistTrigger::None;
        let own = match shards.iter().find(is_own) {
            Some(shard) => Some(self.read(key_of(shard)).await?),
            None => None,
        };
        let mut merged: Option<Temporary> = None;
        for shard in shards.iter().rev().filter(|shard| !is_own(shard)) {
            let tree = self.read(key_of(shard)).await?;
            // Each shard is compared, since one that agrees with this node's could hide another that does not.
            if let Some(own) = &own {
                let mark = MarkOwn { own: own.dir().to_owned(), other: tree.dir().to_owned() };
                attempts.workers().run(self.owner, mark).await?;
            }
            match &merged {
                Some(merged) => store.trees.merge(self.owner, tree, merged.dir(), Strategy::Shards).await?,
                None => merged = Some(tree),
            }
        }
        let Some(merged) = merged else { return own.ok_or_else(unlisted) };
        if let Some(own) = own {
            store.trees.merge(self.owner, own, merged.dir(), Strategy::Shards).await?;
        }
        Ok(merged)
    }

    async fn read(&mut self, key: Key) -> Result<Temporary, TreeError> {
        let Checkpoints { store, events, .. } = self.checkpoints;
        let suspect = || drop(events.send(Event::Suspect(key)));
        let mut tries = 1;
        loop {
            let assignment = self.version.shards.iter().find(|it| it.shard.as_ref().map(key_of) == Some(key));
            let pulled = store.unpack(self.owner, assignment.ok_or_else(unlisted)?, &self.root, &suspect).await;
            if matches!(pulled, Err(TreeError::DiskFull)) {
                store.prune_duplicates(self.job_id, self.token).await;
            }
            if pulled.is_ok() || tries == MAX_TRIES {
                return pulled;
            }
            tries += 1;
            tokio::time::sleep(RETRY_DELAY).await;
            self.version = self.checkpoints.version_to_restore(self.token).await?;
        }
    }
}
