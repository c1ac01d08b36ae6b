//! `ares dev`: one replica and one agent in one process tree, without configuration.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use client::commands::jobs::run::{View, complete, no_array, submit_and_stream};
use client::connect::user;
use client::exit::{FAILURE, Failure, Outcome, UNAVAILABLE};
use client::global::Global;
use client::job_sources::args::DevArgs;
use client::output;
use client::output::humanize::counted;
use client::process::signals::{Signals, tell_of_limits};
use client::settings::Start;
use client::values::spelled_mib;
use gpu_agent::agent::containers::{EngineStatus, RuntimeChoice};
use proto::{Client, Identity, v1};
use raft_node::server::{self, Access, Mode, Options, Running};
use tokio::task::JoinHandle;
use vocabulary::{GpuHealth, NodeState};

use super::lifecycle::{agent_code, replica_failure};

/// How long the agent has to register with the replica. Opening the GPU driver alone may take 30 s.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(120);
/// The pending reason when no node can run containers.
const NO_CONTAINERS: &str = "NO_CONTAINERS";
/// How long jobs have to end before their temporary directory is removed.
const JOB_EXIT_TIMEOUT: Duration = Duration::from_secs(40);

pub fn run(args: DevArgs, global: Global) -> Outcome {
    let mut spec = if args.job.has_command() { Some(args.job.spec(0, Some(Start::Here))?) } else { None };
    if let Some(failure) = spec.as_ref().and_then(no_array) {
        return Err(failure.advise(
            "run ares dev without a command to start a local cluster, then use ares submit with the same options \
             from another shell",
        ));
    }
    if let Some(spec) = &mut spec {
        complete(&args.job, spec)?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    // Listens before the directory exists, so that an interrupted start leaves none behind.
    let mut signals = runtime.block_on(async {
        tell_of_limits()?;
        Signals::with_terminal()
    })?;
    let temporary = match &args.dir {
        Some(_) => None,
        None => Some(tempfile::Builder::new().prefix("ares-dev-").tempdir()?),
    };
    let dir = match (&args.dir, &temporary) {
        (Some(dir), _) => std::path::absolute(dir)?,
        (None, Some(temporary)) => temporary.path().to_owned(),
        (None, None) => unreachable!("one of the two is there"),
    };
    let outcome = runtime.block_on(async {
        let starting = Dev::start(&args, &dir);
        tokio::pin!(starting);
        let dev = tokio::select! {
            dev = &mut starting => dev?,
            code = signals.next() => {
                eprintln!("Stopping; press Ctrl-C again to exit immediately.");
                let stopping = async {
                    if let Ok(dev) = starting.await {
                        dev.stop().await;
                    }
                };
                tokio::select! {
                    () = stopping => {}
                    _ = signals.next() => {}
                }
                return Ok(ExitCode::from(code));
            }
        };
        let outcome = match spec {
            Some(spec) => {
                let prepare = async {
                    if args.job.has_image() {
                        dev.wait_for_engine().await?;
                    }
                    let mut spec = if args.job.requests_gpus() { spec } else { dev.with_gpus(spec).await };
                    args.job.send_upload(&dev.client, &mut spec).await?;
                    dev.can_run(&spec).await.map(|()| spec)
                };
                let prepared = tokio::select! {
                    prepared = prepare => prepared,
                    code = signals.next() => Err(Failure::new(code, "interrupted before the job was submitted")),
                };
                match prepared {
                    Ok(spec) => {
                        submit_and_stream(&dev.client, spec, &global, (signals, View::default()), Default::default())
                            .await
                    }
                    Err(failure) => Err(failure),
                }
            }
            None => dev.stay(&dir, signals).await,
        };
        if temporary.is_some() {
            dev.end_jobs().await;
        } else {
            dev.tell_of_jobs(&dir).await;
        }
        dev.stop().await;
        outcome
    });
    runtime.shutdown_timeout(Duration::from_secs(2));
    if let Some(temporary) = temporary {
        remove(&temporary.keep());
    }
    outcome
}

/// Retries, since a thread of the replica may still be creating files in the directory.
fn remove(dir: &Path) {
    let mut last = Ok(());
    for _ in 0..40 {
        last = std::fs::remove_dir_all(dir);
        if last.is_ok() {
            return;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    if let Err(error) = last {
        eprintln!("ares: {} could not be removed: {error}.", dir.display());
    }
}

/// The same job with this many GPUs, in equal parts for its processes; `None` if there are too few.
fn sharing(spec: &v1::JobSpec, free: u32) -> Option<v1::JobSpec> {
    let shape = spec.shape.clone().unwrap_or_default();
    let gpus_per_rank = free.checked_div(shape.ranks_per_node.max(1)).filter(|gpus| *gpus > 0)?;
    Some(v1::JobSpec { shape: Some(v1::Shape { gpus_per_rank, ..shape }), ..spec.clone() })
}

/// The refusal of a job that asks for more than the machine has, with the options that ask for what it has.
fn too_much(shape: &v1::Shape, node: &v1::Node) -> Option<Failure> {
    let (ranks, has_gpus) = (shape.ranks_per_node.max(1), node.gpus.len() as u32);
    let (gpus, cores) = (shape.gpus_per_rank.saturating_mul(ranks), shape.cores_per_rank.max(1).saturating_mul(ranks));
    let mem_mib = shape.mem_mib_per_rank.saturating_mul(ranks.into());
    // The requested amount, the available amount, and the option that requests it.
    let mut lacks: Vec<[String; 3]> = Vec::new();
    if shape.nodes > 1 {
        lacks.push([counted(shape.nodes, "machine"), counted(1, "machine"), "--nodes 1".to_owned()]);
    }
    if gpus > has_gpus {
        let option = if shape.nodes == 0 { "--gpus" } else { "--gpus-per-node" };
        lacks.push([counted(gpus, "GPU"), counted(has_gpus, "GPU"), format!("{option} {}", has_gpus / ranks * ranks)]);
    }
    if cores > node.cores {
        let option = match node.cores / ranks {
            0 => format!("--ranks-per-node {} --cores 1", node.cores),
            each => format!("--cores {each}"),
        };
        lacks.push([counted(cores, "core"), counted(node.cores, "core"), option]);
    }
    if mem_mib > node.mem_mib {
        let option = format!("--mem {}", spelled_mib(node.mem_mib / u64::from(ranks)));
        lacks.push([format!("{} of memory", spelled_mib(mem_mib)), spelled_mib(node.mem_mib), option]);
    }
    let all = |at: usize, between: &str| lacks.iter().map(|lack| lack[at].as_str()).collect::<Vec<_>>().join(between);
    let simulated = match gpus > has_gpus && shape.nodes <= 1 {
        true => ". Or simulate GPUs: ares dev --gpus sim:hgx-h100 --gpus 1 -- COMMAND",
        false => "",
    };
    (!lacks.is_empty()).then(|| {
        Failure::usage(format!("the job asks for {}, and ares dev has {} here", all(0, " and "), all(1, " and ")))
            .advise(format!("use {} instead; command-line options override the script's{simulated}", all(2, " ")))
    })
}

struct Dev {
    running: Running,
    client: Client,
    engine_status: tokio::sync::watch::Receiver<EngineStatus>,
    stop_agent: tokio::sync::oneshot::Sender<()>,
    agent: JoinHandle<Result<gpu_agent::ExitReason, gpu_agent::Error>>,
}

impl Dev {
    async fn start(args: &DevArgs, dir: &Path) -> Result<Self, Failure> {
        let replica_dir = dir.join("replica");
        let known = replica_dir.join("IDENTITY").exists() || replica_dir.join("addresses.json").exists();
        // Jobs call the cluster too, for checkpoints and locks.
        let allowed_accounts = args.allow_accounts.clone().with(args.run_as.as_deref());
        let options = Options {
            listen: Some(args.listen.clone()),
            peer_listen: Some("127.0.0.1:0".to_owned()),
            access: Access {
                accounts: Some(allowed_accounts.clone()),
                service_listen: Some(args.service_listen.clone()),
                ..Access::default()
            },
            ..Options::new(replica_dir.clone(), if known { Mode::Resume } else { Mode::Bootstrap })
        };
        // The listeners derive their connection limits from it.
        gpu_agent::sys::descriptors::raise();
        let running = server::start(options).await.map_err(|error| replica_failure(error, &replica_dir))?;
        let root = rustix::process::getuid().is_root();
        if root && args.run_as.is_none() {
            eprintln!("You are root: this local cluster runs jobs as root.");
        }
        let servers = vec![running.api_addr.clone()];
        let agent_options = gpu_agent::Options {
            gpus: args.job.machine(),
            join_token: running.join_token.clone(),
            run_as: args.run_as.clone(),
            allow_root_jobs: root,
            allowed_accounts: Some(allowed_accounts),
            awake: true,
            // The site's checks are meant for its GPU nodes.
            checks: dir.join("check.d"),
            containers: if args.is_daemon() || args.job.has_image() { RuntimeChoice::Any } else { RuntimeChoice::None },
            ..gpu_agent::Options::new(servers.clone(), dir.join("agent"))
        };
        let engine_status = agent_options.engine_status.subscribe();
        let (stop_agent, stopped) = tokio::sync::oneshot::channel::<()>();
        let agent = tokio::spawn(gpu_agent::run(agent_options, async {
            let _ = stopped.await;
        }));
        let client = Client::new(servers, Identity::new(&running.replica.cluster().to_string(), "")?);
        let mut dev = Self { running, client, engine_status, stop_agent, agent };
        dev.until_ready().await?;
        if !known {
            // One user has the machine, so no cores are kept for others' GPU jobs.
            let request_id = proto::request_id();
            let share = v1::SetPolicyRequest { request_id, cpu_job_share_ppm: Some(1_000_000), ..Default::default() };
            dev.client.set_policy(share).await?;
        }
        Ok(dev)
    }

    /// Waits until the agent is a node of the cluster.
    async fn until_ready(&mut self) -> Result<(), Failure> {
        let deadline = tokio::time::Instant::now() + REGISTER_TIMEOUT;
        loop {
            if self.agent.is_finished() {
                let (code, why) = match (&mut self.agent).await {
                    Ok(Ok(left)) => (FAILURE, format!("it left: {left:?}")),
                    Ok(Err(error)) => (agent_code(&error), error.to_string()),
                    Err(error) => (FAILURE, error.to_string()),
                };
                return Err(Failure::new(code, format!("the agent did not start: {why}")));
            }
            let nodes = self.client.list_nodes(v1::ListNodesRequest::default()).await;
            if nodes.is_ok_and(|reply| reply.nodes.iter().any(|node| node.state == NodeState::Ready)) {
                return Ok(());
            }
            if tokio::time::Instant::now() > deadline {
                return Err(Failure::new(
                    UNAVAILABLE,
                    format!("the agent did not join within {} s", REGISTER_TIMEOUT.as_secs()),
                ));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// A job without an option for GPUs gets all free ones: a script that finds no GPU would train on the CPU for
    /// hours.
    async fn with_gpus(&self, spec: v1::JobSpec) -> v1::JobSpec {
        let nodes = self.client.list_nodes(v1::ListNodesRequest::default()).await.unwrap_or_default().nodes;
        let free = nodes
            .iter()
            .flat_map(|node| &node.gpus)
            .filter(|gpu| gpu.token == 0 && gpu.health == GpuHealth::Ok)
            .count();
        let Some(with) = sharing(&spec, free as u32) else { return spec };
        let why = self.preview(&with).await.unwrap_or_default();
        if why.parts.is_empty() && why.code != "SOON" {
            if self.can_run(&spec).await.is_ok() {
                eprintln!("The job gets no GPU: request GPUs with --gpus N.");
            }
            return spec;
        }
        let gpus = with.shape.as_ref().map_or(0, |shape| shape.gpus_per_rank * shape.ranks_per_node.max(1));
        let all = if gpus == 1 { "the free GPU".to_owned() } else { format!("the {gpus} free GPUs") };
        eprintln!("The job gets {all} of this machine; use --gpus N for fewer, or --gpus 0 for none.");
        with
    }

    /// Waits for the agent's probe of the container engines, however long it takes.
    async fn wait_for_engine(&self) -> Result<(), Failure> {
        let mut status = self.engine_status.clone();
        let failure = |why: &str| Failure::usage(format!("this machine cannot run containers{why}"));
        match status.wait_for(|status| *status != EngineStatus::Unknown).await.as_deref() {
            Ok(EngineStatus::Working(_)) => Ok(()),
            Ok(EngineStatus::Failed(why)) => {
                Err(failure(&format!(": {why}")).advise("repair the engine, or leave --image out"))
            }
            _ => Err(failure("").advise("install Docker or podman, or leave --image out")),
        }
    }

    /// What would become of the job. With an image it waits until the agent has registered its container engine.
    async fn preview(&self, spec: &v1::JobSpec) -> Result<v1::Why, proto::Error> {
        let deadline = tokio::time::Instant::now() + REGISTER_TIMEOUT;
        loop {
            let request = v1::SubmitJobRequest::new(spec.clone(), user());
            let why = self.client.preview_job(request).await?;
            if why.code != NO_CONTAINERS || tokio::time::Instant::now() > deadline {
                return Ok(why);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Refuses a job that this machine can never run: no other machine joins, so the job would wait forever.
    async fn can_run(&self, spec: &v1::JobSpec) -> Result<(), Failure> {
        const NEVER: [&str; 3] = ["NEVER", "NO_SUCH_GPU_TYPE", "CONSTRAINT"];
        // The submission itself reports any other error.
        let Ok(why) = self.preview(spec).await else { return Ok(()) };
        if !NEVER.contains(&why.code.as_str()) {
            return Ok(());
        }
        let nodes = self.client.list_nodes(v1::ListNodesRequest::default()).await?.nodes;
        let shape = spec.shape.clone().unwrap_or_default();
        Err(nodes.first().and_then(|node| too_much(&shape, node)).unwrap_or_else(|| {
            Failure::usage(format!("this machine can't run the job: {}", why.reason))
                .advise("leave out the option that asks for that")
        }))
    }

    async fn stay(&self, dir: &Path, mut signals: Signals) -> Outcome {
        let nodes = self.client.list_nodes(v1::ListNodesRequest::default()).await?.nodes;
        let gpus: usize = nodes.iter().map(|node| node.gpus.len()).sum();
        let (here, env) = (dir.display(), dir.join("replica/env"));
        let simulated = match gpus {
            0 => "\nNo GPU was found here; --gpus sim:hgx-h100 simulates a machine with eight.",
            _ => "",
        };
        output::greet(&format!(
            "Ares runs in {here} with {gpus} GPU(s). In another shell:\n  . '{}'\n  ares run -- hostname{simulated}",
            env.display()
        ));
        signals.next().await;
        eprintln!("Stopping.");
        Ok(ExitCode::SUCCESS)
    }

    /// With `--dir` the cluster can be started again, and its jobs go on in the meantime.
    async fn tell_of_jobs(&self, dir: &Path) {
        let jobs = self.client.list_jobs(v1::ListJobsRequest::default()).await.unwrap_or_default().jobs;
        let running = jobs.iter().filter(|job| job.token != 0).count();
        if running > 0 {
            let (jobs, run) = if running == 1 { ("job", "runs") } else { ("jobs", "run") };
            eprintln!(
                "{running} {jobs} {run} on until the lease expires in a few minutes. To resume the cluster \
                 before then, run ares dev --dir {}.",
                dir.display()
            );
        }
    }

    /// Cancels the remaining jobs and waits for their end: no process may outlive its directory.
    async fn end_jobs(&self) {
        let ending = async {
            loop {
                let jobs = self.client.list_jobs(v1::ListJobsRequest::default()).await?.jobs;
                if jobs.is_empty() {
                    return Ok::<_, proto::Error>(());
                }
                for job in jobs.into_iter().filter(|job| job.ending.is_empty()) {
                    let request = v1::CancelJobRequest {
                        request_id: proto::request_id(),
                        job_id: job.id,
                        user: job.user,
                        ..Default::default()
                    };
                    match self.client.cancel_job(request).await {
                        Err(error) if error.reason() != proto::reason::ALREADY_ENDED.name => return Err(error),
                        _ => {}
                    }
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        match tokio::time::timeout(JOB_EXIT_TIMEOUT, ending).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => eprintln!("Jobs may still run: {error}."),
            Err(_) => eprintln!("Jobs did not end within {} s.", JOB_EXIT_TIMEOUT.as_secs()),
        }
    }

    async fn stop(self) {
        let _ = self.stop_agent.send(());
        if tokio::time::timeout(Duration::from_secs(5), self.agent).await.is_err() {
            tracing::warn!("the agent did not stop in time");
        }
        self.running.stop().await;
    }
}
