//! `seff`: how much of its allocation a job used.

use std::process::ExitCode;

use api_model::view::Efficiency;
use client::connect::{client, runtime};
use client::global::Global;
use client::messages::out_of_memory;
use job_runtime::slurm_env::CLUSTER;
use proto::v1;

use super::common::COMMON;
use crate::error::SlurmError;
use crate::format::times::full_span;
use crate::options::getopt::{Line, Program};
use crate::query::job_view::SlurmJob;
use crate::query::lookup::{self, SlurmJobRef};
use crate::query::usage::Usage;

pub static PROGRAM: Program = Program {
    name: "seff",
    operands: " JOB",
    about: "Shows the CPU, memory and GPU efficiency of a job's last attempt.",
    options: &[COMMON],
    aliases: &[],
    variables: &[],
    runs_a_command: false,
};

pub fn run(line: Line, global: &Global) -> Result<ExitCode, SlurmError> {
    let named = SlurmJobRef::read_all(&line.operands.join(",")).unwrap_or_default();
    if named.is_empty() {
        return Err(SlurmError::new("specify a job, for example: seff 17"));
    }
    // The batch step stands for the job. Any other would get the job's figures under its own name.
    if named.iter().any(|job| job.step.as_ref().is_some_and(|step| step != "batch")) {
        return Err(SlurmError::new(
            "only whole jobs have a report; for steps, use: sacct -j JOB -o JobID,Elapsed,AllocCPUS,TotalCPU,MaxRSS",
        ));
    }
    let client = client(global)?;
    let mut seen = runtime()?.block_on(lookup::named(&client, &named, true))?;
    if seen.is_empty() {
        return Err(SlurmError::new("Job not found."));
    }
    // Of an array the tasks that ran, in their order.
    if seen.iter().any(|seen| seen.tasks.is_empty()) {
        seen.retain(|seen| seen.tasks.is_empty());
    }
    seen.sort_by_cached_key(|seen| seen.job.id);
    seen.iter().for_each(|seen| report(seen).lines().for_each(|line| println!("{line}")));
    Ok(ExitCode::SUCCESS)
}

pub(super) fn report(seen: &SlurmJob) -> String {
    let mut report = efficiency_report(seen);
    if let Some(attempt) = seen.ended_attempt() {
        report += &more(attempt);
        let spec = v1::JobSpec { shape: Some(seen.shape.clone()), body: seen.body.clone(), ..seen.spec.clone() };
        let job = v1::Job { spec: Some(spec), ..seen.job.clone() };
        let efficiency = Efficiency::of(&job).filter(|it| it.attempt == attempt.attempt);
        report.extend(efficiency.iter().flat_map(Efficiency::lines).map(|(name, value)| format!("{name}: {value}\n")));
    }
    report
}

/// `25.00% of 00:04:20`.
fn share(used: f64, of: f64, what: &str) -> String {
    format!("{:.2}% of {what}", if of > 0.0 { 100.0 * used / of } else { 0.0 })
}

/// `1.50 GB`.
fn size(mib: u64) -> String {
    if mib < 1_024 { format!("{mib}.00 MB") } else { format!("{:.2} GB", mib as f64 / 1_024.0) }
}

fn efficiency_report(seen: &SlurmJob) -> String {
    let id = if seen.job.array_job_id == 0 { String::new() } else { format!("Array Job ID: {}\n", seen.id()) };
    let state = seen.recorded();
    let head =
        format!("Job ID: {}\n{id}Cluster: {CLUSTER}\nUser: {}\nState: {}", seen.job.id, seen.job.user, state.name());
    if !seen.state().has_ended() {
        return format!(
            "{head}\nWARNING: Efficiency statistics can only be obtained after the job has ended.\nsstat {} shows \
             its usage while it runs.\n",
            seen.id()
        );
    }
    let Some(ran) = seen.ran else { return format!("{head}\nEfficiency not available for jobs that did not run.\n") };
    let (nodes, usage) = (seen.node_count(), Usage::of_job(seen));
    format!(
        "{head} (exit code {})\nNodes: {nodes}\nCores per node: {}\n{}Job Wall-clock time: {}\n{}",
        seen.exit().code,
        seen.cpus() / nodes,
        cpu_lines(usage.as_ref(), ran.run_ms * i64::from(seen.cpus())),
        full_span(seen.run_s()),
        memory_lines(usage.as_ref(), seen),
    )
}

