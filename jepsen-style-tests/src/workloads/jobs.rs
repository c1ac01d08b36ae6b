//! Clients that submit, await, cancel and read jobs under faults. Their requests and responses go to the history; the
//! jobs themselves write the ledger.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use proto::{Client, Patience, v1};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use super::submissions::Ack;
use crate::checkers::ledger::{BEAT_INTERVAL, Sink};
use crate::cluster::network::Network;
use crate::cluster::{Cluster, USER, shell_job};
use crate::history::{History, RETIRED};

/// Closed-loop clients, each with one job at a time.
pub const SUBMITTERS: usize = 6;
/// Closed-loop clients that read from the replicas in turn.
pub const READERS: usize = 4;
const READ_TIMEOUTS: Patience = Patience { call: Duration::from_secs(3), attempt: Duration::from_secs(3) };
const READ_INTERVAL: Duration = Duration::from_millis(10);
/// A job's start and exit overhead. A cancel comes up to this long after its last beat.
const AROUND_THE_END_MS: u64 = 1_500;
/// Twice a lease, so that a job whose agent is lost would often still run when its next attempt starts.
const LONG_JOB_BEATS: u32 = 100;

/// The priority classes of preempting and of preemptible jobs.
const URGENT: &str = "urgent";
const LOW: &str = "low";
/// Tasks of one array that run at a time.
const MAX_CONCURRENT_TASKS: u32 = 2;

/// Lets urgent jobs preempt low-priority ones, at any time and without limit.
pub async fn allow_preemption(client: &Client) -> Result<(), proto::Error> {
    let tenants = vec!["default".to_owned()];
    let urgent = v1::Priority { name: URGENT.into(), value: 100, tenants, preempts: true, ..Default::default() };
    let low = v1::Priority { name: LOW.into(), preemptible: true, ..Default::default() };
    for priority in [urgent, low] {
        let create = v1::SetPriorityRequest {
            request_id: proto::request_id(),
            create: true,
            priority: Some(priority),
            keep: Vec::new(),
        };
        client.set_priority(create).await?;
    }
    let policy = v1::SetPolicyRequest {
        request_id: proto::request_id(),
        min_run_ms: Some(0),
        preemptions: Some(1_000),
        ..Default::default()
    };
    client.set_policy(policy).await.map(|_| ())
}

/// A job that was acknowledged.
#[derive(Clone, Debug)]
pub struct Accepted {
    pub ack: Ack,
    pub ranks: u32,
    /// The number of array tasks; 0 = not an array.
    pub tasks: u32,
    /// A cancel races with the job's own end.
    pub cancelled: bool,
}

impl Accepted {
    /// An array's tasks, which are jobs of their own.
    pub fn each_task(&self) -> impl Iterator<Item = Self> + '_ {
        (1..=u64::from(self.tasks)).map(|nth| {
            let ack = Ack { job_id: self.ack.job_id + nth, ..self.ack.clone() };
            Self { ack, tasks: 0, ..*self }
        })
    }

    /// The first unused job id after this submission.
    fn next_id(&self) -> u64 {
        self.ack.job_id + u64::from(self.tasks) + 1
    }
}

/// Clients that submit jobs and wait for their ends.
pub struct JobWorkload {
    stop: Arc<AtomicBool>,
    accepted: Arc<Mutex<Vec<Accepted>>>,
    clients: JoinSet<()>,
}

impl JobWorkload {
    pub fn start(cluster: &Cluster, sink: &Sink, history: Arc<History>, seed: u64) -> Self {
        let mut work = Self { stop: Arc::default(), accepted: Arc::default(), clients: JoinSet::new() };
        let on = cluster.network().map_or_else(tokio::runtime::Handle::current, Network::clients);
        for process in 0..SUBMITTERS {
            let submitter = Submitter {
                client: cluster.client(),
                sink: sink.clone(),
                history: history.clone(),
                process,
                rng: StdRng::seed_from_u64(seed ^ (process as u64 + 1)),
            };
            work.clients.spawn_on(submitter.work(work.stop.clone(), work.accepted.clone()), &on);
        }
        for reader in 0..READERS {
            let (stop, accepted, history) = (work.stop.clone(), work.accepted.clone(), history.clone());
            let replicas: Vec<Client> =
                (0..cluster.addresses.len()).map(|at| cluster.client_at(at).with_patience(READ_TIMEOUTS)).collect();
            let reader = async move {
                let mut process = SUBMITTERS + reader;
                for at in (reader..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                    // Read the newest job, or sometimes the next id, which may be being submitted now.
                    let newest = accepted.lock().await.last().cloned();
                    let job = newest.map_or(1, |job| if at % 5 == 0 { job.next_id() } else { job.ack.job_id });
                    let replica = at % replicas.len();
                    if !read(&replicas[replica], replica, job, process, &history).await {
                        process += RETIRED;
                    }
                    tokio::time::sleep(READ_INTERVAL).await;
                }
            };
            work.clients.spawn_on(reader, &on);
        }
        work
    }

    pub async fn finish(mut self) -> Vec<Accepted> {
        self.stop.store(true, Ordering::Relaxed);
        while self.clients.join_next().await.is_some() {}
        std::mem::take(&mut *self.accepted.lock().await)
    }
}

struct Submitter {
    client: Client,
    sink: Sink,
    history: Arc<History>,
    process: usize,
    rng: StdRng,
}

/// What a job will do.
struct Planned {
    /// The priority class; empty for a job that neither preempts nor is preemptible.
    class: &'static str,
    tasks: u32,
    beats: u32,
    nodes: u32,
    ranks_per_node: u32,
    gpus_per_rank: u32,
    cancel: bool,
}

