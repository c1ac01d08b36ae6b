//! The OOM killer: protects agent and shims from it, counts its kills, and explains them in the job's log, where they
//! would otherwise show only as "signal 9" or a worker's error.

use std::fs;
use std::path::Path;

use crate::ipc::record::Limits;

/// This process's OOM score adjustment: -1000 = never killed, 0 = the default.
const OOM_SCORE_ADJ: &str = "/proc/self/oom_score_adj";
/// Counts, among much else, the processes that were killed for lack of memory.
const VMSTAT: &str = "/proc/vmstat";

/// The adjustment for agents and shims, which are small and which jobs depend on.
const AGENT_SCORE: i32 = -900;
/// How far a job's score is raised above that of an unprotected agent.
const JOB_SCORE_OFFSET: i32 = 100;
const MAX_SCORE: i32 = 1_000;

/// Protects this process and its children from the OOM killer, if permitted.
pub fn protect() {
    if spared().is_some_and(|value| value > AGENT_SCORE) {
        let _ = fs::write(OOM_SCORE_ADJ, AGENT_SCORE.to_string());
    }
}

/// Makes the OOM killer prefer the calling job process to its agent and shim. If a runaway job inherited their
/// protection, everything else on the node would be killed first.
pub fn unprotect() {
    if let Some(of_agent) = spared() {
        let _ = fs::write(OOM_SCORE_ADJ, of_job(of_agent).to_string());
    }
}

/// Makes the OOM killer take a cgroup's processes before all others, or undoes that. Their children inherit it.
pub fn expose_cgroup(group: &Path, is_exposed: bool) {
    let score = if is_exposed { MAX_SCORE } else { spared().map_or(0, of_job) };
    for pid in fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default().lines() {
        let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), score.to_string());
    }
}

fn of_job(of_agent: i32) -> i32 {
    if of_agent < 0 { 0 } else { (of_agent + JOB_SCORE_OFFSET).min(MAX_SCORE) }
}

fn spared() -> Option<i32> {
    fs::read_to_string(OOM_SCORE_ADJ).ok()?.trim().parse().ok()
}

/// How many processes this machine's kernel has killed for lack of memory; `None` = it does not count them.
pub fn kill_count() -> Option<u64> {
    count(&fs::read_to_string(VMSTAT).ok()?)
}

fn count(text: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse().ok())
}

/// The final log line of a job that failed while the OOM killer killed `killed` processes.
pub fn node_oom_message(killed: u64) -> Option<String> {
    let what = if killed == 1 { "a process".to_owned() } else { format!("{killed} processes") };
    (killed > 0).then(|| {
        format!(
            "\n[ares: the node ran out of memory while the job ran, and the kernel killed {what}: see journalctl \
             -k]\n"
        )
    })
}

/// The log line for a rank that exceeded its own memory limit, or its share.
pub fn limit_exceeded_message(limits: &Limits) -> String {
    match limits.mem_mib {
        0 => format!(
            "\n[ares: killed for using more memory than the job's share of {} MiB per rank, when the node had no more to \
             spare: reserve what it needs with --mem]\n",
            limits.share_mib
        ),
        mib => format!(
            "\n[ares: this rank needed more memory than the {mib} MiB of --mem: its largest process was killed]\n"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oom_kills_are_counted_and_reported_to_the_job() {
        assert_eq!(count("pgfault 7\noom_kill 3\noom_kill_other 9\n"), Some(3));
        assert_eq!(count("pgfault 7\n"), None, "an old kernel");
        assert!(node_oom_message(1).unwrap().contains("killed a process"));
        assert!(node_oom_message(2).unwrap().contains("killed 2 processes"));
        assert_eq!(node_oom_message(0), None);
    }

    #[test]
    fn a_jobs_oom_score_is_higher_than_its_agents() {
        assert_eq!([-900, 0, 950].map(of_job), [0, 100, 1_000]);
    }
}
