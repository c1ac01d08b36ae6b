//! Queries the feature level that each replica supports, and raises the group's level.
//!
//! A release that stores or returns anything new has its own level. Until an operator raises the group to it, each
//! replica can be downgraded. Afterwards an older binary stops at the entry that raised the level.

use std::time::Duration;

use statemachine::{Cmd, Command, LEVEL};

use crate::proposer::ProposeError;
use crate::replica::{Peer, Replica};

/// The highest level that this binary supports.
pub const SUPPORTED_LEVEL: u16 = LEVEL;
/// How long the founder of a group waits until it leads.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);

/// The highest level that one replica supports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SupportedLevel {
    pub id: u64,
    pub peer: Peer,
    /// `None`: the replica does not answer.
    pub level: Option<u16>,
}

/// Why the level was not raised.
#[derive(Debug, thiserror::Error)]
pub enum LevelError {
    #[error("this replica is not the leader")]
    NotLeader,
    #[error("{0}")]
    TooOld(String),
    #[error(transparent)]
    NotProposed(#[from] ProposeError),
}

impl Replica {
    /// The level that the group uses.
    pub fn level(&self) -> u16 {
        self.applied().borrow().level
    }

    /// Queries each member's supported level.
    pub async fn known_levels(&self) -> Vec<SupportedLevel> {
        futures::future::join_all(self.members().into_iter().map(|member| self.ask_level(member.id, member.peer))).await
    }

    async fn ask_level(&self, id: u64, peer: Peer) -> SupportedLevel {
        let level = if id == self.id() { Some(LEVEL) } else { self.pool().supported_level(id, &peer).await.ok() };
        SupportedLevel { id, peer, level }
    }

    /// Refuses a new replica whose program is too old for the group. One that does not answer yet is admitted: if it is
    /// too old, it stops by itself.
    pub async fn admit_program(&self, id: u64, peer: &Peer) -> Result<(), LevelError> {
        let level = self.level();
        match self.pool().supported_level(id, peer).await {
            Ok(knows) if knows < level => Err(LevelError::TooOld(format!(
                "the group uses feature level {level}, but replica {id} supports only {knows}: upgrade it"
            ))),
            _ => Ok(()),
        }
    }

    /// Raises the group to `level`. Refused if a member does not answer, or its program is too old. A lower level than
    /// the group's changes nothing.
    pub async fn raise_level(&self, level: u16) -> Result<(), LevelError> {
        self.raise_level_with(level, None).await
    }

    /// Like [`Replica::raise_level`]. The entry that raises the level has the command `first`.
    pub(crate) async fn raise_level_with(&self, level: u16, first: Option<Command>) -> Result<(), LevelError> {
        if level > LEVEL {
            let what = format!("level {level} was requested, but the leader supports only {LEVEL}: upgrade it first");
            return Err(LevelError::TooOld(what));
        }
        if !self.is_leader() {
            return Err(LevelError::NotLeader);
        }
        // No member may join between this check and the entry that raises the level.
        let _turn = self.inner.changes.turn().await;
        let known = self.known_levels().await;
        if let Some(what) = known.iter().find_map(|replica| too_old(replica, level)) {
            return Err(LevelError::TooOld(what));
        }
        if let Some(body) = first {
            self.proposer().propose_at(Cmd { request: None, actor: String::new(), body }, level).await?;
        }
        for (replica, knows) in known.into_iter().filter_map(|replica| Some((replica.id, replica.level?))) {
            // A replica that is downgraded later can read this command, and stops at the level that its entry names.
            let body = Command::Member { replica, level: knows };
            self.proposer().propose_at(Cmd { request: None, actor: "operator".to_owned(), body }, level).await?;
        }
        tracing::info!(level, "raised the feature level; replicas that do not support it will stop");
        Ok(())
    }

    /// Raises a newly founded group to the newest level: a group of one has no older program to wait for.
    pub(crate) async fn begin_at_newest_level(&self) {
        let mut leadership = self.leadership();
        let leads = tokio::time::timeout(BOOTSTRAP_TIMEOUT, leadership.wait_for(Option::is_some))
            .await
            .map(|found| found.is_ok());
        if leads != Ok(true) {
            tracing::warn!("no leader was found in time: run ares cluster level {LEVEL} to enable all features");
            return;
        }
        if let Err(error) = self.raise_level(LEVEL).await {
            tracing::warn!(%error, "the group stays at the previous release's feature level: ares cluster level {LEVEL} raises it");
        }
    }
}

fn too_old(replica: &SupportedLevel, level: u16) -> Option<String> {
    let SupportedLevel { id, peer, level: knows } = replica;
    match knows {
        Some(knows) if *knows >= level => None,
        Some(knows) => Some(format!("replica {id} at {} supports only level {knows}: upgrade it first", peer.api_addr)),
        None => Some(format!(
            "replica {id} at {} is not responding, so its version is unknown: start it, or remove it with ares \
             cluster remove {id}",
            peer.api_addr
        )),
    }
}
