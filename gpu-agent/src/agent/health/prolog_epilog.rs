//! Checks between jobs: that the previous job has freed its GPUs, the [`site_checks`](super::site_checks) before and
//! after each job, and a node test after jobs of several users fail in a row. A job waits only for checks that affect
//! its own GPUs, and for those of its previous attempt.
//!
//! Until the checks after an attempt have passed, its directory has the file `checking`. They read it as their input, and so hold
//! its lock: an agent that starts meanwhile waits for them, and runs them again.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use proto::v1::DesiredLease;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::facts::{DIRTY, IN_USE};
use super::failed_checks::{FailedCheck, FailedChecks};
use super::failure_streak::FailureStreak;
use super::gpu_users::IgnoredProcesses;
use super::site_checks::{CheckContext, CheckPhase, Failure, JobDetails, SiteChecks};
use crate::agent::Options;
use crate::agent::data_dir::attempts::Attempts;
use crate::discovery::telemetry::Occupancy;
use crate::discovery::xid::Remedy;
use crate::discovery::{GpuBackend, TestFailure};

/// How long the driver has to free the memory of a job that ended.
pub const DEFAULT_GPU_RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
/// Tolerated GPU memory use above the lowest observed value.
const MARGIN_MIB: u64 = 512;
/// Poll interval for GPUs that are not free yet, while a job may be waiting for them.
const GPU_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often dirty GPUs and a failed site check are checked again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the checks before a job run on a node without jobs.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Stands for that run among the attempts' tokens, which are never 0.
const IDLE_CHECK: u64 = 0;
/// Ended attempts to remember.
const MAX_ENDED_ATTEMPTS: usize = 1_000;
const CHECKING: &str = "checking";

/// An attempt that has ended here.
#[derive(Clone, Debug)]
pub struct FinishedAttempt {
    pub token: u64,
    pub job_id: u64,
    pub gpus: Vec<String>,
    /// `None` = it was stopped, or its end says nothing of its work.
    pub succeeded: Option<bool>,
}

/// A running prolog or epilog.
struct Work {
    job_id: u64,
    /// The GPUs that it blocks; `None` blocks the whole node.
    gpus: Option<Vec<String>>,
}

#[derive(Default)]
struct State {
    /// By token.
    under_way: BTreeMap<u64, Work>,
    /// The attempts that this agent started.
    jobs: BTreeMap<u64, JobDetails>,
    /// Those whose checks before the job have passed. These may have set up something that the checks after it undo.
    prepared: BTreeSet<u64>,
    ended: BTreeSet<u64>,
    streak: FailureStreak,
    /// Whether the GPUs' baseline memory use has been sampled.
    has_stock: bool,
    /// The GPUs of admitted attempts that have not ended, by token.
    leased: BTreeMap<u64, Vec<String>>,
    /// GPUs that are in use outside Ares, with the reason to report.
    outside: BTreeMap<String, String>,
    /// The least memory in use that was seen on each GPU, in MiB.
    least_mib: BTreeMap<String, u64>,
    /// GPUs with leftover processes or memory, and a description.
    dirty: BTreeMap<String, String>,
    /// While there is one, no attempt is admitted: its rerun could disturb the job.
    failed: FailedChecks,
    /// GPUs that failed a test, and were not reported yet.
    faults: Vec<TestFailure>,
}

/// Clones share the state.
#[derive(Clone)]
pub struct PrologEpilog {
    state: Arc<Mutex<State>>,
    checks: SiteChecks,
    backend: Arc<dyn GpuBackend>,
    attempts: Attempts,
    shim: Arc<[OsString]>,
    /// Whether processes outside Ares may use the GPUs.
    is_shared: bool,
    pub(super) ignored: IgnoredProcesses,
    grace: Duration,
    changed: Arc<Notify>,
}

/// Work under way; it ends when this is dropped.
struct WorkGuard<'a>(&'a PrologEpilog, u64);

impl Drop for WorkGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().under_way.remove(&self.1);
        self.0.changed.notify_one();
    }
}

