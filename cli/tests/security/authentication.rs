//! A secure cluster of real processes: machines join by invitation, and talk over TLS.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::time::Duration;

use crate::harness::{Cluster, ELECTION_TIMEOUT, ELECTION_TIMEOUT_VARIABLE, Ran, Running, account, ares, run, skipped};

const FLAGS: [&str; 5] = ["--name", "gpus", "--allow-root-jobs", "--gpus", "sim:dgx1-v100"];

#[test]
fn nodes_join_a_secure_cluster_by_invitation() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    assert_eq!(cluster.ca.len(), 32, "DIR/env names the CA");
    cluster.join();
    cluster.join();
    let replica = cluster.path("r0");
    let key = std::fs::metadata(replica.join("ca.key")).expect("the CA's key");
    assert_eq!(key.permissions().mode() & 0o777, 0o600);

    let invited = run(ares(&["invite", "--dir", &replica.display().to_string()])).ok();
    let line = invited.says(&["as the user that submitted it"]).out;
    let words: Vec<&str> = line.split_whitespace().collect();
    let ["sudo", "ares", "join", at, invitation] = words[..] else { panic!("{line}") };
    let dir = cluster.path("gpus").display().to_string();
    for (wrong, expected) in [
        (["--dir", "/elsewhere"], "--dir must come before the --"),
        (["--runas", "ann"], "unexpected argument '--runas'"),
        (["--label", "rack"], "--label \"rack\" has no value"),
        (["--listen", "here"], "\"here\" is not a valid address"),
    ] {
        run(ares(&[&["join", at, invitation, "--dir", &dir, "--"], &wrong[..]].concat())).refused(2, &[expected]);
    }
    assert!(!cluster.path("gpus").exists(), "nothing was begun, and the invitation is as good as new");
    std::fs::write(cluster.path("invitation"), format!("{invitation}\n")).expect("a file");
    let from_file = format!("@{}", cluster.path("invitation").display());
    cluster.run_agent("gpus", ares(&[&["join", at, from_file.as_str(), "--dir", &dir, "--"], &FLAGS[..]].concat()));
    works(&cluster);

    let second = cluster.path("second").display().to_string();
    let join = |invitation: &str| run(ares(&["join", at, invitation, "--dir", &second]));
    join(invitation).refused(4, &["another machine has used the invitation", "ares invite"]);
    let unknown = format!("{}{}", &invitation[..invitation.len() - 32], "0".repeat(32));
    join(&unknown).refused(4, &["not this cluster's"]);
    join("ares-m-1").refused(2, &["invalid invitation"]);
    let mut uninvited = ares(&["agent", "--server", at, "--dir", &second]);
    uninvited.env("ARES_CA", &cluster.ca);
    run(uninvited).refused(4, &["has not joined the cluster, and sent neither an invitation", "ares invite"]);
    let peer = cluster.json(&["cluster", "members"])[0]["peer"].as_str().expect("an address").to_owned();
    run(ares(&["join", &peer, invitation, "--dir", &second]))
        .refused(5, &["this port is only for replicas", "use 127."]);

    // Later starts need the directory alone.
    cluster.kill_agent("gpus");
    cluster.run_agent("gpus", ares(&[&["agent", "--dir", &dir], &FLAGS[..]].concat()));
    works(&cluster);
    // The join token still admits machines.
    cluster.agent("cores", &[]);
    cluster.until("it is ready", |cluster| cluster.nodes().len() == 2);

    // Remote replicas would not know the local account, so `verify` uses a temporary token.
    cluster.ares(&["verify"]).ok().shows(&["PASS: all invariants hold on 3 replicas"]);
    cluster.ares(&["audit"]).ok().shows(&[&format!("token {}-", account()), "revoked"]);
    assert_eq!(cluster.json(&["token", "list"]).as_array().map(Vec::len), Some(0));

    // On their own machine replicas and agents take plaintext, as earlier releases send it.
    for server in &cluster.servers {
        let mut plain = ares(&["run", "--quiet", "--", "echo", "plain"]);
        plain.env("ARES_SERVER", server).env("USER", account());
        assert_eq!(run(plain).ok().out, "plain\n");
    }
    for args in [&["nodes"] as &[&str], &["cluster", "status"]] {
        // Retrying until this timeout would exceed the deadline of `run`.
        let mut misled = cluster.command(&[args, &["--timeout", "600"]].concat());
        misled.env("ARES_CA", "0".repeat(32));
        run(misled).code(6).says(&["the cluster has a new CA", "ares login"]);
    }
    for name in ["r0", "r1", "r2", "gpus"] {
        let log = std::fs::read_to_string(cluster.path(name).with_extension("log")).expect("a log");
        assert!(!log.contains(&cluster.token) && !log.contains(&invitation[invitation.len() - 32..]), "{name}: {log}");
    }
}

