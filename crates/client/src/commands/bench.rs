//! `ares bench`: closed-loop load, and a check afterwards that no acknowledged job is missing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use proto::{Client, Identity, Patience, v1};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use vocabulary::JobState;

use crate::connect::calls::cancel;
use crate::connect::{address, client, known_to, runtime, servers, users_ca};
use crate::exit::{FAILURE, Failure, Outcome, UNAVAILABLE};
use crate::global::Global;
use crate::output::humanize::counted;
use crate::output::{self, Format};
use crate::process::interrupt_message::InterruptMessage;
use crate::selectors::{bulk, each_page};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Measure submissions per second. Each client sends one request at a time, with a new request ID, for a GPU type
    /// that no node has. The jobs stay queued until `ares bench clean`
    Submit {
        /// Addresses of all replicas; the leader takes the load, and all are checked afterwards [default: --server]
        #[arg(long, value_delimiter = ',', value_name = "HOST:PORT")]
        servers: Vec<String>,
        /// Number of concurrent clients
        #[arg(long, default_value_t = 64)]
        clients: usize,
        /// How long to run, in seconds
        #[arg(long, default_value_t = 10)]
        seconds: u64,
        /// Size of each job's command, in bytes
        #[arg(long, default_value_t = 300)]
        bytes: usize,
        /// Jobs per request; more than 1 uses the SubmitJobs RPC
        #[arg(long, default_value_t = 1, value_name = "JOBS", value_parser = clap::value_parser!(u16).range(1..=1000))]
        batch: u16,
        /// Stop early once about this many jobs have been accepted
        #[arg(long)]
        jobs: Option<usize>,
        /// Maximum number of pending jobs; at the limit, each client cancels its oldest job before submitting another
        #[arg(long, value_name = "JOBS")]
        live: Option<usize>,
        /// Skip checking the jobs on every replica
        #[arg(long)]
        no_check: bool,
    },
    /// Measure the time from submission to RUNNING, one job at a time, on an idle cluster
    Start {
        /// Number of jobs to start
        #[arg(long, default_value_t = 50)]
        jobs: usize,
    },
    /// Cancel the jobs left in the queue by `ares bench submit`
    Clean,
}

/// Clients that share one connection.
const CLIENTS_PER_CONNECTION: usize = 32;
/// The user of the jobs. Each client of the load submits as its own user, since the waiting jobs of one user are
/// limited.
const USER: &str = "bench";
/// No node has this GPU type: the jobs wait forever, and the planner still has to consider them.
const NO_SUCH_GPU: &str = "bench-none";
/// The name of the jobs.
const NAME: &str = "bench";
const LEFT: &str = "The benchmark's jobs remain queued and slow down scheduling. Cancel them with ares bench clean.";

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Submit { servers, clients, seconds, bytes, batch, jobs, live, no_check } => {
            let share = live.map(|live| live / clients.max(1));
            submit(
                &global,
                &servers,
                LoadParameters { clients, seconds, bytes, batch: batch.into(), jobs, share },
                no_check,
            )
        }
        Verb::Start { jobs } => start(&global, jobs),
        Verb::Clean => clean(&global),
    }
}

async fn warn_if_unoptimised(client: &Client) -> Result<(), Failure> {
    let replica = client.staying().status(v1::StatusRequest {}).await?;
    let subject = match (cfg!(debug_assertions), replica.debug_build) {
        (false, false) => return Ok(()),
        (true, false) => "this client is an unoptimised build",
        (false, true) => "the cluster runs an unoptimised build",
        (true, true) => "this client and the cluster are unoptimised builds",
    };
    eprintln!("WARNING: {subject}, so the results are not representative. Use cargo build --release.");
    Ok(())
}

/// The parameters of the load.
struct LoadParameters {
    clients: usize,
    seconds: u64,
    /// Length of each job's command.
    bytes: usize,
    /// Jobs of one call.
    batch: usize,
    /// The job limit across all clients.
    jobs: Option<usize>,
    /// Most waiting jobs of one client.
    share: Option<usize>,
}

