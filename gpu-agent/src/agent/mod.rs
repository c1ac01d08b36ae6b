//! The agent joins a cluster, runs attempts, keeps their leases and reports their ends. All its decisions are in the
//! pure [`core`]; the rest of this module is the I/O around it.

pub mod containers;
pub mod core;
pub mod data_dir;
mod event_loop;
pub mod fetch_workers;
pub mod files;
pub mod health;
pub mod launch;
pub mod leader_client;
pub mod node;
pub mod port_guard;
mod recovery;
pub mod server;
pub mod settings;
pub mod shutdown;
mod stalls;
pub mod workers;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use job_runtime::node_defaults::NodeDefaults;
use job_runtime::own_binary::SELF_EXE;
use proto::Secret;
use tokio::sync::{Notify, watch};
use trust::Ca;

use crate::ipc::record::Containment;
use containers::{EngineStatus, RuntimeChoice};
use health::gpu_users::IgnoredProcesses;
use health::{gpu_monitor, prolog_epilog, site_checks};
use launch::{ports, shims};
use leader_client::identity;
use node::custom_devices::DeviceDeclaration;
use recovery::foreign_namespace;

pub use event_loop::run;
pub use leader_client::advertised_address::host_name;

/// How long the output of an ended attempt is kept.
pub const DEFAULT_OUTPUT_TTL: Duration = Duration::from_secs(30 * 24 * 3_600);

/// The containment that the user asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainmentChoice {
    PidNamespace,
    Cgroup,
    Weak,
}

/// How an agent is started.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port` of at least one replica.
    pub servers: Vec<String>,
    /// The agent's own directory; kept over restarts.
    pub dir: PathBuf,
    /// The node's name; `None` = the host's name.
    pub name: Option<String>,
    /// Address of the log service; port 0 = any free port.
    pub listen: SocketAddr,
    /// Host by which other machines reach this one. `None` = the listening address; if that is every address, the
    /// machine's outward address, or the host's name without one.
    pub advertise: Option<String>,
    /// The value of `--gpus`: `sim:NAME` or `sim:FILE`; `None` = the node's real GPUs.
    pub gpus: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub join_token: Secret,
    /// The CA of a secure cluster. Only the first start must name it.
    pub ca: Option<Ca>,
    /// The cluster's id in hex; empty = the id that the replicas report.
    pub cluster: String,
    /// The user that all jobs run as, if the agent is root. `None` = in a secure cluster each job's submitter.
    pub run_as: Option<String>,
    /// Jobs may run as root.
    pub allow_root_jobs: bool,
    /// The user accepts a listener on a non-loopback address without TLS.
    pub insecure: bool,
    /// Who may connect to the agent's port, beside the account of `run_as`. `None` takes the default.
    pub allowed_accounts: Option<trust::AllowedAccounts>,
    /// The command that starts a shim; the rank's directory is appended.
    pub shim: Vec<OsString>,
    /// `None` = chosen by `hold`.
    pub containment: Option<Containment>,
    /// The leader runs on this machine: leases count only the time in which it is awake, here and in the shims.
    pub awake: bool,
    /// `None` = the strongest containment that works here.
    pub hold: Option<ContainmentChoice>,
    /// Ports to choose MASTER_PORT from.
    pub ports: RangeInclusive<u16>,
    /// How long the output and the directory of an ended attempt stay, until the cluster has a retention.
    pub keep_output: Duration,
    /// Bytes of a rank's output that are kept whole; beyond them only the beginning and the end stay. 0 = all, `None` =
    /// a share of the disk's free space ([`DiskSpace::share`](crate::sys::disk_space::DiskSpace::share)).
    pub output_limit: Option<u64>,
    /// A rank that has not become its command after this time counts as hanging.
    pub hangs_after: Duration,
    /// Treat simulated GPUs like real ones: offer none that a job of another agent on this machine uses.
    pub exclusive: bool,
    /// Directory of the site's own checks.
    pub checks: PathBuf,
    /// How long all checks before a job, or after it, may take.
    pub check_timeout: Duration,
    /// Interval between polls of the GPUs' health.
    pub look_every: Duration,
    /// How long the driver has to free the memory of a job that ended.
    pub frees_within: Duration,
    pub ignored_gpu_processes: IgnoredProcesses,
    /// Devices beside the GPUs.
    pub devices: Vec<DeviceDeclaration>,
    /// The container runtimes that jobs may use.
    pub containers: RuntimeChoice,
    /// Whether `srun` and `sbatch` may start their own containers, which need no engine.
    pub step_containers: bool,
    pub defaults: NodeDefaults,
    /// Receives the result of each probe of the container engines.
    pub engine_status: watch::Sender<EngineStatus>,
    /// Notify this when the node shuts down: the agent stops its jobs and exits.
    pub shutdown: Arc<Notify>,
    /// How long an image that the agent fetched stays after its last use.
    pub keep_images: Duration,
    /// Bytes that such images may take together; `None` = as much as the disk has.
    pub image_space: Option<u64>,
}