impl Submitter {
    async fn work(mut self, stop: Arc<AtomicBool>, accepted: Arc<Mutex<Vec<Accepted>>>) {
        while !stop.load(Ordering::Relaxed) {
            let planned = self.plan();
            let Some(ack) = self.submit(&planned).await else {
                self.process += RETIRED;
                continue;
            };
            let (job, cancelled) = (ack.job_id, planned.cancel);
            let ranks = planned.nodes * planned.ranks_per_node;
            accepted.lock().await.push(Accepted { ack, ranks, tasks: planned.tasks, cancelled });
            if planned.cancel {
                let around = Duration::from_millis(self.rng.random_range(0..AROUND_THE_END_MS));
                tokio::time::sleep(BEAT_INTERVAL * planned.beats + around).await;
                if !self.cancel(job).await {
                    self.process += RETIRED;
                }
            }
            while !stop.load(Ordering::Relaxed) && !has_ended(&self.client, job).await {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }

    /// Draws the next job. Most are short. One in three outlives a lease, one in five is a two-node gang, one in three
    /// has two ranks per node that end at different times, one in six is cancelled, and one in six is an array. Of the
    /// GPU jobs, a quarter may preempt and half are preemptible.
    fn plan(&mut self) -> Planned {
        let cancel = self.rng.random_range(0..6) == 0;
        let long = self.rng.random_range(0..3) == 0 && !cancel;
        let beats = if long { LONG_JOB_BEATS } else { self.rng.random_range(3..15) };
        let nodes = if self.rng.random_range(0..5) == 0 { 2 } else { 1 };
        let ranks_per_node = if self.rng.random_range(0..3) == 0 { 2 } else { 1 };
        let gpus_per_rank = [0, 2, 4, 4][self.rng.random_range(0..4)];
        let class = [URGENT, LOW, LOW, ""][self.rng.random_range(0..4)];
        let array = self.rng.random_range(0..6) == 0 && !long && !cancel;
        let tasks = if array { self.rng.random_range(2..6) } else { 0 };
        Planned { class, tasks, beats, nodes, ranks_per_node, gpus_per_rank, cancel }
    }

    async fn submit(&self, planned: &Planned) -> Option<Ack> {
        let mut job = shell_job(&self.sink.script(planned.beats));
        let Planned { class, tasks, nodes, ranks_per_node, gpus_per_rank, .. } = *planned;
        job.priority_class = class.to_owned();
        job.array = (tasks > 0).then(|| v1::Array {
            ranges: vec![v1::IndexRange { first: 0, last: tasks - 1 }],
            throttle: MAX_CONCURRENT_TASKS,
        });
        // Request little, since jobs without GPUs share the nodes' cores and memory.
        let (cores_per_rank, mem_mib_per_rank) = (1, 64);
        job.shape = Some(v1::Shape {
            nodes,
            ranks_per_node,
            gpus_per_rank,
            cores_per_rank,
            mem_mib_per_rank,
            ..Default::default()
        });
        let request = v1::SubmitJobRequest::new(job, USER);
        let key = hex::encode(&request.request_id);
        let arguments = json!({
            "nodes": nodes, "ranks": ranks_per_node, "gpus": gpus_per_rank, "beats": planned.beats,
            "tasks": tasks, "class": class,
        });
        self.history.add(self.process, "invoke", "submit", &key, arguments);
        match self.client.submit_job(request.clone()).await {
            Ok(reply) => {
                self.history.add(self.process, "ok", "submit", &key, json!(reply.job_id));
                Some(Ack { job_id: reply.job_id, request, at: Instant::now() })
            }
            Err(error) => {
                self.history.add(self.process, "info", "submit", &key, json!(error.to_string()));
                None
            }
        }
    }

    /// Returns whether the outcome is known.
    async fn cancel(&self, job: u64) -> bool {
        let key = format!("/jobs/{job}");
        self.history.add(self.process, "invoke", "cancel", &key, json!(null));
        let cancel = v1::CancelJobRequest {
            request_id: proto::request_id(),
            job_id: job,
            user: USER.into(),
            ..Default::default()
        };
        match self.client.cancel_job(cancel).await {
            Ok(_) => self.history.add(self.process, "ok", "cancel", &key, json!(null)),
            // The job ended before the cancel.
            Err(error) if error.reason() == "ALREADY_ENDED" => {
                self.history.add(self.process, "fail", "cancel", &key, json!(error.to_string()));
            }
            Err(error) => {
                self.history.add(self.process, "info", "cancel", &key, json!(error.to_string()));
                return false;
            }
        }
        true
    }
}

/// A linearizable read of one key at one replica. Returns whether it got a response.
async fn read(client: &Client, replica: usize, job: u64, process: usize, history: &History) -> bool {
    let key = format!("/jobs/{job}");
    history.add(process, "invoke", "read", &key, json!(null));
    let read = v1::ReadMode::Linearizable as i32;
    match client.get(v1::GetRequest { key: key.clone(), keys_only: true, read, ..Default::default() }).await {
        Ok(reply) => {
            let found = !reply.kvs.is_empty();
            let value = json!({ "revision": reply.revision, "found": found, "replica": format!("r{replica}") });
            history.add(process, "ok", "read", &key, value);
            true
        }
        Err(error) => {
            history.add(process, "info", "read", &key, json!(error.to_string()));
            false
        }
    }
}

async fn has_ended(client: &Client, id: u64) -> bool {
    let job = client.get_job(v1::GetJobRequest::of(id)).await;
    job.is_ok_and(|job| job.result.is_some())
}
