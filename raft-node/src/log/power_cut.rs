//! Simulates a power cut's effect on the current segment. Synced bytes survive; the simulator keeps or drops each other
//! sector independently.
//!
//! As on Linux, data that a failed sync could not write counts as written afterwards. Later processes read it as if it
//! were on disk, and only writing it again gets it there.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use planted::{Bug, planted};

const SECTOR: u64 = 512;

thread_local! {
    /// Bytes that failed syncs left only in memory, by file.
    static DROPPED: RefCell<BTreeMap<PathBuf, Vec<Range<u64>>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Notes that these bytes of a file were written again: the next sync includes them.
pub(super) fn written(path: &Path, bytes: Range<u64>) {
    DROPPED.with_borrow_mut(|dropped| {
        let Some(spans) = dropped.get_mut(path) else { return };
        let parts =
            spans.iter().flat_map(|span| [span.start..span.end.min(bytes.start), span.start.max(bytes.end)..span.end]);
        *spans = parts.filter(|part| !part.is_empty()).collect();
    });
}

/// Forgets the failed syncs of a log whose directory was replaced.
pub(crate) fn exchanged(log: &Path) {
    DROPPED.with_borrow_mut(|dropped| dropped.retain(|path, _| !path.starts_with(log)));
}

/// The bytes of the current segment that no sync has made durable.
pub(super) struct UnsyncedBytes {
    /// Offset of the first unsynced byte.
    from: u64,
}

impl UnsyncedBytes {
    /// All bytes that are written from `len` on are at risk.
    pub(super) fn behind(len: u64) -> Self {
        Self { from: len }
    }

    /// Notes the end of a sync of the segment at `path` up to `len`.
    pub(super) fn synced(&mut self, path: &Path, len: u64, succeeded: bool) {
        if planted(Bug::AckWithoutFsync) {
            return;
        }
        if !succeeded {
            let left = self.from..len;
            DROPPED.with_borrow_mut(|dropped| dropped.entry(path.to_owned()).or_default().push(left));
        }
        self.from = len;
    }

    /// Zeroes each sector at risk for which `kept` returns false. Returns the number of lost bytes.
    pub(super) fn cut(self, path: &Path, file: &File, len: u64, mut kept: impl FnMut() -> bool) -> io::Result<u64> {
        let dropped = DROPPED.with_borrow_mut(|dropped| dropped.remove(path)).unwrap_or_default();
        let mut lost = 0;
        for span in dropped.into_iter().chain(std::iter::once(self.from..len)) {
            lost += cut_span(file, span, &mut kept)?;
        }
        Ok(lost)
    }
}

fn cut_span(file: &File, span: Range<u64>, kept: &mut impl FnMut() -> bool) -> io::Result<u64> {
    let (mut at, mut lost) = (span.start, 0);
    while at < span.end {
        let next = ((at / SECTOR + 1) * SECTOR).min(span.end);
        if !kept() {
            file.write_all_at(&vec![0; (next - at) as usize], at)?;
            lost += next - at;
        }
        at = next;
    }
    Ok(lost)
}
