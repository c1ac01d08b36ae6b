//! The fence file keeps an agent from starting an attempt twice, or an older attempt after a newer one. It is synced to
//! disk before any process of an attempt starts; one write serves all starts of a reconcile.
//!
//! Format: a line `ares-fence VERSION CRC32`, then JSON. It is written whole into the next file, `fence.new`, which is synced
//! and renamed into place. It notes its own inode, which each write changes: a copy that was put back, even over the file
//! itself, is known by that.
//!
//! `fence.new` is created and its directory entry synced in advance, so a start waits for only one sync. A power cut
//! may undo the rename, so an intact `fence.new` takes precedence.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use job_runtime::atomic_file::{self, Durability};
use planted::{Bug, planted};
use proto::v1::DesiredLease;
use serde::{Deserialize, Serialize};

use super::file_id;
use super::io_watchdog::is_out_of_space;
use crate::ipc::record::create_temp;

const FILE: &str = "fence";
/// Reserved space for the fence file: removed when the disk is full, and made again once there is room.
const SPARE: &str = "spare";
const SPARE_BYTES: usize = 256 << 10;
const VERSION: u32 = 1;

/// A part that was started or prepared, and whose end the leader has not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceEntry {
    pub job_id: u64,
    pub first_rank: u32,
    pub ranks: u32,
    pub gpus: Vec<String>,
    /// Devices other than GPUs, as in the lease.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, u64>,
    /// `None` = whole GPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<GpuShare>,
}

/// A part's share of its one GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuShare {
    pub milli: u32,
    pub limit_mib: u64,
}

impl GpuShare {
    pub fn from_lease(lease: &DesiredLease) -> Option<Self> {
        (lease.gpu_share_milli > 0).then_some(Self { milli: lease.gpu_share_milli, limit_mib: lease.gpu_mem_limit_mib })
    }
}

impl FenceEntry {
    pub fn from_lease(lease: &DesiredLease) -> Self {
        Self {
            job_id: lease.job_id,
            first_rank: lease.first_rank,
            ranks: lease.ranks,
            gpus: lease.gpu_uuids.clone(),
            devices: lease.devices.clone().into_iter().collect(),
            share: GpuShare::from_lease(lease),
        }
    }

