//! The job states that `--state` accepts.

use vocabulary::JobState;

/// The state with this upper-case name, in Ares or in Slurm.
pub fn named(word: &str) -> Option<JobState<'static>> {
    Some(match word {
        "PD" => JobState::Pending,
        "CF" | "CONFIGURING" => JobState::Starting,
        "R" => JobState::Running,
        "PR" => JobState::Preempted,
        "NF" | "NODE_FAIL" => JobState::Lost,
        "CD" | "COMPLETED" => JobState::Succeeded,
        "F" => JobState::Failed,
        "CA" | "CANCELED" => JobState::Cancelled,
        "TO" | "TIMEOUT" => JobState::TimedOut,
        _ => *JobState::ALL.iter().find(|state| state.name() == word)?,
    })
}

/// The states as users write them.
pub fn states() -> impl Iterator<Item = String> {
    JobState::ALL.iter().map(|state| state.name().to_ascii_lowercase())
}

/// The states of jobs that have ended.
pub fn ended() -> Vec<String> {
    JobState::names(&JobState::OUTCOMES)
}
