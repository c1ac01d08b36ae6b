//! The agent's data directory: attempt directories, the fence file, garbage collection, and detection of hung, copied
//! or shared storage.

pub mod attempts;
pub mod copy_detection;
pub mod disk_gc;
mod disk_users;
pub mod fence;
mod file_id;
pub mod gpu_history;
pub mod io_watchdog;
mod job_files;
pub(super) mod owner_stamp;
pub(super) mod path_support;
pub(super) mod pinned_work;
pub(super) mod pins;
pub(super) mod results;
pub mod retention;
pub mod step_images;
pub(crate) mod trash;
