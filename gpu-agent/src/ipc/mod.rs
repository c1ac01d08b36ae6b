//! How agent and shim communicate: records on disk, a shared control page, and a signal.

pub mod activity;
pub mod agent_tag;
pub mod control_page;
pub mod deadline_signal;
pub mod record;
pub mod step_record;
pub mod task_record;
pub mod time_index;
