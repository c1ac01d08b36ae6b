//! Which jobs a command is about: one by its id, some tasks of an array, a span of ids, or all that have something in common.

mod found;
mod job;
mod listed;
mod newest;
mod pages;
mod tasks;
mod words;

pub use found::{Found, Jobs, Target, none_named, spans};
pub use job::{JobRef, OneJob};
pub use listed::{Chosen, Selection, ended, states};
pub use pages::{LONG_PAGE, PAGE, each_page};
pub use tasks::{Steer, Tasks, UNSTARTED, instead};
pub use words::Word;
