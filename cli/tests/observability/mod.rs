//! Metrics, reports and notifications.

mod mail;
mod monitoring;
pub mod reports;
mod usage;
