//! Sets up the replica's service.

use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use client::connect::local_replica;
use client::exit::{CONFLICT, FAILURE, Failure};
use raft_node::data_dir::identity::has_begun;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use super::process::{account, ares, enable, query};
use super::{Args, Invited, wait_for};
use crate::daemon::lifecycle::{CA_KEY, ConfigEdit, Service};

/// As in `ares-replica.service`.
const SERVICE_ACCOUNT: &str = "ares";
const DEFAULT_LISTEN: &str = "0.0.0.0:7401";
pub const DEFAULT_PEER_PORT: u16 = 7400;
pub const ADDRESS_MANUAL: &str = "docs/reference/setup.md#changing-an-address";

pub fn port(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(_, port)| port)
}

pub struct Replica {
    pub dir: PathBuf,
}

impl Replica {
    pub fn exists(&self) -> bool {
        has_begun(&self.dir)
    }

    /// A first start writes `env` last.
    fn is_initialized(&self) -> bool {
        self.exists() && self.dir.join("env").exists()
    }

    pub fn start(&self, args: &Args, invited: Option<&Invited>) -> Result<(), Failure> {
        self.check_cluster(invited)?;
        self.check_port(args)?;
        let (file, addresses) = (Service::Server.file(), self.addresses(args));
        let config = ConfigEdit::prepare(Service::Server, &file, &addresses)?;
        let mut command = ares(Some(&account(SERVICE_ACCOUNT)?));
        let first_start = match invited {
            None if !self.exists() => Some(command.args(["server", "--bootstrap", "--secure"])),
            Some((at, invitation)) if !self.is_initialized() => {
                let (reader, mut writer) = std::io::pipe()?;
                writeln!(writer, "{}", invitation.expose())?;
                Some(command.stdin(reader).args(["join", at, "-", "--dir"]).arg(&self.dir).arg("--"))
            }
            _ => None,
        };
        if let Some(command) = first_start {
            self.initialize(command.arg("--config").arg(file).args(addresses))?;
        }
        enable("ares-replica", config.commit()?)
    }

    /// Refuses to touch an open cluster's replica, or to mix two clusters on one machine.
    fn check_cluster(&self, invited: Option<&Invited>) -> Result<(), Failure> {
        let conflict = |what: &str| Failure::new(CONFLICT, format!("the replica in {} {what}", self.dir.display()));
        match invited {
            _ if !self.is_initialized() => Ok(()),
            _ if !self.dir.join(CA_KEY).exists() => {
                Err(conflict("has no CA key, and ares setup needs a secure cluster")
                    .advise("ares cluster secure converts an open one"))
            }
            Some((_, invitation)) if self.variable("ARES_CA")? != invitation.ca.to_string() => {
                Err(conflict("belongs to another cluster than the invitation"))
            }
            _ => Ok(()),
        }
    }

    /// Refuses to move the replica to a port that its agents do not know.
    fn check_port(&self, args: &Args) -> Result<(), Failure> {
        let Some(listen) = args.listen.as_deref().filter(|_| self.is_initialized()) else { return Ok(()) };
        let current = self.address()?;
        if port(listen) == port(&current) {
            return Ok(());
        }
        Err(Failure::new(CONFLICT, format!("--listen {listen} would disconnect the agents that use {current}"))
            .advise(format!("keep port {}, or follow {ADDRESS_MANUAL}", port(&current))))
    }

    /// The address options: those given, and for a new replica the file's or the defaults.
    fn addresses(&self, args: &Args) -> Vec<OsString> {
        let (mut listen, mut peer) = (args.listen.clone(), args.peer_listen.clone());
        if !self.is_initialized() {
            let configured = |key| local_replica::setting(&Service::Server.file(), key);
            let listen = listen.get_or_insert_with(|| configured("listen").unwrap_or(DEFAULT_LISTEN.to_owned()));
            let beside = listen.rsplit_once(':').map(|(host, _)| format!("{host}:{DEFAULT_PEER_PORT}"));
            peer = peer.or(configured("peer-listen")).or(beside);
        }
        let options = [("listen", listen), ("peer-listen", peer)];
        options.into_iter().filter_map(|(key, value)| Some(format!("--{key}={}", value?).into())).collect()
    }

    /// Runs the first start outside the service. With `bootstrap` in its file, the service would create a second
    /// cluster if its disk were ever not mounted.
    fn initialize(&self, command: &mut Command) -> Result<(), Failure> {
        let mut child = command.env("ARES_LOG", "off,audit=off").stdout(Stdio::null()).spawn()?;
        let started = wait_for("the replica to start", || match child.try_wait()? {
            Some(_) => {
                Err(Failure::new(FAILURE, "the replica did not start").advise("fix that, and repeat the command"))
            }
            None => Ok(self.is_initialized().then_some(())),
        });
        if child.try_wait()?.is_none() {
            kill_process(Pid::from_child(&child), Signal::TERM).map_err(std::io::Error::from)?;
        }
        child.wait()?;
        started
    }

    /// The address that this replica advertises.
    pub fn address(&self) -> Result<String, Failure> {
        Ok(self.servers()?.split(',').next().unwrap_or_default().to_owned())
    }

    /// This replica's address, followed by the others'.
    pub fn servers(&self) -> Result<String, Failure> {
        self.variable("ARES_SERVER")
    }

    fn variable(&self, name: &str) -> Result<String, Failure> {
        let (env, prefix) = (local_replica::read(&self.dir, "env")?, format!("export {name}="));
        Ok(env.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap_or_default().to_owned())
    }

    /// Creates an invitation for a node.
    pub fn invite(&self) -> Result<Invited, Failure> {
        #[derive(Deserialize)]
        struct Response {
            server: String,
            invitation: String,
        }
        let Response { server, invitation } = query(ares(None).args(["invite", "--dir"]).arg(&self.dir))?;
        Ok((server, invitation.parse().map_err(|error: String| Failure::new(FAILURE, error))?))
    }
}
