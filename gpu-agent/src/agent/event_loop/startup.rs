//! Starts an agent: finds its node, takes over the attempts of the agent before it, and starts its threads and watches.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc as blocking};
use std::time::{Duration, Instant};

use nix::unistd::geteuid;
use proto::client::{Client, Identity as Caller};
use proto::server::Quota;
use proto::{names, v1};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use trust::{Key, Tls};

use super::{Agent, channels, registration};
use crate::agent::containers::{self, Containers, RuntimeChoice};
use crate::agent::core::{Core, Event};
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::data_dir::disk_gc::{DiskGc, DiskStatus};
use crate::agent::data_dir::fence::{Fence, FenceStatus};
use crate::agent::data_dir::io_watchdog::{IoRuntime, IoWatchdog};
use crate::agent::data_dir::owner_stamp::{self, OwnerStamp};
use crate::agent::data_dir::path_support::PathSupport;
use crate::agent::data_dir::pins::Pins;
use crate::agent::data_dir::retention::ClockStability;
use crate::agent::data_dir::trash::Trash;
use crate::agent::files::staging::Uploads;
use crate::agent::files::trees::Trees;
use crate::agent::files::versions::Checkpoints;
use crate::agent::health::borrowed_memory::{self, MemoryLender};
use crate::agent::health::dir_access::DirAccess;
use crate::agent::health::driver_upgrade::DriverMonitor;
use crate::agent::health::gpu_monitor::GpuMonitor;
use crate::agent::health::gpu_shares::ShareMonitor;
use crate::agent::health::launch_check::LaunchCheck;
use crate::agent::health::other_agents::{OtherAgents, alive_in};
use crate::agent::health::prolog_epilog::PrologEpilog;
use crate::agent::health::report_queue::HealthReports;
use crate::agent::health::unisolated_gpus::UnisolatedGpus;
use crate::agent::health::unkillable::UnkillableMonitor;
use crate::agent::health::warnings::ClockSkew;
use crate::agent::health::{gpu_rescan, gpu_reset, unreported_faults};
use crate::agent::launch::accounts::Accounts;
use crate::agent::launch::control_writer::ControlWriter;
use crate::agent::launch::cpu_affinity::CpuAllocator;
use crate::agent::launch::launcher::{Launcher, LauncherRequest, Setup};
use crate::agent::launch::ports::Ports;
use crate::agent::launch::preflight_policy::Preflight;
use crate::agent::launch::rendezvous::UnreachablePeer;
use crate::agent::launch::shim_binary;
use crate::agent::launch::shims::Shims;
use crate::agent::launch::start_monitor::StartMonitor;
use crate::agent::launch::zygote_client::Zygote;
use crate::agent::leader_client::advertised_address::{AdvertisedAddress, advertised_host, host_name};
use crate::agent::leader_client::cert_renewal::CertRenewal;
use crate::agent::leader_client::checkpoint_relay::CheckpointRelay;
use crate::agent::leader_client::enrollment::{self, Enrollment};
use crate::agent::leader_client::history::History;
use crate::agent::leader_client::identity::{Identity, Joined, name_of};
use crate::agent::leader_client::session::{LogThrottle, RPC_TIMEOUTS};
use crate::agent::node::cgroup_support::{CgroupSupport, base_v2};
use crate::agent::node::custom_devices::Devices;
use crate::agent::node::hardware::{self, Hardware, Vendor};
use crate::agent::node::known_gpus::KnownGpus;
use crate::agent::node::{privileges, systemd_settings};
use crate::agent::port_guard::PortGuard;
use crate::agent::recovery::reattach::{ReattachContext, attach_all, repair_fence, retry_until_resolved};
use crate::agent::recovery::{exit_journals, foreign_namespace};
use crate::agent::server::authorization::{Authorizer, ClusterTime};
use crate::agent::server::drain::Drain;
use crate::agent::server::live_usage::UsageMeter;
use crate::agent::server::logs::{self, NodeServer, NodeService};
use crate::agent::server::rank_changes::RankChanges;
use crate::agent::stalls::ActivityMonitor;
use crate::agent::workers::Workers;
use crate::agent::{Error, Options, settings};
use crate::discovery::{BackendError, GpuBackend};
use crate::ipc::agent_tag::AgentTag;
use crate::ipc::record::Containment;
use crate::job::temporary_dirs::TemporaryDirs;
use crate::job::{ares_on_path, environment};
use crate::shim::deadline_watchdog::Alarm;
use crate::sys::{cpu_time, descriptors, oom};
use crate::{clock, shim};

