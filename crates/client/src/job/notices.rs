//! The notices for a job that runs without its user: those of `ares submit` and `ares service deploy`.

use proto::v1;

use super::{JobArgs, directory, mail, scripts};
use crate::array;
use crate::lint;
use crate::user_text::stdin::is_waiting;

/// A job that the cluster has accepted.
pub(crate) struct Accepted<'a> {
    pub job: &'a JobArgs,
    pub spec: &'a v1::JobSpec,
    /// Such as "job 17".
    pub name: String,
    pub sends_mail: bool,
}

impl Accepted<'_> {
    /// Prints at most one line, on how the job will run. Unless `is_verbose`, it has only likely surprises.
    pub fn print_summary(&self, is_verbose: bool, starts_later: bool) {
        let (mut sentences, body) = (Vec::new(), &self.spec.body.clone().unwrap_or_default());
        sentences.extend((is_verbose && body.upload.is_none()).then(|| directory::describe(body)));
        if starts_later
            && body.upload.is_none()
            && body.parent.is_none()
            && scripts::attached_script(body).is_none()
            && let Some(script) = scripts::local_script(body, &self.job.local_directory(body))
        {
            sentences.push(format!("Edits to {script} before the job starts will be used."));
        }
        if !sentences.is_empty() {
            eprintln!("{}", sentences.join(" "));
        }
    }

    pub fn print_warnings(&self) {
        if let Some(hint) = self.spec.array.as_ref().and_then(array::single_task_hint) {
            eprintln!("{hint}");
        }
        self.job.mail_warning().iter().for_each(|unsent| eprintln!("{unsent}"));
        mail::unsent_warning(self.sends_mail, self.spec).iter().for_each(|warning| eprintln!("{warning}"));
        if is_waiting() {
            eprintln!("Piped input is not forwarded to {}; use ares run for that.", self.name);
        }
        lint::program::local_program_hint(self.spec).iter().for_each(|hint| eprintln!("{hint}"));
    }
}
