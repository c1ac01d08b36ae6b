//! A cluster of real processes in a temporary directory: replicas, agents, and clients of them.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use proto::{Client, Identity, Patience, v1};
use rustix::process::Signal;
use tempfile::TempDir;
use test_cluster::data_dir::ReplicaEnv;
use test_cluster::process::kill_leftovers;
pub use test_cluster::process::processes;

use crate::checkers::ledger::FenceLeft;
use crate::verdict::Finding;
use disk::Disk;
use network::Network;
use process::{Process, ProcessContext};

mod agents;
mod copies;
pub mod disk;
mod keys;
pub mod log_events;
pub mod network;
pub mod process;

/// How long anything may take to become true on a busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
/// Long enough for a slow link.
const SNAPSHOT_TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);
/// How late a line may reach a replica's log on a busy machine.
const LOG_DELAY: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Clusters that run at once in one test program: more would starve each other.
const MAX_CONCURRENT_CLUSTERS: usize = 2;

/// The configuration of a test cluster.
#[derive(Clone, Debug)]
pub struct Setup {
    pub replicas: usize,
    /// Flags of every start of a replica.
    pub flags: Vec<String>,
    /// Environment of every replica.
    pub env: Vec<(String, String)>,
    /// Size of a disk of each replica's own, in MiB; `None`: all share the machine's.
    pub disk_mib: Option<u64>,
    /// A network with hosts `r0`, `r1` ... and one per agent; `None` = everything on loopback.
    pub network: Option<Arc<Network>>,
    /// Replicas and agents use TLS. Clients are authenticated by this process's account, which requires loopback.
    pub secure: bool,
}

impl Setup {
    pub fn with_replicas(replicas: usize) -> Self {
        Self { replicas, flags: Vec::new(), env: Vec::new(), disk_mib: None, network: None, secure: false }
    }
}

/// Replicas and agents; everything ends when it is dropped.
pub struct Cluster {
    setup: Setup,
    replicas: BTreeMap<usize, Process>,
    agents: BTreeMap<String, Process>,
    /// API address of each replica, kept over restarts.
    pub addresses: Vec<String>,
    cluster_id: String,
    join_token: String,
    /// The fingerprint of a secure cluster's CA; else empty.
    ca: String,
    /// Each replica's disk, if any. Declared before `dir`, in which they are mounted, so that they are dropped first.
    disks: Vec<Disk>,
    /// The agents' disks, by node.
    agent_disks: BTreeMap<String, Disk>,
    /// What power cuts left of the agents' fence files.
    pub fences_left: Vec<FenceLeft>,
    dir: TempDir,
}

impl Cluster {
    /// Starts `replicas` replicas that form one group, all voters when it returns.
    pub async fn start(replicas: usize) -> Self {
        Self::with(Setup::with_replicas(replicas)).await.unwrap_or_else(|error| panic!("{error}"))
    }

    pub async fn with(setup: Setup) -> Result<Self, String> {
        let dir = tempfile::Builder::new().prefix("ares test ").tempdir().map_err(|error| error.to_string())?;
        let replicas = setup.replicas;
        let mut cluster = Self {
            setup,
            replicas: BTreeMap::new(),
            agents: BTreeMap::new(),
            addresses: Vec::new(),
            cluster_id: String::new(),
            join_token: String::new(),
            ca: String::new(),
            disks: Vec::new(),
            agent_disks: BTreeMap::new(),
            fences_left: Vec::new(),
            dir,
        };
        if let Some(mib) = cluster.setup.disk_mib {
            for at in 0..replicas {
                let image = cluster.path().join(format!("r{at}.image"));
                cluster.disks.push(Disk::make(&image, &cluster.replica_dir(at), mib)?);
            }
        }
        for at in 0..replicas {
            cluster.found_or_join(at).await?;
        }
        cluster.until_voters(replicas).await?;
        Ok(cluster)
    }

    async fn until_voters(&self, voters: usize) -> Result<(), String> {
        self.try_until(&format!("{voters} replicas are voters"), WAIT_TIMEOUT, async |cluster| {
            let members = cluster.members().await.unwrap_or_default();
            members.iter().filter(|member| member.voter).count() == voters
        })
        .await
    }

