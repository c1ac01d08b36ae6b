//! Forwarded ports, SSH logins, and the relay for clients that cannot reach the nodes.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;

use nix::sched::{CloneFlags, unshare};
use proto::v1::agent_files_client::AgentFilesClient;
use proto::v1::agent_logs_client::AgentLogsClient;
use proto::v1::agent_steps_client::AgentStepsClient;
use proto::{Client, Identity, v1};
use tokio_stream::once;
use tonic::{Code, Request};

use super::Terminal;
use crate::harness::{Cluster, Running, SOON, processes, run, skipped};
use crate::security::accounts::{with, with_users};
use crate::security::ports::{can_switch_accounts, curl, installed, run_as};

const ALICE: u32 = 52_001;
const BOB: u32 = 52_002;

/// Reads each connection to its end, and responds with the attempt's number and the data. A later attempt reuses the port
/// in `$PORT_FILE`.
const SERVER: &str = r#"exec python3 -uc '
import os, pathlib, socket
file = pathlib.Path(os.environ["PORT_FILE"])
server = socket.create_server(("127.0.0.1", int(file.read_text()) if file.exists() else 0))
file.write_text(str(server.getsockname()[1]))
print(file.read_text())
while True:
    with server.accept()[0] as peer:
        peer.sendall(os.environ["ARES_ATTEMPT"].encode() + peer.makefile("rb").read())'"#;

fn port_of(cluster: &Cluster, job: &str) -> String {
    cluster.until_state(job, "RUNNING");
    cluster.until("it listens", |cluster| cluster.ares(&["logs", job]).out.ends_with('\n'));
    cluster.ares(&["logs", job]).ok().out.trim().to_owned()
}

struct Forward {
    child: Child,
    address: String,
}

impl Forward {
    fn start(mut command: Command) -> Self {
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (mut forward, mut line) = (Self { child, address: String::new() }, String::new());
        BufReader::new(forward.child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        forward.address = line.split(' ').nth(1).unwrap_or_else(|| panic!("{}", forward.errors())).to_owned();
        forward
    }

    /// Empty if the connection is refused.
    fn request(&self, data: &str) -> String {
        let (mut socket, mut response) = (TcpStream::connect(&self.address).unwrap(), String::new());
        socket.set_read_timeout(Some(SOON)).unwrap();
        let _ = socket.write_all(data.as_bytes()).and_then(|()| socket.shutdown(Shutdown::Write));
        let _ = socket.read_to_string(&mut response);
        response
    }

    /// Waits for the command's end.
    fn errors(&mut self) -> String {
        io::read_to_string(self.child.stderr.take().unwrap()).unwrap()
    }
}

impl Drop for Forward {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn port_forwarding_reaches_only_the_jobs_own_listener() {
    let mut cluster = Cluster::start();
    cluster.agent("node", &[]);
    let job = cluster.submit(&["-e", &format!("PORT_FILE={}", cluster.path("port").display())], SERVER);
    let port = port_of(&cluster, &job);
    let mut forward = Forward::start(cluster.command(&["forward", &job, &format!("0:{port}")]));
    let data: String = (0..500_000).map(|number| number.to_string()).collect();
    assert!(forward.request(&data) == format!("1{data}"));

