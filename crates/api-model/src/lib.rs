//! Typed requests and JSON views shared by the command line and the HTTP API.

pub mod job_name;
pub mod request;
pub mod schema;
pub mod tasks;
pub mod view;
