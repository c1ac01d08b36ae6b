//! Logs one line when an attempt starts on this node, and one when it ends.

use std::collections::BTreeMap;

use vocabulary::log_event::{ATTEMPT_ENDED, ATTEMPT_STARTED};

use crate::agent::core::Core;
use crate::agent::core::part::{Part, RankState};
use crate::ipc::record::{Cause, Outcome};

/// The users of the attempts whose end is not logged yet, by token.
#[derive(Default)]
pub(super) struct AttemptLog(BTreeMap<u64, String>);

impl AttemptLog {
    /// An attempt with a container is announced twice, and logged once.
    pub(super) fn start(&mut self, core: &Core, token: u64, user: &str) {
        if let Some(part) = core.part(token)
            && self.0.insert(token, user.to_owned()).is_none()
        {
            let (job, gpus) = (part.job_id, part.gpus.len());
            tracing::info!(event = ATTEMPT_STARTED, job, user, token, gpus, "starting an attempt");
        }
    }

    /// Takes over an attempt whose start an earlier agent logged.
    pub(super) fn adopt(&mut self, token: u64, user: String) {
        self.0.entry(token).or_insert(user);
    }

    pub(super) fn log_ends(&mut self, core: &Core) {
        self.0.retain(|token, user| {
            let Some(part) = core.part(*token) else { return false };
            if !part.is_alive() {
                let (job, user, outcome) = (part.job_id, user.as_str(), outcome(part));
                tracing::info!(event = ATTEMPT_ENDED, job, user, token, outcome, "an attempt has ended");
            }
            part.is_alive()
        });
    }
}

/// How the first unsuccessful rank ended.
fn outcome(part: &Part) -> String {
    let failure = |rank: &RankState| match rank {
        RankState::Ended(Outcome::Exited { exit, cause, .. }) => {
            let how = match exit.signal {
                0 => format!("exit code {}", exit.code),
                signal => format!("signal {signal}"),
            };
            match cause {
                Cause::Own => (exit.code != 0 || exit.signal != 0).then_some(how),
                _ => Some(format!("{how} ({})", cause.as_str())),
            }
        }
        // The reason may quote the command, which only the job's user and operators may see.
        RankState::Ended(Outcome::LaunchFailed { .. }) => Some("launch failed".to_owned()),
        RankState::Ended(Outcome::NeverStarted) => Some("never started".to_owned()),
        _ => Some("lost".to_owned()),
    };
    part.ranks.iter().find_map(failure).unwrap_or_else(|| "exit code 0".to_owned())
}
