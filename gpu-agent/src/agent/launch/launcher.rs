//! Starts attempts: first the fence file, synced once for the whole batch, then directories and shims. It runs in one
//! thread, so that the fence file has one writer and a slow disk delays no heartbeat.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use job_runtime::mount::Mount;
use job_runtime::node_defaults::NodeDefaults;
use proto::{Client, Members, v1};
use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedSender;
use trust::{Ca, Holder, Key, Pass};

use super::accounts::{ACCOUNT, Accounts, Refusal as NoAccount, own_variable};
use super::cpu_affinity::CpuAllocator;
use super::gloo_interface;
use super::ports::Ports;
use super::spawn::{Fault, Prepared, spawn};
use super::start_monitor::{SpawnedAttempt, StartMonitor, failure, in_background};
use super::zygote_client::Zygote;
use crate::agent::Error;
use crate::agent::containers::lock_in;
use crate::agent::core::lease;
use crate::agent::core::part::ContainerRoot;
use crate::agent::core::{Event, Launch};
use crate::agent::data_dir::attempts::{AttemptRecord, Attempts, Grant, ServerRecord};
use crate::agent::data_dir::fence::{Fence, FenceEntry, FenceState, Refusal};
use crate::agent::data_dir::io_watchdog::IoWatchdog;
use crate::agent::data_dir::pinned_work::WorkPaths;
use crate::agent::data_dir::step_images;
use crate::agent::files::{inputs, staging};
use crate::agent::health::dir_access::DirAccess;
use crate::agent::health::unreported_faults;
use crate::agent::leader_client::checkpoint_relay::CheckpointRelay;
use crate::agent::leader_client::identity::{Joined, Membership};
use crate::agent::node::cgroup_support::CgroupSupport;
use crate::agent::node::custom_devices::Devices;
use crate::agent::port_guard::PortGuard;
use crate::agent::recovery::foreign_namespace;
use crate::agent::server::stdin;
use crate::agent::stalls::stated::ProgressRule;
use crate::ipc::agent_tag::AgentTag;
use crate::ipc::control_page::ControlPage;
use crate::ipc::record::{self, ContainerSpec, Containment, InputMount, Spec, User, Warning};
use crate::job::self_contained::is_self_contained;
use crate::job::temporary_dirs::TemporaryDirs;
use crate::job::{ares_on_path, attachments, environment, other_dirs};
use crate::shim::isolation::enter_container::DEVICES;
use crate::sys::descriptors;
use crate::sys::disk_space::DiskSpace;

/// Idle time before ended attempts are pruned from the fence file. If the agent is killed before that, they appear
/// unreported, and the node keeps its name for them.
const FENCE_PRUNE_DELAY: Duration = Duration::from_secs(1);

pub enum LauncherRequest {
    /// These attempts will probably be launched in a moment: the fence file is written meanwhile.
    Expect {
        set: (u32, u64),
        leases: Vec<v1::DesiredLease>,
    },
    Launch {
        set: (u32, u64),
        launches: Vec<Launch>,
    },
    /// The leader has acknowledged the end of these attempts.
    Forget(Vec<u64>),
    /// Asks which jobs have an attempt here that has not ended.
    TellJobs(mpsc::Sender<BTreeSet<u64>>),
    /// Bars every attempt up to `floor` from starting, since their records are about to be removed. Answers whether
    /// that is on disk.
    Raise {
        floor: u64,
        done: mpsc::Sender<bool>,
    },
    /// Records the cluster that the node joined. The registration takes effect once that is on disk.
    Join(Joined, v1::RegisterReply),
    /// Records the cluster's replicas for the next start.
    Replicas(Members),
    /// Replaces the GPU faults that are persisted for the next agent.
    UnreportedFaults(Vec<v1::GpuHealthFact>),
    /// The node's advertised host has changed.
    Move(String),
    /// The agent must end with this error.
    Leave(Error),
    /// Writes the fence file, then answers: the agent is about to exit.
    Finish(mpsc::Sender<()>),
}

