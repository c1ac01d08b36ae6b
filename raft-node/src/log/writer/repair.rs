//! Repairs an open log: recreates files that another program deleted, and starts a new segment if the current one was
//! emptied. `log::deleted_files` detects both cases.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use super::Writer;
use crate::log::LogError;
use crate::log::deleted_files::{check_place, has_no_name};
use crate::log::disk_space::is_full;
use crate::log::durable_offset::DurableOffsetFile;
use crate::log::vote::VoteFiles;

impl Writer {
    /// Periodically checks that the log's files still exist, and repairs them.
    pub(super) fn check_files(&mut self) -> Result<(), LogError> {
        let now = Instant::now();
        if cfg!(feature = "simulated") || now < self.next_file_check {
            return Ok(());
        }
        self.next_file_check = now + self.options.look_every;
        check_place(&self.dir)?;
        match self.recreate_deleted() {
            // The files were deleted again, perhaps with the whole directory. The next check handles that.
            Err(LogError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(()),
            done => done,
        }
    }

    /// Recreates the current segment if it was unlinked. Must precede acknowledgement, since its data would be lost at
    /// exit.
    pub(super) fn ensure_segment_linked(&mut self) -> Result<(), LogError> {
        if has_no_name(&self.current.file.file) {
            self.next_file_check = Instant::now();
            return self.check_files();
        }
        Ok(())
    }

    fn recreate_deleted(&mut self) -> Result<(), LogError> {
        let mut names = Vec::new();
        for segment in self.closed.iter_mut().chain([&mut self.current]).filter(|it| it.file.is_gone(&self.dir)) {
            let again = match segment.file.write_again(&self.dir) {
                Ok(again) => Arc::new(again),
                // The next check retries.
                Err(error) if is_full(&error) => return Ok(()),
                Err(error) => {
                    return Err(LogError::io("recreate the deleted file", &segment.file.path)(error));
                }
            };
            self.shared.view().segments.insert(again.number, again.clone());
            names.push(again.path.clone());
            segment.file = again;
        }
        self.leave_emptied()?;
        if self.votes.is_gone(&self.dir) {
            let vote = self.shared.view().vote;
            self.votes = self.retry_while_full(|it| VoteFiles::open(&it.dir, vote, it.durable()))?;
            names.push(self.dir.path.join("vote"));
        }
        if self.durable_file.is_gone(&self.dir) {
            self.durable_file = DurableOffsetFile::open(&self.dir);
            self.note_durable();
        }
        if !names.is_empty() {
            tracing::error!(
                ?names,
                "another program deleted or replaced files of this replica's log; rewriting them. Exclude every \
                 replica's directory from cleanup tools (cron, tmpfiles.d)"
            );
        }
        Ok(())
    }

    /// After a restart, entries in emptied files are lost. So new entries go to a new file, and once the old ones are
    /// purged, the emptied files are removed.
    fn leave_emptied(&mut self) -> Result<(), LogError> {
        if self.current.file.is_emptied() {
            self.roll()?;
        }
        let Some(newest) = self.closed.iter().rposition(|segment| segment.file.is_emptied()) else {
            self.shared.say_emptied(None);
            return Ok(());
        };
        let lost = self.closed.range(..=newest).filter_map(|segment| segment.max_index).max();
        if self.shared.say_emptied(lost) {
            tracing::error!(
                file = %self.closed[newest].file.path.display(), ?lost,
                "another program emptied files of this replica's log. A snapshot replaces them within seconds; \
                 do not restart the replica until then. Exclude every replica's directory from logrotate"
            );
        }
        if lost <= self.disk.purged.map(|id| id.index) {
            self.remove_purged_segments()?;
        }
        Ok(())
    }
}
