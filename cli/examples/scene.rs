//! Thousands of nodes for a cluster of tests, without their agents: this program registers them, sends their heartbeats,
//! and says that their jobs have started. Nothing runs, and no job ends. It also submits the jobs.
//!
//! `scene MACHINES USED WAITING`, with `ARES_SERVER` and `ARES_JOIN_TOKEN` of an open cluster. It prints `ready`, and goes on
//! until it is killed. Nodes have 8 GPUs and stand in racks of 32. A job runs for each of the first USED ones. These have
//! H100s, which their jobs fill and for which WAITING more wait; but each eighth rack has A100s and small jobs. All other
//! nodes have A100s, too. `gpu-00005` and each 250th behind it has a sick GPU, and the last node is silent.

use std::error::Error;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use proto::v1::agents_client::AgentsClient;
use proto::{Client, Identity, Patience, v1};

const H100: &str = "h100";
const GPUS: u32 = 8;
const RACK: u32 = 32;
/// Calls at a time, and nodes whose heartbeats share a stream.
const CALLS: usize = 64;
const STREAM: usize = 500;
const HEARTBEAT: Duration = Duration::from_secs(2);
const USERS: [&str; 7] = ["ann", "bo", "chen", "dara", "emil", "fatima", "gus"];
const NAMES: [&str; 5] = ["pretrain", "finetune-7b", "eval", "sweep-lr", "distill"];

/// A node's id and epoch.
type Known = (u32, u64);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let counts: Vec<u32> = std::env::args().skip(1).map(|count| count.parse()).collect::<Result<_, _>>()?;
    let [nodes @ (16..), used, waiting] = counts[..] else {
        return Err("scene MACHINES USED WAITING; at least 16 machines".into());
    };
    let servers = std::env::var("ARES_SERVER")?.split(',').map(str::to_owned).collect();
    let client = Client::new(servers, Identity::new("", &std::env::var("ARES_JOIN_TOKEN")?)?);
    let client = &client.with_patience(Patience { call: Duration::from_secs(300), attempt: Duration::from_secs(100) });

    let register = async |nth| {
        let reply =
            client.register(v1::RegisterRequest { machine: Some(machine(nth, used)), ..Default::default() }).await?;
        Ok::<_, proto::Error>((reply.node_id, reply.epoch))
    };
    let known: Vec<Known> = stream::iter(0..nodes).map(register).buffered(CALLS).try_collect().await?;
    for share in known[..known.len() - 1].chunks(STREAM) {
        tokio::spawn(beat(client.clone(), share.to_vec()));
    }
    let submit = async |(nth, of, gpus)| client.submit_job(job(nth, of, gpus)).await.map(drop);
    let running = (0..used.min(nodes - 1)).filter(|nth| !is_sick(*nth)).map(|nth| match gpu_type(nth, used) {
        H100 => (nth, H100, GPUS),
        other => (nth, other, 1 << (nth % 3)),
    });
    // Jobs that have nodes must start within a minute.
    for batch in running.collect::<Vec<_>>().chunks(STREAM) {
        stream::iter(batch.iter().copied()).map(submit).buffer_unordered(CALLS).try_collect::<()>().await?;
        let mut started = 0;
        while started < batch.len() {
            started += start(client, &known).await?;
        }
    }
    let gangs = (0..waiting).map(|nth| (nth, H100, GPUS << (nth % 3)));
    stream::iter(gangs).map(submit).buffer_unordered(4 * CALLS).try_collect::<()>().await?;
    println!("ready");
    std::future::pending().await
}

fn gpu_type(node: u32, used: u32) -> &'static str {
    if node >= used || node / RACK % 8 == 1 { "a100" } else { H100 }
}

fn is_sick(node: u32) -> bool {
    node % 250 == 5
}

