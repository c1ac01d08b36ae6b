//! Syncs the files of an ended attempt in the background, and records that it did. After a reboot, the results of an
//! attempt without that record may be incomplete.

use std::fs::{self, File};
use std::io;

use job_runtime::atomic_file::sync_dir;
use tokio::task::block_in_place;

use super::attempts::{Attempts, PART};
use crate::agent::workers::Owner;
use crate::ipc::record::{Cause, Exit, ExitRecord, Outcome, is_damaged, is_gone};
use crate::sys::dir_tree;
use crate::worker::manifest;
use crate::worker::seal::Seal;

/// An empty file in the attempt's directory.
pub(super) const SYNCED: &str = "synced";
/// An epilog may kill all of the user's processes.
const MAX_TRIES: usize = 3;

pub const UNSYNCED: &str = "the node lost power or rebooted before the job's files were synced: they may be incomplete";

impl Attempts {
    /// Moves the directory home, removes what is no result, and syncs the rest. Repeating it has no effect.
    pub async fn seal(&self, token: u64) -> io::Result<()> {
        block_in_place(|| self.unpin_work(token))?;
        let Some(owner) = block_in_place(|| self.unsealed_owner(token))? else { return Ok(()) };
        let (dir, manifest) = (self.dir(token), self.dir(token).join(manifest::FILE));
        // The capture after the exit must be able to tell what the job deleted from what is removed here.
        let only_syncs = block_in_place(|| self.path_to_capture(token)).is_some();
        let aliases = block_in_place(|| self.work_names(token));
        let may_be_incomplete = block_in_place(|| !self.read_record(token).is_ok_and(|it| it.boot == self.boot()));
        let mut tries = 1;
        let keeps_manifest = loop {
            let manifest = (!only_syncs).then(|| manifest.clone());
            let seal = Seal { dir: self.home(token), manifest, aliases: aliases.clone(), may_be_incomplete };
            match self.workers().run(&owner, seal).await {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && tries < MAX_TRIES => tries += 1,
                result => break result?,
            }
        };
        block_in_place(|| {
            if keeps_manifest {
                fs::rename(&manifest, dir.join(manifest::SEALED_FILE))?;
            } else if !only_syncs {
                dir_tree::remove(&manifest)?;
            }
            if self.awaits_sync(token) && self.has_files(token)? {
                File::open(dir.join(PART))?.sync_all()?;
                File::create(dir.join(SYNCED))?;
                sync_dir(&dir)?;
                sync_dir(self.root())?;
            }
            Ok(())
        })
    }

    fn unsealed_owner(&self, token: u64) -> io::Result<Option<Owner>> {
        let has_work = self.dir(token).join(manifest::FILE).exists()
            || self.has_files(token).unwrap_or(false) && self.awaits_sync(token);
        has_work.then(|| self.owner(token)).transpose()
    }

    fn awaits_sync(&self, token: u64) -> bool {
        !self.dir(token).join(SYNCED).exists()
            && self.read_record(token).is_ok_and(|record| record.syncs_results && record.boot == self.boot())
    }

    /// Whether the work directory may have lost writes in a power cut or a reboot.
    pub fn may_have_lost_writes(&self, token: u64) -> bool {
        !self.dir(token).join(SYNCED).exists()
            && !self.read_record(token).is_ok_and(|record| record.boot == self.boot())
    }

    /// Whether a rank succeeded in an earlier boot, and left files that may not have reached the disk.
    pub fn has_unsynced_results(&self, token: u64) -> bool {
        let is_at_risk = || match self.read_record(token) {
            Ok(record) => record.syncs_results && record.boot != self.boot(),
            Err(error) => is_gone(&error) || is_damaged(&error),
        };
        let has_succeeded = |entry: fs::DirEntry| {
            entry.file_name().to_string_lossy().parse::<u32>().is_ok()
                && ExitRecord::read(&entry.path()).ok().flatten().is_some_and(|record| {
                    matches!(record.outcome, Outcome::Exited { exit: Exit::OK, cause: Cause::Own, .. })
                })
        };
        !self.dir(token).join(SYNCED).exists()
            && is_at_risk()
            && self.has_files(token).unwrap_or(false)
            && fs::read_dir(self.dir(token)).into_iter().flatten().flatten().any(has_succeeded)
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::DesiredLease;

    use super::*;
    use crate::agent::data_dir::attempts::AttemptRecord;
    use crate::ipc::record::{Containment, EXIT};

    #[test]
    fn results_count_as_possibly_incomplete_only_if_not_synced_before_a_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap().with_boot("new");
        for (token, boot, syncs_results, code, empty_file, expected) in [
            (1, "old", true, 0, None, true),
            (2, "old", true, 0, Some(PART), true),
            (3, "old", true, 0, Some(SYNCED), false),
            (4, "old", true, 1, None, false),
            (5, "old", false, 0, None, false),
            (6, "new", true, 0, None, false),
        ] {
            let record = AttemptRecord::new(&DesiredLease::default(), 0, true, boot, Containment::Weak);
            attempts.make(token, &AttemptRecord { syncs_results, ..record }, None).unwrap();
            let exit = Exit { code, signal: 0 };
            let outcome = Outcome::Exited { exit, cause: Cause::Own, at: 0, used: Default::default() };
            let ended = serde_json::to_vec(&ExitRecord::new(outcome, 0)).unwrap();
            fs::write(attempts.make_rank(token, 0, None).unwrap().0.join(EXIT), ended).unwrap();
            for name in empty_file.into_iter().chain(["work/model"]) {
                fs::write(attempts.dir(token).join(name), "").unwrap();
            }
            assert_eq!(attempts.has_unsynced_results(token), expected, "{token}");
            assert_eq!(attempts.awaits_sync(token), boot == "new", "{token}");
        }
    }
}
