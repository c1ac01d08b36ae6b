//! The site's own checks: programs in `before.d` and `after.d`, which run as the agent before and after each job, in the order of
//! their names.
//!
//! | exit code | what follows |
//! |---|---|
//! | 0 | the node is fine |
//! | 10 | the GPUs of the job are set aside; of a job without GPUs the node |
//! | any other, a signal, no end in time | the node is set aside |
//!
//! The last line that a program prints is the reason.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use job_runtime::huge_pages;
use proto::v1::JobBody;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Pid, Signal, kill_process_group};

/// The default directory of site checks.
pub const DIR: &str = "/etc/ares/check.d";
/// For all checks of one phase together.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(20);
const EXIT_GPU_FAULT: i32 = 10;
/// Bytes of output searched for the last line, and characters of that line that are reported.
const MAX_TAIL_BYTES: usize = 4_096;
const MAX_LINE_CHARS: usize = 160;
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
const SPAWN_RETRY_DELAY: Duration = Duration::from_millis(5);
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckPhase {
    Before,
    After,
}

impl CheckPhase {
    fn word(self) -> &'static str {
        match self {
            CheckPhase::Before => "before",
            CheckPhase::After => "after",
        }
    }
}

/// What checks learn about a job, besides its ID and GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobDetails {
    pub user: String,
    pub tenant: String,
    pub labels: BTreeMap<String, String>,
}

impl From<&JobBody> for JobDetails {
    fn from(body: &JobBody) -> Self {
        Self { user: body.user.clone(), tenant: body.tenant.clone(), labels: body.labels.clone().into_iter().collect() }
    }
}

/// The job around which a check runs. A check of an idle node has none.
#[derive(Clone, Debug, Default)]
pub struct CheckContext {
    pub job_id: u64,
    pub job: JobDetails,
    pub gpus: Vec<String>,
    /// An empty file as the programs' input.
    pub input: Option<Arc<fs::File>>,
}

impl CheckContext {
    pub fn has_job(&self) -> bool {
        self.job_id > 0
    }
}

/// A check that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub program: PathBuf,
    pub why: String,
    /// The GPUs of the job are at fault, and not the node.
    pub is_of_gpus: bool,
}

/// Clones share what is known of the directory.
#[derive(Clone, Debug)]
pub struct SiteChecks {
    dir: PathBuf,
    node: String,
    pub timeout: Duration,
    are_there: Arc<[AtomicBool; 2]>,
}

impl SiteChecks {
    /// Scans the directory once.
    pub fn new(dir: &Path, node: &str, timeout: Duration) -> Self {
        let checks = Self { dir: dir.to_owned(), node: node.to_owned(), timeout, are_there: Arc::default() };
        checks.rescan();
        checks
    }

    /// Caches which phases have checks: the agent needs that for each job, and must not wait for the disk.
    pub fn rescan(&self) {
        for when in [CheckPhase::Before, CheckPhase::After] {
            self.are_there[when as usize].store(!self.programs(when).is_empty(), Ordering::Relaxed);
        }
    }

    pub fn has_programs(&self, when: CheckPhase) -> bool {
        self.are_there[when as usize].load(Ordering::Relaxed)
    }

