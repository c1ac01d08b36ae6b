//! Keys that clients write themselves, below `/user/`, as etcd's `put`, `del` and `txn` do. A key can belong to a
//! session, which etcd calls a lease: then it ends with it.
//!
//! In a secure cluster a key is its creator's. Others do not see it, unless it has a session. Then they see it without
//! its value, because etcd's locks and elections queue by such keys, and would otherwise have one holder for each user.

use bytes::Bytes;

use crate::auth::redaction::Reader;
use crate::command::context::Ctx;
use crate::command::txn::{Compare, KeyAccess, Operand, Relation};
use crate::command::{Code, Rejection};
use crate::event::{Change, Event};
use crate::id::SessionId;
use crate::keyspace::{KeyRange, Kv};
use crate::record::{Role, UserKey, Versioned};
use crate::state::{Index, State};

/// The folder of these keys.
pub const USER_PREFIX: &str = "/user/";
/// Maximum number of keys. One command may delete them all, which watchers receive in one message.
pub(crate) const MAX_KEYS: usize = 20_000;
/// Maximum bytes of all keys and their values.
pub(crate) const MAX_TOTAL_BYTES: u64 = 128 << 20;

/// Whose keys a caller may read and change, beside the shared ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyRights<'a> {
    Nobody,
    User(&'a str),
    All,
}

impl KeyRights<'_> {
    pub(crate) fn covers(self, key: &UserKey) -> bool {
        key.owner.as_deref().is_none_or(|owner| self == Self::All || self == KeyRights::User(owner))
    }

    /// The key as the caller sees it.
    pub(crate) fn view(self, key: &str, record: &Versioned<UserKey>) -> Option<Kv> {
        let kv = Kv::from_user_key(key.to_owned(), record);
        if self.covers(&record.value) {
            return Some(kv);
        }
        if kv.session == SessionId(0) { None } else { Some(Kv { value: Bytes::new(), ..kv }) }
    }

    /// Refuses another user's key.
    pub(crate) fn check(self, state: &State, key: &str) -> Result<(), Rejection> {
        let Some(record) = state.user_keys.get(&key.to_owned()) else { return Ok(()) };
        if self.covers(&record.value) {
            return Ok(());
        }
        let owner = record.value.owner.as_deref().unwrap_or_default();
        Err(Rejection::new(Code::NotOwner, format!("key {:?} is {owner}'s", crate::text::clip(key))))
    }
}

impl Compare {
    pub(crate) fn holds(&self, state: &State, rights: KeyRights<'_>) -> bool {
        let mut keys = state.visible_keys_in(&self.span, rights).peekable();
        match keys.peek() {
            None => self.fits(None),
            Some(_) => keys.all(|kv| self.fits(Some(&kv))),
        }
    }

    fn fits(&self, record: Option<&Kv>) -> bool {
        let number =
            |of: fn(&Kv) -> u64, operand: i64| i64::try_from(record.map_or(0, of)).unwrap_or(i64::MAX).cmp(&operand);
        let order = match &self.to {
            Operand::Version(operand) => number(|record| record.version.into(), *operand),
            Operand::CreateRevision(operand) => number(|record| record.create_rev.0, *operand),
            Operand::ModRevision(operand) => number(|record| record.mod_rev.0, *operand),
            Operand::Session(operand) => number(|record| record.session.0, *operand),
            Operand::Value(operand) => match record {
                Some(record) => record.value.cmp(operand),
                None => return false,
            },
        };
        match self.is {
            Relation::Equal => order.is_eq(),
            Relation::Greater => order.is_gt(),
            Relation::Less => order.is_lt(),
            Relation::NotEqual => order.is_ne(),
        }
    }
}

