//! Checks a job's files for the progress that it states with `--stall-pattern` and `--stall-file`.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use job_runtime::stall_pattern::LineMatcher;
use serde::{Deserialize, Serialize};

use super::{Channel, Class, Operation};

/// Text that is still unread after this long counts as progress.
const TIME_BUDGET: Duration = Duration::from_millis(200);
const CHUNK_BYTES: usize = 16 << 10;
/// Files per scan.
pub const MAX_PATHS: usize = 1_024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileStat {
    pub inode: u64,
    pub len: u64,
    pub modified_ns: i64,
}

impl From<Metadata> for FileStat {
    fn from(meta: Metadata) -> Self {
        let modified_ns = meta.mtime().saturating_mul(1_000_000_000).saturating_add(meta.mtime_nsec());
        Self { inode: meta.ino(), len: meta.len(), modified_ns }
    }
}

#[derive(Serialize, Deserialize)]
pub struct Scan {
    /// Empty = none.
    pub pattern: String,
    pub files: Vec<WatchedFile>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct WatchedFile {
    pub path: PathBuf,
    /// For redirected output, the writer's link in /proc. `None` for the stall file.
    pub descriptor: Option<PathBuf>,
    pub last: Option<FileStat>,
}

#[derive(Serialize, Deserialize)]
pub struct ScanResult {
    pub has_progress: bool,
    /// One per file.
    pub stats: Vec<Option<FileStat>>,
}

impl Operation for Scan {
    const NAME: &'static str = "progress";
    const CLASS: Class = Class::Query;
    type Handles = ();
    type Output = ScanResult;

    fn open(&self) -> io::Result<Self::Handles> {
        Ok(())
    }

    fn run(self, (): Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        Ok(self.scan(Instant::now() + TIME_BUDGET))
    }
}

impl Scan {
    fn scan(&self, deadline: Instant) -> ScanResult {
        let mut has_progress = false;
        let inspect = |file: &WatchedFile| {
            let mut paths = [&file.path].into_iter().chain(&file.descriptor);
            let (path, metadata) = paths.find_map(|path| Some((path, path.metadata().ok()?)))?;
            let (is_regular, stat) = (metadata.is_file(), FileStat::from(metadata));
            if !has_progress && file.last != Some(stat) {
                let earlier = file.last.filter(|last| last.inode == stat.inode && last.len < stat.len);
                let matches = |from| self.has_match(path, from..stat.len, deadline).unwrap_or(true);
                has_progress = match earlier {
                    Some(last) if is_regular && !self.pattern.is_empty() => matches(last.len),
                    _ => file.descriptor.is_none() || is_regular && matches(0),
                };
            }
            Some(stat)
        };
        let stats = self.files.iter().map(inspect).collect();
        ScanResult { has_progress, stats }
    }

    fn has_match(&self, path: &Path, new: Range<u64>, deadline: Instant) -> io::Result<bool> {
        let (file, mut matcher) = (File::open(path)?, LineMatcher::new(&self.pattern).map_err(io::Error::other)?);
        let mut feed = |range: Range<u64>| {
            let mut chunk = vec![0; (range.end - range.start) as usize];
            file.read_exact_at(&mut chunk, range.start).map(|()| matcher.feed(&chunk))
        };
        // The new text may continue a line.
        feed(new.start.saturating_sub(CHUNK_BYTES as u64)..new.start)?;
        for start in new.clone().step_by(CHUNK_BYTES) {
            let end = new.end.min(start + CHUNK_BYTES as u64);
            if feed(start..end)? || end < new.end && Instant::now() >= deadline {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appended_text_counts_as_progress_only_if_it_matches_the_stall_pattern() {
        let flood = "x".repeat(2 * CHUNK_BYTES);
        let contents = ["a\n", "a\nst", "a\nstep 1\n", "a\nstep 1\nb\n", "c\n", flood.as_str()];
        for (pattern, is_output, expected) in [
            ("", false, [true; 6]),
            ("^step", false, [true, false, true, false, true, true]),
            ("^step", true, [false, false, true, false, false, true]),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("log");
            let file = WatchedFile { path: path.clone(), descriptor: is_output.then(|| path.clone()), last: None };
            let mut scan = Scan { pattern: pattern.into(), files: vec![file] };
            let found = contents.map(|text| {
                assert!(!scan.scan(Instant::now()).has_progress, "missing or unchanged");
                std::fs::write(&path, text).unwrap();
                let result = scan.scan(Instant::now());
                scan.files[0].last = result.stats[0];
                result.has_progress
            });
            assert_eq!(found, expected, "{pattern:?} {is_output}");
        }
    }
}
