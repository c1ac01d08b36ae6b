//! Commands that submit, follow and change jobs.

pub mod attach;
pub mod cancel;
pub mod control;
pub mod exec;
pub mod fetch;
pub mod forward;
mod holds;
pub mod init;
pub mod logs;
pub mod resubmit;
pub mod rm;
pub mod run;
pub mod show;
pub mod ssh;
pub mod submit;
mod task_table;
pub mod update;
pub mod wait;
pub mod why;
