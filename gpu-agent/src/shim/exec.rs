//! Forks and executes the rank's command with its credentials, directory, CPUs and output. Attributes a failure to the
//! job or to the node.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::fchown;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::SigSet;
use nix::unistd::{ForkResult, Pid, execve, execvpe, fork, setsid};
use rustix::fs::Mode;
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{chdir, ioctl_tiocsctty, umask};

use super::deadline_watchdog::Deadline;
use super::isolation::confinement::{Confinement, errno};
use super::isolation::effective_user;
use super::isolation::enter_container::{self, Container};
use super::stdio::job_files::{self, Sinks};
use super::stdio::{output, redirect};
use crate::ipc::record::{Failure, Group, Spec};
use crate::job::recorded_checkpoint::RecordedCheckpoint;
use crate::job::{activation, exec_diagnosis, rocm, working_dir};

/// The stage at which the child failed. The job's mounts, environment and output files count as `STEP_DIRECTORY`.
const STEP_RIGHTS: u8 = 1;
const STEP_DIRECTORY: u8 = 2;
const STEP_EXEC: u8 = 3;
const STEP_DEVICE: u8 = 4;
/// Maximum size of the child's error report, which is written and read in one call.
const MAX_REPLY_BYTES: usize = 4096;
/// Retry count and delay for ETXTBSY. If the agent forked while writing the script, its child may still have it open.
const TEXT_BUSY_RETRIES: (u32, Duration) = (100, Duration::from_millis(10));

/// A forked process whose exec is not confirmed yet.
pub struct Starting {
    pub pid: Pid,
    /// A pipe that closes on a successful exec; otherwise it carries the failed stage, the errno and an explanation.
    answer: OwnedFd,
}

/// The child's ends of its standard streams.
pub struct ChildStdio {
    pub input: Option<OwnedFd>,
    pub output: OwnedFd,
    /// `None` merges stderr into `output`.
    pub errors: Option<OwnedFd>,
    /// Whether `output` is a terminal, to be made the controlling terminal.
    pub is_terminal: bool,
    /// The socket that passes the user's output files to the shim.
    pub files: Option<OwnedFd>,
}

/// The state of the child's exec.
pub enum ExecResult {
    /// Still starting: a network file system can take long to deliver the command or its directory.
    NotYet,
    Runs,
    Failed(Failure),
}

fn node(what: &'static str) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::node_fault(format!("{what}: {error}"))
}

/// The shim's ends of the output of a rank without a terminal.
pub struct OutputPipes {
    /// The rank's output for the log.
    pub log: OwnedFd,
    /// The socket that receives the user's output files; `None` = there are none.
    pub files: Option<OwnedFd>,
}

/// The same as [`start_on`], with pipes for the output, whose other ends it returns.
pub fn start(
    spec: &Spec,
    held: &[Group],
    late: Vec<(String, String)>,
    input: Option<OwnedFd>,
    container: Option<&Container>,
    deadline: &Deadline,
) -> Result<(Starting, OutputPipes), Failure> {
    let (log, output) = output::pipe(spec.user.as_ref()).map_err(node("creating the output pipe"))?;
    let has_files = spec.attached.stdout.is_some() || spec.attached.stderr.is_some();
    let sockets = has_files.then(redirect::socket_pair).transpose().map_err(node("passing its output files"))?;
    let (ours, theirs) = sockets.unzip();
    let ends = ChildStdio { input, output, errors: None, is_terminal: false, files: theirs };
    let starting = start_on(ends, spec, held, late, container, Some(deadline))?;
    Ok((starting, OutputPipes { log, files: ours }))
}

