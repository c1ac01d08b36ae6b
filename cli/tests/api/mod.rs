//! The HTTP API, the dashboard and third-party clients.

mod dashboard;
mod files;
pub mod http;
mod operations;
mod services;
mod standard_clients;
