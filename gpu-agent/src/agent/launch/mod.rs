//! Starts attempts and tracks their shims: preflight, accounts, CPUs, ports, gang rendezvous and spawning.

pub mod accounts;
pub mod control_writer;
pub mod cpu_affinity;
pub mod gloo_interface;
pub(super) mod launcher;
pub mod ports;
mod preflight_client;
pub(super) mod preflight_policy;
pub(super) mod rendezvous;
pub(super) mod shim_binary;
pub mod shims;
mod spawn;
pub(super) mod start_monitor;
pub(crate) mod zygote_client;
