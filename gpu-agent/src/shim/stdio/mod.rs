//! A rank's files: its log, its batch script, and output redirected to the user's files.

pub mod input;
pub(super) mod job_files;
pub mod output;
mod pipe_readers;
pub(super) mod redirect;
