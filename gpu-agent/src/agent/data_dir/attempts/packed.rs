//! Replaces the directory of an attempt that left no output and no files with one file, `attempts/TOKEN.packed`.
//!
//! The file is the attempt's record with its exit records. [`Attempts::read_record`] and [`ExitRecord::read`] fall back
//! on it. It is durable before the directory goes, so a crash leaves one of them, or both.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::{AttemptRecord, Attempts, PART, PASS, SCRIPT};
use crate::ipc::record::{self, ExitRecord, PackedExits, is_gone, write_atomically};
use crate::sys::dir_tree;

/// Entries of an attempt's directory that the packed file replaces, or that only a running attempt needs.
const DISPOSABLE: [&str; 5] = [PART, PASS, SCRIPT, record::INIT, record::PLACE];

#[derive(Serialize)]
struct Packed {
    #[serde(flatten)]
    kept: AttemptRecord,
    #[serde(flatten)]
    exits: PackedExits,
}

impl Attempts {
    pub fn is_packed(&self, token: u64) -> bool {
        self.packed(token).exists()
    }

    pub(super) fn packed(&self, token: u64) -> PathBuf {
        self.dir(token).with_extension(record::PACKED)
    }

    /// Packs an attempt whose end the leader has acknowledged. Does nothing if anything would be lost.
    pub fn pack(&self, token: u64) -> io::Result<()> {
        if !self.dir(token).try_exists()? || self.may_run(token) || !self.left_nothing(token)? {
            return Ok(());
        }
        let kept = self.read_record(token)?;
        let mut exits = BTreeMap::new();
        for rank in kept.live.first_rank..kept.live.first_rank + kept.live.ranks {
            let Some(ended) = ExitRecord::read(&self.rank_dir(token, rank))? else { return Ok(()) };
            exits.insert(rank.to_string(), ended);
        }
        // Makes room for the packed file on a full disk, and fails if the user has put a file there since the check.
        fs::remove_dir(self.work(token)).or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) })?;
        let packed = Packed { kept, exits: PackedExits { exits } };
        let path = self.packed(token);
        write_atomically(&path, &serde_json::to_vec(&packed)?, true)
            .inspect_err(|_| drop(fs::remove_file(record::temp_path(&path))))?;
        dir_tree::remove(&self.dir(token))
    }

    /// Unknown files count as something, such as the marker of a pending health check.
    fn left_nothing(&self, token: u64) -> io::Result<bool> {
        for entry in fs::read_dir(self.dir(token))? {
            let entry = entry?;
            let is_empty = match entry.file_name().to_str() {
                Some(name) if DISPOSABLE.contains(&name) => true,
                _ if !entry.file_type()?.is_dir() => false,
                Some(name) if name.parse::<u32>().is_ok() => has_empty_log(&entry.path())?,
                _ => fs::read_dir(entry.path())?.next().is_none(),
            };
            if !is_empty {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Attempts that hold the working directory of a process, such as that of a job that was submitted from there.
    pub fn occupied(&self) -> io::Result<BTreeSet<u64>> {
        let token = |process: fs::DirEntry| {
            let cwd = fs::read_link(process.path().join("cwd")).ok()?;
            cwd.strip_prefix(&self.root).ok()?.iter().next()?.to_str()?.parse::<u64>().ok()
        };
        Ok(fs::read_dir(record::PROC)?.flatten().filter_map(token).collect())
    }
}

fn has_empty_log(rank_dir: &Path) -> io::Result<bool> {
    match rank_dir.join(record::LOG).symlink_metadata() {
        Err(error) if is_gone(&error) => Ok(true),
        log => Ok(log?.len() == 0),
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::DesiredLease;

    use super::*;
    use crate::ipc::record::{Containment, Outcome};

    #[test]
    fn only_an_attempt_that_left_nothing_is_packed() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let lease = DesiredLease { job_id: 17, first_rank: 3, ranks: 1, ..Default::default() };
        let ended = ExitRecord { outcome: Outcome::NeverStarted, wall_ms: 5, left: vec!["sleep".into()] };
        for (token, file) in (1..).zip(["script/job.sh", "3/log", "work/model", "checkpoint/newest", "unknown"]) {
            attempts.make(token, &AttemptRecord::new(&lease, 0, true, "boot", Containment::Weak), None).unwrap();
            let (rank_dir, path) = (attempts.rank_dir(token, 3), attempts.dir(token).join(file));
            fs::create_dir(&rank_dir).unwrap();
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "x").unwrap();
            let kept = attempts.read_record(token).unwrap();
            attempts.pack(token).unwrap();
            assert!(!attempts.is_packed(token), "it has no exit record");
            ended.write(&rank_dir).unwrap();
            attempts.pack(token).unwrap();
            assert_eq!((attempts.is_packed(token), path.exists()), (token == 1, token != 1), "{file}");
            assert_eq!(attempts.read_record(token).unwrap(), kept);
            assert_eq!(ExitRecord::read(&rank_dir).unwrap().as_ref(), Some(&ended));
        }
        // A crash left a part of the directory.
        fs::create_dir_all(attempts.rank_dir(1, 3)).unwrap();
        assert_eq!(attempts.tokens().unwrap(), [1, 2, 3, 4, 5]);
        attempts.pack(1).unwrap();
        assert_eq!((attempts.usage(1).inodes, attempts.retention_info(1).unwrap().ended_ms), (1, 5));
        attempts.remove(1).unwrap();
        assert_eq!(attempts.tokens().unwrap(), [2, 3, 4, 5]);
    }
}
