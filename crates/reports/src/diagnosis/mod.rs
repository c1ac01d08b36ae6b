//! Explains failed and running jobs, for `ares why`, the HTTP API and the dashboard.
//!
//! It fetches evidence from the agents with the caller's permit for the logs, and stores nothing. The analysis is in the
//! `diagnosis` crate.

mod advice;
mod collect;
pub mod sweep;
mod views;

use api_model::view::{Diagnosis, RankError};
use diagnosis::{Evidence, PEER_LOST};
use futures::future::{join_all, join3};
use proto::client::Transport;
use proto::v1;
use vocabulary::{JobState, Verdict};

pub use collect::TIMEOUT;
pub(crate) use collect::fetch_report;
use collect::{ATTEMPT_TAIL_BYTES, Collector};

/// The earliest failed attempts that are examined, in addition to the last one.
const MAX_EARLY_ATTEMPTS: usize = 3;
const MAX_NOTES: usize = 4;

/// Connects to an agent, given the name of its node, or the address that stands for a partner's node.
pub type Connect<'a> = &'a (dyn Fn(&str) -> Option<Transport> + Sync);

fn is_running(job: &v1::Job) -> bool {
    job.token != 0 && job.started_clock_ms != 0 && job.ending.is_empty()
}

fn failed_attempts(job: &v1::Job) -> Vec<&v1::Attempt> {
    let mut failed: Vec<_> = job.attempts.iter().filter(|past| past.verdict == Verdict::Failed).collect();
    if failed.len() > MAX_EARLY_ATTEMPTS {
        failed.drain(MAX_EARLY_ATTEMPTS..failed.len() - 1);
    }
    failed
}

/// Whether there is anything to diagnose.
pub fn applies(job: &v1::Job) -> bool {
    if job.array.is_some() {
        return sweep::failed_count(job) > 0;
    }
    job.state != JobState::Succeeded && (is_running(job) || !failed_attempts(job).is_empty())
}

/// In a secure cluster, `job` must carry a permit for its output.
pub async fn diagnose(job: &v1::Job, connect: Connect<'_>) -> Option<Diagnosis> {
    if !applies(job) {
        return None;
    }
    let collector = Collector::new(connect);
    let failed = failed_attempts(job);
    let past = join_all(failed.iter().map(|attempt| collector.failed(job, attempt, ATTEMPT_TAIL_BYTES)));
    let (past, live, ports) = join3(past, collector.running(job), collector.port_note(job)).await;

    let mut errors: Vec<RankError> =
        failed.iter().zip(&past).filter_map(|(attempt, ranks)| Some(views::error(job, attempt, ranks)?.0)).collect();
    let first = errors.iter().position(|error| error.cause.as_deref() != Some(PEER_LOST.code)).unwrap_or(0);
    let mut errors = errors.drain(first..);
    let first_error = errors.next();
    let is_different = |last: &RankError| first_error.as_ref().is_some_and(|first| first.message != last.message);
    let last_error = errors.next_back().filter(is_different);
    let headline = match &first_error {
        _ if is_running(job) => views::running(job.attempt, &live),
        Some(RankError { summary, attempt, rank, task, worker, .. }) => {
            let (summary, attempt) = (summary.clone(), *attempt);
            Diagnosis { summary, attempt, rank: *rank, task: task.clone(), worker: *worker, ..Default::default() }
        }
        None => {
            let summary = "no error was found in the available output".into();
            Diagnosis { summary, attempt: failed.first()?.attempt, ..Default::default() }
        }
    };
    let ranks = || past.iter().flatten().chain(&live);
    let notes = [
        ports.into_iter().chain(missing_checkpoint(ranks())).collect(),
        diagnosis::progress_notes(&live),
        notes(ranks()),
    ]
    .concat();
    Some(Diagnosis { first_error, last_error, notes, ..headline })
}

fn missing_checkpoint<'a>(mut ranks: impl DoubleEndedIterator<Item = &'a Evidence>) -> Option<String> {
    let rank = ranks.rfind(|rank| rank.missing_checkpoint.is_some())?;
    let path = rank.missing_checkpoint.as_ref()?;
    Some(format!("the recorded checkpoint {path} no longer existed on {} when the job restarted", rank.node))
}

fn notes<'a>(ranks: impl Iterator<Item = &'a Evidence>) -> Vec<String> {
    let mut nodes: Vec<_> = ranks.filter_map(|rank| Some((&rank.node, rank.unavailable.as_ref()?))).collect();
    nodes.sort_unstable();
    nodes.dedup_by_key(|(node, _)| *node);
    let more = (nodes.len() > MAX_NOTES).then(|| format!("cannot read the output on {} nodes in total", nodes.len()));
    let listed = nodes.iter().take(MAX_NOTES).map(|(node, why)| format!("cannot read the output on {node}: {why}"));
    listed.chain(more).collect()
}
