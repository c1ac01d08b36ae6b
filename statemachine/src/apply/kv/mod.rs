//! Commands of the etcd-like store: transactions, sessions, locks and compaction.

pub(super) mod compact;
pub(super) mod lock;
pub(super) mod session;
pub(super) mod txn;
