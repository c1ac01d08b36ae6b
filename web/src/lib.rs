//! The HTTP API of a replica, for programs that speak no gRPC: jobs, machines, events and metrics, on the same port.
//!
//! A request becomes calls to the replica's own gRPC services, in the name of its caller. So a route has the rules of the
//! calls that it makes, and what they mean is decided in one place. The document in `openapi/` says what may be asked and
//! what is answered: requests are checked against it.

#![forbid(unsafe_code)]

mod advice;
mod answer;
mod asked;
mod calls;
pub mod dashboard;
mod document;
mod events;
mod files;
mod guard;
mod ids;
mod jobs;
mod layer;
mod lists;
mod logs;
pub mod look;
mod manual;
mod operators;
mod problem;
mod reports;
mod resubmit;
mod routes;
mod schema;
mod site;
mod source;
mod submission;
mod tasks;
mod times;
mod update;
mod usage;

pub use layer::{Host, Http};
pub use site::{PublicUrl, Site};
