//! Shutdowns, `ares doctor`, and backups of a secure cluster. `packaging/try-vm` tests them under real systemd.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use rustix::process::{Signal, kill_process};

use crate::harness::{Cluster, ares, processes, run};
use crate::observability::reports::page;

fn path(cluster: &Cluster, name: &str) -> String {
    cluster.path(name).display().to_string()
}

/// A command as a service, with a `systemctl` that prints the file `state`.
fn as_service(cluster: &Cluster, args: &[&str]) -> Command {
    let systemctl = cluster.path("systemctl");
    if !systemctl.exists() {
        fs::write(&systemctl, "#!/bin/sh\ncat \"${0%/*}/state\"\n").unwrap();
        fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let mut command = cluster.command(args);
    command.env("INVOCATION_ID", "1").env("PATH", format!("{}:/usr/bin:/bin", path(cluster, "")));
    command.env("ARES_JOIN_TOKEN", &cluster.token);
    command
}

#[test]
fn a_node_shutdown_signals_each_job_once_whether_or_not_the_agent_is_running() {
    let mut cluster = Cluster::start();
    let (config, events) = (path(&cluster, "agent.toml"), path(&cluster, "events"));
    let settings = format!("dir = {:?}\nallow-root-jobs = true\ncontainers = 'off'", path(&cluster, "node"));
    fs::write(&config, settings).unwrap();
    let start = |cluster: &mut Cluster| cluster.run_agent("node", as_service(cluster, &["agent", "--config", &config]));
    let stop = |cluster: &Cluster, state: &str| {
        fs::write(cluster.path("state"), state).unwrap();
        processes(&config).into_iter().for_each(|agent| kill_process(agent, Signal::TERM).unwrap_or(()));
        cluster.until("the agent has exited", |_| processes(&config).is_empty());
    };
    let stop_jobs = |cluster: &Cluster| run(as_service(cluster, &["stop-jobs", "--config", &config])).ok();
    let logged = || fs::read_to_string(&events).unwrap_or_default().replace('\n', " ");
    let script = format!(
        "exec >>'{events}'; trap 'echo signal; stop=1' USR1; cat /proc/$PPID/comm; \
         until [ $stop ]; do sleep 0.1; done; sleep 1; echo saved"
    );
    start(&mut cluster);
    let job = cluster.submit(&["--checkpoint-signal", "USR1"], &script);
    cluster.until("the job runs", |_| logged() == "ares-shim ");
    stop(&cluster, "stopping");
    assert_eq!(logged(), "ares-shim signal saved ");
    cluster.until_state(&job, "PENDING");
    cluster.ares(&["nodes"]).ok().shows(&["the node is shutting down"]);

    fs::remove_file(&events).unwrap();
    start(&mut cluster);
    cluster.until("the job runs again", |_| logged() == "ares-shim ");
    stop(&cluster, "running");
    stop_jobs(&cluster);
    assert_eq!(logged(), "ares-shim ");
    fs::write(cluster.path("state"), "stopping").unwrap();
    stop_jobs(&cluster);
    assert_eq!(logged(), "ares-shim signal saved ");
}

#[test]
fn a_shutdown_waits_until_the_last_checkpoint_is_copied() {
    let mut cluster = Cluster::start();
    let (config, started) = (path(&cluster, "agent.toml"), path(&cluster, "started"));
    let settings = format!("dir = {:?}\nallow-root-jobs = true\ncontainers = 'off'", path(&cluster, "node"));
    fs::write(&config, settings).unwrap();
    cluster.run_agent("node", as_service(&cluster, &["agent", "--config", &config]));
    let script = format!(
        r#"cd "$ARES_ATTEMPT_DIR/work"; [ $ARES_ATTEMPT = 1 ] || exec test -s "$ARES_RESTORE_FROM"
        trap 'stop=1' TERM; : >'{started}'; until [ $stop ]; do sleep 0.1; done
        head -c 30000000 /dev/zero >ck.pt; ares checkpoint done ck.pt"#
    );
    let job = cluster.submit(&[], &script);
    cluster.until("the job runs", |cluster| cluster.path("started").exists());
    cluster.agent("n2", &[]);
    cluster.until_ready(2);
    cluster.ares(&["hold", &job]).ok();
    fs::write(cluster.path("state"), "stopping").unwrap();
    processes(&config).into_iter().for_each(|agent| kill_process(agent, Signal::TERM).unwrap_or(()));
    cluster.until("the agent has exited", |_| processes(&config).is_empty());
    cluster.ares(&["release", &job]).ok();
    cluster.until_state(&job, "SUCCEEDED");
}

/// The second attempt is the one to shut down, because by then the node has a restored copy of the upload's files.
#[test]
fn a_shutdown_waits_for_the_last_save_of_a_gangs_other_node() {
    const SCRIPT: &str = r#"[ $ARES_ATTEMPT != 3 ] || exec grep -x last ck code
        trap 'stop=1' TERM; : >"$1-$ARES_ATTEMPT-$ARES_NODE"; until [ $stop ]; do sleep 0.1; done
        [ $ARES_NODE = n2 ] || exit 0
        if [ $ARES_ATTEMPT = 1 ]; then echo first >ck; else echo last >ck; until [ -e "$1-save" ]; do sleep 0.1; done; fi
        ares checkpoint done ."#;
    let mut cluster = Cluster::start();
    let config = path(&cluster, "agent.toml");
    let settings = format!("dir = {:?}\nname = 'n1'\nallow-root-jobs = true\ncontainers = 'off'", path(&cluster, "n1"));
    fs::write(&config, settings).unwrap();
    cluster.run_agent("n1", as_service(&cluster, &["agent", "--config", &config]));
    cluster.agent("n2", &[]);
    cluster.until_ready(2);
    fs::create_dir(cluster.path("project")).unwrap();
    fs::write(cluster.path("project/code"), "").unwrap();
    let (project, mark) = (path(&cluster, "project"), path(&cluster, "mark"));
    let submit = ["submit", "--upload", &project, "--nodes=2", "--retries=0", "--", "sh", "-c", SCRIPT, "sh", &mark];
    let job = cluster.ares(&submit).ok().out.trim_end().to_owned();
    let runs = |cluster: &Cluster, attempt: u32| {
        ["n1", "n2"].iter().all(|node| cluster.path(&format!("mark-{attempt}-{node}")).exists())
    };
    cluster.until("the first attempt runs", |cluster| runs(cluster, 1));
    cluster.ares(&["requeue", &job]).ok();
    cluster.until("the second attempt runs", |cluster| runs(cluster, 2));

    fs::write(cluster.path("state"), "stopping").unwrap();
    processes(&config).into_iter().for_each(|agent| kill_process(agent, Signal::TERM).unwrap_or(()));
    cluster.until("only the peer runs", |cluster| cluster.nodes().iter().map(|node| node.leases).sum::<u32>() == 1);
    fs::write(cluster.path("mark-save"), "").unwrap();
    cluster.until("the agent has exited", |_| processes(&config).is_empty());
    cluster.agent("n3", &[]);
    cluster.until_state(&job, "SUCCEEDED");
}

#[test]
fn doctor_reports_unreachable_nodes_and_replicas() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &[]);
    cluster.until_node(0, "READY");
    let dir = path(&cluster, "n1");
    let statuses = |cluster: &Cluster| {
        let report = cluster.ares(&["doctor", "--dir", &dir, "-o", "json"]).out;
        assert!(!report.contains(&cluster.token));
        let report: serde_json::Value = serde_json::from_str(&report).unwrap();
        assert_eq!(report["checks"]["lease"]["status"], "ok");
        ["replicas", "nodes"].map(|check| report["checks"][check]["status"].clone())
    };
    assert_eq!(statuses(&cluster), ["ok", "ok"]);
    cluster.ares(&["doctor", "--dir", &path(&cluster, "missing")]).code(2).says(&["not an accessible directory"]);
    cluster.ares(&["gpu", "reset", "0", "--dir", &dir]).code(1).says(&["GPUs cannot be reset"]);
    cluster.ares(&["submit", "--gpus=1", "--min-gpu-mem=141", "--", "true"]).code(2).says(&["needs a unit"]);
    cluster.kill_agent("n1");
    assert_eq!(statuses(&cluster), ["ok", "warning"]);
    cluster.kill_replica(0);
    cluster.ares(&["doctor", "--dir", &dir, "--timeout", "1"]).code(1).shows(&["Fix: start ares-replica"]);
}