fn cpu_lines(usage: Option<&Usage>, core_ms: i64) -> String {
    let held = format!("{} core-walltime", full_span(core_ms / 1_000));
    let (used, efficiency) = match usage.map(Usage::cpu_ms) {
        None => ("not measured".to_owned(), format!("not measured, of {held}")),
        Some(ms) => (full_span((ms / 1_000).cast_signed()), share(ms as f64, core_ms as f64, &held)),
    };
    format!("CPU Utilized: {used}\nCPU Efficiency: {efficiency}\n")
}

/// Each rank requests the same memory, and it must suffice for the largest. So all count as that one, as in Slurm's seff.
fn memory_lines(usage: Option<&Usage>, seen: &SlurmJob) -> String {
    let (mem_mib, nodes) = (seen.mem_mib(), u64::from(seen.node_count()));
    let per_node = if nodes == 1 { String::new() } else { format!(" ({}/node)", size(mem_mib / nodes)) };
    let held = size(mem_mib) + &per_node;
    let Some(usage) = usage else {
        return format!("Memory Utilized: not measured\nMemory Efficiency: not measured, of {held}\n");
    };
    let used_mib = usage.max_mem_mib.saturating_mul(usage.tasks.into());
    let remark = if usage.tasks == 1 { "" } else { " (estimated maximum)" };
    let efficiency = share(used_mib as f64, mem_mib as f64, &held);
    format!("Memory Utilized: {}{remark}\nMemory Efficiency: {efficiency}\n", size(used_mib))
}

/// Extra lines that Slurm's seff lacks.
fn more(last: &v1::Attempt) -> String {
    let busy = last.gpu_busy_pct.map(|busy| format!("GPU Efficiency: {busy}.00% of the time busy\n"));
    let peak = (last.peak_gpu_mem_mib > 0)
        .then(|| format!("GPU Memory Utilized: {} (most on one GPU)\n", size(last.peak_gpu_mem_mib)));
    let killed = out_of_memory::killed(last).map(|killed| format!("WARNING: {killed}.\n"));
    [busy, peak, killed].into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use api_model::view::Ran;

    use super::*;

    #[test]
    fn gpu_usage_and_oom_kills_are_reported_if_recorded() {
        assert_eq!(more(&v1::Attempt::default()), "");
        let seen = v1::Attempt {
            gpu_busy_pct: Some(40),
            peak_gpu_mem_mib: 2_048,
            oom_killed_rank: Some(1),
            ..Default::default()
        };
        let expected = "GPU Efficiency: 40.00% of the time busy\nGPU Memory Utilized: 2.00 GB (most on one GPU)\n\
                    WARNING: a process of rank 1 was killed for lack of memory.\n";
        assert_eq!(more(&seen), expected);
    }

    #[test]
    fn seff_reports_cpu_and_memory_use_as_a_share_of_the_allocation() {
        let shape = v1::Shape { nodes: 1, cores_per_rank: 4, mem_mib_per_rank: 2_048, ..Default::default() };
        let job = v1::Job {
            id: 17,
            user: "ana".into(),
            state: "SUCCEEDED".into(),
            spec: Some(v1::JobSpec { shape: Some(shape), ..Default::default() }),
            result: Some(v1::Result::default()),
            attempts: vec![v1::Attempt { cpu_ms: 65_000, peak_mem_mib: 512, ..Default::default() }],
            ..Default::default()
        };
        let ran = Some(Ran { started_unix_ms: 1_000, run_ms: 65_000 });
        let report = efficiency_report(&SlurmJob::rows(job, ran, 0)[0]);
        for line in [
            "Job ID: 17\nCluster: ares\nUser: ana\nState: COMPLETED (exit code 0)\n",
            "CPU Efficiency: 25.00% of 00:04:20 core-walltime\n",
            "Memory Utilized: 512.00 MB\nMemory Efficiency: 25.00% of 2.00 GB\n",
        ] {
            assert!(report.contains(line), "{report}");
        }
    }
}