/// Forks the command into a new session, the cgroups in `held`, and `container`. `late` holds variables that are known
/// only when the barrier opens. Does not wait for the exec, because the shim must keep enforcing the deadline.
/// `deadline` is `None` if the caller is itself killed at the deadline.
pub fn start_on(
    ends: ChildStdio,
    spec: &Spec,
    held: &[Group],
    late: Vec<(String, String)>,
    container: Option<&Container>,
    deadline: Option<&Deadline>,
) -> Result<Starting, Failure> {
    let image = Program::from_spec(spec, late)?;
    if let (Some(input), Some(user)) = (&ends.input, &spec.user) {
        // The job may open the pipe by name (`/dev/stdin`), which needs its user's rights.
        fchown(input, Some(user.uid), Some(user.gid)).map_err(node("creating the stdin pipe"))?;
    }
    let confinement = Confinement::new(spec, held, Pid::this()).map_err(node("cgroup"))?;
    let script = job_files::open(&spec.attached).map_err(node("writing the job script"))?;
    let (answer, error_writer) =
        pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).map_err(|e| node("pipe")(e.into()))?;
    deadline.map_or(Ok(()), Deadline::allows_start).map_err(|late| Failure::node_fault(late.to_string()))?;
    let checkpoint = RecordedCheckpoint::of(spec, &image.env);
    let mut child = Child { spec, image, script, checkpoint, ends, confinement, container };
    // SAFETY: this process has one thread.
    match unsafe { fork() } {
        Ok(ForkResult::Parent { child }) => Ok(Starting { pid: child, answer }),
        Ok(ForkResult::Child) => {
            let Err(refused) = child.exec_command();
            let mut bytes = vec![refused.step];
            bytes.extend((refused.errno as i32).to_ne_bytes());
            bytes.extend(refused.why.bytes().take(MAX_REPLY_BYTES - bytes.len()));
            let _ = rustix::io::write(&error_writer, &bytes);
            // _exit, since none of the shim's destructors may run in the child.
            // SAFETY: ends the process.
            unsafe { libc::_exit(127) }
        }
        Err(errno) => Err(node("fork")(errno.into())),
    }
}

impl Starting {
    pub fn answer(&self, spec: &Spec) -> ExecResult {
        let mut bytes = [0; MAX_REPLY_BYTES];
        match rustix::io::read(&self.answer, &mut bytes) {
            Ok(0) => ExecResult::Runs,
            Ok(length) => {
                let [step, a, b, c, d, ref why @ ..] = bytes;
                let why = String::from_utf8_lossy(&why[..length.saturating_sub(5)]);
                ExecResult::Failed(classify_failure(
                    spec,
                    step,
                    Errno::from_raw(i32::from_ne_bytes([a, b, c, d])),
                    &why,
                ))
            }
            Err(_) => ExecResult::NotYet,
        }
    }
}

impl AsFd for Starting {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.answer.as_fd()
    }
}

const NUL: &str = "command or environment holds a NUL character";

/// The command and its environment, checked for NUL characters.
struct Program {
    argv: Vec<CString>,
    env: BTreeMap<String, String>,
}

impl Program {
    fn from_spec(spec: &Spec, late: Vec<(String, String)>) -> Result<Self, Failure> {
        let job = |why: &str| Failure::permanent(why.to_owned());
        let text = |text: String| CString::new(text).map_err(|_| job(NUL));
        if spec.argv.is_empty() {
            return Err(job("argv is empty"));
        }
        let mut env: BTreeMap<String, String> = spec.env.iter().cloned().collect();
        env.extend(late);
        Ok(Self {
            argv: spec.argv.iter().cloned().map(text).collect::<Result<_, _>>()?,
            env: match env.iter().any(|(name, value)| name.contains('\0') || value.contains('\0')) {
                true => return Err(job(NUL)),
                false => env,
            },
        })
    }
}

/// Why the child could not execute the command.
struct ExecError {
    step: u8,
    errno: Errno,
    /// An explanation; empty if the errno suffices.
    why: String,
}

impl ExecError {
    fn at(step: u8) -> impl Fn(Errno) -> Self {
        move |errno| Self { step, errno, why: String::new() }
    }

    /// A path that the job needs cannot be used.
    fn of_path(why: String, error: &io::Error) -> Self {
        Self { step: STEP_DIRECTORY, errno: Errno::from_raw(error.raw_os_error().unwrap_or(0)), why }
    }
}

