//! The agent's handles on the node's shims: control page, pidfd, and a task that reports when a shim is gone. An
//! idle shim costs almost nothing, since the kernel does the waiting.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

use job_runtime::atomic_file::{self, Durability};
use rustix::process::{PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid};
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc::UnboundedSender;

use super::control_writer::ControlWriter;
use crate::agent::core::Event;
use crate::agent::core::part::RankState;
use crate::agent::data_dir::attempts::{ended, is_lock_held, read_foreign_record};
use crate::agent::health::other_agents::attempt_of;
use crate::clock::boot_ms;
use crate::ipc::activity::Activity;
use crate::ipc::control_page::{ControlPage, Phase, Stop};
use crate::ipc::deadline_signal;
use crate::ipc::record::{self, Containment, Pid, UnsavedOutcome, is_damaged, is_gone};
use crate::shim::isolation::containment;
use crate::shim::isolation::remains::Remains;
use crate::sys::processes;

/// First and longest wait between two checks whether a rank has started after the barrier opened: no event reports the
/// start.
const INITIAL_START_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_START_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A rank that has not executed its command by then counts as hung. This is shorter than the cluster's start timeout,
/// which would blame the node.
pub const DEFAULT_START_TIMEOUT: Duration = Duration::from_secs(40);

/// Time between two checks whether a shim holds an outcome that its disk refuses: no event reports it.
const OUTCOME_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Shortest time between two searches for what a killed shim left behind, until nothing is found.
const MIN_SWEEP_INTERVAL: Duration = Duration::from_millis(20);

/// Wait before a failed check is repeated.
pub const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Token and local rank.
pub type Key = (u64, u32);

struct Shim {
    control: ControlPage,
    pid: Pid,
    pidfd: AsyncFd<OwnedFd>,
    dir: PathBuf,
    containment: Containment,
}

/// A running rank whose shim records its output.
pub struct TrackedRank {
    pub token: u64,
    pub rank: u32,
    pub shim_pid: i32,
    pub dir: PathBuf,
    pub activity: Activity,
    pub matched_at: u64,
}

/// Why a rank's processes cannot be confirmed dead.
#[derive(Clone, Copy, Debug)]
pub struct KillObstacle {
    pub remains: Remains,
    /// The job, by the attempt's record, if the shim is gone: the core may not know such an attempt.
    pub job: Option<u64>,
}

/// The delay before the next sweep, which grows with the time since `began`.
pub fn sweep_pause(began: Instant) -> Duration {
    (began.elapsed() / 16).clamp(MIN_SWEEP_INTERVAL, RETRY_DELAY)
}

/// Clones share the shims.
#[derive(Clone)]
pub struct Shims {
    all: Arc<Mutex<BTreeMap<Key, Arc<Shim>>>>,
    /// By token and directory of ranks whose shims are gone.
    obstacles: Arc<Mutex<BTreeMap<(u64, PathBuf), KillObstacle>>>,
    events: UnboundedSender<Event>,
    hangs_after: Duration,
    pages: ControlWriter,
}

impl Shims {
    pub fn new(events: UnboundedSender<Event>, hangs_after: Duration, pages: ControlWriter) -> Self {
        Self { all: Arc::default(), obstacles: Arc::default(), events, hangs_after, pages }
    }

    /// Reads a rank's state from its directory, after its shim was started or when the agent restarts, and watches the
    /// shim if it is alive. An error = the state is not known yet, and the rank may be alive. Must be called within the
    /// tokio runtime.
    pub fn attach(&self, key: Key, dir: &Path, containment: Containment) -> io::Result<RankState> {
        let known = self.lock().get(&key).cloned();
        if let Some(known) = known {
            return Ok(if known.control.phase() == Phase::Started { RankState::Started } else { RankState::Waiting });
        }
        if let Some(rank) = ended(dir)? {
            return Ok(rank);
        }
        let pid = match Pid::read(dir) {
            Ok(pid) => pid,
            Err(error) if is_gone(&error) || is_damaged(&error) => match holder_of(dir) {
                Some(pid) => pid,
                None => return without_shim(dir),
            },
            Err(error) => return Err(error),
        };
        // /proc may hide the shim's process. A held lock then proves that the number still belongs to the shim.
        let is_alive = pid.is_alive();
        let is_hidden = !is_alive && pid.is_hidden() && is_lock_held(dir);
        if !is_hidden && !is_alive {
            return without_shim(dir);
        }
        let number = rustix::process::Pid::from_raw(pid.number).ok_or_else(|| io::Error::other("pid 0"))?;
        // Kernels before 5.10 support no flags.
        let pidfd = match pidfd_open(number, PidfdFlags::empty()) {
            Ok(pidfd) if pid.is_alive() || is_hidden && is_lock_held(dir) => pidfd,
            Ok(_) | Err(rustix::io::Errno::SRCH) => return without_shim(dir),
            Err(error) => return Err(error.into()),
        };
        let control = ControlPage::open(&dir.join(record::CONTROL))?;
        if is_hidden {
            tracing::warn!(
                token = key.0,
                rank = key.1,
                "cannot signal this rank, which runs as another user: it runs until it exits or its lease expires"
            );
        }
        let rank = if control.phase() == Phase::Started { RankState::Started } else { RankState::Waiting };
        // SAFETY: the pidfd stays open and unchanged for as long as it is registered, since it is never taken out.
        let pidfd = unsafe { AsyncFd::register(pidfd) }?;
        let shim = Arc::new(Shim { control, pid, pidfd, dir: dir.to_owned(), containment });
        self.lock().insert(key, shim.clone());
        if rank == RankState::Waiting && shim.control.is_open() {
            self.await_start(key, shim.clone());
        }
        tokio::spawn(self.clone().watch(key, shim));
        Ok(rank)
    }