/// How long an agent with running jobs waits for the GPU driver before it registers and renews their leases.
const DRIVER_TIMEOUT_WITH_JOBS: Duration = Duration::from_secs(5);
const DRIVER_TIMEOUT_WITHOUT_RECORD: Duration = Duration::from_secs(100);
/// The first health poll gets at least this much of it.
const MIN_POLL_TIMEOUT: Duration = Duration::from_secs(1);

impl Agent {
    pub(super) async fn start(mut options: Options) -> Result<Self, Error> {
        if options.awake {
            clock::count_time_awake();
            options.shim.push(shim::AWAKE_FLAG.into());
        }
        let is_open = options.ca.is_none() && enrollment::load(&options.dir)?.is_none();
        if is_open {
            settings::check_exposure(&options)?;
        }
        shim_binary::use_memory_copy(&mut options.shim);
        if let Err(error) = Alarm::new() {
            tracing::warn!(
                %error,
                "cannot create kernel timers: if the agent dies while a job's supervisor is stopped, the job may \
                 outlive its lease. Raise ulimit -i (LimitSIGPENDING in a unit), and allow timer_create"
            );
        }
        descriptors::raise();
        descriptors::set_cloexec_on_inherited();
        oom::protect();
        let cpu_seconds = cpu_time::raise();
        let files = IoWatchdog::start().map_err(Error::io("thread"))?;
        let lane = IoRuntime::open().map_err(Error::io("threads"))?;
        let directory = DataDir::open(&options, is_open, &files).await?;
        options.ca = directory.admission.as_ref().map(|admission| admission.tls.ca());
        let is_busy = !directory.fence.content.live.is_empty();
        let known = KnownGpus::new(&directory.identity.dir, &directory.boot);
        let driver_timeout = directory.may_have_running_jobs().then(|| directory.driver_timeout(known.exists()));
        let began = Instant::now();
        let machine = NodeSetup::look(&options, &directory.identity, is_busy, known.clone(), driver_timeout).await?;
        let poll_timeout = driver_timeout.map(|timeout| timeout.saturating_sub(began.elapsed()).max(MIN_POLL_TIMEOUT));
        let containment = machine.containment.clone();
        let hardware = machine.hardware.clone();
        let (mut agent, work) = Self::assemble(options, files, lane, directory, machine).await?;
        agent.load_unreported_faults(unreported_faults::read(&agent.identity.dir, &work.boot));
        agent.look_at_gpus(poll_timeout).await;
        agent.unisolated.quarantine(&mut agent.facts);
        agent.access.check().await;
        agent.label(agent.containers.advertised());
        agent.resume_epilogs(&work.attempts);
        for token in agent.core.unsettled(0).into_keys() {
            let user = work.attempts.read_record(token).map(|record| record.user).unwrap_or_default();
            agent.attempt_log.adopt(token, user);
        }
        agent.uploads.finish(work.settled.clone());
        agent.start_threads(work)?;
        tokio::spawn(systemd_settings::warn_about_settings(cpu_seconds));
        let _ = agent.senders.events.send(Event::Tick);
        agent.looks = agent.watches(containment, hardware, known);
        Ok(agent)
    }

