//! `ares agent`: the worker agent of a GPU machine.

use std::collections::BTreeMap;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use client::connect::{address, can_listen, cluster_id, daemons_ca, is_loopback, servers};
use client::exit::{CONFLICT, Failure, Outcome};
use client::global::Global;
use client::process::signals::{Signals, outlive_log_rotation};
use client::values::{duration_ms, size_mib};
use gpu_agent::agent::containers::{RuntimeChoice, RuntimeKind};
use gpu_agent::agent::health::gpu_users::IgnoredProcesses;
use gpu_agent::agent::health::site_checks;
use gpu_agent::agent::leader_client::enrollment;
use gpu_agent::agent::node::custom_devices::{DeviceDeclaration, check_links};
use gpu_agent::agent::node::privileges;
use gpu_agent::agent::{ContainmentChoice, settings};
use gpu_agent::{ExitReason, discovery};
use job_runtime::mount::{Mount, is_valid_target};
use job_runtime::node_defaults::NodeDefaults;
use job_runtime::variables::{RANK_VARIABLES, RESERVED_VARIABLES};
use proto::Secret;
use trust::AllowedAccounts;

use super::lifecycle::{Reload, Systemd, agent_failure, is_shutting_down, rollback, start_again};

const DAY: Duration = Duration::from_secs(24 * 3_600);
/// systemd forces a reboot after this long anyway.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
GPUS:
  NVIDIA and AMD GPUs are detected automatically. To simulate GPUs instead:
  --gpus sim:NAME          hgx-h100, dgx1-v100, a100-bridged or rtx4090x8
  --gpus sim:./matrix.txt  saved output of `nvidia-smi topo -m`
  ARES_MOCK_GPU=true       4 x V100")]
pub struct Args {
    /// Data directory for the agent's identity, fence file and job output
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Configuration file with these options as keys; flags and environment variables override it
    /// [default: /etc/ares/agent.toml, unless --dir is given]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Node name [default: the hostname]
    #[arg(long, env = "WORKER_ID")]
    name: Option<String>,
    /// Simulate GPUs: sim:NAME or sim:FILE
    #[arg(long, value_name = "sim:NAME")]
    gpus: Option<String>,
    /// The cluster's join token
    #[arg(long, env = "ARES_JOIN_TOKEN", hide_env_values = true, default_value = "")]
    join_token: Secret,
    /// Address to serve job logs on; port 0 picks a free port [default: 127.0.0.1:0, or 0.0.0.0:0 in a secure cluster
    /// with replicas on other hosts]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// Hostname or address that clients and other nodes use to reach this node [default: the host of --listen]
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Add a node label. The labels `block`, `rack` and `switch` give the node's place in the network and are used to
    /// keep multi-node jobs close together
    #[arg(long = "label", value_name = "NAME=VALUE")]
    labels: Vec<String>,
    /// Declare a non-GPU device, such as type=fpga,file=/dev/xdma0,variable=FPGAS. Jobs request it with --device fpga:1
    /// and get their device numbers in that variable. With count=2 or more, an n in curly braces in the file name is
    /// replaced by the device number. linked=0-1,linked=2+4 defines groups of interconnected devices to allocate from.
    /// In the configuration file, use one `[[device]]` table per declaration
    #[arg(long = "device", value_name = "type=TYPE,...")]
    devices: Vec<DeviceDeclaration>,
    /// Set a variable in every job on this node, unless the job or its image sets it
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_variable)]
    env: Vec<(String, String)>,
    /// Mount a file or directory in every container on this node, if the job's account can reach it
    #[arg(long = "mount", value_name = "SRC[:DST[:ro]]", value_parser = parse_mount)]
    mounts: Vec<Mount>,
    /// Run all jobs as this user; requires root [default: in a secure cluster, the job's owner]
    #[arg(long, value_name = "USER")]
    run_as: Option<String>,
    /// Allow jobs to run as root. In a secure cluster this applies to root's own jobs; in an open cluster, to all jobs
    /// if the agent runs as root without --run-as
    #[arg(long)]
    allow_root_jobs: bool,
    /// Processes outside Ares that may use a GPU beside jobs, by the start of their names, or `none` [default: those
    /// with at most 1GiB of GPU memory that run under a system account or on a GPU with a desktop]
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = clap::builder::NonEmptyStringValueParser::new())]
    ignore_gpu_processes: Vec<String>,
    /// Replaced by `ares policy set --keep-files`. Until that is set, the cluster inherits the longest value of its agents
    #[arg(long, hide = true, default_value = "30d", value_name = "TIME")]
    keep_output: String,
    /// Maximum output to keep per process, such as 10GiB, or `all`; beyond it, only the beginning and end are kept
    /// [default: 10% of the disk, and at most half of the free space per job]
    #[arg(long, value_name = "SIZE")]
    output_limit: Option<String>,
    /// How to contain a job's processes. With cgroup or weak, nothing stops a job if both the agent and the job's
    /// supervisor (shim) die, so jobs on an unresponsive node restart only after it reboots or after
    /// `ares node confirm-dead` [default: the first kind that this host permits]
    #[arg(long, value_name = "KIND", value_parser = ["pidns", "cgroup", "weak"])]
    containment: Option<String>,
    /// Directory of site checks; programs in its before.d and after.d run before and after each job, and before.d
    /// also once a minute on an idle node
    #[arg(long, value_name = "DIR", default_value = site_checks::DIR)]
    check_dir: PathBuf,
    /// How long all checks before a job, or after it, may take; beyond it, the node is out of service
    #[arg(long, default_value = "20s", value_name = "TIME")]
    check_timeout: String,
    /// Container runtime for jobs with --image; auto tries podman, then docker, then apptainer; steps allows only
    /// the containers of srun, and off allows none
    #[arg(long, value_name = "PROGRAM", default_value = "auto", value_parser = ["auto", "podman", "docker", "apptainer", "steps", "off"])]
    containers: String,
    /// How long to keep an image pulled for a job after its last use
    #[arg(long, default_value = "30d", value_name = "TIME")]
    keep_images: String,
    /// Disk space for pulled images, such as 500GiB; beyond it, the least recently used are deleted. It applies
    /// separately to the engine and to each user's srun cache [default: the free space minus 10% of the disk; for a
    /// user, at most 20% of the disk]
    #[arg(long, value_name = "SIZE")]
    image_space: Option<String>,
    /// Allow listening on non-loopback addresses without TLS
    #[arg(long)]
    insecure: bool,
    /// Accounts that may connect: `all`, `own` (this account, root and the --run-as user, on this host), or a list to
    /// allow in addition to `own`, such as ann,bob [default: own; all in a secure cluster or with --insecure]
    #[arg(long, value_name = "ACCOUNTS")]
    allow_accounts: Option<AllowedAccounts>,
}

