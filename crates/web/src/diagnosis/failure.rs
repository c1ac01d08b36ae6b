//! Finds the process whose failure ended an attempt.
//!
//! The first rank to exit is often a victim: it loses its connection while the culprit is still shutting down.

use std::ops::Range;

use api_model::view::{RankError, Timestamp};
use proto::v1;
use vocabulary::compat;

use super::causes::HOST_OUT_OF_MEMORY;
use super::output::{self, Error, MAX_CASCADE_MS, MAX_TEARDOWN_MS, Output};
use super::{Evidence, outliers, process_name};

const STALLED: &str = "STALLED";
/// Signal numbers are those of Linux, whatever the client runs on.
const SIGKILL: u32 = 9;
const SIGTERM: u32 = 15;
const CRASH_SIGNALS: [(u32, &str); 5] = [(4, "SIGILL"), (6, "SIGABRT"), (7, "SIGBUS"), (8, "SIGFPE"), (11, "SIGSEGV")];

/// A rank, or a worker that a launcher started under it.
#[derive(Clone)]
struct Process<'a> {
    rank: &'a Evidence,
    worker: Option<u32>,
    exit: Option<v1::Exit>,
    /// Ares or the launcher signalled it.
    stopped: bool,
    ended_unix_ms: i64,
    error: Option<Error>,
    last_lines: Vec<String>,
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

/// A shell exits with 128 + N if signal N killed its last command.
fn signal(exit: v1::Exit) -> u32 {
    if (129..160).contains(&exit.code) { exit.code.unsigned_abs() - 128 } else { exit.signal }
}

pub(super) fn describe_exit(exit: v1::Exit) -> String {
    let mut names = CRASH_SIGNALS.into_iter().chain([(SIGKILL, "SIGKILL"), (SIGTERM, "SIGTERM")]);
    let name = names.find(|(number, _)| *number == signal(exit)).map(|(_, name)| format!(" ({name})"));
    match exit.signal {
        0 => format!("exited with code {}{}", exit.code, name.unwrap_or_default()),
        number => format!("was killed by signal {number}{}", name.unwrap_or_default()),
    }
}

impl Process<'_> {
    fn has_failed(&self) -> bool {
        !self.stopped && self.exit.is_some_and(|exit| exit != v1::Exit::default())
    }

    fn is_old(&self, error: &Error) -> bool {
        error.unix_ms != 0 && self.ended_unix_ms.saturating_sub(error.unix_ms) > MAX_TEARDOWN_MS
    }

    /// Its error, unless it evidently survived that.
    fn fatal_error(&self) -> Option<&Error> {
        self.error.as_ref().filter(|error| match self.exit {
            Some(exit) if self.has_failed() => {
                !self.is_old(error) && (signal(exit) != SIGKILL || !error.has_continued())
            }
            _ => !error.has_continued(),
        })
    }

    fn role(&self) -> Role {
        let has_crashed = |exit| CRASH_SIGNALS.iter().any(|(number, _)| *number == signal(exit));
        match (self.fatal_error(), self.exit) {
            (Some(error), _) if error.is_secondary() => Role::Victim,
            _ if self.has_failed() => Role::Culprit,
            (_, Some(_)) if !self.stopped => Role::Suspect,
            (Some(error), _) if self.is_old(error) => Role::Suspect,
            (Some(_), _) => Role::Culprit,
            // torchrun exits with 1 when it is stopped.
            (None, Some(exit)) if has_crashed(exit) || (2..128).contains(&exit.code) => Role::Suspect,
            _ => Role::Bystander,
        }
    }

    fn unix_ms(&self) -> i64 {
        self.fatal_error().map(|error| error.unix_ms).filter(|ms| *ms != 0).unwrap_or(self.ended_unix_ms)
    }
}

