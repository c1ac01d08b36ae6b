//! What this node offers, probed at startup: hardware, custom devices, privileges, cgroups and systemd settings.

pub(super) mod cgroup_support;
pub mod custom_devices;
pub mod hardware;
pub mod known_gpus;
pub mod privileges;
mod process_ids;
mod systemd_scope;
pub mod systemd_settings;
