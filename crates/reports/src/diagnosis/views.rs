//! Converts findings to the API's views.

use std::collections::BTreeMap;

use api_model::view::{Diagnosis, RankError, RankStatus, StepTask, Timestamp};
use diagnosis::{Comparison, Evidence, Finding, Gpu};
use proto::v1;

const STALLED: &str = "STALLED";

fn task(evidence: &Evidence) -> Option<StepTask> {
    evidence.task.map(|id| StepTask { step: id.step, task: id.task, files: evidence.files.clone() })
}

/// The error that ended a failed attempt, and its [`Finding::signature`].
pub(super) fn error(job: &v1::Job, attempt: &v1::Attempt, evidence: &[Evidence]) -> Option<(RankError, String)> {
    let (finding, cause, advice) = match attempt.cause.as_str() {
        STALLED => (diagnosis::stall(evidence), Some(STALLED), None),
        // The agent killed the job, so its output does not show the cause.
        cause @ proto::gpu_share::OVERRUN_CAUSE => {
            let message = "the job exceeded its share of GPU memory".to_owned();
            let summary = format!("{message}, with {} MiB", attempt.peak_gpu_mem_mib);
            let (process, signature) = (evidence.first(), cause.to_owned());
            let advice = "request a larger share with --gpu-mem, or stay below ARES_GPU_MEM_MIB";
            (Finding { process, summary, message, signature, ..Default::default() }, Some(cause), Some(advice))
        }
        _ => {
            let finding = diagnosis::root_cause(evidence)?;
            let (cause, advice) = finding.cause.map(|cause| (cause.code, super::advice::for_cause(job, cause))).unzip();
            let advice = advice.or_else(|| super::advice::for_exit_code(job, finding.process?.exit?.code));
            (finding, cause, advice)
        }
    };
    let error = RankError {
        attempt: attempt.attempt,
        rank: finding.process.map(|it| it.rank),
        task: finding.process.and_then(task),
        worker: finding.worker,
        node: finding.process.map(|it| it.node.clone()),
        time: Timestamp::optional(finding.unix_ms),
        cause: cause.map(str::to_owned),
        summary: finding.summary,
        message: finding.message,
        quote: finding.quote,
        advice: advice.map(str::to_owned),
    };
    Some((error, finding.signature))
}

pub(super) fn running(attempt: u32, evidence: &[Evidence]) -> Diagnosis {
    let Comparison { summary, ranks, outliers } = diagnosis::compare(evidence);
    let mut differences = BTreeMap::<_, Vec<String>>::new();
    for outlier in &outliers {
        let worker = outlier.worker.map(|worker| format!("worker {worker}: ")).unwrap_or_default();
        differences.entry((outlier.rank.rank, outlier.rank.task)).or_default().push(worker + &outlier.difference);
    }
    let mut status = |it: &Evidence| status(it, differences.remove(&(it.rank, it.task)).unwrap_or_default());
    let first = outliers.first();
    Diagnosis {
        summary,
        attempt,
        rank: first.map(|outlier| outlier.rank.rank),
        task: first.and_then(|outlier| task(outlier.rank)),
        worker: first.and_then(|outlier| outlier.worker),
        ranks: evidence.iter().filter(|it| it.task.is_none()).map(&mut status).collect(),
        tasks: ranks.into_iter().filter(|it| it.task.is_some()).map(&mut status).collect(),
        ..Default::default()
    }
}

fn status(rank: &Evidence, differs: Vec<String>) -> RankStatus {
    let mean = |read: fn(&Gpu) -> Option<u64>| {
        let values = || rank.gpus.iter().filter_map(read);
        values().sum::<u64>().checked_div(values().count() as u64)
    };
    let state = match rank.exit {
        Some(_) => "EXITED",
        None if rank.unavailable.is_some() => "UNKNOWN",
        None => "RUNNING",
    };
    RankStatus {
        rank: rank.rank,
        task: task(rank),
        node: rank.node.clone(),
        state: state.into(),
        silent_ms: rank.silent_ms,
        last_line: rank.output.last_lines.last().cloned(),
        mem_mib: rank.mem_mib,
        gpu_busy_pct: mean(|gpu| gpu.busy_pct),
        gpu_mem_mib: mean(|gpu| Some(gpu.mem_mib)),
        power_watts: mean(|gpu| gpu.power_watts),
        differs,
    }
}