    /// Opens the agent's listeners, recovers its predecessor's attempts, and connects the components.
    async fn assemble(
        options: Options,
        files: IoWatchdog,
        lane: IoRuntime,
        directory: DataDir,
        machine: NodeSetup,
    ) -> Result<(Self, WorkerResources), Error> {
        let DataDir { identity, joined, admission, boot, mut fence, found, attempts } = directory;
        let paths = PathSupport::probe(attempts.root(), &machine.containment);
        if let Some(problem) = paths.run_problem() {
            tracing::info!("{problem}, so the path of a job's directory differs between agents with different --dir");
        }
        let attempts = attempts.with_path_support(paths);
        let renewal = CertRenewal::new(&options)?;
        let (tls, key) = admission.map(|admission| (admission.tls, admission.key)).unzip();
        let cluster = Arc::new(Mutex::new(joined.cluster.clone()));
        let named = (&*machine.name, tls.is_some());
        let forker = Zygote::new(&options.shim);
        let needs = Preflight::new(named, &identity.dir, attempts.root(), machine.accounts.clone(), forker.clone());
        if let Err(error) = ares_on_path::link(&ares_on_path::bin_dir(attempts.root())) {
            tracing::warn!(%error, "failed to link the ares binary: jobs find ares only if it is on their PATH");
        }
        let access = DirAccess::new(attempts.clone(), &machine.accounts);
        let meter = UsageMeter::new(attempts.clone());
        let activity = ActivityMonitor::new(attempts.clone());
        let port_guard = if machine.accounts.isolates_users() && nix::unistd::geteuid().is_root() {
            let name = format!("ares-{}", hex::encode(identity.machine));
            PortGuard::open(&name, attempts.clone(), fence.content.live.keys().copied())
        } else {
            PortGuard::default()
        };
        let logs = (attempts.clone(), needs.clone(), meter.clone(), activity.clone(), port_guard.clone());
        let (address, time, server) = serve_logs(&options, &identity, logs, cluster.clone(), tls.clone()).await?;
        let facts = machine.facts(&options, &identity, address.port());
        let namespace = machine.namespace();

        let (senders, inbox) = channels();
        let pages = ControlWriter::open(files.clone(), lane.handle.clone()).map_err(Error::io("thread"))?;
        let shims = Shims::new(senders.events.clone(), options.hangs_after, pages);
        let seen = (fence.content.generation, fence.content.index);
        let mut core = Core::new(seen.max((joined.generation, 0)));
        identity.membership.save_generation(seen.0)?;
        let joined = Joined { generation: joined.generation.max(seen.0), ..joined };
        let NodeSetup { hardware, devices, backend, accounts, no_jobs, containment, enforced, .. } = machine;
        let mut cpus = CpuAllocator::new(hardware.cpus_by_numa.clone());
        let site = ReattachContext { attempts: attempts.clone(), shims: shims.clone(), boot: boot.clone(), found };
        let settled = take_over(&site, &mut fence, &mut cpus, &mut core, &senders.events, &lane.handle)?;
        let (orders, queue) = blocking::channel();
        let client = follow_cluster(&options, &identity, &joined.cluster, tls, &orders)?;

        let containers = Containers::new(
            containers_of(&options, &identity, &attempts, &hardware, namespace),
            senders.events.clone(),
            client.clone(),
            lane.handle.clone(),
        );
        let trees = Trees::new(attempts.clone(), client.clone(), accounts.clone(), lane.handle.clone());
        let managed = Checkpoints::start(
            (&identity.dir, &boot),
            &facts,
            attempts.clone(),
            trees.clone(),
            client.clone(),
            &lane.handle,
        )
        .map_err(Error::io("checkpoints"))?;
        let uploads = Uploads::new(
            &identity.dir,
            client.clone(),
            attempts.clone(),
            trees,
            managed.clone(),
            senders.events.clone(),
            lane.handle.clone(),
        );
        let checkpoints = CheckpointRelay::new(managed, attempts.clone(), lane.handle.clone());
        for token in fence.content.live.keys() {
            if let Err(error) = checkpoints.track(*token) {
                tracing::debug!(token, %error, "failed to create the attempt's checkpoint log");
            }
        }
        let history = History::new(attempts.clone(), lane.handle.clone());
        let max_token = fence.content.max_token;
        let weakly_held = if namespace.is_some() { weakly_held(&attempts, &fence, &boot) } else { BTreeMap::new() };
        let turnover = PrologEpilog::new(&options, &facts.name, backend.clone(), attempts.clone());
        let (numa_of_gpu, rocr) = (hardware.numa_of_gpu(), hardware.rocr.clone());
        let unisolated = UnisolatedGpus::load(&identity.dir, enforced.unisolated_gpus(&facts.gpus));
        let work = WorkerResources {
            fence,
            attempts,
            cpus,
            boot,
            key,
            containment,
            enforced,
            numa_of_gpu,
            rocr,
            bus_order: hardware.bus_order(),
            devices,
            settled,
            queue,
        };
        let agent = Self {
            fence_new: found == FenceStatus::Damaged,
            weakly_held,
            attempt_log: Default::default(),
            core,
            client,
            max_token,
            attempts: work.attempts.clone(),
            shims,
            checkpoints,
            history,
            ports: Arc::new(Mutex::new(Ports::new(options.ports.clone()))),
            port_guard,
            orders,
            senders,
            inbox,
            troubles: LogThrottle::default(),
            activity,
            session: None,
            sessions: 0,
            cluster,
            in_order: Arc::new(Mutex::new(hardware.cuda_order())),
            gpu_signal: backend.health_signal(),
            gpus_changed: Arc::default(),
            backend,
            disk: DiskStatus::for_dir(&identity.dir),
            files,
            neighbours: OtherAgents::new(&facts.gpus),
            driver: DriverMonitor::new(&hardware.omissions),
            shares: Default::default(),
            conditions: GpuMonitor::default(),
            meter,
            turnover,
            lane,
            server,
            health: HealthReports::default(),
            persisted_faults: Vec::new(),
            looks: Vec::new(),
            home: AdvertisedAddress::new(&options, &facts.host),
            launch_check: LaunchCheck::default(),
            undying: UnkillableMonitor::default(),
            clock: ClockSkew::default(),
            time,
            renewal,
            accounts,
            needs,
            forker,
            access,
            unreached: UnreachablePeer::default(),
            containers,
            shutdown: None,
            replication: None,
            uploads,
            no_jobs,
            unisolated,
            options,
            identity,
            joined,
            facts,
        };
        Ok((agent, work))
    }

