//! Finds the process whose failure ended an attempt.
//!
//! The first rank to exit is often a victim: it loses its connection while the culprit is still shutting down.

use std::ops::Range;

use crate::causes::{Cause, HOST_OUT_OF_MEMORY, PEER_LOST};
use crate::errors::{Error, Kind, MAX_CASCADE_MS, MAX_TEARDOWN_MS};
use crate::evidence::SIGABRT;
use crate::output::WorkerExit;
use crate::{Evidence, Exit, outliers, steps};

/// Silent workers are not inferred in a job that claims to have more.
const MAX_INFERRED_WORKERS: usize = 100_000;

/// Why an attempt failed.
#[derive(Default)]
pub struct Finding<'a> {
    /// `None` if the attempt stalled and no process stands out.
    pub process: Option<&'a Evidence>,
    pub worker: Option<u32>,
    /// 0 = unknown.
    pub unix_ms: i64,
    pub cause: Option<&'static Cause>,
    pub summary: String,
    /// The error message, or else how the process ended.
    pub message: String,
    /// The error with the end of its traceback, or else the last lines.
    pub quote: Vec<String>,
    /// Equal for the same error in different tasks of a sweep.
    pub signature: String,
}

/// A rank or srun task, or a worker that a launcher started under it.
#[derive(Clone, Copy)]
struct Process<'a> {
    rank: &'a Evidence,
    worker: Option<u32>,
    exit: Option<Exit>,
    /// Ares or the launcher signalled it.
    stopped: bool,
    ended_unix_ms: i64,
    error: Option<&'a Error>,
}

/// In descending order of suspicion.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    /// It has an error of its own, or failed without losing a peer.
    Culprit,
    /// It left early, failed while it was being stopped, or has been silent since an old error.
    Suspect,
    /// It lost a peer, or timed out waiting for one.
    Victim,
    Bystander,
}

impl<'a> Process<'a> {
    fn has_failed(&self) -> bool {
        !self.stopped && self.exit.is_some_and(|exit| exit != Exit::default())
    }

    fn is_old(&self, error: &Error) -> bool {
        error.unix_ms != 0 && self.ended_unix_ms.saturating_sub(error.unix_ms) > MAX_TEARDOWN_MS
    }

    /// Its error, unless it survived that or ended in a way that the error does not explain.
    fn fatal_error(&self) -> Option<&'a Error> {
        let error = self.error?;
        let is_fatal = match self.exit.filter(|_| self.has_failed()).map(Exit::effective_signal) {
            None => !error.has_continued && !error.is_wrapper,
            // NCCL's watchdog waits before it aborts the process.
            Some(SIGABRT) if error.is_secondary() => true,
            Some(_) if self.is_old(error) => false,
            Some(0) => !error.has_continued || error.is_secondary() && error.kind != Kind::Logged,
            // Native threads often abort while the interpreter exits. No exception explains another signal.
            Some(signal) => {
                let is_at_exit =
                    signal == SIGABRT && self.ended_unix_ms.saturating_sub(error.unix_ms) <= MAX_CASCADE_MS;
                !error.has_continued && (error.kind == Kind::Native || error.is_secondary() || is_at_exit)
            }
        };
        is_fatal.then_some(error)
    }

    fn role(&self) -> Role {
        match (self.fatal_error(), self.exit) {
            (Some(error), _) if error.is_secondary() => Role::Victim,
            _ if self.has_failed() => Role::Culprit,
            (_, Some(_)) if !self.stopped => Role::Suspect,
            (Some(error), _) if self.is_old(error) => Role::Suspect,
            (Some(_), _) => Role::Culprit,
            // torchrun exits with 1 when it is stopped.
            (None, Some(exit)) if exit.is_crash() || (2..128).contains(&exit.code) => Role::Suspect,
            _ => Role::Bystander,
        }
    }

    fn unix_ms(&self) -> i64 {
        self.fatal_error().map(|error| error.unix_ms).filter(|ms| *ms != 0).unwrap_or(self.ended_unix_ms)
    }
}

