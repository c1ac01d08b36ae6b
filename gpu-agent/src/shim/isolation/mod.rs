//! Isolation of ranks: namespaces, cgroups, device filters, containers and keyrings.

pub mod cgroup_limits;
pub mod cgroups;
pub(crate) mod confinement;
pub mod containment;
mod device_filter;
pub(super) mod effective_user;
pub mod enter_container;
pub(crate) mod keyring;
pub mod pid_range;
pub mod private_tmp;
pub(super) mod process_marker;
pub mod remains;
pub mod work_mount;
