//! Gives the work directory of a job with `--persist` the same path in every attempt. Frameworks store absolute paths
//! and resolve links, so the directory itself must be there. The job uses this path if its body lacks
//! `mounts_work`, or if the node cannot mount the directory at [`work_mount::PATH`].
//!
//! It is `attempts/persist/JOB/work`, and the attempt's `work` is a link to it. The file `attempt` beside it names that
//! attempt. When the job's next attempt starts on this node, the directory moves to where the link was.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use job_runtime::atomic_file::{self, Durability};
use job_runtime::work_mount;
use proto::v1::JobBody;

use super::attempts::{Attempts, WORK, make_dir};
use crate::agent::workers::Owner;
use crate::ipc::record::{MISSING_CHECKPOINT, is_gone};
use crate::sys::{dir_tree, private_dir};

const DIR: &str = "persist";
const OWNER_FILE: &str = "attempt";
/// In the attempt's directory, until the checkpoint version after its exit has been taken or given up. It has the persistent path.
const AWAITS_CAPTURE: &str = "awaits-capture";

impl Attempts {
    /// Where the attempt's `work` leads, if it is a link.
    pub(super) fn pinned_work(&self, token: u64) -> Option<PathBuf> {
        let target = fs::read_link(self.dir(token).join(WORK)).ok()?;
        let job: u64 = target.strip_prefix(Path::new("..").join(DIR)).ok()?.parent()?.to_str()?.parse().ok()?;
        Some(self.pinned_path(job))
    }

    /// The attempt's work directory and its inode. `None` if its link leads to that of a later attempt.
    pub fn own_work(&self, token: u64) -> io::Result<Option<(PathBuf, u64)>> {
        let pinned = self.pinned_work(token);
        let work = pinned.clone().unwrap_or_else(|| self.dir(token).join(WORK));
        // First, because a later attempt writes its name before it moves its directory here.
        let inode = fs::symlink_metadata(&work)?.ino();
        if pinned.is_some() && fs::read_to_string(work.with_file_name(OWNER_FILE))? != token.to_string() {
            let has_moved = self.pinned_work(token).is_none();
            return if has_moved { self.own_work(token) } else { Ok(None) };
        }
        Ok(Some((work, inode)))
    }

    pub fn with_mount_problem(mut self, problem: Option<&str>) -> Self {
        self.mount_problem = problem.map(Into::into);
        self
    }

    /// Whether the job's next attempt gets its work directory at [`work_mount::PATH`].
    pub fn mounts_work(&self, body: &JobBody) -> bool {
        body.mounts_work && self.mount_problem.is_none()
    }

    /// Where the next attempt of a job with `--persist` will see its work directory.
    pub fn persistent_root(&self, body: &JobBody) -> PathBuf {
        if self.mounts_work(body) { work_mount::PATH.into() } else { self.pinned_path(body.job_id) }
    }

    /// Where an attempt that has started sees its work directory.
    pub fn work_as_seen(&self, token: u64) -> io::Result<PathBuf> {
        Ok(if self.read_record(token)?.mounts_work { work_mount::PATH.into() } else { self.work(token) })
    }

    /// Tells a job that resumes here that its absolute paths may have changed.
    pub fn path_notice(&self, body: &JobBody, node: &str) -> Option<String> {
        let problem = self.mount_problem.as_ref().filter(|_| body.mounts_work)?;
        Some(format!(
            "the job runs in {} instead of {}, so absolute paths in its checkpoints may be wrong (on {node}, {problem})",
            self.pinned_path(body.job_id).display(),
            work_mount::PATH
        ))
    }

    fn pinned_path(&self, job: u64) -> PathBuf {
        self.job_dir(job).join(WORK)
    }

    fn job_dir(&self, job: u64) -> PathBuf {
        self.root().join(DIR).join(job.to_string())
    }

