//! Follows the files of an attempt with `--stall-pattern` or `--stall-file`. Its shims match the output that they relay.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use futures::FutureExt;
use job_runtime::atomic_file::{self, Durability};
use serde::{Deserialize, Serialize};
use tokio::task::{JoinHandle, block_in_place};

use super::writes::{Counter, Target};
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::workers::Frame;
use crate::clock::boot_ms;
use crate::ipc::record::{self, PROC, Spec};
use crate::worker::progress::{FileStat, MAX_PATHS, Scan, ScanResult, WatchedFile};

/// In the rank's directory, so that it survives a restart of the agent.
const RULE: &str = "progress";
/// A file that takes longer to inspect is on hung storage, and shows no progress.
const SCAN_TIMEOUT: Duration = Duration::from_secs(8);

/// What counts as progress for one rank.
#[derive(Serialize, Deserialize)]
pub struct ProgressRule {
    pattern: String,
    file: Option<PathBuf>,
    start_dir: PathBuf,
    in_container: bool,
    /// As in [`Spec`], like the next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mounted_work: Option<PathBuf>,
    #[serde(default = "old_own_dir")]
    own_dir: PathBuf,
    /// The directories of which the attempt has its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    private_dirs: Vec<PathBuf>,
}

/// Earlier releases had one mount point.
fn old_own_dir() -> PathBuf {
    job_runtime::work_mount::OLD_PATH.into()
}

impl ProgressRule {
    pub fn save(rank_dir: &Path, spec: &Spec, file: Option<PathBuf>) -> io::Result<()> {
        if spec.stall_pattern.is_empty() && file.is_none() {
            return Ok(());
        }
        let workdir = spec.inside.as_ref().map(|inside| &inside.workdir).filter(|dir| dir.is_absolute());
        let start_dir = workdir.unwrap_or(&spec.cwd).clone();
        let rule = Self {
            pattern: spec.stall_pattern.clone(),
            file,
            start_dir,
            in_container: spec.inside.is_some(),
            mounted_work: spec.mounted_work.clone(),
            own_dir: spec.own_dir.clone(),
            private_dirs: spec
                .private_dirs
                .iter()
                .flat_map(|dir| dir.aliases.iter().chain([&dir.path]))
                .cloned()
                .collect(),
        };
        atomic_file::write_private(&rank_dir.join(RULE), &serde_json::to_vec(&rule)?, Durability::Unsynced)
    }

    pub(super) fn load(rank_dir: &Path) -> io::Result<Option<Self>> {
        match fs::read(rank_dir.join(RULE)) {
            Err(error) if record::is_gone(&error) => Ok(None),
            bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
        }
    }
}

/// Times are ms of CLOCK_BOOTTIME.
#[derive(Default)]
pub(super) struct FileWatch {
    pub progress_at: u64,
    /// Nothing is known about the time since.
    pub checked_at: u64,
    pattern: String,
    /// For the next scan.
    files: BTreeMap<PathBuf, WatchedFile>,
    /// Scanned once more after their writer has exited, since it may flush only then.
    previous: BTreeMap<PathBuf, WatchedFile>,
    stats: BTreeMap<PathBuf, FileStat>,
    scan: Option<RunningScan>,
}

struct RunningScan {
    began_at: u64,
    paths: Vec<PathBuf>,
    task: JoinHandle<io::Result<Option<ScanResult>>>,
}

impl FileWatch {
    /// Adds the files of one rank, whose first process is `main_pid`.
    pub fn add<'a>(&mut self, rule: &ProgressRule, main_pid: i32, counters: impl Iterator<Item = &'a Counter>) {
        self.pattern.clone_from(&rule.pattern);
        let main = Path::new(PROC).join(main_pid.to_string());
        let is_private = |path: &Path| rule.in_container || rule.private_dirs.iter().any(|dir| path.starts_with(dir));
        let on_host = |path: &Path| match (&rule.mounted_work, path.strip_prefix(&rule.own_dir)) {
            (Some(work), Ok(rest)) => work.join(rest),
            _ if is_private(path) => main.join("root").join(path.strip_prefix("/").unwrap_or(path)),
            _ => Path::new("/").join(path),
        };
        let mut watch = |path: PathBuf, descriptor| {
            if self.files.len() < MAX_PATHS {
                self.files.entry(path.clone()).or_insert(WatchedFile { path, descriptor, last: None });
            }
        };
        if let Some(file) = &rule.file {
            watch(on_host(&rule.start_dir.join(file)), None);
            if file.is_relative() {
                // The script may have changed its directory, and its user may be unable to reach it by name.
                watch(main.join("cwd").join(file), None);
            }
        }
        for Counter { target, pid, .. } in counters.filter(|_| !rule.pattern.is_empty()) {
            if let Target::Redirected { file, fd } = target {
                watch(on_host(file), Some(format!("{PROC}/{pid}/fd/{fd}").into()));
            }
        }
    }

    /// Collects the last scan and starts the next. Never waits for one.
    pub fn poll(&mut self, attempts: &Attempts, token: u64, now: u64) {
        if let Some(RunningScan { began_at, paths, task }) = self.scan.take_if(|scan| scan.task.is_finished())
            && let Some(Ok(Ok(result))) = task.now_or_never()
        {
            self.checked_at = began_at;
            if let Some(ScanResult { has_progress, stats }) = result {
                self.stats = paths.into_iter().zip(stats).filter_map(|(path, stat)| Some((path, stat?))).collect();
                if has_progress {
                    self.progress_at = boot_ms();
                }
            }
        }
        if self.scan.is_some() {
            return;
        }
        let mut files = std::mem::replace(&mut self.previous, self.files.clone());
        files.append(&mut self.files);
        if files.is_empty() {
            self.checked_at = now;
            return;
        }
        files.values_mut().for_each(|file| file.last = self.stats.get(&file.path).copied());
        let (paths, files) = files.into_iter().unzip();
        let task = tokio::spawn(run(attempts.clone(), token, Scan { pattern: self.pattern.clone(), files }));
        self.scan = Some(RunningScan { began_at: now, paths, task });
    }
}

/// `None` if it timed out.
async fn run(attempts: Attempts, token: u64, scan: Scan) -> io::Result<Option<ScanResult>> {
    let owner = block_in_place(|| attempts.owner(token))?;
    let mut worker = attempts.workers().start(&owner, scan).await?;
    match tokio::time::timeout(SCAN_TIMEOUT, worker.receive()).await.ok().transpose()? {
        Some(Frame::Done(result)) => Ok(Some(result)),
        Some(Frame::Data(_)) | None => Ok(None),
    }
}
