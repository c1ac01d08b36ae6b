//! The leader's side of the agent protocol: streams, desired sets, and node data that is kept for one term.

pub mod affected_nodes;
pub(super) mod certificates;
pub mod desired_delta;
pub mod desired_set;
pub mod duplicate_agents;
pub mod gpu_utilization;
pub(super) mod health_reports;
pub(super) mod host_loads;
pub(super) mod node_warnings;
pub(super) mod preflight_search;
pub(super) mod streams;
