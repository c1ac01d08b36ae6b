//! `ares gpu reset`: drains GPUs of this node, resets and tests them, and returns them to service.
//!
//! The drain is a quarantine, so after a failure or an interruption the GPUs stay out of service, and the command can be
//! repeated.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use client::commands::nodes::gpu::{find, named};
use client::connect::{client, runtime};
use client::exit::{FAILURE, Failure, NOT_FOUND, Outcome};
use client::global::Global;
use gpu_agent::agent::health::gpu_reset::{Connection, Greeting};
use gpu_agent::discovery::BackendError;
use proto::{Client, v1};
use vocabulary::GpuHealth;

use super::gpu_clients::{holders, nvidia_smi, without_persistence};

const REASON: &str = "drained for ares gpu reset";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the fabric, and then the agent, may take to come back.
const RETURN_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Slots, NODE:SLOT or UUIDs, as ares node health lists them. A MIG slice stands for its whole GPU
    #[arg(value_name = "GPU", required_unless_present = "all", conflicts_with = "all")]
    gpus: Vec<String>,
    /// All GPUs of this node; before Ampere, linked GPUs can only be reset together
    #[arg(long)]
    all: bool,
    /// The agent's directory
    #[arg(long, value_name = "DIR", default_value = "/var/lib/ares")]
    dir: PathBuf,
    /// Run this instead of nvidia-smi --gpu-reset, for example to change the MIG mode
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

