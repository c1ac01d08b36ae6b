//! What the ports check before a service sees a request: the site, the account, and the limits of a connection.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use crate::harness::{Cluster, ELECTION_TIMEOUT, ELECTION_TIMEOUT_VARIABLE, Ran, SOON, ares, run, skipped};

/// Uids without an account.
const STRANGER: u32 = 52_101;
const GUEST: u32 = 52_102;
const GRPC: &str = "Content-Type: application/grpc";
const HTTP2: &str = "--http2-prior-knowledge";

/// Debian keeps servers in /usr/sbin, which ordinary users don't have in their `PATH`.
pub fn program(name: &str) -> Command {
    let mut command = Command::new(name);
    command.env("PATH", format!("{}:/usr/sbin", std::env::var("PATH").unwrap_or_default()));
    command
}

/// Reports the test as skipped if one of these programs is missing.
pub fn installed(programs: &[&str]) -> bool {
    let missing = programs.iter().find(|name| program(name).arg("-h").output().is_err());
    missing.inspect(|name| skipped(&format!("{name} is not installed"))).is_none()
}

/// Prints the response with its headers.
pub fn curl(url: &str, options: &[&str]) -> Command {
    let mut command = Command::new("curl");
    command.args(["-qisS", "--noproxy", "*", url]).args(options);
    command
}

pub fn can_switch_accounts() -> bool {
    let can = Command::new("/bin/true").uid(STRANGER).status().is_ok();
    if !can {
        skipped("calling as another account needs root");
    }
    can && installed(&["curl"])
}

pub fn run_as(uid: u32, mut command: Command) -> Ran {
    command.uid(uid);
    run(command)
}

/// The first replica's two addresses and the first agent's, once that has registered.
fn ports(server: &str) -> Option<[String; 3]> {
    let field = |command: &[&str], key: &str| {
        let listed = run(ares(&[&["--server", server, "-o", "json"], command].concat())).json();
        listed[0][key].as_str().map(str::to_owned)
    };
    Some([server.to_owned(), field(&["cluster", "members"], "peer")?, field(&["nodes"], "address")?])
}

fn is_denied(uid: u32, port: &str) -> bool {
    let call = curl(&format!("http://{port}/ares.v1.AgentLogs/Identify"), &[HTTP2, "-XPOST", "-H", GRPC]);
    run_as(uid, call).shows(&["grpc-status"]).out.contains("--allow-accounts")
}

fn server_in(env: &Path) -> Option<String> {
    let text = fs::read_to_string(env).ok()?;
    text.lines().find_map(|line| line.strip_prefix("export ARES_SERVER=")).map(str::to_owned)
}

#[test]
fn host_and_origin_are_checked_for_every_content_type() {
    if !installed(&["curl"]) {
        return;
    }
    let cluster = Cluster::start();
    fs::write(cluster.path("message"), [0; 5]).expect("written");
    let body = format!("@{}", cluster.path("message").display());
    let url = format!("http://{}/ares.v1.Cluster/Status", cluster.servers[0]);
    let call = |version, header, body| run(curl(&url, &[version, "-H", GRPC, "-H", header, "--data-binary", body]));
    call("--http1.1", "Host: other.test", "").shows(&["HTTP_REFUSED"]);
    for version in ["--http1.1", HTTP2] {
        call(version, "Origin: http://other.test", "").shows(&[" 403 "]);
    }
    // gRPC clients may use any alias.
    call(HTTP2, "Host: other.test", &body).shows(&[&cluster.id]);
}