#[test]
fn a_cluster_bootstrapped_on_a_non_loopback_address_is_secure_by_default() {
    let apart = || {
        let mut command = std::process::Command::new("unshare");
        command.args(["--net", "--map-root-user"]);
        command
    };
    if !apart().arg("true").status().is_ok_and(|status| status.success()) {
        return skipped("a_cluster_bootstrapped_on_a_non_loopback_address: no network namespace can be made here");
    }
    let mut cluster = Cluster::start();
    assert!(cluster.ca.is_empty(), "on loopback it is open, as scripts for the first release expect");
    for (name, flags) in [("secure", &[] as &[&str]), ("open", &["--insecure"][..])] {
        let (dir, mut command) = (cluster.path(name), apart());
        command.args([env!("CARGO_BIN_EXE_ares"), "server", "--bootstrap", "--advertise", "head"]);
        command.env(ELECTION_TIMEOUT_VARIABLE, ELECTION_TIMEOUT);
        command.args(["--listen", "0.0.0.0:0", "--peer-listen", "0.0.0.0:0", "--dir"]).arg(&dir).args(flags);
        cluster.run_agent(name, command);
        cluster.until("it serves", |_| dir.join("env").is_file());
        assert_eq!(dir.join("ca.key").exists(), name == "secure");
    }
}

#[test]
fn a_barred_node_is_rejected_until_it_is_invited_again() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let [replica, dir] = ["r0", "gpus"].map(|name| cluster.path(name).display().to_string());
    let join = |cluster: &mut Cluster| {
        let line = run(ares(&["invite", "--dir", &replica])).ok().out;
        let words: Vec<&str> = line.split_whitespace().collect();
        let ["sudo", "ares", "join", at, invitation] = words[..] else { panic!("{line}") };
        cluster.run_agent("gpus", ares(&[&["join", at, invitation, "--dir", &dir, "--"], &FLAGS[..]].concat()));
        works(cluster);
    };
    join(&mut cluster);
    cluster.ares(&["node", "remove", "gpus"]).refused(5, &["the agent of gpus is running", "--shut-out"]);
    let job = cluster.submit(&["--gpus", "1"], "exec sleep 600");
    cluster.until_state(&job, "RUNNING");
    let dead = ["node", "confirm-dead", "gpus"];
    cluster.ares(&dead).refused(5, &["the agent of gpus sent a heartbeat ", "if the node is off, try again in "]);
    cluster.ares(&["node", "remove", "gpus", "--shut-out"]).ok().says(&["gpus is barred from the cluster"]);
    cluster.ares(&dead).ok().says(&["is confirmed dead"]);
    cluster.until("the job may start elsewhere", |cluster| cluster.job(&job).state != "RUNNING");
    cluster.ares(&["cancel", &job]).ok();
    cluster.ares(&["node", "resume", "gpus"]).refused(5, &["gpus was shut out", "ares invite"]);
    let expected = ["gpus was removed from this cluster", "ares invite"];
    let log = cluster.path("gpus").with_extension("log");
    cluster.until("its agent ends, and says why", |_| {
        let log = std::fs::read_to_string(&log).expect("a log");
        expected.iter().all(|text| log.contains(text))
    });
    cluster.kill_agent("gpus");
    run(ares(&[&["agent", "--dir", &dir], &FLAGS[..]].concat())).refused(4, &expected);
    join(&mut cluster);
}

fn works(cluster: &Cluster) {
    cluster.until_node(0, "READY");
    assert_eq!(cluster.ares(&["run", "--quiet", "--gpus", "1", "--", "echo", "hello"]).ok().out, "hello\n");
}