fn all_processes<'a>(attempt: &v1::Attempt, ranks: &'a [Evidence]) -> Vec<Process<'a>> {
    let outputs: Vec<(&Evidence, Output)> = ranks
        .iter()
        .filter(|rank| !rank.is_placeholder)
        .map(|rank| (rank, output::parse(&rank.report.lines)))
        .collect();
    // A torchrun that is stopped prints no summary, so its silent workers are inferred from the number per rank.
    let count = outputs.iter().map(|(_, output)| output.worker_pids.len() as u32).max().unwrap_or(0);
    let is_uniform = count > 0
        && outputs.iter().all(|(rank, output)| {
            output.errors.keys().flatten().chain(output.workers.keys()).all(|worker| worker / count == rank.rank)
        });
    let mut all = Vec::new();
    for (rank, output) in outputs {
        let has_workers = !output.worker_pids.is_empty() || output.errors.keys().any(Option::is_some);
        let count = if is_uniform && has_workers { count } else { 0 };
        all.extend(processes(attempt, rank, output, rank.rank * count..(rank.rank + 1) * count));
    }
    all
}

fn processes<'a>(
    attempt: &v1::Attempt,
    rank: &'a Evidence,
    output: Output,
    expected_workers: Range<u32>,
) -> Vec<Process<'a>> {
    let report = &rank.report;
    let Output { mut errors, workers, last_lines, .. } = output;
    // The cluster has recorded one exit, which helps if that agent is unreachable or of an older release.
    let is_recorded =
        attempt.has_exit && compat::split_rank(&attempt.text).is_some_and(|(failed, _)| failed == rank.rank);
    let recorded_error = || output::parse_error_file(&report.error_file);
    let mut main = Process {
        rank,
        worker: None,
        exit: report.exit.or(attempt.exit.filter(|_| is_recorded)),
        stopped: report.stopped,
        ended_unix_ms: report.ended_unix_ms,
        error: if errors.is_empty() { recorded_error() } else { errors.remove(&None) },
        last_lines,
    };
    if workers.is_empty() && expected_workers.is_empty() && errors.keys().all(|label| *label == Some(rank.rank)) {
        main.error = errors.into_values().next().or(main.error);
        return vec![main];
    }
    let mut all = Vec::new();
    for (worker, output::WorkerExit { exit, stopped, unix_ms }) in workers {
        // torch labels only Python exceptions, and only once the process group exists.
        let unlabelled =
            || main.error.clone().filter(|error| !(stopped || exit.signal == SIGKILL && error.is_secondary()));
        let (worker, error) = (Some(worker), errors.remove(&Some(worker)).or_else(unlabelled));
        all.push(Process { worker, exit: Some(exit), stopped, ended_unix_ms: unix_ms, error, ..main.clone() });
    }
    // Without a summary, the launcher's exit says nothing about any one worker.
    main.exit = None;
    if all.is_empty() && main.error.is_some() {
        all.push(main.clone());
    }
    all.extend(errors.into_iter().map(|(worker, error)| Process { worker, error: Some(error), ..main.clone() }));
    for worker in expected_workers.map(Some) {
        if all.iter().all(|process| process.worker != worker) {
            all.push(Process { worker, error: None, ..main.clone() });
        }
    }
    all
}

