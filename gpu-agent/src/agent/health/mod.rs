//! Node and GPU health: the monitors that keep new jobs away or warn operators, and the queue of their reports.

pub(super) mod borrowed_memory;
pub(super) mod dir_access;
pub(super) mod driver_upgrade;
pub mod facts;
mod failed_checks;
mod failure_streak;
pub mod gpu_monitor;
pub mod gpu_rescan;
pub mod gpu_reset;
pub(super) mod gpu_shares;
pub mod gpu_users;
pub(super) mod host_load;
pub(super) mod launch_check;
pub mod other_agents;
mod process_owners;
pub(super) mod prolog_epilog;
pub(super) mod report_queue;
pub mod site_checks;
pub(super) mod unisolated_gpus;
pub(super) mod unkillable;
pub(super) mod unreported_faults;
pub mod warnings;
