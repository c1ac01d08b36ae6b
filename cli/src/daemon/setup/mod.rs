//! `ares setup`: takes a machine from the installed package to running services. Each step checks what is already
//! there, so the command can be repeated after an interruption.

mod process;
mod replica;
mod test_job;

use std::ffi::OsString;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use client::connect::local_replica::data_dir;
use client::connect::{address, is_loopback};
use client::exit::{CONFLICT, FAILURE, Failure, NOT_ALLOWED, Outcome, TIMED_OUT};
use client::global::Global;
use client::output::humanize::quoted;
use client::output::{self, Format};
use client::settings::{self, SYSTEM_FILE};
use gpu_agent::agent::leader_client::enrollment;
use gpu_agent::agent::leader_client::identity::Membership;
use job_runtime::atomic_file::{Durability, PRIVATE_MODE, Replacement};
use proto::Secret;
use serde_json::json;
use trust::{Invitation, Role};

use super::lifecycle::{ConfigEdit, Service, agent_failure};
use super::{gate_files, invitation, join};
use process::{account, ares, capture, enable, schedule_backups};
use replica::{ADDRESS_MANUAL, DEFAULT_PEER_PORT, Replica, port};

const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Run sudo ares setup on the first machine, and the command that it prints on the next one. It needs the package and systemd, \
never prompts, and can be repeated. Progress goes to stderr.")]
pub struct Args {
    /// A replica of the cluster to join [default: create a cluster, unless this machine belongs to one]
    #[arg(value_name = "HOST:PORT", requires = "invitation")]
    at: Option<String>,
    /// An invitation from ares setup or ares invite, for a node, a replica or a login node; @FILE reads it from a file,
    /// and - from stdin
    #[arg(value_name = "INVITATION")]
    invitation: Option<Secret>,
    /// The replica's address for clients and agents [default: 0.0.0.0:7401]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// The replica's address for other replicas [default: port 7400 on the host of --listen]
    #[arg(long, value_name = "HOST:PORT")]
    peer_listen: Option<String>,
    /// Make this local user an admin [default: in a new cluster, the user who ran sudo]
    #[arg(long, value_name = "USER")]
    admin: Option<String>,
    /// Run only a replica on this machine, and no jobs
    #[arg(long, conflicts_with = "options")]
    no_agent: bool,
    /// How many commands to print for further nodes; each works once, within an hour [default: 1]
    #[arg(long, value_name = "N")]
    invitations: Option<u8>,
    /// Options of ares agent, such as --label rack=r1, to save in /etc/ares/agent.toml
    #[arg(last = true, value_name = "OPTIONS")]
    options: Vec<OsString>,
}

/// A replica's address, and an invitation to its cluster.
type Invited = (String, Invitation);

