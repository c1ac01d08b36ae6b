//! A job does what its user meant, or is refused: its variables, its sweep's values, and the keys of `ares.toml`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::harness::{Cluster, Ran};
use crate::jobs::submission_context::in_dir;

const USAGE: i32 = 2;

struct Project {
    cluster: Cluster,
    root: PathBuf,
    /// The user's variables.
    env: Vec<(String, String)>,
}

impl Project {
    fn new() -> Self {
        let cluster = Cluster::with_gpu_node();
        fs::create_dir(cluster.path("project")).expect("a directory");
        let root = cluster.path("project").canonicalize().expect("it exists");
        Self { cluster, root, env: Vec::new() }
    }

    fn write(&self, name: &str, text: &str) {
        write_executable(&self.root.join(name), text);
    }

    fn set(&mut self, name: &str, value: &str) {
        self.env.push((name.to_owned(), value.to_owned()));
    }

    /// Activates an environment whose `python3` prints "own".
    fn activate(&mut self) {
        let bin = self.cluster.path("venv/bin");
        fs::create_dir_all(&bin).expect("a directory");
        write_executable(&bin.join("python3"), "#!/bin/sh\necho own\n");
        self.set("VIRTUAL_ENV", &self.cluster.path("venv").display().to_string());
        self.set("PATH", &format!("{}:/usr/bin:/bin", bin.display()));
    }

    fn ares(&self, line: &str) -> Ran {
        let words = shlex::split(line).expect("whole quotes");
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let env: Vec<(&str, &str)> = self.env.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        in_dir(&self.cluster, &self.root, &words, &env)
    }

    fn output(&self, line: &str) -> String {
        self.ares(line).ok().out.trim_end().to_owned()
    }
}

fn write_executable(path: &Path, text: &str) {
    fs::write(path, text).expect("a file");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("a mode");
}

#[test]
fn a_job_gets_what_its_users_shell_would_give_it_or_is_refused() {
    let mut project = Project::new();
    for (name, value) in [("LR", "0.5"), ("UNREAD", "1"), ("MY_TOKEN", "hush"), ("NCCL_ALGO", "Ring")] {
        project.set(name, value);
    }
    project.write("train.sh", "#!/bin/sh\necho ${LR:-0.001} $(printenv UNREAD NCCL_ALGO)\n");
    for command in ["train.sh", "-- ./train.sh", "--upload -- sh -c 'cd . && sh train.sh'"] {
        assert_eq!(project.output(&format!("run {command}")), "0.5 Ring", "{command}");
    }
    assert_eq!(project.output("run --export none train.sh"), "0.001");

    let secret = "-- sh -c 'echo $MY_TOKEN'";
    for verb in ["run", "submit", "dev", "service deploy s --ready /"] {
        assert!(!project.ares(&format!("{verb} {secret}")).code(USAGE).err.contains("hush"));
    }
    assert_eq!(project.output(&format!("run --export MY_TOKEN {secret}")), "hush");

    project.activate();
    assert_eq!(project.output("run -- python3 -V"), "own");
    project.write("main.py", "#!/usr/bin/env python3\n");
    for command in ["-- python3 -V", "--export LR -- sh -c 'timeout 9 python3 -V'", "main.py"] {
        project.ares(&format!("run --upload {command}")).code(USAGE);
    }
    assert_eq!(project.output("run --upload --export VIRTUAL_ENV -- python3 -V"), "own");
    assert_ne!(project.output("run --upload --export none -- python3 -V"), "own");
    project.ares("run --upload -- true").ok();

    // The same Python, in PATH without an activation.
    project.set("VIRTUAL_ENV", "");
    assert_eq!(project.output("run -- sh -c 'python3 -V'"), "own");
    project.set("HOME", &project.cluster.path("venv").display().to_string());
    let id = project.output("submit --hold -- python3 main.py");
    fs::remove_dir_all(project.cluster.path("venv")).expect("it is ours");
    project.ares(&format!("release {id}")).ok();
    project.ares(&format!("wait {id}")).code(1);
}

#[test]
fn only_a_worker_of_several_is_told_so_and_a_time_limit_needs_a_unit() {
    let project = Project::new();
    let local_rank = "-- sh -c 'echo ${LOCAL_RANK-unset}'";
    for (options, wanted) in [("", "unset"), ("--ranks-per-node 4", "0"), ("--rank-variables on", "0")] {
        assert_eq!(project.output(&format!("run --gpus 4 {options} {local_rank}")), wanted, "{options}");
    }
    assert_eq!(project.output("run -- sh -c 'echo $RANK of $WORLD_SIZE'"), "0 of 1");

    project.write("job.sh", "#!/bin/sh\n#ARES -t 90\ntrue\n");
    project.write("job.toml", "time-limit = 90\n");
    for line in [
        "submit -t 90 -- true",
        "run --time-limit=90 -- true",
        "submit job.sh",
        "submit --file job.toml -- true",
        "tenant set default --max-limit 90",
        "partition set short --default-limit 90",
        "reservation create demo --nodes gpus --duration 90",
    ] {
        project.ares(line).code(USAGE).says(&["90m"]);
    }
}