/// How ranks run on this node.
pub struct Setup {
    pub node_name: String,
    pub host: String,
    pub agent: AgentTag,
    /// Knows the cluster's replicas, whose addresses are passed to jobs.
    pub client: Client,
    pub cluster: String,
    /// The CA of a secure cluster.
    pub ca: Option<Ca>,
    /// The node's key in a secure cluster.
    pub key: Option<Arc<Key>>,
    pub boot: String,
    pub accounts: Accounts,
    /// Why no job may start on this node; `None` = jobs may start.
    pub refusal: Option<String>,
    /// Whether jobs can reach their directories, which may change at any time.
    pub access: DirAccess,
    pub forker: Zygote,
    pub containment: Containment,
    /// The agent's directory for containers.
    pub containers: PathBuf,
    pub step_containers: bool,
    /// `None` if jobs share them.
    pub temporary_dirs: Option<TemporaryDirs>,
    pub defaults: NodeDefaults,
    pub enforced: CgroupSupport,
    /// NUMA domain of each GPU, by UUID.
    pub numa_of_gpu: BTreeMap<String, usize>,
    /// As in [`Hardware`](crate::agent::node::hardware::Hardware).
    pub rocr: BTreeMap<String, String>,
    pub devices: Devices,
    /// See [`environment::cuda_order`]; empty once a GPU is lost.
    pub gpus: Arc<Mutex<Vec<String>>>,
    /// See [`Hardware::bus_order`](crate::agent::node::hardware::Hardware::bus_order).
    pub bus_order: Vec<String>,
    /// See [`crate::agent::Options::output_limit`].
    pub output_limit: Option<u64>,
}

pub struct Launcher {
    pub setup: Setup,
    pub fence: Fence,
    /// Attempts that the fence file on disk has, and that were not launched yet.
    pub expected: BTreeSet<u64>,
    /// The previous fence file, kept open so that launches do not wait for the file system to free it.
    pub former: Option<File>,
    pub attempts: Attempts,
    pub arrivals: StartMonitor,
    pub checkpoints: CheckpointRelay,
    pub cpus: CpuAllocator,
    pub ports: Arc<Mutex<Ports>>,
    pub port_guard: PortGuard,
    pub events: UnboundedSender<Event>,
    pub runtime: Handle,
    /// MASTER_PORT and PORT of each attempt that is not forgotten yet.
    pub ports_of: BTreeMap<u64, [u32; 2]>,
    /// Notifies the disk GC of attempts whose end the leader has acknowledged.
    pub ended: mpsc::Sender<Vec<u64>>,
    pub files: IoWatchdog,
    pub membership: Membership,
    /// Reports an error for which the agent must exit.
    pub failed: tokio::sync::mpsc::UnboundedSender<Error>,
}