/// On its own machine a replica takes plaintext, too: a wrong CA shows that the setting counts.
#[test]
fn the_client_trusts_the_ca_from_user_config_unless_ares_ca_overrides_it() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let home = cluster.path("settings");
    let ask = |args: &[&str], ca: Option<&str>| {
        let mut command = ares(args);
        command.env("XDG_CONFIG_HOME", &home);
        if let Some(ca) = ca {
            command.env("ARES_CA", ca);
        }
        run(command)
    };
    ask(&["config", "server", &cluster.servers[0]], None).ok();
    ask(&["config", "ca", "secret"], None).refused(2, &["\"secret\"", "32 hex digits", "DIR/env"]);
    ask(&["config", "ca", &"0".repeat(32)], None).ok();
    let nodes = ["nodes", "--timeout", "3"];
    ask(&nodes, None).refused(6, &["not of cluster CA"]);
    ask(&nodes, Some(&cluster.ca)).ok();
    ask(&nodes, Some("")).ok();
    ask(&["config", "ca", &cluster.ca], None).ok();
    ask(&nodes, None).ok();
    ask(&["config"], None).ok().shows(&["ca ", &cluster.ca]);
}

#[test]
fn a_replica_joins_by_invitation() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let line = run(ares(&["invite", "--replica", "--dir", &cluster.path("r0").display().to_string()])).ok().out;
    let words: Vec<&str> = line.split_whitespace().collect();
    let ["sudo", "ares", "join", at, invitation] = words[..] else { panic!("{line}") };
    let dir = cluster.path("second").display().to_string();
    let options = ["--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"];
    let elsewhere = cluster.path("third").display().to_string();
    run(ares(&["join", at, invitation, "--dir", &elsewhere, "--", "--bootstrap"]))
        .refused(2, &["after --", "--bootstrap"]);
    // A start that fails uses no invitation up: the same line may be typed again.
    let taken = ["--listen", &cluster.servers[0], "--peer-listen", "127.0.0.1:0"];
    run(ares(&[&["join", at, invitation, "--dir", &dir, "--"], &taken[..]].concat()))
        .refused(1, &["another process is using the port"]);
    run(ares(&["join", at, invitation, "--dir", &elsewhere])).refused(4, &["another machine has used the invitation"]);
    cluster.run_agent("second", ares(&[&["join", at, invitation, "--dir", &dir, "--"], &options[..]].concat()));
    cluster.until("both replicas vote", |cluster| {
        let members = cluster.json(&["cluster", "members"]);
        members.as_array().is_some_and(|all| all.iter().filter(|one| one["voter"] == true).count() == 2)
    });
    cluster.until("its key is forgotten", |cluster| !cluster.path("second").join(".invited").exists());
    // The same line starts it again.
    cluster.kill_agent("second");
    cluster.run_agent("second", ares(&[&["join", at, invitation, "--dir", &dir, "--"], &options[..]].concat()));
    cluster.until("two of two replicas decide again", |cluster| {
        cluster.ares(&["submit", "--hold", "--", "true"]).code == 0
    });
}

#[test]
fn a_secure_replica_refuses_to_start_without_its_ca_key() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.kill_replica(0);
    let dir = cluster.path("r0");
    std::fs::remove_file(dir.join("ca.key")).expect("it was there");
    let again = run(ares(&["server", "--dir", &dir.display().to_string(), "--listen", "127.0.0.1:0"]));
    again.refused(1, &["ca.key", "copy this file from another replica"]);
}

#[test]
fn a_lost_ca_key_is_recovered_from_another_replica() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.join();
    cluster.kill_replica(1);
    let dir = cluster.path("r1");
    std::fs::remove_file(dir.join("ca.key")).expect("it was there");
    let mut command = ares(&["server", "--join", &cluster.servers[0], "--join-token", &cluster.token, "--dir"]);
    command.arg(&dir);
    cluster.run_agent("again", command);
    cluster.until("two of two replicas decide again", |cluster| {
        cluster.ares(&["submit", "--hold", "--", "true"]).code == 0
    });
    assert_eq!(std::fs::read(dir.join("ca.key")).ok(), std::fs::read(cluster.path("r0").join("ca.key")).ok());
}

fn is_ready(cluster: &Cluster) -> bool {
    let nodes = cluster.ares(&["-o", "json", "nodes"]);
    nodes.code == 0 && nodes.out.contains("READY")
}