    /// The phase's executables, except hidden files and editor backups.
    fn programs(&self, when: CheckPhase) -> Vec<PathBuf> {
        let is_one = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let is_executable = |file: fs::Metadata| file.is_file() && file.permissions().mode() & 0o111 != 0;
            !name.starts_with('.') && !name.ends_with('~') && fs::metadata(path).is_ok_and(is_executable)
        };
        let entries = fs::read_dir(self.dir.join(format!("{}.d", when.word()))).into_iter().flatten().flatten();
        let mut programs: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(is_one).collect();
        programs.sort();
        programs
    }

    /// Runs all programs, up to the first that fails. Blocks for as long as they take.
    pub fn run(&self, when: CheckPhase, about: &CheckContext) -> Result<(), Failure> {
        let deadline = Instant::now() + self.timeout;
        self.programs(when).iter().try_for_each(|program| self.run_one(when, program, about, deadline))
    }

    /// Reruns one program. The others might set up or delete what the job now uses on another node. One that has been
    /// removed counts as passed.
    pub fn rerun(&self, when: CheckPhase, program: &Path, about: &CheckContext) -> Result<(), Failure> {
        if !self.programs(when).iter().any(|known| known == program) {
            return Ok(());
        }
        self.run_one(when, program, about, Instant::now() + self.timeout)
    }

    fn run_one(
        &self,
        when: CheckPhase,
        program: &Path,
        about: &CheckContext,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let name = program.file_name().unwrap_or_default().to_string_lossy();
        let failure = |why: &str, is_of_gpus| Failure {
            program: program.to_owned(),
            why: format!("{name} ({}.d): {why}", when.word()),
            is_of_gpus,
        };
        let (ended, line) =
            self.outcome(when, program, about, deadline).map_err(|error| failure(&error.to_string(), false))?;
        let Some(ended) = ended else {
            return Err(failure(&format!("it timed out after {} s", self.timeout.as_secs()), false));
        };
        let is_of_gpus = ended.code() == Some(EXIT_GPU_FAULT) && !about.gpus.is_empty();
        match ended.success() {
            true => Ok(()),
            false if line.is_empty() => Err(failure(&ended.to_string(), is_of_gpus)),
            false => Err(failure(&line, is_of_gpus)),
        }
    }

    /// Returns the check's exit status (`None` if killed at the deadline) and its last line.
    fn outcome(
        &self,
        when: CheckPhase,
        program: &Path,
        about: &CheckContext,
        deadline: Instant,
    ) -> io::Result<(Option<ExitStatus>, String)> {
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
        let mut command = huge_pages::command(program);
        let input = about.input.as_ref().map(|input| input.try_clone()).transpose()?;
        command
            .stdin(input.map_or_else(Stdio::null, Stdio::from))
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .process_group(0);
        // The agent's own environment may hold the cluster's join token.
        command.env_clear().env("PATH", PATH).env("ARES_CHECK", when.word()).env("ARES_NODE", &self.node);
        if about.has_job() {
            command.env("ARES_JOB_ID", about.job_id.to_string()).env("ARES_JOB_USER", &about.job.user);
            // JSON escapes what a variable cannot hold, and keeps the user's labels out of the variables' names.
            command.env("ARES_JOB_TENANT", &about.job.tenant);
            command.env("ARES_JOB_LABELS", serde_json::to_string(&about.job.labels)?);
            command.env("CUDA_VISIBLE_DEVICES", about.gpus.join(","));
        }
        let mut child = loop {
            match command.spawn() {
                // An operator is writing it.
                Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy && Instant::now() < deadline => {
                    std::thread::sleep(SPAWN_RETRY_DELAY);
                }
                spawned => break spawned?,
            }
        };
        // Closes this process's write end of the pipe.
        drop(command);
        let (mut output, mut tail) = (fs::File::from(reader), Vec::new());
        loop {
            let ended = child.try_wait()?;
            let has_more = read_some(&mut output, &mut tail)?;
            match ended {
                // The check's background processes may still hold the pipe.
                Some(_) if has_more && Instant::now() < deadline => {}
                Some(ended) => return Ok((Some(ended), last_line(&tail))),
                None if Instant::now() >= deadline => {
                    end_all(&mut child);
                    return Ok((None, last_line(&tail)));
                }
                None => {}
            }
        }
    }
}

/// Waits for output for a moment, and keeps the end of it. False = there was none.
fn read_some(output: &mut fs::File, tail: &mut Vec<u8>) -> io::Result<bool> {
    let mut fds = [PollFd::from_borrowed_fd(output.as_fd(), PollFlags::IN)];
    if poll(&mut fds, Some(&POLL_INTERVAL)).unwrap_or(0) == 0 {
        return Ok(false);
    }
    let mut bytes = [0; MAX_TAIL_BYTES];
    let count = output.read(&mut bytes)?;
    tail.extend(&bytes[..count]);
    tail.drain(..tail.len().saturating_sub(MAX_TAIL_BYTES));
    if count == 0 {
        // All ends are closed, and the program is about to end.
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(count > 0)
}

fn end_all(child: &mut Child) {
    if let Some(group) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
        let _ = kill_process_group(group, Signal::KILL);
    }
    let _ = child.wait();
}

