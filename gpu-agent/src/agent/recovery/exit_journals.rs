//! Replays and removes the exit journals of an earlier release. This release writes none.
//!
//! For a short array task, its shim syncs a line `CRC32 JSON` in `attempts/ends/TOKEN` instead of the exit record. Such a shim may
//! outlive an upgrade, and holds a shared lock on its journal. If it can't lock the journal or finds it deleted, it syncs the record.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock, syncfs};
use serde::Deserialize;

use crate::agent::core::MAX_FINISHED;
use crate::agent::data_dir::attempts::{Attempts, is_lock_held};
use crate::agent::data_dir::fence::FenceState;
use crate::ipc::record::{self, ExitRecord, Outcome, Pid, is_gone};

const DIR: &str = "ends";

#[derive(Debug, PartialEq, Deserialize)]
struct Entry {
    token: u64,
    rank: u32,
    ended: ExitRecord,
}

/// Rewrites exit records lost in a power cut: those that the leader lacks, and those that a registration repeats.
pub fn restore(attempts: &Attempts, fence: &FenceState) -> io::Result<()> {
    let mut entries = Vec::new();
    for path in list(attempts)? {
        entries.extend(parse(&fs::read(path)?));
    }
    entries.sort_unstable_by_key(|entry| std::cmp::Reverse(entry.token));
    for (newer, Entry { token, rank, mut ended }) in entries.into_iter().enumerate() {
        let dir = attempts.rank_dir(token, rank);
        let is_wanted = fence.live.contains_key(&token) || newer < MAX_FINISHED && attempts.read_record(token).is_ok();
        if !is_wanted || matches!(ExitRecord::read(&dir), Ok(Some(_))) || is_lock_held(&dir) {
            continue;
        }
        if let Outcome::Exited { at, .. } = &mut ended.outcome {
            // The timestamp is from another boot.
            *at = 0;
        }
        DirBuilder::new().recursive(true).mode(0o711).create(&dir)?;
        ended.write(&dir)?;
    }
    Ok(())
}

/// Removes each journal that no shim has open and whose exits the leader has all acknowledged (`is_settled`, by token).
pub fn remove_settled(attempts: &Attempts, is_settled: impl Fn(u64) -> bool) -> io::Result<()> {
    let is_obsolete =
        |entry: &Entry| is_settled(entry.token) || matches!(attempts.dir(entry.token).try_exists(), Ok(false));
    for path in list(attempts)? {
        // Locked until it is deleted, so that no shim appends after the read.
        let journal = File::open(&path)?;
        if flock(&journal, FlockOperation::NonBlockingLockExclusive).is_err() {
            continue;
        }
        let entries = parse(&fs::read(&path)?);
        if !entries.iter().all(is_obsolete) {
            continue;
        }
        if !entries.is_empty() {
            // The exit records may exist only in the page cache.
            syncfs(&journal)?;
        }
        entries.iter().for_each(|entry| remove_cgroups(&attempts.rank_dir(entry.token, entry.rank)));
        fs::remove_file(path)?;
    }
    // Fails while a journal remains.
    let _ = fs::remove_dir(attempts.root().join(DIR));
    Ok(())
}

/// Such a shim that was killed between two tasks has left their cgroups behind.
fn remove_cgroups(rank_dir: &Path) {
    if Pid::read(rank_dir).is_ok_and(|shim| !shim.is_alive()) {
        record::groups(rank_dir).iter().for_each(|group| drop(fs::remove_dir(group)));
    }
}

/// Includes the `TOKEN.synced` files, which are only hints to shims and parse as empty journals.
fn list(attempts: &Attempts) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(attempts.root().join(DIR)) {
        Err(error) if is_gone(&error) => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Skips torn and corrupt lines.
fn parse(bytes: &[u8]) -> Vec<Entry> {
    let entry = |line| {
        let (sum, json) = str::from_utf8(line).ok()?.split_once(' ')?;
        (u32::from_str_radix(sum, 16) == Ok(crc32fast::hash(json.as_bytes())))
            .then(|| serde_json::from_str(json).ok())?
    };
    bytes.split(|byte| matches!(byte, b'\n' | 0)).filter_map(entry).collect()
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;

    use super::*;
    use crate::agent::data_dir::fence::FenceEntry;
    use crate::ipc::record::{Cause, Exit, ResourceUsage};
    use crate::testing::wait_until;

    /// Written by release 0.2.0, for tokens 4, 5 and 7.
    const JOURNAL: &[u8] = include_bytes!("../../../tests/fixtures/exit-journal-0.2.0");

    fn with_journal() -> (tempfile::TempDir, Attempts, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let path = attempts.root().join("ends/1");
        fs::create_dir(path.parent().unwrap()).unwrap();
        fs::write(&path, JOURNAL).unwrap();
        fs::write(path.with_extension("synced"), [0xff; 32]).unwrap();
        (dir, attempts, path)
    }

    #[test]
    fn lost_exit_records_of_known_attempts_are_restored_from_the_journal() {
        let (_dir, attempts, _) = with_journal();
        let mut fence = FenceState::default();
        for token in [5, 7] {
            fence.add(token, FenceEntry::from_lease(&proto::v1::DesiredLease::default()));
        }
        fs::create_dir_all(attempts.rank_dir(7, 0)).unwrap();
        fs::write(attempts.rank_dir(7, 0).join(record::EXIT), "").unwrap();
        restore(&attempts, &fence).unwrap();
        assert_eq!(attempts.tokens().unwrap(), [5, 7]);
        for (token, wall_ms) in [(5, 1_798_619_830_446), (7, 1_798_619_830_476)] {
            let used = ResourceUsage { peak_mib: 1, cpu_ms: 1, ..ResourceUsage::default() };
            let outcome = Outcome::Exited { exit: Exit::OK, cause: Cause::Own, at: 0, used };
            assert_eq!(
                ExitRecord::read(&attempts.rank_dir(token, 0)).unwrap(),
                Some(ExitRecord::new(outcome, wall_ms))
            );
        }
    }

    #[test]
    fn a_journal_is_kept_until_it_is_unlocked_and_its_exits_are_acknowledged() {
        let (dir, attempts, path) = with_journal();
        for token in [5, 7] {
            fs::create_dir_all(attempts.rank_dir(token, 0)).unwrap();
        }
        let cgroup = dir.path().join("cgroup");
        fs::create_dir(&cgroup).unwrap();
        Pid { number: i32::MAX, start: 0 }.write(&attempts.rank_dir(7, 0), std::slice::from_ref(&cgroup)).unwrap();
        let is_kept = |settled: &[u64]| {
            remove_settled(&attempts, |token| settled.contains(&token)).unwrap();
            path.exists()
        };
        let shim = File::open(&path).unwrap();
        flock(&shim, FlockOperation::LockShared).unwrap();
        assert!(is_kept(&[5, 7]));
        flock(&shim, FlockOperation::Unlock).unwrap();
        assert!(is_kept(&[7]) && cgroup.exists());
        wait_until("it is removed", || !is_kept(&[5, 7]));
        assert!(!cgroup.exists() && !path.parent().unwrap().exists());
    }

    #[test]
    fn corruption_loses_only_the_lines_that_it_touches() {
        let intact = parse(JOURNAL);
        proptest!(|(at in 0..JOURNAL.len() - 40, damage in prop::collection::vec(any::<u8>(), 0..40))| {
            let mut bytes = JOURNAL.to_vec();
            bytes[at..][..damage.len()].copy_from_slice(&damage);
            let found = parse(&bytes);
            prop_assert!(!found.is_empty() && found.iter().all(|entry| intact.contains(entry)));
        });
    }
}