    let on_own_node = Forward::start(cluster.command(&["forward", &job, &port]));
    assert_eq!(on_own_node.request("x"), "1x");
    let own_tmux = r#"[ "$TMUX_TMPDIR" -ef "$ARES_ATTEMPT_DIR/work" ]"#;
    cluster.ares(&["exec", &job, "--", "sh", "-c", own_tmux]).ok();

    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    other.set_nonblocking(true).unwrap();
    let taken = other.local_addr().unwrap().port().to_string();
    let mut refused = Forward::start(cluster.command(&["forward", &job, &format!("0:{taken}")]));
    assert_eq!(refused.request("x"), "");
    assert_eq!(other.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    cluster.ares(&["run", "--forward", &taken, "--", "true"]).refused(5, &["cannot listen on local port"]);
    assert_eq!(cluster.json(&["show", "last"])["id"].to_string(), job, "nothing was submitted");

    cluster.ares(&["requeue", &job]).ok();
    cluster.until("the next attempt responds", |_| forward.request("x") == "2x");
    cluster.ares(&["cancel", &job]).ok();
    assert!(forward.errors().contains("has ended"));
    assert!(refused.errors().contains(&format!("not listening on port {taken}, but on {port}")));
    cluster.ares(&["forward", &job, "0:80"]).refused(5, &["has ended"]);
}

const BULK_BYTES: usize = 4_000_000;
const SMALL_MESSAGES: usize = 30_000;

/// A job that serves one connection as `peer`, and a paused connection to it.
fn connect_to(cluster: &Cluster, serve: &str) -> (String, Forward, TcpStream) {
    let script = format!(
        r#"exec python3 -uc '
import os, socket, time
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1])
peer = server.accept()[0]
peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
{serve}'"#
    );
    let job = cluster.submit(&["--retries=0"], &script);
    let port = port_of(cluster, &job);
    let forward = Forward::start(cluster.command(&["forward", &job, &format!("0:{port}")]));
    let socket = TcpStream::connect(&forward.address).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    (job, forward, socket)
}

#[test]
fn a_forward_delivers_all_data_to_a_paused_reader_even_after_the_job_has_ended() {
    let mut cluster = Cluster::start();
    cluster.agent("node", &[]);
    // The bulk fills the sockets' buffers, so that the small messages stay unread in the tunnel.
    let serve = format!(
        r#"peer.sendall(bytes({BULK_BYTES}))
for _ in range({SMALL_MESSAGES}): peer.sendall(b"x"); time.sleep(0.0003)"#
    );
    let (job, mut forward, mut socket) = connect_to(&cluster, &serve);
    cluster.ares(&["wait", &job]).ok();
    let mut notice = String::new();
    BufReader::new(forward.child.stderr.as_mut().unwrap()).read_line(&mut notice).unwrap();
    assert_eq!(socket.read_to_end(&mut Vec::new()).unwrap(), BULK_BYTES + SMALL_MESSAGES, "{notice}");
    cluster.until("the forward ends", |_| forward.child.try_wait().unwrap().is_some_and(|status| status.success()));
}

#[test]
fn a_broken_forward_resets_the_connection_at_both_ends() {
    let mut cluster = Cluster::start();
    cluster.agent("node", &[]);
    let serve = r#"peer.sendall(b"x")
try: peer.recv(1); exit(1)
except ConnectionResetError: pass"#;
    let assert_reset = |mut socket: TcpStream| {
        assert_eq!(socket.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    };
    let (job, forward, mut socket) = connect_to(&cluster, serve);
    socket.read_exact(&mut [0]).unwrap();
    drop(forward);
    assert_reset(socket);
    cluster.ares(&["wait", &job]).ok();

    let (_, _forward, mut socket) = connect_to(&cluster, serve);
    socket.read_exact(&mut [0]).unwrap();
    cluster.kill_agent("node");
    assert_reset(socket);
}

#[test]
fn a_forward_and_logs_follow_a_service_until_it_is_removed() {
    if !installed(&["curl"]) {
        return;
    }
    let mut cluster = Cluster::start();
    cluster.agent("node", &["--gpus", "sim:hgx-h100"]);
    let project = tempfile::tempdir().unwrap();
    fs::write(project.path().join("ares.toml"), "upload = '.'\nready = '/'\n").unwrap();
    let deploy = |version: &str| {
        fs::write(project.path().join("version"), version).unwrap();
        let server = "cat version; exec python3 -m http.server --bind 127.0.0.1 $PORT";
        let mut command = cluster.command(&["service", "deploy", "--mem=256MiB", "web", "--", "sh", "-c", server]);
        command.current_dir(&project);
        assert_eq!(run(command).ok().out, format!("{}/web\n", cluster.service_url(0)));
    };
    deploy("first\n");
    cluster.ares(&["logs", "web"]).refused(3, &[]);
    let logs = Running::start(cluster.command(&["logs", "-f", "web"]));
    let mut forward = Forward::start(cluster.command(&["forward", "web", "0"]));
    let request = || curl(&format!("http://{}/version", forward.address), &[]);
    if can_switch_accounts() {
        assert_eq!(run_as(BOB, request()).out, "");
    }
    assert_eq!(cluster.json(&["why", "web"])["state"], "IDLE");
    run(request()).ok().shows(&["first"]);

    deploy("second\n");
    cluster.until("the successor responds", |_| run(request()).ok().shows(&[" 200 "]).out.ends_with("second\n"));
    cluster.ares(&["logs", "web"]).ok().shows(&["second"]);
    cluster.ares(&["service", "remove", "web"]).ok();
    logs.ended().ok().shows(&["first"]);
    cluster.until("the forward ends", |_| forward.child.try_wait().unwrap().is_some_and(|status| status.success()));
    cluster.ares(&["why", "web"]).refused(3, &[]);
}

#[test]
fn only_the_owner_can_connect_to_a_job_through_a_replica() {
    with_users(through_a_replica);
}

/// Moves this thread and its future children to a network in which only `server` is reachable.
fn isolate_network(server: &str) -> io::Result<()> {
    let ((sender, receiver), target) = (mpsc::channel::<TcpListener>(), server.to_owned());
    thread::spawn(move || {
        let Ok(listener) = receiver.recv() else { return };
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(&target) else { return };
            for (mut from, mut to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                thread::spawn(move || {
                    let _ = to.set_nodelay(true).and_then(|()| io::copy(&mut from, &mut to));
                    to.shutdown(Shutdown::Write)
                });
            }
        }
    });
    unshare(CloneFlags::CLONE_NEWNET)?;
    Command::new("ip").args(["link", "set", "lo", "up"]).status()?;
    sender.send(TcpListener::bind(server)?).map_err(io::Error::other)
}

fn through_a_replica(dir: &Path) {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    fs::set_permissions(cluster.path(""), Permissions::from_mode(0o755)).unwrap();
    cluster.agent("node", &[]);
    let home = cluster.path("alice's 100%");
    fs::create_dir(&home).unwrap();
    chown(&home, Some(ALICE), None).unwrap();
    let [token, bobs_token] =
        ["alice", "bob"].map(|user| cluster.ares(&["token", "create", "--user", user, "--expires", "1d"]).ok().out);
    if let Err(error) = isolate_network(&cluster.servers[0]) {
        return skipped(&format!("the relay needs network namespaces and ip: {error}"));
    }
    let alice = |program: &str, args: &[&str]| {
        let mut command = Command::new(if program == "ares" { dir.join(program) } else { program.into() });
        command.uid(ALICE).gid(ALICE).current_dir(&home);
        let mut command = with(command, &cluster.command(args));
        command.env("ARES_TOKEN", token.trim()).env("USER", "alice").env("SHELL", "/bin/sh");
        command.env("XDG_CONFIG_HOME", &home).env("XDG_CACHE_HOME", &home);
        command
    };
    let ares = |args: &[&str]| run(alice("ares", args));
    fs::write(home.join("input"), "piped").unwrap();
    let mut piped = alice("ares", &["run", "-q", "--", "cat"]);
    piped.stdin(File::open(home.join("input")).unwrap());
    assert_eq!(run(piped).ok().out, "piped");

    let job = ares(&["submit", "-e", "PORT_FILE=port", "-e", "TEXT=a 'b'\n$c", "--", "sh", "-c", SERVER]).ok().out;
    let job = job.trim();
    let port = port_of(&cluster, job);
    assert_eq!(ares(&["exec", job, "--", "cat", "port"]).ok().out, port);
    ares(&["fetch", job]).ok().shows(&["port"]);
    // The agent advertises a loopback address, but is not on this network.
    let args = ["forward", job, &port];
    let mut forward = Forward::start(alice("ares", &args));
    let script = format!("exec 3<>/dev/tcp/{}; cat <&3", forward.address.replace(':', "/"));
    let mut neighbour = Command::new("bash");
    neighbour.args(["-c", &script]).uid(BOB).gid(BOB);
    assert_eq!(run(neighbour).out, "");
    assert_eq!(forward.request("x"), "1x");
    let mut as_bob = alice("ares", &args);
    as_bob.env("ARES_TOKEN", bobs_token.trim());
    run(as_bob).refused(4, &["alice's"]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(check_refusals(&cluster, job.parse().unwrap(), port.parse().unwrap()));

    let sleep = format!("sleep 900.{}", std::process::id());
    if ares(&["exec", job, "--", "sh", "-c", "PATH=$PATH:/usr/sbin; command -v sshd && command -v ssh"]).code == 0 {
        let script = format!("nohup {sleep} >/dev/null 2>&1 & echo \"$ARES_JOB_ID $TEXT\"; cat port; exit 7");
        assert_eq!(ares(&["ssh", job, "--", &script]).code(7).out, format!("{job} a 'b'\n$c\n{port}"));
        fs::write(home.join("config"), ares(&["ssh-config"]).ok().out).unwrap();
        run(alice("scp", &["-F", "config", "input", "last.ares:copy"])).ok();
        let terminal = Terminal::start(alice("ssh", &["-F", "config", "-t", "last.ares", "cat copy; tty"]));
        terminal.until("the copy", |terminal| terminal.text().contains("piped/dev/pts/"));
        assert_eq!(processes(&sleep).len(), 1, "it outlives the login");
    } else {
        skipped("ares ssh needs ssh and sshd");
    }
    ares(&["cancel", job]).ok();
    assert!(forward.errors().contains("not from your account"));
    assert!(processes(&sleep).is_empty(), "it ends with the job");
}

/// The agent shares the replica's host, and would serve that account without a permit.
async fn check_refusals(cluster: &Cluster, job_id: u64, port: u32) {
    fn to<T>(address: &str, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(proto::client::RELAY_TO, address.parse().unwrap());
        request
    }
    let tls = trust::Tls::for_client(cluster.ca.parse().unwrap()).unwrap();
    let client = Client::new(cluster.servers.clone(), Identity::default().trusting(Some(tls)));
    let v1::Job { token, permit, parts, .. } = client::agents::source::readable(&client, job_id).await.unwrap();
    let (agent, replica) = (&parts[0].address, client.transport(&cluster.servers[0]).unwrap());
    let (mut logs, mut files) = (AgentLogsClient::new(replica.clone()), AgentFilesClient::new(replica.clone()));
    let target = Some(v1::ForwardTarget { token, port, permit: permit.clone(), ..Default::default() });
    let with_output_permit = once(v1::ForwardChunk { target, ..Default::default() });
    let refusals = [
        logs.read_log(to(agent, v1::ReadLogRequest { token, ..Default::default() })).await.err(),
        logs.measure(to(agent, v1::MeasureRequest { token, permit: None, ..Default::default() })).await.err(),
        logs.send_input(to(agent, once(v1::InputPiece { token, ..Default::default() }))).await.err(),
        files.fetch_files(to(agent, v1::FetchFilesRequest { token, ..Default::default() })).await.err(),
        AgentStepsClient::new(replica).forward(to(agent, with_output_permit)).await.err(),
    ];
    assert_eq!(refusals.map(|status| status.map(|it| it.code())), [Some(Code::PermissionDenied); 5]);
    let request = v1::MeasureRequest { token, permit, ..Default::default() };
    logs.measure(to(agent, request.clone())).await.unwrap();
    let refusal = logs.measure(to(&format!("127.0.0.1:{port}"), request)).await.unwrap_err();
    assert!(refusal.message().contains("no node"), "{refusal}");
}
