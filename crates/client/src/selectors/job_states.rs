//! The job states that `--state` accepts.

use proto::filter::PENDING;

/// The states, and what Slurm calls them. Those from SUCCEEDED on are of jobs that have ended.
pub const STATES: [(&str, &[&str]); 11] = [
    (PENDING, &["PD"]),
    ("STARTING", &["CF", "CONFIGURING"]),
    ("RUNNING", &["R"]),
    ("RETRYING", &[]),
    ("PREEMPTED", &["PR"]),
    ("LOST", &["NF", "NODE_FAIL"]),
    ("SUCCEEDED", &["CD", "COMPLETED"]),
    ("FAILED", &["F"]),
    ("CANCELLED", &["CA", "CANCELED"]),
    ("TIMED_OUT", &["TO", "TIMEOUT"]),
    ("SKIPPED", &[]),
];

/// The states as people write them.
pub fn states() -> impl Iterator<Item = String> {
    STATES.iter().map(|(name, _)| name.to_ascii_lowercase())
}

/// The states of jobs that have ended.
pub fn ended() -> Vec<String> {
    STATES.iter().map(|(name, _)| (*name).to_owned()).skip_while(|name| name != "SUCCEEDED").collect()
}
