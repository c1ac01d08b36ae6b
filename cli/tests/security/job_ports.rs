//! Who can connect to the ports of a secure cluster's jobs. Each test has a network of its own, and so its own firewall.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::sched::{CloneFlags, unshare};

use super::accounts::{with, with_users};
use super::ports::{curl, installed, program};
use crate::harness::{Cluster, Ran, Running, ares, run};

const ALICE: u32 = 52_001;
const BOB: u32 = 52_002;
const OWN_HOSTS: [&str; 5] = ["127.0.0.1", "127.0.0.2", "[::1]", "10.88.0.1", "[fd88::1]"];
const SERVER: &str = "exec python3 -m http.server --bind :: --directory /usr ${PORT:-8888}";
/// curl's exit code for a refused connection.
const REFUSED: i32 = 7;
/// Creates the namespace `other`, as a host on the node's network.
const NETWORK: &str = "mount -t tmpfs run /run && ip link set lo up && ip netns add other &&
    ip link add node type veth peer name other netns other && ip link set node up && ip -n other link set other up &&
    ip address add 10.88.0.1/24 dev node && ip -n other address add 10.88.0.2/24 dev other &&
    ip address add fd88::1/64 dev node nodad && ip -n other address add fd88::2/64 dev other nodad";

fn shell(script: &str) -> String {
    let mut command = program("sh");
    command.args(["-c", script]);
    run(command).ok().out
}

fn start_cluster() -> Cluster {
    unshare(CloneFlags::CLONE_NEWNET).expect("root may");
    shell(NETWORK);
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    fs::set_permissions(cluster.path(""), Permissions::from_mode(0o755)).expect("it is ours");
    cluster
}

fn command_of_alice(dir: &Path, cluster: &Cluster, args: &[&str]) -> Command {
    let mut command = with(Command::new(dir.join("ares")), &cluster.command(args));
    command.current_dir("/").env("USER", "alice").env("XDG_CACHE_HOME", "/var/empty").uid(ALICE).gid(ALICE);
    command
}

fn is_answered(call: Ran) -> bool {
    assert!([0, REFUSED].contains(&call.code), "curl exited with {}", call.code);
    call.code == 0
}

fn can_connect(uid: u32, host: &str, port: u64) -> bool {
    let mut call = curl(&format!("http://{host}:{port}/"), &["-g"]);
    call.uid(uid);
    is_answered(run(call))
}

fn assert_only_alice_and_root_connect(port: u64) {
    for host in OWN_HOSTS {
        assert_eq!([ALICE, 0, BOB].map(|uid| can_connect(uid, host, port)), [true, true, false], "{host}");
    }
}

/// Over IPv4 and over IPv6.
fn other_host_connects(port: u64) -> [bool; 2] {
    ["10.88.0.1", "[fd88::1]"].map(|host| {
        let mut call = program("ip");
        call.args(["netns", "exec", "other", "curl"]).args(curl(&format!("http://{host}:{port}/"), &["-g"]).get_args());
        is_answered(run(call))
    })
}

fn port_when_ready(cluster: &Cluster, job: &str) -> u64 {
    cluster.until("the server is ready", |cluster| cluster.json(&["show", job])["server"]["ready"] == true);
    cluster.json(&["show", job])["server"]["port"].as_u64().expect("a port")
}

fn count_tables() -> usize {
    shell("nft list tables").matches(" ares-").count()
}

#[test]
fn an_instance_admits_only_its_user_whatever_happens_to_the_agent_or_the_firewall() {
    if installed(&["curl", "ip", "nft"]) {
        with_users(check_instance);
    }
}