pub fn run(args: Args, global: &Global) -> Outcome {
    let (_, agent) = Connection::open(&args.dir).map_err(|error| {
        if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) {
            return Failure::new(FAILURE, format!("no agent with NVIDIA GPUs is running in {}", args.dir.display()))
                .advise(
                    "simulated GPUs cannot be reset; for real ones, start the agent or name its directory with --dir",
                );
        }
        Failure::new(FAILURE, format!("cannot reach an agent with NVIDIA GPUs in {}: {error}", args.dir.display()))
            .advise("run this as root on the GPU's node; --dir names the agent's directory")
    })?;
    let client = client(global)?;
    runtime()?.block_on(async {
        let node = read_node(&client, &agent.node).await?;
        let boards = select_boards(&args, &agent, &node)?;
        let is_affected =
            |gpu: &v1::Gpu| args.all || agent.boards.get(&gpu.uuid).is_some_and(|board| boards.contains(board));
        let (kept, drained): (Vec<_>, Vec<_>) =
            node.gpus.iter().filter(|gpu| is_affected(gpu)).partition(|gpu| keeps_quarantine(gpu));
        set_quarantine(&client, &node, &drained, REASON).await?;
        let maintenance = async {
            let epoch = await_idle(&client, &node.name, is_affected).await?;
            reset(&args, &boards, global)?;
            await_registration(&client, &node.name, epoch).await
        };
        maintenance.await.map_err(|failure| {
            failure.advise("the GPUs stay quarantined: repeat this command, or return them with ares gpu release")
        })?;
        set_quarantine(&client, &node, &drained, "").await?;
        eprintln!("The reset succeeded.");
        for name in kept.iter().map(|gpu| named(&node, gpu)) {
            eprintln!("GPU {name} keeps its quarantine until ares gpu release {name}.");
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// A reset must not end an operator's quarantine, nor one whose cause the replica does not tell.
fn keeps_quarantine(gpu: &v1::Gpu) -> bool {
    gpu.health == GpuHealth::Quarantined && matches!(gpu.cause(), v1::GpuCause::Operator | v1::GpuCause::Unspecified)
}

async fn read_node(client: &Client, name: &str) -> Result<v1::Node, Failure> {
    let nodes = client.list_nodes(v1::ListNodesRequest::default()).await?.nodes;
    let node = nodes.into_iter().find(|node| node.name == name);
    node.ok_or_else(|| Failure::new(NOT_FOUND, format!("this node, {name}, is not in the cluster")))
}

/// The UUIDs of the whole GPUs to reset.
fn select_boards(args: &Args, agent: &Greeting, node: &v1::Node) -> Result<BTreeSet<String>, Failure> {
    if args.all {
        return Ok(agent.boards.values().cloned().collect());
    }
    let board = |word: &String| {
        let name = if word.parse::<u32>().is_ok() { format!("{}:{word}", node.name) } else { word.clone() };
        let (_, gpu) = find(std::slice::from_ref(node), &name).map_err(|failure| {
            failure.advise(format!("name a GPU of this node: ares node health {} lists them", node.name))
        })?;
        let missing =
            || Failure::new(NOT_FOUND, format!("the driver does not list GPU {name}")).advise("reboot the node");
        agent.boards.get(&gpu.uuid).cloned().ok_or_else(missing)
    };
    args.gpus.iter().map(board).collect()
}

/// An empty reason releases the GPUs.
async fn set_quarantine(client: &Client, node: &v1::Node, gpus: &[&v1::Gpu], reason: &str) -> Result<(), Failure> {
    for gpu in gpus {
        let (node, gpu_uuid, out_reason) = (node.name.clone(), gpu.uuid.clone(), reason.to_owned());
        client
            .set_gpu_admin(v1::SetGpuAdminRequest {
                request_id: proto::request_id(),
                node,
                gpu_uuid,
                out_reason,
                for_reset: true,
            })
            .await?;
    }
    Ok(())
}

/// Waits until no job holds an affected GPU, and returns the node's epoch.
async fn await_idle(client: &Client, name: &str, is_affected: impl Fn(&v1::Gpu) -> bool) -> Result<u64, Failure> {
    let mut announced = BTreeSet::new();
    loop {
        let node = read_node(client, name).await?;
        let affected = || node.gpus.iter().filter(|gpu| is_affected(gpu));
        if let Some(gpu) = affected().find(|gpu| gpu.health == GpuHealth::Ok) {
            return Err(Failure::new(FAILURE, format!("GPU {} was released during the drain", named(&node, gpu))));
        }
        let jobs: Vec<u64> = affected().flat_map(v1::Gpu::job_ids).collect();
        if jobs.is_empty() {
            return Ok(node.epoch);
        }
        for job in jobs.into_iter().filter(|job| announced.insert(*job)) {
            eprintln!("Waiting for job {job} to end; ares requeue {job} moves it now.");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Resets and tests the GPUs while the agent has the driver closed.
fn reset(args: &Args, boards: &BTreeSet<String>, global: &Global) -> Result<(), Failure> {
    let not_closed = |error: io::Error| Failure::new(FAILURE, format!("the agent did not close the driver: {error}"));
    let (mut agent, _) = Connection::open(&args.dir).map_err(not_closed)?;
    agent.close_driver().map_err(not_closed)?;
    let program = args.command.first().map_or("nvidia-smi", String::as_str);
    let mut command = Command::new(program);
    match args.command.split_first() {
        Some((_, arguments)) => command.args(arguments),
        None if args.all => command.arg("--gpu-reset"),
        None => command.args(["--gpu-reset", "-i"]).arg(Vec::from_iter(boards.iter().cloned()).join(",")),
    };
    let mut run = || match command.stdout(io::stderr()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => match holders("/".as_ref(), boards).join(", ").as_str() {
            "" => Err(format!("{program} failed ({status})")),
            holders => Err(format!("{program} failed ({status}); the GPUs are held by {holders}")),
        },
        Err(error) => Err(format!("cannot run {program}: {error}")),
    };
    // Without persistence mode, the driver would forget the settings that a custom command makes.
    let result = if args.command.is_empty() { without_persistence(nvidia_smi, boards, run) } else { run() };
    result.map_err(|why| Failure::new(FAILURE, why))?;
    test(args, boards, global)
}

fn test(args: &Args, boards: &BTreeSet<String>, global: &Global) -> Result<(), Failure> {
    let unreadable = |error: BackendError| Failure::new(FAILURE, error.to_string());
    let (backend, began) = (super::topology::opened(None)?.backend, Instant::now());
    let mut inventory = backend.inventory().map_err(unreadable)?;
    while inventory.joining && began.elapsed() < RETURN_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
        inventory = backend.inventory().map_err(unreadable)?;
    }
    let found = backend.boards();
    let missing = boards.iter().find(|board| !found.values().any(|other| other == *board));
    // A custom command may enable MIG without creating instances.
    if let Some(board) = missing.filter(|_| args.command.is_empty() || inventory.joining) {
        let notes: String = inventory.notes.iter().flat_map(|note| ["; ", note]).collect();
        return Err(Failure::new(FAILURE, format!("{board} is not usable after the reset{notes}")));
    }
    inventory.gpus.retain(|gpu| args.all || found.get(&gpu.uuid).is_some_and(|board| boards.contains(board)));
    let passed = super::gpu_test::report(backend.as_ref(), &inventory.gpus, global).map_err(unreadable)?;
    passed.then_some(()).ok_or_else(|| Failure::new(FAILURE, "the test after the reset failed"))
}

/// Until the agent has restarted, the cluster may list MIG slices that no longer exist.
async fn await_registration(client: &Client, name: &str, old_epoch: u64) -> Result<(), Failure> {
    let began = Instant::now();
    while read_node(client, name).await?.epoch == old_epoch {
        if began.elapsed() > RETURN_TIMEOUT {
            return Err(Failure::new(FAILURE, "the agent has not registered since the reset: see its log"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