impl PrologEpilog {
    /// `node`: this machine's name.
    pub fn new(options: &Options, node: &str, backend: Arc<dyn GpuBackend>, attempts: Attempts) -> Self {
        Self {
            state: Arc::default(),
            checks: SiteChecks::new(&options.checks, node, options.check_timeout),
            changed: backend.health_signal(),
            backend,
            attempts,
            shim: options.shim.as_slice().into(),
            // Under `ares dev` the GPUs belong to a personal machine.
            is_shared: options.awake,
            ignored: options.ignored_gpu_processes.clone(),
            grace: options.frees_within,
        }
    }

    /// Notes an attempt that is about to start, and returns whether it has to be [admitted](Self::run_prolog) first.
    pub fn begins(&self, lease: &DesiredLease, job: JobDetails) -> bool {
        let (token, gpus) = (lease.token, &lease.gpu_uuids);
        let mut state = self.lock();
        state.jobs.insert(token, job);
        // A process may have taken a real GPU since the last poll.
        let needs_sample = !gpus.is_empty() && !self.is_shared && !self.backend.is_simulated();
        let waits = needs_sample
            || self.checks.has_programs(CheckPhase::Before)
            || state.must_wait(lease)
            || state.failed.oldest().is_some()
            || state.left_on(gpus).is_some();
        if !waits {
            state.leased.insert(token, gpus.clone());
        }
        waits
    }

    /// Notes a running attempt that an earlier agent started.
    pub fn adopt(&self, token: u64, gpus: &[String]) {
        self.lock().leased.insert(token, gpus.to_vec());
    }

    /// Drops what is known of attempts that are settled, also of those that never ran.
    pub fn forget(&self, tokens: &[u64]) {
        let mut state = self.lock();
        for token in tokens {
            state.jobs.remove(token);
            state.prepared.remove(token);
            state.leased.remove(token);
        }
    }

    /// Waits until the node is ready for the attempt. An error says why it can't take it.
    pub async fn run_prolog(&self, lease: &DesiredLease, job: JobDetails) -> Result<(), String> {
        let gpus = loop {
            while self.lock().must_wait(lease) {
                tokio::time::sleep(GPU_POLL_INTERVAL / 10).await;
            }
            self.find_outside_use(&lease.gpu_uuids).await;
            let mut state = self.lock();
            // Another share of the GPU may have started or ended during the sample.
            if !state.must_wait(lease) {
                break state.admit(lease)?;
            }
        };
        let _under_way = WorkGuard(self, lease.token);
        let about = CheckContext { job_id: lease.job_id, job, gpus, input: None };
        self.check(CheckPhase::Before, about, None).await?;
        if self.checks.has_programs(CheckPhase::Before) {
            self.lock().prepared.insert(lease.token);
        }
        Ok(())
    }

    /// Whether the attempt needs an epilog even if it never starts.
    pub fn is_prepared(&self, token: u64) -> bool {
        self.lock().prepared.contains(&token)
    }

    /// Starts an attempt's epilog. Call it before the next attempt can start. `idle` lists the unused GPUs.
    pub fn start_epilog(&self, mut over: FinishedAttempt, idle: impl FnOnce() -> Vec<String>, lane: &Handle) {
        let mut state = self.lock();
        let job = state.jobs.remove(&over.token);
        state.leased.remove(&over.token);
        // A shared GPU is checked after its last job.
        over.gpus.retain(|gpu| !state.is_leased(gpu));
        if !state.ended.insert(over.token) {
            return;
        }
        if state.ended.len() > MAX_ENDED_ATTEMPTS {
            state.ended.pop_first();
        }
        let is_odd = match over.succeeded {
            Some(true) => {
                state.streak.succeeded();
                false
            }
            Some(false) => job.as_ref().is_some_and(|job| state.streak.failed(&job.user)),
            None => false,
        };
        let is_cleaned = state.has_stock && !self.is_shared && !over.gpus.is_empty();
        if !is_odd && !is_cleaned && !self.checks.has_programs(CheckPhase::After) {
            return;
        }
        state.under_way.insert(over.token, Work { job_id: over.job_id, gpus: (!is_odd).then(|| over.gpus.clone()) });
        drop(state);
        let (turnover, idle) = (self.clone(), is_odd.then(idle));
        lane.spawn(async move {
            let _under_way = WorkGuard(&turnover, over.token);
            if turnover.checks.has_programs(CheckPhase::After) {
                let _ = File::create(turnover.note(over.token));
            }
            if is_cleaned {
                turnover.clean(&over.gpus).await;
            }
            if turnover.checks.has_programs(CheckPhase::After) {
                // An agent before this one may have started the attempt.
                let kept = || turnover.attempts.read_record(over.token).map(|kept| kept.job_details());
                let job = job.unwrap_or_else(|| kept().unwrap_or_default());
                turnover
                    .check_after(over.token, CheckContext { job_id: over.job_id, job, gpus: over.gpus, input: None })
                    .await;
            }
            if let Some(idle) = idle {
                turnover.test(idle).await;
            }
        });
    }

