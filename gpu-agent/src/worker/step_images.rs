//! Evicts images from one account's cache for step containers.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use rustix::fs::{AtFlags, Mode, OFlags, openat, statat};
use serde::{Deserialize, Serialize};

use super::{Channel, Class, Operation};
use crate::clock::wall_ms;
use crate::sys::dir_tree;
use crate::sys::disk_space::DiskSpace;

#[derive(Serialize, Deserialize)]
pub struct EvictImages {
    pub dir: PathBuf,
    pub max_age: Duration,
    pub max_bytes: u64,
}

impl Operation for EvictImages {
    const NAME: &'static str = "evict-images";
    const CLASS: Class = Class::Cleanup;
    type Handles = OwnedFd;
    type Output = ();

    fn open(&self) -> io::Result<Self::Handles> {
        dir_tree::open_dir(&self.dir)
    }

    fn run(self, dir: Self::Handles, _: &mut Channel) -> io::Result<Self::Output> {
        self.evict(&dir, || DiskSpace::for_file(&dir).is_ok_and(|space| space.to_free().is_some()))
    }
}

impl EvictImages {
    /// The least recently used go first.
    fn evict(&self, dir: &OwnedFd, is_disk_low: impl Fn() -> bool) -> io::Result<()> {
        dir_tree::make_writable(dir);
        let describe = |name: PathBuf| {
            let used_s = statat(dir, &name, AtFlags::SYMLINK_NOFOLLOW).ok()?.st_mtime.unsigned_abs();
            Some((used_s, dir_tree::usage_at(dir, &name).bytes, name))
        };
        let mut images: Vec<_> = dir_tree::names(dir)?.map_while(Result::ok).filter_map(describe).collect();
        // An image that can never fit must not displace the others.
        images.sort_by_key(|(used_s, bytes, _)| (*bytes <= self.max_bytes, *used_s));
        let mut total: u64 = images.iter().map(|(_, bytes, _)| bytes).sum();
        let oldest_s = (wall_ms() / 1_000).saturating_sub(self.max_age.as_secs());
        let mut result = Ok(());
        for (used_s, bytes, name) in images {
            if total <= self.max_bytes && used_s >= oldest_s && !is_disk_low() {
                break;
            }
            let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let lock = openat(dir, &name, flags, Mode::empty()).map(File::from);
            let is_in_use = lock.as_ref().is_ok_and(|lock| lock.try_lock().is_err());
            if !is_in_use {
                result = result.and(dir_tree::remove_at(dir, &name));
                total -= bytes;
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn images_are_evicted_by_size_and_age() {
        const DAY: Duration = Duration::from_secs(86_400);
        let cache = tempfile::tempdir().unwrap();
        let images = [("large", 0, 1_000), ("a", 1, 100), ("b", 2, 100), ("c", 4, 100), ("d", 6, 100)];
        let dirs = images.map(|(name, days, kib)| {
            let path = cache.path().join(name);
            fs::create_dir(&path).unwrap();
            fs::write(path.join("layer"), vec![1; kib << 10]).unwrap();
            let dir = File::open(path).unwrap();
            dir.set_modified(SystemTime::now() - DAY * days).unwrap();
            dir
        });
        let left = |days: u32, kib: u64, is_disk_low: bool| {
            let operation = EvictImages { dir: cache.path().to_owned(), max_age: DAY * days, max_bytes: kib << 10 };
            operation.evict(&operation.open().unwrap(), || is_disk_low).unwrap();
            images.iter().map(|image| image.0).filter(|name| cache.path().join(name).exists()).collect::<String>()
        };
        assert_eq!([left(9, 500, false), left(9, 350, false), left(3, 350, false)], ["abcd", "abc", "ab"]);
        dirs[2].lock().unwrap();
        assert_eq!(left(3, 350, true), "b");
    }
}
