//! Thin helpers over Linux: resource limits, credentials, locks, disk space and /proc.

pub(crate) mod core_dumps;
pub mod cpu_time;
pub mod credentials;
pub mod descriptors;
pub mod dir_tree;
pub mod disk_space;
pub mod file_size;
pub(crate) mod hidepid;
pub(crate) mod kernel_text;
pub mod oom;
pub(crate) mod private_dir;
pub(crate) mod process_title;
pub mod processes;

/// Where the agent finds its in-memory copy of the program (`agent::launch::shim_binary`).
pub const SELF_FD_DIR: &str = "/proc/self/fd";
