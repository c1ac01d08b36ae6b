//! Commands that configure scheduling: tenants, priorities, licenses, partitions and reservations.

mod exceeding_jobs;
mod idle_policy;
pub mod license;
pub mod partition;
pub mod policy;
pub mod priority;
pub mod reservation;
pub mod site;
pub mod tenant;
