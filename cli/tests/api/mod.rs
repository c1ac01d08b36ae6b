//! The HTTP API, the dashboard and third-party clients.

mod dashboard;
pub mod http;
mod operations;
mod services;
mod standard_clients;
