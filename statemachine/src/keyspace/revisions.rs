//! Reads of key ranges at the current or an earlier revision, and their changes, for etcd clients. Earlier values come
//! from the retained events.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::iter::from_fn;

use super::key::Collection;
use super::user_keys::USER_PREFIX;
use super::{KeyRange, Keyspace, Kv, number_after};
use crate::event::{Change, Compacted, Event};
use crate::id::{Revision, SessionId};

/// What an event did to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    pub key: String,
    /// `None`: the key was deleted.
    pub now: Option<Kv>,
    /// The previous value. Events record it only for clients' own keys.
    pub before: Option<Kv>,
}

impl KeyChange {
    fn is_new(&self) -> bool {
        self.now.as_ref().is_some_and(|now| now.create_rev == now.mod_rev)
    }
}

impl<'a> Keyspace<'a> {
    /// What the event did to a client's own key, if the reader sees that key.
    pub(super) fn user_key_change(&self, event: &Event) -> Option<KeyChange> {
        let Change::UserKey { key, before, now } = &event.what else { return None };
        let rights = self.state.key_rights(self.reader);
        let before = before.as_deref().and_then(|record| rights.view(key, record));
        let now = now.as_deref().and_then(|record| rights.view(key, record));
        if before.is_none() && now.is_none() { None } else { Some(KeyChange { key: key.clone(), now, before }) }
    }

    /// The keys of the span that an event changed.
    pub fn changes(&self, event: &Event, span: &KeyRange) -> Vec<KeyChange> {
        if let Change::UserKey { key, .. } = &event.what {
            return if span.has(key) { Vec::from_iter(self.user_key_change(event)) } else { Vec::new() };
        }
        if span.is_in(USER_PREFIX) {
            return Vec::new();
        }
        let changed = self.project(event).into_iter().enumerate().filter(|(_, (key, _))| span.has(key));
        let shown = changed.map(|(nth, (key, value))| {
            let (create_rev, version) = event.lives.get(nth).copied().unwrap_or((event.rev, 1));
            let (mod_rev, session) = (event.rev, SessionId(0));
            let now = value.map(|value| Kv { key: key.clone(), value, create_rev, mod_rev, version, session });
            KeyChange { key, now, before: None }
        });
        shown.collect()
    }

    /// The span's keys as of a revision, in byte order. Fails if the retained events can't reconstruct one of them.
    pub fn as_of(&self, rev: Revision, span: &KeyRange) -> Result<impl Iterator<Item = Kv> + use<'a>, Compacted> {
        let mut former = self.former(rev, span)?.into_iter().peekable();
        let (now, mut names) = (*self, self.names(span).peekable());
        let next = move || {
            let is_former = match (former.peek(), names.peek()) {
                (Some((key, _)), Some(name)) => key <= name,
                (changed, _) => changed.is_some(),
            };
            if !is_former {
                return names.next().map(|name| now.get(&name));
            }
            let (key, then) = former.next()?;
            names.next_if_eq(&key);
            Some(then)
        };
        Ok(from_fn(next).flatten())
    }

    /// The values at `rev` of keys that changed later; `None` = the key did not exist.
    fn former(&self, rev: Revision, span: &KeyRange) -> Result<BTreeMap<String, Option<Kv>>, Compacted> {
        let (mut last_seen, mut former) = (BTreeMap::new(), BTreeMap::new());
        if rev >= self.state.meta.rev {
            return Ok(former);
        }
        let floor = self.state.events_floor();
        if rev < floor {
            return Err(Compacted { floor });
        }
        for event in self.state.events_since(floor)? {
            for change in self.changes(event, span) {
                // If no event was compacted, a key without an earlier event did not exist.
                let is_before_known = change.before.is_some() || change.is_new() || floor == Revision(0);
                if event.rev <= rev {
                    last_seen.insert(change.key, change.now);
                } else if let Entry::Vacant(place) = former.entry(change.key) {
                    let then = match last_seen.remove(place.key()) {
                        Some(then) => then,
                        None if is_before_known => change.before,
                        None => return Err(Compacted { floor: event.rev }),
                    };
                    place.insert(then);
                }
            }
        }
        Ok(former)
    }

    /// Keys of the span, in order; some may not exist.
    fn names(&self, span: &KeyRange) -> Box<dyn Iterator<Item = String> + 'a> {
        let (now, span) = (*self, span.clone());
        if span.end.is_empty() {
            // Avoid scanning every key with this prefix.
            return Box::new(Some(span.first().to_owned()).filter(|key| span.has(key)).into_iter());
        }
        let (stem, meant) = (span.stem().to_owned(), span.clone());
        let folders = Collection::ALL.into_iter().filter(move |folder| meant.meets(folder.prefix()));
        let names = folders.flat_map(move |folder| {
            let rest = stem.strip_prefix(folder.prefix()).unwrap_or("");
            now.names_in(folder, rest)
        });
        Box::new(names.filter(move |key| span.has(key)))
    }

    /// The keys of a folder by their bytes.
    fn names_in(&self, folder: Collection, rest: &str) -> Box<dyn Iterator<Item = String> + 'a> {
        let keys = self.keys(folder, rest, None);
        match folder {
            // Millions of jobs may be in history: a number takes less memory than a text.
            Collection::Jobs | Collection::State | Collection::Results | Collection::JobFences => {
                let mut jobs: Vec<u64> = keys.filter_map(|key| number_after(Some(&key))).collect();
                jobs.sort_unstable_by_key(|job| place_of(*job));
                Box::new(jobs.into_iter().map(move |job| format!("{}{job}", folder.prefix())))
            }
            _ => {
                let mut names: Vec<String> = keys.map(|key| key.to_string()).collect();
                names.sort_unstable();
                names.dedup();
                Box::new(names.into_iter())
            }
        }
    }
}

/// Sorts numbers as their decimal texts: all as if they had 20 digits, and then by their length.
fn place_of(number: u64) -> (u128, u32) {
    let more = number.checked_ilog10().unwrap_or(0);
    (u128::from(number) * 10_u128.pow(19 - more), more)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sort_key_orders_numbers_like_their_decimal_text() {
        let mut numbers = [0, 1, 2, 9, 10, 11, 19, 100, 101, 110, 999, 1_000, u64::MAX, u64::MAX / 10];
        numbers.sort_unstable_by_key(|number| place_of(*number));
        assert!(numbers.map(|number| number.to_string()).is_sorted(), "{numbers:?}");
    }
}
