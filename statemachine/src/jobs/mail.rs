//! Which events a job's user gets mail about, and to which addresses it may go. The leader sends it.
//!
//! Each mail belongs to one event, so a job has at most one for its begin and one for its end, however often it is
//! tried. An array has them as a whole.

use crate::event::Change;
use crate::id::*;
use crate::record::*;
use crate::state::State;
use crate::state::violation::{Violation, must};
use crate::text::clip;

/// Maximum total length of a job's addresses.
const MAX_ADDRESS_BYTES: usize = 256;

impl MailType {
    pub const ALL: [MailType; 4] = [MailType::Begin, MailType::End, MailType::Fail, MailType::TimeLimit];

    pub fn name(self) -> &'static str {
        match self {
            MailType::Begin => "BEGIN",
            MailType::End => "END",
            MailType::Fail => "FAIL",
            MailType::TimeLimit => "TIME_LIMIT",
        }
    }

    pub fn is_about(self, result: &TaskResult) -> bool {
        match (self, result.outcome) {
            (MailType::Begin, _) | (MailType::Fail, TaskOutcome::Succeeded) => false,
            (MailType::Fail, TaskOutcome::Cancelled) => result.cause.is_some(),
            (MailType::End | MailType::Fail, _) => true,
            (MailType::TimeLimit, outcome) => outcome == TaskOutcome::TimedOut,
        }
    }
}

/// Why a mail program must not get this text. Such programs read `-x` as an option, `|x` as a command, and `/x`, `./x`
/// and `+x` as files.
pub fn address_error(addresses: &str) -> Option<String> {
    if addresses.len() > MAX_ADDRESS_BYTES {
        return Some(format!("has {} bytes, the limit is {MAX_ADDRESS_BYTES}", addresses.len()));
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let is_good = |one: &str| one.starts_with(is_plain) && one.chars().all(|c| is_plain(c) || "@.+-'=".contains(c));
    let what = "must be addresses such as ada@example.org, with commas between them";
    (!addresses.split(',').all(is_good)).then(|| format!("is \"{}\", {what}", clip(addresses).escape_default()))
}

/// A mail to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueMail<'a> {
    /// A job or a whole array.
    pub id: JobId,
    pub job: &'a Job,
    /// A user's name is not checked by [`address_error`].
    pub to: &'a str,
    /// `None` for a mail about the job's start.
    pub result: Option<&'a TaskResult>,
}

impl State {
    /// The tasks of an array have no body, and so no mail.
    fn mail_of(&self, id: JobId) -> Option<&Mail> {
        self.bodies.get(&id)?.attached.as_ref().map(|attached| &attached.mail)
    }

    /// The addresses of a job that requests any mail. The tasks of an array have none.
    pub fn mail_recipients(&self, id: JobId) -> Option<&str> {
        let mail = self.mail_of(id).filter(|mail| !mail.types.is_empty())?;
        Some(if mail.to.is_empty() { self.user_name(self.jobs.get(&id)?.value.user) } else { &mail.to })
    }

    fn wants_begin(&self, id: JobId) -> bool {
        self.mail_of(id).is_some_and(|mail| mail.types.contains(&MailType::Begin))
    }

    /// Records the grant's token if this grant triggers the job's start mail.
    pub(crate) fn note_begin(&mut self, job: JobId, token: Token) {
        let id = self.body_id(job);
        if self.wants_begin(id) && self.jobs.get(&id).is_some_and(|job| mailed_begin(&job.value).is_none()) {
            self.jobs.update(&id, |job| job.value.rare.get_or_insert_default().mailed_begin = Some(token));
        }
    }

    /// Brings the record of the start mail in line with new mail types. A start in the past sends none.
    pub(crate) fn settle_begin_mail(&mut self, id: JobId) {
        let started = self.tasks.get(&TaskKey::only(id)).and_then(|task| task.value.fence.as_ref()).map(|it| it.value);
        let has_tasks = |job: &Job| job.array().is_some_and(|(_, progress)| progress.has_begun());
        let (wants_begin, newest) = (self.wants_begin(id), self.meta.token);
        self.jobs.update(&id, |job| {
            let token = mailed_begin(&job.value).or(started).or(has_tasks(&job.value).then_some(newest));
            job.value.rare.get_or_insert_default().mailed_begin = token.filter(|_| wants_begin);
        });
    }

    /// The mail about an event, while its job is in memory.
    pub fn mail_about<'a>(&'a self, change: &'a Change) -> Option<DueMail<'a>> {
        let (id, begin, result) = match change {
            Change::JobFenced { task, token } => (self.body_id(task.job), Some(*token), None),
            Change::ResultCommitted { task, result } => (task.job, None, Some(result)),
            _ => return None,
        };
        let mail = self.mail_of(id)?;
        let job = &self.jobs.get(&id)?.value;
        let is_due = match result {
            Some(result) => mail.types.iter().any(|wanted| wanted.is_about(result)),
            None => mailed_begin(job) == begin,
        };
        let to = self.mail_recipients(id)?;
        is_due.then_some(DueMail { id, job, to, result })
    }

    /// The start-mail token is set exactly if the job requested that mail and has run.
    pub(crate) fn check_mail(&self, id: JobId, job: &Job) -> Result<(), Violation> {
        let has_run = self.tasks.get(&TaskKey::only(id)).is_some_and(|task| task.value.fence.is_some());
        let holds = match mailed_begin(job) {
            Some(token) => self.wants_begin(id) && token <= self.meta.token,
            None => !(has_run && self.wants_begin(id)),
        };
        must(holds, "mail_once", || format!("job {id} has its begin at {:?} for its mail", mailed_begin(job)))
    }
}

fn mailed_begin(job: &Job) -> Option<Token> {
    job.rare.as_ref()?.mailed_begin
}
