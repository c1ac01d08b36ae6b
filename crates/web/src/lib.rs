//! The HTTP API and the dashboard of a replica, served on its gRPC port.
//!
//! A request passes `service` (gRPC or HTTP), `guard` (Host and Origin), `router` and `validation`, and reaches a
//! handler in `api`. Handlers call the replica's own gRPC services as the caller (`rpc`), so authorisation is decided
//! in one place. `openapi` derives the API's description from the handlers' signatures.

#![forbid(unsafe_code)]

mod api;
mod dashboard;
mod evidence;
mod extract;
mod guard;
pub mod local;
mod openapi;
mod problem;
mod response;
mod router;
mod rpc;
mod service;
mod site;
mod sse;
mod state;
pub mod theme;
mod validation;

pub use guard::check_site;
pub use service::Http;
pub use site::{PublicUrl, Site};
pub use state::Host;