    /// Finds the GPUs that can take no job now, so that the registration says so.
    async fn look_at_gpus(&mut self, timeout: Option<Duration>) {
        if let Some(program) = self.others() {
            self.neighbours.rescan(&self.identity.dir, &program);
        }
        let backend = self.backend.clone();
        let looked = tokio::task::spawn_blocking(move || {
            backend.listen();
            backend.vitals()
        });
        let timeout = timeout.unwrap_or(Duration::MAX);
        let late =
            BackendError::Unresponsive { call: "first health poll", seconds: DRIVER_TIMEOUT_WITH_JOBS.as_secs() };
        if let Ok(read) = tokio::time::timeout(timeout, looked).await.unwrap_or(Ok(Err(late))) {
            self.conditions.observe(read);
        }
        self.take_first_health();
    }

    /// The program of shims, if jobs of other agents on this machine may use its GPUs.
    fn others(&self) -> Option<PathBuf> {
        let is_real = self.options.exclusive || !self.facts.simulated;
        self.options.shim.first().filter(|_| is_real).map(PathBuf::from)
    }

    /// Starts the threads that launch jobs, collect their files and lend them memory.
    fn start_threads(&self, work: WorkerResources) -> Result<(), Error> {
        let WorkerResources { fence, attempts, cpus, boot, key, containment, enforced, .. } = work;
        let WorkerResources { numa_of_gpu, rocr, bus_order, devices, settled, queue, .. } = work;
        let (options, facts) = (&self.options, &self.facts);
        self.disk.subscribe(self.gpu_signal.clone());
        self.files.subscribe(self.gpu_signal.clone());
        let (ended, over) = blocking::channel();
        let _ = ended.send(settled);
        let caretaker = DiskGc::new(
            &self.identity.dir,
            OwnerStamp {
                steady: ClockStability::new(&boot),
                machine: facts.name.clone(),
                address: facts.address.clone(),
            },
            Trash { attempts: attempts.clone(), runtime: self.lane.handle.clone() },
            options,
            self.disk.clone(),
            self.orders.clone(),
            self.files.clone(),
        );
        let arrivals = StartMonitor {
            shims: self.shims.clone(),
            attempts: attempts.clone(),
            containment: containment.clone(),
            events: self.senders.events.clone(),
            runtime: self.lane.handle.clone(),
        };
        let has_private_dirs = enforced.separates_users && matches!(containment, Containment::PidNamespace { .. });
        if enforced.separates_users {
            let lender = MemoryLender::new(facts, enforced.limits_memory(), self.shims.clone(), attempts.clone());
            in_thread("memory", move || lender.run())?;
        }
        let setup = Setup {
            node_name: facts.name.clone(),
            host: facts.host.clone(),
            agent: AgentTag::new(&self.identity.machine),
            client: self.client.clone(),
            cluster: options.cluster.clone(),
            ca: options.ca,
            key,
            boot,
            accounts: self.accounts.clone(),
            refusal: self.no_jobs.as_ref().map(|no_jobs| no_jobs.why.clone()),
            access: self.access.clone(),
            forker: self.forker.clone(),
            containment,
            containers: containers::dir_of(&self.identity.dir),
            step_containers: options.step_containers,
            temporary_dirs: has_private_dirs.then(|| TemporaryDirs::find(attempts.root())),
            defaults: options.defaults.clone(),
            enforced,
            numa_of_gpu,
            rocr,
            devices,
            gpus: self.in_order.clone(),
            bus_order,
            output_limit: options.output_limit,
        };
        // A job that is still loading has not bound its ports yet.
        let ports = |token: &u64| Some((*token, attempts.read_record(*token).ok()?.ports()));
        let ports_of = fence.content.live.keys().filter_map(ports).collect();
        let launcher = Launcher {
            setup,
            fence,
            attempts,
            arrivals,
            checkpoints: self.checkpoints.clone(),
            cpus,
            ports: self.ports.clone(),
            port_guard: self.port_guard.clone(),
            events: self.senders.events.clone(),
            runtime: self.lane.handle.clone(),
            ports_of,
            expected: BTreeSet::new(),
            former: None,
            ended,
            files: self.files.clone(),
            membership: self.identity.membership.clone(),
            failed: self.senders.failures.clone(),
        };
        let pins = Pins::new(self.client.clone(), options);
        let checkpoints = self.checkpoints.managed.clone();
        let uploads = self.uploads.clone();
        in_thread("caretaker", move || caretaker.run(over, pins, checkpoints, uploads))?;
        in_thread("launcher", move || launcher.run(queue))
    }

