//! The request and reply of a transaction on clients' own keys.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::encoding::extension::Extension;
use crate::id::{Revision, SessionId};
use crate::keyspace::{KeyRange, Kv};

/// An atomic transaction: runs `then` if all comparisons hold, or else `otherwise`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    pub compares: Vec<Compare>,
    pub then: Vec<KeyOp>,
    pub otherwise: Vec<KeyOp>,
    #[serde(with = "Extension::<258>")]
    pub access: KeyAccess,
}

/// The keys that a transaction may use. The leader decides it, by the caller's credential.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyAccess {
    /// Keys without an owner. New keys have none.
    #[default]
    Shared,
    /// Also the actor's keys. New keys are the actor's.
    Own,
    /// Every key, as an admin. New keys are the actor's.
    All,
}

/// Holds if every key in the span has this relation to the operand. An empty span is treated as one key with zero
/// metadata and no value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    pub span: KeyRange,
    pub is: Relation,
    pub to: Operand,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    Equal,
    Greater,
    Less,
    NotEqual,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operand {
    Version(i64),
    CreateRevision(i64),
    ModRevision(i64),
    Value(Bytes),
    Session(i64),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyOp {
    Get(KeyRange),
    /// Absent fields keep their values.
    Put {
        key: String,
        value: Option<Bytes>,
        session: Option<SessionId>,
    },
    Delete(KeyRange),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnReply {
    /// Whether the comparisons held.
    pub succeeded: bool,
    /// The revision of the writes, or the current revision if nothing was written.
    pub rev: Revision,
    /// For each operation the keys of its span, as they were before it.
    pub found: Vec<Vec<Kv>>,
}