fn machine(nth: u32, used: u32) -> v1::MachineFacts {
    let id = bytes_of(nth);
    let gpu = |slot: u32| {
        let is_sick = is_sick(nth) && slot == 3;
        v1::GpuFacts {
            uuid: format!("GPU-{nth:08x}-{slot:04x}-4000-8000-000000000000"),
            r#type: gpu_type(nth, used).to_owned(),
            mem_mib: 81_920,
            numa: 0,
            health: if is_sick { "QUARANTINED" } else { "OK" }.to_owned(),
            reason: if is_sick { "Xid 48, an error of two bits in its memory" } else { "" }.to_owned(),
        }
    };
    let pairs = || (0..GPUS * GPUS).map(|at| at / GPUS != at % GPUS);
    let links = v1::MachineLinks {
        gpus: GPUS,
        nvlinks: pairs().map(|is_other| if is_other { 18 } else { 0 }).collect(),
        pci: pairs().map(|is_other| if is_other { v1::PciClass::Node } else { v1::PciClass::Same }.into()).collect(),
        nvlink_mbps_per_link: 25_000,
        nvswitch: true,
        pcie_mbps: 50_000,
        p2p: true,
        numa: vec![0; GPUS as usize],
        ..Default::default()
    };
    v1::MachineFacts {
        name: format!("gpu-{nth:05}"),
        host: "127.0.0.1".to_owned(),
        machine_id: id.clone().into(),
        boot_id: id.into(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        gpus: (0..GPUS).map(gpu).collect(),
        links: Some(links),
        cores_by_numa: vec![128],
        mem_mib: 2 << 20,
        simulated: true,
        kill: "pidns".to_owned(),
        labels: [("rack".to_owned(), format!("rack-{}", nth / RACK + 1))].into(),
        ..Default::default()
    }
}

fn bytes_of(nth: u32) -> Vec<u8> {
    (u128::from(nth) + 1).to_be_bytes().to_vec()
}

fn job(nth: u32, gpu_type: &str, gpus: u32) -> v1::SubmitJobRequest {
    let (nodes, gpus_per_rank, gpu_types) = (gpus.div_ceil(GPUS), gpus.min(GPUS), vec![gpu_type.to_owned()]);
    let spec = v1::JobSpec {
        name: NAMES[nth as usize % NAMES.len()].to_owned(),
        shape: Some(v1::Shape { nodes, ranks_per_node: 1, gpus_per_rank, gpu_types, ..Default::default() }),
        limit_ms: u64::from(nth % 5 + 1) * 3_600_000,
        body: Some(v1::Body { argv: vec!["python3".into(), "train.py".into()], ..Default::default() }),
        wait_for_nodes: true,
        ..Default::default()
    };
    let user = USERS[nth as usize % USERS.len()].to_owned();
    v1::SubmitJobRequest::new(spec, user)
}

/// Sends the heartbeats of these nodes, to each leader in turn.
async fn beat(client: Client, nodes: Vec<Known>) {
    loop {
        let session = |transport| {
            let nodes = nodes.clone();
            let rounds = stream::iter(1..).then(|heartbeat: u64| async move {
                tokio::time::sleep(if heartbeat == 1 { Duration::ZERO } else { HEARTBEAT }).await;
                heartbeat
            });
            let beats = rounds.flat_map(move |heartbeat| {
                let beat = move |(node_id, epoch)| v1::AgentMessage { node_id, epoch, heartbeat, ..Default::default() };
                stream::iter(nodes.clone().into_iter().map(beat))
            });
            async move { AgentsClient::new(transport).session(beats).await }
        };
        if let Ok(mut answers) = client.leader_call(session).await {
            while let Ok(Some(_)) = answers.message().await {}
        }
        tokio::time::sleep(HEARTBEAT / 4).await;
    }
}

/// Says that jobs have started which have their node; returns how many.
async fn start(client: &Client, known: &[Known]) -> Result<usize, proto::Error> {
    let filter = Some(v1::JobFilter { states: vec!["STARTING".to_owned()], ..Default::default() });
    let (mut request, mut started) = (v1::ListJobsRequest { filter, ..Default::default() }, 0);
    let report = async |job: v1::Job| {
        let Some(&(node_id, epoch)) = known.iter().find(|(id, _)| job.parts.iter().any(|part| part.node_id == *id))
        else {
            return Ok(0);
        };
        let what = Some(v1::report_item::What::Started(v1::Started { port: 29_500, started_ago_ms: 0 }));
        let items = vec![v1::ReportItem { token: job.token, what }];
        let reply = client.report(v1::ReportRequest { node_id, epoch, items }).await?;
        Ok::<_, proto::Error>(usize::from(reply.refusals.iter().all(String::is_empty)))
    };
    tokio::time::sleep(HEARTBEAT / 20).await;
    loop {
        let reply = client.list_jobs(&request).await?;
        let counts: Vec<usize> = stream::iter(reply.jobs).map(report).buffer_unordered(CALLS).try_collect().await?;
        started += counts.iter().sum::<usize>();
        request.page = reply.next_page;
        if request.page.is_empty() {
            return Ok(started);
        }
    }
}