    /// Starts the tasks that look after this node.
    fn watches(&self, containment: Containment, hardware: Hardware, known: KnownGpus) -> Vec<JoinHandle<()>> {
        if matches!(containment, Containment::PidNamespace { .. }) && !crate::shim::isolation::pid_range::is_supported()
        {
            tracing::warn!(
                "this kernel has no ns_last_pid: all jobs get the same PIDs, so their temporary files can collide; --containment cgroup avoids that"
            );
        }
        let gpus = self.facts.gpus.iter().map(|gpu| gpu.uuid.clone()).collect();
        let lane = &self.lane.handle;
        let shares = ShareMonitor {
            backend: self.backend.clone(),
            shims: self.shims.clone(),
            turnover: self.turnover.clone(),
            events: self.senders.events.clone(),
        };
        let mut watches = vec![
            tokio::spawn(gpu_rescan::watch(
                self.backend.clone(),
                hardware.survey,
                known,
                self.in_order.clone(),
                self.gpus_changed.clone(),
            )),
            tokio::spawn(self.driver.clone().watch(self.gpu_signal.clone())),
            tokio::spawn(self.conditions.clone().watch(
                self.backend.clone(),
                self.options.look_every,
                self.gpu_signal.clone(),
            )),
            tokio::spawn(self.launch_check.clone().watch(self.options.shim.clone(), containment)),
            tokio::spawn(self.client.keep_standby_connections()),
            tokio::spawn(self.checkpoints.clone().run(self.client.clone())),
            tokio::spawn(self.server.revocations.clone().run(self.client.clone())),
            lane.spawn(self.turnover.clone().watch(gpus)),
            lane.spawn(shares.watch(self.shares.subscribe())),
            lane.spawn(self.undying.clone().watch(self.shims.clone())),
            lane.spawn(self.activity.clone().watch(self.shims.clone())),
            lane.spawn(self.accounts.clone().watch(self.senders.events.clone())),
            lane.spawn(self.needs.clone().watch(self.senders.events.clone())),
            lane.spawn(self.access.clone().watch()),
            lane.spawn(self.port_guard.clone().watch()),
            lane.spawn(self.meter.clone().watch()),
            lane.spawn(self.meter.history.clone().run()),
            lane.spawn(self.containers.clone().watch()),
            lane.spawn(self.uploads.clone().watch()),
        ];
        if hardware.vendor == Some(Vendor::Nvidia) && !self.options.awake {
            let (dir, node) = (self.identity.dir.clone(), self.facts.name.clone());
            watches.push(lane.spawn(gpu_reset::serve(dir, node, self.backend.clone(), self.gpus_changed.clone())));
        }
        if let Some(program) = self.others() {
            let own = self.identity.dir.clone();
            watches.push(lane.spawn(self.neighbours.clone().watch(own, program, self.gpu_signal.clone())));
        }
        watches
    }
}

/// What only the agent's threads need.
struct WorkerResources {
    fence: Fence,
    attempts: Attempts,
    cpus: CpuAllocator,
    boot: String,
    /// The node's key, in a secure cluster.
    key: Option<Arc<Key>>,
    containment: Containment,
    enforced: CgroupSupport,
    numa_of_gpu: BTreeMap<String, usize>,
    rocr: BTreeMap<String, String>,
    bus_order: Vec<String>,
    devices: Devices,
    /// Attempts whose end the leader has acknowledged.
    settled: Vec<u64>,
    queue: blocking::Receiver<LauncherRequest>,
}