impl State {
    /// Clients' own keys in this span, in order.
    pub(crate) fn user_keys_in<'a>(
        &'a self,
        span: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a String, &'a Versioned<UserKey>)> {
        let rows = self.user_keys.range(span.first().to_owned()..);
        rows.skip_while(move |(key, _)| key.as_bytes() < &span.key[..]).take_while(move |(key, _)| span.has(key))
    }

    pub(crate) fn visible_keys_in<'a>(&'a self, span: &'a KeyRange, rights: KeyRights<'a>) -> impl Iterator<Item = Kv> {
        self.user_keys_in(span).filter_map(move |(key, record)| rights.view(key, record))
    }

    /// Without a reader, as in an open cluster, nothing is hidden.
    pub(crate) fn key_rights<'a>(&self, reader: Option<Reader<'a>>) -> KeyRights<'a> {
        match reader {
            Some(Reader { name, role }) if role.min(self.role_of(name)) < Role::Admin => KeyRights::User(name),
            _ => KeyRights::All,
        }
    }

    /// What a transaction of this caller may use.
    pub fn key_access(&self, reader: Option<Reader<'_>>) -> KeyAccess {
        if reader.is_none() || !self.is_closed_by_default() {
            return KeyAccess::Shared;
        }
        if self.key_rights(reader) == KeyRights::All { KeyAccess::All } else { KeyAccess::Own }
    }

    /// Refuses a read of one key that the reader cannot see, which would otherwise seem not to exist.
    pub fn check_key_visible(&self, reader: Option<Reader<'_>>, key: &str) -> Result<(), Rejection> {
        let has_session = self.user_keys.get(&key.to_owned()).is_some_and(|it| it.value.session != SessionId(0));
        if has_session { Ok(()) } else { self.key_rights(reader).check(self, key) }
    }

    /// The keys that are deleted when this session ends.
    pub fn keys_of_session(&self, id: SessionId) -> Vec<String> {
        let keys = self.index.leased.range((id, String::new())..).take_while(|(session, _)| *session == id);
        keys.map(|(_, key)| key.clone()).collect()
    }

    /// Writes the key, or deletes it.
    pub(crate) fn set_user_key(&mut self, ctx: &mut Ctx<'_>, key: &str, value: Option<UserKey>) {
        let key = key.to_owned();
        let before = self.user_keys.get(&key).cloned();
        let now = value.map(|value| match before.clone() {
            Some(known) => {
                let mut record = Versioned { value, ..known };
                record.bump(ctx.rev);
                record
            }
            None => Versioned::new(ctx.rev, value),
        });
        if let Some(record) = &before {
            self.index.count_user_key(&key, &record.value, false);
        }
        match &now {
            Some(record) => {
                self.index.count_user_key(&key, &record.value, true);
                self.user_keys.insert(key.clone(), record.clone());
            }
            None => drop(self.user_keys.remove(&key)),
        }
        if before.is_some() || now.is_some() {
            ctx.emit(Change::UserKey { key, before: before.map(Box::new), now: now.map(Box::new) });
        }
    }
}

/// Bytes of a key with its value.
pub(crate) fn size(key: &str, value: &Bytes) -> u64 {
    (key.len() as u64).saturating_add(value.len() as u64)
}

impl Index {
    /// Counts a key that is written, or the record that this replaces.
    pub(crate) fn count_user_key(&mut self, key: &str, record: &UserKey, is_new: bool) {
        let (bytes, place) = (size(key, &record.value), (record.session, key.to_owned()));
        match is_new {
            true => self.user_bytes = self.user_bytes.saturating_add(bytes),
            false => self.user_bytes = self.user_bytes.saturating_sub(bytes),
        }
        match is_new && record.session != SessionId(0) {
            true => drop(self.leased.insert(place)),
            false => drop(self.leased.remove(&place)),
        }
    }
}

impl Event {
    /// Bytes of the values that it holds.
    pub(crate) fn value_bytes(&self) -> u64 {
        let Change::UserKey { before, now, .. } = &self.what else { return 0 };
        [before, now].into_iter().flatten().map(|record| record.value.value.len() as u64).sum()
    }
}
