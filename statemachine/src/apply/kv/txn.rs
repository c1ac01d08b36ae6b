//! Txn: reads and writes clients' own keys. Each key changes at most once, since all changes share a revision.
//!
//! Refuses INVALID_SPEC (a read-only key, or one that changes twice), NOT_FOUND (a put keeps a field of a missing key),
//! NOT_OWNER (it names another user's key), SESSION_UNKNOWN, LIMIT. Emits the keys.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::command::context::{Ctx, unknown_session};
use crate::command::txn::{KeyAccess, KeyOp, Txn, TxnReply};
use crate::command::{Code, Rejection, Reply};
use crate::id::SessionId;
use crate::keyspace::Kv;
use crate::keyspace::user_keys::{KeyRights, MAX_KEYS, MAX_TOTAL_BYTES, USER_PREFIX, size};
use crate::record::UserKey;
use crate::state::State;

/// Most comparisons, and most operations of either list.
const MAX_OPS: usize = 128;
/// Longest key, in bytes.
const MAX_KEY_BYTES: usize = 512;
/// Largest value, in bytes.
const MAX_VALUE_BYTES: usize = 3 << 19;
/// Most keys that the reads of a transaction find, and most bytes of them: each replica collects them while it applies
/// the entry.
const MAX_READ_KEYS: usize = 10_000;
const MAX_READ_BYTES: u64 = 16 << 20;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, txn: &Txn) -> Result<Reply, Rejection> {
    let most = [txn.compares.len(), txn.then.len(), txn.otherwise.len()].into_iter().max().unwrap_or(0);
    if most > MAX_OPS {
        return Err(Rejection::new(
            Code::Limit,
            format!("a list of the transaction has {most} parts, the limit is {MAX_OPS}"),
        ));
    }
    let rights = match txn.access {
        // A secure cluster's backup may have been restored as an open one.
        KeyAccess::Shared if state.people.is_empty() => KeyRights::All,
        KeyAccess::Shared => KeyRights::Nobody,
        KeyAccess::Own => KeyRights::User(ctx.actor),
        KeyAccess::All => KeyRights::All,
    };
    let succeeded = txn.compares.iter().all(|compare| compare.holds(state, rights));
    let ops = if succeeded { &txn.then } else { &txn.otherwise };
    check(state, ops, rights)?;
    let creator = if txn.access == KeyAccess::Shared { None } else { Some(ctx.actor) };
    let found = ops.iter().map(|op| run(state, ctx, op, rights, creator)).collect();
    let rev = if ctx.changes.is_empty() { state.meta.rev } else { ctx.rev };
    Ok(Reply::Txn(TxnReply { succeeded, rev, found }))
}

fn check(state: &State, ops: &[KeyOp], rights: KeyRights<'_>) -> Result<(), Rejection> {
    let is_deleted = |key: &str| ops.iter().any(|op| matches!(op, KeyOp::Delete(span) if span.has(key)));
    let (mut written, mut reads, mut read_bytes) = (BTreeSet::new(), 0, 0u64);
    let (mut keys, mut bytes) = (state.user_keys.len(), state.index.user_bytes);
    for op in ops {
        match op {
            KeyOp::Get(span) => {
                for kv in state.visible_keys_in(span, rights).take(MAX_READ_KEYS + 1) {
                    reads += 1;
                    read_bytes = read_bytes.saturating_add(size(&kv.key, &kv.value));
                }
            }
            KeyOp::Delete(span) if span.end.is_empty() => rights.check(state, span.first())?,
            KeyOp::Delete(_) => {}
            KeyOp::Put { key, value, session } => {
                rights.check(state, key)?;
                if is_deleted(key) || !written.insert(key) {
                    let detail = format!("key {:?} would change twice at once", crate::text::clip(key));
                    return Err(Rejection::new(Code::InvalidSpec, detail));
                }
                check_put(state, key, value.as_ref(), *session)?;
                let known = state.user_keys.get(key).map(|record| &record.value.value);
                keys += usize::from(known.is_none());
                if let Some(value) = value {
                    let before = known.map_or(0, |value| size(key, value));
                    bytes = bytes.saturating_sub(before).saturating_add(size(key, value));
                }
            }
        }
    }
    let limit = |what: String| Err(Rejection::new(Code::Limit, what));
    if reads > MAX_READ_KEYS || read_bytes > MAX_READ_BYTES {
        return limit(format!("a transaction reads at most {MAX_READ_KEYS} keys with {MAX_READ_BYTES} bytes"));
    }
    if written.is_empty() || keys <= MAX_KEYS && bytes <= MAX_TOTAL_BYTES {
        return Ok(());
    }
    limit(format!(
        "there would be {keys} keys with {bytes} bytes below {USER_PREFIX}, the limits are {MAX_KEYS} and {MAX_TOTAL_BYTES}"
    ))
}

fn check_put(state: &State, key: &str, value: Option<&Bytes>, session: Option<SessionId>) -> Result<(), Rejection> {
    if !key.starts_with(USER_PREFIX) || key.len() > MAX_KEY_BYTES {
        let detail =
            format!("a key begins with {USER_PREFIX} and has at most {MAX_KEY_BYTES} bytes, not {}", key.len());
        return Err(Rejection::new(Code::InvalidSpec, detail));
    }
    if let Some(value) = value.filter(|value| value.len() > MAX_VALUE_BYTES) {
        let detail = format!("the value has {} bytes, the limit is {MAX_VALUE_BYTES}", value.len());
        return Err(Rejection::new(Code::Limit, detail));
    }
    if (value.is_none() || session.is_none()) && !state.user_keys.contains(&key.to_owned()) {
        return Err(Rejection::new(Code::NotFound, format!("there is no key {key:?}")));
    }
    match session {
        Some(id) if id != SessionId(0) && !state.sessions.contains(&id) => Err(unknown_session(id)),
        _ => Ok(()),
    }
}

/// Returns what the operation found. A deletion passes over other users' keys.
fn run(state: &mut State, ctx: &mut Ctx<'_>, op: &KeyOp, rights: KeyRights<'_>, creator: Option<&str>) -> Vec<Kv> {
    match op {
        KeyOp::Get(span) => state.visible_keys_in(span, rights).collect(),
        KeyOp::Delete(span) => {
            let covered = state.user_keys_in(span).filter(|(_, record)| rights.covers(&record.value));
            let found: Vec<Kv> = covered.map(|(key, record)| Kv::from_user_key(key.clone(), record)).collect();
            found.iter().for_each(|kv| state.set_user_key(ctx, &kv.key, None));
            found
        }
        KeyOp::Put { key, value, session } => {
            let before = state.user_keys.get(key).cloned();
            let new = UserKey { value: Bytes::new(), session: SessionId(0), owner: creator.map(str::to_owned) };
            let mut record = before.as_ref().map_or(new, |before| before.value.clone());
            record.value = value.clone().unwrap_or(record.value);
            record.session = session.unwrap_or(record.session);
            state.set_user_key(ctx, key, Some(record));
            Vec::from_iter(before.map(|before| Kv::from_user_key(key.clone(), &before)))
        }
    }
}