    async fn watch(self, key: Key, shim: Arc<Shim>) {
        let rank = self.end(key, &shim).await;
        let event = Event::Rank { token: key.0, local: key.1, rank };
        if shim.control.held().is_none() {
            self.lock().remove(&key);
            let _ = self.events.send(event);
            return;
        }
        // The shim retries the disk for as long as the attempt's other ranks extend the lease.
        let _ = self.events.send(event);
        let _ = shim.pidfd.readable().await;
        shim.reap();
        self.lock().remove(&key);
    }

    async fn end(&self, key: Key, shim: &Shim) -> RankState {
        loop {
            match tokio::time::timeout(OUTCOME_POLL_INTERVAL, shim.pidfd.readable()).await {
                Err(_) => match self.held(key, shim) {
                    Some(rank) => return rank,
                    // Init of a namespace can't exit while a process that entered it from outside is not reaped.
                    None if shim.control.phase() == Phase::Ended => {}
                    None => {
                        shim.continue_if_due();
                        continue;
                    }
                },
                Ok(Err(error)) if shim.pid.is_alive() => {
                    tracing::warn!(token = key.0, rank = key.1, %error, "failed to wait for a shim");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                Ok(_) => shim.reap(),
            }
            let reading = self.pages.files.begin("reading an exit record", &shim.dir);
            let read = tokio::task::block_in_place(|| ended(&shim.dir));
            drop(reading);
            match read {
                Ok(Some(rank)) if rank != RankState::Vanished => return rank,
                Ok(_) if shim.pid.is_alive() && shim.control.held().is_none() => {}
                _ if shim.control.held().is_some() => return self.held(key, shim).unwrap_or(RankState::Vanished),
                Ok(_) => {
                    // The rank counts as gone only once a search finds no process of it.
                    let began = Instant::now();
                    while self.sweep(key.0, &shim.containment, &shim.dir).is_err() {
                        tokio::time::sleep(sweep_pause(began)).await;
                    }
                    return RankState::Vanished;
                }
                Err(error) => {
                    tracing::error!(dir = %shim.dir.display(), %error, "the exit record can't be read");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// [`containment::sweep`], which also notes what remains.
    pub fn sweep(&self, token: u64, containment: &Containment, dir: &Path) -> Result<(), Remains> {
        let swept = containment::sweep(containment, dir);
        let job = || Some(read_foreign_record(dir.parent()?).ok()?.live.job_id);
        let obstacle = swept.err().map(|remains| KillObstacle { remains, job: job() });
        let mut all = self.obstacles.lock().unwrap_or_else(PoisonError::into_inner);
        match obstacle {
            Some(obstacle) => all.insert((token, dir.to_owned()), obstacle),
            None => all.remove(&(token, dir.to_owned())),
        };
        swept
    }

    /// Processes that shims lack permission to kill, and leftovers of dead shims, by token.
    pub fn obstacles(&self) -> Vec<(u64, KillObstacle)> {
        let shims: Vec<(u64, Arc<Shim>)> = self.lock().iter().map(|(key, shim)| (key.0, shim.clone())).collect();
        let spared = |(token, shim): (u64, Arc<Shim>)| {
            Some((token, KillObstacle { remains: Remains::Spared(shim.control.unkillable_pid()?), job: None }))
        };
        let mut all: Vec<(u64, KillObstacle)> = shims.into_iter().filter_map(spared).collect();
        let swept = self.obstacles.lock().unwrap_or_else(PoisonError::into_inner);
        all.extend(swept.iter().map(|((token, _), obstacle)| (*token, *obstacle)));
        all
    }

    /// An outcome that the shim holds because its disk refuses it. No process of the rank is left then.
    fn held(&self, key: Key, shim: &Shim) -> Option<RankState> {
        let UnsavedOutcome { outcome, errno } = UnsavedOutcome::from_control(&shim.control)?;
        let error = io::Error::from_raw_os_error(errno);
        tracing::warn!(token = key.0, rank = key.1, %error, "the exit record is not on disk; using the outcome from the shim's control page");
        if !is_gone(&error) {
            // A missing directory may concern this attempt alone, so the agent's whole directory is not reported as
            // refusing writes.
            self.pages.files.record_write(&Err(error));
        }
        Some(RankState::Ended(outcome))
    }

    /// Moves the deadline with one store for each rank, which wakes no process. While stores hang, the deadline goes
    /// with a signal instead.
    pub fn extend(&self, token: u64, deadline: u64) {
        let hang = self.pages.is_hung();
        for (_, shim) in self.for_attempt(token) {
            if !hang {
                self.pages.write(&shim.dir.clone(), move || shim.control.extend(deadline));
            } else if let Err(error) = deadline_signal::send(shim.pidfd.get_ref(), deadline) {
                tracing::debug!(token, %error, "failed to send a deadline by signal");
            }
        }
    }

    pub fn stop(&self, token: u64, signal: u8, grace_ms: u64) {
        for (_, shim) in self.for_attempt(token) {
            self.pages.write(&shim.dir.clone(), move || {
                shim.control.request_stop(Stop { signal, grace_ms });
                shim.wake();
            });
        }
    }

    /// Has the attempt's ranks killed for the memory that they use beyond its share.
    pub fn evict_for_memory(&self, token: u64) {
        for (_, shim) in self.for_attempt(token) {
            self.pages.write(&shim.dir.clone(), move || {
                shim.control.evict();
                shim.wake();
            });
        }
    }

    /// Interrupts all ranks for a shutdown. Each shim passes on only the first signal.
    pub fn terminate_all(&self) {
        for shim in self.lock().values() {
            let _ = pidfd_send_signal(shim.pidfd.get_ref(), Signal::TERM);
        }
    }

    /// Changes the time limit; 0 = none. A shim of an earlier release ignores it.
    pub fn limit(&self, token: u64, limit_ms: u64) {
        for (_, shim) in self.for_attempt(token) {
            self.pages.write(&shim.dir.clone(), move || {
                shim.control.set_limit(limit_ms);
                shim.wake();
            });
        }
    }

    /// Passes a message to the terminals of all steps, and to the output of the first rank that is running. A shim of an
    /// earlier release ignores it.
    pub fn notice(&self, token: u64, text: String) {
        for (nth, (_, shim)) in self.for_attempt(token).into_iter().enumerate() {
            let text = text.clone();
            self.pages.write(&shim.dir.clone(), move || {
                for name in std::iter::once(record::TERMINAL_NOTICE).chain((nth == 0).then_some(record::NOTICE)) {
                    if let Err(error) =
                        atomic_file::write_private(&shim.dir.join(name), text.as_bytes(), Durability::Unsynced)
                    {
                        tracing::warn!(token, %error, "cannot pass a notice to the job");
                    }
                }
                shim.wake();
            });
        }
    }

    /// Opens the barrier, and reports each rank that starts. `late`: the environment that is known only by then.
    pub fn open(&self, token: u64, late: &[(&'static str, String)]) {
        let text: String = late.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
        for (key, shim) in self.for_attempt(token) {
            let (shims, text) = (self.clone(), text.clone());
            self.pages.write(&shim.dir.clone(), move || {
                if let Err(error) =
                    atomic_file::write_private(&shim.dir.join(record::GO), text.as_bytes(), Durability::Unsynced)
                {
                    // Without this file the rank would not find its gang, so it stays at the barrier; the start timeout
                    // then names this node.
                    tracing::error!(token, rank = key.1, %error, "failed to release the start barrier");
                    return;
                }
                shim.control.open_barrier();
                shim.wake();
                shims.await_start(key, shim);
            });
        }
    }

    /// Reports when the rank has started or hangs. A rank that ends without starting is reported by `watch`.
    fn await_start(&self, key: Key, shim: Arc<Shim>) {
        let shims = self.clone();
        tokio::spawn(async move {
            let began = Instant::now();
            let mut is_hang_reported = false;
            while matches!(shim.control.phase(), Phase::New | Phase::Waiting) && shims.lock().contains_key(&key) {
                if began.elapsed() > shims.hangs_after && !is_hang_reported {
                    is_hang_reported = true;
                    let _ = shims.events.send(Event::Rank { token: key.0, local: key.1, rank: RankState::Hung });
                }
                tokio::time::sleep((began.elapsed() / 16).clamp(INITIAL_START_POLL_INTERVAL, MAX_START_POLL_INTERVAL))
                    .await;
            }
            if shim.control.phase() == Phase::Started {
                let _ = shims.events.send(Event::Rank { token: key.0, local: key.1, rank: RankState::Started });
            }
        });
    }

    /// The earliest deadline of the attempt's shims; `None` = none is alive.
    pub fn deadline(&self, token: u64) -> Option<u64> {
        self.for_attempt(token).iter().map(|(_, shim)| shim.control.deadline()).min()
    }

    /// When the rank's command started; `None` = its shim does not report that, or has exited.
    pub fn started_at(&self, key: Key) -> Option<u64> {
        let shim = self.lock().get(&key).cloned()?;
        shim.control.started_at()
    }

    /// The token and process number of each shim.
    pub fn pids(&self) -> Vec<(u64, i32)> {
        self.lock().iter().map(|(key, shim)| (key.0, shim.pid.number)).collect()
    }

    /// The token, shim PID and directory of each rank.
    pub fn rank_dirs(&self) -> Vec<(u64, i32, PathBuf)> {
        self.lock().iter().map(|(key, shim)| (key.0, shim.pid.number, shim.dir.clone())).collect()
    }

    /// Sorted by token. Empty while the disk fails, since the records may be outdated.
    pub fn tracked_ranks(&self) -> Vec<TrackedRank> {
        if self.pages.is_hung() || self.pages.files.write_error().is_some() {
            return Vec::new();
        }
        let shims = self.lock().clone();
        let rank = |((token, rank), shim): (Key, Arc<Shim>)| {
            let activity = shim.control.activity().filter(|_| shim.control.held().is_none())?;
            Some(TrackedRank {
                token,
                rank,
                shim_pid: shim.pid.number,
                dir: shim.dir.clone(),
                activity,
                matched_at: shim.control.matched_at(),
            })
        };
        shims.into_iter().filter_map(rank).collect()
    }

    fn for_attempt(&self, token: u64) -> Vec<(Key, Arc<Shim>)> {
        let all = self.lock();
        all.range((token, 0)..=(token, u32::MAX)).map(|(key, shim)| (*key, shim.clone())).collect()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<Key, Arc<Shim>>> {
        self.all.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// The shim of a rank that runs, without its `pid` record: the oldest process that leads a session and has the rank's lock open.
fn holder_of(dir: &Path) -> Option<Pid> {
    let is_under_way = ControlPage::open(&dir.join(record::CONTROL)).is_ok_and(|control| control.phase() != Phase::New);
    let lock = dir.join(record::LOCK).canonicalize().ok().filter(|_| is_under_way && is_lock_held(dir))?;
    let own = fs::metadata(&lock).ok()?;
    // An agent in another container may have a lock with the same path. The path comes first, since a stat can hang.
    let is_lock = |link: &Path| {
        fs::read_link(link).is_ok_and(|path| path == lock)
            && fs::metadata(link).is_ok_and(|file| file.dev() == own.dev() && file.ino() == own.ino())
    };
    let holds = |pid: &i32| {
        let number = nix::unistd::Pid::from_raw(*pid);
        let mut open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        nix::unistd::getsid(Some(number)) == Ok(number)
            && open.any(|file| is_lock(&file.path()))
            && attempt_of(*pid).is_some()
    };
    let all = processes::all(record::PROC).ok()?.into_iter().filter(holds);
    all.filter_map(|pid| Pid::from_number(pid).ok()).min_by_key(|pid| pid.start)
}

/// The rank's state when its shim was not found: the shim may have just ended, but while its lock is held it is alive.
fn without_shim(dir: &Path) -> io::Result<RankState> {
    let held = is_lock_held(dir);
    match ended(dir)? {
        Some(rank) => Ok(rank),
        None if held => {
            Err(io::Error::other(format!("{}: the lock is held, but its shim is not found", dir.display())))
        }
        None => Ok(RankState::Vanished),
    }
}

impl Shim {
    /// Reaps the shim if the agent is its parent by now, which happens when the agent is a container's first process.
    fn reap(&self) {
        let _ = waitid(WaitId::PidFd(self.pidfd.get_ref().as_fd()), WaitIdOptions::EXITED | WaitIdOptions::NOHANG);
    }

    /// Resumes a shim that may be stopped. Its own timer does not cover stop requests, and may not exist.
    fn continue_if_due(&self) {
        if self.control.stop().is_some() || boot_ms() >= self.control.deadline() {
            let _ = pidfd_send_signal(self.pidfd.get_ref(), Signal::CONT);
        }
    }

    fn wake(&self) {
        let _ = pidfd_send_signal(self.pidfd.get_ref(), Signal::USR1);
    }
}
