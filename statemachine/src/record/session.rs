//! Client records: sessions, locks, user keys and request ids.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::encoding::extension::Extension;
use crate::id::*;

/// A client's session. Keep-alives stay in the leader's memory; only the session's end is a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub owner: String,
    pub ttl_ms: u64,
    pub opened_clock_ms: u64,
    /// Names of the locks that the session holds or waits for.
    pub locks: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    pub holder: Option<Holder>,
    pub waiters: VecDeque<SessionId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    pub session: SessionId,
    pub token: Token,
}

/// The value of a client-written key under `/user/`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserKey {
    pub value: Bytes,
    /// The session whose end deletes the key; 0 = none.
    pub session: SessionId,
    /// Its creator. `None` if it is shared, as in an open cluster and below level 7.
    #[serde(with = "Extension::<257>")]
    pub owner: Option<String>,
}

/// What the request with this id did, so that a repeat gets the same reply and has no new effect. Stored only with an
/// accepted command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Digest of the command's body: the same id with another body is refused.
    pub body: u128,
    pub reply: StoredReply,
    /// Five-minute bucket of cluster time; the id may be forgotten `request_keep_ms` after it.
    pub bucket: u32,
    /// The clock that made the id had jumped ahead.
    #[serde(with = "Extension::<4>")]
    pub ahead: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoredReply {
    Done,
    Job(JobId),
    Session(SessionId),
    /// The token if the lock was granted; `None` if the session waits for it.
    Lock(Option<Token>),
}
