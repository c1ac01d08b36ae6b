//! A key-value pair with its revisions.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::*;
use crate::record::*;

/// A key with its value and revisions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kv {
    pub key: String,
    /// JSON, unless a client wrote it.
    pub value: Bytes,
    pub create_rev: Revision,
    pub mod_rev: Revision,
    /// Changes since the key was created; 1 for a new one.
    pub version: u32,
    /// The session whose end deletes this key; 0 = none.
    pub session: SessionId,
}

impl Kv {
    pub(crate) fn from_user_key(key: String, record: &Versioned<UserKey>) -> Self {
        let (create_rev, mod_rev, version) = revisions_of(record);
        Self { key, value: record.value.value.clone(), create_rev, mod_rev, version, session: record.value.session }
    }
}

/// Create revision, last revision, version.
pub(super) type KeyRevisions = (Revision, Revision, u32);

pub(super) fn revisions_of<T>(record: &Versioned<T>) -> KeyRevisions {
    (record.create_rev, record.mod_rev, record.version)
}
