//! Text that users and nodes set never controls the terminal of whoever reads it.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::harness::{Cluster, run};
use crate::jobs::interactive::Terminal;

/// ESC, CR, BEL, a C1 control, a bidi override, and a line of its own.
const CONTROLS: &str = "a\u{1b}[9m\rb\u{7}\u{9b}\u{202e}\nFORGED";
/// For the fields that refuse control characters.
const OVERRIDE: &str = "a\u{202e}b";

/// Each sets a field to TEXT, or is refused. The jobs 1 and 2 exist already.
const SETTERS: &str = "\
submit --hold --name TEXT -- true
submit --hold --label note=TEXT --env NOTE=TEXT --chdir /TEXT --stdout /TEXT -- TEXT TEXT
submit --hold --label TEXT=note -- true
submit --hold --mail-type END --mail-user TEXT -- true
submit --gpus 1 --gpu-type TEXT --wait-for-nodes -- true
submit --constraint note=TEXT --wait-for-nodes -- true
submit --device TEXT:1 --wait-for-nodes -- true
submit --image TEXT --wait-for-nodes -- true
submit --constraint note=TEXT -- true
submit --partition TEXT -- true
submit --retries 0 -- TEXT
sbatch --hold --job-name TEXT --comment TEXT --wrap true
sbatch --hold --partition TEXT --wrap true
hold 2 --reason TEXT
update 2 --set-name TEXT
tenant create TEXT
tenant set lab --owners TEXT --members TEXT
priority create TEXT --value 5
license set TEXT 1
partition set TEXT
partition set short --constraint note=TEXT
reservation create TEXT --nodes n1 --start now+9d --duration 1h
reservation create spring --nodes n1 --start now+8d --duration 1h --users TEXT --reason TEXT
clusters set --name TEXT
clusters set --region TEXT --data TEXT
lock acquire TEXT
service deploy TEXT --ready /health --instances 0..1 -- true
service deploy chat --ready /TEXT --instances 0..1 -- TEXT
service deploy chat --ready /health --instances 0..1 --label note=TEXT -- TEXT
gpu quarantine n1:0 --reason TEXT
node drain n1 --reason TEXT
node resume n1
node drain n1 --reason TEXT";

/// Each fails, and may quote TEXT.
const ERRORS: &str = "\
TEXT
show TEXT
queue --limit TEXT
queue --TEXT
nodes TEXT-
tenant show TEXT-
reservation show TEXT-
submit --file TEXT -- true
submit --tenant TEXT- -- true
fetch 1 TEXT-
sbatch TEXT
squeue --TEXT
squeue --states TEXT
sacct TEXT
scancel TEXT
scontrol show node TEXT-";

const LISTINGS: &str = "\
queue
queue --all --long
queue --by user
queue --by tenant
queue --by gpu-type
queue --by partition
history
history --by user
top --once
nodes
node health
topology n1
tenant list
tenant show lab
priority list
license list
partition list
reservation list
reservation show spring
policy show
clusters
cluster status
service list
service show chat
report usage --by user
report share
report waits
report idle
audit
fetch 1
submit --dry-run --gpus 1 -- true
squeue
squeue --format %j|%u|%k|%r|%R|%Z|%o|%P|%f
squeue --Format Name,Comment,StdOut
sacct --allusers --format JobName%99,User,Comment%99,WorkDir%99,SubmitLine%99
sacct --allusers --parsable2 --format JobName,User,Comment,WorkDir
sinfo
sinfo -R
sinfo -N --format %N|%E|%f
scontrol show job
scontrol show node
scontrol show partition
sacctmgr show account
sacctmgr show association
sshare --all
sprio";

const JOB_DETAILS: [&str; 3] = ["show TEXT", "why TEXT", "seff TEXT"];

/// Programs get these unchanged, so they are escaped on a terminal only.
const DATA: [&str; 6] =
    ["queue -o json", "queue -o jsonl", "history -o csv", "get /jobs/1", "fetch 1 -o name", "squeue --json"];

