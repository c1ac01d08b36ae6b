//! Keeps the newest backups of a cluster in one directory. Only a verified backup gets a name there, and old ones are
//! deleted only after that, or to make room while a newer one is intact.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use client::exit::{CONFLICT, FAILURE, Failure};
use jiff::Timestamp;
use jiff::civil::DateTime;
use job_runtime::atomic_file;
use proto::reason::DISK_FULL;

const LOCK_FILE: &str = ".lock";
/// Holds what is being written or deleted, so that an interrupted run leaves nothing that looks like a backup.
const WORK_DIR: &str = ".incomplete";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
const CLUSTER_ID_CHARS: usize = 8;

pub struct Rotation<'a> {
    pub dir: &'a Path,
    /// Part of each name, so that a cluster that was created anew does not displace the backups of the lost one.
    pub cluster_id: &'a str,
    /// Including the new one.
    pub keep: usize,
}

impl Rotation<'_> {
    /// Adds the backup that `save` creates. Returns its path, and those of the deleted ones.
    pub fn add(
        &self,
        now: Timestamp,
        save: impl Fn(&Path) -> Result<(), Failure>,
        verify: impl Fn(&Path) -> Result<(), Failure>,
    ) -> Result<(PathBuf, Vec<PathBuf>), Failure> {
        let _lock = self.lock()?;
        let work = self.dir.join(WORK_DIR);
        if work.exists() {
            fs::remove_dir_all(&work).map_err(at(&work))?;
        }
        fs::create_dir(&work).map_err(at(&work))?;
        let new = work.join("new");
        let added = self.save_making_room(&new, &work, save, &verify).and_then(|mut deleted| {
            verify(&new)?;
            let (path, expired) = self.publish(&new, now, &work)?;
            deleted.extend(expired);
            Ok((path, deleted))
        });
        let cleaned = fs::remove_dir_all(&work).map_err(at(&work));
        added.and_then(|paths| cleaned.map(|()| paths))
    }

    /// Deletes the oldest backups until the new one fits, or else a full disk would keep only stale ones. The newest
    /// stays, and all stay if it is damaged. Returns the deleted ones.
    fn save_making_room(
        &self,
        new: &Path,
        work: &Path,
        save: impl Fn(&Path) -> Result<(), Failure>,
        verify: impl Fn(&Path) -> Result<(), Failure>,
    ) -> Result<Vec<PathBuf>, Failure> {
        let mut deleted = Vec::new();
        loop {
            let Err(failure) = save(new) else { return Ok(deleted) };
            let names = self.names().map_err(at(self.dir))?;
            let [oldest, .., newest] = names.as_slice() else { return Err(failure) };
            if failure.reason != DISK_FULL.name || verify(&self.dir.join(newest)).is_err() {
                return Err(failure);
            }
            let old = self.dir.join(oldest);
            eprintln!("WARNING: the disk has no room for {} backups; deleting {}", names.len() + 1, old.display());
            let unlisted = work.join(oldest);
            fs::rename(&old, &unlisted).and_then(|()| fs::remove_dir_all(&unlisted)).map_err(at(&old))?;
            deleted.push(old);
        }
    }

    /// Never creates the directory, whose file system may not be mounted.
    fn lock(&self) -> Result<File, Failure> {
        let file = File::create(self.dir.join(LOCK_FILE))
            .map_err(|error| at(self.dir)(error).advise("the directory must exist, and this account must own it"))?;
        match file.try_lock() {
            Ok(()) => Ok(file),
            Err(TryLockError::WouldBlock) => {
                Err(Failure::new(CONFLICT, format!("another backup is being written to {}", self.dir.display())))
            }
            Err(TryLockError::Error(error)) => Err(at(self.dir)(error)),
        }
    }

    fn publish(&self, new: &Path, now: Timestamp, work: &Path) -> Result<(PathBuf, Vec<PathBuf>), Failure> {
        // Listed first, so that the new one stays even if the clock was set back.
        let mut expired = self.names().map_err(at(self.dir))?;
        expired.truncate((expired.len() + 1).saturating_sub(self.keep));
        let path = self.dir.join(format!("{}{}", self.prefix(), now.strftime(TIME_FORMAT)));
        fs::rename(new, &path).map_err(at(&path))?;
        atomic_file::sync_dir(self.dir).map_err(at(self.dir))?;
        let mut deleted = Vec::new();
        for name in expired {
            let old = self.dir.join(&name);
            fs::rename(&old, work.join(name)).map_err(at(&old))?;
            deleted.push(old);
        }
        Ok((path, deleted))
    }

    /// This cluster's backups, oldest first.
    fn names(&self) -> io::Result<Vec<String>> {
        let (prefix, mut names) = (self.prefix(), Vec::new());
        for entry in fs::read_dir(self.dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.strip_prefix(&prefix).is_some_and(|time| DateTime::strptime(TIME_FORMAT, time).is_ok()) {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn prefix(&self) -> String {
        format!("ares-{:.CLUSTER_ID_CHARS$}-", self.cluster_id)
    }
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| Failure::new(FAILURE, format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(dir: &Path) -> Vec<String> {
        let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.filter(|name| name != LOCK_FILE).collect();
        names.sort();
        names
    }

    #[test]
    fn rotation_deletes_the_oldest_backup_only_after_the_new_one_is_verified() {
        let dir = tempfile::tempdir().unwrap();
        let rotation = Rotation { dir: dir.path(), cluster_id: "0123456789abcdef", keep: 2 };
        let [oldest, newer] = ["ares-01234567-20260101T000000Z", "ares-01234567-20260102T000000Z"];
        let [renamed, foreign] = ["ares-01234567-20250101T000000Z.keep", "ares-ffffffff-20250101T000000Z"];
        for name in [oldest, newer, renamed, foreign] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        fs::create_dir_all(dir.path().join(WORK_DIR).join("new")).unwrap();
        let clock_set_back = Timestamp::UNIX_EPOCH;

        let save = |path: &Path| {
            let concurrent = rotation.add(clock_set_back, |_| Ok(()), |_| Ok(()));
            assert_eq!(concurrent.err().map(|failure| failure.code), Some(CONFLICT));
            fs::create_dir(path).map_err(at(path))
        };
        let unverified = rotation.add(clock_set_back, save, |_| Err(Failure::new(FAILURE, "a checksum is wrong")));
        assert!(unverified.is_err());
        assert_eq!(listing(dir.path()), [renamed, oldest, newer, foreign]);

        assert!(rotation.add(clock_set_back, save, |_| Ok(())).is_ok());
        assert_eq!(listing(dir.path()), ["ares-01234567-19700101T000000Z", renamed, newer, foreign]);
    }

    #[test]
    fn a_full_disk_costs_the_oldest_backups_but_never_the_last_good_one() {
        let name = |day: u8| format!("ares-01234567-2026010{day}T000000Z");
        // How many backups fit, whether the newest is intact, why saving fails, and the days that are left.
        for (room, is_intact, reason, left) in [
            (3, true, DISK_FULL.name, &[2, 3, 4][..]),
            (2, true, DISK_FULL.name, &[3, 4]),
            (1, true, DISK_FULL.name, &[3]),
            (3, false, DISK_FULL.name, &[1, 2, 3]),
            (3, true, "NO_QUORUM", &[1, 2, 3]),
        ] {
            let dir = tempfile::tempdir().unwrap();
            (1..=3).for_each(|day| fs::create_dir(dir.path().join(name(day))).unwrap());
            let rotation = Rotation { dir: dir.path(), cluster_id: "0123456789abcdef", keep: 7 };
            let save = |path: &Path| {
                if rotation.names().unwrap().len() >= room {
                    return Err(Failure { reason: reason.to_owned(), ..Failure::new(FAILURE, "not saved") });
                }
                fs::create_dir(path).map_err(at(path))
            };
            let verify = |_: &Path| if is_intact { Ok(()) } else { Err(Failure::new(FAILURE, "damaged")) };
            let added = rotation.add("2026-01-04T00:00:00Z".parse().unwrap(), save, verify);
            assert_eq!(added.is_ok(), left.contains(&4));
            assert_eq!(listing(dir.path()), left.iter().copied().map(name).collect::<Vec<_>>());
        }
    }
}
