//! Tests the local cluster's partition and upgrade scripts, invoked as a user would.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use jepsen_style_tests::cluster::process::ares;
use test_cluster::wait;

struct Scripts {
    dir: tempfile::TempDir,
}

impl Scripts {
    /// A cluster of three.
    fn up() -> Self {
        let scripts = Self { dir: tempfile::Builder::new().prefix("ares scripts ").tempdir().expect("a directory") };
        scripts.done("up", &[]);
        scripts
    }

    fn run(&self, script: &str, args: &[&str]) -> Output {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster-scripts").join(script);
        let mut command = Command::new(path);
        command.args(args).env("ARES_DIR", self.place()).env("ARES_BIN", ares());
        command.output().expect("the script starts")
    }

    fn place(&self) -> PathBuf {
        self.dir.path().join("cluster")
    }

    /// What a script that succeeds prints.
    fn done(&self, script: &str, args: &[&str]) -> String {
        let output = self.run(script, args);
        assert!(output.status.success(), "{script} {args:?}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// What a script that fails says.
    fn refused(&self, script: &str, args: &[&str]) -> String {
        let output = self.run(script, args);
        assert!(!output.status.success(), "{script} {args:?}: {output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// A command of the command line in the cluster's environment.
    fn ares(&self, line: &str) -> (bool, String) {
        let script = format!("source '{}/env' && ares {line}", self.place().display());
        let output = Command::new("bash").args(["-c", &script]).output().expect("bash starts");
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Terms and addresses of the replicas that say they lead, the newest last.
    fn leaders(&self) -> Vec<(u64, String)> {
        let (_, text) = self.ares("cluster status -o json");
        let all: Vec<serde_json::Value> = serde_json::from_str(&text).unwrap_or_default();
        let leads = all.iter().filter(|one| one["role"] == "LEADER");
        let mut leaders: Vec<_> =
            leads.map(|one| (one["term"].as_u64().unwrap_or(0), one["address"].to_string())).collect();
        leaders.sort();
        leaders
    }

    fn until(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        let held = wait::poll(wait::TIMEOUT, || holds(self).then_some(()));
        assert!(held.is_some(), "not in time: {what}; {:?}", self.leaders());
    }
}

impl Drop for Scripts {
    fn drop(&mut self) {
        let output = self.run("down", &["--purge"]);
        if !output.status.success() {
            eprintln!("the cluster is not down: {output:?}");
        }
    }
}

#[test]
fn the_down_script_leaves_podmans_pause_process_running() {
    let dir = tempfile::tempdir().expect("a directory");
    let at = |name: &str| dir.path().join(name);
    for name in ["cluster", "libpod/tmp"] {
        std::fs::create_dir_all(at(name)).expect("a directory");
    }
    std::fs::write(at("cluster/.ares-cluster"), "").expect("a file");
    std::os::unix::fs::symlink("/bin/sh", at("podman")).expect("a link");
    let mut pause = Command::new(at("podman")).stdin(std::process::Stdio::piped()).spawn().expect("it starts");
    std::fs::write(at("libpod/tmp/pause.pid"), pause.id().to_string()).expect("a file");
    let mut down = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster-scripts/down"));
    let output = down.env("ARES_DIR", at("cluster")).env("XDG_RUNTIME_DIR", dir.path()).output().expect("it starts");
    let has_stayed = pause.try_wait().expect("its status").is_none();
    // This closes its input.
    pause.wait().expect("it ends");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(
        has_stayed && output.status.success() && printed.contains(&format!("Process {} stays", pause.id())),
        "{printed}"
    );
}

fn links_can_be_cut() -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("links can be cut by root alone".to_owned());
    }
    let probe = Command::new("iptables").args(["-w", "-S", "OUTPUT"]).output().map_err(|error| error.to_string())?;
    if probe.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&probe.stderr).into_owned()) }
}

#[test]
fn the_partition_script_isolates_the_leader_until_links_are_healed() {
    if let Err(why) = links_can_be_cut() {
        eprintln!("SKIPPED: no link was cut, that needs root and iptables: {why}");
        return;
    }
    let scripts = Scripts::up();
    let first = scripts.leaders().pop().expect("one leads");
    let printed = scripts.done("partition", &["leader"]);
    assert!(printed.contains("the leader, and r"), "{printed}");
    scripts.until("another leads", |scripts| {
        scripts.leaders().last().is_some_and(|last| last.0 > first.0 && last.1 != first.1)
    });
    assert!(scripts.ares("submit -- true").0, "the others take jobs");
    assert!(scripts.done("partition", &["--heal"]).starts_with("4 broken links"));
    scripts.until("one leads", |scripts| scripts.leaders().len() == 1);

    let printed = scripts.done("partition", &["r1", "--from", "r2", "--one-way"]);
    assert_eq!(printed, "r1 reaches r2 no more; they reach it.\n");
    assert!(scripts.refused("partition", &["r1", "--from", "r1"]).contains("it is another replica: r2 r3"));
    assert!(scripts.refused("partition", &["r9"]).contains("there is no 'r9'"));
    scripts.done("down", &[]);
    let rules = Command::new("iptables").args(["-w", "-S", "OUTPUT"]).output().expect("it was there");
    assert!(!String::from_utf8_lossy(&rules.stdout).contains("ares:"), "down makes links whole: {rules:?}");
}