impl Launcher {
    /// Handles orders until the agent exits.
    pub fn run(mut self, orders: mpsc::Receiver<LauncherRequest>) {
        let (mut next, mut is_behind) = (None, false);
        self.prepare_fence();
        while let Some(order) = next.take().or_else(|| self.next_order(&orders, &mut is_behind)) {
            match order {
                LauncherRequest::Expect { set, leases } => self.expect(set, &leases),
                LauncherRequest::Launch { mut set, mut launches } => {
                    next = gather(&orders, &mut set, &mut launches);
                    self.launch(set, launches);
                    self.prepare_fence();
                    self.free_former();
                }
                LauncherRequest::Forget(tokens) => {
                    // The first such request follows a successful registration, which has reported the gaps.
                    is_behind |= std::mem::take(&mut self.fence.content.has_gaps) || !tokens.is_empty();
                    self.forget(tokens);
                    if self.expected.is_empty() {
                        self.free_former();
                    }
                }
                LauncherRequest::TellJobs(tell) => {
                    let _ = tell.send(self.fence.content.live.values().map(|live| live.job_id).collect());
                }
                LauncherRequest::Raise { floor, done } => {
                    self.fence.content.floor = self.fence.content.floor.max(floor);
                    let saved = self.save();
                    if let Err(error) = &saved {
                        tracing::warn!(%error, "failed to write the fence file; skipping output cleanup");
                    }
                    let _ = done.send(saved.is_ok());
                    self.prepare_fence();
                }
                LauncherRequest::Join(joined, reply) => {
                    let _under_way = self.files.begin("noting the cluster", &self.fence.dir);
                    if let Err(error) = self.membership.save(&joined) {
                        let _ = self.failed.send(error.into());
                        return;
                    }
                    let _ = self.events.send(Event::Registered(reply));
                }
                LauncherRequest::Replicas(members) => {
                    let _under_way = self.files.begin("noting the cluster's replicas", &self.fence.dir);
                    for &token in self.fence.content.live.keys() {
                        if let Err(error) = self.attempts.publish_replicas(token, &members) {
                            tracing::debug!(token, %error, "failed to publish the replica addresses to an attempt");
                        }
                    }
                    self.membership.save_replicas(&members);
                }
                LauncherRequest::UnreportedFaults(faults) => {
                    let _under_way = self.files.begin("recording GPU faults", &self.fence.dir);
                    if let Err(error) = unreported_faults::write(&self.fence.dir, &self.setup.boot, faults) {
                        tracing::warn!(%error, "failed to persist the list of unreported GPU faults");
                    }
                }
                LauncherRequest::Move(host) => self.setup.host = host,
                LauncherRequest::Leave(error) => {
                    let _ = self.failed.send(error);
                    return;
                }
                LauncherRequest::Finish(done) => {
                    if let Err(error) = self.save() {
                        tracing::warn!(%error, "failed to write the fence file");
                    }
                    let _ = done.send(());
                    return;
                }
            }
        }
    }

    /// Waits for the next request; `None` if the agent is gone. With `is_behind`, the fence file lists ended attempts,
    /// and is rewritten after an idle period.
    fn next_order(
        &mut self,
        orders: &mpsc::Receiver<LauncherRequest>,
        is_behind: &mut bool,
    ) -> Option<LauncherRequest> {
        if *is_behind {
            match orders.recv_timeout(FENCE_PRUNE_DELAY) {
                Err(RecvTimeoutError::Timeout) => *is_behind = false,
                order => return order.ok(),
            }
            if let Err(error) = self.save() {
                tracing::debug!(%error, "failed to prune ended attempts from the fence file");
            }
            self.prepare_fence();
        }
        orders.recv().ok()
    }

    /// Call it only when no start is waiting. Disk errors surface at the next write.
    fn prepare_fence(&mut self) {
        let _under_way = self.files.begin("writing the fence file", &self.fence.dir);
        if let Err(error) = self.fence.prepare() {
            tracing::debug!(%error, "failed to prepare the next fence file");
        }
    }

    fn save(&mut self) -> io::Result<()> {
        let under_way = self.files.begin("writing the fence file", &self.fence.dir);
        let saved = self.fence.save();
        drop(under_way);
        self.files.record_write(&saved);
        saved
    }

    /// Errors of an attempt or of the disk surface at the launch.
    fn expect(&mut self, set: (u32, u64), leases: &[v1::DesiredLease]) {
        let before = self.fence.content.clone();
        let noted: Vec<u64> = leases.iter().filter(|lease| self.note(lease).is_ok()).map(|lease| lease.token).collect();
        if !noted.is_empty() && self.former.is_none() {
            let _under_way = self.files.begin("writing the fence file", &self.fence.dir);
            self.former = File::open(self.fence.path()).ok();
        }
        if self.keep_notes(set, before).is_ok() {
            self.expected.extend(noted);
        }
    }