    /// Starts replica `at`: the first founds the group, others join through it.
    pub async fn found_or_join(&mut self, at: usize) -> Result<(), String> {
        let listen = format!("{}:0", self.host(&format!("r{at}")));
        let mut flags = vec!["--listen", &listen, "--peer-listen", &listen];
        let (first, token);
        if at == 0 {
            flags.push("--bootstrap");
            flags.extend(self.setup.secure.then_some("--secure"));
        } else {
            (first, token) = (self.addresses[0].clone(), self.join_token.clone());
            flags.extend(["--join", &first, "--join-token", &token]);
        }
        self.start_replica(at, &flags, &[]);
        let env = self.env_of(at).await?;
        self.addresses.truncate(at);
        self.addresses.push(env.address.clone());
        self.cluster_id.clone_from(&env.cluster_id);
        self.take_keys(&env);
        Ok(())
    }

    /// The `env` file that a replica writes once it is a member.
    async fn env_of(&self, at: usize) -> Result<ReplicaEnv, String> {
        let env = self.replica_dir(at).join("env");
        self.try_until("its env file is there", WAIT_TIMEOUT, async |_| env.is_file())
            .await
            .map_err(|error| format!("replica {at} did not start: {error}\n{}", self.replica_log(at)))?;
        Ok(self.env(at))
    }

    fn env(&self, at: usize) -> ReplicaEnv {
        ReplicaEnv::read(&self.replica_dir(at)).expect("a complete env file")
    }

    /// Removes a replica from the group, running or not. Restarting its old directory does not make it a member again.
    pub async fn remove_replica(&self, at: usize) -> Result<(), String> {
        let member = self.known_member(at).await?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        // The leader refuses until it has recently heard from the others. Retry, as an operator would.
        loop {
            let out = v1::ReplicaRequest { replica_id: member.replica_id };
            match self.client().remove_replica(out).await {
                Ok(_) => break,
                Err(error) if Instant::now() >= deadline => {
                    return Err(format!("replica {at} can't be removed: {error}"));
                }
                Err(_) => tokio::time::sleep(10 * POLL_INTERVAL).await,
            }
        }
        let gone = self.try_until("the removed replica is no member", WAIT_TIMEOUT, async |cluster| {
            let members = cluster.members().await;
            members.is_some_and(|all| all.iter().all(|one| one.replica_id != member.replica_id))
        });
        gone.await
    }

