//! Puts the version that an attempt resumes from into its work directory.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use proto::v1;
use tokio::task::block_in_place;

use super::Checkpoints;
use super::core::key_of;
use super::driver::Event;
use super::store::{MAX_TRIES, RETRY_DELAY, name_of};
use crate::agent::files::trees::{Temporary, TreeError};
use crate::agent::workers::Owner;
use crate::worker::manifest::restored_tree_entry;
use crate::worker::transfer::Strategy;

impl Checkpoints {
    /// Merges all shards of the attempt's version into its staged work directory. The lowest rank that wrote a file
    /// wins a name conflict.
    pub async fn restore(
        &self,
        (token, body): (u64, &v1::JobBody),
        owner: &Owner,
        into: &Path,
        manifest: &Path,
    ) -> Result<(), TreeError> {
        let (job_id, root) = (body.job_id, self.attempts.persistent_root(body));
        let _ = block_in_place(|| self.store.directories.track(token, job_id));
        let _ = self.events.send(Event::Track(v1::CheckpointDirectory { token, job_id, ..Default::default() }));
        let (trees, unlisted) = (&self.store.trees, || TreeError::Failed("the cluster no longer lists it".to_owned()));
        let (mut merged, mut restored, mut tries) = (None::<Temporary>, 0, 1);
        loop {
            // Each try gets the current holders, and fresh permits.
            let reply = self.sync_until_answered().await;
            let restore = reply.restores.iter().find(|restore| restore.token == token).ok_or_else(unlisted)?;
            for assignment in restore.shards.iter().rev().skip(restored) {
                let key = assignment.shard.as_ref().map(key_of).unwrap_or_default();
                let suspect = || drop(self.events.send(Event::Suspect(key)));
                let pulled = self.store.unpack(owner, assignment, &root, &suspect).await;
                if matches!(pulled, Err(TreeError::DiskFull)) {
                    self.store.prune_duplicates(job_id, token).await;
                }
                match (pulled, &merged) {
                    (Ok(tree), Some(merged)) => trees.merge(owner, tree, merged.dir(), Strategy::Shards).await?,
                    (Ok(tree), None) => merged = Some(tree),
                    (Err(error), _) if tries == MAX_TRIES => return Err(error),
                    (Err(_), _) => break,
                }
                (restored, tries) = (restored + 1, 1);
            }
            if restored >= restore.shards.len() {
                let merged = merged.ok_or_else(unlisted)?;
                trees.omit(owner, &merged, &restore.removed_paths).await?;
                trees.merge(owner, merged, into, Strategy::Restore(manifest.into())).await?;
                let first = restore.shards.iter().filter_map(|it| it.shard.as_ref().map(key_of)).find(|key| key.2 == 0);
                // Another node's shard may have replaced a file of that tree, and kept its size and time.
                let first = first.filter(|_| restore.shards.len() == 1);
                let entry = restored_tree_entry(&first.map(name_of).unwrap_or_default());
                return Ok(block_in_place(|| File::options().append(true).open(manifest)?.write_all(&entry))?);
            }
            tries += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