impl From<enter_container::EnterError> for ExecError {
    fn from(enter_container::EnterError { is_jobs, what, error }: enter_container::EnterError) -> Self {
        let step = if is_jobs { STEP_DIRECTORY } else { STEP_RIGHTS };
        Self { step, errno: Errno::from_raw(error.raw_os_error().unwrap_or(0)), why: format!("{what}: {error}") }
    }
}

struct Child<'a> {
    spec: &'a Spec,
    image: Program,
    script: Option<File>,
    checkpoint: Option<RecordedCheckpoint>,
    ends: ChildStdio,
    confinement: Confinement<'a>,
    container: Option<&'a Container>,
}

impl Child<'_> {
    /// Returns only on failure.
    fn exec_command(&mut self) -> Result<Infallible, ExecError> {
        self.prepare().map_err(ExecError::at(STEP_RIGHTS))?;
        let mut env = std::mem::take(&mut self.image.env);
        // Before the output files are created. The shim keeps the agent's umask: a user must not choose the modes of its records.
        if let Some(mask) = env.remove(proto::umask::VARIABLE).as_deref().and_then(proto::umask::parse) {
            umask(Mode::from_raw_mode(mask));
        }
        let (cwd_problem, sinks) = match self.container.zip(self.spec.inside.as_ref()) {
            Some((container, inside)) => {
                // The output files are host paths, which the container may not mount.
                let sinks = effective_user::as_user(self.spec.user.as_ref(), || self.open_sinks())
                    .map_err(enter_container::EnterError::of_machine)??;
                let (start, cwd_problem) = container.enter(self.spec, inside)?;
                self.confinement.drop_privileges().map_err(ExecError::at(STEP_RIGHTS))?;
                chdir(&start).map_err(|error| ExecError {
                    step: STEP_DIRECTORY,
                    errno: errno(error),
                    why: format!("directory {} in image {}: {error}", start.display(), inside.image),
                })?;
                enter_container::settle_home(&mut env, &self.spec.own_dir);
                (cwd_problem, sinks)
            }
            None => {
                self.confinement.drop_privileges().map_err(ExecError::at(STEP_RIGHTS))?;
                (self.enter_directory()?, self.open_sinks()?)
            }
        };
        if self.spec.needs_kfd
            && let Some(why) = rocm::access_error(rocm::KFD_PATH.as_ref(), self.spec.user.as_ref())
        {
            return Err(ExecError { step: STEP_DEVICE, errno: Errno::EACCES, why });
        }
        env.entry("PWD".to_owned()).or_insert_with(|| self.directory(cwd_problem.is_some()).display().to_string());
        let environment_problem = self.activate(&mut env)?;
        if self.spec.terminal && self.spec.tells {
            for why in cwd_problem.iter().chain(&environment_problem) {
                let line = format!("ares: {why}: this shell runs without it\n");
                let _ = rustix::io::write(rustix::stdio::stderr(), line.as_bytes());
            }
        }
        if self.spec.attached.torchrun_defaults {
            let stored = self.script.as_ref().map(|script| job_files::program(Some(script), &self.image.argv[0]));
            let stored = stored.as_ref().and_then(|path| path.to_str().ok()).map(Path::new);
            crate::job::torchrun::add_defaults(&mut env, &self.spec.argv, stored);
        }
        crate::job::tmux::isolate(&mut env, &self.spec.own_dir);
        super::steps::task_setup::apply(&mut env, self.spec.has_amd_gpus);
        super::slurm::set_rss_limit(&env, self.spec.limits.mem_mib);
        let path = env.get("PATH").map_or("", String::as_str);
        let env: Vec<CString> =
            env.iter().filter_map(|(name, value)| CString::new([name, "=", value].concat()).ok()).collect();
        let found = exec_diagnosis::find_in(&self.spec.argv[0], path.as_ref(), Path::new(""));
        let is_broken = found.as_deref().is_some_and(exec_diagnosis::names_no_program);
        if !is_broken {
            sinks.take_output();
            for line in self.spec.start_notice.lines() {
                let _ = rustix::io::write(rustix::stdio::stderr(), format!("ares: {line}\n").as_bytes());
            }
            self.checkpoint.iter().for_each(|checkpoint| checkpoint.warn_if_missing(&self.spec.node));
            self.execute_found(found, &env);
        }
        // execvpe and the explanation search this process's PATH, so it must be the job's.
        // SAFETY: this process has one thread.
        unsafe { std::env::set_var("PATH", path) };
        let run = if is_broken { Err(Errno::ENOENT) } else { self.execute(&env) };
        run.map_err(|errno| {
            let image = self.spec.inside.as_ref().map(|inside| format!("image {}", inside.image));
            let place = image.as_ref().unwrap_or(&self.spec.node);
            ExecError {
                step: STEP_EXEC,
                errno,
                why: exec_diagnosis::explain(&self.spec.argv, errno, place).unwrap_or_default(),
            }
        })
    }

    /// Fast path: each directory that execvpe tries without success costs half an exec. `found`: the first match in
    /// PATH. Returns only on failure.
    fn execute_found(&self, found: Option<PathBuf>, env: &[CString]) {
        let found = found.filter(|_| self.script.is_none());
        if let Some(Ok(path)) = found.map(|path| CString::new(path.into_os_string().into_vec())) {
            let _ = execve(&path, &self.image.argv, env);
        }
    }

    /// Returns only on failure.
    fn execute(&self, env: &[CString]) -> nix::Result<Infallible> {
        let program = job_files::program(self.script.as_ref(), &self.image.argv[0]);
        let script = self.script.as_ref();
        if let Some(argv) = script.and_then(|script| job_files::by_interpreter(script, &program, &self.image.argv)) {
            return execvpe(&argv[0], &argv, env);
        }
        let (mut left, pause) = TEXT_BUSY_RETRIES;
        loop {
            match execvpe(&program, &self.image.argv, env) {
                Err(Errno::ETXTBSY) if self.script.is_some() && left > 0 => left -= 1,
                ended => return ended,
            }
            std::thread::sleep(pause);
        }
    }

    fn open_sinks(&self) -> Result<Sinks, ExecError> {
        let Some(socket) = &self.ends.files else { return Ok(Sinks::default()) };
        Sinks::open(&self.spec.attached, socket).map_err(|(path, error)| {
            let why = format!("its output file {} can't be written on {}: {error}", path.display(), self.spec.node);
            ExecError::of_path(format!("{why}; choose another with --stdout or --stderr"), &error)
        })
    }

    /// Returns why the job's environment is unavailable, if the job can do without it.
    fn activate(&self, env: &mut BTreeMap<String, String>) -> Result<Option<String>, ExecError> {
        match activation::activate(env, self.spec.inside.is_some()) {
            Ok(()) => Ok(None),
            Err(missing) if self.spec.needs_environment => {
                Err(ExecError::of_path(missing.refusal(&self.spec.node), &io::ErrorKind::NotFound.into()))
            }
            Err(missing) => Ok(Some(missing.describe(&self.spec.node))),
        }
    }

    /// Enters the job's directory. Returns why it is unavailable, if the job can do without it.
    fn enter_directory(&self) -> Result<Option<String>, ExecError> {
        if self.spec.cwd_inode != 0 {
            return working_dir::enter(self.spec).map_err(|it| ExecError::of_path(it.why, &it.error));
        }
        if !self.spec.own_cwd {
            chdir(&self.spec.cwd).map_err(errno).map_err(ExecError::at(STEP_DIRECTORY))?;
        }
        Ok(None)
    }

    /// The name under which the working directory was entered. `is_missing`: this node lacks the job's.
    fn directory(&self, is_missing: bool) -> &Path {
        match &self.spec.inside {
            Some(inside) if !inside.workdir.as_os_str().is_empty() => &inside.workdir,
            _ if is_missing => &self.spec.own_dir,
            _ => &self.spec.cwd,
        }
    }

    /// Performs the setup that needs the agent's privileges.
    fn prepare(&self) -> nix::Result<()> {
        setsid()?;
        reset_signal_dispositions();
        SigSet::empty().thread_set_mask()?;
        let ChildStdio { input, output, errors, is_terminal, files: _ } = &self.ends;
        if *is_terminal {
            ioctl_tiocsctty(output).map_err(errno)?;
        }
        if let Some(input) = input.as_ref().or(is_terminal.then_some(output)) {
            rustix::stdio::dup2_stdin(input).map_err(errno)?;
        }
        rustix::stdio::dup2_stdout(output).map_err(errno)?;
        rustix::stdio::dup2_stderr(errors.as_ref().unwrap_or(output)).map_err(errno)?;
        self.confinement.enter()?;
        if self.spec.own_cwd {
            chdir(&self.spec.cwd).map_err(errno)?;
        } else if self.spec.cwd_inode != 0 {
            chdir(&self.spec.own_dir).map_err(errno)?;
        }
        Ok(())
    }
}

