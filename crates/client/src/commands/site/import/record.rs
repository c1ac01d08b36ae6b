//! The lines of Slurm's files, and what became of each of their settings.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Display;

use crate::exit::Failure;

/// What a line describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Cluster,
    Node,
    NodeSet,
    DownNodes,
    Frontend,
    Partition,
    Gres,
    Cgroup,
    Account,
    User,
    Qos,
    /// Not a line: the defaults that the files leave in effect.
    Implied,
}

/// Ordered by how much attention a setting needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Lost,
    Unknown,
    Translated,
    Irrelevant,
}

#[derive(Debug)]
pub(super) struct Record {
    pub kind: Kind,
    pub file: String,
    pub line: usize,
    /// The account above an account or user, in lower case.
    pub parent: String,
    /// Never empty. The first one names the node, partition, account, user or QOS.
    pub settings: Vec<Setting>,
}

#[derive(Debug)]
pub(super) struct Setting {
    /// As written.
    pub key: String,
    pub value: String,
    /// The key's usual spelling, in lower case. Each resource of a TRES list is a setting, such as `grptres/cpu`.
    pub id: String,
    /// Several if it applies to several objects, or only a part of it is lost.
    findings: RefCell<BTreeSet<(Verdict, String)>>,
}

impl Record {
    pub fn head(&self) -> &Setting {
        &self.settings[0]
    }

    pub fn name(&self) -> &str {
        &self.head().value
    }

    /// Whether it has the defaults for the nodes or partitions that follow.
    pub fn is_default(&self) -> bool {
        self.name().eq_ignore_ascii_case("default")
    }

    pub fn get(&self, id: &str) -> Option<&Setting> {
        self.settings.iter().rfind(|setting| setting.id == id)
    }

    pub fn error(&self, what: impl Display) -> Failure {
        Failure::usage(format!("{}, line {}: {what}", self.file, self.line))
    }
}

pub(super) fn of_kind(records: &[Record], kind: Kind) -> impl Iterator<Item = &Record> {
    records.iter().filter(move |record| record.kind == kind)
}

/// The setting in effect, where later records override earlier ones.
pub(super) fn effective<'a>(records: &[&'a Record], id: &str) -> Option<&'a Setting> {
    records.iter().rev().find_map(|record| record.get(id))
}

impl Setting {
    pub fn new(key: &str, value: &str, id: String) -> Self {
        Self { key: key.to_owned(), value: value.to_owned(), id, findings: RefCell::default() }
    }

    /// Whether the value is one of these, in any case.
    pub fn is(&self, values: &[&str]) -> bool {
        values.iter().any(|value| value.eq_ignore_ascii_case(&self.value))
    }

    /// The entries of a comma-separated value.
    pub fn items(&self) -> impl Iterator<Item = &str> {
        self.value.split(',').map(str::trim).filter(|item| !item.is_empty())
    }

    /// Whether the list has this entry, in any case.
    pub fn has_item(&self, item: &str) -> bool {
        self.items().any(|own| own.eq_ignore_ascii_case(item))
    }

    /// The value without the name of its resource: `4` of `cpu=4`.
    pub fn amount(&self) -> &str {
        self.value.rsplit('=').next().unwrap_or_default().trim()
    }

    pub fn note(&self, verdict: Verdict, note: impl Into<String>) {
        self.findings.borrow_mut().insert((verdict, note.into()));
    }

    pub fn translated(&self, into: impl Into<String>) {
        self.note(Verdict::Translated, into);
    }

    pub fn irrelevant(&self, why: impl Into<String>) {
        self.note(Verdict::Irrelevant, why);
    }

    pub fn lost(&self, alternative: impl Into<String>) {
        self.note(Verdict::Lost, alternative);
    }

    /// The most serious first.
    pub fn findings(&self) -> Vec<(Verdict, String)> {
        self.findings.borrow().iter().cloned().collect()
    }
}