pub fn run(args: Args, global: Global) -> Outcome {
    let invited = match args.at.as_deref().zip(args.invitation.as_ref()) {
        Some((at, text)) => Some((address(at)?, invitation::read(text)?)),
        None => None,
    };
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(NOT_ALLOWED, "ares setup needs root").advise("run it with sudo"));
    }
    if !Path::new("/run/systemd/system").exists() {
        return Err(Failure::new(FAILURE, "ares setup needs systemd")
            .advise("run ares server and ares join under your own service manager"));
    }
    let (replica, agent_dir) = (Replica { dir: service_dir(Service::Server)? }, service_dir(Service::Agent)?);
    let role = match &invited {
        Some((_, invitation)) => invitation.role,
        None if replica.exists() => Some(Role::Replica),
        None if has_joined(&agent_dir)? => Some(Role::Agent),
        None if gate_files::file(Path::new(gate_files::DIR)).exists() => None,
        None if Path::new(SYSTEM_FILE).exists() => {
            return Err(Failure::new(
                CONFLICT,
                format!("{SYSTEM_FILE} names a cluster, but this machine has no data of it"),
            )
            .advise("mount its disk, or join with an invitation; to create a new cluster, delete that file"));
        }
        None => Some(Role::Replica),
    };
    let has_replica_options = [&args.listen, &args.peer_listen, &args.admin].iter().any(|option| option.is_some());
    if role != Some(Role::Replica) && (has_replica_options || args.no_agent || args.invitations.is_some()) {
        return Err(Failure::usage("--listen, --peer-listen, --admin, --no-agent and --invitations are for replicas")
            .advise("put the agent's options after --"));
    }
    let (mut node, mut commands) = (None, Vec::new());
    match role {
        Some(Role::Replica) => {
            node = set_up_replica(&args, &replica, invited, &agent_dir)?;
            let advertised = replica.address()?;
            if is_loopback(&advertised) {
                eprintln!(
                    "Warning: other nodes cannot reach this replica at {advertised}. Before you add one, run sudo ares \
                     setup --listen 0.0.0.0:{} --peer-listen 0.0.0.0:{DEFAULT_PEER_PORT}; see {ADDRESS_MANUAL}.",
                    port(&advertised)
                );
            }
            for _ in 0..args.invitations.unwrap_or(1) {
                let (at, invitation) = replica.invite()?;
                commands.push(format!("sudo ares setup {}", quoted([&at, &invitation.expose()])));
            }
        }
        Some(Role::Agent) => {
            node = Some(set_up_agent(&agent_dir, agent_config(&args)?, invited)?);
            let servers = agent_servers(&agent_dir)?;
            if !servers.is_empty() {
                set_default_servers(&servers.join(","))?;
            }
            test_job::run_locally()?;
        }
        None => {
            if let Some((at, invitation)) = &invited {
                join::enroll_gate(Path::new(gate_files::DIR), at, invitation, &args.options)?;
            }
            enable("ares-gate", invited.is_some())?;
        }
    }
    eprintln!("Setup is complete. To check this machine, run sudo ares doctor.");
    match global.output {
        Format::Json | Format::Jsonl => output::json(&json!({ "node": node, "commands": commands })),
        _ if commands.is_empty() => {}
        _ => {
            eprintln!("To add a node, run this on it within an hour. A line works once; --invitations N prints more.");
            commands.iter().for_each(|command| println!("{command}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the node's name, if the machine also runs an agent.
fn set_up_replica(
    args: &Args,
    replica: &Replica,
    invited: Option<Invited>,
    agent_dir: &Path,
) -> Result<Option<String>, Failure> {
    let sudo_user = || account(&std::env::var("SUDO_USER").ok()?).ok();
    let user = args.admin.as_deref().map(account).transpose()?.or_else(sudo_user).filter(|user| user.uid != 0);
    // That file is written after the admin is appointed.
    let is_new = !Path::new(SYSTEM_FILE).exists();
    let wants_agent = !args.no_agent && (is_new || !args.options.is_empty() || agent_dir.exists());
    let agent = wants_agent.then(|| agent_config(args)).transpose()?;
    replica.start(args, invited.as_ref())?;
    schedule_backups()?;
    if let Some(admin) = user.as_ref().filter(|_| args.admin.is_some() || is_new && invited.is_none()) {
        capture(ares(None).args(["people", "set", "--", &admin.name, "admin"]))?;
        eprintln!("{} is an admin.", admin.name);
    }
    let start_agent = |config| {
        let invited = if has_joined(agent_dir)? { None } else { Some(replica.invite()?) };
        set_up_agent(agent_dir, config, invited)
    };
    let node = agent.map(start_agent).transpose()?;
    set_default_servers(&replica.servers()?)?;
    match (&node, &user) {
        (Some(node), Some(user)) => test_job::submit(node, user)?,
        (Some(_), None) => test_job::run_locally()?,
        (None, _) => {}
    }
    Ok(node)
}

fn agent_config(args: &Args) -> Result<ConfigEdit, Failure> {
    ConfigEdit::prepare(Service::Agent, &Service::Agent.file(), &args.options)
}

/// Returns the node's name once it has registered.
fn set_up_agent(dir: &Path, config: ConfigEdit, invited: Option<Invited>) -> Result<String, Failure> {
    let is_new = invited.map_or(Ok(false), |(at, invitation)| join::enroll_agent(dir, &at, &invitation))?;
    enable("ares-agent", config.commit()? || is_new)?;
    eprintln!("Waiting for the agent to register. If this takes long, see journalctl -u ares-agent.");
    let name = wait_for("the agent to register", || Ok(Membership::at(dir).name())).map_err(|failure| {
        failure.advise("see journalctl -u ares-agent; if the name is taken, repeat with -- --name NAME")
    })?;
    eprintln!("This machine is node {name}.");
    Ok(name)
}

fn has_joined(agent_dir: &Path) -> Result<bool, Failure> {
    Ok(!Membership::at(agent_dir).cluster().is_empty() || !agent_servers(agent_dir)?.is_empty())
}

/// The replicas that the agent in `dir` knows.
pub(super) fn agent_servers(dir: &Path) -> Result<Vec<String>, Failure> {
    let enrolled =
        enrollment::load(dir).map_err(|error| agent_failure(error, dir))?.map(|enrollment| enrollment.servers);
    Ok(Membership::at(dir).replicas().map(|members| members.servers).or(enrolled).unwrap_or_default())
}

fn service_dir(service: Service) -> Result<PathBuf, Failure> {
    data_dir(&service.file()).ok_or_else(|| {
        Failure::usage(format!("cannot read dir from {}", service.file().display()))
            .advise("install the package; if the file exists, run ares config check")
    })
}

fn set_default_servers(servers: &str) -> Result<(), Failure> {
    let text = settings::edited(Path::new(SYSTEM_FILE), settings::Key::Server, servers)?;
    Replacement::new(Path::new(SYSTEM_FILE), PRIVATE_MODE)
        .and_then(|replacement| {
            // All users read this file, whatever root's umask is.
            replacement.file().set_permissions(Permissions::from_mode(0o644))?;
            replacement.commit_bytes(text.as_bytes(), Durability::Full)
        })
        .map_err(|error| Failure::new(FAILURE, format!("cannot write {SYSTEM_FILE}: {error}")))
}

fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Result<Option<T>, Failure>) -> Result<T, Failure> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(value) = poll()? {
            return Ok(value);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(Failure::new(TIMED_OUT, format!("timed out waiting for {what}")))
}