/// The agent may have inherited ignored signals. They stay ignored across exec, and a shell script cannot even `trap`
/// them. Uses the raw system call, because libc refuses to reset its two internal signals, which it leaves ignored in
/// spawned processes.
pub fn reset_signal_dispositions() {
    /// A kernel `sigaction` for SIG_DFL. It is all zeros, so the field order does not matter.
    const DEFAULT: [u64; 4] = [0; 4];
    for number in 1..=libc::SIGRTMAX() {
        // SAFETY: the kernel only reads the action, which runs no code of this program. It refuses SIGKILL and SIGSTOP.
        unsafe { libc::syscall(libc::SYS_rt_sigaction, number, DEFAULT.as_ptr(), 0usize, size_of::<u64>()) };
    }
}

/// Attributes a failure to the job or the node. `explanation` comes from the child and may be empty: the shim may be
/// root, so it never inspects the job's paths itself.
fn classify_failure(spec: &Spec, step: u8, errno: Errno, explanation: &str) -> Failure {
    let program = spec.argv.first().map_or("", String::as_str);
    let error = io::Error::from(errno);
    let job = Failure::permanent;
    let directory = || match explanation {
        "" => format!("directory {}: {error}", spec.cwd.display()),
        explanation => explanation.to_owned(),
    };
    match (step, errno) {
        // The file system does not answer at present: another attempt may succeed.
        (STEP_DIRECTORY, Errno::EIO | Errno::ESTALE | Errno::ETIMEDOUT | Errno::EHOSTDOWN | Errno::ENOTCONN) => {
            Failure { node_fault: false, is_permanent: false, why: directory() }
        }
        (STEP_EXEC, Errno::ETXTBSY) => Failure {
            node_fault: false,
            is_permanent: false,
            why: format!("command {program:?} is being written: {error}"),
        },
        (STEP_DEVICE, _) => Failure { is_permanent: false, ..job(explanation.to_owned()) },
        (STEP_DIRECTORY, _) => job(directory()),
        (STEP_EXEC, Errno::ENOENT | Errno::EACCES) if !explanation.is_empty() => job(explanation.to_owned()),
        (STEP_EXEC, Errno::ENOENT) => {
            job(format!("command {program:?} not found (or, for a script, the interpreter that it names)"))
        }
        (STEP_EXEC, Errno::E2BIG) => job(format!("arguments and environment of {program:?} are too large: {error}")),
        (
            STEP_EXEC,
            Errno::EACCES
            | Errno::EPERM
            | Errno::ENOTDIR
            | Errno::EISDIR
            | Errno::ELOOP
            | Errno::ENOEXEC
            | Errno::ENAMETOOLONG
            | Errno::EINVAL
            | Errno::ELIBBAD,
        ) => job(format!("command {program:?} can't be executed: {error}")),
        // The node is at fault, so this text names no path of the job.
        (STEP_EXEC, Errno::ENOMEM | Errno::EAGAIN | Errno::ENFILE) => {
            Failure::node_fault(format!("starting the command: {error}"))
        }
        // Such as EIO, which a truncated executable causes as well as a failing file server.
        (STEP_EXEC, _) => Failure {
            node_fault: false,
            is_permanent: false,
            why: format!("command {program:?} can't be loaded: {error}"),
        },
        _ if !explanation.is_empty() => Failure::node_fault(explanation.to_owned()),
        _ => Failure::node_fault(format!("preparing the rank's process: {error}")),
    }
}