    /// Returns once the checks after this attempt have ended, or at once if there are none.
    pub async fn await_epilog(&self, token: u64) {
        while self.lock().under_way.contains_key(&token) {
            tokio::time::sleep(GPU_POLL_INTERVAL / 10).await;
        }
    }

    /// Whether an agent before this one has left the checks after this attempt unfinished, or failing.
    pub fn is_unchecked(&self, token: u64) -> bool {
        self.checks.has_programs(CheckPhase::After) && self.note(token).exists()
    }

    fn note(&self, token: u64) -> PathBuf {
        self.attempts.dir(token).join(CHECKING)
    }

    async fn check_after(&self, token: u64, about: CheckContext) {
        let (note, began) = (self.note(token), Instant::now());
        let input = File::open(&note).ok().map(Arc::new);
        let is_held = |note: &Arc<File>| matches!(note.try_lock(), Err(TryLockError::WouldBlock));
        while input.as_ref().is_some_and(is_held) && began.elapsed() < self.checks.timeout {
            tokio::time::sleep(GPU_POLL_INTERVAL).await;
        }
        let _ = self.check(CheckPhase::After, CheckContext { input, ..about }, Some(note)).await;
    }

    /// Runs the site's checks, and takes the node out of service if they fail. `marker` is removed once they no longer
    /// do. An error is for the job that waits.
    async fn check(&self, when: CheckPhase, about: CheckContext, marker: Option<PathBuf>) -> Result<(), String> {
        let outcome = self.run_checks(when, None, &about).await;
        if let Err(failure) = &outcome
            && !failure.is_of_gpus
        {
            let failed = FailedCheck { when, about, failure: failure.clone(), since: Instant::now(), marker };
            if self.lock().failed.add(failed) {
                tracing::error!("a node health check failed: {}", failure.why);
                self.changed.notify_one();
            }
        } else if let Some(marker) = marker {
            let _ = fs::remove_file(marker);
        }
        outcome.map_err(|failure| failure.why)
    }

    /// Runs the site's checks, or `only` one, and quarantines the GPUs that they blame.
    async fn run_checks(&self, when: CheckPhase, only: Option<PathBuf>, about: &CheckContext) -> Result<(), Failure> {
        let checks = self.checks.clone();
        let context = about.clone();
        let run = move || match only {
            Some(program) => checks.rerun(when, &program, &context),
            None => checks.run(when, &context),
        };
        let Ok(Err(failure)) = tokio::task::spawn_blocking(run).await else {
            self.lock().failed.note_pass(when, about);
            return Ok(());
        };
        if failure.is_of_gpus {
            tracing::error!("a health check of GPUs failed: {}", failure.why);
            self.lock().faults.extend(about.gpus.iter().map(|gpu| (gpu.clone(), failure.why.clone())));
            self.changed.notify_one();
        }
        Err(failure)
    }

    /// Returns the failure if the node is still unfit.
    async fn rerun(&self, failed: &FailedCheck, about: &CheckContext) -> Option<Failure> {
        let outcome = self.run_checks(failed.when, Some(failed.failure.program.clone()), about).await;
        outcome.err().filter(|failure| !failure.is_of_gpus)
    }