#[test]
fn a_backup_includes_the_ca_key_on_request() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let [plain, full, restored, key, wrong] =
        ["plain", "full", "restored", "r0/ca.key", "wrong"].map(|name| path(&cluster, name));
    let save = |args: &[&str]| cluster.ares(&[&["backup", "save", "--join-token", &cluster.token], args].concat());
    save(&[&plain]).ok().says(&["ca.key, which is not in the backup", "--ca-key"]);
    fs::write(&wrong, trust::Key::generate().unwrap().to_bytes()).unwrap();
    save(&[&full, "--ca-key", &wrong, "--timeout", "2"]).code(2).says(&["this cluster's key"]);
    save(&[&full, "--ca-key", &key]).ok();
    assert_eq!(cluster.path("full/ca.key").metadata().unwrap().permissions().mode() & 0o077, 0);
    run(ares(&["backup", "restore", &full, "--dir", &restored])).ok();
    assert_eq!(fs::read(cluster.path("restored/ca.key")).unwrap(), fs::read(key).unwrap());

    assert_eq!(cluster.json(&["backup", "inspect", &plain])["has_ca_key"], false);
    assert_eq!(cluster.json(&["backup", "inspect", &full])["has_ca_key"], true);
    for invalid in [b"x\n".to_vec(), fs::read(wrong).unwrap()] {
        fs::write(cluster.path("full/ca.key"), invalid).unwrap();
        run(ares(&["backup", "inspect", &full])).code(1).says(&["full/ca.key"]);
        run(ares(&["backup", "restore", &full, "--dir", &path(&cluster, "refused")])).code(1).says(&["full/ca.key"]);
        assert!(!cluster.path("refused").exists());
    }
}

