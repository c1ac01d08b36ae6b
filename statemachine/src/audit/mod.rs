//! The audit log: who changed what. `apply` adds a record for each accepted command that `draft` names, and
//! `node_records` for what happens to nodes.
//!
//! A record is a line of JSON and holds the SHA-256 of the line before it. So a copy of one line, kept elsewhere,
//! proves all lines before it. Lines are stored as they were written: no later release can render them differently.

mod draft;
mod node_diff;
pub(crate) mod node_records;
mod values;

pub use draft::Draft;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::record::AuditPage;
use crate::state::State;
use crate::text::{clip, utc};

/// How long a record stays, in ms of cluster time.
const RETENTION_MS: u64 = 400 * 24 * 3_600_000;
/// Maximum bytes of all records, which have about 250 each.
const MAX_LOG_BYTES: usize = 128 << 20;
/// The size at which a page is full.
const PAGE_BYTES: usize = 32 << 10;

/// One record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// From 1, without gaps.
    pub number: u64,
    /// Wall time, as RFC 3339 in UTC.
    pub time: String,
    pub user: String,
    /// What was changed, such as `tenant vision`.
    pub subject: String,
    pub change: String,
    /// For a change of nodes that no operator made: each node, with the jobs that it hit there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, Vec<u64>>,
    /// The hash of the line before; empty in the first one.
    pub before: String,
}

impl AuditEntry {
    /// `None` if the line is no record.
    pub fn read(line: &str) -> Option<Self> {
        serde_json::from_str(line).ok()
    }

    /// The nodes that the record is about.
    pub fn node_names(&self) -> impl Iterator<Item = &str> {
        let subject = self.subject.strip_prefix("node ").filter(|_| self.nodes.is_empty());
        subject.into_iter().chain(self.nodes.keys().map(String::as_str))
    }
}

/// The SHA-256 of a line without its newline, in hex.
pub fn hash(line: &str) -> String {
    hex::encode(Sha256::digest(line.as_bytes()))
}

impl State {
    /// Number of the newest record; 0 = there is none.
    pub fn last_audit_number(&self) -> u64 {
        let newest = self.audit.iter().next_back();
        newest.map_or(0, |(first, page)| first.saturating_add(u64::from(page.records)).saturating_sub(1))
    }

    /// Hash of the newest record; empty if there is none.
    pub fn last_audit_hash(&self) -> String {
        let newest = self.audit.iter().next_back().and_then(|(_, page)| page.lines.lines().next_back());
        newest.map(hash).unwrap_or_default()
    }

    /// The records after this number and from this time on, with their lines. The time is as in the records; empty =
    /// any.
    pub fn audit_entries<'a>(&'a self, after: u64, since: &'a str) -> impl Iterator<Item = (AuditEntry, &'a str)> {
        self.node_audit_entries(after, since, "")
    }

    /// Like [`Self::audit_entries`], for the node of this name; empty = all records.
    pub fn node_audit_entries<'a>(
        &'a self,
        after: u64,
        since: &'a str,
        node: &'a str,
    ) -> impl DoubleEndedIterator<Item = (AuditEntry, &'a str)> {
        // The name with its closing quote. Searching for it is far cheaper than parsing each line.
        let in_json = serde_json::Value::from(node).to_string().split_off(1);
        let in_page = in_json.clone();
        let first = self.audit.range(..=after).next_back().map_or(0, |(first, _)| *first);
        let pages = self.audit.range(first..).map(|(_, page)| &page.lines).filter(move |page| page.contains(&in_page));
        let lines = pages.flat_map(|page| page.lines()).filter(move |line| line.contains(&in_json));
        let entries = lines.filter_map(|line| Some((AuditEntry::read(line)?, line)));
        entries.filter(move |(entry, _)| {
            let is_about_node = node.is_empty() || entry.node_names().any(|name| name == node);
            entry.number > after && entry.time.as_str() >= since && is_about_node
        })
    }

    pub(crate) fn append_audit_entry(&mut self, user: &str, subject: &str, change: &str) {
        self.append_node_entry(user, subject, change, BTreeMap::new());
    }

    /// Returns the record's size in bytes.
    fn append_node_entry(
        &mut self,
        user: &str,
        subject: &str,
        change: &str,
        nodes: BTreeMap<String, Vec<u64>>,
    ) -> usize {
        let act = AuditEntry {
            number: self.last_audit_number().saturating_add(1),
            time: utc(self.meta.wall_ms),
            user: clip(user),
            subject: clip(subject),
            change: clip(change),
            nodes,
            before: self.last_audit_hash(),
        };
        let mut line = serde_json::to_string(&act).expect("a record holds only texts and numbers");
        line.push('\n');
        let (clock_ms, bytes) = (self.meta.clock_ms, line.len());
        let newest = self.audit.iter().next_back();
        let open = newest.filter(|(_, page)| page.lines.len() < PAGE_BYTES).map(|(first, _)| *first);
        match open {
            Some(first) => {
                self.audit.update(&first, |page| {
                    page.clock_ms = clock_ms;
                    page.records = page.records.saturating_add(1);
                    page.lines.push_str(&line);
                    if page.lines.len() >= PAGE_BYTES {
                        page.lines.shrink_to_fit();
                    }
                });
            }
            None => self.audit.insert(act.number, AuditPage { clock_ms, records: 1, lines: line }),
        }
        self.trim_audit_log();
        bytes
    }

    /// Drops the oldest page if it is too old, or one too many. A new record fills at most one page, so one is enough.
    fn trim_audit_log(&mut self) {
        let (pages, now_ms) = (self.audit.len(), self.meta.clock_ms);
        let is_over = |page: &AuditPage| pages > 1 && page.clock_ms.saturating_add(RETENTION_MS) < now_ms;
        let oldest = self.audit.iter().next().filter(|(_, page)| pages > MAX_LOG_BYTES / PAGE_BYTES || is_over(page));
        if let Some(first) = oldest.map(|(first, _)| *first) {
            self.audit.remove(&first);
        }
    }
}