/// What the agent's directory holds.
struct DataDir {
    identity: Identity,
    joined: Joined,
    /// The enrollment in a secure cluster.
    admission: Option<Enrollment>,
    boot: String,
    fence: Fence,
    /// The state in which the fence file was found.
    found: FenceStatus,
    attempts: Attempts,
}

impl DataDir {
    /// Refuses a directory that another agent uses, or whose jobs this one can't see.
    async fn open(options: &Options, is_open: bool, files: &IoWatchdog) -> Result<Self, Error> {
        let opening = files.begin("opening the agent's directory", &options.dir);
        let identity = Identity::open(&options.dir)?;
        let joined = identity.membership.joined();
        identity.membership.check_cluster(&options.cluster)?;
        drop(opening);
        let admission = enrollment::load_or_enroll(options).await?;
        if admission.is_none() && !is_open {
            return Err(Error::Uninvited);
        }
        let boot = hex::encode(identity.boot);
        if let Some(other) = owner_stamp::find_other_owner(&identity.dir, &boot).await {
            return Err(Error::Shared(other.to_string()));
        }
        let opening = files.begin("opening the fence file", &identity.dir);
        let (mut fence, found) = Fence::open(&identity.dir, &boot, identity.fresh).map_err(Error::io("fence file"))?;
        let found = if identity.is_put_back { FenceStatus::Damaged } else { found };
        let attempts = Attempts::open(&identity.dir).map_err(Error::io("attempts' directory"))?;
        let attempts = attempts.with_boot(&boot).with_workers(Workers::new(&options.shim));
        if let Err(error) = exit_journals::restore(&attempts, &fence.content) {
            tracing::error!(%error, "the exit journals of an earlier release could not be replayed: tasks that ended just before a power cut may count as lost");
        }
        let alive = options.shim.first().map(|shim| alive_in(&identity.dir, Path::new(shim))).unwrap_or_default();
        let found = repair_fence(&mut fence, found, &attempts, alive)
            .map_err(Error::io(attempts.root().display().to_string()))?;
        drop(opening);
        if let Some(Enrollment { tls, former, .. }) = &admission
            && let Err(error) = attempts.name_ca(tls.ca(), former)
        {
            tracing::warn!(%error, "failed to publish the new CA to running jobs; their ares commands may fail");
        }
        if let Some(jobs) =
            foreign_namespace::jobs(&attempts, &fence.content.live, &boot, foreign_namespace::LOCK_RELEASE_TIMEOUT)
                .await
        {
            return Err(Error::Unseen(jobs));
        }
        Ok(Self { identity, joined, admission, boot, fence, found, attempts })
    }

    /// Attempts of an earlier boot have no processes. One whose record is unreadable may have.
    /// Without a record of the GPUs, as after an upgrade from a release that kept none, registering early would make the cluster forget their
    /// faults. The agent then waits for as long as the jobs' leases allow.
    fn driver_timeout(&self, knows_gpus: bool) -> Duration {
        let ttls =
            self.fence.content.live.keys().filter_map(|token| Some(self.attempts.read_record(*token).ok()?.ttl_ms));
        let affordable = Duration::from_millis(ttls.min().filter(|_| !knows_gpus).unwrap_or(0) / 4);
        affordable.clamp(DRIVER_TIMEOUT_WITH_JOBS, DRIVER_TIMEOUT_WITHOUT_RECORD)
    }

    fn may_have_running_jobs(&self) -> bool {
        let is_from_earlier_boot = |token: &u64| self.attempts.read_record(*token).is_ok_and(|it| it.boot != self.boot);
        !self.fence.content.live.keys().all(is_from_earlier_boot)
    }
}

/// What the node has, and how jobs run on it.
struct NodeSetup {
    name: String,
    hardware: Hardware,
    devices: Devices,
    backend: Arc<dyn GpuBackend>,
    accounts: Accounts,
    no_jobs: Option<privileges::JobsDisabled>,
    containment: Containment,
    enforced: CgroupSupport,
}

