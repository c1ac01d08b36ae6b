//! Gives a persistent directory the same path in every attempt. Frameworks store absolute paths and resolve links, so the
//! directory itself must be there. It moves to its place before the launch, and home once the attempt has ended.
//!
//! The place is the first of these that the node can use:
//! 1. `/var/lib/ares/work/RUN/work`. It needs no mount, across which Linux would make no hard link.
//! 2. `attempts/runs/RUN/work`, which the job sees at the first path if `attempts/runs` can be mounted there.
//!
//! A job without a run has `attempts/persist/JOB/work`. The parent of a place is its *guard*, which only the job's account
//! can enter.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::PoisonError;

use job_runtime::atomic_file::{self, Durability};
use job_runtime::work_mount::{OLD_PATH, RUNS, run_path};
use proto::v1::JobBody;

use super::attempts::{Attempts, WORK, make_dir};
use crate::agent::workers::Owner;
use crate::ipc::record::{MISSING_CHECKPOINT, is_gone};
use crate::sys::{dir_tree, private_dir};
use crate::worker::manifest;
use crate::worker::transfer::Source;
use crate::worker::work_place::{self, JOBS, OWN_RUNS};

/// In a guard: the token of the attempt that has the place. An earlier attempt's link may still lead there, if an earlier
/// release or a restored backup left it.
const HOLDER_FILE: &str = "attempt";
/// In the attempt's directory, until the checkpoint version after its exit has been taken or given up. It has the persistent path.
const AWAITS_CAPTURE: &str = "awaits-capture";

/// The paths of a running attempt's work directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkPaths {
    pub real: PathBuf,
    /// The job's name for it. Another one than `real` needs a mount.
    pub seen: PathBuf,
}

impl WorkPaths {
    fn unmounted(path: PathBuf) -> Self {
        Self { real: path.clone(), seen: path }
    }
}

impl Attempts {
    /// Where the next attempt of a job that persists will see its work directory.
    pub fn persistent_root(&self, body: &JobBody) -> PathBuf {
        if self.moves_to_run(body) && !self.is_of_other_agent(&run_path(&body.run)) {
            return run_path(&body.run);
        }
        self.own_paths(body).seen
    }

    /// Where an attempt that has started sees or saw its work directory.
    pub fn work_as_seen(&self, token: u64) -> io::Result<PathBuf> {
        let record = self.read_record(token)?;
        Ok(match record.seen_work {
            Some(seen) => seen,
            // Earlier releases did not record it.
            None if record.mounts_work => OLD_PATH.into(),
            None if self.path_to_capture(token).is_some() => self.own_place("", record.live.job_id),
            None => self.home(token),
        })
    }

    /// The absolute paths by which the job may have named its work directory.
    pub fn work_names(&self, token: u64) -> Vec<PathBuf> {
        let mut names = vec![self.home(token)];
        let Ok(record) = self.read_record(token) else { return names };
        names.extend(record.seen_work);
        names.push(self.own_place(&record.run, record.live.job_id));
        // A site may have moved the directory to another disk, and left a link.
        if !record.run.is_empty()
            && let Ok(runs) = fs::canonicalize(RUNS)
        {
            names.push(runs.join(&record.run).join(WORK));
        }
        names
    }

    /// A path of the attempt's results, whether it runs or has ended.
    pub fn source(&self, token: u64, path: impl Into<PathBuf>) -> Source {
        let manifest = Some(self.dir(token).join(manifest::FILE));
        Source { root: self.home(token), aliases: self.work_names(token), path: path.into(), manifest }
    }

    pub fn persists_by_default(&self, token: u64) -> bool {
        self.read_record(token).is_ok_and(|record| record.persists_by_default)
    }

    /// Whether the job's read-only inputs can be mounted.
    pub fn can_mount_inputs(&self, _: &JobBody) -> bool {
        self.paths.has_mount_namespace
    }