    fn free_former(&mut self) {
        if let Some(former) = self.former.take() {
            let under_way = self.files.begin("writing the fence file", &self.fence.dir);
            in_background(&self.runtime, move || drop((former, under_way)));
        }
    }

    /// Enters an attempt into the fence, if it may start here.
    fn note(&mut self, lease: &v1::DesiredLease) -> Result<(), Fault> {
        if self.attempts.exists(lease.token).map_err(Fault::node("attempts' directory"))? {
            return Err(Fault { node: true, why: Refusal::StartedBefore { token: lease.token }.to_string() });
        }
        let entry = FenceEntry::from_lease(lease);
        self.fence.check(lease.token, &entry).map_err(|why| Fault { node: true, why: why.to_string() })?;
        self.fence.add(lease.token, entry);
        Ok(())
    }

    /// Saves the fence file if attempts were added since `before`, and rolls them back on error.
    fn keep_notes(&mut self, set: (u32, u64), before: FenceState) -> io::Result<()> {
        // Attempts that waited for the node come after those of newer sets.
        let newest = set.max((self.fence.content.generation, self.fence.content.index));
        (self.fence.content.generation, self.fence.content.index) = newest;
        if self.fence.content.live.len() == before.live.len() {
            return Ok(());
        }
        self.save().inspect_err(|_| self.fence.content = before)
    }

    fn launch(&mut self, set: (u32, u64), launches: Vec<Launch>) {
        let before = self.fence.content.clone();
        let mut taken = Vec::new();
        for launch in launches {
            let is_noted = self.expected.remove(&launch.lease.token);
            let checked = self.check(&launch);
            match checked.and_then(|user| if is_noted { Ok(user) } else { self.note(&launch.lease).map(|()| user) }) {
                Ok(user) => taken.push((launch, user)),
                Err(fault) => self.failed(&launch.lease, fault),
            }
        }
        if let Err(error) = self.keep_notes(set, before) {
            for (launch, _) in taken {
                self.failed(&launch.lease, Fault::node("fence file")(io::Error::new(error.kind(), error.to_string())));
            }
            return;
        }
        for (mut launch, user) in taken {
            if let Err(fault) = self.start(&mut launch, user.as_ref()) {
                self.cpus.release(launch.lease.token);
                self.failed(&launch.lease, fault);
            }
        }
    }

    /// The user that the attempt runs as; `None` = the agent's own.
    fn check(&self, launch: &Launch) -> Result<Option<User>, Fault> {
        if let Some(why) = self.setup.refusal.clone().or_else(|| self.setup.access.denial_reason()) {
            return Err(Fault { node: true, why });
        }
        if let Some(why) = environment::fault(&launch.body) {
            return Err(Fault { node: false, why });
        }
        if let Some(why) = other_dirs::cwd_fault(&launch.body, self.attempts.root()) {
            return Err(Fault { node: false, why });
        }
        if let Some(why) = self.setup.devices.missing(&launch.lease) {
            return Err(Fault { node: true, why });
        }
        self.setup.accounts.user_for_job(&launch.body.user).map_err(|refusal| match refusal {
            NoAccount::Account(why) => Fault { node: true, why: format!("{ACCOUNT}: {why}") },
            NoAccount::Unknown(why) => Fault { node: true, why },
        })
    }

