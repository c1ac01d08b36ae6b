//! Topology-aware selection: of GPUs within a node by bandwidth, and of a gang's nodes by network domain.

pub mod bandwidth;
pub mod describe;
pub mod gpu_selection;
pub(crate) mod gpu_selection_cache;
pub mod links;
pub(crate) mod network_domains;
pub mod points_policy;
pub(crate) mod racks;
