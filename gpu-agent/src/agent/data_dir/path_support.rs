//! Finds out how this node can give jobs their directory at the path that other nodes use.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use job_runtime::work_mount::{OLD_PATH, RUNS};
use rustix::process::geteuid;
use uuid::Uuid;

use crate::ipc::record::Containment;
use crate::shim::isolation::work_mount::create_dirs;

const NO_NAMESPACE: &str = "jobs have no mount namespace";

#[derive(Debug)]
pub struct PathSupport {
    pub has_mount_namespace: bool,
    /// A work directory can be renamed into [`RUNS`].
    pub can_move: bool,
    /// Why nothing can be mounted at [`RUNS`].
    pub mount_problem: Option<String>,
    /// The same for [`OLD_PATH`].
    pub old_mount_problem: Option<String>,
}

impl Default for PathSupport {
    fn default() -> Self {
        let problem = Some(NO_NAMESPACE.to_owned());
        Self { has_mount_namespace: false, can_move: false, mount_problem: problem.clone(), old_mount_problem: problem }
    }
}

impl PathSupport {
    /// Creates the directories. `attempts` is the directory of all attempts.
    pub fn probe(attempts: &Path, containment: &Containment) -> Self {
        let problem = prepare(Path::new(RUNS)).err();
        let can_move = problem.is_none() && try_move(attempts).is_ok();
        if !matches!(containment, Containment::PidNamespace { .. }) {
            return Self { can_move, ..Self::default() };
        }
        // This agent runs in a job.
        let hides_agent = attempts.starts_with(RUNS).then(|| format!("a mount at {RUNS} would hide the agent's files"));
        Self {
            has_mount_namespace: true,
            can_move,
            mount_problem: problem.or(hides_agent),
            old_mount_problem: prepare(Path::new(OLD_PATH)).err(),
        }
    }

    /// Why runs keep a path under the agent's directory.
    pub fn run_problem(&self) -> Option<&str> {
        if self.can_move { None } else { self.mount_problem.as_deref() }
    }
}

fn prepare(dir: &Path) -> Result<(), String> {
    let is_closed = |part: &&Path| part.metadata().is_ok_and(|meta| meta.mode() & 0o001 == 0);
    // Any other agent runs all jobs as itself.
    if geteuid().is_root()
        && let Some(closed) = dir.ancestors().find(is_closed)
    {
        return Err(format!("users cannot enter {}", closed.display()));
    }
    create_dirs(dir).map_err(|error| format!("{} cannot be created: {error}", dir.display()))
}

/// Only a rename tells: it also fails between mounts or quota projects of one file system.
fn try_move(attempts: &Path) -> io::Result<()> {
    // Its owner could replace the directories that keep other users out.
    if fs::metadata(RUNS)?.uid() != geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let name = format!("{}.probe", Uuid::now_v7());
    let here = attempts.join(&name);
    let there = Path::new(RUNS).join(&name);
    fs::create_dir(&here)?;
    let moved = fs::rename(&here, &there);
    fs::remove_dir(if moved.is_ok() { there } else { here })?;
    moved
}
