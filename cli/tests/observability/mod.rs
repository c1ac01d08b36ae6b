//! Metrics, reports and notifications.

mod mail;
mod monitoring;
mod overview;
pub mod reports;
mod usage;