fn last_line(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let line = text.lines().map(str::trim).rfind(|line| !line.is_empty()).unwrap_or_default();
    line.chars().filter(|letter| !letter.is_control()).take(MAX_LINE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::wait_until;

    fn write(dir: &Path, name: &str, mode: u32, script: &str) {
        fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
        fs::write(dir.join(name), format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(mode)).unwrap();
    }

    fn about(gpus: &[&str]) -> CheckContext {
        CheckContext {
            job_id: 7,
            job: JobDetails { user: "ann".into(), tenant: "lab".into(), labels: [("a".into(), "\0".into())].into() },
            gpus: gpus.iter().map(|gpu| (*gpu).to_owned()).collect(),
            input: None,
        }
    }

    #[test]
    fn site_checks_run_in_name_order_until_the_first_failure() {
        let dir = tempfile::tempdir().unwrap();
        let none = SiteChecks::new(dir.path(), "n1", DEFAULT_TIMEOUT);
        assert!(!none.has_programs(CheckPhase::Before) && none.run(CheckPhase::Before, &about(&[])).is_ok());
        let log = dir.path().join("log");
        let say = format!(
            "printf '%s ' $ARES_CHECK $ARES_NODE $ARES_JOB_ID $ARES_JOB_USER $ARES_JOB_TENANT $ARES_JOB_LABELS \
             $CUDA_VISIBLE_DEVICES >> {}",
            log.display()
        );
        write(dir.path(), "before.d/10-first", 0o755, &say);
        write(dir.path(), "before.d/20-ib", 0o755, "echo looking; echo 'port 3 is down' >&2; echo; exit 2");
        write(dir.path(), "before.d/30-never", 0o755, &say);
        write(dir.path(), "before.d/05-notes", 0o644, "exit 1");
        write(dir.path(), "before.d/05-copy~", 0o755, "exit 1");
        let checks = SiteChecks::new(dir.path(), "n1", DEFAULT_TIMEOUT);
        assert!(checks.has_programs(CheckPhase::Before) && !checks.has_programs(CheckPhase::After));
        let failure = checks.run(CheckPhase::Before, &about(&["GPU-a", "GPU-b"])).unwrap_err();
        assert_eq!((failure.why.as_str(), failure.is_of_gpus), ("20-ib (before.d): port 3 is down", false));
        assert_eq!(fs::read_to_string(&log).unwrap(), r#"before n1 7 ann lab {"a":"\u0000"} GPU-a,GPU-b "#);
    }

    #[test]
    fn exit_code_10_blames_only_the_jobs_gpus() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "after.d/gpus", 0o755, "exit 10");
        let checks = SiteChecks::new(dir.path(), "n1", DEFAULT_TIMEOUT);
        let blamed = |gpus: &[&str]| checks.run(CheckPhase::After, &about(gpus)).unwrap_err().is_of_gpus;
        assert_eq!((blamed(&["GPU-a"]), blamed(&[])), (true, false));
    }

    #[test]
    fn a_hung_check_is_killed_with_its_children() {
        let dir = tempfile::tempdir().unwrap();
        let pid = dir.path().join("pid");
        write(
            dir.path(),
            "after.d/hangs",
            0o755,
            &format!("sleep 600 & echo $! > {}; echo waits; wait", pid.display()),
        );
        let checks = SiteChecks::new(dir.path(), "n1", Duration::from_millis(500));
        // On a busy machine the timeout may come before the check has started its child.
        wait_until("the check has started a child", || {
            let failure = checks.run(CheckPhase::After, &CheckContext::default()).unwrap_err();
            assert!(failure.why.contains("timed out after"), "{failure:?}");
            fs::metadata(&pid).is_ok_and(|file| file.len() > 0)
        });
        let left = format!("/proc/{}/cmdline", fs::read_to_string(pid).unwrap().trim());
        wait_until("the child is dead", || fs::read(&left).unwrap_or_default().is_empty());
    }
}
