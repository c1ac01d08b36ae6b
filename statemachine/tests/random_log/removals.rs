//! Removals of files in random logs. They name jobs in any state, and some are malformed.

use statemachine::command::RemoveFiles;
use statemachine::{Command, JobId, State, TenantId};

use super::pick;

pub fn command(state: &State, what: u8, nth: u8) -> Option<Command> {
    let subject = JobId(1 + u64::from(nth) % state.meta.next_job);
    let path = pick(&[".", ".", "out", "out/a", "../a"], what)?;
    let jobs = vec![(subject, JobId(subject.0 + u64::from(what % 3)))];
    let owner = if what.is_multiple_of(7) { "bob" } else { "ada" }.to_owned();
    let remove = RemoveFiles { subject, jobs, paths: vec![path.to_owned()], owner, tenant: TenantId(0) };
    (state.meta.level >= 6).then(|| Command::RemoveFiles(remove.into()))
}
