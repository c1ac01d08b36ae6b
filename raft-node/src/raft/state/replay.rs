//! Applies the rest of a stopped replica's log without a group, for a replica whose group is gone.

use std::io;

use super::machine::Shared;
use crate::log::LogReader;
use crate::log::storage::to_entry;

/// Bytes of entries that are read at once.
const READ_BATCH_BYTES: usize = 1 << 20;

impl Shared {
    /// Applies every entry in the log, whether or not it is known to be committed. Blocks.
    pub(crate) fn replay(&self, log: &LogReader) -> io::Result<()> {
        let applied = self.with_state(|state| state.meta.applied.index);
        if let Some(newer) = self.newest_snapshot().filter(|files| files.id.0.index > applied) {
            self.install(&newer).map_err(io::Error::other)?;
        }
        let end = log.state().last.map_or(0, |last| last.index + 1);
        let mut next = self.start().map_or(0, |at| at.index + 1);
        while next < end {
            for record in log.read(next..end, READ_BATCH_BYTES)? {
                next = record.id.index + 1;
                self.apply(&to_entry(record)?)?;
            }
        }
        Ok(())
    }
}
