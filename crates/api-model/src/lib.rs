//! Typed requests and JSON views shared by the command line and the HTTP API.

pub mod gang_files;
pub mod job_name;
pub mod reader;
pub mod removal;
pub mod request;
pub mod schema;
pub mod settings;
pub mod sweep;
pub mod tasks;
pub mod view;