fn parse_variable(text: &str) -> Result<(String, String), String> {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let pair = text.split_once('=').filter(|(name, value)| is_name(name) && !value.contains('\0'));
    let (name, value) = pair.ok_or("expected NAME=VALUE")?;
    if RESERVED_VARIABLES.contains(&name) || RANK_VARIABLES.contains(&name) {
        return Err(format!("Ares sets {name} for each job"));
    }
    Ok((name.to_owned(), value.to_owned()))
}

fn parse_mount(text: &str) -> Result<Mount, &'static str> {
    let mount =
        client::job::parse_mount(text).ok().filter(|mount| text.starts_with('/') && is_valid_target(&mount.target));
    let mount = mount.ok_or("expected absolute paths, with DST below /")?;
    Ok(Mount::bind(mount.source, mount.target, mount.read_only))
}

/// What the texts of some options mean.
struct ParsedOptions {
    labels: BTreeMap<String, String>,
    keep_output: Duration,
    /// In MiB; 0 = all.
    output_limit: Option<u64>,
    check_timeout: Duration,
    keep_images: Duration,
    /// In MiB.
    image_space: Option<u64>,
}

impl Args {
    fn values(&self) -> Result<ParsedOptions, Failure> {
        self.links()?;
        Ok(ParsedOptions {
            labels: self.labels()?,
            keep_output: self.keep_output()?,
            output_limit: self.output_limit()?,
            check_timeout: self.check_timeout()?,
            keep_images: self.keep_images()?,
            image_space: self.image_space()?,
        })
    }

    fn labels(&self) -> Result<BTreeMap<String, String>, Failure> {
        let labels = self.labels.iter().map(|label| match label.split_once('=') {
            Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
            _ => Err(Failure::usage(format!("--label {label:?} has no value; write NAME=VALUE"))),
        });
        let labels: BTreeMap<String, String> = labels.collect::<Result<_, _>>()?;
        match statemachine::apply::are_valid_labels(&labels) {
            true => Ok(labels),
            false => Err(Failure::usage("--label: a machine has at most 32 labels, of at most 128 bytes")),
        }
    }

    fn links(&self) -> Result<(), Failure> {
        check_links(&self.devices).map_err(|why| Failure::usage(format!("--device: {why}")))
    }

    fn keep_output(&self) -> Result<Duration, Failure> {
        let keep_output = Duration::from_millis(duration_ms("--keep-output", &self.keep_output)?);
        if keep_output < DAY {
            return Err(Failure::usage(format!("--keep-output {} is less than a day", self.keep_output))
                .advise("remove it, and use ares policy set --keep-files"));
        }
        Ok(keep_output)
    }