impl NodeSetup {
    /// `is_busy`: the cluster may not know the end of every job here.
    async fn look(
        options: &Options,
        identity: &Identity,
        is_busy: bool,
        known: KnownGpus,
        driver_timeout: Option<Duration>,
    ) -> Result<Self, Error> {
        let (name, note) = name_of(identity.membership.name(), options.name.as_deref(), &host_name(), is_busy);
        if let Some(note) = note {
            tracing::warn!("{note}");
        }
        let (hardware, backend) =
            hardware::discover(options.gpus.as_deref(), &name, identity, known, driver_timeout).await?;
        tracing::info!(source = %hardware.source, gpus = hardware.gpus.len(), "discovered the hardware");
        let (devices, missing) = Devices::find(&options.devices);
        for note in hardware.notes.iter().chain(&missing) {
            tracing::warn!("{note}");
        }
        let (accounts, no_jobs) = privileges::job_accounts(options, &name)?;
        if let Some(no_jobs) = &no_jobs {
            tracing::warn!("{}", no_jobs.why);
        }
        let of_groups = format!("ares-{}", hex::encode(identity.machine));
        let base = base_v2(&of_groups);
        let containment = privileges::containment(options, base.as_deref(), &of_groups)?;
        say_containment(&containment);
        let separates_users = options.ca.is_some() && geteuid().is_root();
        let mut enforced =
            CgroupSupport::probe(&of_groups, base, &hardware, !devices.facts().is_empty(), separates_users);
        if options.ca.is_some()
            && let Err(why) = enforced.mark_ranks()
            && separates_users
        {
            tracing::warn!(
                why,
                "jobs get no cgroup, so a replica on this host may not tell them from their users' shells"
            );
        }
        Ok(Self { name, hardware, devices, backend, accounts, no_jobs, containment, enforced })
    }

    /// What the agent registers. `port`: where it serves logs.
    fn facts(&self, options: &Options, identity: &Identity, port: u16) -> v1::MachineFacts {
        let (host, hardware) = (advertised_host(options), &self.hardware);
        let has_unified_memory = hardware.survey.inventory.has_unified_memory;
        // Exhausting unified memory can freeze the host. A simulated node's memory is made up, and no system runs in it.
        let keeps_memory = (self.enforced.separates_users || has_unified_memory) && !hardware.simulated;
        v1::MachineFacts {
            name: self.name.clone(),
            address: environment::join(&host, u32::from(port)),
            host,
            machine_id: identity.machine.to_vec().into(),
            boot_id: identity.boot.to_vec().into(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            gpus: hardware.gpus.clone(),
            links: Some(hardware.links.clone()),
            cores_by_numa: hardware.cores_by_numa.clone(),
            mem_mib: if keeps_memory { borrowed_memory::offered_mib(hardware.mem_mib) } else { hardware.mem_mib },
            simulated: hardware.simulated,
            kill: self.containment.as_str().to_owned(),
            labels: registration::labels(&options.labels, hardware.nvlink_domain.as_deref(), &hardware.gpus)
                .into_iter()
                .collect(),
            enforced: self.enforced.mechanisms().collect(),
            devices: self.devices.facts(),
            linked_devices: self.devices.linked(),
            driver: hardware.survey.inventory.driver.clone().unwrap_or_default(),
            has_unified_memory,
        }
    }

    /// The kind of PID namespace that contains ranks, if any.
    fn namespace(&self) -> Option<&'static str> {
        match self.containment {
            Containment::PidNamespace { user_namespace } => Some(privileges::probe_argument(user_namespace)),
            _ => None,
        }
    }
}

/// Builds the container configuration. Without root, containers require containment by user namespaces.
fn containers_of(
    options: &Options,
    identity: &Identity,
    attempts: &Attempts,
    hardware: &Hardware,
    namespace: Option<&'static str>,
) -> containers::Setup {
    let is_root = geteuid().is_root();
    containers::Setup {
        programs: if is_root || namespace.is_some() { options.containers } else { RuntimeChoice::None },
        site: containers::RuntimeContext {
            dir: containers::dir_of(&identity.dir),
            id: hex::encode(identity.machine),
            is_root,
            gpus: hardware.vendor.filter(|_| !hardware.gpus.is_empty()),
        },
        status: options.engine_status.clone(),
        keep_images: options.keep_images,
        image_space: options.image_space,
        node_mounts: options.defaults.mounts.iter().map(|mount| (mount.source.clone(), mount.target.clone())).collect(),
        attempts: attempts.clone(),
        shim: options.shim.clone(),
        containment: namespace.unwrap_or("none"),
    }
}

/// Takes over the attempts of the agent before, and returns those whose end the leader has acknowledged.
fn take_over(
    site: &ReattachContext,
    fence: &mut Fence,
    cpus: &mut CpuAllocator,
    core: &mut Core,
    events: &mpsc::UnboundedSender<Event>,
    lane: &Handle,
) -> Result<Vec<u64>, Error> {
    let _inside = lane.enter();
    let sum = attach_all(site, fence, cpus, core).map_err(Error::io("attempts"))?;
    if sum.all > 0 {
        tracing::info!(running = sum.running, all = sum.all, "found attempts from before the agent restarted");
    }
    for (token, live) in sum.left_alone {
        retry_until_resolved(site.clone(), token, live, events.clone());
    }
    Ok(sum.settled)
}

