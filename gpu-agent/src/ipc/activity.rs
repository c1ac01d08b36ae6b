//! When a rank writes output. The record is in its control page, so it survives a restart of the agent.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use super::control_page::ControlPage;
use crate::clock::boot_ms;

/// Marks a step whose output is no sign of the job's progress.
pub const UNTRACKED_STEP: &str = "ARES_STEP_UNTRACKED";
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Activity {
    /// The last output, or else the rank's start, in ms of CLOCK_BOOTTIME.
    pub at: u64,
    /// Number of seconds with output.
    pub seconds: u64,
    /// Between two writes; the wait for the first one does not count.
    pub longest_pause_ms: u64,
}

impl Activity {
    pub(super) fn with_output_at(self, now: u64) -> Self {
        let is_first = self.seconds == 0;
        Self {
            at: now,
            seconds: self.seconds.saturating_add(u64::from(is_first || now / 1_000 != self.at / 1_000)),
            longest_pause_ms: if is_first { 0 } else { self.longest_pause_ms.max(now.saturating_sub(self.at)) },
        }
    }
}

/// A shim or a step's supervisor serves a single rank.
static RANK_DIR: OnceLock<PathBuf> = OnceLock::new();

/// Makes [`note_output`] count for this rank.
pub fn track(rank_dir: &Path) {
    RANK_DIR.get_or_init(|| rank_dir.to_owned());
}

/// Never blocks: a thread writes the record, since the disk may hang.
pub fn note_output() {
    static WRITER: Mutex<Option<SyncSender<()>>> = Mutex::new(None);
    let Some(dir) = RANK_DIR.get() else { return };
    let mut writer = WRITER.lock().unwrap_or_else(PoisonError::into_inner);
    if writer.is_none() {
        let (sender, outputs) = sync_channel(1);
        let spawned = thread::Builder::new().name("activity".into()).spawn(move || {
            for () in outputs {
                let _ = ControlPage::record_output(dir, boot_ms());
                thread::sleep(MIN_WRITE_INTERVAL);
            }
        });
        *writer = spawned.ok().map(|_| sender);
    }
    if let Some(writer) = &*writer {
        let _ = writer.try_send(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_records_the_rhythm_without_the_startup() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(crate::ipc::record::CONTROL);
        ControlPage::create(&path, 1, true).unwrap();
        let page = ControlPage::open(&path).unwrap();
        assert_eq!(page.activity(), None);
        page.set_started_at(1_000);
        assert_eq!(page.activity(), Some(Activity { at: 1_000, seconds: 0, longest_pause_ms: 0 }));
        for at in [60_000, 60_500, 67_500, 68_000] {
            ControlPage::record_output(dir.path(), at).unwrap();
        }
        assert_eq!(page.activity(), Some(Activity { at: 68_000, seconds: 3, longest_pause_ms: 7_000 }));
        assert_eq!(page.started_at(), Some(1_000));
    }
}
