//! `ares join`: trades an invitation for what this machine needs, then becomes its agent, a replica, or its gate. The secret
//! does not stay in the list of processes.

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use clap::Parser;
use client::connect::local_replica::data_dir;
use client::connect::{address, is_loopback, runtime};
use client::exit::{FAILURE, Failure, Outcome, in_one_line};
use client::global::Global;
use gpu_agent::agent::leader_client::{enrollment, identity};
use job_runtime::atomic_file::{self, Durability};
use proto::{Client, Identity, Secret, names, v1};
use raft_node::server::has_joined;
use trust::{Invitation, Key, Role, Tls};

use super::lifecycle::{ConfigEdit, INVITED, Service, admitted, agent_failure, replica_failure, successor};
use super::{file_advice, gate_files, invitation};
use crate::Cli;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Copy the full command printed by `ares invite`. The invitation is needed only
once; afterwards, run `ares agent`, `ares server` or `ares gate` with --dir DIR.")]
pub struct Args {
    /// Address of any replica
    #[arg(value_name = "HOST:PORT")]
    at: String,
    /// Invitation printed by `ares invite`; @FILE reads it from a file, and - from stdin
    #[arg(value_name = "INVITATION")]
    invitation: Secret,
    /// Data directory on this host [default: from the service's configuration file in /etc/ares, in which case an agent
    /// also uses that file's other settings; otherwise /var/lib/ares for an agent, /var/lib/ares-replica for a replica,
    /// /var/lib/ares-gate for a gate]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Options to pass to `ares agent`, `ares server` or `ares gate`, such as --name NAME or --run-as USER; without --dir they are
    /// saved in the service's file
    #[arg(last = true, value_name = "OPTIONS")]
    options: Vec<OsString>,
}

pub fn run(mut args: Args, _: Global) -> Outcome {
    let at = address(&args.at)?;
    let invitation = invitation::read(&args.invitation)?;
    let mut next = successor();
    next.env_remove("ARES_SERVER").env_remove("ARES_CLUSTER").env_remove("ARES_CA").env_remove("ARES_JOIN_TOKEN");
    match invitation.role {
        Some(Role::Agent) => {
            let file = Service::Agent.file();
            let service_dir = args.dir.is_none().then(|| as_the_service(&file, &mut args.options)).flatten();
            let dir = args.dir.or(service_dir.clone()).unwrap_or_else(|| "/var/lib/ares".into());
            check("agent", &dir, &args.options)?;
            enroll_agent(&dir, &at, &invitation)?;
            if service_dir.is_some() {
                save_options(Service::Agent, &args.options);
            }
            next.args(["agent", "--dir"]).arg(dir).args(args.options);
        }
        Some(Role::Replica) => {
            let service_dir = data_dir(&Service::Server.file()).filter(|_| args.dir.is_none());
            let dir = args.dir.or(service_dir.clone()).unwrap_or_else(|| "/var/lib/ares-replica".into());
            let own = names::outward(Ipv4Addr::UNSPECIFIED.into()).filter(|_| !is_loopback(&at));
            let own = own.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
            let is_given = |option: &str| {
                let is_it = |given: &OsString| given.to_string_lossy().split('=').next() == Some(option);
                args.options.iter().any(is_it)
            };
            let ports =
                [("--listen", 7401), ("--peer-listen", 7400)].into_iter().filter(|(option, _)| !is_given(option));
            let mut options: Vec<OsString> =
                ports.map(|(option, port)| format!("{option}={own}:{port}").into()).collect();
            options.extend_from_slice(&args.options);
            let join = ["--join", at.as_str()].map(OsString::from);
            check("server", &dir, &[&join[..], &options[..]].concat())?;
            let token = runtime()?.block_on(token(&dir, &at, &invitation))?;
            if service_dir.is_some() {
                save_options(Service::Server, &args.options);
            }
            next.args(["server", "--dir"]).arg(dir);
            if let Some(token) = token {
                next.env("ARES_CA", invitation.ca.to_string()).env("ARES_JOIN_TOKEN", token).args(join);
            }
            next.args(options);
        }
        None => {
            let dir = args.dir.unwrap_or_else(|| gate_files::DIR.into());
            enroll_gate(&dir, &at, &invitation, &args.options)?;
            next.args(["gate", "--dir"]).arg(dir).args(args.options);
        }
    }
    let error = next.exec();
    Err(Failure::new(FAILURE, format!("failed to restart ares: {error}")))
}

/// Gets the node's certificate, and returns whether it needed a new one.
pub(super) fn enroll_agent(dir: &Path, at: &str, invitation: &Invitation) -> Result<bool, Failure> {
    identity::refuse_replicas(dir).map_err(|error| agent_failure(error.into(), dir))?;
    let kept = enrollment::load(dir).map_err(|error| agent_failure(error, dir))?;
    if let Some(kept) = kept.filter(|kept| kept.tls.ca() == invitation.ca)
        && !runtime()?.block_on(kept.is_revoked(at))
    {
        return Ok(false);
    }
    let request = enrollment::enroll(dir, vec![at.to_owned()], invitation.ca, invitation.secret(), key(dir)?);
    runtime()?.block_on(request).map_err(|error| agent_failure(error, dir))?;
    admitted(dir);
    Ok(true)
}

