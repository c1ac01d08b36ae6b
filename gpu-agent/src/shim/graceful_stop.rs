//! Lets a stopped rank save its work. A stop signal at once ends each process that does not catch it. A process that
//! does catch it has work to save, and often needs the others for that: the `tee` that it writes to, or the workers
//! that read its data. So the others get the signal only once the last process that caught it has ended. A shell above
//! such a process is frozen until then, or it would go on with its next command.
//!
//! But some that caught the signal wait for others, and would do so until all are killed. So these get it sooner:
//!
//! | what caught the signal | waits for | which get the signal |
//! |---|---|---|
//! | a shell, which runs its `trap` only then | its programs in the foreground | at once, unless one of them saves its work |
//! | a program that only noted it | a program that it has started | late: it may have told that one in another way |
//!
//! Processes that a user or the job itself has stopped (SIGSTOP) go on: no signal reaches them otherwise, and what saves
//! its work may need them.
//!
//! On a terminal a shell gives each command a group of its own, ignores the signal and ends with its terminal. So there
//! the whole session is told to end, and the shell that its terminal is closed.

use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

use super::isolation::process_scan::descendants;
use super::process_tree::{Process, ProcessTree};

/// Milliseconds between two checks whether the work is saved.
pub const POLL_INTERVAL_MS: u64 = 50;
/// How long a shell's programs have to end by themselves, as the `sleep` in a loop does.
const SHELL_CHILD_TIMEOUT: Duration = Duration::from_millis(300);

/// The processes of one rank that save their work.
#[derive(Debug)]
pub struct GracefulStop {
    signal: Signal,
    group: i32,
    /// As it was before the signal.
    family: ProcessTree,
    savers: Vec<Process>,
    /// They serve the savers, if any, and get the signal after them.
    daemons: Vec<Process>,
    waits: Vec<Wait>,
    /// Others that have the signal.
    told: Vec<i32>,
}

/// A process that caught the signal, and may wait for others.
#[derive(Debug)]
struct Wait {
    saver: Process,
    others: Vec<Process>,
    /// When they get the signal.
    tell_at: Instant,
}

impl Wait {
    fn is_certain(&self, family: &ProcessTree) -> bool {
        let is_known = |pid: &i32| family.0.iter().any(|process| process.pid == *pid);
        // What it has started since saves the work.
        self.saver.is_shell || self.saver.waits_for_child() && descendants(self.saver.pid).iter().all(is_known)
    }
}

impl GracefulStop {
    /// Signals the rank whose first process has this number, and is killed after `grace`. If no process catches the
    /// signal, all get it at once and the result is `None`.
    pub fn begin(first: Pid, signal: Signal, grace: Duration) -> Option<Self> {
        let (group, began) = (first.as_raw(), Instant::now());
        let family = ProcessTree::for_signal(group, signal);
        let savers: Vec<Process> = family.savers(signal).cloned().collect();
        let daemons = family.daemons(group);
        if savers.is_empty() {
            end(daemons.iter(), signal);
            // Reaches also what starts at this moment.
            let _ = killpg(first, signal);
            end(family.0.iter().filter(|it| it.group != group || it.ends_with_terminal(signal)), signal);
            let _ = killpg(first, Signal::SIGCONT);
            return None;
        }
        let wait = |saver: &Process| Wait {
            saver: saver.clone(),
            others: family.awaited(saver),
            tell_at: began + if saver.is_shell { SHELL_CHILD_TIMEOUT } else { grace * 3 / 4 },
        };
        let waits = savers.iter().map(wait).collect();
        let frozen = family.shells_above(&savers, signal);
        // Shells first: a process that they wait for may end at once.
        send(frozen.iter().copied(), Signal::SIGSTOP);
        send(savers.iter().map(|it| it.pid), signal);
        send(family.0.iter().map(|it| it.pid).filter(|pid| !frozen.contains(pid)), Signal::SIGCONT);
        Some(Self { signal, group, family, savers, daemons, waits, told: Vec::new() })
    }

    /// Whether work is still being saved. If not, it signals the rest of the rank.
    pub fn advance(&mut self) -> bool {
        self.savers.retain(Process::is_alive);
        if self.savers.is_empty() {
            let now = ProcessTree::for_signal(self.group, self.signal);
            let is_new = |it: &&Process| now.0.iter().all(|other| other.pid != it.pid);
            let left =
                now.0.iter().chain(self.family.0.iter().chain(&self.daemons).filter(is_new).filter(|it| it.is_alive()));
            end(left.filter(|it| !self.told.contains(&it.pid)), self.signal);
            return false;
        }
        self.tell_awaited();
        true
    }