#[test]
fn an_agent_that_root_joins_runs_jobs_as_root_only_while_the_cluster_is_roots_alone() {
    if !rustix::process::geteuid().is_root() {
        return eprintln!("SKIPPED: the jobs of an agent that root joins, which needs root");
    }
    let scripts = Scripts { dir: tempfile::tempdir().expect("a directory") };
    let refuses_jobs = |node: &str| {
        let (is_listed, node) = scripts.ares(&format!("nodes {node} -o json"));
        is_listed && node.contains("ROOT_JOBS")
    };
    let join = |node| scripts.run("join", &["--name", node, "--gpus", "sim:rtx4090x8", "--", "--containers", "off"]);
    scripts.done("up", &["--replicas", "1"]);
    assert!(join("m1").status.success());
    assert_eq!(scripts.ares("run -- id -u"), (true, "0\n".to_owned()));

    // The cluster is private to another account.
    let give_to = |uid| std::os::unix::fs::chown(scripts.place().join("accounts"), Some(uid), None).expect("root may");
    give_to(61_001);
    join("m2");
    scripts.until("the second agent refuses jobs", |_| refuses_jobs("m2"));
    give_to(0);

    assert!(!refuses_jobs("m1"));
    scripts.run("up", &["--allow-accounts", "all"]);
    scripts.until("the first agent refuses jobs", |_| refuses_jobs("m1"));
}

/// Its directory was renamed, and its last job ended while it was away: the cluster knows the machine by its old name until then.
#[test]
fn up_starts_all_agents_after_an_agent_directory_is_renamed() {
    let scripts = Scripts::up();
    let rights = if rustix::process::geteuid().is_root() { &["--allow-root-jobs"][..] } else { &[] };
    for name in ["m1", "m2"] {
        let machine = ["--name", name, "--gpus", "sim:rtx4090x8"];
        scripts.done("join", &[&machine[..], rights].concat());
    }
    let gate = tempfile::NamedTempFile::new().expect("a temporary file");
    gate.as_file().lock().expect("locked");
    let (submitted, job) = scripts.ares(&format!("submit --nodelist m1 -- flock {} true", gate.path().display()));
    assert!(submitted);
    scripts.until("the job runs", |scripts| scripts.ares(&format!("show {}", job.trim())).1.contains("RUNNING"));
    for name in ["m1", "m2"] {
        scripts.done("kill", &[name]);
    }
    gate.as_file().unlock().expect("unlocked");
    let agents = scripts.place().join("agents");
    let has_ended = |_: &Scripts| {
        let attempts = std::fs::read_dir(agents.join("m1/data/attempts")).expect("it ran there").flatten();
        attempts.map(|attempt| attempt.path().join("0/exit")).any(|exit| exit.exists())
    };
    scripts.until("the job has ended", has_ended);
    std::fs::rename(agents.join("m1"), agents.join("m0")).expect("renamed");
    scripts.done("up", &[]);
    let (_, nodes) = scripts.ares("nodes -o name");
    assert!(["m1", "m2"].iter().all(|name| nodes.lines().any(|line| line == *name)), "{nodes}");
    assert!(scripts.ares(&format!("wait {}", job.trim())).0, "its end was told");
}

#[test]
#[ignore = "in the faults group"]
fn a_rolling_upgrade_restarts_agents_last_and_keeps_jobs_running() {
    let scripts = Scripts::up();
    let (_, servers) = scripts.ares("cluster status -o name");
    let server = servers.lines().next().expect("an address").to_owned();
    scripts.done("join", &[&server, "--name", "m1", "--gpus", "sim:rtx4090x8"]);
    let (submitted, job) = scripts.ares("submit -- sleep 25");
    assert!(submitted);
    scripts.until("the job runs", |scripts| scripts.ares(&format!("show {}", job.trim())).1.contains("RUNNING"));
    let wrong = scripts.refused("upgrade", &["/bin/false"]);
    assert!(wrong.contains("does not tell its version"), "{wrong}");

    let printed = scripts.done("upgrade", &[ares().to_str().expect("a plain path")]);
    let order: Vec<&str> =
        printed.lines().filter_map(|line| line.split_once(" runs ares ").map(|(name, _)| name)).collect();
    assert_eq!(order.len(), 4, "{printed}");
    assert_eq!(order[3], "Agent m1", "agents come last: {printed}");
    assert!(scripts.ares(&format!("wait {}", job.trim())).0, "it succeeds");
    let (_, shown) = scripts.ares(&format!("show {} -o json", job.trim()));
    let shown: serde_json::Value = serde_json::from_str(&shown).expect("JSON");
    assert_eq!(shown["result"]["attempt"], 1, "{shown}");
}
