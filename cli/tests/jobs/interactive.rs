//! Terminals of jobs, commands beside them, the output of all their processes, and the signal before a time limit.

mod remote_access;

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, ioctl_tiocsctty, kill_process, setsid};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, Termios, Winsize, tcgetattr, tcsetwinsize};
use test_cluster::{process, wait};

use crate::harness::{Cluster, Running, SOON, run};

/// The binary at a terminal of its own.
pub struct Terminal {
    ares: Child,
    /// The test's end of the pseudo-terminal.
    keys: Arc<File>,
    shown: Arc<Mutex<Vec<u8>>>,
    /// The command's end of the pseudo-terminal, which holds the settings.
    theirs: OwnedFd,
    before: Termios,
}

fn size(rows: u16, columns: u16) -> Winsize {
    Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 }
}

impl Terminal {
    pub fn start(mut command: Command) -> Self {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let ours = openpt(flags).expect("a terminal");
        unlockpt(&ours).expect("it opens");
        let theirs = ioctl_tiocgptpeer(&ours, flags).expect("its other end");
        tcsetwinsize(&ours, size(40, 100)).expect("a size");
        let end = || theirs.try_clone().expect("one more");
        command.stdin(end()).stdout(end()).stderr(end());
        let own_session = || -> std::io::Result<()> {
            setsid()?;
            Ok(ioctl_tiocsctty(rustix::stdio::stdin())?)
        };
        // SAFETY: the two calls are safe between fork and exec.
        let ares = unsafe { command.pre_exec(own_session) }.spawn().expect("ares starts");
        let keys = Arc::new(File::from(ours));
        let shown = Arc::<Mutex<Vec<u8>>>::default();
        let (from, kept) = (Arc::downgrade(&keys), shown.clone());
        std::thread::spawn(move || {
            let (mut piece, soon) = ([0; 4_096], Timespec { tv_sec: 0, tv_nsec: 50_000_000 });
            while let Some(from) = from.upgrade() {
                if poll(&mut [PollFd::new(&*from, PollFlags::IN)], Some(&soon)).is_ok_and(|ready| ready > 0) {
                    let Ok(length @ 1..) = (&*from).read(&mut piece) else { return };
                    kept.lock().unwrap().extend_from_slice(&piece[..length]);
                }
            }
        });
        let before = tcgetattr(&theirs).expect("its settings");
        Self { ares, keys, shown, theirs, before }
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.shown.lock().unwrap()).into_owned()
    }

    fn until(&self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        assert!(wait::poll(SOON, || holds(self).then_some(())).is_some(), "no {what:?} in {}", self.text());
    }

    pub fn shows(&self, text: &str) {
        self.until(text, |terminal| terminal.text().contains(text));
    }

    /// The job has the terminal.
    fn is_taken(&self) -> bool {
        !tcgetattr(&self.theirs).unwrap().local_modes.contains(LocalModes::ICANON)
    }

    fn types(&self, keys: &str) {
        (&*self.keys).write_all(keys.as_bytes()).expect("it takes keys");
    }

    /// Checks that a shell on the terminal responds.
    fn answers(&self) {
        self.until("the job has the terminal", Self::is_taken);
        let begin = self.text().len();
        self.types("echo $((40 + 2))\n");
        self.until("42", |terminal| terminal.text()[begin..].contains("42\r\n"));
    }

    /// The exit code; the terminal is as it was.
    pub fn code(&mut self) -> Option<i32> {
        let status = process::wait_timeout(&mut self.ares, SOON);
        let status = status.unwrap_or_else(|| panic!("it is still running: {}", self.text()));
        let modes = |all: &Termios| (all.input_modes, all.output_modes, all.local_modes);
        assert_eq!(modes(&tcgetattr(&self.theirs).expect("its settings")), modes(&self.before));
        status.code()
    }

    /// The job that was submitted.
    fn job(&self) -> String {
        self.shows(" submitted");
        let text = self.text();
        let job = text.split_once("Job ").and_then(|(_, rest)| rest.split_once(" submitted"));
        job.expect("an id").0.to_owned()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.ares.kill();
        let _ = self.ares.wait();
    }
}