    /// Empties the directory of a removed replica that does not run, and lets it join as a new one at its old addresses, until it
    /// votes.
    pub async fn rejoin_replica(&mut self, at: usize) -> Result<(), String> {
        let dir = self.replica_dir(at);
        let wrong = |error: std::io::Error| format!("{}: {error}", dir.display());
        let (api, peer) = self.places_of(at)?;
        // The directory may be a mount point, so remove only its contents.
        for entry in std::fs::read_dir(&dir).map_err(wrong)? {
            let path = entry.map_err(wrong)?.path();
            if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }.map_err(wrong)?;
        }
        let (others, token) = (self.others_than(at), self.join_token.clone());
        let flags = ["--listen", &api, "--peer-listen", &peer, "--join", &others, "--join-token", &token];
        self.start_replica(at, &flags, &[]);
        self.env_of(at).await?;
        let votes = self.try_until("the new replica is a voter", SNAPSHOT_TRANSFER_TIMEOUT, async |cluster| {
            cluster.member(at).await.is_some_and(|member| member.voter)
        });
        votes
            .await
            .map_err(|error| format!("{error}; the log of replica {at} ends with\n{}", tail(&self.replica_log(at))))
    }

    /// The value of `--join` for this replica.
    fn others_than(&self, at: usize) -> String {
        let others = (0..self.addresses.len()).filter(|other| *other != at);
        others.map(|other| &*self.addresses[other]).collect::<Vec<_>>().join(",")
    }

    /// The group as its leader sees it.
    pub async fn members(&self) -> Option<Vec<v1::Member>> {
        let (leader, _) = self.leader().await?;
        Some(self.status(leader).await.ok()?.members)
    }

    /// A replica as the leader sees it; `None`: it is no member.
    pub async fn member(&self, at: usize) -> Option<v1::Member> {
        self.members().await?.into_iter().find(|member| member.api_addr == self.addresses[at])
    }

    /// Like `member`, for a replica that must be one. Waits for a leader first.
    pub async fn known_member(&self, at: usize) -> Result<v1::Member, String> {
        self.try_until("there is a leader", WAIT_TIMEOUT, async |cluster| cluster.members().await.is_some()).await?;
        self.member(at).await.ok_or_else(|| format!("no member is at {}", self.addresses[at]))
    }

    /// Transfers leadership to this replica, and waits until it leads.
    pub async fn transfer_leadership(&mut self, at: usize) -> Result<(), Finding> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            if self.find_leader(0, WAIT_TIMEOUT).await?.0 == at {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let log = tail(&self.replica_log(at));
                return Err(format!("replica {at} does not take the lead; its log ends with\n{log}").into());
            }
            // Retry: the request is refused while the replica lags, and can be lost with the leader.
            if let Some(member) = self.member(at).await {
                let _ = self.client().transfer_leader(v1::ReplicaRequest { replica_id: member.replica_id }).await;
            }
            tokio::time::sleep(10 * POLL_INTERVAL).await;
        }
    }

    fn start_replica(&mut self, at: usize, flags: &[&str], env: &[(String, String)]) {
        let dir = self.replica_dir(at);
        let mut args = vec!["server", "--dir", dir.to_str().expect("a plain path")];
        args.extend(flags);
        args.extend(self.setup.flags.iter().map(String::as_str));
        let process = self.start_on(&format!("r{at}"), args, env);
        self.replicas.insert(at, process);
    }

    /// Starts `ares` on the machine of this name, if the cluster has a network.
    fn start_on(&self, name: &str, mut args: Vec<&str>, env: &[(String, String)]) -> Process {
        let network = self.setup.network.as_deref().map(|network| (network, name));
        if network.is_some() {
            args.push("--insecure");
        }
        let others = self.agent_disks.iter().filter(|(node, _)| *node != name).map(|(_, disk)| disk);
        // Jobs have mount namespaces of their own, which would hold on to other machines' file systems.
        let is_agent = !(0..self.setup.replicas).any(|at| name == format!("r{at}"));
        let hidden = if is_agent { others.chain(&self.disks).map(Disk::mounted_at).collect() } else { Vec::new() };
        let ca = [("ARES_CA".to_owned(), self.ca.clone())];
        ProcessContext { network, hidden }.start(&args, &[&self.setup.env, &ca[..], env].concat(), &self.log(name))
    }

    fn host(&self, name: &str) -> Ipv4Addr {
        self.setup.network.as_ref().map_or_else(own_loopback, |network| network.address(name))
    }

    pub fn network(&self) -> Option<&Network> {
        self.setup.network.as_deref()
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    pub fn replica_dir(&self, at: usize) -> PathBuf {
        self.dir.path().join(format!("r{at}"))
    }

    fn log(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.log"))
    }

    pub fn replica_log(&self, at: usize) -> String {
        std::fs::read_to_string(self.log(&format!("r{at}"))).unwrap_or_default()
    }

    /// Whether the replica logs this event after the first `offset` bytes. A thread of its own writes its log, so the
    /// line may appear after the replica has acted on it.
    pub async fn logs_event(&self, at: usize, offset: usize, event: &str) -> bool {
        let is_logged = async |cluster: &Self| log_events::has_event(&cluster.replica_log(at)[offset..], event);
        self.try_until(event, LOG_DELAY, is_logged).await.is_ok()
    }

    /// Whether the replica has recorded in its directory that it was removed from its group.
    pub fn knows_its_removal(&self, at: usize) -> bool {
        self.replica_dir(at).join("removed").exists()
    }

    pub fn disk(&self, at: usize) -> &Disk {
        &self.disks[at]
    }

    // ------------------------------------------------------------------------------------------------------ clients

    /// A client of all replicas.
    pub fn client(&self) -> Client {
        self.client_of(self.addresses.clone())
    }

    /// A client of one replica alone.
    pub fn client_at(&self, at: usize) -> Client {
        self.client_of(vec![self.addresses[at].clone()])
    }

    /// A client of all replicas that asks this one first.
    pub fn client_from(&self, at: usize) -> Client {
        let mut servers = self.addresses.clone();
        servers.rotate_left(at);
        self.client_of(servers)
    }

    /// The identity with which agents authenticate.
    pub fn agents_identity(&self) -> Identity {
        Identity::new(&self.cluster_id, &self.join_token).expect("a hex id")
    }

    fn client_of(&self, servers: Vec<String>) -> Client {
        let identity = Identity::new(&self.cluster_id, "").expect("a hex id");
        Client::new(servers, identity)
            .with_patience(Patience { call: Duration::from_secs(30), attempt: Duration::from_secs(5) })
    }

    /// Runs a CLI command against all replicas. Returns its exit code, stdout and stderr.
    pub fn ares(&self, args: &[&str]) -> (i32, String, String) {
        let servers = self.addresses.join(",");
        let output = process::run(&[args, &["-s", &servers]].concat(), WAIT_TIMEOUT);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.code().unwrap_or(-1), text(&output.stdout), text(&output.stderr))
    }

    pub async fn status(&self, at: usize) -> Result<v1::StatusReply, proto::Error> {
        let client = self.client_at(at);
        client
            .with_patience(Patience { call: Duration::from_secs(2), attempt: Duration::from_secs(2) })
            .status(v1::StatusRequest {})
            .await
    }

    /// The replica that says it leads, and its term. If several say so, the one with the highest term.
    pub async fn leader(&self) -> Option<(usize, u64)> {
        let mut found = None;
        for at in self.replicas.keys() {
            if let Ok(status) = self.status(*at).await
                && status.role == "LEADER"
                && found.is_none_or(|(_, term)| term < status.term)
            {
                found = Some((*at, status.term));
            }
        }
        found
    }

    pub async fn wait_for_leader(&mut self) -> (usize, u64) {
        self.find_leader(0, WAIT_TIMEOUT).await.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Waits for a leader of a higher term than `above`; a replica that ends by itself meanwhile is a violation.
    pub async fn find_leader(&mut self, above: u64, within: Duration) -> Result<(usize, u64), Finding> {
        let deadline = Instant::now() + within;
        loop {
            if let Some((at, process)) =
                self.replicas.iter_mut().find_map(|(at, process)| (!process.is_running()).then_some((at, process)))
            {
                let log = tail(&process.log_text());
                return Err(Finding::Violation(format!("replica {at} ended by itself; its log ends with:\n{log}")));
            }
            if let Some(leader) = self.leader().await.filter(|(_, term)| *term > above) {
                return Ok(leader);
            }
            if Instant::now() >= deadline {
                let logs =
                    self.replicas.iter().map(|(at, process)| format!("replica {at}:\n{}", tail(&process.log_text())));
                let logs = logs.collect::<Vec<_>>().join("\n");
                return Err(
                    format!("no leader of a term above {above} within {within:?}; the logs end with\n{logs}").into()
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    // ------------------------------------------------------------------------------------------------------- faults

    pub fn kill_replica(&mut self, at: usize) {
        self.replicas.remove(&at).expect("it runs").kill();
    }

    /// Sends SIGTERM, on which the replica hands over leadership and drains. Returns its exit code.
    pub fn stop_replica(&mut self, at: usize) -> Result<i32, String> {
        self.replicas.remove(&at).expect("it runs").terminate(WAIT_TIMEOUT)
    }

    /// Waits for a replica to exit, and returns its exit code.
    pub fn replica_ended(&mut self, at: usize) -> Result<i32, String> {
        self.replicas.remove(&at).expect("it runs").ended(WAIT_TIMEOUT)
    }

    /// Starts a replica again in its directory.
    pub fn restart_replica(&mut self, at: usize) {
        self.start_replica(at, &[], &[]);
    }

    /// Like `restart_replica`, with extra environment variables.
    pub fn restart_replica_with(&mut self, at: usize, env: &[(String, String)]) {
        self.start_replica(at, &[], env);
    }

    /// Restarts a replica if it has exited, and returns whether it had.
    pub fn revive_replica(&mut self, at: usize) -> bool {
        let ended = self.replicas.get_mut(&at).is_none_or(|process| !process.is_running());
        if ended {
            self.restart_replica(at);
        }
        ended
    }

    /// Waits until a starting replica serves (`None`) or exits (its exit code).
    pub async fn serves_or_ends(&mut self, at: usize, within: Duration) -> Result<Option<i32>, String> {
        let deadline = Instant::now() + within;
        loop {
            if self.status(at).await.is_ok() {
                return Ok(None);
            }
            if !self.replica_runs(at) {
                return self.replica_ended(at).map(Some);
            }
            if Instant::now() >= deadline {
                return Err(format!(
                    "replica {at} neither serves nor ends; its log ends with\n{}",
                    tail(&self.replica_log(at))
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts a replica that is expected to refuse to run. Returns its exit code and new log output.
    pub fn restart_and_end(&mut self, at: usize) -> Result<(i32, String), String> {
        let before = self.replica_log(at).len();
        self.start_replica(at, &[], &[]);
        let code = self.replicas.remove(&at).expect("it was started").ended(WAIT_TIMEOUT)?;
        Ok((code, self.replica_log(at)[before..].to_owned()))
    }

    pub fn signal_replica(&self, at: usize, signal: Signal) {
        self.replicas[&at].signal(signal);
    }

    /// Whether the replica's process runs: it was not killed here, and has not ended by itself.
    pub fn replica_runs(&mut self, at: usize) -> bool {
        self.replicas.get_mut(&at).is_some_and(Process::is_running)
    }

    pub fn replica(&self, at: usize) -> &Process {
        &self.replicas[&at]
    }

    pub fn running_replicas(&self) -> Vec<usize> {
        self.replicas.keys().copied().collect()
    }

    // --------------------------------------------------------------------------------------------------------- jobs

    /// Submits a shell command.
    pub async fn submit(&self, script: &str, change: impl FnOnce(&mut v1::JobSpec)) -> u64 {
        // A busy machine can starve replicas for longer than the shortest lease. Tests of leases ask for that one.
        let mut job = v1::JobSpec { lease_ttl_ms: 120_000, ..shell_job(script) };
        change(&mut job);
        let request = v1::SubmitJobRequest::new(job, USER);
        self.client().submit_job(request).await.expect("the job is accepted").job_id
    }

    pub async fn cancel(&self, id: u64) {
        let cancel = v1::CancelJobRequest {
            request_id: proto::request_id(),
            job_id: id,
            user: USER.into(),
            ..Default::default()
        };
        self.client().cancel_job(cancel).await.expect("the cancel is accepted");
    }

    pub async fn job(&self, id: u64) -> v1::Job {
        self.client().get_job(v1::GetJobRequest::of(id)).await.expect("the job is known")
    }

    /// Waits until the job looks as wanted.
    pub async fn job_until(&self, id: u64, what: &str, within: Duration, wanted: impl Fn(&v1::Job) -> bool) -> v1::Job {
        let deadline = Instant::now() + within;
        loop {
            let job = self.job(id).await;
            if wanted(&job) {
                return job;
            }
            assert!(Instant::now() < deadline, "job {id} is not {what} within {within:?}: {job:#?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn job_running(&self, id: u64) -> v1::Job {
        self.job_until(id, "running", WAIT_TIMEOUT, |job| job.state == "RUNNING").await
    }

    pub async fn job_ended(&self, id: u64, within: Duration) -> v1::Job {
        self.job_until(id, "ended", within, |job| job.result.is_some()).await
    }

    // ------------------------------------------------------------------------------------------------------- waiting

    /// Waits until something holds.
    pub async fn until<F>(&self, what: &str, holds: F)
    where
        F: AsyncFn(&Self) -> bool,
    {
        self.try_until(what, WAIT_TIMEOUT, holds).await.unwrap_or_else(|error| panic!("{error}"));
    }

    pub async fn try_until<F>(&self, what: &str, within: Duration, holds: F) -> Result<(), String>
    where
        F: AsyncFn(&Self) -> bool,
    {
        let deadline = Instant::now() + within;
        while !holds(self).await {
            if Instant::now() >= deadline {
                return Err(format!("not within {within:?}: {what}"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until all running replicas have applied the same index, and nothing moves any more.
    pub async fn try_settle(&self) -> Result<(), String> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut before = Vec::new();
        loop {
            let mut indexes = Vec::new();
            for at in self.running_replicas() {
                indexes.push(self.status(at).await.map(|status| status.applied_index).unwrap_or_default());
            }
            let met = indexes.first().is_some_and(|first| *first > 0 && indexes.iter().all(|index| index == first));
            if met && indexes == before {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(format!(
                    "the replicas do not meet within {WAIT_TIMEOUT:?}: they applied up to {indexes:?}"
                ));
            }
            before = indexes;
            tokio::time::sleep(10 * POLL_INTERVAL).await;
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.agents.clear();
        self.replicas.clear();
        kill_leftovers(self.dir.path());
    }
}

/// The user in whose name the harness submits jobs.
pub const USER: &str = "test";

/// A job of one process without GPUs, with the shortest lease.
pub fn shell_job(script: &str) -> v1::JobSpec {
    let argv = ["sh", "-c", script].map(str::to_owned).to_vec();
    v1::JobSpec { body: Some(v1::Body { argv, ..Default::default() }), lease_ttl_ms: 10_000, ..Default::default() }
}

/// Runs a test body on its own runtime, once a `ClusterPermit` is available.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let _turn = ClusterPermit::take();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("a runtime").block_on(future)
}

static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// One of [`MAX_CONCURRENT_CLUSTERS`] permits. It is released even if the test panics.
struct ClusterPermit;

impl ClusterPermit {
    fn take() -> Self {
        let running = RUNNING.lock().expect("no thread panics with it");
        *ENDED.wait_while(running, |running| *running >= MAX_CONCURRENT_CLUSTERS).expect("no thread panics with it") +=
            1;
        Self
    }
}

impl Drop for ClusterPermit {
    fn drop(&mut self) {
        *RUNNING.lock().expect("no thread panics with it") -= 1;
        ENDED.notify_one();
    }
}

fn tail(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(5)..].join("\n")
}

/// Avoids 127.0.0.1, where an outgoing connection could take a replica's port while that restarts.
fn own_loopback() -> Ipv4Addr {
    let [_, _, high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high, low, 2)
}
