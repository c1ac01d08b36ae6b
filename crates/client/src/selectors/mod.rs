//! Which jobs a command is about: one by its id, some tasks of an array, a span of ids, or all that have something in common.

pub mod bulk;
mod ended;
mod failures;
mod filter;
mod job;
mod job_states;
mod name;
mod pagination;
pub(crate) mod reasons;
mod resolve;
mod service;
mod sweep;
mod syntax;
mod tasks;

pub use ended::EndedJobs;
pub use filter::{JobQuery, Selection};
pub use job::JobRef;
pub use job_states::{ended, states};
pub use pagination::{BULK_PAGE_SIZE, PAGE_SIZE, each_page};
pub use resolve::{Jobs, ResolvedJobs, Target, none_named, spans};
pub use service::{JobOrService, ServiceName};
pub use sweep::{add_parent_input, job_with_reruns, reruns_of};
pub use syntax::JobSelector;
pub use tasks::{Motive, TaskAction, Tasks, advice_to_update_unstarted};
