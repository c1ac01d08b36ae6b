//! What can be done with a table of settings.
//!
//! A table is a function with one row for each setting. The row pairs the field of the command with the stored field,
//! and says how the audit log writes it. A [`Pass`] goes through the rows and does one thing with each.

use std::fmt::Display;

use crate::record::IdlePolicy;
use crate::text::span;

/// Settings with their values, as the audit log writes them.
pub(crate) type Values = Vec<(&'static str, String)>;

pub(crate) enum Pass<'a> {
    /// Stores the fields that the command has.
    Store,
    /// Gives the command's absent fields the stored values.
    Fill,
    /// Removes from the command what equals the stored values.
    DropEqual,
    /// Lists the stored values.
    Audit(&'a mut Values),
}

impl Pass<'_> {
    /// A setting that is stored as it is given.
    pub(super) fn plain<T: Clone + PartialEq>(
        &mut self,
        key: &'static str,
        given: &mut Option<T>,
        stored: &mut T,
        text: impl Fn(T) -> String,
    ) {
        self.copy(given, stored);
        self.audit(key, text(stored.clone()));
    }

    /// Like `plain`, for a setting that is not stored until it is first given.
    pub(super) fn optional<T: Clone + PartialEq>(
        &mut self,
        key: &'static str,
        given: &mut Option<T>,
        stored: &mut Option<T>,
        text: impl Fn(Option<T>) -> String,
    ) {
        if matches!(self, Pass::Store) && given.is_some() {
            stored.clone_from(given);
        }
        if let Some(value) = stored.clone() {
            self.export(given, value);
        }
        self.audit(key, text(stored.clone()));
    }

    /// A setting that `apply` stores by a rule of its own. `value` is what is stored, in the command's terms.
    pub(super) fn derived<T: Clone + PartialEq>(
        &mut self,
        key: &'static str,
        given: &mut Option<T>,
        value: T,
        text: impl Fn(T) -> String,
    ) {
        self.export(given, value.clone());
        self.audit(key, text(value));
    }

    /// Like `plain`, without the audit log.
    pub(super) fn copy<T: Clone + PartialEq>(&mut self, given: &mut Option<T>, stored: &mut T) {
        if let (Pass::Store, Some(value)) = (&self, &given) {
            stored.clone_from(value);
        }
        self.export(given, stored.clone());
    }

    /// Like `derived`, without the audit log.
    pub(super) fn export<T: PartialEq>(&mut self, given: &mut Option<T>, value: T) {
        match self {
            Pass::Fill if given.is_none() => *given = Some(value),
            Pass::DropEqual if given.as_ref() == Some(&value) => *given = None,
            _ => {}
        }
    }

    pub(super) fn audit(&mut self, key: &'static str, text: String) {
        if let Pass::Audit(values) = self {
            values.push((key, text));
        }
    }
}

pub(super) fn display(value: impl Display) -> String {
    value.to_string()
}

pub(crate) fn or_none(value: Option<impl Display>) -> String {
    value.map_or_else(|| "none".to_owned(), display)
}

pub(crate) fn text_or_none(value: impl AsRef<str>) -> String {
    if value.as_ref().is_empty() { "none" } else { value.as_ref() }.to_owned()
}

pub(super) fn names(names: Vec<String>) -> String {
    text_or_none(names.join(","))
}

pub(super) fn mib(size: u64) -> String {
    format!("{size}MiB")
}

pub(super) fn idle_policy(policy: &IdlePolicy) -> String {
    let IdlePolicy { mode, window_ms, grace_ms, threshold_pct, exempt_classes } = policy;
    let fields = [
        mode.map(|mode| mode.name().to_owned()),
        window_ms.map(|ms| format!("window {}", span(ms))),
        grace_ms.map(|ms| format!("grace {}", span(ms))),
        threshold_pct.map(|pct| format!("threshold {pct}%")),
        exempt_classes.clone().map(|classes| format!("exempt {}", names(classes))),
    ];
    text_or_none(fields.into_iter().flatten().collect::<Vec<_>>().join(" "))
}
