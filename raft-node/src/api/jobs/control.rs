//! Turns requests to cancel, hold, release, requeue or update into commands, one for each unfinished member of a sweep.

use proto::{Failure, reason, v1};
use statemachine::command::{Command, ControlJob, JobAction, UpdateJob};
use statemachine::record::Role;
use statemachine::{Cmd, JobId};
use tonic::Status;

use super::sweeps::Subject;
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
fn action_command(job: JobId, ranges: Option<Vec<(u32, u32)>>, action: JobAction, reason: String) -> Command {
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

pub(super) enum Change {
    /// With its reason.
    Act(JobAction, String),
    Release,
    Update(Box<UpdateJob>),
}

impl Change {
    fn command(&self, subject: &Subject) -> Command {
        let job = subject.id;
        let tasks = subject.ranges.as_deref().map(ranges);
        match (self, tasks) {
            (Self::Act(action, reason), tasks) => action_command(job, tasks, *action, reason.clone()),
            (Self::Release, None) => Command::Release { job },
            (Self::Release, Some(ranges)) => Command::HoldTasks { array: job, ranges, held: false },
            (Self::Update(update), _) => Command::UpdateJob(UpdateJob { job, ..(**update).clone() }),
        }
    }
}

impl Api {
    /// Changes the job, or with `ranges` some of its tasks, if the caller may.
    pub(super) async fn control(
        &self,
        person: Option<Person>,
        (request_id, stated_user): (&[u8], &str),
        job_id: u64,
        ranges: Option<Vec<v1::IndexRange>>,
        change: Change,
    ) -> Result<(), Status> {
        let id = JobId(job_id);
        let (request, user) = self.owner(person.clone(), request_id, id, stated_user)?;
        self.change_sweep(person.as_ref(), &user, Subject { id, request, ranges }, change).await
    }

    /// Fails with ALREADY_ENDED only if all members have ended.
    pub(super) async fn change_sweep(
        &self,
        person: Option<&Person>,
        user: &str,
        named: Subject,
        change: Change,
    ) -> Result<(), Status> {
        let mut subjects = self.unfinished_subjects(named, user).await?;
        if matches!(&change, Change::Update(update) if update.array_limit.is_some()) {
            let state = self.replica.state();
            let is_lone = |id| state.jobs.get(&id).is_some_and(|job| job.value.spec.lone_task().is_some());
            if !subjects.iter().all(|subject| is_lone(subject.id)) {
                subjects.retain(|subject| !is_lone(subject.id));
            }
        }
        let mut commands = Vec::new();
        for subject in &subjects {
            self.check_owner(person, subject.id)?;
            let cmd = Cmd { request: Some(subject.request), actor: user.to_owned(), body: change.command(subject) };
            let cmd = self.restricted(person, cmd)?;
            if matches!(change, Change::Update(_)) {
                self.check_feasible(&cmd).await?;
            }
            commands.push(cmd);
        }
        let mut answer = None;
        for cmd in commands {
            match self.commit_change(person, cmd).await {
                Ok(()) => answer = Some(Ok(())),
                Err(refusal) if Failure::from(refusal.clone()).reason == reason::ALREADY_ENDED.name => {
                    answer.get_or_insert(Err(refusal));
                }
                Err(refusal) => return Err(refusal),
            }
        }
        answer.unwrap_or(Ok(()))
    }

    async fn commit_change(&self, person: Option<&Person>, cmd: Cmd) -> Result<(), Status> {
        let noted = if let Command::ControlJob(control) = &cmd.body { Some(control.clone()) } else { None };
        let is_update = matches!(cmd.body, Command::UpdateJob(_));
        let user = cmd.actor.clone();
        let committed = self.committed(self.replica.propose(cmd).await).map_err(|refusal| {
            let needs_role = !is_update && Failure::from(refusal.clone()).reason == reason::ROLE_NEEDED.name;
            explain_rejection(refusal, if needs_role { person } else { None })
        })?;
        if let (Some(control), Some(mailer), false) = (noted, &self.board.mailer, committed.replayed) {
            mailer.report_control(&self.replica.state(), &user, &control);
        }
        Ok(())
    }
}
