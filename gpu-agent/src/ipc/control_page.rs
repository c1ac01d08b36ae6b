//! The page that the agent and one shim share: a mapped file in the rank's directory. The agent extends the deadline by
//! one store and wakes no process; the shim reads the page when its timer fires. A stop and the opening of the barrier
//! are stores as well, followed by a SIGUSR1.
//!
//! The page is valid for one boot at most: what must survive a power cut is in the fence file and the exit record.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::mem::offset_of;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use rustix::mm::{MapFlags, ProtFlags, mlock, mmap, munmap};

use super::activity::Activity;

const BYTES: usize = 4096;
const MAGIC: u64 = 0x0001_4c52_5443_5241; // "ARCTRL", version 1

#[repr(C)]
struct Page {
    magic: AtomicU64,
    deadline: AtomicU64,
    stop: AtomicU64,
    go: AtomicU64,
    phase: AtomicU64,
    /// Length of `held`; 0 = empty.
    held_bytes: AtomicU64,
    held: [AtomicU8; HELD_BYTES],
    /// 1 = the attempt has borrowed memory that the node needs back. Shims of earlier releases borrow none.
    evicted: AtomicU64,
    /// The agent wants the rank frozen until then, in ms of CLOCK_BOOTTIME; 0 = not at all. Shims of earlier releases
    /// ignore it.
    freeze_until: AtomicU64,
    /// The value of `freeze_until` when the shim last found all processes frozen.
    confirmed_freeze: AtomicU64,
    /// The last output that matched the stall pattern, in ms of CLOCK_BOOTTIME; 0 = none.
    matched_at: AtomicU64,
    /// The fields of [`Activity`]. Shims of earlier releases leave them 0.
    activity: [AtomicU64; 3],
    /// When the rank's command started, in ms of CLOCK_BOOTTIME; 0 = not yet, or the shim is of an earlier release.
    started_at: AtomicU64,
    /// A PID that the shim lacks permission to kill; 0 = none.
    spared: AtomicU64,
    /// Time limit of the rank in ms, plus one; 0 = the limit in the rank's spec holds.
    limit: AtomicU64,
}

const HELD_BYTES: usize = BYTES - size_of::<[u64; 16]>();
const _: () = assert!(size_of::<Page>() == BYTES);

const UNIQUE: usize = 16;

/// Bytes that make a file unique. Deduplication tools hard-link identical files, which would then share all writes.
pub(super) fn unique() -> [u8; UNIQUE] {
    uuid::Uuid::now_v7().into_bytes()
}

/// How far a rank has come, as its shim reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The shim is not ready yet.
    New,
    /// Ready, and waiting for the barrier.
    Waiting,
    /// The rank's command runs.
    Started,
    /// The exit record is on disk.
    Ended,
}

/// A request to end the rank: this signal, then SIGKILL after the grace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stop {
    pub signal: u8,
    pub grace_ms: u64,
}

impl Stop {
    const MARK: u64 = 1 << 63;
    const GRACE: u64 = (1 << 48) - 1;

    fn pack(self) -> u64 {
        Self::MARK | u64::from(self.signal) << 48 | self.grace_ms.min(Self::GRACE)
    }

    fn unpack(word: u64) -> Option<Self> {
        (word & Self::MARK != 0).then_some(Self { signal: (word >> 48 & 0x7f) as u8, grace_ms: word & Self::GRACE })
    }
}

/// A mapped control page.
pub struct ControlPage {
    page: NonNull<Page>,
}

// SAFETY: the page is only touched through atomics, and stays mapped until the drop.
unsafe impl Send for ControlPage {}
// SAFETY: as above.
unsafe impl Sync for ControlPage {}

impl ControlPage {
    /// Makes a new page with its first deadline (ms of CLOCK_BOOTTIME). Writes all its blocks, so that a full disk is
    /// an error here and not a SIGBUS later.
    pub fn create(path: &Path, deadline: u64, go: bool) -> io::Result<()> {
        let mut bytes = [0; BYTES];
        let mut put = |at: usize, field: &[u8]| bytes[at..][..field.len()].copy_from_slice(field);
        put(offset_of!(Page, magic), &MAGIC.to_ne_bytes());
        put(offset_of!(Page, deadline), &deadline.to_ne_bytes());
        put(offset_of!(Page, go), &u64::from(go).to_ne_bytes());
        put(offset_of!(Page, held), &unique());
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?.write_all(&bytes)
    }