impl Options {
    /// The defaults: a loopback listener, the binary itself as the shim.
    pub fn new(servers: Vec<String>, dir: PathBuf) -> Self {
        Self {
            servers,
            dir,
            name: None,
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            advertise: None,
            gpus: None,
            labels: BTreeMap::new(),
            join_token: Secret::default(),
            ca: None,
            cluster: String::new(),
            run_as: None,
            allow_root_jobs: false,
            insecure: false,
            allowed_accounts: None,
            shim: vec![SELF_EXE.into(), "shim".into()],
            containment: None,
            awake: false,
            hold: None,
            ports: ports::DEFAULT_RANGE,
            keep_output: DEFAULT_OUTPUT_TTL,
            output_limit: None,
            hangs_after: shims::DEFAULT_START_TIMEOUT,
            exclusive: false,
            checks: site_checks::DIR.into(),
            check_timeout: site_checks::DEFAULT_TIMEOUT,
            look_every: gpu_monitor::POLL_INTERVAL,
            frees_within: prolog_epilog::DEFAULT_GPU_RELEASE_TIMEOUT,
            ignored_gpu_processes: IgnoredProcesses::default(),
            devices: Vec::new(),
            containers: RuntimeChoice::None,
            step_containers: true,
            defaults: NodeDefaults::default(),
            engine_status: watch::Sender::default(),
            shutdown: Arc::default(),
            keep_images: containers::DEFAULT_IMAGE_TTL,
            image_space: None,
        }
    }
}

/// Why the agent left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// A stop was requested. Jobs keep running under their shims.
    Stopped,
    /// Another agent registered this node later, or the cluster is of an older generation than this agent knows; jobs
    /// go on.
    Superseded(String),
    /// Another node has the name that this one kept: started again, the agent takes the one that it was given.
    Renamed,
    /// The machine has another certificate: started again, the agent uses it.
    Readmitted,
    /// GPUs were added or reset: started again, the agent registers them.
    GpusChanged,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Identity(#[from] identity::Error),
    #[error("{what}: {source}")]
    Io { what: String, source: io::Error },
    /// `has_joined`: a cluster knows the node of this directory already.
    #[error("{}", exposed(*listen, *has_joined))]
    Exposed { listen: SocketAddr, has_joined: bool },
    #[error(
        "this directory is a copy of another node's: in a secure cluster each node needs its own invitation: \
         ares invite"
    )]
    Uninvited,
    #[error("this directory is used by {0}: each node needs its own --dir")]
    Shared(String),
    #[error("{0}")]
    Unseen(foreign_namespace::InvisibleJobs),
    #[error("{0}")]
    Rights(String),
    #[error("{0}")]
    Gpus(String),
    /// Running jobs go on; a new agent takes them over.
    #[error("the launching thread ended: {0} attempts can't be started")]
    Launcher(usize),
    #[error("the cluster refused this agent: {0}")]
    Refused(proto::Error),
}

impl Error {
    fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
        let what = what.into();
        move |source| Error::Io { what, source }
    }
}

fn exposed(listen: SocketAddr, has_joined: bool) -> String {
    let lost = match has_joined {
        true => {
            ". If this node joined a secure cluster, its certificate.json is missing: restore it, or run ares \
             invite on a replica's host and run the command that it prints here"
        }
        false => "",
    };
    format!(
        "--listen {listen}: every user who reaches it could read the jobs' output, and run commands in them; \
         pass --insecure to allow this{lost}"
    )
}
