//! Where a call comes from limits its credential: a job on the replica's host, or a proxy.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use proto::{Rpc, v1};
use statemachine::record::Role;
use tokio::io::AsyncReadExt;
use tonic::Request;

use super::fixture::{Kind, Site};
use super::table::{self, Access};
use super::{Caller, DENIED, http, misjudged_routes, misjudged_rpcs, reason};

/// Enters the cgroup in its first argument, prints a port, and relays that to the port in its second.
const RELAY: &str = r#"
import asyncio, contextlib, pathlib, sys
pathlib.Path(sys.argv[1], "cgroup.procs").write_text("0")
async def copy(reader, writer):
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(65536):
            writer.write(data)
async def relay(reader, writer):
    replica = await asyncio.open_connection("127.0.0.1", int(sys.argv[2]))
    await asyncio.gather(copy(reader, replica[1]), copy(replica[0], writer))
async def main():
    server = await asyncio.start_server(relay, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()
asyncio.run(main())
"#;

/// A process in a cgroup like a rank's, which opens the connections to the replica.
struct Job {
    relay: Child,
    cgroup: PathBuf,
}

impl Job {
    /// Routes the site's calls through a new job.
    fn start(site: &mut Site) -> Option<Self> {
        let hierarchies = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new);
        let hierarchy = hierarchies.into_iter().find(|dir| dir.join("cgroup.controllers").exists())?;
        let cgroup = hierarchy.join(format!("ares-test-{}-0", std::process::id()));
        fs::create_dir(&cgroup).ok()?;
        let port = site.running.api_addr.rsplit(':').next().unwrap();
        let mut python = Command::new("python3");
        python.args(["-c", RELAY]).arg(&cgroup).arg(port).stdout(Stdio::piped());
        let mut job = Self { relay: python.spawn().unwrap(), cgroup };
        let port = BufReader::new(job.relay.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
        site.running.api_addr = format!("127.0.0.1:{port}");
        Some(job)
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let _ = self.relay.kill().and_then(|()| self.relay.wait());
        let _ = fs::remove_dir(&self.cgroup);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_a_job_no_credential_has_more_than_the_user_role() {
    let mut site = Site::start().await;
    let Some(_job) = Job::start(&mut site) else {
        eprintln!("SKIPPED: calls from a job need root and cgroup v2");
        return site.running.stop().await;
    };
    site.credentials.retain(|it| it.role > Role::User && it.kind != Kind::Replica);
    let is_beyond_users = |rpc: &Rpc| match table::of_rpc(*rpc) {
        Access::AtLeast(role) => role > Role::User,
        access => matches!(access, Access::Agents | Access::Replicas),
    };
    let privileged = Rpc::ALL.iter().copied().filter(is_beyond_users);
    let issuing = [Rpc::InvitationsAccept, Rpc::InvitationsAcceptLogin, Rpc::PeopleCreateToken];
    for caller in Caller::all(&site) {
        for rpc in privileged.clone().chain(issuing) {
            let refusal = reason(caller.call(rpc).await);
            assert!(DENIED.contains(&&*refusal), "{rpc:?} by {:?}: {refusal}", caller.credential.kind);
        }
    }

    // The local account and the join token are root's, who is in no tenant.
    site.credentials.retain(|it| it.kind == Kind::Token);
    for credential in &mut site.credentials {
        credential.kind = Kind::JobPass;
        credential.role = Role::User;
    }
    let mut wrong = misjudged_rpcs(&site).await;
    // They are open to everyone else.
    wrong.retain(|call| !call.starts_with("InvitationsAccept"));
    wrong.extend(misjudged_routes(&site).await);
    // A service's tokens are within the user role, and only the pass itself is refused them.
    let creates_service_token = ["ServicesCreateServiceToken ", "POST /v1/services/alice/tokens "];
    wrong.retain(|call| !creates_service_token.iter().any(|start| call.starts_with(start)));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    site.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_request_needs_a_token() {
    let site = Site::start().await;
    let status_with = async |headers: &str| {
        let mut line = *b"HTTP/1.1 000";
        http(&site, "GET /v1/nodes", headers, "").await.read_exact(&mut line).await.unwrap();
        line[9..].escape_ascii().to_string()
    };
    assert_eq!(status_with("").await, "200");
    let viewer = site.credentials.iter().find(|it| it.role == Role::Viewer).unwrap();
    let (key, token) = viewer.header.as_ref().unwrap();
    let account = Caller::all(&site).find(|it| it.credential.kind == Kind::Account).unwrap();
    for name in ["forwarded", "x-forwarded-for", "x-forwarded-proto", "x-forwarded-host", "x-real-ip", "via"] {
        assert_eq!(status_with(&format!("{name}: a\r\n")).await, "401", "{name}");
        assert_eq!(status_with(&format!("{name}: a\r\n{key}: {token}\r\n")).await, "200", "{name}");
        let mut request = Request::new(v1::ListNodesRequest::default());
        request.metadata_mut().insert(name, "a".parse().unwrap());
        let response = v1::cluster_client::ClusterClient::new(account.api.clone()).list_nodes(request).await;
        assert_eq!(reason(response), "LOGIN_NEEDED", "{name} over gRPC");
    }
    drop(account);
    site.running.stop().await;
}
