//! Commands that submit, update, hold and cancel jobs, and the dependencies between jobs.

pub(super) mod array_dependencies;
pub(super) mod cancel;
pub(super) mod cancel_tasks;
pub(super) mod control;
pub(super) mod dependencies;
pub(super) mod hold;
pub(super) mod hold_tasks;
pub(super) mod kill;
pub(super) mod operator_holds;
pub(super) mod ownership;
pub(super) mod push;
pub(super) mod ready_dependencies;
pub(super) mod remove_files;
pub(super) mod submit;
pub(super) mod trial;
pub(super) mod update;
mod update_options;
mod update_requirements;
mod update_rules;
