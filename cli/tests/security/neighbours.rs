//! Jobs on one node of a secure cluster cannot take each other's temporary files, memory or process IDs.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::accounts::{with, with_users};
use crate::harness::{Cluster, Ran, run, skipped};

type User = (&'static str, u32);
const ALICE: User = ("alice", 52_001);
const BOB: User = ("bob", 52_002);
/// What a job without GPUs reserves.
const SHARE_MIB: u64 = 1_024;

/// A simulated node, so that jobs can reserve its memory without taking this machine's.
struct Site {
    cluster: Cluster,
    program: PathBuf,
}

impl Site {
    fn start(dir: &Path) -> Self {
        let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
        fs::set_permissions(cluster.path(""), Permissions::from_mode(0o755)).unwrap();
        let program = dir.join("ares");
        let mut agent = cluster.command(&["agent", "--name", "n1", "--gpus", "sim:hgx-h100", "--containers", "off"]);
        agent.args(["--join-token", &cluster.token]).arg("--dir").arg(cluster.path("n1"));
        cluster.run_agent("n1", with(Command::new(&program), &agent));
        cluster.until_ready(1);
        Self { cluster, program }
    }

    fn ares_in(&self, dir: &Path, (name, uid): User, args: &[&str]) -> Ran {
        let mut command = with(Command::new(&self.program), &self.cluster.command(args));
        command.current_dir(dir).env("USER", name).env("XDG_CACHE_HOME", "/var/empty").uid(uid).gid(uid);
        command.env("ARES_START", "here");
        run(command)
    }

    fn ares(&self, user: User, args: &[&str]) -> Ran {
        self.ares_in(Path::new("/"), user, args)
    }

    fn run(&self, user: User, options: &[&str], script: &str) -> Ran {
        self.ares(user, &[&["run", "--quiet"], options, &["--", "sh", "-c", script]].concat())
    }

    /// Submits a job that sleeps after the script.
    fn submit(&self, user: User, options: &[&str], script: &str) -> String {
        let script = format!("{script} && echo ready && sleep 600");
        self.ares(user, &[&["submit"], options, &["--", "sh", "-c", &script]].concat()).ok().out.trim().to_owned()
    }

    fn start_job(&self, user: User, options: &[&str], script: &str) -> String {
        let job = self.submit(user, options, script);
        self.cluster.until("its script has run", |_| self.ares(user, &["logs", &job]).out.contains("ready"));
        job
    }

    /// Alice reserves all memory but this much.
    fn reserve_all_but(&self, mib: u64) -> String {
        self.cluster.ares(&["policy", "set", "--cpu-job-share", "1"]).ok();
        self.start_job(ALICE, &["--mem", &format!("{}MiB", self.cluster.nodes()[0].mem_mib - mib)], "true")
    }

    fn assert_out_of_memory(&self, job: &str) {
        self.cluster.until_state(job, "FAILED");
        assert_eq!(self.cluster.json(&["show", job])["attempts"][0]["cause"], "OUT_OF_MEMORY");
        self.ares(BOB, &["wait", job]).code(137).says(&["--mem"]);
    }

    fn lacks_cgroup(&self, resource: &str) -> bool {
        let is_missing = !self.cluster.nodes()[0].enforced[resource].starts_with("cgroup");
        if is_missing {
            skipped(&format!("no cgroup limits {resource} here"));
        }
        is_missing
    }
}

/// Leaves a process that has this much memory.
fn fill(mib: u64) -> String {
    format!("python3 -c \"import os, time; x = b'x' * ({mib} << 20); os.fork() or time.sleep(600)\"")
}

#[test]
fn temporary_files_are_shared_within_a_job_and_end_with_it() {
    with_users(|dir| {
        let site = Site::start(dir);
        let name = format!("private-{}", std::process::id());
        let files = ["/tmp", "/var/tmp", "/dev/shm"].map(|dir| format!("{dir}/{name}"));
        let count = format!("ls {} 2>/dev/null | wc -l", files.join(" "));
        let script = format!(
            "if [ $RANK = 1 ]; then touch {}; fi; until [ $({count}) = 3 ]; do sleep 0.1; done",
            files.join(" ")
        );
        let job = site.start_job(ALICE, &["--nodes", "1", "--ranks-per-node", "2"], &script);
        assert_eq!(site.ares(ALICE, &["exec", &job, "--", "sh", "-c", &count]).ok().out, "3\n");
        for user in [ALICE, BOB] {
            assert_eq!(site.run(user, &[], &count).ok().out, "0\n");
        }
        assert!(files.iter().all(|file| !Path::new(file).exists()));
        // The shim, which is root, reaches its files through this mount point.
        site.run(BOB, &[], "[ $(stat -c %u%a /tmp) = 01777 ]").ok();
        let record = format!("echo >{0} && ares checkpoint done {0}", files[0]);
        site.run(BOB, &[], &record).code(2);
        site.ares(ALICE, &["cancel", &job]).ok();
        site.cluster.until("nothing is left", |cluster| {
            let mut find = Command::new("find");
            find.arg(cluster.path("n1")).args(["-name", "var-tmp", "-o", "-name", "*.trash"]);
            run(find).out.is_empty()
        });
    });
}

#[test]
fn a_job_finds_what_it_names_in_the_nodes_temporary_directories() {
    with_users(|dir| {
        let site = Site::start(dir);
        for top in ["/tmp", "/var/tmp", "/dev/shm"] {
            let own = tempfile::Builder::new().prefix("of alice-").tempdir_in(top).unwrap();
            chown(own.path(), Some(ALICE.1), None).unwrap();
            let path = own.path().to_str().unwrap();
            let links = tempfile::Builder::new().make_in(top, |link| symlink(path, link)).unwrap();
            let script = site.cluster.path("job.sh");
            fs::write(&script, format!("#!/bin/sh\ntouch '{path}/script'\n")).unwrap();
            site.ares(ALICE, &["run", script.to_str().unwrap()]).ok();
            site.ares(ALICE, &["run", "--", "touch", &format!("{path}/argument")]).ok();
            site.ares_in(own.path(), ALICE, &["run", "--", "touch", "directory"]).ok();
            site.run(ALICE, &["--env", &format!("OUT={path}")], "touch \"$OUT/variable\"").ok();
            site.run(ALICE, &[], &format!("touch {}/link", links.path().display())).ok();
            let rest = &path[top.len() + 3..];
            site.run(ALICE, &[], &format!("rest='{rest}'; touch {top}/of\"$rest\"/prefix")).ok();
            site.run(ALICE, &["--stdout", &format!("{path}/output")], "echo a").ok();
            site.run(ALICE, &[], &format!("echo >'{path}/saved' && ares checkpoint done '{path}/saved'")).ok();
            for name in ["script", "argument", "directory", "variable", "link", "prefix", "output", "saved"] {
                assert!(own.path().join(name).exists(), "{name} in {top}");
            }
            if top != "/dev/shm" {
                let script = format!("echo a >'{path}/kept'; mkdir {top}/new-results; echo a >{top}/new-results/a");
                let job = site.ares(ALICE, &["submit", "--", "sh", "-c", &script]).ok().out;
                site.ares(ALICE, &["wait", job.trim()]).ok();
                let shown = site.ares(ALICE, &["show", job.trim(), "-o", "json"]).json();
                assert_eq!(shown["output"]["temporary_paths"], serde_json::json!([format!("{top}/new-results")]));
            }
            site.ares(ALICE, &["run", "--", "true", "--out", links.path().to_str().unwrap()]).ok();
            let lost = site.ares(ALICE, &["submit", "--", "true", "--out", &format!("{top}/new-results")]).ok().out;
            site.cluster.until_state(lost.trim(), "FAILED");
            assert_eq!(site.cluster.job(lost.trim()).attempts.len(), 1);
            site.run(BOB, &[], "cd /tmp; ! ls -A . ../var/tmp ../dev/shm | grep alice-").ok();

            let log = tempfile::NamedTempFile::new_in(top).unwrap().into_temp_path();
            fs::remove_file(&log).unwrap();
            site.run(ALICE, &["--stdout", log.to_str().unwrap()], "echo kept").ok();
            assert_eq!(fs::read_to_string(&log).unwrap(), "kept\n");
            assert_eq!(fs::metadata(&log).unwrap().uid(), ALICE.1);
        }
        let file = tempfile::NamedTempFile::new_in("/tmp").unwrap();
        let script = format!("test -e {} && echo $TMPDIR", file.path().file_name().unwrap().display());
        let ran = site.ares_in(Path::new("/tmp"), ALICE, &["run", "--quiet", "--", "sh", "-c", &script]);
        assert_eq!(ran.ok().out, "/var/tmp\n");
    });
}

#[test]
fn a_job_borrows_only_memory_that_nobody_has_reserved() {
    with_users(|dir| {
        let site = Site::start(dir);
        if site.lacks_cgroup("memory") {
            return;
        }
        let borrower = site.start_job(BOB, &[], &fill(SHARE_MIB + 100));
        let modest = site.start_job(BOB, &[], &fill(10));
        let owner = site.reserve_all_but(2 * SHARE_MIB);
        site.assert_out_of_memory(&borrower);

        // Now the node has room for one more share, and nothing to spare.
        site.assert_out_of_memory(&site.submit(BOB, &[], &fill(SHARE_MIB + 100)));
        site.run(BOB, &[], &format!("head -c {}M /dev/zero >/tmp/cached", SHARE_MIB + 100)).ok();
        for job in [&modest, &owner] {
            assert_eq!(site.cluster.job(job).state, "RUNNING");
        }
    });
}

#[test]
fn the_ranks_of_a_job_have_one_share_of_memory() {
    with_users(|dir| {
        let site = Site::start(dir);
        if site.lacks_cgroup("memory") {
            return;
        }
        site.reserve_all_but(2 * SHARE_MIB);
        let script = format!("[ $RANK = 1 ] || {}", fill(SHARE_MIB + 100));
        let job = site.start_job(BOB, &["--nodes", "1", "--ranks-per-node", "2"], &script);
        // No rank reaches the kernel's limit.
        site.ares(BOB, &["exec", "--rank", "1", &job, "--", "sh", "-c", &format!("{}; sleep 600", fill(SHARE_MIB))]);
        site.assert_out_of_memory(&job);
    });
}

#[test]
fn a_job_cannot_take_the_nodes_last_process_ids() {
    with_users(|dir| {
        let site = Site::start(dir);
        if site.lacks_cgroup("processes") {
            return;
        }
        let job = site.start_job(BOB, &[], "true");
        let token =
            fs::read_dir(site.cluster.path("n1/attempts")).unwrap().flatten().find(|it| it.path().join("0").exists());
        let groups = gpu_agent::ipc::record::groups(&token.unwrap().path().join("0"));
        let group = groups.iter().find(|group| group.join("pids.max").exists()).unwrap();
        let number = |file: PathBuf| fs::read_to_string(file).unwrap().trim().parse::<u64>().unwrap();
        assert!(number(group.join("pids.max")) <= number("/proc/sys/kernel/pid_max".into()) / 2);
        // Reaching the real limit would slow the other tests down.
        fs::write(group.join("pids.max"), "8").unwrap();
        let forks = site.ares(BOB, &["exec", &job, "--", "sh", "-c", "for i in $(seq 20); do sleep 5 & done"]);
        assert!(forks.err.contains("fork"), "{forks:?}");
        site.run(ALICE, &[], "for i in $(seq 20); do sleep 0.1 & done; wait").ok();
    });
}
