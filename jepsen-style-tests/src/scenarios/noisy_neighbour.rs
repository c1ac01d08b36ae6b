//! One user of a secure cluster exceeds the per-caller limits of the leader and of an agent, one after the other. Meanwhile
//! another user's jobs must run on time, no election may occur, no lease may lapse, and memory must stay bounded.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::{Duration, Instant};

use proto::client::Transport;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::{Client, Failure, Message, Rpc, etcdserverpb, reason, v1};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::cluster::process::Process;
use crate::cluster::{Cluster, Setup, WAIT_TIMEOUT, shell_job};
use crate::verdict::Verdict;
use crate::workloads::flood::RawCall;

const REPLICAS: usize = 3;
const NODE: &str = "shared";
const KEY: &str = "/user/noisy/large";
/// From submission to the reported exit of an empty job, in a debug build.
const MAX_TURNAROUND: Duration = Duration::from_secs(5);
const MAX_REPLICA_MIB: u64 = 1_024;
/// 64 of these are for the 20 huge first messages, each of which may fill a window of 4 MiB before it is refused.
const MAX_AGENT_MIB: u64 = 576;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

type Result<T> = std::result::Result<T, Box<dyn Error>>;

pub async fn run() -> Verdict {
    let (mut verdict, began) = (Verdict::default(), Instant::now());
    if let Err(error) = scenario(&mut verdict).await {
        verdict.empty.push(error.to_string());
    }
    verdict.figure("seconds", began.elapsed().as_secs());
    verdict
}

#[derive(Clone, Copy)]
enum Target {
    Leader,
    LeaderWithoutRole,
    Agent,
}

/// `count` of `call` are kept open, which must get `probe` refused with `reason`.
struct Flood {
    name: &'static str,
    target: Target,
    count: usize,
    call: RawCall,
    probe: RawCall,
    reason: &'static str,
}

fn floods(token: u64, permit: Option<v1::Permit>) -> Vec<Flood> {
    use Target::*;
    // Servers skip the unknown field.
    let padded = |rpc, message: &[u8], bytes| {
        let mut message = message.to_vec();
        prost::encoding::bytes::encode(1_000, &vec![0u8; bytes], &mut message);
        RawCall::encoded(rpc, &message)
    };
    let log = v1::ReadLogRequest { token, permit, follow: true, ..Default::default() };
    let silent_log = v1::ReadLogRequest { offset: 1 << 30, ..log.clone() }.encode_to_vec();
    let [follow, large_follow, huge_follow] =
        [0, 300_000, 4_000_000].map(|it| padded(Rpc::AgentLogsReadLog, &silent_log, it));
    let [large_status, huge_status] = [300_000, 4_000_000].map(|it| padded(Rpc::ClusterStatus, &[], it));
    let watch = RawCall::grpc(Rpc::KeyspaceWatch, &v1::WatchRequest { key: KEY.to_owned(), ..Default::default() });
    let range = RawCall::grpc(Rpc::EtcdKVRange, &etcdserverpb::RangeRequest { key: KEY.into(), ..Default::default() });
    let events = RawCall::get("/v1/events?prefix=/user/");
    let one_job = v1::SubmitJobRequest { job: Some(Box::default()), ..Default::default() };
    let one_job = v1::SubmitJobsRequest { jobs: vec![one_job] }.encode_to_vec();
    let many_jobs = RawCall::encoded(Rpc::JobsSubmitJobs, &one_job.repeat(1_000_000));
    let (busy, too_large) = (reason::BUSY.name, reason::TOO_LARGE.name);
    [
        ("replica, first message", LeaderWithoutRole, 20, huge_status.unfinished(), &huge_status, too_large),
        ("replica, anonymous bytes", LeaderWithoutRole, 130, large_status.unfinished(), &large_status, busy),
        ("replica, anonymous calls", LeaderWithoutRole, 2_100, follow.unfinished(), &follow, busy),
        ("replica, request bytes", Leader, 50, huge_status.unfinished(), &huge_status, busy),
        ("replica, unread responses", Leader, 1_200, range, &huge_status, busy),
        ("replica, jobs per request", Leader, 1, many_jobs.clone(), &many_jobs, too_large),
        ("replica, HTTP streams", Leader, 1_050, events.clone(), &events, "429"),
        ("replica, calls", Leader, 8_300, watch.clone(), &watch, busy),
        ("agent, first message", Agent, 20, huge_follow.unfinished(), &huge_follow, too_large),
        ("agent, anonymous bytes", Agent, 130, large_follow.unfinished(), &large_follow, busy),
        ("agent, anonymous calls", Agent, 2_100, follow.unfinished(), &follow, busy),
        ("agent, unread responses", Agent, 1_500, RawCall::grpc(Rpc::AgentLogsReadLog, &log), &large_follow, busy),
        ("agent, calls", Agent, 4_200, follow.clone(), &follow, busy),
    ]
    .map(|(name, target, count, call, probe, reason)| Flood { name, target, count, call, probe: probe.clone(), reason })
    .into()
}