fn submit(global: &Global, named: &[String], demand: LoadParameters, no_check: bool) -> Outcome {
    let named = match named.is_empty() {
        true => servers(global)?,
        false => named.iter().map(|server| address(server)).collect::<Result<_, _>>()?,
    };
    if demand.clients == 0 || demand.seconds == 0 {
        return Err(Failure::usage("--clients and --seconds must be at least 1"));
    }
    if demand.share == Some(0) {
        return Err(Failure::usage(format!(
            "--live must be at least --clients ({}): each client needs its own job",
            demand.clients
        )));
    }
    let _words = InterruptMessage::install(LEFT);
    runtime()?.block_on(async {
        let load = submit_load(global, &named, &demand).await?;
        let mut report = load.report(&demand);
        let mut checked = Verification::default();
        if !no_check {
            checked = check(global, &named, &load.acknowledged).await?;
            report["missing"] = json!(checked.missing);
            if !checked.unread.is_empty() {
                report["unchecked"] = checked.unread.iter().map(|(server, _)| server.as_str()).collect();
            }
        }
        match global.output {
            Format::Json | Format::Jsonl => output::json(&report),
            _ => {
                print(&report);
                eprintln!("{LEFT}");
            }
        }
        let missing: usize = checked.missing.values().sum();
        if missing > 0 {
            return Err(Failure::new(FAILURE, format!("{missing} acknowledged jobs are missing")));
        }
        match checked.unread.first() {
            None => Ok(ExitCode::SUCCESS),
            Some((_, first)) => {
                let servers =
                    Vec::from_iter(checked.unread.iter().map(|(server, why)| format!("{server} ({})", why.message)));
                let failure =
                    Failure::new(first.code, format!("the jobs could not be checked on {}", servers.join(", ")));
                Err(failure.advise("check the replicas with ares cluster status"))
            }
        }
    })
}

/// Cancels each job as the user of the load that has submitted it.
fn clean(global: &Global) -> Outcome {
    let client = client(global)?;
    runtime()?.block_on(async {
        let filter = Some(v1::JobFilter { names: vec![NAME.to_owned()], ..Default::default() });
        let is_of_load = |job: &v1::Job| {
            let shape = job.spec.as_ref().and_then(|spec| spec.shape.as_ref());
            shape.is_some_and(|shape| shape.gpu_types == [NO_SUCH_GPU])
        };
        let mut jobs = Vec::new();
        each_page(&client, v1::ListJobsRequest { filter, ..Default::default() }, |page| {
            jobs.extend(page.into_iter().filter(is_of_load).map(|job| (job.id, job.user)));
            true
        })
        .await?;
        let (done, code) = bulk::change(jobs, |(job_id, user)| cancel(&client, job_id, user)).await;
        match global.output {
            Format::Json | Format::Jsonl => output::json(&json!({ "cancelled": done.len() })),
            _ => {
                eprintln!(
                    "Cancelled {} submitted by ares bench.",
                    counted(u32::try_from(done.len()).unwrap_or(u32::MAX), "job")
                )
            }
        }
        Ok(code)
    })
}

/// An acknowledged job: its id, and the time of the acknowledgement in us since the load began.
type Acknowledged = (u64, u64);

struct Load {
    acknowledged: Vec<Acknowledged>,
    cancelled: usize,
    latency_us: Histogram<u64>,
    errors: u64,
    first_error: Option<String>,
    took: Duration,
    cpu: Duration,
}

impl Load {
    fn report(&self, demand: &LoadParameters) -> Value {
        let ms = |quantile: f64| self.latency_us.value_at_quantile(quantile) as f64 / 1_000.0;
        let seconds = self.took.as_secs_f64();
        let mut report = json!({
            "clients": demand.clients,
            "seconds": seconds,
            "acknowledged": self.acknowledged.len(),
            "ops_per_s": (self.acknowledged.len() as f64 / seconds).round(),
            "p50_ms": ms(0.5),
            "p99_ms": ms(0.99),
            "p999_ms": ms(0.999),
            "max_ms": self.latency_us.max() as f64 / 1_000.0,
            "longest_gap_ms": self.longest_gap_us() as f64 / 1_000.0,
            "errors": self.errors,
            "first_error": self.first_error,
            "cpu": (self.cpu.as_secs_f64() / seconds * 100.0).round() / 100.0,
        });
        if demand.share.is_some() {
            report["cancelled"] = json!(self.cancelled);
        }
        report
    }
}

impl Load {
    /// The longest time without an acknowledgement for any client: the outage when a leader is killed.
    fn longest_gap_us(&self) -> u64 {
        let mut times: Vec<u64> = self.acknowledged.iter().map(|(_, at_us)| *at_us).collect();
        times.sort_unstable();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }
}

fn print(report: &Value) {
    if let Some(map) = report.as_object() {
        output::table(&["FIGURE", "VALUE"], map.iter().map(|(name, value)| vec![name.clone(), value.to_string()]));
    }
}

