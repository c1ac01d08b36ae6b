//! The agent's part in the [journals of ends](crate::shim::journal): it restores exit records from them, and removes them.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};

use super::attempts::{Attempts, is_held};
use super::core::FINISHED_KEPT;
use super::fence::Content;
use crate::shim::journal::{self, End};
use crate::shim::record::{self, Ended, Outcome, Pid, is_gone};

/// How long a journal stays at least: twice as long as Linux keeps the records unwritten.
const STAYS: Duration = Duration::from_secs(60);
/// Ends of a journal whose control groups are looked for.
const LAST: usize = 256;

/// Writes the exit records that a power cut has taken: those that the leader lacks, and those that registrations repeat.
pub fn restore(attempts: &Attempts, fence: &Content) -> io::Result<()> {
    let mut ends = Vec::new();
    for path in all(attempts)? {
        ends.extend(ends_in(&path)?);
    }
    ends.sort_unstable_by_key(|end| std::cmp::Reverse(end.token));
    for (newer, End { token, rank, mut ended }) in ends.into_iter().enumerate() {
        let dir = attempts.rank_dir(token, rank);
        let is_wanted = fence.live.contains_key(&token) || newer < FINISHED_KEPT && attempts.kept(token).is_ok();
        if !is_wanted || matches!(Ended::read(&dir), Ok(Some(_))) || is_held(&dir) {
            continue;
        }
        if let Outcome::Exited { at, .. } = &mut ended.outcome {
            // It is by the clock of another boot.
            *at = 0;
        }
        DirBuilder::new().recursive(true).mode(0o711).create(&dir)?;
        ended.write(&dir)?;
    }
    Ok(())
}

/// Removes the journals that are not needed any more. `is_settled`: whether the leader has the end of this attempt.
pub fn tidy(attempts: &Attempts, is_settled: impl Fn(u64) -> bool) {
    let is_over = |end: &End| is_settled(end.token) || attempts.dir(end.token).try_exists().is_ok_and(|exists| !exists);
    for path in all(attempts).unwrap_or_default().into_iter().filter(|path| is_old(path).unwrap_or(false)) {
        let Some(ends) = ends_in(&path).ok().filter(|ends| ends.iter().all(is_over)) else { continue };
        // A shim's last task has not been followed by many.
        ends.iter().rev().take(LAST).for_each(|end| remove_groups(&attempts.rank_dir(end.token, end.rank)));
        let _ = fs::remove_file(path);
    }
}

/// A shim that is killed between two tasks leaves their control groups.
fn remove_groups(rank_dir: &Path) {
    if Pid::read(rank_dir).is_ok_and(|shim| !shim.is_alive()) {
        record::groups(rank_dir).iter().for_each(|group| drop(fs::remove_dir(group)));
    }
}

/// Whether no shim writes it, or has done so lately.
fn is_old(path: &Path) -> io::Result<bool> {
    let file = File::open(path)?;
    let age = file.metadata()?.modified()?.elapsed().unwrap_or_else(|ahead| ahead.duration());
    Ok(age >= STAYS && flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok())
}

/// With the files of their marks, in which no end is found.
fn all(attempts: &Attempts) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(attempts.root().join(journal::DIR)) {
        Err(error) if is_gone(&error) => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

fn ends_in(path: &Path) -> io::Result<Vec<End>> {
    Ok(journal::read(&fs::read(path)?).collect())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::shim::journal::Journal;
    use crate::shim::journal::tests::end;

    #[test]
    fn a_journal_stays_until_it_is_old_and_free_and_the_leader_has_its_ends() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let mut journal = Journal::open(attempts.root(), 1).unwrap();
        (1..=3).for_each(|token| journal.add(&end(token), false).unwrap());
        // The output of the first one was removed.
        (2..=3).for_each(|token| fs::create_dir_all(attempts.rank_dir(token, 0)).unwrap());
        let (path, group) = (attempts.root().join(journal::DIR).join("1"), dir.path().join("group"));
        fs::create_dir(&group).unwrap();
        Pid { number: i32::MAX, start: 0 }.write(&attempts.rank_dir(3, 0), 0, std::slice::from_ref(&group)).unwrap();
        let stays = |age: Duration, settled: &[u64]| {
            File::open(&path).unwrap().set_modified(SystemTime::now() - age).unwrap();
            tidy(&attempts, |token| settled.contains(&token));
            path.exists()
        };
        assert!(stays(STAYS, &[2, 3]), "its shim has it");
        drop(journal);
        assert!(stays(Duration::ZERO, &[2, 3]) && stays(STAYS, &[3]) && group.exists());
        // A fork of another test may hold the lock for a moment.
        let is_gone = |_| {
            std::thread::sleep(Duration::from_millis(10));
            !stays(STAYS, &[2, 3])
        };
        assert!((0..500).any(is_gone) && !group.exists());
    }

    #[test]
    fn no_attempt_comes_back_whose_output_was_removed() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let mut journal = Journal::open(attempts.root(), 1).unwrap();
        (1..=2).for_each(|token| journal.add(&end(token), false).unwrap());
        let mut fence = Content::default();
        fence.add(2, crate::agent::fence::Live::of(&proto::v1::DesiredLease::default()));
        restore(&attempts, &fence).unwrap();
        assert_eq!(attempts.tokens().unwrap(), [2]);
        assert_eq!(Ended::read(&attempts.rank_dir(2, 0)).unwrap(), Some(end(2).ended));
    }
}