async fn scenario(verdict: &mut Verdict) -> Result<()> {
    gpu_agent::sys::descriptors::raise();
    let mut cluster = Cluster::with(Setup { secure: true, ..Setup::with_replicas(REPLICAS) }).await?;
    let account = trust::socket_owner::current_account().ok_or("this account has no name")?;
    cluster.start_agent_with(NODE, "", &["--run-as", &account]);
    let (noisy, quiet) = (cluster.client_as("noisy", "user").await?.0, cluster.client_as("quiet", "user").await?.0);
    cluster.try_until("the node registers", WAIT_TIMEOUT, async |cluster| cluster.node(NODE).await.is_some()).await?;
    let job_id = submit(&noisy, "yes | head -c 8000000; sleep 3600").await?;
    let token = cluster.job_running(job_id).await.token;
    let permit = noisy.permit_steps(v1::PermitStepsRequest { job_id, ..Default::default() }).await?.permit;
    let leadership = cluster.wait_for_leader().await;
    let (leader, agent) = (cluster.addresses[leadership.0].clone(), cluster.node(NODE).await.ok_or("no node")?.address);
    let put = etcdserverpb::PutRequest { key: KEY.into(), value: vec![b'x'; 1 << 20].into(), ..Default::default() };
    KvClient::new(noisy.transport(&leader)?).put(put).await?;

    let mut run = Run { cluster, quiet, leader, agent, verdict };
    run.measure("undisturbed").await?;
    run.excess_watches().await?;
    run.idle_connections().await?;
    for flood in floods(token, permit) {
        run.flood(flood).await?;
    }
    run.submissions(&noisy).await?;
    run.cluster.try_settle().await?;

    let Run { cluster, verdict, .. } = run;
    if cluster.leader().await != Some(leadership) {
        verdict.violations.push("an election occurred".to_owned());
    }
    if cluster.job(job_id).await.token != token {
        verdict.violations.push("a running job lost its lease".to_owned());
    }
    let replicas = (0..REPLICAS).map(|at| (format!("replica {at}"), cluster.replica(at), MAX_REPLICA_MIB));
    for (name, process, limit) in replicas.chain([("agent".to_owned(), cluster.agent_process(NODE), MAX_AGENT_MIB)]) {
        let peak = peak_mib(process).ok_or_else(|| format!("{name} has exited"))?;
        verdict.figure(format!("peak memory of {name}"), format!("{peak} MiB"));
        if peak > limit {
            verdict.violations.push(format!("{name} used {peak} MiB, over its bound of {limit}"));
        }
    }
    Ok(())
}

struct Run<'a> {
    cluster: Cluster,
    quiet: Client,
    leader: String,
    agent: String,
    verdict: &'a mut Verdict,
}

