//! Keeps the log's files on the disk while the log is open: writes those again that another program deleted, and goes on
//! in a new one where it emptied one. `log::deleted_files` recognises them.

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
    /// From time to time: looks whether the log's files are still there.
    pub(super) fn look_for_files(&mut self) -> Result<(), LogError> {
        let now = Instant::now();
        if cfg!(feature = "simulated") || now < self.next_look {
            return Ok(());
        }
        self.next_look = now + self.options.look_every;
        check_place(&self.dir)?;
        match self.write_deleted_again() {
            // They are deleted again meanwhile, perhaps with the whole directory: the next look tells.
            Err(LogError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(()),
            done => done,
        }
    }

    /// Before entries are acknowledged: a file without a name is lost with the process.
    pub(super) fn keep_its_name(&mut self) -> Result<(), LogError> {
        if has_no_name(&self.current.file.file) {
            self.next_look = Instant::now();
            return self.look_for_files();
        }
        Ok(())
    }

    fn write_deleted_again(&mut self) -> Result<(), LogError> {
        let mut names = Vec::new();
        for segment in self.closed.iter_mut().chain([&mut self.current]).filter(|it| it.file.is_gone(&self.dir)) {
            let again = match segment.file.write_again(&self.dir) {
                Ok(again) => Arc::new(again),
                // Tried again at the next look.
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
            self.votes = self.with_room(|it| VoteFiles::open(&it.dir, vote, it.durable()))?;
            names.push(self.dir.path.join("vote"));
        }
        if self.witness.is_gone(&self.dir) {
            self.witness = DurableOffsetFile::open(&self.dir);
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
