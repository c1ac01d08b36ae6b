//! A *guest* is a job that runs in another job's own directory, usually because that job submitted it from there. No
//! removal or cleanup deletes the directory before its guests have ended.

use crate::id::{JobId, Token, UserId};
use crate::record::Body;
use crate::state::State;

/// A job's own directory on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnDirectory {
    /// `attempts/TOKEN/work` in the agent's directory.
    OfAttempt(Token),
    /// `attempts/persist/JOB/work`.
    Persistent(JobId),
}

impl Body {
    /// The directory in which this job is a guest.
    pub(crate) fn host_directory(&self) -> Option<OwnDirectory> {
        self.cwd.split("/attempts/").skip(1).find_map(|rest| {
            let names: Vec<&str> = rest.split('/').take(3).collect();
            match names[..] {
                ["persist", job, "work"] => job.parse().ok().map(JobId).map(OwnDirectory::Persistent),
                [token, "work", ..] => token.parse().ok().map(Token).map(OwnDirectory::OfAttempt),
                _ => None,
            }
        })
    }
}

impl State {
    /// The unfinished guests in this range of directories, with their users.
    pub fn guests(
        &self,
        first: OwnDirectory,
        last: OwnDirectory,
    ) -> impl Iterator<Item = (OwnDirectory, JobId, UserId)> {
        self.index.guests.range((first, JobId(0))..=(last, JobId(u64::MAX))).filter_map(|&(directory, id)| {
            let job = self.jobs.get(&id).filter(|job| job.value.ended.is_none())?;
            Some((directory, id, job.value.user))
        })
    }
}