/// The command of the packaged unit, with its variables set as a drop-in would.
fn backup_service(cluster: &Cluster, keep: &str) -> Command {
    let unit = include_str!("../../../packaging/ares-backup.service");
    let line = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/ares ")).unwrap();
    let expand = |word: &str| word.replace("${BACKUP_DIR}", &path(cluster, "backups")).replace("${BACKUP_KEEP}", keep);
    let mut command = ares(&[]);
    command.args(line.split(' ').map(expand)).arg("--dir").arg(cluster.path("r0"));
    command
}

#[test]
fn the_backup_service_keeps_the_newest_verified_backups() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let backups = || {
        let paths = fs::read_dir(cluster.path("backups")).unwrap().map(|entry| entry.unwrap().path());
        let mut paths: Vec<String> = paths.filter(|it| it.is_dir()).map(|it| it.display().to_string()).collect();
        paths.sort();
        paths
    };
    let is_recorded = || !page(&cluster.servers[0], "/metrics").contains("\nares_backup_timestamp_seconds 0\n");
    run(backup_service(&cluster, "2")).code(1);
    let old =
        ["20200101", "20200102"].map(|day| path(&cluster, &format!("backups/ares-{:.8}-{day}T000000Z", cluster.id)));
    old.iter().for_each(|backup| fs::create_dir_all(backup).unwrap());

    // With another key, the saved backup fails its verification.
    let key = fs::read(cluster.path("r0/ca.key")).unwrap();
    fs::write(cluster.path("r0/ca.key"), trust::Key::generate().unwrap().to_bytes()).unwrap();
    run(backup_service(&cluster, "1")).code(1).says(&["ca.key"]);
    assert_eq!((backups(), is_recorded()), (old.to_vec(), false));
    fs::write(cluster.path("r0/ca.key"), &key).unwrap();

    cluster.ares(&["submit", "--hold", "--", "true"]).ok();
    run(backup_service(&cluster, "2")).ok();
    let [kept, new] = backups().try_into().unwrap();
    assert_eq!((&kept, is_recorded()), (&old[1], true));
    assert_eq!(cluster.json(&["backup", "inspect", &new])["live_jobs"], 1);
    run(ares(&["backup", "restore", &new, "--dir", &path(&cluster, "restored")])).ok();
    assert_eq!(fs::read(cluster.path("restored/ca.key")).unwrap(), key);
}

#[test]
fn a_support_bundle_has_no_secrets_whether_the_cluster_is_up_or_down() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("n1", &["--env", "NODE_KEY=PLANTED-node"]);
    // The first value is left only in the audit log.
    for value in ["PLANTED-former", "PLANTED"] {
        fs::write(cluster.path("site.toml"), format!("tenants.vision = {{}}\ndefaults.env.KEY = '{value}'")).unwrap();
        cluster.ares(&["site", "apply", "site.toml"]).ok();
    }
    let token = cluster.ares(&["token", "create", "--expires=1h"]).ok().out;
    let job = ["--env", "JOB_KEY=PLANTED-job", "--", "sh", "-c", "echo PLANTED-output $JOB_KEY >&2; exit 9"];
    cluster.ares(&[&["run"], &job[..]].concat()).code(9);
    cluster.ares(&[&["submit", "--hold", "--name=waiting"], &job[..]].concat()).ok();
    // The journal is the daemons' real logs, and a line that quotes secrets.
    let quoted = format!("quoted {} {} https://hooks.invalid/PLANTED-hook", token.trim(), cluster.token);
    let script = format!("#!/bin/sh\ncat \"${{0%/*}}\"/*.log; echo '{quoted}'\n");
    fs::write(cluster.path("journalctl"), script).unwrap();
    fs::set_permissions(cluster.path("journalctl"), fs::Permissions::from_mode(0o755)).unwrap();
    let bundle = |cluster: &Cluster, file: &str, timeout: &str| {
        run(as_service(cluster, &["doctor", "--dir", "n1", "--bundle", file, "--timeout", timeout])).ok();
        let text = fs::read_to_string(cluster.path(file)).unwrap();
        for secret in ["PLANTED", token.trim(), &cluster.token] {
            assert_eq!(text.lines().find(|line| line.contains(secret)), None);
        }
        assert!(text.contains("\"checks\"") && text.contains("raft_node") && text.contains("quoted"), "{text}");
        text
    };
    let text = bundle(&cluster, "up.txt", "60");
    assert!(["\"LEADER\"", "\"vision\"", "waiting"].iter().all(|fact| text.contains(fact)), "{text}");
    cluster.kill_replica(0);
    bundle(&cluster, "down.txt", "1");
}