/// A process that was still alive when another died of its own, unrelated error had handled its earlier one.
fn forget_survived_errors(all: &mut [Process<'_>]) {
    let fatal = all.iter().filter(|process| process.has_failed()).filter_map(Process::fatal_error);
    let Some(first_ms) = fatal.filter(|error| !error.is_secondary()).map(|error| error.unix_ms).min() else { return };
    for process in all.iter_mut().filter(|process| process.stopped) {
        process.error.take_if(|error| !error.is_secondary() && first_ms.saturating_sub(error.unix_ms) > MAX_CASCADE_MS);
    }
}

pub(super) fn root_cause(attempt: &v1::Attempt, ranks: &[Evidence]) -> Option<RankError> {
    let mut all = all_processes(attempt, ranks);
    forget_survived_errors(&mut all);
    let with_role = |role| all.iter().filter(move |process| process.role() == role);
    let first = |role| with_role(role).min_by_key(|process| (process.unix_ms() == 0, process.unix_ms()));
    if attempt.cause == STALLED {
        return Some(stall(attempt, ranks));
    }
    if attempt.cause == proto::gpu_share::OVERRUN_CAUSE {
        return Some(gpu_overrun(attempt));
    }
    let only_bystander = || with_role(Role::Bystander).next().filter(|_| with_role(Role::Bystander).count() == 1);
    let victim = first(Role::Victim);
    let process =
        first(Role::Culprit).or_else(|| victim.and(first(Role::Suspect).or_else(only_bystander))).or(victim)?;

    let error = process.fatal_error();
    let own_exit = process.exit.filter(|_| !process.stopped || process.role() == Role::Suspect && error.is_none());
    let what = match own_exit {
        Some(exit) => describe_exit(exit),
        None if error.is_some() => "reported an error".into(),
        None => "is the likely cause: only it reported no communication error".into(),
    };
    let consequence = match with_role(Role::Victim).count() {
        count if count == 0 || process.role() == Role::Victim => String::new(),
        1 => "; 1 other process lost contact with it".into(),
        count => format!("; {count} other processes lost contact with it"),
    };
    let is_oom = process.rank.report.oom_killed || attempt.oom_killed_rank == Some(process.rank.rank);
    let of_victim = victim.and_then(Process::fatal_error).filter(|_| process.role() == Role::Bystander);
    let cause =
        error.and_then(|error| error.cause).or(is_oom.then_some(&HOST_OUT_OF_MEMORY)).or_else(|| of_victim?.cause);
    Some(RankError {
        attempt: attempt.attempt,
        rank: Some(process.rank.rank),
        worker: process.worker,
        node: Some(process.rank.node.clone()),
        time: Timestamp::optional(process.unix_ms()),
        cause: cause.map(|cause| cause.code.to_owned()),
        summary: format!("{} {what}{consequence}", process_name(process.rank, process.worker)),
        message: error.and_then(|error| error.quote.last().cloned()).unwrap_or(what),
        quote: error.map_or(&process.last_lines, |error| &error.quote).clone(),
        advice: cause.map(|cause| cause.advice.to_owned()),
    })
}

/// The agent killed the job, so its output does not show the cause.
fn gpu_overrun(attempt: &v1::Attempt) -> RankError {
    let message = "the job exceeded its share of GPU memory".to_owned();
    RankError {
        attempt: attempt.attempt,
        rank: Some(0),
        worker: None,
        node: attempt.nodes.first().cloned(),
        time: None,
        cause: Some(attempt.cause.clone()),
        summary: format!("{message}, with {} MiB", attempt.peak_gpu_mem_mib),
        message,
        quote: Vec::new(),
        advice: Some("request a larger share with --gpu-mem, or stay below ARES_GPU_MEM_MIB".to_owned()),
    }
}

fn stall(attempt: &v1::Attempt, ranks: &[Evidence]) -> RankError {
    let outlier = outliers::hung(ranks).into_iter().next();
    let rank = outlier.as_ref().map(|outlier| outlier.rank).or(ranks.first().filter(|_| ranks.len() == 1));
    let message = "the job stalled".to_owned();
    RankError {
        attempt: attempt.attempt,
        rank: rank.map(|rank| rank.rank),
        worker: outlier.as_ref().and_then(|outlier| outlier.worker),
        node: rank.map(|rank| rank.node.clone()),
        time: None,
        cause: Some(STALLED.into()),
        summary: outlier.map_or(message.clone(), |outlier| format!("{message}; {}", outlier.summary())),
        message,
        quote: rank.map(|rank| output::parse(&rank.report.lines).last_lines).unwrap_or_default(),
        advice: None,
    }
}