/// A backup lacks the CA key, without which the cluster would trust any user name.
#[test]
fn a_restored_secure_cluster_starts_only_with_its_ca_key_or_the_open_flag() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("n1", &[]);
    cluster.until("its machine is ready", is_ready);
    cluster.ares(&["people", "set", "oscar", "operator"]).ok();
    let job = cluster.submit(&["--hold"], "true");
    let (copy, server) = (cluster.path("copy").display().to_string(), cluster.servers[0].clone());
    cluster.ares(&["backup", "save", "--join-token", &cluster.token, &copy]).ok();
    cluster.kill_replica(0);
    let free = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
    let restore = |dir: &str, more: &[&str]| {
        let line = ["backup", "restore", &copy, "--dir", dir, "--listen", &server];
        run(ares(&[&line[..], &["--peer-listen", &free.to_string()], more].concat()))
    };

    let dir = cluster.path("restored").display().to_string();
    let next = format!("cp OLD_DIR/ca.key '{dir}/ca.key'");
    restore(&dir, &[]).ok().shows(&[&next, "New job IDs start at ", "ares backup confirm"]);
    let start = ["server", "--dir", &dir];
    run(ares(&start)).refused(1, &["was restored from a secure cluster", &next, "--open"]);
    // Even without the key, the state records that the cluster is secure.
    std::fs::remove_file(cluster.path("restored").join("ca.key")).expect("it was there");
    run(ares(&start)).refused(1, &["ca.key", "copy this file from another replica", "--open"]);
    let (key, note) = (cluster.path("restored/ca.key"), cluster.path("restored/copied-ca"));
    std::fs::write(&key, trust::Key::generate().expect("a key").to_bytes()).expect("written");
    let (right, rotated) = (format!("env file has ARES_CA={}", cluster.ca), format!("delete {}", note.display()));
    run(ares(&start)).refused(1, &["restored/ca.key: it is the key of CA ", &right, &rotated]);
    std::fs::copy(cluster.path("r0").join("ca.key"), &key).expect("copied");
    cluster.run_agent("restored", ares(&start));
    cluster.until("its machine came back", is_ready);
    assert!(!note.exists(), "it may get another CA");
    cluster.ares(&["release", &job]).ok().says(&["ares backup confirm"]);
    cluster.kill_agent("restored");

    let dir = cluster.path("opened").display().to_string();
    restore(&dir, &["--open"]).ok().shows(&["The cluster is open now", "certificate.json"]);
    cluster.run_agent("opened", ares(&["server", "--dir", &dir]));
    let by = |user: &str, args: &[&str]| {
        let mut command = ares(args);
        command.env("ARES_SERVER", &server).env("USER", user);
        run(command)
    };
    cluster.until("it answers", |_| by("oscar", &["show", &job]).code == 0);
    by("oscar", &["cancel", &job]).refused(4, &["oscar", "NOT_OWNER"]);
    by(&account(), &["cancel", &job]).ok();
    let log = cluster.path("n1").with_extension("log");
    let warning_count = || std::fs::read_to_string(&log).expect("a log").matches("delete certificate.json").count();
    cluster.until("its old machine says why it stays away", |_| warning_count() > 0);
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(warning_count(), 1, "once");
    by("oscar", &["people"]).refused(5, &["this cluster is open"]);
}

#[test]
fn an_open_cluster_has_no_invitations() {
    let cluster = Cluster::start();
    assert!(cluster.ca.is_empty());
    let dir = cluster.path("r0").display().to_string();
    run(ares(&["invite", "--dir", &dir])).refused(5, &["this cluster is open"]);
    cluster.ares(&["invite"]).refused(4, &["no join token was sent"]);
    cluster.ares(&["people"]).refused(5, &["this cluster is open"]);
}

/// A token that stands for this user.
pub fn token(cluster: &Cluster, user: &str) -> String {
    let made = cluster.ares(&["token", "create", "--user", user, "--name", user, "--expires", "1h"]).ok();
    made.out.trim_end().to_owned()
}

fn by(token: &str, cluster: &Cluster, args: &[&str]) -> Ran {
    let mut command = cluster.command(args);
    command.env("ARES_TOKEN", token);
    run(command)
}

