//! Services for operators: replicas, nodes, tenants, policy and reservations.

pub(super) mod change_log;
pub(super) mod cluster;
mod exceeding_jobs;
mod idle_policy;
mod level_changes;
mod reservations;
mod restore_hold;
pub(super) mod rules;
mod settings;
mod site;
mod tenants;