    /// Reruns the failed checks, up to the first that still fails.
    async fn rerun_failed_checks(&self) {
        loop {
            let Some(failed) = self.lock().failed.oldest().cloned() else { return };
            let mut failure = self.rerun(&failed, &failed.about).await;
            let may_pass_without_job = self.lock().failed.may_pass_without_job(&failed, Instant::now());
            if failure.is_some() && may_pass_without_job {
                failure = self.rerun(&failed, &CheckContext::default()).await;
            }
            if let Some(failure) = failure {
                self.lock().failed.set_failure_of_oldest(failure);
                return self.changed.notify_one();
            }
            tracing::info!("the failed node health check passes again");
            if let Some(marker) = &failed.marker {
                let _ = fs::remove_file(marker);
            }
            self.lock().failed.remove_oldest();
            self.changed.notify_one();
        }
    }

    /// Waits for these GPUs to be freed. Those that are not get no new jobs.
    async fn clean(&self, gpus: &[String]) {
        let began = Instant::now();
        loop {
            let left = self.left(gpus).await;
            if left.is_empty() {
                return;
            }
            if began.elapsed() >= self.grace {
                tracing::error!(?left, "GPUs are still in use after their job ended; marking them unavailable");
                self.lock().dirty.extend(left);
                return;
            }
            tokio::time::sleep(GPU_POLL_INTERVAL).await;
        }
    }

    /// What is left on these GPUs. An unresponsive driver is reported elsewhere.
    async fn left(&self, gpus: &[String]) -> BTreeMap<String, String> {
        let all = self.sample(gpus.to_vec()).await;
        let mut state = self.lock();
        let judged = all.into_iter().filter_map(|(program, on)| {
            let left = state.judge(&on, program)?;
            Some((on.gpu_uuid, left))
        });
        judged.collect()
    }

    /// What is on these GPUs, each with one of its processes. Empty if the driver does not respond.
    async fn sample(&self, gpus: Vec<String>) -> Vec<(Option<String>, Occupancy)> {
        let (backend, ignored) = (self.backend.clone(), self.ignored.clone());
        let read = move || {
            let wanted = backend.occupancy().unwrap_or_default().into_iter().filter(|on| gpus.contains(&on.gpu_uuid));
            wanted.map(|mut on| (ignored.first_user(&mut on), on)).collect()
        };
        tokio::task::spawn_blocking(read).await.unwrap_or_default()
    }

    /// Updates which of these GPUs have a process although no attempt or check is using them.
    async fn find_outside_use(&self, gpus: &[String]) {
        let free: Vec<String> = gpus.iter().filter(|gpu| self.lock().is_free(gpu)).cloned().collect();
        if self.is_shared || free.is_empty() {
            return;
        }
        let sample = self.sample(free).await;
        for (process, Occupancy { gpu_uuid, .. }) in sample {
            // An attempt may have started during the sample.
            let is_free = self.lock().is_free(&gpu_uuid);
            self.set_outside_use(&gpu_uuid, process.filter(|_| is_free));
        }
    }

    /// Records the process that uses a GPU without belonging to a job, or that there is none.
    pub fn set_outside_use(&self, gpu: &str, process: Option<String>) {
        let reason = process.map(|process| format!("{IN_USE}: process {process} uses it outside Ares"));
        let before = match &reason {
            _ if self.is_shared => return,
            Some(reason) => self.lock().outside.insert(gpu.to_owned(), reason.clone()),
            None => self.lock().outside.remove(gpu),
        };
        if before != reason {
            self.changed.notify_one();
        }
    }

    /// Notes the memory in use before the first job.
    async fn take_stock(&self, gpus: &[String]) {
        let all = self.sample(gpus.to_vec()).await;
        let mut state = self.lock();
        state.has_stock = true;
        for (_, on) in all {
            state.judge(&on, None);
        }
    }

