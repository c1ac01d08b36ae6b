//! The lines that an agent adds to a job's log. Logs outlive releases, so these texts are frozen.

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