    fn start(&mut self, launch: &mut Launch, user: Option<&User>) -> Result<(), Fault> {
        let port = self.port(launch)?;
        let server = self.server(launch, port)?;
        if let Some(server) = &server {
            launch.lease.server_port = server.port.into();
        }
        let lease = &launch.lease;
        let token = lease.token;
        let near: Vec<Option<usize>> = (0..lease.ranks).map(|local| self.nearest(lease, local)).collect();
        let cpus = self.cpus.take(token, &lease.cores_by_numa, &near);

        let grace_ms = lease::grace_ms(lease);
        let mut kept =
            AttemptRecord::new(lease, grace_ms, launch.open, &self.setup.boot, self.setup.containment.clone());
        kept.port = port;
        kept.server = server;
        kept.seen_work = (!launch.body.persist.is_empty()).then(|| self.attempts.persistent_root(&launch.body));
        kept.run.clone_from(&launch.body.run);
        kept.persists_by_default = launch.body.persists_by_default;
        kept.borrows_memory = self.setup.enforced.lends_memory_to(lease);
        kept.grant = Some(Grant::from_lease(lease));
        kept.user.clone_from(&launch.body.user);
        kept.tenant.clone_from(&launch.body.tenant);
        kept.labels = launch.body.labels.clone().into_iter().collect();
        kept.pid_namespace = foreign_namespace::pid_namespace();
        kept.cpus = cpus.iter().flatten().copied().collect();
        let under_way = self.files.begin("making an attempt's directory", &self.attempts.dir(token));
        self.attempts.make(token, &kept, user).map_err(Fault::node("attempt's directory"))?;
        if self.setup.temporary_dirs.is_some() {
            self.attempts.make_private_tmp(token, user).map_err(Fault::node("attempt's /tmp"))?;
        }
        if self.setup.step_containers
            && let Err(error) = step_images::create_cache(&self.attempts, user)
        {
            tracing::debug!(token, %error, "failed to create the image cache of the job's account");
        }
        let reads = launch.body.input && lease.first_rank == 0;
        let input = reads.then(|| stdin::listen(&self.attempts, token));
        let input = input.transpose().map_err(Fault::node("creating the stdin socket"))?;
        staging::install(&self.attempts, token, &launch.body).map_err(Fault::node("upload"))?;
        let work = self.pin_work(token, &launch.body, &kept).map_err(Fault::node("persistent directory"))?;
        other_dirs::replace_parent_root(&mut launch.body, &work.seen);
        let launch = &*launch;
        if let Some(script) = attachments::script(&launch.body) {
            self.attempts.make_script(token, script, user).map_err(Fault::node("writing the job script"))?;
        }
        if kept.server.is_some() {
            let what = "closing PORT to other users, which needs nftables and CAP_NET_ADMIN";
            self.port_guard.guard_server(token).map_err(Fault::node(what))?;
        }
        self.checkpoints.track(token).map_err(Fault::node("checkpoint log"))?;
        let pass = self.pass(token, user)?;
        let of_disk = || DiskSpace::at(&self.attempts.dir(token)).map_or(0, |space| space.share(lease.ranks));
        let output_limit = self.setup.output_limit.unwrap_or_else(of_disk);
        let defaults = self.defaults(lease);
        let orders = (0..lease.ranks).map(|local| {
            let limits = (output_limit, grace_ms);
            let cpus = cpus[local as usize].clone();
            self.order((launch, user, &defaults, &work), local, (port, pass.as_str()), limits, cpus)
        });
        let orders: Vec<Result<Prepared, Fault>> = orders.collect();
        drop(under_way);
        self.ports_of.insert(token, kept.ports());
        if let Some(server) = &kept.server {
            let _ = self.events.send(Event::ServerPortChosen { token, port: server.port });
        }
        let _ = self.events.send(Event::PortChosen { token, port });
        let attempt = SpawnedAttempt { token, port, first_rank: lease.first_rank };
        self.arrivals
            .await_shims(attempt, spawn(&self.setup.forker, orders, input, self.setup.agent, &lease.gpu_uuids));
        Ok(())
    }

    fn pin_work(&self, token: u64, body: &v1::JobBody, kept: &AttemptRecord) -> io::Result<WorkPaths> {
        let work = self.attempts.pin_work(token, body)?;
        // Another agent of this machine has taken the run's place meanwhile.
        if kept.seen_work.as_ref().is_some_and(|expected| *expected != work.seen) {
            let record = AttemptRecord { seen_work: Some(work.seen.clone()), ..self.attempts.read_record(token)? };
            self.attempts.write_record(token, &record)?;
        }
        Ok(work)
    }

