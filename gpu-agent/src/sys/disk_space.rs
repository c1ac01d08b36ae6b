//! Free disk space, and the thresholds at which agent and shims react. Each is a percentage of a small disk and a fixed
//! size of a large one.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{StatVfs, fstatvfs, statvfs};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// A bound: this many percent of the disk, but at most this many bytes.
type Threshold = (u64, u64);

/// Caches are emptied until this much is free.
const GC_TARGET: Threshold = (12, 24 * GIB);
/// Below this the disk is short, and caches and second copies go.
const GC_TRIGGER: Threshold = (10, 20 * GIB);
/// Below this the machine takes no new work, until twice as much is free.
const FULL: Threshold = (3, GIB);
/// Below this no output of ranks is kept: the rest is reserved for exit records.
const FOR_RECORDS: Threshold = (1, 100 * MIB);

/// What a full disk has run out of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    Room,
    Inodes,
}

impl Shortage {
    /// A phrase that follows "the disk" in a message.
    pub fn description(self) -> &'static str {
        match self {
            Shortage::Room => "is full",
            Shortage::Inodes => "is out of inodes (see df -i)",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    pub free: u64,
    pub size: u64,
    /// Files that can still be made, and the total; 0 = the file system does not count them.
    pub free_files: u64,
    pub files: u64,
}

impl DiskSpace {
    pub fn for_file(file: impl AsFd) -> io::Result<Self> {
        Ok(Self::from(fstatvfs(file)?))
    }

    pub fn at(path: &Path) -> io::Result<Self> {
        Ok(Self::from(statvfs(path)?))
    }

    /// Bytes missing to the bound; 0 = enough are free. A file system that reports no size counts as having room.
    fn missing(&self, (percent, most): Threshold) -> u64 {
        (self.size / 100 * percent).min(most).saturating_sub(self.free)
    }

    fn lacks_files(&self, percent: u64) -> bool {
        self.free_files < self.files / 100 * percent
    }

    /// Bytes to free if the disk is short.
    pub fn to_free(&self) -> Option<u64> {
        let short = self.missing(GC_TRIGGER) > 0 || self.lacks_files(GC_TRIGGER.0);
        short.then(|| self.missing(GC_TARGET).max(1))
    }

    /// Bytes that can be written before the disk is short.
    pub fn spare(&self) -> u64 {
        let (percent, most) = GC_TRIGGER;
        match self.size {
            0 => u64::MAX,
            _ if self.lacks_files(percent) => 0,
            size => self.free.saturating_sub((size / 100 * percent).min(most)),
        }
    }

    /// The bytes or inodes that must become free to end this shortage.
    pub fn deficit(&self, shortage: Shortage) -> u64 {
        let (percent, most) = FULL;
        match shortage {
            Shortage::Room => self.missing((2 * percent, 2 * most)),
            Shortage::Inodes => (self.files / 100 * 2 * percent).saturating_sub(self.free_files),
        }
    }

    /// The shortage that blocks new work, if any. `before` is the previous result, for hysteresis.
    pub fn shortage(&self, before: Option<Shortage>) -> Option<Shortage> {
        let times = |lack| if before == Some(lack) { 2 } else { 1 };
        let (percent, most) = FULL;
        let (room, inodes) = (times(Shortage::Room), times(Shortage::Inodes));
        let lacks_room = (self.missing((room * percent, room * most)) > 0).then_some(Shortage::Room);
        lacks_room.or_else(|| self.lacks_files(inodes * percent).then_some(Shortage::Inodes))
    }

    /// Bytes of output that each of `processes` new ranks may keep, so that no job fills the disk: at most a tenth of
    /// the disk for each, and half of the free space for all. 0 = no limit, where the file system reports no size.
    pub fn share(&self, processes: u32) -> u64 {
        if self.size == 0 {
            return 0;
        }
        (self.size / 10).min(self.free / 2 / u64::from(processes.max(1))).max(MIB)
    }

    pub fn takes_output(&self) -> bool {
        self.missing(FOR_RECORDS) == 0
    }
}

impl From<StatVfs> for DiskSpace {
    fn from(stat: StatVfs) -> Self {
        Self {
            free: stat.f_bavail * stat.f_frsize,
            size: stat.f_blocks * stat.f_frsize,
            free_files: stat.f_favail,
            files: stat.f_files,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(size: u64, free: u64) -> DiskSpace {
        DiskSpace { free, size, free_files: 0, files: 0 }
    }

    #[test]
    fn a_filling_disk_triggers_gc_then_counts_as_full_then_rejects_output() {
        for size in [8 * MIB, 100 * GIB, 20_000 * GIB] {
            let states = [GC_TRIGGER, FULL, FOR_RECORDS].map(|(percent, most)| {
                let space = space(size, (size / 100 * percent).min(most) - 1);
                (space.to_free().is_some(), space.shortage(None) == Some(Shortage::Room), !space.takes_output())
            });
            assert_eq!(states, [(true, false, false), (true, true, false), (true, true, true)], "{size}");
        }
        assert_eq!(space(0, 0).to_free(), None, "a file system that tells no size");
    }

    #[test]
    fn a_disk_stays_full_until_free_space_is_twice_the_threshold() {
        let half = space(100 * GIB, GIB + GIB / 2);
        assert_eq!((half.shortage(None), half.shortage(Some(Shortage::Room))), (None, Some(Shortage::Room)));
        assert_eq!(half.shortage(Some(Shortage::Inodes)), None, "there is room, and there are inodes again");
    }

    #[test]
    fn a_jobs_output_quota_is_a_fraction_of_the_disk() {
        assert_eq!(space(1_000 * GIB, 900 * GIB).share(1), 100 * GIB);
        assert_eq!(space(1_000 * GIB, 80 * GIB).share(8), 5 * GIB);
        assert_eq!(space(1_000 * GIB, 0).share(1), MIB);
        assert_eq!(space(0, 0).share(1), 0);
    }

    #[test]
    fn running_out_of_inodes_counts_as_a_shortage() {
        let space = DiskSpace { free_files: 10, files: 10_000, ..space(GIB, GIB) };
        assert!(space.shortage(None) == Some(Shortage::Inodes) && space.to_free().is_some());
        assert!(Shortage::Inodes.description().contains("df -i"));
    }
}