    /// Tests the node itself, and the GPUs that no job uses.
    async fn test(&self, idle: Vec<String>) {
        tracing::warn!("jobs of several users failed in a row: testing this node before it accepts more");
        let (backend, shim) = (self.backend.clone(), self.shim.clone());
        let tested = tokio::task::spawn_blocking(move || {
            // Taking the inventory reports missing GPUs.
            backend.inventory().map_err(|error| error.to_string())?;
            backend.test(&idle, &shim)
        });
        match tested.await {
            Ok(Ok(faults)) => {
                tracing::info!(?faults, "the idle GPUs of this machine were tested");
                self.lock().faults.extend(faults);
            }
            Ok(Err(why)) => tracing::info!(why, "the GPUs were not tested"),
            Err(_) => {}
        }
        let _ = self.check(CheckPhase::Before, CheckContext::default(), None).await;
    }

    /// Rechecks these GPUs, failed site checks and an idle node for the life of the agent.
    pub async fn watch(self, gpus: Vec<String>) {
        self.take_stock(&gpus).await;
        let mut last_idle_check = Instant::now();
        loop {
            self.find_outside_use(&gpus).await;
            tokio::time::sleep(RECHECK_INTERVAL).await;
            let dirty: Vec<String> = self.lock().dirty.keys().cloned().collect();
            if !dirty.is_empty() {
                let left = self.left(&dirty).await;
                self.lock().dirty.retain(|gpu, _| left.contains_key(gpu) || !dirty.contains(gpu));
                self.changed.notify_one();
            }
            let checks = self.checks.clone();
            if tokio::task::spawn_blocking(move || checks.rescan()).await.is_err() {
                return;
            }
            self.rerun_failed_checks().await;
            if last_idle_check.elapsed() >= IDLE_CHECK_INTERVAL {
                self.check_if_idle().await;
                last_idle_check = Instant::now();
            }
        }
    }

    /// Runs the checks before a job on a node that has none, so that a broken one leaves service before a job finds it
    /// so. A job that arrives meanwhile waits, since a check may clean up after jobs.
    async fn check_if_idle(&self) {
        {
            let mut state = self.lock();
            let is_idle = state.jobs.is_empty() && state.leased.is_empty() && state.under_way.is_empty();
            if !is_idle || state.failed.oldest().is_some() || !self.checks.has_programs(CheckPhase::Before) {
                return;
            }
            state.under_way.insert(IDLE_CHECK, Work { job_id: 0, gpus: None });
        }
        let _under_way = WorkGuard(self, IDLE_CHECK);
        let _ = self.check(CheckPhase::Before, CheckContext::default(), None).await;
    }

    /// Why this GPU gets no new job.
    pub fn unavailable_reason(&self, gpu: &str) -> Option<String> {
        self.lock().left_on(&[gpu.to_owned()])
    }

    /// Why the node gets no new job.
    pub fn refusal(&self) -> Option<String> {
        let state = self.lock();
        let why = &state.failed.oldest()?.failure.why;
        Some(format!(
            "{why}; it is repeated every {} s, and the node comes back by itself once it passes",
            RECHECK_INTERVAL.as_secs()
        ))
    }