    /// The node's defaults for this attempt. Gloo's interface is one of them, so that srun does not export it to other
    /// nodes, and the job's own value wins.
    fn defaults(&self, lease: &v1::DesiredLease) -> NodeDefaults {
        let mut defaults = self.setup.defaults.clone();
        if lease.nodes > 1 && !defaults.env.contains_key(gloo_interface::VARIABLE) {
            let interface = gloo_interface::choose(&self.setup.host);
            defaults.env.extend(interface.map(|name| (gloo_interface::VARIABLE.to_owned(), name)));
        }
        defaults
    }

    /// Makes the pass with which the attempt's processes call a secure cluster as their user, and returns its file. Empty:
    /// there is none. Jobs of different users that share an account could take each other's.
    fn pass(&self, token: u64, user: Option<&User>) -> Result<String, Fault> {
        let (Some(ca), Some(key), true) = (self.setup.ca, &self.setup.key, self.setup.accounts.isolates_users()) else {
            return Ok(String::new());
        };
        let signed = Pass::sign(ca, key, &Holder::Attempt(token)).map_err(io::Error::other);
        let made = signed.and_then(|pass| self.attempts.make_pass(token, &pass.expose(), user));
        made.map(|path| path.display().to_string()).map_err(Fault::node("attempt's pass"))
    }

    /// The attempt's MASTER_PORT; 0 = not known before the barrier opens. Rank 0's node chooses it: at the start, or
    /// for several nodes before it reports Prepared.
    fn port(&self, launch: &Launch) -> Result<u32, Fault> {
        let lease = &launch.lease;
        if lease.first_rank != 0 {
            return Ok(if launch.open { lease.master_port } else { 0 });
        }
        if launch.open && lease.nodes > 1 {
            return Ok(lease.master_port);
        }
        let mut ports = self.ports.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let port = ports.choose(lease.token, |port| self.is_taken(port), !launch.open);
        let busy = || Fault { node: true, why: "every port of the range for MASTER_PORT is busy".into() };
        port.map(u32::from).ok_or_else(busy)
    }

    /// Chooses PORT, if this is rank 0's node of a job with `--ready`.
    fn server(&self, launch: &Launch, master_port: u32) -> Result<Option<ServerRecord>, Fault> {
        if launch.body.ready.is_empty() || launch.lease.first_rank != 0 {
            return Ok(None);
        }
        // The port may stay unbound for minutes, and other clusters on this machine use the same tokens.
        let seed = RandomState::new().hash_one(launch.lease.token);
        let mut ports = self.ports.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let refuses_other_hosts = launch.body.is_instance && self.port_guard.is_enabled();
        match ports.choose(seed, |port| u32::from(port) == master_port || self.is_taken(port), false) {
            Some(port) => Ok(Some(ServerRecord { port, path: launch.body.ready.clone(), refuses_other_hosts })),
            None => Err(Fault { node: true, why: "every port of the range for PORT is busy".into() }),
        }
    }

    fn is_taken(&self, port: u16) -> bool {
        self.ports_of.values().any(|ports| ports.contains(&u32::from(port)))
    }

    fn nearest(&self, lease: &v1::DesiredLease, local: u32) -> Option<usize> {
        let first = environment::gpus(lease, local).into_iter().next()?;
        self.setup.numa_of_gpu.get(&first).copied()
    }