async fn submit_load(global: &Global, servers: &[String], demand: &LoadParameters) -> Result<Load, Failure> {
    let clients = demand.clients;
    let request = v1::SubmitJobRequest::new(job(demand.bytes), USER);
    let connections = clients.div_ceil(CLIENTS_PER_CONNECTION);
    let connections: Vec<Client> = (0..connections).map(|_| fresh_client(global, servers)).collect::<Result<_, _>>()?;
    for client in &connections {
        // Connects, and finds the leader.
        client.validate(v1::ValidateRequest { name: "bench".to_owned(), token: 0 }).await?;
    }
    warn_if_unoptimised(&connections[0]).await?;
    let mut workers = JoinSet::new();
    let cpu_before = cpu_time();
    let began = Instant::now();
    let until = began + Duration::from_secs(demand.seconds);
    let most = demand.jobs.map_or(usize::MAX, |jobs| jobs.div_ceil(clients));
    for at in 0..clients {
        let client = connections[at % connections.len()].clone();
        let request = v1::SubmitJobRequest { user: format!("{USER}-{at}"), ..request.clone() };
        workers.spawn(closed_loop(client, vec![request; demand.batch], demand.share, (until, most), began));
    }
    let mut load = Load {
        acknowledged: Vec::new(),
        cancelled: 0,
        latency_us: histogram(),
        errors: 0,
        first_error: None,
        took: began.elapsed(),
        cpu: Duration::ZERO,
    };
    while let Some(worker) = workers.join_next().await {
        let worker = worker.map_err(|error| Failure::new(FAILURE, format!("a client stopped: {error}")))?;
        load.acknowledged.extend(worker.acknowledged);
        load.cancelled += worker.cancelled;
        load.errors += worker.errors;
        load.first_error = load.first_error.or(worker.first_error);
        worker.latency_us.into_iter().for_each(|took| load.latency_us.saturating_record(took));
    }
    load.took = began.elapsed();
    load.cpu = cpu_time().saturating_sub(cpu_before);
    Ok(load)
}

fn job(bytes: usize) -> v1::JobSpec {
    v1::JobSpec {
        name: NAME.to_owned(),
        shape: Some(v1::Shape { gpus_per_rank: 1, gpu_types: vec![NO_SUCH_GPU.to_owned()], ..Default::default() }),
        body: Some(v1::Body { argv: vec!["x".repeat(bytes)], ..Default::default() }),
        wait_for_nodes: true,
        ..Default::default()
    }
}

fn fresh_client(global: &Global, servers: &[String]) -> Result<Client, Failure> {
    let client = Client::new(servers.to_vec(), known_to(servers, users_ca()?, Identity::new(&global.cluster_id, "")?)?);
    Ok(client.with_patience(Patience { call: Duration::from_secs(10), attempt: Duration::from_secs(5) }))
}

/// 1 us to 60 s, three significant digits.
fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000, 3).unwrap_or_else(|_| unreachable!("the bounds are valid"))
}

struct Worker {
    acknowledged: Vec<Acknowledged>,
    cancelled: usize,
    /// Raw samples: a histogram per client would use more CPU cache than the calls do.
    latency_us: Vec<u64>,
    errors: u64,
    first_error: Option<String>,
}

async fn closed_loop(
    client: Client,
    jobs: Vec<v1::SubmitJobRequest>,
    share: Option<usize>,
    (until, most): (Instant, usize),
    load_began: Instant,
) -> Worker {
    let mut worker =
        Worker { acknowledged: Vec::new(), cancelled: 0, latency_us: Vec::new(), errors: 0, first_error: None };
    let (mut request, mut waiting) = (v1::SubmitJobsRequest { jobs }, VecDeque::new());
    while Instant::now() < until && worker.acknowledged.len() < most {
        while share.is_some_and(|share| waiting.len() >= share)
            && let Some(job) = waiting.pop_front()
        {
            worker.cancel(&client, job, request.jobs[0].user.clone()).await;
        }
        request.jobs.iter_mut().for_each(|job| job.request_id = proto::request_id());
        let began = Instant::now();
        let answers = call(&client, &request).await;
        if answers.iter().any(Result::is_ok) {
            worker.latency_us.push(began.elapsed().as_micros() as u64);
        }
        let at_us = load_began.elapsed().as_micros() as u64;
        for answer in answers {
            match answer {
                Ok(job) => {
                    waiting.extend(share.map(|_| job));
                    worker.acknowledged.push((job, at_us));
                }
                Err(error) => worker.note(error),
            }
        }
    }
    worker
}

/// The id of each job, or why it has none.
async fn call(client: &Client, request: &v1::SubmitJobsRequest) -> Vec<Result<u64, String>> {
    use v1::submit_answer::What;
    let read = |answer: v1::SubmitAnswer| match answer.what {
        Some(What::Accepted(reply)) => Ok(reply.job_id),
        Some(What::Refused(refusal)) => Err(refusal.message),
        None => Err("an empty response".to_owned()),
    };
    let answers = match &request.jobs[..] {
        [one] => client.submit_job(one).await.map(|reply| vec![Ok(reply.job_id)]),
        _ => client.submit_jobs(request).await.map(|reply| reply.answers.into_iter().map(read).collect()),
    };
    answers.unwrap_or_else(|error| vec![Err(error.to_string())])
}

