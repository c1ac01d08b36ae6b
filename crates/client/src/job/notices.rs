//! The checks and notices for a job that runs without its user: those of `ares submit` and `ares service deploy`.

use proto::v1;

use super::{JobArgs, directory, mail, sweep};
use crate::array;
use crate::exit::Failure;
use crate::input::stdin::is_waiting;
use crate::lint::single_rank::unused_gpus_hint;
use crate::lint::{self, command};
use crate::messages::accepted::{launched_twice, unlimited};
use crate::output::humanize::limited;

/// Prints lint warnings; fails if the command cannot work.
pub(crate) fn check(spec: &v1::JobSpec) -> Result<(), Failure> {
    let body = spec.body.clone().unwrap_or_default();
    if command::reads_its_program(&body) && is_waiting() {
        return Err(Failure::usage(format!(
            "{} reads its script from standard input, which a submitted job does not have",
            body.argv[0]
        ))
        .advise("use ares run, which forwards piped input, or save the script to a file and submit that"));
    }
    let slips = lint::check_command(spec)?.into_iter().chain(spec.array.as_ref().and_then(array::single_task_hint));
    let slips = slips.chain(sweep::comment_hint(&body)).chain(launched_twice(spec)).chain(unused_gpus_hint(spec));
    slips.chain(unlimited(spec).map(str::to_owned)).for_each(|slip| eprintln!("{slip}"));
    Ok(())
}

/// Call it once the spec is adjusted to the cluster.
pub(crate) fn before_sending(job: &JobArgs, spec: &v1::JobSpec) {
    job.sweep_warning().into_iter().chain(job.export_warnings(spec)).for_each(|warning| eprintln!("{warning}"));
}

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
        if let Some(limit) = limited(self.spec.limit_ms).filter(|_| self.job.has_unitless_limit()) {
            sentences.push(format!("Its time limit is {limit}; a plain number is seconds, 90m is 90 minutes."));
        }
        sentences.extend(lint::deferred_script_hint(body).filter(|_| starts_later));
        if !sentences.is_empty() {
            eprintln!("{}", sentences.join(" "));
        }
    }

    pub fn print_warnings(&self) {
        self.job.mail_warning().iter().for_each(|unsent| eprintln!("{unsent}"));
        mail::unsent_warning(self.sends_mail, self.spec).iter().for_each(|warning| eprintln!("{warning}"));
        if is_waiting() {
            eprintln!("Piped input is not forwarded to {}; use ares run for that.", self.name);
        }
        lint::local_program_hint(self.spec).iter().for_each(|hint| eprintln!("{hint}"));
    }
}
