//! Agents, their GPUs and their health.

pub mod health;
mod history;
mod leases;
mod nvml;
mod prerequisites;
mod service;
mod setup;