#[test]
fn a_sweeps_tasks_run_with_the_values_that_its_table_shows() {
    let project = Project::new();
    project.write("grid.json", r#"[{"amp": true, "lr": 1}, {"amp": false, "lr": 2}, {"amp": null, "lr": 3}]"#);
    let id = project.output("submit --from-json grid.json -- echo got");
    project.ares(&format!("wait {id}")).ok();
    let table = project.ares(&format!("show {id} --tasks -o json")).json();
    let wanted = [
        ("got --amp --lr=1", Value::from(true)),
        ("got --amp=false --lr=2", false.into()),
        ("got --lr=3", Value::Null),
    ];
    for (index, (arguments, shown)) in wanted.into_iter().enumerate() {
        assert_eq!(project.output(&format!("logs {id}_{index}")), arguments);
        assert_eq!(table[index]["parameters"]["amp"], shown, "{table}");
    }
    project.ares(&format!("resubmit {id} -- sh -c 'echo got'")).code(USAGE);
    project.ares(&format!("resubmit {id} -- sh -c 'echo \"$@\"' sh")).ok();
}

/// A key with its value, the flags that say the same, and options that both need.
const KEYS: &[(&str, &str, &str)] = &[
    ("after = 'afterany:1'", "--after afterany:1", ""),
    ("array = '0-3%2'", "--array 0-3%2", ""),
    ("begin = '2099-01-01T00:00:00Z'", "--begin 2099-01-01T00:00:00Z", ""),
    ("chdir = 'sub'", "--chdir sub", ""),
    ("checkpoint-signal = 'USR1'", "--checkpoint-signal USR1", ""),
    ("constraint = 'ssd'", "--constraint ssd", "--wait-for-nodes"),
    ("cores = 2", "--cores 2", ""),
    ("deadline = '2099-01-01T00:00:00Z'", "--deadline 2099-01-01T00:00:00Z", ""),
    ("device = ['fpga:2']", "--device fpga:2", "--wait-for-nodes"),
    ("each-line = 'items'", "--each-line items", ""),
    ("exclude = ['gpus']", "--exclude gpus", "--wait-for-nodes"),
    ("from-json = 'items'", "--from-json items", ""),
    ("gpu-ids = 'index'", "--gpu-ids index", ""),
    ("gpu-mem = '4G'", "--gpu-mem 4G", ""),
    ("gpu-type = ['v100']", "--gpu-type v100", "--gpus 1"),
    ("gpus = 2", "--gpus 2", ""),
    ("gpus-per-node = 2", "--gpus-per-node 2", ""),
    ("hold = true", "--hold", ""),
    ("image = 'debian'", "--image debian", "--wait-for-nodes"),
    ("input = ['1:out']", "--input 1:out", ""),
    ("kill-grace = '9s'", "--kill-grace 9s", ""),
    ("label = { a = 'b' }", "--label a=b", ""),
    ("lease-ttl = '9m'", "--lease-ttl 9m", ""),
    ("mail-type = ['END']", "--mail-type END", ""),
    ("mail-user = 'a@example.org'", "--mail-user a@example.org", "--mail-type END"),
    ("mem = '2G'", "--mem 2G", ""),
    ("min-bandwidth = '9GB/s'", "--min-bandwidth 9GB/s", "--gpus 2"),
    ("min-gpu-mem = '9G'", "--min-gpu-mem 9G", "--gpus 1"),
    ("mix-types = true", "--mix-types", "--gpus 1"),
    ("mount = ['sub:/data:ro']", "--mount sub:/data:ro", "--image debian --wait-for-nodes"),
    ("name = 'n'", "--name n", ""),
    ("nice = 5", "--nice 5", ""),
    ("no-requeue = true", "--no-requeue", ""),
    ("nodelist = ['gpus']", "--nodelist gpus", ""),
    ("nodes = 2", "--nodes 2", "--wait-for-nodes"),
    ("open-mode = 'append'", "--open-mode append", "--stdout out"),
    ("partition = 'other'", "--partition other", ""),
    ("persist = true", "--persist", "--upload=."),
    ("priority = -1", "--priority -1", ""),
    ("priority-class = 'low'", "--priority-class low", ""),
    ("rank-variables = 'on'", "--rank-variables on", ""),
    ("ranks-per-node = 2", "--ranks-per-node 2", ""),
    ("ready = '/health'", "--ready /health", ""),
    ("reservation = 'demo'", "--reservation demo", ""),
    ("retries = 7", "--retries 7", ""),
    ("retry-initial = '7s'", "--retry-initial 7s", ""),
    ("retry-max = '7m'", "--retry-max 7m", ""),
    ("retry-multiplier = 1.5", "--retry-multiplier 1.5", ""),
    ("retry-on = [1, 75]", "--retry-on 1,75", ""),
    ("signal = 'USR1@2m'", "--signal USR1@2m", "-t 1h"),
    ("signal-scope = 'all'", "--signal-scope all", ""),
    ("stall-file = 'log'", "--stall-file log", ""),
    ("stall-pattern = '^step'", "--stall-pattern ^step", ""),
    ("stall-startup = '9m'", "--stall-startup 9m", ""),
    ("stall-timeout = '9m'", "--stall-timeout 9m", ""),
    ("stderr = 'err'", "--stderr err", ""),
    ("stdout = 'out'", "--stdout out", ""),
    ("tenant = 'lab'", "--tenant lab", ""),
    ("time-limit = '9m'", "--time-limit 9m", ""),
    ("topology = 'rack:prefer'", "--topology rack:prefer", ""),
    ("upload = 'sub'", "--upload=sub", ""),
    ("wait-for-nodes = true", "--wait-for-nodes", ""),
    ("workdir = '/w'", "--workdir /w", "--image debian --wait-for-nodes"),
    ("anywhere = true", "--anywhere", ""),
    ("cluster = ['other']", "--cluster other", ""),
    ("data = ['set:9GiB']", "--data set:9GiB", "--anywhere"),
    ("max-price = 2.5", "--max-price 2.5", "--anywhere"),
    ("region = 'eu'", "--region eu", ""),
    ("return-after = '9m'", "--return-after 9m", "--anywhere"),
];

/// The cluster returns no variable's value, so these jobs run, with and without an upload.
const VARIABLE_KEYS: &[(&str, &str)] = &[
    ("env = { LR = 1 }", "--env LR=1"),
    ("env-file = 'sub/vars'", "--env-file sub/vars"),
    ("export = ['LR']", "--export LR"),
    ("export = ['L*']", "--export L*"),
    ("export = ['VIRTUAL_ENV']", "--export VIRTUAL_ENV"),
    ("export = 'all'", "--export all"),
    ("export = 'none'", "--export none"),
    ("export = ['none', 'LR']", "--export none,LR"),
];

impl Project {
    /// The stored job, or the code of its refusal.
    fn stored(&self, file: &str, options: &str) -> Result<proto::v1::JobSpec, i32> {
        self.write("ares.toml", file);
        let ran = self.ares(&format!("submit {options} -- true"));
        if ran.code != 0 {
            return Err(ran.code);
        }
        Ok(self.cluster.job(ran.out.trim_end()).spec.expect("a job has one"))
    }
}

#[test]
fn every_key_of_a_project_does_what_its_flag_does() {
    let mut project = Project::new();
    fs::create_dir(project.root.join("sub")).expect("a directory");
    project.write("sub/vars", "LR=2\n");
    project.write("items", "[1, 2]\n");
    project.write(".aresignore", "ares.toml\n");
    project.ares("submit --hold -- true").ok();
    for line in [
        "tenant create lab",
        "license set fpga 4",
        "partition set main --default",
        "partition set other",
        "priority create low --value -5",
        "reservation create demo --nodes gpus --start now+1h --duration 1h",
    ] {
        project.ares(line).ok();
    }
    // On a drained node, no job starts.
    project.ares("node drain gpus").ok();
    for (key, flags, common) in KEYS {
        let by_flag = project.stored("", &format!("{flags} {common}"));
        assert_eq!(project.stored(key, common), by_flag, "{key}");
        assert_ne!(project.stored("", common), by_flag, "{key}");
    }

    project.ares("cancel --me").ok();
    project.ares("node resume gpus").ok();
    project.set("LR", "0.5");
    project.activate();
    let command = "-t 5m -- sh -c 'env | grep -e ^LR= -e ^VIRTUAL_ENV= -e ^PATH=.*venv | sed s/:.*// | sort'";
    for (key, flags) in VARIABLE_KEYS {
        for common in ["", "--upload=."] {
            project.write("ares.toml", "");
            let by_flag = project.output(&format!("run {flags} {common} {command}"));
            project.write("ares.toml", key);
            assert_eq!(project.output(&format!("run {common} {command}")), by_flag, "{key} {common}");
        }
    }

    let schema: Value = serde_json::from_str(include_str!("../../../docs/job.schema.json")).expect("JSON");
    let keys: BTreeSet<&str> = schema["properties"].as_object().expect("keys").keys().map(String::as_str).collect();
    let entries = KEYS.iter().map(|(entry, ..)| entry).chain(VARIABLE_KEYS.iter().map(|(entry, _)| entry));
    let tested = entries.filter_map(|entry| entry.split(' ').next());
    assert_eq!(keys, tested.chain(["command", "script", "start"]).collect(), "these three have no flag");
}
