use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use super::*;
use crate::sys::processes::descendants;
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
    let mut saving = GracefulStop::begin(Pid::from_raw(pid), TERM, grace, SignalScope::Auto);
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
fn a_suspended_job_still_receives_the_stop_signal() {
    // The first one needs a process that is stopped, too.
    let saves = "sleep 0.1 & kill -STOP $!; trap 'wait $!; exit 7' TERM; kill -STOP $$; sleep 60";
    for (script, code) in [(saves, Some(7)), ("kill -STOP $$; sleep 60", None)] {
        let mut rank = Command::new("sh").args(["-c", script]).process_group(0).spawn().unwrap();
        let pid = rank.id() as i32;
        while !fs::read_to_string(format!("/proc/{pid}/stat")).unwrap().contains(") T ") {
            std::thread::sleep(Duration::from_millis(1));
        }
        let saving = GracefulStop::begin(Pid::from_raw(pid), TERM, GRACE, SignalScope::Auto);
        assert_eq!(saving.is_some(), code.is_some(), "{script}");
        assert_eq!(rank.wait().unwrap().code(), code, "{script}");
    }
}

#[test]
fn a_scripts_trap_runs_although_it_waits_for_a_foreground_command() {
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
fn a_scripts_background_processes_are_not_signalled() {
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
fn data_loader_workers_keep_running_while_their_parent_saves() {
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
fn a_program_that_defers_the_signal_is_unblocked_before_the_kill() {
    let mut shell = Command::new("sh").args(["-c", "cat; exit 0"]).stdin(Stdio::piped()).spawn().unwrap();
    let pid = shell.id() as i32;
    wait_until("it waits for its child", || !descendants(pid).is_empty() && is_asleep(pid));
    let is_seen = Process::read(pid).is_some_and(|shell| shell.waits_for_child());
    shell.wait().unwrap();
    if !is_seen {
        eprintln!(
            "SKIPPED: a_program_that_defers_the_signal_is_unblocked_before_the_kill: the kernel does not tell for what processes wait"
        );
        return;
    }
    let notes = "import signal, subprocess, sys\nnoted = []\nsignal.signal(signal.SIGTERM, lambda *_: noted.append(1))\n\
                     subprocess.run(['sleep', '60'])\nsys.exit(7 if noted else 1)";
    assert_eq!(stopped(&["python3", "-c", notes], GRACE / 2, sleeps), Some(7));
}

/// Usage: `chain.py NAME:ROLE [COMMAND...]`. Starts the command as a child, and appends its events to `events`.
const CHAIN: &str = r#"
import os, signal, subprocess, sys, time
name, role = sys.argv[1].split(":")
events, signals = os.open("events", os.O_WRONLY | os.O_APPEND), []
def log(event): os.write(events, f"{name}-{event} ".encode())
def handle(*_):
    log("signal")
    signals.append(1)
    if "forwards" in role: time.sleep(0.1); child.terminate()
    if "kills" in role: child.kill()
signal.signal(signal.SIGTERM, handle)
if "other" in role: signal.signal(signal.SIGHUP, handle)
if "leads" in role: os.setpgid(0, 0)
child = subprocess.Popen(sys.argv[2:], start_new_session="detaches" in role) if sys.argv[2:] else open("ready", "w")
if "mirrors" in role and os.WIFSTOPPED(os.waitpid(child.pid, os.WUNTRACED)[1]): os.kill(os.getpid(), signal.SIGSTOP)
while not signals or "stays" in role: time.sleep(0.02)
time.sleep(0.5)
log("saved")
"#;

/// A process tree, in which `run` stands for `chain.py`.
struct Chain {
    dir: tempfile::TempDir,
    first: std::process::Child,
    tree: ProcessTree,
}

impl Chain {
    fn start(script: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("chain.py"), CHAIN).unwrap();
        fs::write(dir.path().join("events"), "").unwrap();
        let script = script.replace("run ", "python3 chain.py ");
        let mut command = command_with_default_signals("setsid");
        let first = command.args(["bash", "-c", &script]).current_dir(&dir).spawn().unwrap();
        wait_until("the innermost process is ready", || dir.path().join("ready").exists());
        let tree = ProcessTree::of(first.id() as i32);
        wait_until("all processes wait", || tree.iter().all(|process| is_asleep(process.pid)));
        Self { dir, first, tree }
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.first.id() as i32)
    }

    fn events(&self) -> String {
        fs::read_to_string(self.dir.path().join("events")).unwrap().trim_end().to_owned()
    }

    /// Returns the events once the first process and all savers have exited.
    fn stop(mut self, scope: SignalScope) -> String {
        let mut stop = GracefulStop::begin(self.pid(), TERM, Duration::from_secs(3_600), scope);
        wait_until("the stop completes", || {
            stop.take_if(|stop| !stop.advance());
            self.first.try_wait().unwrap().is_some() && !self.tree.iter().any(Process::is_alive)
        });
        self.events()
    }
}

impl Drop for Chain {
    fn drop(&mut self) {
        self.tree.iter().filter(|it| it.is_alive()).for_each(|process| process.send(Signal::SIGKILL));
        let _ = self.first.wait();
    }
}

#[test]
fn a_launcher_gets_the_signal_after_its_worker_has_saved() {
    for role in ["forwards", "kills", "detaches"] {
        let events = Chain::start(&format!("exec run a:other,{role} run b:")).stop(SignalScope::Auto);
        assert_eq!(events, "b-signal b-saved a-signal a-saved", "{role}");
    }
}

#[test]
fn each_process_handles_the_stop_signal_once_even_if_its_parent_forwards_it() {
    for script in [
        "exec run a:forwards run b:forwards run c:",
        "trap exit TERM; timeout 600 run a: run b: run c: & wait",
        "exec run a:detaches run b: run c:",
        "trap 'kill $!; wait' TERM; run a: run b:forwards run c: & wait",
    ] {
        let events = Chain::start(script).stop(SignalScope::Auto);
        assert_eq!(["signal", "saved"].map(|event| events.matches(event).count()), [3, 3], "{script}: {events}");
    }
}

#[test]
fn wrapper_scripts_do_not_proceed_while_their_child_saves_a_checkpoint() {
    for (script, expected) in [
        ("trap 'echo cleanup >>events' EXIT; run a: | cat; echo next >>events", "a-signal a-saved cleanup"),
        ("printf '%s\\n' 'run a:' 'echo next >>events' | xargs -I{} sh -c 'exec {}'", "a-signal a-saved"),
        ("exec run a:other sh -c 'run b:; echo next >>events'", "b-signal b-saved a-signal a-saved"),
    ] {
        assert_eq!(Chain::start(script).stop(SignalScope::Auto), expected, "{script}");
    }
}

#[test]
fn a_parent_saves_although_its_childs_handler_never_exits() {
    for (script, grace_s) in [("exec run a: run b:stays", 3_600), ("exec run a:other run b:stays", 2)] {
        let chain = Chain::start(script);
        let mut stop = GracefulStop::begin(chain.pid(), TERM, Duration::from_secs(grace_s), SignalScope::Auto).unwrap();
        wait_until("the parent saves", || stop.advance() && chain.events().contains("a-saved"));
    }
}

#[test]
fn the_first_and_all_signal_scopes_ignore_process_roles() {
    assert_eq!(Chain::start("exec run a:other run b:").stop(SignalScope::First), "a-signal a-saved b-signal b-saved");
    let chain = Chain::start("exec run a:other,detaches run b:stays");
    assert!(GracefulStop::begin(chain.pid(), TERM, GRACE, SignalScope::All).is_none());
    wait_until("both have the signal", || chain.events().matches("signal").count() == 2);
}

#[test]
fn a_warning_signal_reaches_each_signal_handler_once() {
    for scope in [SignalScope::Auto, SignalScope::First] {
        let chain = Chain::start("exec run a:other,forwards,stays run b:");
        let mut warning = warn(&chain.tree, chain.pid(), TERM, scope).unwrap();
        wait_until("the child saves", || !warning.advance() && chain.events().contains("b-saved"));
        assert_eq!(chain.events(), "a-signal b-signal b-saved", "{scope:?}");
    }
}

#[test]
fn a_warning_reaches_a_worker_in_its_own_process_group_once() {
    for script in ["exec run a:other,forwards,stays run b:leads", "exec run a:other,forwards,stays,detaches run b:"] {
        let chain = Chain::start(script);
        let mut warning = warn(&chain.tree, chain.pid(), TERM, SignalScope::Auto).unwrap();
        wait_until("the child saves", || !warning.advance() && chain.events().contains("b-saved"));
        assert_eq!(chain.events().matches("b-signal").count(), 1, "{script}");
    }
}

#[test]
fn a_warning_signal_does_not_disturb_or_suspend_parent_processes() {
    for (script, scope, last) in [
        ("set -m; trap : TERM; run a:; echo status-$? >>events", SignalScope::Auto, "status-0"),
        ("exec run a:mirrors run b:", SignalScope::Auto, "a-saved"),
        ("run a:; echo status-$? >>events", SignalScope::First, "status-0"),
    ] {
        let chain = Chain::start(script);
        let mut warning = warn(&chain.tree, chain.pid(), TERM, scope).unwrap();
        wait_until(script, || !warning.advance() && chain.events().contains(last));
    }
}
