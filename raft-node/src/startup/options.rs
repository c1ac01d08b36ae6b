//! Startup options and errors.

use std::path::PathBuf;

use proto::Secret;
use statemachine::storage::Cause;
use trust::{AllowedAccounts, Ca, Tls};

use crate::data_dir::identity::IdentityError;
use crate::log;
use crate::raft::election_timeout::ElectionTimeout;
use crate::raft::openraft_config;

/// A replica's startup options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The replica's own directory.
    pub dir: PathBuf,
    /// Raft's own address, `host:port`; port 0 takes a free one.
    pub peer_listen: String,
    /// The address under which others reach it, if that differs from `peer_listen`.
    pub peer_advertise: Option<String>,
    /// The address at which others reach this replica's API.
    pub api_addr: String,
    /// Where callers reach its service listener, if its own certificate must cover that.
    pub service_addr: Option<String>,
    pub mode: Mode,
    /// The cluster's join token, which replicas show to each other.
    pub join_token: Secret,
    /// Allows addresses beyond loopback in an open cluster.
    pub insecure: bool,
    /// Whether the cluster is secure, or is to be bootstrapped as secure.
    pub secure: bool,
    /// The CA fingerprint, needed to join a secure cluster.
    pub ca: Option<Ca>,
    pub allowed_accounts: AllowedAccounts,
    /// Accepts a copied or restored directory as the replica's own, even if it lacks acknowledged writes.
    pub accept_copy: bool,
    /// Log entries between two snapshots.
    pub snapshot_entries: u64,
    pub election_timeout: ElectionTimeout,
    pub log: log::Options,
}

impl Options {
    /// The defaults, for a replica in `dir`.
    pub fn new(dir: PathBuf, peer_listen: &str, api_addr: &str, mode: Mode) -> Self {
        Self {
            dir,
            peer_listen: peer_listen.to_owned(),
            peer_advertise: None,
            api_addr: api_addr.to_owned(),
            service_addr: None,
            mode,
            join_token: Secret::default(),
            insecure: false,
            secure: false,
            ca: None,
            allowed_accounts: AllowedAccounts::All,
            accept_copy: false,
            snapshot_entries: openraft_config::SNAPSHOT_ENTRIES,
            election_timeout: ElectionTimeout::DEFAULT,
            log: log::Options::default(),
        }
    }
}

/// How the replica comes into its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Founds a group of one in an empty directory. Refused in any other.
    Bootstrap,
    /// Joins the group through `addr`, any replica's API address. The directory must be empty or this replica's own.
    Join { addr: String },
    /// Continues from its directory.
    Resume,
}

/// Why a replica did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Floor(#[from] crate::floor::FloorError),
    #[error(transparent)]
    Log(#[from] log::LogError),
    #[error(transparent)]
    Storage(#[from] statemachine::storage::StorageError),
    #[error("peer address {addr}: {what}")]
    Listen { addr: String, what: String },
    #[error(
        "the log of replica {replica} in {} is empty, though the replica was a member. If the log is on a \
         separate disk, mount it, and start the replica again. If it is lost, the replica cannot vote safely: \
         keep the directory for inspection, remove the replica from the group, and let it join again with an \
         empty directory, as a new member",
        dir.display()
    )]
    LogLost { dir: PathBuf, replica: u64 },
    #[error(
        "neither the database nor a snapshot in {} is usable, and the log was compacted up to entry {purged}. No \
         other replica is known. If there is one, start with --join and its address; otherwise restore the \
         directory from a backup. Nothing was changed",
        dir.display()
    )]
    StateLost { dir: PathBuf, purged: u64 },
    #[error("{}: {what}", path.display())]
    Key { path: PathBuf, what: String },
    #[error("{}", removed(*replica))]
    Removed { replica: u64 },
    #[error("{}", duplicate_replica(*replica, there, here))]
    Twice { replica: u64, there: String, here: String },
    #[error("could not join through {addr}: {source}")]
    Join { addr: String, source: Box<proto::Error> },
    #[error("could not join through {addr}: {what}")]
    JoinAnswer { addr: String, what: String },
    #[error("{doing}: {what}")]
    Internal { doing: &'static str, what: String },
}

impl StartError {
    /// Whether the log lacks entries that it had, or is damaged. A failing disk does not count.
    pub(crate) fn is_lost_log(&self) -> bool {
        match self {
            StartError::Log(error) => matches!(error, log::LogError::Damaged { .. } | log::LogError::VoteLost { .. }),
            StartError::Storage(error) => matches!(error.cause, Cause::AheadOfLog { .. }),
            StartError::LogLost { .. } => true,
            _ => false,
        }
    }
}

pub(crate) fn internal(doing: &'static str) -> impl FnOnce(String) -> StartError {
    move |what| StartError::Internal { doing, what }
}

/// The error of a replica that must stop because another process has its id.
pub(crate) fn duplicate_replica(id: u64, there: &str, here: &str) -> String {
    format!(
        "replica {id} runs at {there} already, and this process at {here} has the same id: one of the two \
         directories is a copy of the other. To run it here, stop the other process first; to create a separate \
         cluster, use ares backup restore"
    )
}

/// The error of a removed replica.
pub(crate) fn removed(id: u64) -> String {
    format!(
        "replica {id} was removed from its group, and IDs are never reused: join again with an empty directory. \
         A secure cluster needs a new invitation (ares invite --replica)"
    )
}

/// Creates a client for the group at `addr`.
pub(crate) fn group_client(
    addr: &str,
    cluster: &str,
    token: &Secret,
    tls: Option<Tls>,
) -> Result<proto::Client, StartError> {
    let failed = |source| StartError::Join { addr: addr.to_owned(), source: Box::new(source) };
    let identity = proto::Identity::new(cluster, token.expose()).map_err(failed)?.trusting(tls);
    Ok(proto::Client::new(vec![addr.to_owned()], identity))
}

/// Why a replica without a key does not listen beyond loopback.
pub(crate) fn unencrypted(joins: bool) -> String {
    let way = match joins {
        true => "to add a replica to a secure cluster, use ares invite --replica",
        false => "or start it on loopback, and run ares cluster secure first",
    };
    format!("it is not a loopback address, and its traffic would be unencrypted: pass --insecure to allow it; {way}")
}
