//! Selects the nodes on which a job starts now, and tracks the resources that a plan leaves free.

pub(crate) mod allocations;
pub(crate) mod candidates;
pub(crate) mod capped_types;
pub(crate) mod forbidden_nodes;
pub(crate) mod fragmentation;
pub(crate) mod free_resources;
pub(crate) mod gang_layout;
pub(crate) mod node_exclusion;
pub(crate) mod node_filter;
pub(crate) mod node_groups;
pub(crate) mod node_map;
pub(crate) mod node_signature;
pub(crate) mod reservations;
pub(crate) mod stranding;
pub(crate) mod unrequested;