    fn output_limit(&self) -> Result<Option<u64>, Failure> {
        match self.output_limit.as_deref() {
            Some("all") => Ok(Some(0)),
            size => size.map(|size| size_mib("--output-limit", size)).transpose(),
        }
    }

    fn check_timeout(&self) -> Result<Duration, Failure> {
        let timeout = Duration::from_millis(duration_ms("--check-timeout", &self.check_timeout)?);
        if !(Duration::from_secs(1)..=DAY).contains(&timeout) {
            return Err(Failure::usage(format!("--check-timeout {} is not between 1s and 1d", self.check_timeout)));
        }
        Ok(timeout)
    }

    fn keep_images(&self) -> Result<Duration, Failure> {
        duration_ms("--keep-images", &self.keep_images).map(Duration::from_millis)
    }

    fn image_space(&self) -> Result<Option<u64>, Failure> {
        self.image_space.as_deref().map(|size| size_mib("--image-space", size)).transpose()
    }

    /// The options that [`settings`] checks, except the address to listen on.
    fn checked_options(&self) -> Result<gpu_agent::Options, Failure> {
        let hold = self.containment.as_deref().map(|kind| match kind {
            "pidns" => ContainmentChoice::PidNamespace,
            "cgroup" => ContainmentChoice::Cgroup,
            _ => ContainmentChoice::Weak,
        });
        Ok(gpu_agent::Options {
            join_token: self.join_token.clone(),
            ca: daemons_ca()?,
            insecure: self.insecure,
            hold,
            ..gpu_agent::Options::new(Vec::new(), self.dir.clone())
        })
    }

    fn refused_settings(&self) -> Vec<Failure> {
        let mut options = match self.checked_options() {
            Ok(options) => options,
            Err(failure) => return vec![failure],
        };
        let listen = self.listen.as_deref().and_then(|listen| listen.to_socket_addrs().ok()?.next());
        options.listen = listen.unwrap_or(options.listen);
        settings::errors(&options).into_iter().map(|error| Failure::usage(error.to_string())).collect()
    }

    /// All option errors that are detectable without starting the agent.
    pub fn validate(&self, global: &Global) -> Vec<Failure> {
        let wrong = |option: &str, error: &dyn std::fmt::Display| match error.to_string() {
            message if message.starts_with("--") => Failure::usage(message),
            message => Failure::usage(message).about(option),
        };
        let name = self.name.as_deref().filter(|name| !raft_node::is_node_name(name));
        let name = name.map(|name| {
            Failure::usage(format!("--name {name:?} is not a valid node name"))
                .advise("use 1 to 128 bytes without spaces or slashes, or omit it to use the hostname")
        });
        let gpus = self.gpus.as_deref().and_then(|gpus| discovery::check(gpus).err());
        let user = self.run_as.as_deref().and_then(|user| privileges::check_user(user, &self.dir).err());
        let servers = global.server.iter().map(String::as_str).map(str::trim).filter(|server| !server.is_empty());
        let servers = servers.filter_map(|server| address(server).err()).map(|failure| failure.about("--server"));
        let found = [
            name,
            self.listen.as_deref().and_then(|listen| can_listen("--listen", listen).err()),
            gpus.map(|error| wrong("--gpus", &error)),
            user.map(|error| wrong("--run-as", &error)),
            self.labels().err(),
            self.links().err(),
            self.keep_output().err(),
            self.output_limit().err(),
            self.check_timeout().err(),
            self.keep_images().err(),
            self.image_space().err(),
            cluster_id(global).err(),
        ];
        found.into_iter().flatten().chain(servers).chain(self.refused_settings()).collect()
    }
}

/// If a restart with a changed configuration fails, the agent rolls back to the previous one.
pub fn run(args: Args, global: Global) -> Outcome {
    let began = Instant::now();
    let (left, former) = serve(args, global).map_err(|failure| rollback::go_back(failure, began.elapsed()))?;
    match left {
        ExitReason::Stopped if former.is_none() => Ok(ExitCode::SUCCESS),
        ExitReason::Superseded(reason) => Err(Failure::new(CONFLICT, format!("this agent was superseded: {reason}"))
            .advise("its jobs keep running; another agent with this directory's identity has taken over")),
        ExitReason::Stopped | ExitReason::Renamed | ExitReason::Readmitted | ExitReason::GpusChanged => {
            Err(start_again(std::env::args_os().skip(1), &rollback::restart_variables(former.as_deref())))
        }
    }
}

