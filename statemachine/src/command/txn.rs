//! The request and reply of a transaction on clients' own keys.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{Revision, SessionId};
use crate::keyspace::{KeyRange, Kv};

/// What a client does with these keys, all at once: `then` if all comparisons hold, and else `otherwise`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    pub compares: Vec<Compare>,
    pub then: Vec<KeyOp>,
    pub otherwise: Vec<KeyOp>,
}

/// Holds if each key of the span stands in this relation to the operand. If there is none, it is judged as one with
/// zeros and without a value.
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
    /// What is absent stays as it is.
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
    /// Of the keys that were written, or else the newest one.
    pub rev: Revision,
    /// For each operation the keys of its span, as they were before it.
    pub found: Vec<Vec<Kv>>,
}
