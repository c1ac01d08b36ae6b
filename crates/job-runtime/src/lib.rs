//! The environment that a job runs in, shared by the agent that sets it up and the commands that rely on it: variables,
//! files in the attempt's directory, and how programs are started. It must stay portable to macOS.

pub mod accounts;
pub mod atomic_file;
pub mod ca_rotation;
pub mod checkpoint_log;
pub mod fenced_files;
pub mod file_lock;
pub mod huge_pages;
pub mod line_buffer;
pub mod mount;
pub mod mountinfo;
pub mod node_defaults;
pub mod output_pattern;
pub mod own_binary;
pub mod relay;
pub mod rocm;
pub mod script;
pub mod slurm_env;
pub mod stall_pattern;
pub mod steps;
pub mod sweep_item;
pub mod user_namespaces;
pub mod variables;
pub mod work_mount;