fn check_instance(dir: &Path) {
    let mut cluster = start_cluster();
    cluster.agent("node", &[]);
    // As a site's firewall does for the cluster's network.
    shell(
        "nft 'add table inet site; add chain inet site in { type filter hook input priority -5; }; add rule inet site in accept'",
    );
    let deploy = ["service", "deploy", "model", "--wait", "--ready", "/", "--", "sh", "-c", SERVER];
    run(command_of_alice(dir, &cluster, &deploy)).ok();
    let job = cluster.ares(&["queue", "-o", "name"]).ok().out.trim().to_owned();
    let port = port_when_ready(&cluster, &job);
    let assert_guarded = || {
        assert_only_alice_and_root_connect(port);
        assert_eq!(other_host_connects(port), [false; 2]);
    };
    assert_guarded();
    let client =
        ["run", "--after", &format!("ready:{job}"), "--", "sh", "-c", "curl -gfsS --noproxy '*' $ARES_READY_URL/"];
    run(command_of_alice(dir, &cluster, &client)).ok();

    let tables = count_tables();
    shell("nft flush ruleset");
    // Before Linux 5.12 there is no second table, and the port is open for a moment.
    if tables == 2 {
        assert_guarded();
    }
    cluster.until("the agent has restored its table", |_| count_tables() == tables);

    cluster.kill_agent("node");
    cluster.agent("neighbour", &[]);
    cluster.until("another agent of the machine has started", |cluster| cluster.nodes().len() == 2);
    assert_guarded();
    shell("nft flush ruleset");
    cluster.agent("node", &[]);
    cluster.until("the next agent has restored the tables", |_| count_tables() == tables);
    assert_guarded();

    cluster.ares(&["service", "remove", "model"]).ok();
    cluster.until("the tables end with the attempt", |_| count_tables() == 0);
}

#[test]
fn a_server_and_a_forwarded_port_refuse_the_nodes_other_users_but_not_other_nodes() {
    if installed(&["curl", "ip", "nft"]) {
        with_users(check_server_and_forward);
    }
}

fn check_server_and_forward(dir: &Path) {
    let mut cluster = start_cluster();
    cluster.agent("node", &[]);
    let submit = |cluster: &Cluster, options: &[&str]| {
        let args = [&["submit"], options, &["--", "sh", "-c", SERVER]].concat();
        run(command_of_alice(dir, cluster, &args)).ok().out.trim().to_owned()
    };
    let server = submit(&cluster, &["--ready", "/"]);
    let port = port_when_ready(&cluster, &server);
    assert_only_alice_and_root_connect(port);
    assert_eq!(other_host_connects(port), [true; 2]);
    cluster.ares(&["cancel", &server]).ok();
    cluster.until("the tables end with the attempt", |_| count_tables() == 0);

    let notebook = submit(&cluster, &[]);
    cluster.until("it listens", |_| can_connect(ALICE, "127.0.0.1", 8888));
    let _forward = Running::start(command_of_alice(dir, &cluster, &["forward", &notebook, "9000:8888"]));
    cluster.until("the forward answers", |_| {
        let mut call = curl("http://127.0.0.1:9000/", &[]);
        call.uid(ALICE);
        run(call).code == 0
    });
    assert_only_alice_and_root_connect(8888);
    assert_eq!(other_host_connects(8888), [true; 2]);

    cluster.kill_agent("node");
    shell("nft flush ruleset");
    cluster.agent("node", &[]);
    cluster.until("the next agent knows the forwarded port", |_| !can_connect(BOB, "127.0.0.1", 8888));
    cluster.ares(&["cancel", &notebook]).ok();
    cluster.until("the tables end with the attempt", |_| count_tables() == 0);
}

#[test]
fn a_node_that_cannot_guard_the_port_starts_no_server() {
    if installed(&["ip", "setpriv"]) {
        with_users(check_node_without_firewall);
    }
}

fn check_node_without_firewall(dir: &Path) {
    let mut cluster = start_cluster();
    let mut agent = ares(&["agent", "--name", "node", "--containers", "off", "--join-token", &cluster.token]);
    agent.args(["--server", &cluster.servers[0], "--dir"]).arg(cluster.path("node")).env("ARES_CA", &cluster.ca);
    let mut limited = Command::new("setpriv");
    limited.args(["--bounding-set", "-net_admin"]).arg(dir.join("ares"));
    cluster.run_agent("node", with(limited, &agent));
    run(command_of_alice(dir, &cluster, &["run", "--", "true"])).ok();
    let job = run(command_of_alice(dir, &cluster, &["submit", "--ready", "/", "--", "echo", "started"])).ok().out;
    let show = |cluster: &Cluster| cluster.json(&["show", job.trim()]);
    cluster.until("the node refuses it", |cluster| show(cluster).to_string().contains("CAP_NET_ADMIN"));
    assert!(!cluster.ares(&["logs", job.trim()]).out.contains("started"));
}