    /// The directory outside the agent's that a container must show, for the job to have its path.
    pub fn shown_in_container(&self, body: &JobBody) -> Option<PathBuf> {
        if !body.run.is_empty() {
            return self.paths.run_problem().is_none().then(|| RUNS.into());
        }
        (body.mounts_work && self.paths.old_mount_problem.is_none()).then(|| OLD_PATH.into())
    }

    /// Tells a job that resumes at `seen` that its absolute paths may have changed.
    pub fn path_notice(&self, body: &JobBody, seen: &Path, node: &str) -> Option<String> {
        let (usual, problem) = self.usual_path(body)?;
        if seen == usual {
            return None;
        }
        Some(format!(
            "the job runs in {} instead of {}, so absolute paths in its checkpoints may be wrong (on {node}, {})",
            seen.display(),
            usual.display(),
            problem?
        ))
    }

    /// The job's path on other nodes, and why its directory cannot be mounted there.
    fn usual_path(&self, body: &JobBody) -> Option<(PathBuf, Option<&str>)> {
        if !body.run.is_empty() {
            return Some((run_path(&body.run), self.paths.mount_problem.as_deref()));
        }
        body.mounts_work.then(|| (OLD_PATH.into(), self.paths.old_mount_problem.as_deref()))
    }

    fn moves_to_run(&self, body: &JobBody) -> bool {
        !body.run.is_empty() && self.paths.can_move
    }

    /// The paths if the directory stays below the agent's.
    fn own_paths(&self, body: &JobBody) -> WorkPaths {
        let real = self.own_place(&body.run, body.job_id);
        match self.usual_path(body) {
            Some((seen, None)) => WorkPaths { real, seen },
            _ => WorkPaths::unmounted(real),
        }
    }

    fn own_place(&self, run: &str, job: u64) -> PathBuf {
        let guard = if run.is_empty() { Path::new(JOBS).join(job.to_string()) } else { Path::new(OWN_RUNS).join(run) };
        self.root().join(guard).join(WORK)
    }

    /// This agent's attempt that has the place.
    fn holder(&self, place: &Path) -> Option<u64> {
        let token = read_holder(place)?;
        (self.linked_place(token)? == place).then_some(token)
    }

    fn is_of_other_agent(&self, place: &Path) -> bool {
        guard_of(place).symlink_metadata().is_ok() && self.holder(place).is_none()
    }

    /// The attempt's place, also if the agent was killed during a move.
    fn linked_place(&self, token: u64) -> Option<PathBuf> {
        let home = self.home(token);
        work_place::read_place(&home).or_else(|| work_place::read_place(&work_place::moving_link(&home)))
    }

    /// Moves the attempt's complete work directory to its place, if the job persists. Nothing is synced: the attempt has no
    /// results yet.
    pub fn pin_work(&self, token: u64, body: &JobBody) -> io::Result<WorkPaths> {
        let home = self.home(token);
        if body.persist.is_empty() {
            return Ok(WorkPaths::unmounted(home));
        }
        let _moving = self.moves.lock().unwrap_or_else(PoisonError::into_inner);
        let paths = self.claim_place(body)?;
        let guard = guard_of(&paths.real);
        let link = work_place::moving_link(&home);
        let below_agent = paths.real.strip_prefix(self.root()).map(|place| Path::new("..").join(place));
        symlink(below_agent.as_deref().unwrap_or(&paths.real), &link).inspect_err(|_| _ = fs::remove_dir(guard))?;
        fs::write(guard.join(HOLDER_FILE), token.to_string())?;
        admit_owner(guard, &home)?;
        move_dir(&home, &paths.real)?;
        fs::rename(link, home)?;
        if paths.seen != paths.real && !body.run.is_empty() && !self.paths.can_move {
            // For daemons that are given the job's path, as by `docker run -v $PWD`. Not every agent may write there.
            let _ = symlink(guard, guard_of(&paths.seen));
        }
        let awaits_capture = self.dir(token).join(AWAITS_CAPTURE);
        atomic_file::write_private(&awaits_capture, body.persist.as_bytes(), Durability::Unsynced)?;
        Ok(paths)
    }

