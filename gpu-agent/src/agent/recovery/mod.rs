//! Recovery after an agent restart: reattaches to surviving shims, and finds exits that were never reported.

pub(super) mod exit_journals;
pub(super) mod foreign_namespace;
pub(super) mod reattach;
