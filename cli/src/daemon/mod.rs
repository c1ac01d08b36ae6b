//! The daemons, and the commands that need their code: backups, recovery and local GPUs. Linux only; `client_only.rs`
//! replaces this module in a build without the feature `daemons`.

pub mod agent;
pub mod backup;
mod backup_key;
mod backup_rotation;
pub mod config_check;
pub mod dev;
pub mod doctor;
mod file_advice;
pub mod gate;
mod gate_files;
mod gpu_clients;
pub mod gpu_reset;
pub mod gpu_test;
mod invitation;
pub mod join;
pub mod lifecycle;
mod new_group;
pub mod recover;
pub mod server;
pub mod setup;
pub mod stop_jobs;
pub mod topology;