#[test]
#[ignore = "in the faults group"]
fn token_revocation_ends_a_shell_and_user_removal_cancels_their_jobs() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("node", &["--run-as", &account()]);
    let [alice, bob] = ["alice", "bob"].map(|user| token(&cluster, user));
    let submit =
        |token, option| by(token, &cluster, &["submit", option, "--", "sleep", "600"]).ok().out.trim().to_owned();
    let (running, held, other) = (submit(&alice, "--name=a"), submit(&alice, "--hold"), submit(&bob, "--hold"));
    cluster.until_state(&running, "RUNNING");
    let started = cluster.path("started");
    let mut shell = cluster.command(&["exec", &running, "--", "sh", "-c", "touch \"$0\"; sleep 600"]);
    shell.arg(&started).env("ARES_TOKEN", &alice);
    let shell = Running::start(shell);
    cluster.until("the shell runs", |_| started.exists());
    cluster.ares(&["token", "revoke", "alice"]).ok();
    shell.ended().code(4);
    assert_eq!(cluster.json(&["show", &running])["state"], "RUNNING");

    token(&cluster, "alice");
    assert_eq!(cluster.json(&["people", "remove", "alice"])["revoked"], serde_json::json!(["alice"]));
    cluster.until_state(&running, "CANCELLED");
    cluster.until_state(&held, "CANCELLED");
    by(&bob, &cluster, &["cancel", &other]).ok();
}

#[test]
fn users_have_the_permissions_of_their_role() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.ares(&["people", "set", "oscar", "operator"]).ok().says(&["This machine has no account oscar: check"]);
    assert!(!cluster.ares(&["people", "set", "root", "admin"]).ok().err.contains("no account"));
    let [alice, bob, oscar] = ["alice", "bob", "oscar"].map(|user| token(&cluster, user));
    // The name that a client sends does not count.
    let submit = || by(&alice, &cluster, &["submit", "--hold", "--", "true"]).ok().out.trim_end().to_owned();
    let (job, other) = (submit(), submit());
    assert_eq!(cluster.json(&["show", &job])["user"], "alice");
    by(&alice, &cluster, &["queue", "--me", "-o", "name"]).ok().shows(&[&job]);
    by(&bob, &cluster, &["cancel", &job]).refused(4, &["alice's", "you are bob (by the token \"bob\")", "an operator"]);
    by(&bob, &cluster, &["policy", "set", "--order", "fifo"])
        .refused(4, &["you are bob (by the token \"bob\"), a user", "this requires an operator", "ares people set"]);
    by(&bob, &cluster, &["token", "create", "--expires", "1h"])
        .refused(4, &["only an admin's token can manage tokens"]);
    by(&bob, &cluster, &["invite"]).refused(4, &["you are bob", "this requires an admin"]);
    let invited = cluster.ares(&["invite", "-o", "name"]).ok().out;
    assert!(invited.starts_with("ares-m-"), "the founder's account is an admin: {invited}");
    by(&oscar, &cluster, &["cancel", &job]).ok();
    cluster.until_state(&job, "CANCELLED");
    by(&alice, &cluster, &["cancel", &other]).ok();

    // A revoked token ends, and so does what it watches.
    let mut watch = cluster.command(&["watch", "/jobs/", "--prefix", "--from", "1"]);
    watch.env("ARES_TOKEN", &bob);
    let watch = Running::start(watch);
    cluster.ares(&["token", "revoke", "bob"]).ok();
    by(&bob, &cluster, &["queue"]).refused(4, &["the token was revoked", "ares login"]);
    watch.ended().code(4).says(&["the token was revoked"]);
    assert_eq!(cluster.json(&["token", "list"]).as_array().map(Vec::len), Some(2));
    let log = std::fs::read_to_string(cluster.path("r0").with_extension("log")).expect("a log");
    for secret in [&alice, &bob, &oscar] {
        assert!(!log.contains(&secret[secret.len() - 32..]), "{log}");
    }
}

#[test]
fn a_jobs_pass_authenticates_as_its_user_until_the_attempt_ends() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("gpus", &[]);
    let script =
        "\"$0\" submit --hold -- true && \"$0\" lock run l -- cat \"$ARES_TOKEN_FILE\" && \"$0\" people set eve admin";
    let job = ["run", "--quiet", "--env", "XDG_CACHE_HOME=/var/empty", "--", "sh", "-c", script];
    let ran = cluster.ares(&[&job[..], &[env!("CARGO_BIN_EXE_ares")]].concat()).code(4);
    let printed =
        |is_it: fn(&str) -> bool| ran.out.lines().find(|line| is_it(line)).unwrap_or_else(|| panic!("{ran:?}"));
    let submitted = printed(|line| line.parse::<u64>().is_ok());
    assert_eq!(cluster.json(&["show", submitted])["user"], account());
    // The founder is an admin elsewhere.
    let refused = ["(by the pass of job ", "a user; this requires an admin, which you are outside of your jobs"];
    assert!(refused.iter().all(|text| ran.out.contains(text)), "{ran:?}");
    let pass = printed(|line| line.starts_with("ares-p-"));
    cluster.until("its pass is worth nothing", |cluster| {
        let late = by(pass, cluster, &["queue"]);
        late.code == 4 && late.err.contains("belongs to an attempt that has ended")
    });
}