#[test]
fn all_ports_limit_streams_and_close_unfinished_handshakes() {
    let mut cluster = Cluster::start();
    cluster.agent("node", &[]);
    cluster.until("the agent has registered", |cluster| ports(&cluster.servers[0]).is_some());
    let send = |port: &str, bytes: &[u8]| {
        let mut stream = TcpStream::connect(port).expect("it listens");
        stream.set_read_timeout(Some(SOON)).and_then(|()| stream.write_all(bytes)).expect("sent");
        stream
    };
    let mut unfinished = Vec::new();
    for port in ports(&cluster.servers[0]).expect("three ports") {
        unfinished.push(send(&port, b"P"));
        let (mut stream, mut header) = (send(&port, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"), [0; 9]);
        stream.read_exact(&mut header).expect("a SETTINGS frame");
        let mut settings = vec![0; header[2].into()];
        stream.read_exact(&mut settings).expect("its payload");
        let max_streams = [&[0, 3][..], &proto::server::MAX_STREAMS.to_be_bytes()].concat();
        assert!(settings.chunks(6).any(|setting| setting == max_streams), "{port}: {settings:?}");
    }
    for mut stream in unfinished {
        let error = stream.read_to_end(&mut Vec::new()).err().map(|error| error.kind());
        assert!(matches!(error, None | Some(ErrorKind::ConnectionReset)), "{stream:?}: {error:?}");
    }
}

#[test]
fn without_options_only_an_open_cluster_is_private() {
    if !can_switch_accounts() {
        return;
    }
    let mut open = Cluster::start();
    open.agent("node", &[]);
    open.until("the agent has registered", |cluster| ports(&cluster.servers[0]).is_some());
    for port in ports(&open.servers[0]).expect("three ports") {
        assert!(is_denied(STRANGER, &port) && !is_denied(0, &port), "{port}");
    }
    for option in ["--secure", "--insecure"] {
        let shared = Cluster::founded(&["--bootstrap", option]);
        assert!(!is_denied(STRANGER, &shared.servers[0]), "{option}");
    }
}

#[test]
fn a_private_replica_stays_private_when_it_becomes_secure() {
    if !can_switch_accounts() {
        return;
    }
    let cluster = Cluster::start();
    let dir = cluster.path("r0").display().to_string();
    cluster.ares(&["cluster", "secure", "--dir", &dir]).ok();
    cluster.ares(&["cluster", "secure", "--dir", &dir, "--finish"]).ok();
    assert!(is_denied(STRANGER, &cluster.servers[0]));
}

#[test]
fn dev_admits_only_the_account_that_started_it_and_its_job_account() {
    if !can_switch_accounts() {
        return;
    }
    let script = "curl -qfsS --noproxy '*' http://$ARES_SERVER/v1/nodes";
    run(ares(&["dev", "--run-as", "nobody", "-D", "/", "--", "sh", "-c", script])).ok().shows(&["READY"]);

    let mut harness = Cluster::start();
    let dir = harness.path("dev");
    harness.run_agent("dev", ares(&["dev", "--dir", &dir.to_string_lossy(), "--", "sleep", "600"]));
    let found = || ports(&server_in(&dir.join("replica/env"))?);
    harness.until("ares dev is up", |_| found().is_some());
    for port in found().expect("three ports") {
        assert!(is_denied(STRANGER, &port) && !is_denied(0, &port), "{port}");
    }
}

#[test]
fn a_follower_relays_only_for_allowed_accounts_also_after_a_restart() {
    if !can_switch_accounts() {
        return;
    }
    let mut cluster = Cluster::start();
    let dir = cluster.path("follower");
    let server = |options: &[&str]| ares(&[&["server", "--dir", &dir.to_string_lossy()], options].concat());
    let mut first = server(&["--join", &cluster.servers[0], "--join-token", &cluster.token]);
    first.args(["--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0", "--allow-accounts", &GUEST.to_string()]);
    for start in [first, server(&[])] {
        cluster.run_agent("follower", start);
        cluster.until("the follower is up", |_| dir.join("env").exists());
        let servers = server_in(&dir.join("env")).expect("its own address comes first");
        let url = format!("http://{}/v1/jobs", servers.split(',').next().unwrap_or_default());
        let submit =
            |uid| run_as(uid, curl(&url, &["-H", "Content-Type: application/json", "-d", r#"{"command":["true"]}"#]));
        cluster.until("the guest submits", |_| submit(GUEST).out.contains(" 201 "));
        submit(STRANGER).shows(&[" 403 ", "ACCOUNT_DENIED", "--allow-accounts 52101"]);
        cluster.kill_agent("follower");
    }
}

/// A cluster of `cluster-scripts`, which is stopped on drop.
struct Scripts(tempfile::TempDir);

impl Scripts {
    fn run(&self, script: &str, args: &[&str]) -> Ran {
        let mut command = Command::new(format!("{}/../cluster-scripts/{script}", env!("CARGO_MANIFEST_DIR")));
        command.args(args).env("ARES_DIR", self.0.path()).env("ARES_BIN", env!("CARGO_BIN_EXE_ares"));
        command.env(ELECTION_TIMEOUT_VARIABLE, ELECTION_TIMEOUT);
        run(command)
    }
}

impl Drop for Scripts {
    fn drop(&mut self) {
        self.run("down", &[]);
    }
}

#[test]
fn the_up_script_applies_allow_accounts_to_a_running_cluster() {
    if !can_switch_accounts() {
        return;
    }
    let scripts = Scripts(tempfile::tempdir().expect("a directory"));
    scripts.run("up", &["--replicas", "1"]).ok();
    let server = server_in(&scripts.0.path().join("env")).expect("an address");
    scripts.run("join", &[&server, "--allow-root-jobs", "--", "--containers", "off"]).ok();
    let denied = || ports(&server).expect("three ports").map(|port| is_denied(STRANGER, &port));
    scripts.run("up", &["--allow-accounts", "no-such-account"]).code(2);
    assert_eq!(denied(), [true; 3]);
    scripts.run("up", &["--allow-accounts", "all"]).ok();
    assert_eq!(denied(), [false; 3]);
}

#[test]
fn the_ares_open_link_rejects_other_accounts_and_host_headers() {
    if !can_switch_accounts() {
        return;
    }
    let mut cluster = Cluster::start();
    cluster.run_agent("open", cluster.command(&["open", "--no-browser"]));
    let log = || fs::read_to_string(cluster.path("open.log")).expect("a log");
    cluster.until("the link is printed", |_| log().contains("This link"));
    let link = log().lines().find(|line| line.starts_with("http://")).expect("a link").to_owned();
    run_as(STRANGER, curl(&link, &[])).shows(&[" 401 "]);
    run(curl(&link, &["-H", GRPC, "-H", "Host: other.test"])).shows(&[" 403 "]);
    run(curl(&link, &[])).shows(&["Signed in"]);
}
