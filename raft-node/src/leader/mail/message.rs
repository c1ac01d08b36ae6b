//! The text of a mail.

use api_model::view::Efficiency;
use proto::v1;
use statemachine::command::{ControlJob, JobAction};
use statemachine::jobs::mail::DueMail;
use statemachine::jobs::view::ShownState;
use statemachine::record::{EndCause, Exit, Job, NoteKind, Task, TaskOutcome, TaskResult};
use statemachine::text::{indexes, span, utc};
use statemachine::{JobId, State, TaskKey};

use crate::api::jobs::view::attempt_view;
use crate::api::spec;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MailMessage {
    pub job: JobId,
    pub to: String,
    pub subject: String,
    /// No line may start with user text: `mail` treats a leading `~` as a command, and `.` as the end.
    pub body: String,
}

impl MailMessage {
    pub(super) fn idle(state: &State, id: JobId, detail: &str) -> Option<Self> {
        Some(Self {
            job: id,
            to: state.mail_recipients(id)?.to_owned(),
            subject: in_one_line(&format!("Ares job {id} ({}) is idle", state.jobs.get(&id)?.value.spec.name)),
            body: format!("Job       {id}\nIdle      {detail}\nMore      ares why {id}\n"),
        })
    }

    /// `None` for the user's own action, and for a cancel, whose reason is in the mail about the job's end.
    pub(super) fn control(state: &State, actor: &str, control: &ControlJob) -> Option<Self> {
        let ControlJob { job: id, ranges, action, reason } = control;
        let job = &state.jobs.get(id)?.value;
        if matches!(action, JobAction::Cancel | JobAction::Kill) || state.user_name(job.user) == actor {
            return None;
        }
        let lines = [
            ("Job", Some(id.to_string())),
            ("Tasks", (!ranges.is_empty()).then(|| indexes(ranges))),
            ("By", Some(actor.to_owned())),
            ("Reason", (!reason.is_empty()).then(|| reason.clone())),
            ("More", Some(format!("ares why {id}"))),
        ];
        Some(Self {
            job: *id,
            to: state.mail_recipients(*id)?.to_owned(),
            subject: in_one_line(&format!("Ares job {id} ({}) was {}", job.spec.name, action.past_tense())),
            body: lines.into_iter().filter_map(line).collect(),
        })
    }

    /// Composes the mail for an event that happened at `wall_ms`.
    pub(super) fn compose(state: &State, due: &DueMail<'_>, wall_ms: i64) -> Self {
        let DueMail { id, job, to, result } = *due;
        let kind = if job.array().is_some() { "array" } else { "job" };
        let what = result.map_or("began".to_owned(), |result| format!("ended: {}", name(result.outcome)));
        let task = state
            .tasks
            .get(&TaskKey::only(id))
            .map(|task| &task.value)
            .filter(|task| result.is_some() && task.attempt > 0);
        let tasks = result.and_then(|_| task_counts(job));
        let lines = [
            ("Job", Some(id.to_string())),
            ("Name", Some(job.spec.name.to_string())),
            ("User", Some(state.user_name(job.user).to_owned())),
            (if result.is_some() { "Ended" } else { "Began" }, Some(utc(wall_ms))),
            ("State", result.map(|result| name(result.outcome).to_owned())),
            ("Cause", result.and_then(cause)),
            ("Reason", result.and_then(|_| cancel_reasons(job))),
            ("Tasks", tasks),
            ("Attempts", task.map(|task| task.attempt.to_string())),
            ("Run time", task.map(|task| span(task.had.run_ms))),
        ];
        let used = task.and_then(|task| efficiency(state, id, job, task)).map(|it| it.lines()).unwrap_or_default();
        let used = used.iter().map(|(label, value)| (label.as_str(), Some(value.clone())));
        let lines = lines.into_iter().chain(used).chain([("More", Some(format!("ares show {id}")))]);
        Self {
            job: id,
            to: to.to_owned(),
            subject: in_one_line(&format!("Ares {kind} {id} ({}) {what}", job.spec.name)),
            body: lines.filter_map(line).collect(),
        }
    }
}

fn efficiency(state: &State, id: JobId, job: &Job, task: &Task) -> Option<Efficiency> {
    let attempts = vec![attempt_view(state, task.attempts.back()?)];
    let spec = Some(spec::shown(state, job, state.body(id)));
    Efficiency::of(&v1::Job { spec, attempts, ..Default::default() })
}

fn line((label, value): (&str, Option<String>)) -> Option<String> {
    Some(format!("{label:<10}{}\n", in_one_line(&value?)))
}

fn cancel_reasons(job: &Job) -> Option<String> {
    let cancels = job.notes().into_iter().filter(|note| note.kind == NoteKind::Cancel);
    let described =
        cancels.map(|note| format!("{}{}", if note.tasks.is_empty() { "" } else { "some tasks " }, note.describe()));
    Some(described.collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty())
}

/// For an array: how its tasks ended.
pub(crate) fn task_counts(job: &Job) -> Option<String> {
    let counts = TaskOutcome::ALL.into_iter().zip(job.array()?.1.ended).filter(|(_, count)| *count > 0);
    Some(counts.map(|(outcome, count)| format!("{count} {}", name(outcome))).collect::<Vec<_>>().join(", "))
}

pub(crate) fn name(outcome: TaskOutcome) -> &'static str {
    ShownState::from(outcome).name()
}

pub(crate) fn cause(result: &TaskResult) -> Option<String> {
    Some(match (result.cause, result.exit.filter(|exit| !exit.ok())) {
        (Some(EndCause::Stalled), _) => "it exceeded its stall timeout".to_owned(),
        (Some(EndCause::Deadline), _) => "it could not meet its deadline".to_owned(),
        (Some(EndCause::Parent(parent)), _) => format!("job {parent} did not end as required"),
        (Some(EndCause::GpuMemory), _) => "it used more GPU memory than its share".to_owned(),
        (Some(EndCause::OutOfMemory), _) => "it needed more memory than it asked for".to_owned(),
        (None, Some(Exit { code, signal: 0 })) => format!("exit code {code}"),
        (None, Some(Exit { signal, .. })) => format!("signal {signal}"),
        (None, None) => return None,
    })
}

fn in_one_line(text: &str) -> String {
    text.replace(|c: char| c.is_control() || ['\u{2028}', '\u{2029}'].contains(&c), " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_breaks_in_mail_text_are_replaced_by_spaces() {
        assert_eq!(in_one_line("a\r\n~!b\u{85}\u{2028}训"), "a  ~!b  训");
    }
}
