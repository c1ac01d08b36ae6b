//! Frozen wording: text that `apply` stores, or that released servers send. Code that has to interpret such text
//! belongs here. Producers share these constants or are checked against the parsers.

use crate::{Cause, Metadata};

/// Refusals of releases up to 0.3.0, whose clients also parse them. `{key}` captures a value and `{}` skips text. The
/// first match wins.
const REFUSALS: &[(&str, &str)] = &[
    ("ALREADY_EXISTS", "{kind} \"{name}\" exists already"),
    (
        "RESERVATION_OVERLAP",
        "node {node} is set aside by \"{other}\" from {other_start_ms} to {other_end_ms} (wall time, ms), which \
         overlaps {start_ms} to {end_ms}",
    ),
    ("TOO_FEW_NODES", "{matching} machines match, the reservation needs {needed}"),
    (
        "DEADLINE_TOO_SOON",
        "deadline_wall_ms is {deadline_ms}; the job starts at {start_ms} at the earliest and may run {limit_ms} ms",
    ),
    ("UNKNOWN_DEVICE", "\"{name}\" is neither a device of a machine nor a license{}"),
    ("TOO_MANY_ARGUMENTS", "argv has {count} entries, the limit is {limit}"),
    ("BODY_TOO_LARGE", "argv, env and cwd hold {bytes} bytes, the limit is {limit}"),
    ("LIMIT_ELAPSED", "limit_ms is {limit_ms}, the job has run for {elapsed_ms}"),
    ("JOB_RUNNING", "job {} only while it waits"),
    ("REQUEST_EXPIRED", "request_id was made at {created_ms} ms, ids {} to {horizon_ms} ms were forgotten"),
    ("REQUEST_FROM_FUTURE", "request_id was made {ahead_s} s ahead of {}"),
    ("RECENT_HEARTBEAT", "the agent of {} is off, try again in {retry_in_s} s"),
    ("REMOTE_ALREADY_PARTNER", "the other cluster: {} partner already, as {}"),
    ("REMOTE_PARTNER_NAME_TAKEN", "the other cluster: {} has another partner with the name {}"),
    ("PARTNER_UNREACHABLE", "the other cluster: no replica answered{}"),
    ("PARTNER_UNREACHABLE", "the other cluster: {}replica belongs to cluster {}"),
    ("PARTNER_UNREACHABLE", "the other cluster: {}clients and agents use {}"),
    ("ALREADY_PARTNER", "{} partner already, as {}"),
    ("PARTNER_NAME_TAKEN", "{} has another partner with the name {}"),
    ("CLUSTER_NAME_NEEDED", "{}this cluster has no name yet"),
    ("CLUSTER_NAME_NEEDED", "{}both clusters have the name {}"),
    ("SECURITY_MISMATCH", "{}is secure and the other open{}"),
    ("OWN_INVITATION", "this cluster cannot accept its own invitation"),
    ("OWN_INVITATION", "this cluster has made the invitation itself"),
];

/// The cause of a refusal that has no metadata.
pub fn parse_cause(message: &str) -> Option<Cause> {
    REFUSALS
        .iter()
        .find_map(|(name, pattern)| matches(pattern, message).find_map(|values| Cause::from_values(name, &values)))
}

/// The patterns without a fixed start are all conflicts. In other refusals they could match a name that the user typed.
pub(crate) fn fits_reason(cause: &Cause, reason: &str) -> bool {
    reason == "CONFLICT" || !REFUSALS.iter().any(|(name, pattern)| *name == cause.name() && pattern.starts_with("{}"))
}

/// Whether a message still has the released wording of its cause, if there is one. Producers assert this in debug builds.
pub fn has_released_wording(cause: &Cause, message: &str) -> bool {
    let mut patterns = REFUSALS.iter().filter(|(name, _)| *name == cause.name()).peekable();
    patterns.peek().is_none() || patterns.any(|(_, pattern)| matches(pattern, message).next().is_some())
}

/// Matches the whole message, then each clause: one refusal may list several invalid fields.
fn matches(pattern: &str, message: &str) -> impl Iterator<Item = Metadata> {
    std::iter::once(message).chain(message.split("; ")).filter_map(move |text| captures(pattern, text))
}

fn captures(pattern: &str, text: &str) -> Option<Metadata> {
    let mut parts = pattern.split('{').peekable();
    let mut rest = text.strip_prefix(parts.next()?)?;
    let mut values = Metadata::new();
    while let Some(part) = parts.next() {
        let (key, literal) = part.split_once('}')?;
        let (value, after) = match parts.peek() {
            Some(_) => rest.split_once(literal)?,
            None => (rest.strip_suffix(literal)?, ""),
        };
        values.insert(key.to_owned(), value.to_owned());
        rest = after;
    }
    rest.is_empty().then_some(values)
}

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
    fn every_known_error_message_pattern_parses_to_its_cause() {
        for (name, pattern) in REFUSALS {
            let message = pattern.split(['{', '}']).step_by(2).collect::<Vec<_>>().join("7");
            let cause = parse_cause(&message).expect(pattern);
            assert_eq!(cause.name(), *name);
            assert!(has_released_wording(&cause, &message) && !has_released_wording(&cause, "reworded"));
            assert_eq!(Cause::from_refusal(&cause.metadata(), "", ""), Some(cause));
        }
    }

    #[test]
    fn error_messages_of_earlier_releases_parse_to_their_causes() {
        for (message, cause) in [
            ("job 7 runs: what a job needs can change only while it waits", Some(Cause::JobRunning)),
            (
                "the agent of n1 was heard 2 s ago: if the machine is off, try again in 8 s",
                Some(Cause::RecentHeartbeat { retry_in_s: 8 }),
            ),
            (
                "one of the two clusters is secure and the other open; partners must be alike",
                Some(Cause::SecurityMismatch),
            ),
            (
                "argv has 9 entries, the limit is 8; retry.max is 3",
                Some(Cause::TooManyArguments { count: 9, limit: 8 }),
            ),
            // Milliseconds must not be read as seconds.
            ("request_id was made 400000 ms in the future, the limit is 300000: check the clocks", None),
        ] {
            assert_eq!(parse_cause(message), cause, "{message}");
        }
    }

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