#[test]
fn run_pty_gives_an_interactive_terminal_that_can_be_reattached() {
    let cluster = Cluster::with_gpu_node();
    let shell = || Terminal::start(cluster.command(&["run", "--pty", "--", "sh"]));
    let mut terminal = shell();
    terminal.answers();
    terminal.types("stty size; test -t 0 && test -t 2 && echo $TERM-$((50 + 5))\n");
    terminal.shows("40 100\r\n");
    terminal.shows("-55\r\n");
    terminal.types("test -d r0 && echo here-$((60 + 6))\n");
    terminal.shows("here-66\r\n");
    tcsetwinsize(&*terminal.keys, size(50, 120)).expect("a size");
    terminal.until("the new size", |terminal| {
        terminal.types("stty size\n");
        std::thread::sleep(Duration::from_millis(200));
        terminal.text().contains("50 120\r\n")
    });
    terminal.types("(echo asleep-$((70 + 7)); exec sleep 600)\n");
    terminal.shows("asleep-77\r\n");
    terminal.types("\u{3}");
    terminal.answers();
    terminal.types("exit 3\n");
    assert_eq!(terminal.code(), Some(3), "{}", terminal.text());

    let mut terminal = shell();
    terminal.answers();
    terminal.types("\u{1d}\u{1d}\u{1d}");
    let job = terminal.job();
    terminal.shows(&format!("Reattach with ares attach {job}."));
    assert_eq!(terminal.code(), Some(0));
    let attach = || Terminal::start(cluster.command(&["attach", &job]));
    let mut terminal = attach();
    terminal.answers();
    let mut other = attach();
    other.answers();
    assert_eq!(terminal.code(), Some(5), "the newest caller has it");
    other.types("exit\n");
    assert_eq!(other.code(), Some(0), "{}", other.text());
    cluster.until_state(&job, "SUCCEEDED");
    cluster.ares(&["resubmit", &job]).refused(5, &["had a terminal: start it again with ares run --pty"]);

    let mut terminal = shell();
    terminal.answers();
    kill_process(Pid::from_child(&terminal.ares), Signal::TERM).expect("it runs");
    assert_eq!(terminal.code(), Some(143));
    cluster.until_state(&terminal.job(), "CANCELLED");

    let mut terminal = shell();
    terminal.answers();
    let job = terminal.job();
    terminal.shows("It ends if this terminal closes");
    terminal.keys = Arc::new(File::open("/dev/null").expect("it is there"));
    // The shell may die of the hangup before the cancellation arrives.
    cluster.until("the job has ended", |cluster| ["CANCELLED", "FAILED"].contains(&cluster.job(&job).state.as_str()));

    let mut quiet = Terminal::start(cluster.command(&["run", "-q", "--pty", "--", "sh", "-c", "echo bye; exit 3"]));
    quiet.shows("bye");
    assert!(quiet.code() == Some(3) && !quiet.text().contains("FAILED"), "{}", quiet.text());

    cluster.ares(&["run", "--pty", "--", "sh"]).refused(2, &["a terminal is required"]);
}

#[test]
fn exec_runs_commands_inside_a_running_job() {
    let cluster = Cluster::with_gpu_node();
    let job = cluster.submit(&["--gpus", "2", "--env", "MINE=1"], "sleep 600");
    cluster.until_state(&job, "RUNNING");
    let exec = |options: &[&str], script: &str| {
        cluster.ares(&[&["exec", &job], options, &["--", "sh", "-c", script]].concat())
    };
    let ran = exec(&["--env", "YOURS=2"], "echo $ARES_JOB_ID $MINE $YOURS; echo bad >&2; exit 7").code(7);
    assert_eq!((ran.out.as_str(), ran.err.as_str()), (format!("{job} 1 2\n").as_str(), "bad\n"));
    exec(&[], "kill -9 $$").code(137);
    let gpus = |options: &[&str]| exec(options, "echo $CUDA_VISIBLE_DEVICES").ok().out.trim().split(',').count();
    assert_eq!((gpus(&[]), gpus(&["--gpus", "1"])), (2, 1));
    exec(&["--gpus", "3"], "true").refused(1, &["3 GPUs were requested, but this rank has 2"]);
    exec(&["--chdir", "src"], "true").refused(2, &["is not an absolute path"]);
    cluster.ares(&["exec", &job, "--", "no-such-program"]).refused(1, &["not found"]);
    cluster.ares(&["exec", &job, "--rank", "1", "--", "true"]).refused(3, &["there is no rank 1"]);

    // More input than the flow-control window.
    let input = cluster.path("input");
    std::fs::write(&input, "0123456789abcde\n".repeat(100_000)).expect("written");
    let mut command = cluster.command(&["exec", &job, "--", "cat"]);
    command.stdin(File::open(&input).expect("it is there"));
    assert!(run(command).ok().out == "0123456789abcde\n".repeat(100_000));

    let begun = cluster.path("begun");
    let script = format!("trap 'exit 9' INT; read line; touch '{}'; while :; do sleep 0.05; done", begun.display());
    // Input comes once ares knows that the command runs: only then does it pass signals on.
    let mut command = cluster.command(&["exec", &job, "--", "sh", "-c", &script]);
    command.stdin(File::open(&input).expect("it is there"));
    let runs = Running::start(command);
    cluster.until("it runs", |_| begun.exists());
    runs.signal(Signal::INT);
    runs.ended().code(9);

    let mut terminal = Terminal::start(cluster.command(&["exec", &job, "--pty", "--", "sh"]));
    terminal.answers();
    terminal.types("\u{1d}\u{1d}\u{1d}");
    terminal.shows(&format!("Reattach with ares attach {job} --step 1."));
    assert_eq!(terminal.code(), Some(0));
    let mut terminal = Terminal::start(cluster.command(&["attach", &job, "--step", "1"]));
    terminal.answers();
    terminal.types("exit 4\n");
    assert_eq!(terminal.code(), Some(4));

    let mut terminal = Terminal::start(cluster.command(&["exec", &job, "--pty", "--", "sh"]));
    terminal.answers();
    cluster.ares(&["cancel", &job]).ok();
    cluster.until_state(&job, "CANCELLED");
    terminal.shows(&format!("Job {job} has ended, which stopped this command: cancelled by "));
    assert_eq!(terminal.code(), Some(129));
    exec(&[], "true").refused(5, &["has ended"]);
}