    /// The fields of the lease that the entry keeps.
    pub fn to_lease(&self, token: u64) -> DesiredLease {
        let share = self.share.unwrap_or_default();
        DesiredLease {
            token,
            job_id: self.job_id,
            first_rank: self.first_rank,
            ranks: self.ranks,
            gpu_uuids: self.gpus.clone(),
            gpu_share_milli: share.milli,
            gpu_mem_limit_mib: share.limit_mib,
            devices: self.devices.clone().into_iter().collect(),
            ..Default::default()
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceState {
    /// The boot in which the file was last written.
    pub boot: String,
    /// Newest desired set acted on: (the cluster's generation, index).
    #[serde(rename = "incarnation")]
    pub generation: u32,
    pub index: u64,
    pub max_token: u64,
    /// The records of tokens up to this one may be removed, so none of them is ever started again.
    pub floor: u64,
    /// Highest token that each GPU has had.
    pub gpus: BTreeMap<String, u64>,
    /// For each GPU that has had a share: the highest token that held it whole. Only that token fences shares, which may
    /// start in any order. An older agent drops this map, and so fences more.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub last_whole: BTreeMap<String, u64>,
    pub live: BTreeMap<u64, FenceEntry>,
    /// The file was found damaged, which has not been reported to the leader yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_gaps: bool,
}

/// The JSON of the file.
#[derive(Serialize)]
struct FenceJson<'a> {
    #[serde(flatten)]
    content: &'a FenceState,
    file: &'a str,
}

/// The file's record of its own identity; empty in some files of earlier releases.
#[derive(Deserialize)]
struct FileStamp {
    #[serde(default)]
    file: String,
}

impl FenceState {
    /// Whether this attempt may be started here; changes nothing.
    pub fn check(&self, token: u64, entry: &FenceEntry) -> Result<(), Refusal> {
        if self.live.contains_key(&token) {
            return Err(Refusal::StartedBefore { token });
        }
        if token <= self.floor {
            return Err(Refusal::BelowFloor { token, floor: self.floor });
        }
        for gpu in &entry.gpus {
            match entry.share.and(self.last_whole.get(gpu)).or(self.gpus.get(gpu)) {
                Some(newer) if *newer > token => {
                    return Err(Refusal::GpuNewer { token, gpu: gpu.clone(), newer: *newer });
                }
                _ if self.gpus.get(gpu) == Some(&token) => return Err(Refusal::StartedBefore { token }),
                _ => {}
            }
        }
        Ok(())
    }

    /// Records the attempt. The file must be saved before the attempt starts.
    pub fn add(&mut self, token: u64, live: FenceEntry) {
        for gpu in &live.gpus {
            // A restarted agent may add recovered attempts after newer ones.
            let newest = self.gpus.entry(gpu.clone()).or_default();
            if live.share.is_some() {
                self.last_whole.entry(gpu.clone()).or_insert(*newest);
            } else if let Some(whole) = self.last_whole.get_mut(gpu) {
                *whole = token.max(*whole);
            }
            *newest = token.max(*newest);
        }
        self.max_token = self.max_token.max(token);
        self.live.insert(token, live);
    }

    /// Drops an attempt whose end the leader has. The next save writes it; after a crash before that, the end is only
    /// reported again.
    pub fn forget(&mut self, token: u64) {
        self.live.remove(&token);
    }
}

/// The state in which the file was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceStatus {
    Intact,
    /// No file, in a directory that never had an agent.
    Fresh,
    /// Damaged, missing, restored from a copy, or older than the attempts here. Unknown attempts may have run, which is
    /// reported to the leader.
    Damaged,
}

/// Why a start is refused permanently.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("token {token} was started here before")]
    StartedBefore { token: u64 },
    #[error("token {token} is not above {floor}, the highest whose records were removed")]
    BelowFloor { token: u64, floor: u64 },
    #[error("token {token} is older than {newer}, which had GPU {gpu} after it")]
    GpuNewer { token: u64, gpu: String, newer: u64 },
}

pub struct Fence {
    pub dir: PathBuf,
    pub content: FenceState,
    /// The mark of the next file, if its name is on disk.
    next: Option<String>,
}

