//! Commands that configure scheduling: tenants, priorities, licenses, partitions and reservations.

pub(super) mod exceeding_jobs;
mod idle_policy;
pub mod license;
pub(super) mod object_key;
pub mod partition;
pub mod policy;
pub mod priority;
pub mod reservation;
mod rule_warnings;
pub mod rules;
pub(crate) mod settings;
pub mod tenant;
mod tenant_warnings;
pub(super) mod warnings;