    /// Makes the guard of the first place that no other agent of this machine has.
    fn claim_place(&self, body: &JobBody) -> io::Result<WorkPaths> {
        if self.moves_to_run(body) {
            let place = run_path(&body.run);
            self.vacate(&place)?;
            match DirBuilder::new().mode(0o700).create(guard_of(&place)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                made => return made.map(|()| WorkPaths::unmounted(place)),
            }
        }
        let paths = self.own_paths(body);
        self.vacate(&paths.real)?;
        let guard = guard_of(&paths.real);
        let guards = guard.parent().unwrap_or(guard);
        make_dir(guards, 0o711)?;
        fs::set_permissions(guards, Permissions::from_mode(0o711))?;
        make_dir(guard, 0o700)?;
        Ok(paths)
    }

    /// The cluster starts an attempt only after the run's previous one has ended.
    fn vacate(&self, place: &Path) -> io::Result<()> {
        self.holder(place).map_or(Ok(()), |token| self.move_home(token))
    }

    /// Moves the work directory of an attempt that has ended to its home, where it stays. Repeating it has no effect.
    pub fn unpin_work(&self, token: u64) -> io::Result<()> {
        let _moving = self.moves.lock().unwrap_or_else(PoisonError::into_inner);
        self.move_home(token)
    }

    /// Each step can be repeated after a crash. The caller holds the lock.
    fn move_home(&self, token: u64) -> io::Result<()> {
        let Some(place) = self.linked_place(token) else { return Ok(()) };
        let home = self.home(token);
        let link = work_place::moving_link(&home);
        if home.is_symlink() {
            fs::rename(&home, &link)?;
        }
        // A power cut may have emptied the file.
        if read_holder(&place).is_none_or(|holder| holder == token) {
            if place.starts_with(self.root().join(JOBS)) {
                // Some earlier releases left the attempt's directory open to all.
                ignore_gone(admit_owner(&self.dir(token), &place))?;
            }
            ignore_gone(move_dir(&place, &home))?;
            self.remove_guard(token, guard_of(&place));
        }
        fs::remove_file(link)
    }

    /// A guard that stays costs an inode, and the run gets its next place.
    fn remove_guard(&self, token: u64, guard: &Path) {
        // A shim writes this beside the work directory.
        let _ = fs::rename(guard.join(MISSING_CHECKPOINT), self.dir(token).join(MISSING_CHECKPOINT));
        let on_node = Path::new(RUNS).join(guard.file_name().unwrap_or_default());
        if on_node != guard && fs::read_link(&on_node).is_ok_and(|target| target == guard) {
            let _ = fs::remove_file(on_node);
        }
        let _ = fs::remove_file(guard.join(HOLDER_FILE));
        let _ = fs::remove_dir(guard);
    }

    /// The attempt's persistent path, while its work directory must stay as it is.
    pub fn path_to_capture(&self, token: u64) -> Option<PathBuf> {
        let path = fs::read_to_string(self.dir(token).join(AWAITS_CAPTURE)).ok()?;
        (!path.is_empty()).then(|| path.into())
    }

    /// Lets [`Self::seal`] reduce the work directory to its results.
    pub fn end_capture(&self, token: u64) -> io::Result<()> {
        ignore_gone(fs::remove_file(self.dir(token).join(AWAITS_CAPTURE)))
    }
}

fn guard_of(place: &Path) -> &Path {
    place.parent().unwrap_or(place)
}

fn read_holder(place: &Path) -> Option<u64> {
    fs::read_to_string(place.with_file_name(HOLDER_FILE)).ok()?.parse().ok()
}

fn ignore_gone(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) })
}

/// Without root, a directory gets another parent only if it is writable, and its job may have changed that.
fn move_dir(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            dir_tree::make_writable(&dir_tree::open_dir(from)?);
            fs::rename(from, to)
        }
        moved => moved,
    }
}

