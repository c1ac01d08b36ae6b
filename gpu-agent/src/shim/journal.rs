//! Journals of ends. The exit record of a [brief](super::brief) task is not synced: a line in a journal is, before the end is told. After a
//! power cut the agent writes the record anew from that line.
//!
//! All shims of an agent add to one journal, so that one sync does for many. `attempts/ends/TOKEN` has lines `CRC32 JSON`. In `TOKEN.synced`
//! shims tell each other how much of it is on disk. No shim waits for another one, which may be stopped: in doubt it syncs itself.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::record::Ended;

/// Within the directory of all attempts.
pub const DIR: &str = "ends";
/// How long an end waits for others on a busy machine, and again for a sync that another shim has begun.
const GATHER: Duration = Duration::from_millis(5);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    pub token: u64,
    pub rank: u32,
    pub ended: Ended,
}

/// It is not removed while this is kept.
pub struct Journal {
    pub name: u64,
    file: File,
    inode: u64,
    marks: File,
}

/// A length of the journal, by its place among the marks.
#[derive(Clone, Copy)]
enum Mark {
    Syncing = 0,
    Synced = 16,
}

impl Journal {
    /// `attempts`: the directory of all attempts; `name`: a token, which names no journal of another agent's time.
    pub fn open(attempts: &Path, name: u64) -> io::Result<Self> {
        let dir = attempts.join(DIR);
        match DirBuilder::new().mode(0o700).create(&dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let path = dir.join(name.to_string());
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(&path)?;
        flock(&file, FlockOperation::NonBlockingLockShared)?;
        let marks = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path.with_extension("synced"))?;
        let journal = Self { name, inode: file.metadata()?.ino(), file, marks };
        if journal.marked(Mark::Synced) == 0 {
            journal.file.sync_all()?;
            [&dir, attempts].iter().try_for_each(|dir| File::open(dir)?.sync_all())?;
        }
        Ok(journal)
    }

    /// Returns once it is on disk. `gathers`: other ends are about to come. After an error nothing more may be added.
    pub fn add(&mut self, end: &End, gathers: bool) -> io::Result<()> {
        let text = serde_json::to_string(end)?;
        // The first line end parts it from half a line that a full disk may have left.
        let line = format!("\n{:08x} {text}\n", crc32fast::hash(text.as_bytes()));
        if self.file.write(line.as_bytes())? < line.len() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let own = self.file.stream_position()?;
        if gathers {
            std::thread::sleep(GATHER);
            if self.marked(Mark::Synced) < own && self.marked(Mark::Syncing) >= own {
                std::thread::sleep(GATHER);
            }
            if self.marked(Mark::Synced) >= own {
                return Ok(());
            }
        }
        let file = self.file.metadata()?;
        if file.nlink() == 0 {
            // It was deleted, and no agent would find the line.
            return Err(io::ErrorKind::NotFound.into());
        }
        let length = file.len();
        self.mark(Mark::Syncing, length);
        self.file.sync_data()?;
        self.mark(Mark::Synced, length);
        Ok(())
    }

    /// A mark that is lost, or set back by a slower shim, costs a sync.
    fn mark(&self, mark: Mark, length: u64) {
        let _ = self.marks.write_at(&self.sealed(length).to_ne_bytes(), mark as u64);
    }

    /// 0 = there is none, or it is being written.
    fn marked(&self, mark: Mark) -> u64 {
        let mut bytes = [0; size_of::<u128>()];
        let _ = self.marks.read_exact_at(&mut bytes, mark as u64);
        let found = u128::from_ne_bytes(bytes);
        if self.sealed(found as u64) == found { found as u64 } else { 0 }
    }

    fn sealed(&self, length: u64) -> u128 {
        u128::from(!length ^ self.inode) << 64 | u128::from(length)
    }
}

/// The ends in the bytes of a journal. Lines that are not whole are left out.
pub fn read(bytes: &[u8]) -> impl Iterator<Item = End> {
    bytes.split(|byte| matches!(byte, b'\n' | 0)).filter_map(|line| {
        let (sum, text) = str::from_utf8(line).ok()?.split_once(' ')?;
        (u32::from_str_radix(sum, 16) == Ok(crc32fast::hash(text.as_bytes())))
            .then(|| serde_json::from_str(text).ok())?
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;

    use proptest::prelude::*;

    use super::*;
    use crate::shim::record::{Cause, Exit, Outcome, Used};

    pub(crate) fn end(token: u64) -> End {
        let outcome =
            Outcome::Exited { exit: Exit { code: 3, signal: 0 }, cause: Cause::Own, at: 0, used: Used::default() };
        End { token, rank: 0, ended: Ended { outcome, wall_ms: token, left: Vec::new() } }
    }

    /// A journal to which so many shims have added so many ends each, all at once.
    fn written(shims: u64, each: u64) -> Vec<u8> {
        let attempts = tempfile::tempdir().unwrap();
        let add = |shim: u64| {
            let mut journal = Journal::open(attempts.path(), 1).unwrap();
            (1..=each).for_each(|nth| journal.add(&end(shim * each + nth), true).unwrap());
        };
        std::thread::scope(|scope| (0..shims).for_each(|shim| drop(scope.spawn(move || add(shim)))));
        fs::read(attempts.path().join(DIR).join("1")).unwrap()
    }

    #[test]
    fn shims_that_add_at_once_lose_no_end() {
        let mut ends: Vec<End> = read(&written(8, 20)).collect();
        ends.sort_by_key(|end| end.token);
        assert!(ends.into_iter().eq((1..=160).map(end)));
    }

    #[test]
    fn a_shim_syncs_itself_unless_another_has_finished_that() {
        let attempts = tempfile::tempdir().unwrap();
        let [mut ours, theirs] = [(); 2].map(|()| Journal::open(attempts.path(), 1).unwrap());
        let length = || theirs.file.metadata().unwrap().len();
        // The other one was stopped within its sync.
        theirs.mark(Mark::Syncing, 9_000);
        ours.add(&end(1), true).unwrap();
        assert_eq!(theirs.marked(Mark::Synced), length());
        theirs.mark(Mark::Synced, 9_000);
        ours.add(&end(2), true).unwrap();
        assert_eq!(theirs.marked(Mark::Synced), 9_000, "no sync was needed");
        theirs.marks.write_all_at(&[0xff], Mark::Synced as u64 + 2).unwrap();
        ours.add(&end(3), true).unwrap();
        assert_eq!(theirs.marked(Mark::Synced), length(), "half a mark is none");
    }

    #[test]
    fn an_end_in_a_journal_that_was_deleted_is_not_on_disk() {
        let attempts = tempfile::tempdir().unwrap();
        let mut journal = Journal::open(attempts.path(), 1).unwrap();
        journal.add(&end(1), true).unwrap();
        fs::remove_dir_all(attempts.path().join(DIR)).unwrap();
        assert!(journal.add(&end(2), true).is_err());
        Journal::open(attempts.path(), 1).unwrap().add(&end(3), true).unwrap();
    }

    #[test]
    fn damage_costs_the_lines_that_it_touches_and_invents_no_end() {
        let whole = written(1, 8);
        proptest!(|(at in 0..whole.len() - 40, damage in prop::collection::vec(any::<u8>(), 0..40))| {
            let mut bytes = whole.clone();
            bytes[at..][..damage.len()].copy_from_slice(&damage);
            let found: Vec<End> = read(&bytes).collect();
            prop_assert!(found.len() >= 6 && found.iter().all(|found| *found == end(found.token) && found.token <= 8));
        });
    }
}
