//! Agents, their GPUs and their health.

pub mod health;
mod history;
mod leases;
mod nvml;
mod prerequisites;
mod reasons;
mod service;
mod setup;