/// Lets only the owner of `work` enter `parent`.
fn admit_owner(parent: &Path, work: &Path) -> io::Result<()> {
    let owner = Owner::of_dir(work)?.credentials;
    if owner.uid == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    private_dir::admit_only(parent, owner.uid, owner.gid)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;
    use std::sync::atomic::{AtomicU64, Ordering};

    use proto::v1::DesiredLease;

    use super::*;
    use crate::agent::data_dir::attempts::AttemptRecord;
    use crate::ipc::record::{Containment, User};

    fn can_enter(uid: u32, dir: &Path) -> bool {
        Command::new("test").arg("-x").arg(dir).uid(uid).gid(uid).status().unwrap().success()
    }

    /// Starts an attempt of job 7, which has a file that is named after its token.
    fn start(attempts: &Attempts, token: u64, run: &str, user: Option<&User>) -> WorkPaths {
        let record = AttemptRecord::new(&DesiredLease::default(), 0, true, "boot", Containment::Weak);
        attempts.make(token, &record, user).unwrap();
        fs::write(attempts.work(token).join(token.to_string()), "").unwrap();
        let body = JobBody { job_id: 7, persist: ".".into(), run: run.into(), ..Default::default() };
        let expected = attempts.persistent_root(&body);
        let paths = attempts.pin_work(token, &body).unwrap();
        assert_eq!(paths.seen, expected);
        paths
    }

    fn is_at_home(attempts: &Attempts, token: u64) -> bool {
        !attempts.home(token).is_symlink() && attempts.home(token).join(token.to_string()).exists()
    }

    #[test]
    fn a_work_directory_stays_private_when_its_job_opens_its_mode() {
        if !rustix::process::geteuid().is_root() {
            return eprintln!("SKIPPED: the privacy of work directories, which needs root");
        }
        let owner = 61_001;
        let other = 61_002;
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
        for (token, run) in [(1, ""), (2, ""), (3, "7-a"), (4, "7-a")] {
            let paths = start(&attempts, token, run, Some(&user));
            fs::set_permissions(paths.real, PermissionsExt::from_mode(0o755)).unwrap();
        }
        assert_eq!([1, 2, 3, 4].map(|token| is_at_home(&attempts, token)), [true, false, true, false]);
        for work in [1, 2, 3, 4].map(|token| attempts.work(token)) {
            assert_eq!([owner, other].map(|uid| can_enter(uid, &work)), [true, false], "{work:?}");
        }
    }

    #[test]
    fn a_move_that_a_crash_interrupted_is_completed() {
        for steps in 0..3 {
            let dir = tempfile::tempdir().unwrap();
            let attempts = Attempts::open(dir.path()).unwrap();
            let place = start(&attempts, 1, "7-a", None).real;
            let home = attempts.home(1);
            for (from, to) in [(&home, &work_place::moving_link(&home)), (&place, &home)].into_iter().take(steps) {
                fs::rename(from, to).unwrap();
            }
            assert!(attempts.has_files(1).unwrap(), "{steps}");
            for _ in 0..2 {
                attempts.unpin_work(1).unwrap();
                assert!(is_at_home(&attempts, 1) && !guard_of(&place).exists(), "{steps}");
                assert_eq!(attempts.linked_place(1), None);
            }
        }
    }

    #[test]
    fn a_stale_link_does_not_take_the_directory_of_a_later_attempt() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let place = start(&attempts, 1, "", None).real;
        dir_tree::remove(guard_of(&place)).unwrap();
        start(&attempts, 2, "", None);
        attempts.remove(1).unwrap();
        assert!(place.join("2").exists());
    }

    #[test]
    fn a_reader_opens_the_attempts_own_directory_while_it_moves() {
        const LAST: u64 = 300;
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        start(&attempts, 1, "7-a", None);
        let newest = AtomicU64::new(1);
        std::thread::scope(|scope| {
            let launcher = scope.spawn(|| {
                for token in 2..=LAST {
                    start(&attempts, token, "7-a", None);
                    newest.store(token, Ordering::Release);
                }
            });
            while !launcher.is_finished() {
                let token = newest.load(Ordering::Acquire);
                let work = work_place::open(&attempts.home(token)).unwrap();
                let names: Vec<_> = dir_tree::names(&work).unwrap().flatten().collect();
                assert_eq!(names, [PathBuf::from(token.to_string())]);
            }
        });
    }
}
