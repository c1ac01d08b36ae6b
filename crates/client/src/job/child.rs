//! Jobs that are submitted from another job's own directory. None of them runs there.

use std::path::Path;

use api_model::request::ParentJob;
use job_runtime::work_mount::{in_own_dir, own_dir};
use proto::v1;

use super::environment::VIRTUAL_ENV_ROOTS;
use crate::connect::enclosing_job;
use crate::exit::Failure;
use crate::global::Global;

/// The job that this process belongs to, if `path` lies in its own directory.
pub(super) fn parent_at(path: &str, global: &Global) -> Option<ParentJob> {
    if path.is_empty() {
        return None;
    }
    let job = enclosing_job(global)?;
    let own = in_own_dir(&std::path::absolute(path).ok()?)?;
    Some(ParentJob { job, root: own.root.to_str()?.to_owned(), directory: own.relative.to_str()?.to_owned() })
}

/// The same if the command has an absolute path in that directory, although none below the current one.
pub(super) fn parent_named_by(command: &[String], global: &Global) -> Option<ParentJob> {
    let root = own_dir()?;
    let root = root.to_str()?;
    if !command.iter().any(|word| word.contains(root)) {
        return None;
    }
    parent_at(".", global).or_else(|| parent_at(root, global))
}

/// Programs that submit through Slurm read their jobs' results in place, and would find old files without an error.
pub fn refuse_slurm_child(spec: &v1::JobSpec, global: &Global) -> Result<(), Failure> {
    let cwd = spec.body.as_ref().map_or("", |body| &body.cwd);
    let Some(parent) = parent_at(cwd, global) else { return Ok(()) };
    let what = format!("the job would start in the own directory of job {}, where no other job may run", parent.job);
    Err(Failure::usage(what).advise(
        "name a directory on shared storage with --chdir; or use ares submit without #SBATCH lines, which gives the job \
         a copy, and ares fetch for its results",
    ))
}

/// Whether the active Python environment lies in the parent's directory, of whose results it is not a part.
pub(super) fn lacks_active_environment() -> bool {
    VIRTUAL_ENV_ROOTS.iter().filter_map(std::env::var_os).any(|root| in_own_dir(Path::new(&root)).is_some())
}