fn all_processes<'a>(ranks: &[&'a Evidence]) -> Vec<Process<'a>> {
    // DeepSpeed and a stopped torchrun print no summary, so silent workers are inferred from the number per rank.
    let count = ranks.iter().map(|rank| rank.output.worker_pids.len() as u32).max().unwrap_or(0);
    let is_uniform = (1..=MAX_INFERRED_WORKERS).contains(&(count as usize * ranks.len()))
        && ranks.iter().all(|rank| {
            let mut workers = rank.output.errors.keys().flatten().chain(rank.output.workers.keys());
            workers.all(|worker| worker / count == rank.index())
        });
    let mut all = Vec::new();
    for rank in ranks {
        let has_workers = !rank.output.worker_pids.is_empty() || rank.output.errors.keys().any(Option::is_some);
        let count = if is_uniform && has_workers { count } else { 0 };
        let first = rank.index().saturating_mul(count);
        all.extend(processes(rank, first..first.saturating_add(count)));
    }
    all
}

fn processes(rank: &Evidence, expected_workers: Range<u32>) -> Vec<Process<'_>> {
    let (errors, workers) = (&rank.output.errors, &rank.output.workers);
    let reported = rank.output.worker_exit.filter(|_| rank.has_failed());
    let mut main = Process {
        rank,
        worker: None,
        exit: reported.map(|it| it.exit).or(rank.exit),
        stopped: rank.stopped,
        // A launcher can take minutes to stop the other workers.
        ended_unix_ms: reported.map(|it| it.unix_ms).filter(|ms| *ms != 0).unwrap_or(rank.ended_unix_ms),
        error: errors.get(&None),
    };
    let is_alone = expected_workers.is_empty() || expected_workers.len() == 1 && reported.is_some();
    if workers.is_empty() && is_alone && errors.keys().flatten().all(|it| *it == rank.index()) {
        let labelled = Process { error: errors.get(&Some(rank.index())), ..main };
        return vec![if labelled.fatal_error().is_some() { labelled } else { main }];
    }
    let mut all = Vec::new();
    for (&worker, &WorkerExit { exit, stopped, unix_ms }) in workers {
        // torch labels only Python exceptions, and only once the process group exists.
        let is_foreign =
            |error: &Error| error.is_wrapper || error.is_secondary() && ![0, SIGABRT].contains(&exit.signal);
        let error = errors.get(&Some(worker)).or(main.error.filter(|error| !stopped && !is_foreign(error)));
        all.push(Process { rank, worker: Some(worker), exit: Some(exit), stopped, ended_unix_ms: unix_ms, error });
    }
    // Without a summary, the launcher's exit says nothing about a worker that has printed an error.
    let is_killed = main.exit.is_some_and(|exit| ![0, SIGABRT].contains(&exit.effective_signal()));
    let is_unexplained = main.has_failed() && (is_killed || errors.keys().all(Option::is_none));
    main.exit = main.exit.filter(|_| is_unexplained);
    let silent: Vec<u32> = expected_workers.filter(|worker| !errors.contains_key(&Some(*worker))).collect();
    if is_killed && rank.output.has_unnamed_failure() && errors.values().all(Error::is_secondary) {
        // The errors are those of the survivors.
        (main.error, main.worker) = (None, silent.first().copied().filter(|_| silent.len() == 1));
    }
    if all.is_empty() && (is_unexplained || main.fatal_error().is_some()) {
        all.push(main);
    }
    for worker in errors.keys().flatten().copied().chain(silent).filter(|worker| !workers.contains_key(worker)) {
        all.push(Process { worker: Some(worker), exit: None, error: errors.get(&Some(worker)), ..main });
    }
    all
}

