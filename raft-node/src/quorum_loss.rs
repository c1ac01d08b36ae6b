//! Creates a new group from a surviving replica after a permanent loss of quorum. Like a restored backup
//! ([`backup::restore`]), it is a new generation. Entries that were committed without this replica are lost.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::BoxFuture;
use proto::{Patience, Secret, v1};
use statemachine::storage::snapshot;
use trust::Tls;

use crate::auth::ca_key;
use crate::backup::{self, BackupError, Restore, Restored};
use crate::data_dir::identity::{DataDir, Identity, IdentityError};
use crate::data_dir::members_file;
use crate::files::uploads::store;
use crate::raft::transport::peer_discovery;
use crate::replica::Peer;
use crate::runtime::blocking;
use crate::server;
use crate::startup::options::{Mode, Options, StartError, group_client};
use crate::startup::recovery::{self, LocalRecovery};

/// How long another member of the old group has to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum SurvivorError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error("replica {replica} of the old group runs at {addr}, and would keep running alongside the new group")]
    Alive { replica: u64, addr: String },
    #[error("{} does not contain this replica's address", .0.display())]
    NoAddress(PathBuf),
    #[error("{what}: {source}")]
    Io { what: String, source: std::io::Error },
}

/// What the new group began with, and what is uncertain about it.
pub struct RecoveryReport {
    pub restored: Restored,
    pub peer: Peer,
    /// Log index and wall time (Unix ms) of the survivor's last entry.
    pub last_index: u64,
    pub last_wall_ms: i64,
    /// Entries at the end of its log that the survivor did not know to be committed. The new group keeps them.
    pub unsure: u64,
    /// Why the log could not be read. The state is then older than the survivor's last entry.
    pub lost_log: Option<StartError>,
    /// The other members that the survivor knew.
    pub others: Vec<(u64, Peer)>,
}

/// Creates a single-replica group in `new` from the stopped replica in `dir`, which keeps its files but can never run
/// again. With `opens`, a secure cluster becomes an open one, without its CA key.
pub fn recover<'a>(dir: &'a Path, new: &'a Path, opens: bool) -> BoxFuture<'a, Result<RecoveryReport, SurvivorError>> {
    Box::pin(async move {
        if !dir.is_dir() {
            return Err(IdentityError::NoReplica(dir.to_owned()).into());
        }
        let home = DataDir::lock(dir)?;
        let identity = home.identity()?.ok_or_else(|| IdentityError::NoReplica(dir.to_owned()))?;
        let mut members = members_file::load_members(&home);
        let noted = members.remove(&identity.replica);
        let peer = server::last_peer(dir).map_err(BackupError::from)?.or(noted);
        let peer = peer.ok_or_else(|| SurvivorError::NoAddress(dir.to_owned()))?;
        let others: Vec<(u64, Peer)> = members.into_iter().collect();
        let tls = ca_key::load_key(dir)?.map(|keys| keys.tls);
        ensure_others_stopped(identity, &others, tls).await?;
        check_new(new)?;

        let options = Options::new(dir.to_owned(), &peer.peer_addr, &peer.api_addr, Mode::Resume);
        let LocalRecovery { shared, unsure, lost_log } = recovery::recover_all(&options, &home, identity).await?;
        let state = shared.state();
        let (last_index, last_wall_ms) = (state.meta.applied.index, state.meta.wall_ms);
        // Stage inside the new directory, since a service account may not be able to write to its parent.
        let copies = new.join("copy.unfinished");
        let (staging, from, to, at) = (copies.clone(), dir.to_owned(), new.to_owned(), peer.clone());
        let written = blocking(move || {
            let io = |source| SurvivorError::Io { what: staging.display().to_string(), source };
            let image = shared.image().ok_or_else(|| io(std::io::Error::other("the image is closed")))?;
            fs::create_dir_all(&staging).map_err(io)?;
            backup::close_to_others(&staging)?;
            let copy = snapshot::write(&staging, state, &image).map_err(BackupError::from)?;
            let uploads = std::path::absolute(from.join(store::DIR)).map_err(io)?;
            std::os::unix::fs::symlink(uploads, copy.dir().join(store::DIR)).map_err(io)?;
            let wanted = Restore { backup: copy.dir(), dir: &to, peer: at, generation: None, opens };
            let restored = Restored { keeps_token: true, ..backup::restore(&wanted)? };
            server::inherit(&from, &to).map_err(BackupError::from)?;
            if !opens {
                ca_key::inherit(&from, &to).map_err(io)?;
            }
            Ok::<_, SurvivorError>(restored)
        });
        let restored = written.await.map_err(|error| SurvivorError::Io {
            what: "the new group's directory".to_owned(),
            source: std::io::Error::other(error),
        });
        let _ = fs::remove_dir_all(&copies);
        let restored = restored??;
        peer_discovery::note_replaced(&home, new)?;
        Ok(RecoveryReport { restored, peer, last_index, last_wall_ms, unsure, lost_log, others })
    })
}

/// Refuses if another member of the old group runs: two groups of one cluster would both give work to its machines.
async fn ensure_others_stopped(
    identity: Identity,
    others: &[(u64, Peer)],
    tls: Option<Tls>,
) -> Result<(), SurvivorError> {
    let probes =
        others.iter().map(|(replica, peer)| (replica, peer, tls.clone())).map(|(replica, peer, tls)| async move {
            let client = group_client(&peer.api_addr, &identity.cluster.to_string(), &Secret::default(), tls).ok()?;
            let client = client.with_patience(Patience { call: PROBE_TIMEOUT, attempt: PROBE_TIMEOUT });
            let status = client.status(v1::StatusRequest {}).await.ok()?;
            (status.replica_id == *replica)
                .then(|| SurvivorError::Alive { replica: *replica, addr: peer.api_addr.clone() })
        });
    futures::future::join_all(probes).await.into_iter().flatten().next().map_or(Ok(()), Err)
}

/// Makes the new group's directory, and refuses one that is not empty.
fn check_new(dir: &Path) -> Result<(), SurvivorError> {
    let home = DataDir::lock(dir)?;
    if let Some(Identity { cluster, replica, .. }) = home.identity()? {
        return Err(BackupError::InUse { dir: dir.to_owned(), cluster, replica }.into());
    }
    Ok(home.check_empty()?)
}
