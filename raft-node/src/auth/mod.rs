//! Authentication and authorization of callers, and the cluster's CA key.

pub mod authenticate;
pub(crate) mod ca_key;
pub(crate) mod grants;
pub(crate) mod key_rotation;
pub(crate) mod layer;
pub(crate) mod node_certificates;
pub(crate) mod rbac;