/// The attempts of this boot that began without a PID namespace, and whose end the leader does not have.
fn weakly_held(attempts: &Attempts, fence: &Fence, boot: &str) -> BTreeMap<u64, &'static str> {
    let of = |token: &u64| {
        let kept = attempts.read_record(*token).ok().filter(|kept| kept.boot == boot)?;
        let is_certain = matches!(kept.containment, Containment::PidNamespace { .. });
        (!is_certain).then(|| (*token, kept.containment.as_str()))
    };
    fence.content.live.keys().filter_map(of).collect()
}

/// The client for all calls. The launcher records the replicas that it learns, for the next start. `known`: the joined
/// cluster's id.
fn follow_cluster(
    options: &Options,
    identity: &Identity,
    known: &str,
    tls: Option<Tls>,
    launcher: &blocking::Sender<LauncherRequest>,
) -> Result<Client, Error> {
    let cluster_id = if options.cluster.is_empty() { known } else { &options.cluster };
    let caller = Caller::new(cluster_id, options.join_token.expose()).map_err(Error::Refused)?.trusting(tls);
    let launcher = launcher.clone();
    let keep = Box::new(move |members: &proto::Members| {
        let _ = launcher.send(LauncherRequest::Replicas(members.clone()));
    });
    let client = Client::following(options.servers.clone(), caller, identity.membership.replicas(), keep);
    Ok(client.with_patience(RPC_TIMEOUTS))
}

fn in_thread(name: &'static str, work: impl FnOnce() + Send + 'static) -> Result<(), Error> {
    std::thread::Builder::new().name(name.to_owned()).spawn(work).map(drop).map_err(Error::io(name))
}

async fn serve_logs(
    options: &Options,
    identity: &Identity,
    (attempts, needs, meter, activity, port_guard): (Attempts, Preflight, UsageMeter, ActivityMonitor, PortGuard),
    cluster: Arc<Mutex<String>>,
    tls: Option<Tls>,
) -> Result<(SocketAddr, ClusterTime, NodeServer), Error> {
    let what = format!("--listen {}", options.listen);
    let listener = TcpListener::bind(options.listen).await.map_err(|error| names::not_bound(options.listen, error));
    let listener = listener.map_err(Error::io(what.clone()))?;
    let address = listener.local_addr().map_err(Error::io(what))?;
    let cluster = move || cluster.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).clone();
    let identity = v1::IdentifyReply {
        machine_id: identity.machine.to_vec().into(),
        boot_id: identity.boot.to_vec().into(),
        instance: identity.instance.to_vec().into(),
        output_dir: attempts.root().display().to_string(),
        keep_output_ms: u64::try_from(options.keep_output.as_millis()).unwrap_or(u64::MAX),
        left_running: Vec::new(),
        temporary_paths: Vec::new(),
    };
    let default_accounts = trust::AllowedAccounts::by_default(tls.is_some(), options.insecure);
    let accounts = options.allowed_accounts.clone().unwrap_or(default_accounts).with(options.run_as.as_deref());
    let time = ClusterTime::default();
    let readers = Authorizer { tls, time: time.clone() };
    let pollers = Quota::new(logs::MAX_POLLERS);
    let (cluster, drain) = (Box::new(cluster), Drain::default());
    let rank_changes = RankChanges::default();
    let logs = NodeService {
        attempts,
        cluster,
        identity,
        readers,
        needs,
        meter,
        pollers,
        activity,
        port_guard,
        drain,
        rank_changes,
        fetch_workers: Default::default(),
    };
    let server = logs::serve(logs, listener, accounts).map_err(Error::io("threads"))?;
    Ok((address, time, server))
}

fn say_containment(containment: &Containment) {
    match containment {
        Containment::PidNamespace { .. } => {}
        Containment::Cgroup(_) => tracing::warn!(
            "jobs are contained by cgroups, not PID namespaces (containment `cgroup`): if the agent and a job's \
             supervisor both die, the job runs until the agent restarts. Jobs also share /tmp"
        ),
        Containment::Weak => tracing::warn!(
            "jobs are contained by neither PID namespaces nor cgroups (containment `weak`): if the agent and a \
             job's supervisor both die, processes may be left behind. Jobs also share /tmp"
        ),
    }
}