    pub fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        if file.metadata()?.len() < BYTES as u64 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the control page is too short"));
        }
        let control = Self::map(&file)?;
        if control.page().magic.load(Ordering::Acquire) != MAGIC {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "not a control page of this version"));
        }
        Ok(control)
    }

    fn map(file: &File) -> io::Result<Self> {
        let flags = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a fresh shared mapping of BYTES, which the file covers; no process shrinks the file.
        let at = unsafe { mmap(std::ptr::null_mut(), BYTES, flags, MapFlags::SHARED, file, 0)? };
        let page = NonNull::new(at.cast::<Page>()).ok_or_else(|| io::Error::other("mapped at address zero"))?;
        Ok(Self { page })
    }

    fn page(&self) -> &Page {
        // SAFETY: mapped for the life of self; every bit pattern is a valid Page.
        unsafe { self.page.as_ref() }
    }

    /// Locks the page in memory, if permitted, so that reads never wait for the disk.
    pub fn keep_in_memory(&self) {
        // SAFETY: the mapping of `map`, whose content this does not change.
        let _ = unsafe { mlock(self.page.as_ptr().cast(), BYTES) };
    }

    /// A process that the shim lacked permission to kill in its last try.
    pub fn unkillable_pid(&self) -> Option<i32> {
        i32::try_from(self.page().spared.load(Ordering::Acquire)).ok().filter(|pid| *pid > 0)
    }

    /// Skips redundant stores, because a store may block on the disk.
    pub fn set_unkillable_pid(&self, pid: Option<i32>) {
        if self.unkillable_pid() != pid {
            self.page().spared.store(pid.map_or(0, |pid| pid as u64), Ordering::Release);
        }
    }

    /// When every process of this rank is killed, in ms of CLOCK_BOOTTIME.
    pub fn deadline(&self) -> u64 {
        self.page().deadline.load(Ordering::Acquire)
    }

    /// A deadline never moves back.
    pub fn extend(&self, deadline: u64) {
        self.page().deadline.fetch_max(deadline, Ordering::AcqRel);
    }

    pub fn stop(&self) -> Option<Stop> {
        Stop::unpack(self.page().stop.load(Ordering::Acquire))
    }

    pub fn request_stop(&self, stop: Stop) {
        self.page().stop.store(stop.pack(), Ordering::Release);
    }

    /// The rank's time limit in ms, if it was changed after the start (0 = no limit); `None` = unchanged.
    pub fn limit(&self) -> Option<u64> {
        self.page().limit.load(Ordering::Acquire).checked_sub(1)
    }

    pub fn set_limit(&self, limit_ms: u64) {
        self.page().limit.store(limit_ms.saturating_add(1), Ordering::Release);
    }

    /// Whether the rank is to be killed for using more memory than its attempt's share.
    pub fn is_evicted(&self) -> bool {
        self.page().evicted.load(Ordering::Acquire) != 0
    }

    pub fn evict(&self) {
        self.page().evicted.store(1, Ordering::Release);
    }

    /// Until when the rank is to be frozen; 0 = not at all.
    pub fn freeze_until(&self) -> u64 {
        self.page().freeze_until.load(Ordering::Acquire)
    }

    pub fn set_freeze_until(&self, until: u64) {
        self.page().freeze_until.store(until, Ordering::Release);
    }

    /// Renews or ends the freeze that was to last until `current`. Returns false if the other side has changed it. The shim
    /// ends a freeze before it thaws, so the agent learns here whether the rank has been frozen all the time.
    pub fn replace_freeze(&self, current: u64, until: u64) -> bool {
        self.page().freeze_until.compare_exchange(current, until, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    pub fn confirmed_freeze(&self) -> u64 {
        self.page().confirmed_freeze.load(Ordering::Acquire)
    }

    pub fn confirm_freeze(&self, until: u64) {
        self.page().confirmed_freeze.store(until, Ordering::Release);
    }

    pub fn is_open(&self) -> bool {
        self.page().go.load(Ordering::Acquire) != 0
    }

    pub fn open_barrier(&self) {
        self.page().go.store(1, Ordering::Release);
    }

    pub fn phase(&self) -> Phase {
        match self.page().phase.load(Ordering::Acquire) {
            0 => Phase::New,
            1 => Phase::Waiting,
            2 => Phase::Started,
            _ => Phase::Ended,
        }
    }

    pub fn set_phase(&self, phase: Phase) {
        self.page().phase.store(phase as u64, Ordering::Release);
    }

    pub fn started_at(&self) -> Option<u64> {
        Some(self.page().started_at.load(Ordering::Acquire)).filter(|at| *at > 0)
    }

    pub fn set_started_at(&self, at: u64) {
        self.page().started_at.store(at, Ordering::Release);
        self.page().activity[0].fetch_max(at, Ordering::AcqRel);
    }

    /// `None` = the rank has not started, or its shim does not record output.
    pub fn activity(&self) -> Option<Activity> {
        let [at, seconds, longest_pause_ms] = self.page().activity.each_ref().map(|word| word.load(Ordering::Acquire));
        (at > 0).then_some(Activity { at, seconds, longest_pause_ms })
    }

    /// Writes without a mapping, so that a failing disk causes no SIGBUS. Concurrent writers record nearly the same.
    pub fn record_output(rank_dir: &Path, now: u64) -> io::Result<()> {
        let file = OpenOptions::new().read(true).write(true).open(rank_dir.join(super::record::CONTROL))?;
        let (offset, mut words) = (offset_of!(Page, activity) as u64, [[0; 8]; 3]);
        file.read_exact_at(words.as_flattened_mut(), offset)?;
        let [at, seconds, longest_pause_ms] = words.map(u64::from_ne_bytes);
        let new = Activity { at, seconds, longest_pause_ms }.with_output_at(now);
        file.write_all_at([new.at, new.seconds, new.longest_pause_ms].map(u64::to_ne_bytes).as_flattened(), offset)
    }

    /// The last output that matched the stall pattern, or else the rank's start.
    pub fn matched_at(&self) -> u64 {
        self.page().matched_at.load(Ordering::Acquire).max(self.started_at().unwrap_or(0))
    }

    pub fn record_match(rank_dir: &Path, now: u64) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(rank_dir.join(super::record::CONTROL))?;
        file.write_all_at(&now.to_ne_bytes(), offset_of!(Page, matched_at) as u64)
    }

    /// Whether the page at `path` holds an outcome. It reads the file without a mapping: the file system may be
    /// read-only.
    pub fn holds(path: &Path) -> bool {
        let mut length = [0; size_of::<u64>()];
        let read =
            File::open(path).and_then(|page| page.read_exact_at(&mut length, offset_of!(Page, held_bytes) as u64));
        read.is_ok() && length != [0; size_of::<u64>()]
    }

    /// Publishes a record that could not be written to disk. The first record wins; an oversized one is dropped.
    pub fn hold(&self, text: &[u8]) {
        let page = self.page();
        if page.held_bytes.load(Ordering::Acquire) == 0 && text.len() <= HELD_BYTES {
            page.held.iter().zip(text).for_each(|(to, from)| to.store(*from, Ordering::Relaxed));
            page.held_bytes.store(text.len() as u64, Ordering::Release);
        }
    }

    pub fn held(&self) -> Option<Vec<u8>> {
        let page = self.page();
        let length = usize::try_from(page.held_bytes.load(Ordering::Acquire)).ok().filter(|length| *length > 0)?;
        Some(page.held.iter().take(length).map(|byte| byte.load(Ordering::Relaxed)).collect())
    }
}