#[test]
fn tenant_owners_can_modify_the_tenants_jobs() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.ares(&["tenant", "create", "vision", "--owners", "carol, dave", "--members", "alice"]).ok();
    cluster.ares(&["tenant", "show", "vision"]).ok().shows(&["Owners", "carol, dave"]);
    cluster.ares(&["tenant", "set", "default", "--members", "+alice"]).ok();
    let [alice, bob, carol] = ["alice", "bob", "carol"].map(|user| token(&cluster, user));
    let submit = |tenant: &str| {
        let ran = by(&alice, &cluster, &["submit", "--hold", "--tenant", tenant, "--", "true"]).ok();
        ran.out.trim_end().to_owned()
    };
    let (hers, other) = (submit("vision"), submit("default"));
    by(&bob, &cluster, &["cancel", &hers]).refused(4, &["it requires alice, carol, dave or an operator"]);
    by(&carol, &cluster, &["cancel", &other]).refused(4, &["it requires alice or an operator"]);
    by(&carol, &cluster, &["cancel", &hers]).ok();
    cluster.until_state(&hers, "CANCELLED");
    by(&carol, &cluster, &["tenant", "set", "vision", "--owners", "bob"]).refused(4, &["this requires an operator"]);
    cluster.ares(&["tenant", "set", "vision", "--owners", ""]).ok();
    assert_eq!(cluster.json(&["tenant", "show", "vision"])["owners"], serde_json::json!([]));
}

#[test]
fn job_output_is_readable_only_by_its_owner_tenant_owners_and_operators() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    // The machine has no accounts of these people.
    cluster.agent("cores", &["--run-as", &account()]);
    cluster.ares(&["people", "set", "oscar", "operator"]).ok();
    cluster.ares(&["people", "set", "victor", "viewer"]).ok();
    cluster.ares(&["tenant", "create", "vision", "--owners", "carol", "--members", "alice"]).ok();
    let [alice, bob, carol] = ["alice", "bob", "carol"].map(|user| token(&cluster, user));
    let [oscar, victor] = ["oscar", "victor"].map(|user| token(&cluster, user));

    let input = cluster.path("input");
    std::fs::write(&input, "typed\n").expect("written");
    let mut command = cluster.command(&["run", "--quiet", "--", "cat"]);
    command.env("ARES_TOKEN", &alice).stdin(std::fs::File::open(&input).expect("it is there"));
    assert_eq!(run(command).ok().out, "typed\n", "her own job takes her input, and shows her its output");

    let job = ["submit", "--tenant", "vision", "--", "sh", "-c", "echo kept >model; echo secret"];
    let job = by(&alice, &cluster, &job).ok().out;
    let job = job.trim_end();
    cluster.until_state(job, "SUCCEEDED");
    for reader in [&alice, &carol, &oscar] {
        assert_eq!(by(reader, &cluster, &["logs", job]).ok().out, "secret\n");
        assert_eq!(by(reader, &cluster, &["logs", "-f", "-n", "1", job]).ok().out, "secret\n");
        by(reader, &cluster, &["fetch", job]).ok().shows(&["model"]);
    }
    for (you, reader) in [("you are bob", &bob), ("you are victor", &victor)] {
        let expected = ["alice's", you, "its output requires alice, carol or an operator [NOT_OWNER]"];
        by(reader, &cluster, &["logs", job]).refused(4, &expected);
        by(reader, &cluster, &["logs", "-f", job]).refused(4, &expected);
        by(reader, &cluster, &["fetch", job, "model"]).refused(4, &expected);
        by(reader, &cluster, &["wait", job]).ok();
    }
    let failed =
        by(&alice, &cluster, &["submit", "--tenant=vision", "--retries=0", "--", "sh", "-c", "echo secret; exit 1"])
            .ok()
            .out;
    cluster.until_state(failed.trim_end(), "FAILED");
    for (reader, may_read) in [(&alice, true), (&carol, true), (&bob, false), (&victor, false)] {
        let why = by(reader, &cluster, &["why", failed.trim_end()]).ok();
        assert_eq!(why.out.contains("secret"), may_read, "{why:?}");
    }

    // A command in it could read and write all that she can.
    let job = by(&alice, &cluster, &["submit", "--tenant", "vision", "--", "sleep", "600"]).ok().out;
    let job = job.trim_end();
    cluster.until_state(job, "RUNNING");
    let exec = ["exec", job, "--", "echo", "inside"];
    assert_eq!(by(&alice, &cluster, &exec).ok().out, "inside\n");
    let tells = |reader: &str, expected: &str| by(reader, &cluster, &["show", job]).ok().out.contains(expected);
    cluster.until("she is told what it uses", |_| tells(&alice, " MiB of memory (peak "));
    // If the tests run as root, the agent serves them as root.
    if account() != "root" {
        cluster.until("others are not", |_| tells(&bob, "unknown, because it is visible to the job's owner only"));
    }
    for other in [&bob, &carol, &oscar] {
        by(other, &cluster, &exec).refused(4, &["only alice or an admin can run commands in it [NOT_OWNER]"]);
    }
}

