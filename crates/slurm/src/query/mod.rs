//! Fetches jobs and nodes from the cluster, and presents them in Slurm's terms.

pub mod accounts;
pub mod filters;
pub mod job_view;
pub mod labels;
pub mod lookup;
pub mod nodes;
pub mod resources;
pub mod states;
pub mod steps;
pub mod usage;
pub mod user_usage;