    /// Creates a rank's directory and its shim's spec.
    fn order(
        &self,
        (launch, user, defaults, paths): (&Launch, Option<&User>, &NodeDefaults, &WorkPaths),
        local: u32,
        (port, pass): (u32, &str),
        (output_limit, grace_ms): (u64, u64),
        cpus: Vec<u32>,
    ) -> Result<Prepared, Fault> {
        let (lease, body, setup) = (&launch.lease, &launch.body, &self.setup);
        let token = lease.token;
        let rank = lease.first_rank + local;
        let work = &paths.seen;
        // A uid without an account has no home.
        let inherited =
            |name: &str| own_variable(name).or_else(|| (name == "HOME").then(|| work.display().to_string()));
        let attempt_dir = self.attempts.dir(token).display().to_string();
        let containment = setup.containment.for_rank(token, rank);
        let all = setup.gpus.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).clone();
        let own = environment::own_order(&all, &setup.bus_order, &lease.gpu_uuids);
        let mut limits = setup.enforced.limits(lease, rank, &containment, body.gpu_indexes && !own.is_empty());
        // CUDA numbers only those that the rank can open.
        let gpus = if limits.devices.is_empty() { all } else { own };
        limits.devices.extend(setup.devices.denied_files(lease));
        let machine = environment::PartContext {
            step_containers: self.setup.step_containers,
            defaults,
            name: &setup.node_name,
            host: &setup.host,
            user,
            servers: &setup.client.servers().join(","),
            cluster: &setup.cluster,
            ca: &setup.ca.map(|ca| ca.to_string()).unwrap_or_default(),
            attempt_dir: &attempt_dir,
            work_dir: work,
            program_dir: &ares_on_path::bin_dir(self.attempts.root()),
            pass,
            gpus: &gpus,
            rocr: &setup.rocr,
            devices: setup.devices.variables(lease),
            inherited: &inherited,
            image: launch.root.as_ref().map(|root| &root.env),
        };
        let known_port = if launch.open { port } else { 0 };
        // A subdirectory of an upload is a user's path, which must be entered with the user's rights.
        let cwd = staging::subdirectory(body).map_or_else(|| PathBuf::from(&body.cwd), |dir| work.join(dir));
        let own_cwd = cwd.as_os_str().is_empty();
        let v1::Warning { signal, before_ms } =
            body.warning.filter(|_| rank == 0 || !body.batch_signal).unwrap_or_default();
        let script = attachments::script(body).map(|(name, _)| self.attempts.script(token, name));
        let argv = attachments::command(body, script.as_deref(), rank);
        let runs_anywhere = script.is_none() && is_self_contained(&argv, body.terminal);
        let mut spec = Spec {
            argv,
            env: environment::for_rank(&machine, lease, body, local, known_port),
            cwd: if own_cwd { work.clone() } else { cwd },
            own_cwd,
            agent: Some(self.setup.agent),
            user: user.cloned(),
            cpus,
            grace_ms,
            limit_ms: lease.limit_ms,
            containment,
            files: descriptors::original_limit(),
            output_limit,
            cwd_inode: if body.cwd.is_empty() { 0 } else { body.cwd_inode },
            needs_directory: !runs_anywhere,
            needs_environment: !runs_anywhere,
            own_dir: work.clone(),
            mounted_work: (paths.real != paths.seen).then(|| paths.real.clone()),
            read_only_inputs: self.read_only_inputs(token, body).map_err(Fault::node("read-only inputs"))?,
            node: setup.node_name.clone(),
            tells: local == 0,
            start_notice: if local == 0 { self.start_notice(launch, work) } else { String::new() },
            input: body.input && rank == 0,
            limits,
            has_amd_gpus: !setup.rocr.is_empty(),
            needs_kfd: !setup.rocr.is_empty() && !lease.gpu_uuids.is_empty(),
            inside: launch.root.as_ref().map(|root| self.inside(token, root, body)),
            private_dirs: Vec::new(),
            terminal: attachments::has_terminal(body, rank),
            warning: Warning { signal: u8::try_from(signal).unwrap_or(0), before_ms },
            checkpoint_signal: u8::try_from(launch.lease.checkpoint_signal).unwrap_or(0),
            signal_scope: match body.signal_scope.as_str() {
                "first" => record::SignalScope::First,
                "all" => record::SignalScope::All,
                _ => record::SignalScope::Auto,
            },
            batch_signal: body.batch_signal,
            stall_pattern: body.stall_pattern.clone(),
            attached: attachments::for_rank(lease, body, script, &setup.node_name, rank),
        };
        if let Some(dirs) = &setup.temporary_dirs {
            dirs.make_private(&mut spec, body, &self.attempts.private_tmp(token));
        }
        let owner = user.filter(|_| setup.accounts.isolates_users());
        let (dir, lock) = self.attempts.make_rank(token, rank, owner).map_err(Fault::node("rank's directory"))?;
        ControlPage::create(&dir.join(record::CONTROL), launch.deadline, launch.open)
            .map_err(Fault::node("control page"))?;
        let stall_file = attachments::expand_path(&body.stall_file, lease, body, &setup.node_name, rank);
        ProgressRule::save(&dir, &spec, stall_file).map_err(Fault::node("rank's directory"))?;
        Ok(Prepared { dir, lock, spec })
    }

    fn read_only_inputs(&self, token: u64, body: &v1::JobBody) -> io::Result<Vec<InputMount>> {
        if !body.inputs.iter().any(|input| input.read_only) {
            return Ok(Vec::new());
        }
        let mounts = inputs::cache::mounts(&self.attempts, token)?;
        Ok(mounts.into_iter().map(|mount| InputMount { source: mount.source, path: mount.path }).collect())
    }

    fn start_notice(&self, Launch { lease, body, .. }: &Launch, work: &Path) -> String {
        let resumes = lease.restores_snapshot || lease.restores_directory;
        let of_path = if resumes { self.attempts.path_notice(body, work, &self.setup.node_name) } else { None };
        lease.start_notice.lines().chain(of_path.as_deref()).collect::<Vec<_>>().join("\n")
    }

    fn inside(&self, token: u64, root: &ContainerRoot, body: &v1::JobBody) -> ContainerSpec {
        let mut always = vec![self.attempts.root().to_owned(), DEVICES.into()];
        always.extend(self.attempts.shown_in_container(body));
        let mount = |mount: &v1::Mount| Mount::bind(&mount.source, &mount.target, mount.read_only);
        ContainerSpec {
            holder: root.holder,
            lock: lock_in(&self.setup.containers, token),
            image: body.image.clone(),
            always,
            node_mounts: self.setup.defaults.mounts.clone(),
            mounts: body.mounts.iter().map(mount).collect(),
            workdir: body.workdir.clone().into(),
        }
    }

    fn failed(&self, lease: &v1::DesiredLease, fault: Fault) {
        let ranks = vec![failure(fault); lease.ranks as usize];
        let _ = self.events.send(Event::Launched { token: lease.token, port: 0, ranks });
    }

    /// Drops settled attempts. The fence file is written with the next start, or soon; after a crash before that, their ends
    /// are only reported again.
    fn forget(&mut self, tokens: Vec<u64>) {
        for token in &tokens {
            // Before the fence file drops the attempt, so that the next agent finds only unreported ones away from home.
            if let Err(error) = self.attempts.unpin_work(*token) {
                tracing::warn!(token, %error, "failed to move the directory of an ended attempt");
            }
            self.fence.forget(*token);
            self.expected.remove(token);
            self.checkpoints.forget(*token);
            self.cpus.release(*token);
            self.port_guard.release(*token);
            self.ports_of.remove(token);
            self.ports.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).free(*token);
        }
        let _ = self.ended.send(tokens);
    }
}

/// Batches queued launches so that they share one fence write. Returns the request that follows them.
fn gather(
    orders: &mpsc::Receiver<LauncherRequest>,
    set: &mut (u32, u64),
    launches: &mut Vec<Launch>,
) -> Option<LauncherRequest> {
    while let Ok(order) = orders.try_recv() {
        match order {
            LauncherRequest::Launch { set: other, launches: more } => {
                *set = other.max(*set);
                launches.extend(more);
            }
            other => return Some(other),
        }
    }
    None
}