/// Runs the agent. If it exits to apply new settings, also returns the path of the previous ones.
fn serve(args: Args, global: Global) -> Result<(ExitReason, Option<PathBuf>), Failure> {
    let ParsedOptions { labels, keep_output, output_limit, check_timeout, keep_images, image_space } = args.values()?;
    let containers = match args.containers.as_str() {
        "auto" => RuntimeChoice::Any,
        word => RuntimeKind::ALL
            .into_iter()
            .find(|kind| kind.as_str() == word)
            .map_or(RuntimeChoice::None, RuntimeChoice::Only),
    };
    let checked = args.checked_options()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let (dir, has_file) = (args.dir.clone(), args.config.is_some());
    let admission = enrollment::load(&dir).map_err(|error| agent_failure(error, &dir))?;
    let servers = match &admission {
        Some(admission) if global.server.is_empty() => admission.servers.clone(),
        _ => servers(&global)?,
    };
    let is_secure = checked.ca.is_some() || admission.is_some();
    let listen = args.listen.unwrap_or_else(|| {
        let is_far = is_secure && !servers.iter().all(|server| is_loopback(server));
        if is_far { "0.0.0.0:0" } else { "127.0.0.1:0" }.to_owned()
    });
    let listen = runtime.block_on(proto::names::to_listen(&listen, true)).map_err(|error| {
        Failure::usage(format!("--listen {listen:?}: {error}"))
            .advise("use an address such as 127.0.0.1:0 or gpu1:7402")
    })?;
    let options = gpu_agent::Options {
        name: args.name,
        listen,
        advertise: args.advertise,
        gpus: args.gpus,
        devices: args.devices,
        labels,
        cluster: cluster_id(&global)?.to_owned(),
        allowed_accounts: args.allow_accounts,
        run_as: args.run_as,
        allow_root_jobs: args.allow_root_jobs,
        ignored_gpu_processes: match args.ignore_gpu_processes.as_slice() {
            [] => IgnoredProcesses::Small,
            names => IgnoredProcesses::Named(names.iter().filter(|name| *name != "none").cloned().collect()),
        },
        keep_output,
        output_limit: output_limit.map(|mib| mib << 20),
        checks: args.check_dir,
        check_timeout,
        containers,
        step_containers: args.containers != "off",
        defaults: NodeDefaults { env: args.env.into_iter().collect(), mounts: args.mounts },
        keep_images,
        image_space: image_space.map(|mib| mib << 20),
        servers,
        ..checked
    };
    let mut former = None;
    let shutdown = options.shutdown.clone();
    let left = runtime.block_on(async {
        let mut reload = Reload::of_this_service(has_file)?;
        outlive_log_rotation(reload.is_some())?;
        let mut signals = Signals::listen()?;
        let systemd = Systemd::of_environment();
        let stop = async {
            // The first poll of the stop future means that the agent has started.
            systemd.ready(&format!("its directory is {}", dir.display()));
            former = tokio::select! {
                _ = signals.next() => None,
                former = changed(reload.as_mut(), &dir) => Some(former),
            };
            if former.is_none() && tokio::task::spawn_blocking(is_shutting_down).await.unwrap_or(false) {
                tracing::info!("the node is shutting down: stopping its jobs");
                systemd.extend_stop("waiting for jobs to save their work", SHUTDOWN_TIMEOUT);
                shutdown.notify_one();
                signals.next().await;
            }
        };
        systemd.watch(gpu_agent::run(options, stop), || {}).await.map_err(|error| agent_failure(error, &dir))
    })?;
    Ok((left, former))
}

/// Waits for a configuration change that needs a restart. Returns the path of the saved previous settings.
async fn changed(reload: Option<&mut Reload>, dir: &Path) -> PathBuf {
    let Some(reload) = reload else { return std::future::pending().await };
    loop {
        let keys = reload.needed().await;
        if keys.iter().any(|key| key == "dir") {
            tracing::error!(
                "reload rejected: {} changes dir. To change it, wait until the node's jobs have ended and stop \
                 the agent",
                reload.path()
            );
            continue;
        }
        match reload.keep_former(dir).await {
            Ok(former) => {
                tracing::info!(file = %reload.path(), ?keys, "restarting the agent with the new configuration; jobs keep running");
                return former;
            }
            Err(error) => {
                tracing::error!("reload rejected: cannot save the current settings in {}: {error}", dir.display())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_default_variables_are_validated() {
        assert_eq!(parse_variable("NCCL_IB_HCA==mlx5_0,mlx5_1"), Ok(("NCCL_IB_HCA".into(), "=mlx5_0,mlx5_1".into())));
        assert!(
            ["A", "=1", "A =1", "A=\0", "RANK=0", "MASTER_PORT=1"].iter().all(|text| parse_variable(text).is_err())
        );
    }

    #[test]
    fn agent_default_mounts_are_validated() {
        assert_eq!(parse_mount("/a:ro"), Ok(Mount::bind("/a", "/a", true)));
        assert!(["", "a:/b", "/a:b", "/", "/a:/b:z"].iter().all(|text| parse_mount(text).is_err()));
    }
}
