//! Thin helpers over Linux: resource limits, credentials, locks, disk space and /proc.

pub(crate) mod core_dumps;
pub mod cpu_time;
pub mod credentials;
pub mod descriptors;
pub(crate) mod dir_tree;
pub mod disk_space;
pub mod file_size;
pub(crate) mod hidepid;
pub(crate) mod kernel_text;
pub mod oom;
pub(crate) mod process_title;
