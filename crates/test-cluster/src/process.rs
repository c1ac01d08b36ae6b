//! Daemons, commands and the processes that they leave behind.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// How much of each daemon's log a failing test prints.
const LOG_TAIL_LINES: usize = 40;

/// A daemon whose output is appended to a log file. It is killed when dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    pub fn start(command: Command, log: &Path) -> Self {
        Self::start_with(command, log, Command::spawn)
    }

    /// Starts the command through `spawn`, which may enter namespaces first.
    pub fn start_with(mut command: Command, log: &Path, spawn: impl FnOnce(&mut Command) -> io::Result<Child>) -> Self {
        let open = || File::options().create(true).append(true).open(log).expect("the log opens");
        command.stdout(open()).stderr(open());
        let child = spawn(&mut command).unwrap_or_else(|error| panic!("{}: {error}", command.get_program().display()));
        Self { child, log: log.to_owned() }
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Does nothing if the process has exited.
    pub fn signal(&self, signal: Signal) {
        let _ = kill_process(self.pid(), signal);
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends SIGTERM and returns the [`exit_code`].
    pub fn terminate(&mut self, timeout: Duration) -> Result<i32, String> {
        self.signal(Signal::TERM);
        self.ended(timeout)
    }

    /// Waits for the process to exit, and returns its [`exit_code`].
    pub fn ended(&mut self, timeout: Duration) -> Result<i32, String> {
        wait_timeout(&mut self.child, timeout)
            .map(exit_code)
            .ok_or_else(|| format!("it did not end within {timeout:?}; its log:\n{}", self.log_text()))
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// The state letter in /proc, such as `T` for stopped.
    pub fn state(&self) -> Option<char> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid())).ok()?;
        stat.rsplit_once(") ")?.1.chars().next()
    }

    pub fn log_text(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    fn print_log_tail(&mut self) {
        let status = self.child.try_wait().ok().flatten().map_or("running".to_owned(), |status| status.to_string());
        let text = self.log_text();
        let lines: Vec<&str> = text.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
        eprintln!("--- {} ({status})\n{tail}", self.log.display());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_log_tail();
        }
        self.kill();
    }
}

/// A running command whose output is collected in memory.
#[derive(Debug)]
pub struct Captured {
    pub args: Vec<String>,
    pub child: Child,
    readers: [JoinHandle<Vec<u8>>; 2],
}

impl Captured {
    pub fn start(mut command: Command) -> Self {
        let args = command.get_args().map(|arg| arg.to_string_lossy().into_owned()).collect();
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.unwrap_or_else(|error| panic!("{}: {error}", command.get_program().display()));
        let readers = [drain(child.stdout.take().expect("piped")), drain(child.stderr.take().expect("piped"))];
        Self { args, child, readers }
    }

    /// Waits for the command to exit. After `timeout`, kills it and panics.
    pub fn output(mut self, timeout: Duration) -> Output {
        let Some(status) = wait_timeout(&mut self.child, timeout) else {
            let _ = self.child.kill();
            let _ = self.child.wait();
            // Its descendants may keep the pipes open.
            let output = self.readers.map(|reader| {
                crate::wait::poll(Duration::from_secs(1), || reader.is_finished().then_some(()))?;
                Some(String::from_utf8_lossy(&reader.join().ok()?).into_owned())
            });
            panic!("{:?} did not end within {timeout:?}: {output:?}", self.args);
        };
        let [stdout, stderr] = self.readers.map(|reader| reader.join().expect("the reader doesn't panic"));
        Output { status, stdout, stderr }
    }
}

fn drain(mut pipe: impl Read + Send + 'static) -> JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = pipe.read_to_end(&mut bytes);
        bytes
    })
}

/// Returns `None` if the child is still running after `timeout`.
pub fn wait_timeout(child: &mut Child, timeout: Duration) -> Option<ExitStatus> {
    let deadline = Instant::now() + timeout;
    loop {
        let status = child.try_wait().expect("the child's status");
        if status.is_some() || Instant::now() >= deadline {
            return status;
        }
        // Most commands take less than two intervals of `wait::poll`.
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The exit code as a shell reports it: 128 + N after signal N.
pub fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default())
}

/// Live processes whose arguments match.
pub fn processes(matches: impl Fn(&[String]) -> bool) -> Vec<Pid> {
    let entries = std::fs::read_dir("/proc").expect("/proc is mounted").flatten();
    let matching = entries.filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let line = std::fs::read(entry.path().join("cmdline")).ok()?;
        let args: Vec<String> = String::from_utf8_lossy(&line).split('\0').map(str::to_owned).collect();
        matches(&args).then_some(pid)
    });
    matching.collect()
}

/// Kills the processes whose arguments name a test's temporary directory. Shims outlive their agents by design.
pub fn kill_leftovers(dir: &Path) {
    let dir = dir.display().to_string();
    for pid in processes(|args| args.iter().any(|arg| arg.contains(&dir))) {
        let _ = kill_process(pid, Signal::KILL);
    }
}