/// A process that was still alive when another died for a reason of its own had handled its earlier error.
fn forget_survived_errors(all: &mut [Process<'_>]) {
    let culprits = all.iter().filter(|process| process.has_failed() && process.role() == Role::Culprit);
    let Some(first_ms) = culprits.map(Process::unix_ms).min() else { return };
    for process in all.iter_mut().filter(|process| process.stopped) {
        process.error.take_if(|error| !error.is_secondary() && first_ms.saturating_sub(error.unix_ms) > MAX_CASCADE_MS);
    }
}

/// `None` if no process is known to have failed.
pub fn root_cause(evidence: &[Evidence]) -> Option<Finding<'_>> {
    let ranks = steps::failed(evidence);
    let mut all = all_processes(&ranks);
    forget_survived_errors(&mut all);
    let with_role = |role| all.iter().filter(move |process| process.role() == role);
    let first =
        |role| with_role(role).min_by_key(|process| (process.unix_ms() == 0, process.unix_ms(), !process.has_failed()));
    let only_bystander = || with_role(Role::Bystander).next().filter(|_| with_role(Role::Bystander).count() == 1);
    let victim = first(Role::Victim);
    // Under a single launcher, a lost peer is a dead worker and no fault of the network.
    let has_dead_worker = matches!(ranks[..], [rank] if rank.output.has_unnamed_failure())
        && victim.and_then(|it| it.error?.cause) == Some(&PEER_LOST);
    let unnamed = victim.filter(|_| has_dead_worker).map(|it| Process { worker: None, exit: None, error: None, ..*it });
    let suspect = || victim.and(first(Role::Suspect).or_else(only_bystander));
    let process = first(Role::Culprit).or_else(suspect).or(unnamed.as_ref()).or(victim)?;

    let error = process.fatal_error();
    let own_exit = process.exit.filter(|_| !process.stopped || process.role() == Role::Suspect && error.is_none());
    let what = match own_exit {
        Some(exit) => exit.to_string(),
        None if error.is_some() => "reported an error".into(),
        None if has_dead_worker && process.worker.is_none() => "had a worker exit without an error message".into(),
        None => "is the likely cause: only it reported no communication error".into(),
    };
    let consequence = match with_role(Role::Victim).count() {
        count if count == 0 || process.role() == Role::Victim => String::new(),
        1 => "; 1 other process lost contact with it".into(),
        count => format!("; {count} other processes lost contact with it"),
    };
    let is_about_child =
        |line: &String| ["Killed", "SIGKILL", "unexpectedly", "abruptly"].iter().any(|it| line.contains(it));
    let is_oom = process.rank.oom_killed && error.is_none_or(|it| it.is_wrapper || it.quote.iter().any(is_about_child));
    let of_victim =
        victim.and_then(Process::fatal_error).filter(|_| process.role() == Role::Bystander && !has_dead_worker);
    let cause =
        error.and_then(|error| error.cause).or(is_oom.then_some(&HOST_OUT_OF_MEMORY)).or_else(|| of_victim?.cause);
    Some(Finding {
        process: Some(process.rank),
        worker: process.worker,
        unix_ms: process.unix_ms(),
        cause,
        summary: format!("{} {what}{consequence}", process.rank.name(process.worker)),
        signature: signature(cause, error, &what),
        message: error.map_or(what, |error| error.message.trim_start().to_owned()),
        quote: error.map_or(&process.rank.output.last_lines, |error| &error.quote).clone(),
    })
}

/// Leaves out what varies with a task's parameters: numbers, quoted values, and where memory ran out.
fn signature(cause: Option<&Cause>, error: Option<&Error>, exit: &str) -> String {
    let Some(error) = error.filter(|error| cause.is_none() || error.message.contains("No module named")) else {
        return cause.map_or(exit, |cause| cause.code).to_owned();
    };
    let words = error.message.split(['\'', '"']).step_by(2).flat_map(str::split_whitespace);
    let line = error.location.as_deref().and_then(|frame| frame.rsplit('/').next());
    words.filter(|word| !word.contains(|c: char| c.is_ascii_digit() || c == '/')).chain(line).collect()
}

/// For an attempt that was ended at its stall timeout.
pub fn stall(evidence: &[Evidence]) -> Finding<'_> {
    let ranks = steps::active(evidence);
    let outlier = outliers::hung(&ranks).into_iter().next();
    let process = outlier.as_ref().map(|outlier| outlier.rank).or(ranks.first().copied().filter(|_| ranks.len() == 1));
    let message = "the job stalled".to_owned();
    Finding {
        process,
        worker: outlier.as_ref().and_then(|outlier| outlier.worker),
        summary: outlier.map_or(message.clone(), |outlier| format!("{message}; {}", outlier.summary())),
        signature: message.clone(),
        message,
        quote: process.map(|rank| rank.output.last_lines.clone()).unwrap_or_default(),
        ..Default::default()
    }
}