impl Worker {
    async fn cancel(&mut self, client: &Client, job_id: u64, user: String) {
        match cancel(client, job_id, user).await {
            Ok(()) => self.cancelled += 1,
            Err(failure) => self.note(failure.message),
        }
    }

    fn note(&mut self, error: String) {
        self.errors += 1;
        self.first_error.get_or_insert(error);
    }
}

#[derive(Default)]
struct Verification {
    /// How many acknowledged jobs are missing from each replica's own read.
    missing: BTreeMap<String, usize>,
    /// The replicas that could not be read.
    unread: Vec<(String, Failure)>,
}

async fn check(global: &Global, servers: &[String], acknowledged: &[Acknowledged]) -> Result<Verification, Failure> {
    let mut checked = Verification::default();
    for server in servers {
        let client = fresh_client(global, std::slice::from_ref(server))?;
        match all_jobs(&client).await {
            Ok(found) => {
                let missing = acknowledged.iter().filter(|(id, _)| !found.contains(id)).count();
                checked.missing.insert(server.clone(), missing);
            }
            Err(proto::Error::Unreachable(why)) => {
                checked.unread.push((server.clone(), Failure::new(UNAVAILABLE, why)))
            }
            Err(error) => checked.unread.push((server.clone(), error.into())),
        }
    }
    Ok(checked)
}

async fn all_jobs(client: &Client) -> Result<BTreeSet<u64>, proto::Error> {
    let mut found = BTreeSet::new();
    let mut after = String::new();
    loop {
        let request = v1::GetRequest {
            key: "/jobs/".to_owned(),
            prefix: true,
            keys_only: true,
            limit: 10_000,
            after: after.clone(),
            ..Default::default()
        };
        let reply = client.get(request).await?;
        found.extend(reply.kvs.iter().filter_map(|kv| kv.key.strip_prefix("/jobs/")?.parse::<u64>().ok()));
        match reply.kvs.last() {
            Some(last) if reply.more => after = last.key.clone(),
            _ => return Ok(found),
        }
    }
}

/// Submits `true` repeatedly, each when the last one has ended. The time until RUNNING includes the agent's report.
fn start(global: &Global, jobs: usize) -> Outcome {
    let named = servers(global)?;
    let latency_us = runtime()?.block_on(async {
        let client = fresh_client(global, &named)?;
        warn_if_unoptimised(&client).await?;
        let watch = v1::WatchRequest { key: "/state/".to_owned(), prefix: true, ..Default::default() };
        let mut states = client.watch(watch).await?;
        let mut latency_us = histogram();
        for _ in 0..jobs {
            let began = Instant::now();
            let body = v1::Body { argv: vec!["true".to_owned()], ..Default::default() };
            let job = v1::JobSpec { name: NAME.to_owned(), body: Some(body), ..Default::default() };
            let request = v1::SubmitJobRequest::new(job, USER);
            let id = client.submit_job(request).await?.job_id;
            let key = format!("/state/{id}");
            let state = next_state(&mut states, &key, &[JobState::Pending, JobState::Starting]).await?;
            latency_us.saturating_record(began.elapsed().as_micros() as u64);
            if state == JobState::Running {
                next_state(&mut states, &key, &[JobState::Running]).await?;
            }
        }
        Ok::<_, Failure>(latency_us)
    })?;
    let ms = |quantile: f64| latency_us.value_at_quantile(quantile) as f64 / 1_000.0;
    let report = json!({ "jobs": jobs, "p50_ms": ms(0.5), "p99_ms": ms(0.99), "max_ms": ms(1.0) });
    match global.output {
        Format::Json | Format::Jsonl => output::json(&report),
        _ => print(&report),
    }
    Ok(ExitCode::SUCCESS)
}

/// Waits until the job has another state than these, and returns it.
async fn next_state(
    states: &mut tonic::Streaming<v1::WatchReply>,
    key: &str,
    before: &[JobState<'_>],
) -> Result<String, Failure> {
    use tokio_stream::StreamExt;
    let start_timeout = Duration::from_secs(30);
    let other = |event: &v1::KeyEvent| {
        let state = serde_json::from_str::<Value>(&event.value).unwrap_or_default();
        let word = state["state"].as_str().unwrap_or_default();
        (event.key == key && !before.contains(&JobState::parse(word))).then(|| word.to_owned())
    };
    loop {
        match tokio::time::timeout(start_timeout, states.next()).await {
            Ok(Some(Ok(reply))) => {
                if let Some(state) = reply.events.iter().find_map(other) {
                    return Ok(state);
                }
            }
            Ok(Some(Err(status))) => return Err(proto::Error::from(proto::Failure::from(status)).into()),
            Ok(None) => return Err(Failure::new(FAILURE, "the watch ended")),
            Err(_) => return Err(Failure::new(FAILURE, format!("no job ran within {} s", start_timeout.as_secs()))),
        }
    }
}

/// User and system time of this process.
fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
