//! From a command line to a job's options: scripts with `#ARES` or `#SBATCH` directives, and job files.

pub mod args;
pub mod command_line;
pub mod directives;
pub mod job_file;
pub mod script_lines;
pub mod slurm_site;
pub mod slurm_traits;
