//! Journals of ends. The exit record of a [brief](super::brief) task is not synced: a line in its shim's journal is, which costs a quarter as
//! much. After a power cut the agent writes the record anew from that line.
//!
//! `attempts/ends/TOKEN` is named after its first attempt, and locked while it is written. It has lines `CRC32 JSON`, then zeros: all its
//! blocks are there from the start, so that a sync writes nothing but the line.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::record::Ended;

/// Within the directory of all attempts.
pub const DIR: &str = "ends";
const BYTES: usize = 64 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    pub token: u64,
    pub rank: u32,
    pub ended: Ended,
}

pub struct Journal {
    attempts: PathBuf,
    file: File,
    length: usize,
}

impl Journal {
    /// `attempts`: the directory of all attempts; `token`: of the first one that it is for.
    pub fn begin(attempts: &Path, token: u64) -> io::Result<Self> {
        let dir = attempts.join(DIR);
        match DirBuilder::new().mode(0o700).create(&dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(dir.join(token.to_string()))?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        file.write_all(&vec![0; BYTES])?;
        file.sync_all()?;
        [&dir, attempts].iter().try_for_each(|dir| File::open(dir)?.sync_all())?;
        Ok(Self { attempts: attempts.to_owned(), file, length: 0 })
    }

    /// Returns once it is on disk. After an error nothing more may be added.
    pub fn add(&mut self, end: &End) -> io::Result<()> {
        let text = serde_json::to_string(end)?;
        let line = format!("{:08x} {text}\n", crc32fast::hash(text.as_bytes()));
        if self.length + line.len() > BYTES {
            *self = Self::begin(&self.attempts, end.token)?;
        }
        self.file.write_all_at(line.as_bytes(), self.length as u64)?;
        self.length += line.len();
        self.file.sync_data()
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

    /// The bytes of each journal with so many ends in all, the first one first.
    fn written(count: u64) -> Vec<Vec<u8>> {
        let attempts = tempfile::tempdir().unwrap();
        let mut journal = Journal::begin(attempts.path(), 1).unwrap();
        (1..=count).for_each(|token| journal.add(&end(token)).unwrap());
        (1..=count).filter_map(|token| fs::read(attempts.path().join(DIR).join(token.to_string())).ok()).collect()
    }

    #[test]
    fn a_full_journal_is_followed_by_another_and_none_grows() {
        let journals = written(400);
        assert_eq!(journals.iter().map(Vec::len).collect::<Vec<_>>(), [BYTES; 2]);
        assert!(journals.iter().flat_map(|bytes| read(bytes)).eq((1..=400).map(end)));
    }

    #[test]
    fn damage_costs_the_lines_that_it_touches_and_invents_no_end() {
        let whole = written(8).remove(0);
        proptest!(|(at in 0..1_600_usize, damage in prop::collection::vec(any::<u8>(), 0..40))| {
            let mut bytes = whole[..2_000].to_vec();
            bytes[at..][..damage.len()].copy_from_slice(&damage);
            let found: Vec<End> = read(&bytes).collect();
            prop_assert!(found.len() >= 6 && found.iter().all(|found| *found == end(found.token) && found.token <= 8));
        });
    }
}