#[test]
fn a_request_id_belongs_to_the_authenticated_user() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let [alice, bob] = ["alice", "bob"].map(|user| token(&cluster, user));
    let submit = |token: &str, local_user: &str, id: &str| {
        let mut command = cluster.command(&["submit", "--hold", "--request-id", id, "--", "true"]);
        command.env("ARES_TOKEN", token).env("USER", local_user);
        run(command).ok().out
    };
    let job = submit(&alice, "runner", "nightly");
    assert_ne!(submit(&bob, "runner", "nightly"), job);
    assert_eq!(submit(&alice, "laptop", "nightly"), job);

    cluster.ares(&["cancel", job.trim()]).ok();
    let [first, repeated] = ["runner", "laptop"].map(|local_user| {
        let mut command = cluster.command(&["resubmit", job.trim(), "--request-id", "again"]);
        command.env("ARES_TOKEN", &alice).env("USER", local_user);
        run(command).ok().out
    });
    assert_eq!(first, repeated);
}

#[test]
fn only_members_submit_to_a_tenant_and_others_see_its_jobs_redacted() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.ares(&["tenant", "create", "vision", "--owners", "carol", "--members", "alice, dave"]).ok();
    cluster.ares(&["tenant", "show", "vision"]).ok().shows(&["Members", "alice, dave"]);
    let [alice, bob, carol] = ["alice", "bob", "carol"].map(|user| token(&cluster, user));
    let submit = ["submit", "--hold", "--tenant", "vision", "--label", "topic=hush", "--", "echo", "hush"];
    let wanted = ["you are bob (by the token \"bob\")", "TENANT_DENIED"];
    by(&bob, &cluster, &submit).refused(4, &wanted);
    let job = by(&alice, &cluster, &submit).ok().out.trim_end().to_owned();
    by(&carol, &cluster, &["show", &job]).ok().shows(&["echo hush", "topic=hush"]);
    let redacted =
        by(&bob, &cluster, &["show", &job]).ok().shows(&["Hidden", "visible only to alice, carol and operators"]);
    assert!(!redacted.out.contains("hush"), "{redacted:?}");
    let redacted = by(&bob, &cluster, &["show", &job, "-o", "json"]).json();
    assert!(redacted["user"] == "alice" && redacted["command"].is_null(), "{redacted}");
    let people = |names: &str| cluster.ares(&["tenant", "set", "vision", "--members", names]);
    people("+bob").ok().says(&["owners: carol; members: alice, dave, bob", "no account bob: check"]);
    by(&bob, &cluster, &submit).ok();
    people("-bob").ok().says(&["members: alice, dave)"]);
    people("-bob").refused(2, &["\"bob\" is not one of the members"]);
    by(&bob, &cluster, &submit).refused(4, &wanted);
    people("").ok();
    by(&alice, &cluster, &submit).code(4);
    people("*").ok();
    by(&bob, &cluster, &submit).ok();
}