#[test]
fn exec_reports_the_cancellation_that_stopped_its_command() {
    let cluster = Cluster::with_gpu_node();
    let [deaf, begun] = ["deaf", "begun"].map(|name| cluster.path(name));
    let ignores = |mark: &std::path::Path| format!("trap '' TERM; touch '{}'; sleep 60", mark.display());
    let job = cluster.submit(&["--kill-grace", "6s"], &ignores(&deaf));
    cluster.until_state(&job, "RUNNING");
    let exec = |script: &str| Running::start(cluster.command(&["exec", &job, "--", "sh", "-c", script]));
    let killed = exec(&ignores(&begun));
    cluster.until("both run", |_| deaf.exists() && begun.exists());
    cluster.ares(&["cancel", &job]).ok();
    let late = exec(&ignores(&begun));
    for step in [killed, late] {
        step.ended().refused(1, &[&format!("Job {job} "), "which stopped this command: cancelled by "]);
    }
}

#[test]
fn output_of_all_ranks_is_labelled_on_request() {
    let cluster = Cluster::with_nodes();
    let options = ["--ranks-per-node", "2", "--", "sh", "-c", "echo from $RANK"];
    let plain = cluster.ares(&[&["run"], &options[..]].concat()).ok();
    assert_eq!(plain.out, "from 0\n", "as it always was");
    let sorted = |text: &str| {
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort_unstable();
        lines
    };
    let wanted = ["0: from 0", "1: from 1"];
    let all = cluster.ares(&[&["run", "--all-ranks"], &options[..]].concat()).ok();
    assert_eq!(sorted(&all.out), wanted);
    let job = all.err.split(' ').nth(1).expect("Job ID submitted");
    assert_eq!(sorted(&cluster.ares(&["logs", "--all-ranks", job]).ok().out), wanted);
    let mut terminal = Terminal::start(cluster.command(&[&["run"], &options[..]].concat()));
    assert_eq!(terminal.code(), Some(0));
    wanted.iter().for_each(|line| terminal.shows(line));
    terminal.shows("Ctrl-C cancels it; closing the terminal does not.");

    let mut terminal = Terminal::start(cluster.command(&["logs", "--tail", "5", job]));
    assert_eq!(terminal.code(), Some(0));
    terminal.shows("--tail counts bytes; --lines 5 counts lines.");
    progress_is_shown(&cluster);
}

fn progress_is_shown(cluster: &Cluster) {
    let array = cluster.submit(&["--array", "0-3", "--hold"], "true");
    cluster.ares(&["cancel", &format!("{array}_0-1")]).ok();
    let at_a_terminal = |args: &[&str]| {
        let mut command = cluster.command(args);
        command.env("TERM", "xterm");
        Terminal::start(command)
    };
    let (mut waits, mut watches) = (at_a_terminal(&["wait", &array]), at_a_terminal(&["queue", "--watch"]));
    for terminal in [&waits, &watches] {
        terminal.shows("[############............] 2 of 4 tasks have ended");
    }
    cluster.ares(&["release", &array]).ok();
    watches.shows("No jobs are pending or running");
    watches.types("\x03");
    assert_eq!((waits.code(), watches.code()), (Some(130), Some(130)));
}

#[test]
fn a_job_gets_a_signal_before_its_time_limit() {
    let cluster = Cluster::with_gpu_node();
    let saves = "trap 'echo saved; exit 0' USR1; while :; do sleep 0.05; done";
    let ran = cluster.ares(&["run", "-t", "60s", "--signal", "USR1@59s", "--", "sh", "-c", saves]).ok();
    assert_eq!(ran.out, "saved\n");
    let job = cluster.submit(&["--hold", "-t", "2h", "--signal", "USR2"], "true");
    let shown = cluster.json(&["show", &job]);
    assert_eq!(shown["warning"], serde_json::json!({ "signal": 12, "before_ms": 60_000 }), "{shown}");
    cluster.ares(&["show", &job]).ok().shows(&["USR2, 60 s"]);
    let submit = |signal: &str| cluster.ares(&["submit", "-t", "5m", "--signal", signal, "--", "true"]);
    let slurms = submit("B:USR1@120").ok().out;
    let shown = cluster.json(&["show", slurms.trim()]);
    assert_eq!(shown["warning"], serde_json::json!({ "signal": 10, "before_ms": 120_000 }), "{shown}");
    assert_eq!(shown["batch_signal"], true, "{shown}");
    submit("USR1@10m").refused(2, &["the time limit is only 5m"]);
    submit("LOUD@1m").refused(2, &["\"LOUD\" is not a valid signal"]);
    submit("KILL@1m").refused(2, &["--signal is 9"]);
    cluster.ares(&["submit", "--signal", "USR1", "--", "true"]).ok().says(&["Set one with --time-limit"]);
}
