//! Options and errors of the server process.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use proto::Secret;
use trust::{AllowedAccounts, Ca};
use web::Site;

use crate::auth::ca_key;
use crate::raft::election_timeout::ElectionTimeout;
use crate::replica::StartError;

/// How to run a replica.
#[derive(Clone, Debug)]
pub struct Options {
    pub dir: PathBuf,
    pub mode: Mode,
    /// Needed to join. Otherwise the directory has it.
    pub join_token: Option<Secret>,
    pub listen: Option<String>,
    pub peer_listen: Option<String>,
    /// The host under which others reach this replica.
    pub advertise: Option<String>,
    /// Allows unencrypted traffic on addresses beyond loopback.
    pub insecure: bool,
    /// Bootstraps a cluster with its own CA and TLS. This is implied beyond loopback, unless `insecure` is set.
    pub secure: bool,
    /// The CA fingerprint, needed to join a secure cluster.
    pub ca: Option<Ca>,
    /// Log entries between two snapshots; `None`: the default.
    pub snapshot_entries: Option<u64>,
    pub election_timeout: ElectionTimeout,
    /// Accepts a copied or restored directory as the replica's own, even if it lacks acknowledged writes.
    pub accept_copy: bool,
    /// Sends the mail of jobs while this replica leads.
    pub mail_program: Option<PathBuf>,
    /// Receives notices about jobs while this replica leads.
    pub webhook: Option<crate::leader::notices::WebhookOptions>,
    /// Fences silent nodes while this replica leads.
    pub fencing: Option<crate::leader::fencing::Fencing>,
    pub access: Access,
}

/// Who reaches the replica, and under which names.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The accounts that may connect. `None` keeps the last value that was given, or else takes the default.
    pub accounts: Option<AllowedAccounts>,
    pub site: Site,
    /// Where the proxy listens for requests to services.
    pub service_listen: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mode {
    Bootstrap,
    /// Addresses of any replicas of the group, `host:port`.
    Join(Vec<String>),
    Resume,
}

#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("listen address {addr}: {what}")]
    Listen { addr: String, what: String },
    #[error("this replica must stop: {0}")]
    Failed(String),
}

impl Options {
    /// The defaults, for a replica in `dir`.
    pub fn new(dir: PathBuf, mode: Mode) -> Self {
        Self {
            dir,
            mode,
            join_token: None,
            listen: None,
            peer_listen: None,
            advertise: None,
            insecure: false,
            secure: false,
            ca: None,
            snapshot_entries: None,
            election_timeout: ElectionTimeout::DEFAULT,
            accept_copy: false,
            mail_program: None,
            webhook: None,
            fencing: None,
            access: Access::default(),
        }
    }

    /// Whether the replica belongs to a secure cluster, or will.
    pub(super) fn is_secure(&self) -> bool {
        let becomes = match self.mode {
            Mode::Bootstrap => self.secure,
            Mode::Join(_) => self.ca.is_some(),
            Mode::Resume => false,
        };
        becomes || ca_key::is_secure(&self.dir)
    }
}

impl ServerError {
    pub(super) fn file(path: &Path, error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::File { path: path.to_owned(), source: error.into() }
    }

    pub(super) fn listen(addr: &str, error: &dyn Display) -> Self {
        Self::Listen { addr: addr.to_owned(), what: error.to_string() }
    }

    /// What the user can do about the error; empty if its text says it all.
    pub fn advice(&self) -> &'static str {
        match self {
            // The reason for the group's rejection carries its own advice.
            ServerError::Start(StartError::Join { source, .. })
                if let proto::Error::Refused { reason, .. } = &**source =>
            {
                let known =
                    proto::reason::find(reason).filter(|known| known.name != proto::reason::MEMBERSHIP_REFUSED.name);
                known.map(|known| known.advice).unwrap_or_default()
            }
            ServerError::Start(StartError::Join { .. }) => {
                "check that the replica given to --join is up, and that no firewall blocks its port"
            }
            _ => "",
        }
    }
}
