//! Turns requests to cancel, hold, release or requeue into commands.

use proto::v1;
use statemachine::command::{Command, ControlJob, JobAction};
use statemachine::record::Role;
use statemachine::{Cmd, JobId};
use tonic::Status;

use crate::api::Api;
use crate::auth::authenticate::Person;
use crate::auth::rbac::explain_rejection;

pub(super) fn ranges(ranges: &[v1::IndexRange]) -> Vec<(u32, u32)> {
    ranges.iter().map(|range| (range.first, range.last)).collect()
}

/// An operator's hold binds the job's user if it has a reason, or if the request says so.
pub(super) fn hold_action(person: Option<&Person>, reason: &str, as_operator: bool) -> JobAction {
    let is_operator = person.is_some_and(|person| person.role >= Role::Operator);
    if is_operator && (as_operator || !reason.is_empty()) { JobAction::OperatorHold } else { JobAction::Hold }
}

/// The command for an action on a job, or with `ranges` on some of its tasks. Only one that leaves a note needs
/// `ControlJob`.
pub(super) fn command(job: JobId, ranges: Option<Vec<(u32, u32)>>, action: JobAction, reason: String) -> Command {
    // The plain commands refuse empty ranges, which would mean the whole job to `ControlJob`.
    let is_refused = ranges.as_ref().is_some_and(Vec::is_empty);
    if !is_refused && (action == JobAction::OperatorHold || !reason.is_empty()) {
        return Command::ControlJob(Box::new(ControlJob { job, ranges: ranges.unwrap_or_default(), action, reason }));
    }
    match (action, ranges) {
        (JobAction::Cancel, None) => Command::Cancel { job },
        (JobAction::Cancel, Some(ranges)) => Command::CancelTasks { array: job, ranges },
        (JobAction::Kill, ranges) => Command::Kill { job, ranges: ranges.unwrap_or_default() },
        (JobAction::Hold | JobAction::OperatorHold, None) => Command::Hold { job },
        (JobAction::Hold | JobAction::OperatorHold, Some(ranges)) => {
            Command::HoldTasks { array: job, ranges, held: true }
        }
        (JobAction::Requeue, _) => Command::Requeue { job },
    }
}

impl Api {
    /// Commits a command about `job`, if the caller may.
    pub(super) async fn control(
        &self,
        person: Option<Person>,
        (request_id, stated_user): (&[u8], &str),
        job: JobId,
        body: Command,
    ) -> Result<(), Status> {
        let (id, user) = self.owner(person.clone(), request_id, job, stated_user)?;
        let noted = if let Command::ControlJob(control) = &body { Some(control.clone()) } else { None };
        let cmd = self.restricted(person.as_ref(), Cmd { request: Some(id), actor: user.clone(), body })?;
        let committed = self.committed(self.replica.propose(cmd).await).map_err(|refusal| {
            let needs_role = proto::Failure::from(refusal.clone()).reason == proto::reason::ROLE_NEEDED.name;
            explain_rejection(refusal, person.as_ref().filter(|_| needs_role))
        })?;
        if let (Some(control), Some(mailer), false) = (noted, &self.board.mailer, committed.replayed) {
            mailer.report_control(&self.replica.state(), &user, &control);
        }
        Ok(())
    }
}