impl Run<'_> {
    /// Each connection has its own token, to show that the limits are per user.
    async fn connect(&self, target: Target) -> Result<Transport> {
        let (client, name) = self.cluster.client_as("noisy", "user").await?;
        if matches!(target, Target::LeaderWithoutRole) {
            self.cluster
                .client()
                .revoke_token(v1::RevokeTokenRequest { request_id: proto::request_id(), name })
                .await?;
        }
        Ok(match target {
            Target::Agent => client.transport_to_agent(&self.agent)?,
            Target::Leader | Target::LeaderWithoutRole => client.transport(&self.leader)?,
        })
    }

    /// Runs a job of the other user.
    async fn measure(&mut self, name: &str) -> Result<()> {
        let began = Instant::now();
        let request = v1::GetJobRequest::of(submit(&self.quiet, "true").await?);
        while self.quiet.get_job(request).await?.state != "SUCCEEDED" && began.elapsed() < WAIT_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let elapsed = began.elapsed();
        self.verdict.figure(name, format!("the other user's job took {} ms", elapsed.as_millis()));
        if elapsed > MAX_TURNAROUND {
            self.verdict.violations.push(format!("{name}: the other user's job took over {MAX_TURNAROUND:?}"));
        }
        Ok(())
    }

    async fn flood(&mut self, Flood { name, target, count, call, probe, reason }: Flood) -> Result<()> {
        let prober = self.connect(target).await?;
        let mut calls = call.flood(&self.connect(target).await?, count);
        let (began, mut seen) = (Instant::now(), BTreeSet::new());
        while !seen.contains(reason) && began.elapsed() < WAIT_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
            seen.extend(probe.send(prober.clone()).await.err());
        }
        if !seen.contains(reason) {
            self.verdict.violations.push(format!("{name}: expected a refusal with {reason}, got {seen:?}"));
        }
        self.measure(&format!("{name} (reached after {} s)", began.elapsed().as_secs())).await?;
        calls.shutdown().await;
        let is_released = async |_: &Cluster| {
            reason == reason::TOO_LARGE.name || probe.send(prober.clone()).await.err().as_deref() != Some(reason)
        };
        Ok(self.cluster.try_until(&format!("{name}: the limit is released"), WAIT_TIMEOUT, is_released).await?)
    }

    async fn excess_watches(&mut self) -> Result<()> {
        let create = etcdserverpb::WatchCreateRequest { key: vec![b'k'; 256 << 10].into(), ..Default::default() };
        let request = etcdserverpb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut client = WatchClient::new(self.connect(Target::Leader).await?);
        let mut open = Vec::new();
        for _ in 0..100 {
            let mut stream = client.watch(tokio_stream::once(request.clone())).await?.into_inner();
            if stream.message().await.is_err_and(|status| Failure::from(status).reason == reason::LIMIT.name) {
                return self.measure("replica, etcd watches").await;
            }
            open.push(stream);
        }
        self.verdict.violations.push(format!("all {} large etcd watches were accepted", open.len()));
        Ok(())
    }

    /// Stays below the connection limit, which is per account: both users share this process's account.
    async fn idle_connections(&mut self) -> Result<()> {
        let mut open = Vec::new();
        for address in [&self.leader, &self.agent].repeat(500) {
            open.push(TcpStream::connect(address.as_str()).await?);
        }
        self.measure(&format!("{} idle connections", open.len())).await
    }

    /// Full batches without a pause. Their request IDs repeat, so the state does not grow.
    async fn submissions(&mut self, noisy: &Client) -> Result<()> {
        let job = || v1::SubmitJobRequest::new(v1::JobSpec { hold: true, ..shell_job("true") }, "");
        let batch = v1::SubmitJobsRequest { jobs: std::iter::repeat_with(job).take(1_000).collect() };
        let (call, leader) = (RawCall::grpc(Rpc::JobsSubmitJobs, &batch), self.connect(Target::Leader).await?);
        let repeat = |(call, leader): (RawCall, Transport)| async move {
            loop {
                if call.send(leader.clone()).await.is_err() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        };
        noisy.submit_jobs(batch).await?;
        let _writers: JoinSet<()> = std::iter::repeat_n((call.clone(), leader.clone()), 50).map(repeat).collect();
        // It returns once the others have reached the queue.
        let _ = call.send(leader).await;
        self.measure("replica, queued writes").await
    }
}

async fn submit(client: &Client, script: &str) -> Result<u64> {
    Ok(client.submit_job(v1::SubmitJobRequest::new(shell_job(script), "")).await?.job_id)
}

fn peak_mib(process: &Process) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid().as_raw_nonzero())).ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?.split_whitespace().next()?;
    kib.parse::<u64>().ok().map(|kib| kib >> 10)
}
