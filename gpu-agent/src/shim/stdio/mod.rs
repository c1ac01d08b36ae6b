//! A rank's files: its log, its batch script, and output redirected to the user's files.

pub(super) mod job_files;
pub mod output;
pub(super) mod redirect;