    fn tell_awaited(&mut self) {
        let now = Instant::now();
        let saves = |process: &Process| self.savers.iter().any(|saver| saver.pid == process.pid);
        let is_due = |wait: &Wait| now >= wait.tell_at && !wait.others.iter().any(saves);
        let (due, later): (Vec<Wait>, Vec<Wait>) = std::mem::take(&mut self.waits).into_iter().partition(is_due);
        for wait in due.iter().filter(|wait| saves(&wait.saver) && wait.is_certain(&self.family)) {
            let others: Vec<&Process> = wait.others.iter().filter(|it| it.is_alive()).collect();
            end(others.iter().copied(), self.signal);
            self.told.extend(others.iter().map(|it| it.pid));
        }
        self.waits = later;
    }
}

/// Signals the processes below this one that catch the signal, but for those that only read data: any other would die of
/// it. False = there is none.
pub fn warn(signal: Signal) -> bool {
    let all = ProcessTree::here();
    let warned: Vec<i32> = all.savers(signal).map(|it| it.pid).collect();
    send(warned.iter().copied(), signal);
    !warned.is_empty()
}

/// Signals these processes to terminate. All get the signal before any stopped one is continued.
fn end<'a>(all: impl Iterator<Item = &'a Process>, signal: Signal) {
    let mut told = Vec::new();
    for process in all {
        let signal = if process.ends_with_terminal(signal) { Signal::SIGHUP } else { signal };
        send(std::iter::once(process.pid), signal);
        told.push(process.pid);
    }
    send(told.into_iter(), Signal::SIGCONT);
}

fn send(pids: impl Iterator<Item = i32>, signal: Signal) {
    for pid in pids {
        let _ = kill(Pid::from_raw(pid), signal);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::process::CommandExt;
    use std::path::Path;
    use std::process::{Command, Stdio};

    use super::*;
    use crate::testing::{command_with_default_signals, wait_until};

    const GRACE: Duration = Duration::from_secs(8);
    const TERM: Signal = Signal::SIGTERM;

    /// The exit code of a command that is stopped once it is ready; `None` = the signal ended it.
    fn stopped(command: &[&str], grace: Duration, is_ready: impl Fn(i32) -> bool) -> Option<i32> {
        let mut rank = command_with_default_signals(command[0]).args(&command[1..]).process_group(0).spawn().unwrap();
        let pid = rank.id() as i32;
        wait_until("it is ready", || is_ready(pid));
        wait_until("all its processes wait", || is_asleep(pid) && descendants(pid).into_iter().all(is_asleep));
        let began = Instant::now();
        let mut saving = GracefulStop::begin(Pid::from_raw(pid), TERM, grace);
        loop {
            if let Some(status) = rank.try_wait().unwrap() {
                return status.code();
            }
            assert!(began.elapsed() < grace, "it saved nothing: {command:?}");
            saving.take_if(|saving| !saving.advance());
            std::thread::sleep(Duration::from_millis(POLL_INTERVAL_MS));
        }
    }

    fn is_asleep(pid: i32) -> bool {
        fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") S "))
    }

    fn sleeps(rank: i32) -> bool {
        let name = |pid: &i32| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        descendants(rank).iter().any(|pid| name(pid) == "sleep\n")
    }

    fn script_stopped(shell: &str, script: &str) -> Option<i32> {
        stopped(&[shell, "-c", script], GRACE, sleeps)
    }

    #[test]
    fn a_job_that_is_stopped_gets_its_signal() {
        // The first one needs a process that is stopped, too.
        let saves = "sleep 0.1 & kill -STOP $!; trap 'wait $!; exit 7' TERM; kill -STOP $$; sleep 60";
        for (script, code) in [(saves, Some(7)), ("kill -STOP $$; sleep 60", None)] {
            let mut rank = Command::new("sh").args(["-c", script]).process_group(0).spawn().unwrap();
            let pid = rank.id() as i32;
            while !fs::read_to_string(format!("/proc/{pid}/stat")).unwrap().contains(") T ") {
                std::thread::sleep(Duration::from_millis(1));
            }
            let saving = GracefulStop::begin(Pid::from_raw(pid), TERM, GRACE);
            assert_eq!(saving.is_some(), code.is_some(), "{script}");
            assert_eq!(rank.wait().unwrap().code(), code, "{script}");
        }
    }

    #[test]
    fn a_script_saves_although_it_waits_for_a_program() {
        for shell in ["sh", "bash"] {
            for waits in ["sleep 60", "x=$(sleep 60)", "sleep 60 | cat", "(sleep 60; exit 1)", "timeout 60 sleep 60"] {
                let script = format!("trap 'exit 7' TERM; {waits}; exit 1");
                assert_eq!(script_stopped(shell, &script), Some(7), "{shell}: {waits}");
            }
            let inner = "sh -c \"trap 'exit 8' TERM; sleep 60; exit 1\"";
            let script = format!("trap 'test $? = 8 && exit 7' TERM; {inner}; exit 1");
            assert_eq!(script_stopped(shell, &script), Some(7), "{shell}: the inner one is the first");
        }
    }

    #[test]
    fn what_a_script_put_behind_itself_is_left_to_it() {
        let dir = tempfile::tempdir().unwrap();
        let stop = dir.path().join("stop").display().to_string();
        let program = format!("(until [ -e '{stop}' ]; do sleep 0.02; done; sleep 0.6; exit 7)");
        let script = format!("trap \"touch '{stop}'; wait \\$p; exit \\$?\" TERM; {program} & p=$!; wait $p; exit 1");
        assert_eq!(script_stopped("sh", &script), Some(7), "it was told in another way, and needs its time");
        let script = "exec > >(cat >/dev/null); trap 'echo a && sleep 0.5 && echo b && exit 7' TERM; sleep 60";
        assert_eq!(script_stopped("bash", script), Some(7), "its last words are read");
    }

    /// With two workers as PyTorch's DataLoader has them.
    const LOADER: &str = r#"