impl Fence {
    /// `is_new`: the directory was just made. A damaged file is moved aside and logged as an error.
    pub fn open(dir: &Path, boot: &str, is_new: bool) -> io::Result<(Self, FenceStatus)> {
        let (path, newest) = (dir.join(FILE), newest(dir));
        if newest != path {
            with_spare(dir, || atomic_file::commit_temp(&path, &File::open(&newest)?, Durability::Full))?;
        }
        let (content, found) = match fs::read(&path) {
            Ok(bytes) => match decode(&bytes) {
                Ok((content, noted)) if file_id::is_copy(&File::open(&path)?, &noted.file)? => {
                    tracing::warn!(
                        file = %path.display(),
                        "the fence file was restored from a backup: reporting to the leader that it may be \
                         incomplete"
                    );
                    (content, FenceStatus::Damaged)
                }
                Ok((content, _)) if content.has_gaps => (content, FenceStatus::Damaged),
                Ok((content, _)) => (content, FenceStatus::Intact),
                Err(what) => {
                    let aside = dir.join(format!("{FILE}.damaged-{}", crate::clock::wall_ms()));
                    fs::rename(&path, &aside)?;
                    tracing::error!(
                        file = %path.display(), kept_as = %aside.display(), what,
                        "the fence file is damaged: reporting to the leader that unknown attempts may be running"
                    );
                    (FenceState::default(), FenceStatus::Damaged)
                }
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound && is_new => {
                (FenceState::default(), FenceStatus::Fresh)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                tracing::error!(file = %path.display(), "the fence file is missing: reporting this to the leader");
                (FenceState::default(), FenceStatus::Damaged)
            }
            Err(error) => return Err(error),
        };
        let mut fence = Self { dir: dir.to_owned(), content, next: None };
        fence.content.boot = boot.to_owned();
        fence.content.has_gaps = found == FenceStatus::Damaged;
        fence.save_if_room()?;
        Ok((fence, found))
    }

    /// Saves, but tolerates a full disk, so that the agent can still look after its jobs. Use it only where nothing
    /// depends on the write.
    pub fn save_if_room(&mut self) -> io::Result<()> {
        match self.save() {
            Err(error) if is_out_of_space(&error) => {
                tracing::error!(dir = %self.dir.display(), %error, "failed to write the fence file");
                Ok(())
            }
            other => other,
        }
    }

    /// Whether this attempt may be started here; changes nothing.
    pub fn check(&self, token: u64, entry: &FenceEntry) -> Result<(), Refusal> {
        self.content.check(token, entry)
    }

    /// Records the attempt; [`Fence::save`] must follow before it starts.
    pub fn add(&mut self, token: u64, live: FenceEntry) {
        self.content.add(token, live);
    }

    /// Drops an attempt whose end the leader has. The next save writes it; after a crash before that, the end is only
    /// reported again.
    pub fn forget(&mut self, token: u64) {
        self.content.forget(token);
    }

    pub fn path(&self) -> PathBuf {
        self.dir.join(FILE)
    }

    /// Writes the file so that it outlasts a power cut. On a full disk it uses the reserved space.
    pub fn save(&mut self) -> io::Result<()> {
        let (path, next) = (self.path(), self.next.take());
        let durability = if planted(Bug::FenceNotSynced) { Durability::Unsynced } else { Durability::Full };
        let write = || {
            let mut file = create_temp(&path)?;
            let mark = file_id::own_mark(&file)?;
            file.write_all(&encode(&self.content, &mark)?)?;
            if next != Some(mark) {
                return atomic_file::commit_temp(&path, &file, durability);
            }
            atomic_file::commit_temp(&path, &file, Durability::Contents)
        };
        // Nothing starts after a write that failed, so the next agent must not go by it.
        with_spare(&self.dir, write).inspect_err(|_| drop(fs::remove_file(atomic_file::temp_path(&path))))
    }

    /// Does one of the two syncs of the next save ahead.
    pub fn prepare(&mut self) -> io::Result<()> {
        if self.next.is_none() && !planted(Bug::FenceNotSynced) {
            let mark = file_id::own_mark(&create_temp(&self.path())?)?;
            atomic_file::sync_dir(&self.dir)?;
            self.next = Some(mark);
        }
        Ok(())
    }
}

/// The file of an agent's directory that has its newest fence.
pub fn newest(dir: &Path) -> PathBuf {
    let path = dir.join(FILE);
    let next = atomic_file::temp_path(&path);
    if fs::read(&next).is_ok_and(|bytes| decode(&bytes).is_ok()) { next } else { path }
}

/// Writes a small file of this directory. On a full disk it gives up the reserved space, and tries again.
pub fn with_spare(dir: &Path, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
    match write() {
        Err(error) if is_out_of_space(&error) && fs::remove_file(dir.join(SPARE)).is_ok() => write(),
        other => other,
    }
}

/// Makes the reserved space if it is missing.
pub fn keep_spare(dir: &Path) {
    let path = dir.join(SPARE);
    if !path.exists()
        && let Err(error) = fs::write(&path, vec![1; SPARE_BYTES])
    {
        tracing::debug!(%error, "failed to reserve spare disk space");
        let _ = fs::remove_file(path);
    }
}

fn encode(content: &FenceState, file: &str) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(&FenceJson { content, file })?;
    let mut bytes = format!("ares-fence {VERSION} {:08x}\n", crc32fast::hash(&json)).into_bytes();
    bytes.extend(json);
    Ok(bytes)
}

