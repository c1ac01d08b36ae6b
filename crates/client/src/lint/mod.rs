//! Refuses a job that would not do what its user meant, and names the way to proceed.
//!
//! Each check reads the command and the scripts that this machine has. It refuses only what it is sure of. What it
//! cannot decide is left to the node, or is one of the [`notes`].

mod arrays;
pub mod corrections;
mod ignored_directives;
mod launchers;
mod options;
pub(crate) mod program;
pub(crate) mod script_startup;
mod slurm_usage;
mod unexpanded_variables;

use std::ffi::OsStr;

use proto::v1;

use crate::exit::Failure;
use crate::job::scripts::Scripts;

/// A job as its user has described it, before anything is sent.
pub struct Submission<'a> {
    pub spec: &'a v1::JobSpec,
    pub body: &'a v1::Body,
    pub scripts: &'a Scripts,
    /// The `NAME=VALUE` and `NAME` of `--env`, from the command line and from files.
    pub given_variables: &'a [String],
    /// The command line, up to the job's command.
    pub typed: &'a [String],
    /// The user's PATH.
    pub path: &'a OsStr,
}

pub fn check(job: &Submission) -> Result<(), Failure> {
    arrays::check_items(job)?;
    if job.is_slurms() {
        return Ok(());
    }
    options::check(job)?;
    program::check(job)?;
    ignored_directives::check(job)?;
    script_startup::check(job)?;
    unexpanded_variables::check(job)?;
    slurm_usage::check(job)?;
    arrays::check_index(job)?;
    launchers::check(job)
}

/// Those of the checks that hold whichever files the job has. A resubmission may run on an upload that is not here.
pub fn check_words(job: &Submission) -> Result<(), Failure> {
    arrays::check_items(job)?;
    if job.is_slurms() {
        return Ok(());
    }
    options::check(job)?;
    unexpanded_variables::check(job)?;
    launchers::check(job)
}

/// Remarks on what is often intended, and so cannot be refused.
pub fn notes(job: &Submission) -> Vec<String> {
    if job.is_slurms() {
        return Vec::new();
    }
    let notes = [
        options::cleared_note(job.typed),
        arrays::equal_tasks_note(job),
        script_startup::late_trap_note(job),
        slurm_usage::missing_program_note(job),
    ];
    notes.into_iter().flatten().collect()
}

impl Submission<'_> {
    /// Such a job means what it means to Slurm.
    fn is_slurms(&self) -> bool {
        self.body.attached.as_ref().is_some_and(|attached| attached.slurm)
    }

    fn is_sweep(&self) -> bool {
        self.body.attached.as_ref().is_some_and(|attached| !attached.items.is_empty())
    }

    /// What this machine has installed tells nothing of an image.
    fn has_image(&self) -> bool {
        !self.spec.image.is_empty()
    }
}

fn refuse(problem: impl Into<String>, way: impl Into<String>) -> Result<(), Failure> {
    Err(Failure::usage(problem).advise(way))
}

#[cfg(test)]
mod tests;