import os, signal, sys, time
parent, workers = os.getpid(), []
for _ in range(2):
    worker = os.fork()
    if not worker:
        for fault in (signal.SIGBUS, signal.SIGSEGV, signal.SIGFPE):
            signal.signal(fault, lambda *_: None)
        signal.signal(signal.SIGTERM, lambda *_: os._exit(1))
        while os.getppid() == parent:
            time.sleep(0.02)
        os._exit(0)
    workers.append(worker)
def save(*_):
    time.sleep(0.6)
    sys.exit(1 if any(os.waitpid(worker, os.WNOHANG)[0] for worker in workers) else 7)
signal.signal(signal.SIGTERM, save)
time.sleep(0.2)
open(sys.argv[1], "w").close()
while True:
    time.sleep(0.02)
"#;

    #[test]
    fn workers_read_on_while_their_program_saves() {
        let dir = tempfile::tempdir().unwrap();
        let (program, ready) = (dir.path().join("loader.py"), dir.path().join("ready").display().to_string());
        fs::write(&program, LOADER).unwrap();
        let program = program.display().to_string();
        let script = format!("trap 'exit $?' TERM; timeout 60 python3 '{program}' '{ready}'; exit 1");
        let commands: [&[&str]; 3] =
            [&["python3", &program, &ready], &["timeout", "60", "python3", &program, &ready], &["bash", "-c", &script]];
        for command in commands {
            assert_eq!(stopped(command, GRACE, |_| Path::new(&ready).exists()), Some(7), "{command:?}");
            fs::remove_file(&ready).unwrap();
        }
    }

    #[test]
    fn a_program_that_only_noted_the_signal_goes_on_before_all_are_killed() {
        let mut shell = Command::new("sh").args(["-c", "cat; exit 0"]).stdin(Stdio::piped()).spawn().unwrap();
        let pid = shell.id() as i32;
        wait_until("it waits for its child", || !descendants(pid).is_empty() && is_asleep(pid));
        let is_seen = Process::read(pid).is_some_and(|shell| shell.waits_for_child());
        shell.wait().unwrap();
        if !is_seen {
            eprintln!(
                "SKIPPED: a_program_that_only_noted_the_signal: the kernel does not tell for what processes wait"
            );
            return;
        }
        let notes = "import signal, subprocess, sys\nnoted = []\nsignal.signal(signal.SIGTERM, lambda *_: noted.append(1))\n\
                     subprocess.run(['sleep', '60'])\nsys.exit(7 if noted else 1)";
        assert_eq!(stopped(&["python3", "-c", notes], GRACE / 2, sleeps), Some(7));
    }
}
