//! How a job's specification becomes a rank's command line, environment and working directory. Used by agent, shim and
//! preflight checks.

pub(crate) mod activation;
pub(crate) mod ares_on_path;
pub mod attachments;
pub mod environment;
pub mod exec_diagnosis;
pub(crate) mod other_dirs;
pub(crate) mod recorded_checkpoint;
pub(crate) mod rocm;
pub(crate) mod self_contained;
pub(crate) mod temporary_dirs;
pub(crate) mod tmux;
pub(crate) mod torchrun;
mod upload_env;
pub mod working_dir;
