//! Frozen wording: text that `apply` stores, or that released servers send. Code that has to interpret such text
//! belongs here. Producers share these constants or are checked against the parsers.

/// Prefixes of the out-of-service reasons that a node's agent sets and clears itself.
const UNFIT: [&str; 10] = [
    "DISK_FULL",
    "DISK_HANGS",
    "READ_ONLY",
    "ADDRESS_GONE",
    "ROOT_JOBS",
    "CAP_KILL",
    "DIR_CLOSED",
    "NO_NAMESPACES",
    "CHECK_FAILED",
    RENAMED,
];
/// The reason prefix for a node's former name.
pub const RENAMED: &str = "RENAMED";

/// Whether the machine's agent, not an operator, ends this reason.
pub fn is_unfit(reason: &str) -> bool {
    UNFIT.iter().any(|word| reason.starts_with(word))
}

/// In the reason of a silent node whose host now runs another agent, so that operators do not assume it is dead.
pub const HOST_IS_ALIVE: &str = "its machine lives";

/// The reason text of a removed machine that registered again.
pub const REMOVED: &str = "removed by an operator; ares node resume takes it back";

/// How the verdict of a reclaimed attempt begins.
pub const RECLAIMED: &str = "idle GPUs reclaimed";

/// The reason text of a machine that was revoked.
pub const ACCESS_REVOKED: &str = "shut out by an operator; ares invite lets it join again";

/// The reason text of a machine that has not registered since the restore.
pub const NOT_REGISTERED_SINCE_RESTORE: &str = "its agent has not registered since the restore from a backup";

/// Ends the reason of a node that is out of service after launch failures.
pub const RETRIED: &str = "it is tried again by itself";

/// In the reason of a node that is both out of service and silent.
pub const AGENT_SILENT: &str = "its agent is silent";

/// Whether a node's reason already says how it returns to service.
pub fn explains_recovery(reason: &str) -> bool {
    const MARKERS: [&str; 4] = ["by itself", "ares node resume", "ares invite", "since the restore"];
    is_unfit(reason) || MARKERS.iter().any(|marker| reason.contains(marker))
}

/// The stored reason of a GPU that an operator quarantined.
pub fn manual_quarantine(reason: &str, node: &str, slot: usize) -> String {
    format!("{reason}; ares gpu release {node}:{slot} brings it back")
}

pub fn is_manual_quarantine(reason: &str) -> bool {
    reason.contains("ares gpu release")
}

/// Splits a verdict into the rank that caused it and the remaining text.
pub fn split_rank(verdict: &str) -> Option<(u32, &str)> {
    let (rank, rest) = verdict.strip_prefix("rank ")?.split_once(' ')?;
    Some((rank.parse().ok()?, rest))
}

/// Whether a pending reason is a hold after a restore.
pub fn is_restore_hold(reason: &str) -> bool {
    reason.contains("restored from a backup")
}

/// Whether a pending reason says that the job is about to start.
pub fn starts_soon(reason: &str) -> bool {
    reason.starts_with("fits")
}

/// The dependency that a pending reason names.
pub fn awaited_job(reason: &str) -> Option<&str> {
    reason.strip_prefix("waits for job ")?.split(' ').next()
}

/// The constraint in a pending reason, if no node satisfies it.
pub fn unsatisfied_constraint(reason: &str) -> Option<&str> {
    reason.split_once("among 0 of ")?.1.split_once(" by --constraint ")?.1.split("; ").next()
}

/// The service for whose sake the removal of a tenant or a priority class was refused.
pub fn blocking_service(refusal: &str) -> Option<&str> {
    let found = refusal.split_once("\" has the service ").or_else(|| refusal.split_once("\" is used by service "));
    found.map(|(_, service)| service)
}

/// Begins the lines of a job's log that say where its output goes.
pub const OUTPUT_FILE_NOTICE: &str = "ares: its ";

/// What precedes the path in such a line.
pub fn output_file_prefix(stream: &str) -> String {
    format!("{OUTPUT_FILE_NOTICE}{stream} is in ")
}

/// Whether the agent wrote this line of a job's log.
pub fn is_log_notice(line: &str) -> bool {
    ["[ares: ", "slurmstepd: error: *** JOB ", OUTPUT_FILE_NOTICE].iter().any(|prefix| line.starts_with(prefix))
}

/// In the notices that precede a stalled job's stacks.
pub const STALL_TIMEOUT: &str = "stall timeout";

pub fn is_stall_notice(line: &str) -> bool {
    line.starts_with("[ares: ") && line.contains(STALL_TIMEOUT)
}

/// The node that an audit record's subject names.
pub fn audited_node(subject: &str) -> Option<&str> {
    subject.strip_prefix("node ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_and_gpu_reasons_are_recognized_from_their_stored_text() {
        assert!(
            [REMOVED, ACCESS_REVOKED, NOT_REGISTERED_SINCE_RESTORE, RETRIED, RENAMED]
                .into_iter()
                .all(explains_recovery)
        );
        assert!(!explains_recovery("new fans"));
        assert!(is_manual_quarantine(&manual_quarantine("slow", "n1", 0)));
    }
}