    /// Moves the attempt's complete work directory to the job's place.
    pub fn pin_work(&self, token: u64, job: u64, persistent_path: &str) -> io::Result<()> {
        let (link, pinned) = (self.dir(token).join(WORK), self.pinned_path(job));
        make_dir(&self.root().join(DIR), 0o711)?;
        self.vacate(&pinned)?;
        make_parent_for(&self.job_dir(job), &link)?;
        // Synced, or a power cut could leave a directory that belongs to no attempt.
        atomic_file::write_private(&pinned.with_file_name(OWNER_FILE), token.to_string().as_bytes(), Durability::Full)?;
        atomic_file::sync_dir(&self.root().join(DIR))?;
        fs::rename(&link, &pinned)?;
        symlink(Path::new("..").join(DIR).join(job.to_string()).join(WORK), link)?;
        atomic_file::write_private(
            &self.dir(token).join(AWAITS_CAPTURE),
            persistent_path.as_bytes(),
            Durability::Unsynced,
        )
    }

    /// Returns the directory of an earlier attempt to that attempt.
    fn vacate(&self, pinned: &Path) -> io::Result<()> {
        if !pinned.try_exists()? {
            return Ok(());
        }
        let token = fs::read_to_string(pinned.with_file_name(OWNER_FILE))?.parse().map_err(io::Error::other)?;
        make_parent_for(&self.dir(token), pinned)?;
        dir_tree::remove(&self.dir(token).join(WORK))?;
        // A shim writes this beside the work directory.
        let _ = fs::rename(pinned.with_file_name(MISSING_CHECKPOINT), self.dir(token).join(MISSING_CHECKPOINT));
        fs::rename(pinned, self.dir(token).join(WORK))
    }

    /// The attempt's work directory is gone, and its link is about to go.
    pub(super) fn unpin_work(&self, token: u64) {
        let Some(pinned) = self.pinned_work(token) else { return };
        for name in [OWNER_FILE, MISSING_CHECKPOINT] {
            let _ = fs::remove_file(pinned.with_file_name(name));
        }
        let _ = pinned.parent().map(fs::remove_dir);
    }

    /// The attempt's persistent path, while its work directory must stay as it is.
    pub fn path_to_capture(&self, token: u64) -> Option<PathBuf> {
        let path = fs::read_to_string(self.dir(token).join(AWAITS_CAPTURE)).ok()?;
        (!path.is_empty()).then(|| path.into())
    }

    /// Lets [`Self::seal`] reduce the work directory to its results.
    pub fn end_capture(&self, token: u64) -> io::Result<()> {
        fs::remove_file(self.dir(token).join(AWAITS_CAPTURE))
            .or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) })
    }
}

/// Makes a directory that only the owner of `work` can enter.
fn make_parent_for(parent: &Path, work: &Path) -> io::Result<()> {
    make_dir(parent, 0o700)?;
    let owner = Owner::of_dir(work)?.credentials;
    if owner.uid == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    private_dir::admit_only(parent, owner.uid, owner.gid)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use proto::v1::DesiredLease;

    use super::*;
    use crate::agent::data_dir::attempts::AttemptRecord;
    use crate::ipc::record::{Containment, User};

    fn can_enter(uid: u32, dir: &Path) -> bool {
        Command::new("test").arg("-x").arg(dir).uid(uid).gid(uid).status().unwrap().success()
    }

    #[test]
    fn a_work_directory_stays_private_when_its_job_opens_its_mode() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("SKIPPED: the privacy of work directories, which needs root");
        }
        let (owner, other) = (61_001, 61_002);
        let user = User {
            name: "ann".into(),
            uid: owner,
            gid: owner,
            groups: Vec::new(),
            home: "/".into(),
            shell: "/".into(),
        };
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o711)).unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let record = AttemptRecord::new(&DesiredLease::default(), 0, true, "boot", Containment::Weak);
        // Attempt 3 moves the directory of attempt 2 back to that attempt.
        for (token, persists) in [(1, false), (2, true), (3, true)] {
            attempts.make(token, &record, Some(&user)).unwrap();
            if persists {
                attempts.pin_work(token, 7, ".").unwrap();
            }
            fs::set_permissions(attempts.work(token), PermissionsExt::from_mode(0o755)).unwrap();
        }
        assert_eq!(attempts.work(3), attempts.pinned_path(7));
        for work in [1, 2, 3].map(|token| attempts.work(token)) {
            assert_eq!([owner, other].map(|uid| can_enter(uid, &work)), [true, false], "{work:?}");
        }
    }
}
