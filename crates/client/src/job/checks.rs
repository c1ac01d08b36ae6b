//! What `ares submit`, `run`, `dev` and `service deploy` do with a job before anything is sent.

use job_runtime::variables::RANK_VARIABLES;
use proto::v1;

use super::scripts::Scripts;
use super::{JobArgs, environment, needed_variables};
use crate::exit::Failure;
use crate::job_sources::command_line::Line;
use crate::lint;

/// Adds the variables that the job reads, refuses it if it would not do what its user meant, and prints the notes.
pub fn complete(job: &JobArgs, spec: &mut v1::JobSpec) -> Result<(), Failure> {
    let body = spec.body.get_or_insert_default();
    let scripts = Scripts::read(body, job.local_directory(body));
    if job.slurm.is_none() {
        add_variables(job, spec, &scripts)?;
    }
    let submission = lint::Submission {
        spec,
        body: spec.body.as_ref().expect("inserted above"),
        scripts: &scripts,
        given_variables: &job.given_variables(),
        typed: &typed_options(),
        path: &std::env::var_os("PATH").unwrap_or_default(),
    };
    lint::check(&submission)?;
    for note in lint::notes(&submission).into_iter().chain(job.unexported_note(submission.body)) {
        eprintln!("{note}");
    }
    if spec.limit_ms == 0 && submission.body.warning.is_some() {
        eprintln!("--signal is sent before the time limit, but this job names none. Set one with --time-limit.");
    }
    Ok(())
}

/// Refuses the changes to a resubmitted job that would make it go wrong.
pub fn check_resubmission(job: &JobArgs, spec: &v1::JobSpec) -> Result<(), Failure> {
    let Some(body) = &spec.body else { return Ok(()) };
    lint::check_words(&lint::Submission {
        spec,
        body,
        scripts: &Scripts::read(body, job.local_directory(body)),
        given_variables: &job.given_variables(),
        typed: &[],
        path: &std::env::var_os("PATH").unwrap_or_default(),
    })
}

fn add_variables(job: &JobArgs, spec: &mut v1::JobSpec, scripts: &Scripts) -> Result<(), Failure> {
    let gpus = spec.shape.as_ref().map_or(0, |shape| shape.gpus_per_rank.max(shape.most_gpus_per_rank));
    let body = spec.body.get_or_insert_default();
    // A value that the user has given would be replaced.
    let sets_own_rank = RANK_VARIABLES.iter().any(|name| body.env.contains_key(*name));
    if job.has_default_rank_variables() && !sets_own_rank && needed_variables::expects_rank_variables(scripts, gpus > 1)
    {
        body.auto_rank_variables = false;
    }
    if job.exports_nothing_unasked()? {
        return Ok(());
    }
    if !job.has_image() {
        if job.leaves_environment_behind() {
            environment::check_uses_active_environment(body, scripts)?;
        } else {
            environment::keep_own_python(body, scripts);
        }
    }
    needed_variables::add(spec, scripts, &environment::portable_variables())
}

/// This process's command line, up to the job's command or script.
fn typed_options() -> Vec<String> {
    let mut typed: Vec<String> = std::env::args().take_while(|word| word != "--").collect();
    if let Some(line) = Line::read(&mut typed) {
        typed.truncate(line.next);
    }
    typed
}