#[test]
fn a_value_in_place_of_the_program_is_hidden_from_other_users() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("node", &["--run-as", &account()]);
    cluster.until_ready(1);
    let [alice, bob] = ["alice", "bob"].map(|user| token(&cluster, user));
    by(&alice, &cluster, &["submit", "--", "KEY=hush", "true"]).refused(2, &["--env KEY="]);
    let job = by(&alice, &cluster, &["submit", "--retries=0", "--", "--key=hush", "true"]).ok().out;
    let job = job.trim_end();
    cluster.until_state(job, "FAILED");
    let mut srun = cluster.command(&["KEY=a/hush", "true"]);
    srun.arg0("srun").env("ARES_TOKEN", &alice);
    run(srun);

    let queue = ["queue", "--all", "-o", "json"];
    assert_eq!(by(&bob, &cluster, &queue).json().as_array().map(Vec::len), Some(2));
    by(&alice, &cluster, &["show", job]).ok().shows(&["hush"]);
    for view in [&queue[..], &["show", job], &["why", job], &["nodes", "-o", "json"], &["get", "/", "--prefix"]] {
        let seen = by(&bob, &cluster, view).ok();
        assert!(!seen.out.contains("hush"), "{seen:?}");
    }
}

#[test]
fn slurm_commands_handle_another_users_job() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("node", &["--run-as", &account(), "--gpus", "sim:dgx1-v100"]);
    cluster.ares(&["partition", "set", "gpu"]).ok();
    cluster.ares(&["people", "set", "carol", "admin"]).ok();
    let [alice, bob, carol] = ["alice", "bob", "carol"].map(|user| token(&cluster, user));
    let slurm = |token: &str, key: &str, words: &[&str]| {
        let mut command = cluster.command(&words[1..]);
        command.arg0(words[0]).env("ARES_TOKEN", token).env("KEY", key);
        run(command)
    };
    let job = slurm(&alice, "job", &["sbatch", "--parsable", "-pgpu", "-n2", "--wrap", "sleep 600"]).ok().out;
    let job = job.trim_end();
    cluster.until_state(job, "RUNNING");
    let listed = slurm(&bob, "", &["squeue", "-h", "-pgpu", "-O", "partition,numtasks"]).ok().out;
    assert_eq!(listed.split_whitespace().collect::<Vec<_>>(), ["gpu", "2"]);

    let step = |token: &str, option: &str| slurm(token, "caller", &["srun", "--jobid", job, option, "printenv", "KEY"]);
    step(&bob, "-n1").code(4);
    assert_eq!(step(&alice, "-n1").ok().out, "caller\n");
    assert_eq!(step(&carol, "-n1").ok().out, "job\n");
    assert_eq!(step(&carol, "--export=KEY").ok().out, "caller\n");
    cluster.ares(&["cancel", job]).ok();
}

#[test]
fn a_token_from_ssh_login_is_saved_and_reused() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let (bin, home) = (cluster.path("bin"), cluster.path("home").display().to_string());
    std::fs::create_dir(&bin).expect("made");
    // Runs on this machine what ssh would run on the other one, which shares the user's directory.
    let program = std::path::Path::new(env!("CARGO_BIN_EXE_ares")).parent().expect("a directory").display().to_string();
    let script = format!("#!/bin/sh\nshift 2\nPATH='{program}':$PATH exec sh -c \"$1\"\n");
    std::fs::write(bin.join("ssh"), script).expect("written");
    std::fs::set_permissions(bin.join("ssh"), PermissionsExt::from_mode(0o755)).expect("it may run");
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap_or_default());
    let typed = |args: &[&str]| {
        let mut command = ares(args);
        command.env("XDG_CONFIG_HOME", &home).env("PATH", &path);
        run(command)
    };
    let login = || typed(&["login", "alice@head", "--server", &cluster.servers[0]]).ok().says(&["Logged in as "]);
    login();
    let kept = std::path::Path::new(&home).join("ares/login");
    assert_eq!(std::fs::metadata(&kept).expect("kept").permissions().mode() & 0o777, 0o600);
    let ca = std::fs::read_to_string(kept.with_file_name("ca.pem")).expect("for other programs");
    assert!(ca.starts_with("-----BEGIN CERTIFICATE-----\n"), "{ca}");
    assert_eq!(std::fs::read_to_string(cluster.path("r0/ca.pem")).ok(), Some(ca), "a replica has it without a login");
    // Neither a server nor the CA has to be named.
    let tokens = typed(&["token", "list", "-o", "json"]).json();
    let name = tokens[0]["name"].as_str().expect("a name").to_owned();
    cluster.ares(&["token", "revoke", &name]).ok();
    typed(&["queue"]).refused(4, &["the token was revoked", "ares login"]);
    login();
    typed(&["queue"]).ok();
}
