//! Keeps a running cluster at [`FLOOR`] or above, so that only `apply` has to know the older feature levels.
//!
//! A state is below the floor if an older release stored it, or while a replica replays the start of the log. Such a
//! replica replays and votes, but serves nobody (`auth::layer`). If it is elected, it raises the level before its
//! leadership begins (`leadership`). An older release stops at that entry, so the replica first asks its peers, both at
//! its start and before it proposes the entry.

use std::collections::BTreeMap;

use statemachine::FLOOR;
use tonic::Code;
use vocabulary::release::PREVIOUS;

use crate::raft::transport::pool::Pool;
use crate::raft::types::Peer;

/// Why a replica must not take its group to the floor.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FloorError {
    #[error(
        "the replica at {addr} is older than {PREVIOUS}, and cannot run beside this version. To keep the cluster as it \
         is, start this replica with its former version. To upgrade, stop all replicas, install this version on every \
         replica and node, and start them again"
    )]
    OldPeer { addr: String },
    #[error(
        "the replica at {addr} has another join token, and replicas now need the same. Copy the file join-token from the \
         directory of the replica whose token the agents use to the others, and start them again"
    )]
    OtherToken { addr: String },
}

/// Checks that the members that answer can follow this replica to the floor. One that is down and too old stops by
/// itself when it returns.
pub(crate) async fn check_peers(pool: &Pool, members: &BTreeMap<u64, Peer>) -> Result<(), FloorError> {
    let others = members.iter().filter(|(id, _)| **id != pool.me());
    futures::future::try_join_all(others.map(|(id, peer)| check_peer(pool, *id, peer))).await?;
    Ok(())
}

async fn check_peer(pool: &Pool, id: u64, peer: &Peer) -> Result<(), FloorError> {
    let addr = peer.api_addr.clone();
    match pool.supported_level(id, peer).await {
        Ok(level) if level < FLOOR => Err(FloorError::OldPeer { addr }),
        Err(status) if status.code() == Code::Unauthenticated => Err(FloorError::OtherToken { addr }),
        _ => Ok(()),
    }
}