fn command(cluster: &Cluster, line: &str, text: &str) -> Command {
    let words: Vec<String> = line.split(' ').map(|word| word.replace("TEXT", text)).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    if !"sbatch squeue sacct sacctmgr scancel scontrol sinfo sshare sprio seff".split(' ').any(|it| it == words[0]) {
        return cluster.command(&words);
    }
    let mut command = cluster.command(&words[1..]);
    command.arg0(words[0]);
    command
}

fn has_control(line: &str) -> bool {
    line.contains(['\u{1b}', '\r', '\u{7}', '\u{9b}', '\u{202e}'])
}

/// The exit code. Adds what the command lets through to `leaks`.
fn run_and_inspect(command: Command, leaks: &mut Vec<String>) -> i32 {
    let words = format!("{:?}", command.get_args().collect::<Vec<_>>());
    let ran = run(command);
    let mut lines = ran.out.split('\n').chain(ran.err.split('\n'));
    if let Some(line) = lines.find(|line| has_control(line) || line.starts_with("FORGED")) {
        leaks.push(format!("{words} prints {line:?}"));
    }
    ran.code
}

/// Job 1 has failed and left a file, and job 2 waits.
fn cluster_with_two_jobs() -> Cluster {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &["--gpus", "sim:dgx1-v100", "--label", &format!("note={OVERRIDE}")]);
    cluster.until_ready(1);
    let script = "touch \"$0\"; echo \"RuntimeError: $0\"; exit 1";
    let mut submit =
        cluster.command(&["submit", "--retries=0", "--name", OVERRIDE, "--", "sh", "-c", script, CONTROLS]);
    submit.env("ARES_START", "fresh");
    run(submit).ok();
    cluster.until_state("1", "FAILED");
    cluster.ares(&["submit", "--name", OVERRIDE, "--begin", "now+1h", "--", "true"]).ok();
    cluster.ares(&["tenant", "create", "lab"]).ok();
    cluster
}

#[test]
fn no_command_prints_a_users_control_characters() {
    let cluster = cluster_with_two_jobs();
    let mut leaks = Vec::new();
    for line in SETTERS.lines() {
        if run_and_inspect(command(&cluster, line, CONTROLS), &mut leaks) != 0 {
            run_and_inspect(command(&cluster, line, OVERRIDE), &mut leaks);
        }
    }
    for user in [CONTROLS, OVERRIDE] {
        let mut submit = cluster.command(&["submit", "--hold", "--", "true"]);
        submit.env("USER", user);
        run_and_inspect(submit, &mut leaks);
    }
    for line in ERRORS.lines() {
        assert_ne!(run_and_inspect(command(&cluster, line, CONTROLS), &mut leaks), 0, "{line}");
    }
    for line in LISTINGS.lines() {
        assert_eq!(run_and_inspect(command(&cluster, line, ""), &mut leaks), 0, "{line}");
    }
    for job in cluster.ares(&["queue", "--all", "-o", "name"]).ok().out.lines() {
        for line in JOB_DETAILS {
            assert_eq!(run_and_inspect(command(&cluster, line, job), &mut leaks), 0, "{line}: {job}");
        }
    }
    for line in ["wait 1", "resubmit 1", "cancel 2 --reason TEXT", "cancel --user TEXT", "cancel 2", "wait 2"] {
        run_and_inspect(command(&cluster, line, OVERRIDE), &mut leaks);
    }
    assert!(leaks.is_empty(), "{}", leaks.join("\n"));
}

#[test]
fn data_is_escaped_on_a_terminal_and_unchanged_in_a_pipe() {
    let cluster = cluster_with_two_jobs();
    for line in DATA {
        let mut on_terminal = command(&cluster, line, "");
        // Leaves out progress lines, which have control characters of their own.
        on_terminal.env("TERM", "dumb");
        let mut terminal = Terminal::start(on_terminal);
        terminal.shows(r"\u202e");
        assert_eq!(terminal.code(), Some(0), "{line}");
        assert!(!terminal.text().lines().any(has_control), "{line}: {:?}", terminal.text());
        run(command(&cluster, line, "")).ok().shows(&["\u{202e}"]);
    }
    cluster.ares(&["logs", "1"]).ok().shows(&[CONTROLS]);
}
