//! The agent's data directory: attempt directories, the fence file, garbage collection, and detection of hung, copied
//! or shared storage.

pub mod attempts;
pub mod copy_detection;
pub mod disk_gc;
pub mod fence;
mod file_id;
pub mod gpu_history;
pub mod io_watchdog;
mod job_files;
pub(super) mod lease_extensions;
pub(super) mod owner_stamp;
pub mod retention;
pub(crate) mod trash;