fn decode(bytes: &[u8]) -> Result<(FenceState, FileStamp), String> {
    let end = bytes.iter().position(|byte| *byte == b'\n').ok_or("no header line")?;
    let header = std::str::from_utf8(&bytes[..end]).map_err(|_| "the header is not text")?;
    let json = &bytes[end + 1..];
    let wanted = format!("ares-fence {VERSION} {:08x}", crc32fast::hash(json));
    if header != wanted {
        return Err(format!("header {header:?}, but its content has {wanted:?}"));
    }
    let read = || Ok((serde_json::from_slice(json)?, serde_json::from_slice(json)?));
    read().map_err(|error: serde_json::Error| error.to_string())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn live(gpus: &[&str]) -> FenceEntry {
        let gpus = gpus.iter().map(|gpu| (*gpu).to_owned()).collect();
        FenceEntry { job_id: 1, first_rank: 0, ranks: 1, gpus, devices: BTreeMap::new(), share: None }
    }

    #[test]
    fn a_token_cannot_be_started_again_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (mut fence, found) = Fence::open(dir.path(), "b1", true).unwrap();
        assert_eq!(found, FenceStatus::Fresh);
        fence.check(7, &live(&["g0"])).unwrap();
        fence.add(7, live(&["g0"]));
        fence.save().unwrap();
        let (mut fence, found) = Fence::open(dir.path(), "b1", false).unwrap();
        assert_eq!(found, FenceStatus::Intact);
        assert_eq!(fence.check(7, &live(&["g0"])), Err(Refusal::StartedBefore { token: 7 }));
        fence.forget(7);
        assert_eq!(fence.check(7, &live(&["g0"])), Err(Refusal::StartedBefore { token: 7 }));
        assert!(matches!(fence.check(6, &live(&["g0"])), Err(Refusal::GpuNewer { newer: 7, .. })));
        fence.check(8, &live(&["g0"])).unwrap();
        assert_eq!(fence.content.max_token, 7);
    }

    /// A fence whose last write, of token 7, was synced, and whose rename was undone. Returns the path of that write.
    fn cut_before_the_rename(dir: &Path) -> PathBuf {
        let (mut fence, _) = Fence::open(dir, "b1", true).unwrap();
        let (path, older) = (fence.path(), dir.join("older"));
        fs::hard_link(&path, &older).unwrap();
        fence.prepare().unwrap();
        fence.add(7, live(&["g0"]));
        fence.save().unwrap();
        fs::rename(&path, atomic_file::temp_path(&path)).unwrap();
        fs::rename(older, &path).unwrap();
        atomic_file::temp_path(&path)
    }

    #[test]
    fn a_fence_write_survives_a_power_cut_before_its_rename() {
        let dir = tempfile::tempdir().unwrap();
        cut_before_the_rename(dir.path());
        for _ in 0..2 {
            let (mut fence, found) = Fence::open(dir.path(), "b2", false).unwrap();
            assert_eq!(
                (found, fence.check(7, &live(&[]))),
                (FenceStatus::Intact, Err(Refusal::StartedBefore { token: 7 }))
            );
            fence.prepare().unwrap();
        }
    }

    #[test]
    fn a_truncated_fence_write_is_ignored() {
        for length in [0, 12, 60] {
            let dir = tempfile::tempdir().unwrap();
            File::options().write(true).open(cut_before_the_rename(dir.path())).unwrap().set_len(length).unwrap();
            let (fence, found) = Fence::open(dir.path(), "b2", false).unwrap();
            assert_eq!((found, fence.content.max_token), (FenceStatus::Intact, 0));
        }
    }

    #[test]
    fn a_copied_temporary_fence_file_is_reported_as_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let (next, copy) = (cut_before_the_rename(dir.path()), dir.path().join("copy"));
        // Longer than a tick of the clock that gives files their birth time.
        std::thread::sleep(std::time::Duration::from_millis(30));
        fs::copy(&next, &copy).unwrap();
        fs::rename(copy, next).unwrap();
        assert_eq!(Fence::open(dir.path(), "b2", false).unwrap().1, FenceStatus::Damaged);
    }

    #[test]
    fn saving_succeeds_after_the_temporary_file_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let (mut fence, _) = Fence::open(dir.path(), "b1", true).unwrap();
        fence.prepare().unwrap();
        fs::remove_file(atomic_file::temp_path(&fence.path())).unwrap();
        fence.add(7, live(&[]));
        fence.save().unwrap();
        let (fence, found) = Fence::open(dir.path(), "b1", false).unwrap();
        assert_eq!((found, fence.content.max_token), (FenceStatus::Intact, 7));
    }

    #[test]
    fn a_failed_fence_write_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let (mut fence, _) = Fence::open(dir.path(), "b1", true).unwrap();
        fs::remove_file(fence.path()).unwrap();
        fs::create_dir(fence.path()).unwrap();
        fence.add(7, live(&[]));
        fence.save().unwrap_err();
        assert_eq!(newest(dir.path()), fence.path());
    }

    #[test]
    fn adding_an_older_attempt_does_not_lower_a_gpus_token() {
        let mut content = FenceState::default();
        content.add(9, live(&["g0"]));
        content.add(7, live(&["g0", "g1"]));
        assert!(matches!(content.check(8, &live(&["g0"])), Err(Refusal::GpuNewer { newer: 9, .. })));
        content.check(8, &live(&["g1"])).unwrap();
    }

    #[test]
    fn a_damaged_file_is_moved_aside_and_reported() {
        let dir = tempfile::tempdir().unwrap();
        let (mut fence, _) = Fence::open(dir.path(), "b1", true).unwrap();
        fence.add(7, live(&[]));
        fence.save().unwrap();
        let path = dir.path().join(FILE);
        let mut bytes = fs::read(&path).unwrap();
        let last = bytes.len() - 3;
        bytes[last] ^= 1;
        fs::write(&path, bytes).unwrap();
        let (fence, found) = Fence::open(dir.path(), "b1", false).unwrap();
        assert_eq!(found, FenceStatus::Damaged);
        assert!(fence.content.live.is_empty());
        let kept = fs::read_dir(dir.path()).unwrap().flatten();
        assert!(kept.into_iter().any(|entry| entry.file_name().to_string_lossy().contains("damaged")));
    }

    #[test]
    fn a_fence_file_missing_from_a_used_directory_is_reported_as_damaged() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Fence::open(dir.path(), "b1", false).unwrap().1, FenceStatus::Damaged);
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]
        #[test]
        fn any_flipped_bit_fails_decoding(at in 0usize..4_096, bit in 0u8..8) {
            let mut content = FenceState { boot: "b".into(), max_token: 9, ..FenceState::default() };
            content.live.insert(9, live(&["g0", "g1"]));
            let mut bytes = encode(&content, "1 2").unwrap();
            let at = at % bytes.len();
            bytes[at] ^= 1 << bit;
            prop_assert!(decode(&bytes).is_err());
        }
    }

    #[test]
    fn gpu_shares_are_fenced_against_whole_gpu_leases_but_not_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let whole = live(&["g0"]);
        let share = FenceEntry { share: Some(GpuShare { milli: 250, limit_mib: 4_096 }), ..whole.clone() };
        let (mut fence, _) = Fence::open(dir.path(), "b", true).unwrap();
        fence.add(5, whole.clone());
        fence.add(9, share.clone());
        fence.save().unwrap();

        let (mut fence, _) = Fence::open(dir.path(), "b", false).unwrap();
        assert_eq!(FenceEntry::from_lease(&fence.content.live[&9].to_lease(9)), share);
        fence.forget(9);
        assert_eq!(fence.check(8, &share), Ok(()));
        assert_eq!(fence.check(9, &share), Err(Refusal::StartedBefore { token: 9 }));
        assert!(matches!(fence.check(8, &whole), Err(Refusal::GpuNewer { newer: 9, .. })));
        assert!(matches!(fence.check(4, &share), Err(Refusal::GpuNewer { newer: 5, .. })));
        fence.add(10, whole);
        assert!(matches!(fence.check(8, &share), Err(Refusal::GpuNewer { newer: 10, .. })));
    }
}