pub(super) fn enroll_gate(dir: &Path, at: &str, invitation: &Invitation, options: &[OsString]) -> Result<(), Failure> {
    let name = read("gate", dir, options)?.command.gate_name().unwrap_or_default();
    let own = gate_files::known_key(dir, invitation.ca)?.map_or_else(|| key(dir), Ok)?;
    runtime()?.block_on(gate_files::admit(dir, at, invitation, name, &own))?;
    admitted(dir);
    Ok(())
}

/// A failure is only a warning: the replica's account cannot write its own file.
fn save_options(service: Service, options: &[OsString]) {
    if let Err(failure) = ConfigEdit::prepare(service, &service.file(), options).and_then(ConfigEdit::commit) {
        eprintln!("Add the options after -- to the service's file yourself: {}.", failure.message);
    }
}

/// The directory that the file of the agent's service names. The agent then gets that file, so that it joins as the machine that the
/// service will be.
fn as_the_service(file: &Path, options: &mut Vec<OsString>) -> Option<PathBuf> {
    let is_config = |option: &OsString| option.to_string_lossy().split('=').next() == Some("--config");
    let dir = data_dir(file).filter(|_| !options.iter().any(is_config))?;
    options.extend(["--config".into(), file.into()]);
    Some(dir)
}

/// Validates the daemon's options first, so that a mistake consumes no invitation and leaves no files.
pub(super) fn check(verb: &str, dir: &Path, options: &[OsString]) -> Result<(), Failure> {
    let cli = read(verb, dir, options)?;
    cli.command.validate(&cli.global).into_iter().next().map_or(Ok(()), Err)
}

fn read(verb: &str, dir: &Path, options: &[OsString]) -> Result<Cli, Failure> {
    let command = ["ares", verb, "--dir"].map(OsString::from).into_iter().chain([dir.into()]);
    let error = match Cli::try_parse_from(command.chain(options.iter().cloned())) {
        Ok(cli) => return Ok(cli),
        Err(error) => error,
    };
    if !error.use_stderr() {
        // The user requested help.
        error.exit();
    }
    let advice = match options.iter().any(|option| option.to_string_lossy().starts_with("--dir")) {
        true => "--dir must come before the --".to_owned(),
        false => format!("ares help {verb} lists the options allowed there"),
    };
    Err(Failure::usage(format!("after --: {}", in_one_line(&error))).advise(advice))
}

/// The join token, with which a replica gets the CA's key and joins the group; `None` if it has joined before.
async fn token(dir: &Path, at: &str, invitation: &Invitation) -> Result<Option<String>, Failure> {
    let failed = |error: trust::TlsError| Failure::new(FAILURE, error.to_string());
    let identity = Identity::default().trusting(Some(Tls::for_client(invitation.ca).map_err(failed)?));
    let client = Client::new(vec![at.to_owned()], identity);
    let cluster = client.status(v1::StatusRequest {}).await?.cluster_id;
    if has_joined(dir, &cluster).map_err(|error| replica_failure(error, dir))? {
        return Ok(None);
    }
    // Only this directory can use the invitation from then on.
    let public_key = key(dir)?.public().into();
    let request = v1::AcceptRequest { secret: invitation.secret().to_owned(), public_key, replica: true };
    Ok(Some(client.accept(request).await?.join_token))
}

/// Loads the key of an earlier try, or creates and saves one.
fn key(dir: &Path) -> Result<Key, Failure> {
    let path = dir.join(INVITED);
    let kept = fs::read(&path).ok().and_then(|bytes| Key::from_bytes(&bytes).ok());
    let keep_new = || -> io::Result<Key> {
        DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
        let key = Key::generate().map_err(io::Error::other)?;
        atomic_file::write_private(&path, &key.to_bytes(), Durability::Full)?;
        Ok(key)
    };
    kept.map_or_else(keep_new, Ok).map_err(|error| {
        let what = format!("{}: {error}", path.display());
        Failure::new(FAILURE, &what).advise(file_advice::advice(dir, &error).unwrap_or_default())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_uses_the_directory_and_config_file_of_the_agent_service() {
        let dir = tempfile::tempdir().expect("a directory");
        let (file, mut options) = (dir.path().join("agent.toml"), Vec::new());
        assert_eq!((as_the_service(&file, &mut options), options.len()), (None, 0));
        fs::write(&file, "dir = \"/data/ares\"\nname = \"g8\"\n").expect("written");
        assert_eq!(as_the_service(&file, &mut options), Some("/data/ares".into()));
        assert_eq!(options, ["--config".as_ref(), file.as_os_str()]);
        assert_eq!((as_the_service(&file, &mut options), options.len()), (None, 2), "a file that was named counts");
    }
}