impl Drop for ControlPage {
    fn drop(&mut self) {
        // SAFETY: mapped by `map` with the same length, and not used any more.
        let _ = unsafe { munmap(self.page.as_ptr().cast(), BYTES) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_and_shim_see_each_others_writes_to_the_control_page() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("control");
        ControlPage::create(&path, 100, false).unwrap();
        let agent = ControlPage::open(&path).unwrap();
        let shim = ControlPage::open(&path).unwrap();
        agent.extend(500);
        agent.extend(300);
        assert_eq!(shim.deadline(), 500);
        assert_eq!(shim.stop(), None);
        agent.request_stop(Stop { signal: 15, grace_ms: 5_000 });
        assert_eq!(shim.stop(), Some(Stop { signal: 15, grace_ms: 5_000 }));
        assert_eq!(shim.limit(), None);
        for limit_ms in [0, 9_000] {
            agent.set_limit(limit_ms);
            assert_eq!(shim.limit(), Some(limit_ms));
        }
        assert!(!shim.is_open());
        agent.open_barrier();
        assert!(shim.is_open());
        shim.set_phase(Phase::Started);
        assert_eq!(agent.phase(), Phase::Started);
        assert!(agent.held().is_none() && !ControlPage::holds(&path));
        shim.hold(b"how it ended");
        shim.hold(b"later");
        assert_eq!(agent.held().unwrap(), b"how it ended");
        assert!(ControlPage::holds(&path));
    }

    #[test]
    fn opening_a_truncated_or_invalid_control_page_fails() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("control");
        std::fs::write(&path, b"short").unwrap();
        assert!(ControlPage::open(&path).is_err());
        std::fs::write(&path, [7; BYTES]).unwrap();
        assert!(ControlPage::open(&path).is_err());
    }
}