    /// Takes the GPUs that failed a test since the last call.
    pub fn take_faults(&self) -> Vec<TestFailure> {
        std::mem::take(&mut self.lock().faults)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Whether work is under way that an attempt on these GPUs has to wait for.
    fn is_busy(&self, gpus: &[String]) -> bool {
        let concerns = |of: &Option<Vec<String>>| of.as_ref().is_none_or(|of| of.iter().any(|gpu| gpus.contains(gpu)));
        self.under_way.values().any(|work| concerns(&work.gpus))
    }

    /// A site's epilog may delete what its prolog has made for the job ID, so the job's next attempt waits for it.
    fn must_wait(&self, lease: &DesiredLease) -> bool {
        self.is_busy(&lease.gpu_uuids) || self.under_way.values().any(|work| work.job_id == lease.job_id)
    }

    fn left_on(&self, gpus: &[String]) -> Option<String> {
        gpus.iter().find_map(|gpu| self.dirty.get(gpu).or_else(|| self.outside.get(gpu)).cloned())
    }

    /// Begins the attempt's prolog, and returns the GPUs to check: those that no other job is using.
    fn admit(&mut self, lease: &DesiredLease) -> Result<Vec<String>, String> {
        if let Some(failed) = self.failed.oldest() {
            return Err(failed.failure.why.clone());
        }
        if let Some(left) = self.left_on(&lease.gpu_uuids) {
            return Err(left);
        }
        let mut gpus = lease.gpu_uuids.clone();
        gpus.retain(|gpu| lease.gpu_share_milli == 0 || !self.is_leased(gpu));
        // It may have been cancelled and forgotten meanwhile.
        if self.jobs.contains_key(&lease.token) {
            self.leased.insert(lease.token, lease.gpu_uuids.clone());
        }
        self.under_way.insert(lease.token, Work { job_id: lease.job_id, gpus: Some(gpus.clone()) });
        Ok(gpus)
    }

    fn is_leased(&self, gpu: &str) -> bool {
        self.leased.values().flatten().any(|leased| leased == gpu)
    }

    fn is_free(&self, gpu: &str) -> bool {
        !self.is_leased(gpu) && !self.dirty.contains_key(gpu) && !self.is_busy(&[gpu.to_owned()])
    }

    /// Describes the leftovers on a GPU without a job. `program` is one of its processes.
    fn judge(&mut self, on: &Occupancy, program: Option<String>) -> Option<String> {
        if let Some(program) = program {
            return Some(format!("{DIRTY}: process {program} uses it and belongs to no job: stop that process"));
        }
        let used_mib = on.used_mib?;
        let least_mib = self.least_mib.entry(on.gpu_uuid.clone()).or_insert(used_mib);
        *least_mib = used_mib.min(*least_mib);
        let left_mib = used_mib - *least_mib;
        let reset = Remedy::Reset.instruction(&on.gpu_uuid);
        (left_mib > MARGIN_MIB)
            .then(|| format!("{DIRTY}: {left_mib} MiB of its memory are still allocated after a job; {reset}"))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    use super::*;
    use crate::discovery::sim::Verb;
    use crate::discovery::{Model, SimBackend};

    struct Site {
        sim: Arc<SimBackend>,
        gpus: Vec<String>,
        turnover: PrologEpilog,
        dir: tempfile::TempDir,
    }

    impl Site {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let sim = Arc::new(SimBackend::new(Model::named("hgx-h100").unwrap(), "n1", 7));
            let gpus = sim.inventory().unwrap().gpus.into_iter().map(|gpu| gpu.uuid).collect();
            let attempts = Attempts::open(dir.path()).unwrap();
            let mut options = Options::new(Vec::new(), dir.path().to_owned());
            (options.checks, options.frees_within) = (dir.path().to_owned(), Duration::from_millis(300));
            let turnover = PrologEpilog::new(&options, "n1", sim.clone(), attempts);
            Self { sim, gpus, turnover, dir }
        }

        fn check(&self, name: &str, script: &str) {
            let path = self.dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/"))).unwrap();
            std::fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
            self.turnover.checks.rescan();
        }

        fn lease(&self, token: u64, gpu: usize) -> DesiredLease {
            DesiredLease { token, job_id: token, gpu_uuids: vec![self.gpus[gpu].clone()], ..Default::default() }
        }

        fn ends(&self, token: u64, gpu: usize, succeeded: Option<bool>) {
            let over = FinishedAttempt { token, job_id: token, gpus: vec![self.gpus[gpu].clone()], succeeded };
            self.turnover.start_epilog(over, || self.gpus[gpu..].to_vec(), &Handle::current());
        }

        async fn settled(&self) {
            while !self.turnover.lock().under_way.is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }

    fn job_of(user: &str) -> JobDetails {
        JobDetails { user: user.to_owned(), ..Default::default() }
    }

    fn without_gpus(token: u64) -> DesiredLease {
        DesiredLease { token, job_id: token, ..Default::default() }
    }

    #[tokio::test]
    async fn a_restarted_job_waits_for_its_own_epilog_on_other_gpus_too() {
        let site = Site::new();
        let (go, cleaned) = (site.dir.path().join("go"), site.dir.path().join("cleaned"));
        site.check("after.d/scratch", &format!("until [ -e {go:?} ]; do sleep 0.01; done; touch {cleaned:?}"));
        site.ends(1, 0, None);
        assert!(!site.turnover.begins(&site.lease(2, 1), job_of("ann")), "another job starts at once");
        let restart = DesiredLease { job_id: 1, ..site.lease(3, 2) };
        assert!(site.turnover.begins(&restart, job_of("ann")));
        std::fs::write(go, "").unwrap();
        assert_eq!(site.turnover.run_prolog(&restart, job_of("ann")).await, Ok(()));
        assert!(cleaned.exists());
    }

    #[tokio::test]
    async fn a_gpu_with_leftover_memory_takes_no_job_until_it_is_freed() {
        let site = Site::new();
        site.turnover.take_stock(&site.gpus).await;
        let turnover = &site.turnover;
        assert!(!turnover.begins(&site.lease(1, 3), job_of("ann")), "nothing holds the first one up");
        site.sim.act(&Verb::Dirty { gpu: 3, mib: 900, pid: None }).unwrap();
        site.ends(1, 3, Some(true));
        assert!(turnover.begins(&site.lease(2, 3), job_of("ann")), "the driver may free it yet");
        assert!(!turnover.begins(&site.lease(3, 4), job_of("ann")), "other GPUs go on");
        site.sim.act(&Verb::Reset { gpu: 3 }).unwrap();
        assert_eq!(turnover.run_prolog(&site.lease(2, 3), job_of("ann")).await, Ok(()));

        site.sim.act(&Verb::Dirty { gpu: 3, mib: 900, pid: None }).unwrap();
        site.ends(2, 3, Some(true));
        let refused = turnover.run_prolog(&site.lease(4, 3), job_of("ann")).await;
        assert!(refused.is_err_and(|why| why.starts_with(DIRTY) && why.contains("900 MiB")));
        assert!(
            turnover.unavailable_reason(&site.gpus[3]).is_some()
                && turnover.unavailable_reason(&site.gpus[4]).is_none()
        );
        assert_eq!(turnover.run_prolog(&site.lease(5, 4), job_of("ann")).await, Ok(()));
    }

    #[tokio::test]
    async fn a_foreign_process_makes_a_gpu_unavailable_only_if_no_job_holds_the_gpu() {
        let site = Site::new();
        site.turnover.begins(&site.lease(1, 0), job_of("ann"));
        site.turnover.adopt(2, &site.gpus[1..2]);
        for gpu in 0..3 {
            site.sim.act(&Verb::Dirty { gpu, mib: 900, pid: Some(std::process::id()) }).unwrap();
        }
        let refusal = site.turnover.run_prolog(&site.lease(3, 2), job_of("ann")).await.unwrap_err();
        assert!(refusal.starts_with(IN_USE) && refusal.contains(" of user "), "{refusal}");
        site.turnover.find_outside_use(&site.gpus).await;
        assert_eq!([0, 1, 2].map(|gpu| site.turnover.unavailable_reason(&site.gpus[gpu])), [None, None, Some(refusal)]);
        site.sim.act(&Verb::Reset { gpu: 2 }).unwrap();
        assert_eq!(site.turnover.run_prolog(&site.lease(4, 2), job_of("ann")).await, Ok(()));
    }

    #[test]
    fn leftover_gpu_memory_and_processes_are_reported() {
        let mut state = State::default();
        let mut left = |used_mib, program: Option<&str>| {
            let on = Occupancy { gpu_uuid: "GPU-a".into(), used_mib, ..Occupancy::default() };
            state.judge(&on, program.map(str::to_owned)).unwrap_or_default()
        };
        assert_eq!(left(Some(700), None), "", "as the agent found it");
        assert_eq!(left(Some(3), None), "");
        assert!(left(Some(700), None).contains("697 MiB"));
        assert_eq!(left(Some(400), None), "");
        assert!(left(Some(3), Some("12 (sh)")).contains("process 12 (sh)"));
        assert_eq!(left(None, None), "", "a display is on it");
    }

    #[tokio::test]
    async fn a_failed_site_check_blocks_the_node_or_faults_its_gpus() {
        let site = Site::new();
        site.check("before.d/fans", "echo 'two fans stand still'; exit 1");
        assert!(site.turnover.begins(&without_gpus(1), job_of("ann")));
        let refused = site.turnover.run_prolog(&site.lease(1, 0), job_of("ann")).await;
        assert_eq!(refused, Err("fans (before.d): two fans stand still".to_owned()));
        assert!(site.turnover.refusal().is_some_and(|why| why.contains("two fans") && why.contains("by itself")));
        assert!(site.turnover.take_faults().is_empty());

        site.check("after.d/gpu", "echo 'odd results'; exit 10");
        site.ends(1, 2, Some(true));
        site.settled().await;
        assert_eq!(site.turnover.take_faults(), [(site.gpus[2].clone(), "gpu (after.d): odd results".to_owned())]);
    }

    #[tokio::test]
    async fn only_the_failed_check_is_rerun_for_its_job() {
        let site = Site::new();
        let repaired = site.dir.path().join("repaired");
        let ran = site.dir.path().join("ran");
        site.check("before.d/1-scratch", &format!("echo made $ARES_JOB_ID >> {ran:?}"));
        site.check("before.d/2-mount", &format!(r#"[ -z "$ARES_JOB_ID" ] || [ -e {repaired:?} ]"#));
        site.check("after.d/scratch", &format!("echo deleted $ARES_JOB_ID >> {ran:?}"));
        assert!(site.turnover.run_prolog(&site.lease(7, 0), job_of("ann")).await.is_err());
        site.turnover.rerun_failed_checks().await;
        assert!(site.turnover.refusal().is_some());

        std::fs::write(repaired, "").unwrap();
        assert!(site.turnover.run_prolog(&site.lease(8, 1), job_of("bob")).await.is_err(), "the node is still out");
        site.turnover.rerun_failed_checks().await;
        assert_eq!(site.turnover.refusal(), None);
        assert_eq!(std::fs::read_to_string(ran).unwrap(), "made 7\n");
        assert_eq!(site.turnover.run_prolog(&site.lease(9, 1), job_of("bob")).await, Ok(()));
    }

    #[tokio::test]
    async fn each_failed_epilog_must_pass_for_its_own_job() {
        let site = Site::new();
        site.check("after.d/wipe", "exit 1");
        site.ends(1, 0, None);
        site.ends(2, 1, None);
        site.settled().await;
        for (script, is_out) in [("[ $ARES_JOB_ID != 1 ]", true), ("", false)] {
            site.check("after.d/wipe", script);
            site.turnover.rerun_failed_checks().await;
            assert_eq!(site.turnover.refusal().is_some(), is_out, "{script}");
        }
    }

    #[tokio::test]
    async fn only_an_idle_node_is_checked_without_a_job() {
        let site = Site::new();
        site.turnover.adopt(1, &[]);
        site.check("before.d/data", "echo '/data is not mounted'; exit 1");
        site.turnover.check_if_idle().await;
        assert_eq!(site.turnover.refusal(), None);
        site.turnover.forget(&[1]);
        site.turnover.check_if_idle().await;
        assert!(site.turnover.refusal().is_some_and(|why| why.contains("/data is not mounted")));
        assert!(!site.turnover.lock().must_wait(&without_gpus(2)));
    }

    #[tokio::test]
    async fn failures_of_three_users_in_a_row_trigger_a_gpu_test() {
        let site = Site::new();
        site.sim.act(&Verb::Weak { gpu: 5 }).unwrap();
        for (token, user) in (1..).zip(["ann", "ann", "bob"]) {
            site.turnover.begins(&without_gpus(token), job_of(user));
            site.ends(token, 0, Some(false));
        }
        site.settled().await;
        assert!(site.turnover.take_faults().is_empty(), "two users may be wrong");
        site.turnover.begins(&without_gpus(4), job_of("eve"));
        site.ends(4, 0, Some(false));
        assert!(site.turnover.begins(&without_gpus(5), job_of("ann")), "even a job without GPUs waits");
        assert_eq!(site.turnover.run_prolog(&site.lease(5, 1), job_of("ann")).await, Ok(()));
        let faults = site.turnover.take_faults();
        assert!(faults.len() == 1 && faults[0].0 == site.gpus[5], "{faults:?}");
    }
}
