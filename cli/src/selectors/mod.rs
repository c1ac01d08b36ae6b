//! Which jobs a command is about: one by its id, some tasks of an array, a span of ids, or all that have something in common.

mod found;
mod job;
mod listed;
mod newest;
mod pages;
mod tasks;
mod words;

pub use found::{Jobs, ResolvedJobs, Target, none_named, spans};
pub use job::{JobRef, OneJob};
pub use listed::{JobQuery, Selection, ended, states};
pub use pages::{BULK_PAGE_SIZE, PAGE_SIZE, each_page};
pub use tasks::{TaskAction, Tasks, UNSTARTED, instead};
pub use words::JobSelector;
