//! What all servers share: HTTP/2 limits, a bounded number of connections, handshake timeouts, and the account check.
//!
//! A server is a [`builder`] that serves [`incoming`] and calls [`admit`] first for each request.

pub mod calls;
mod connection;
mod handshakes;
mod listener;
mod quota;

use std::time::Duration;

use tonic::Status;
use tonic::codegen::http::Extensions;
use tonic::transport::Server;
use trust::socket_owner::Owner;

use crate::{error, reason};

pub use connection::{Connection, ConnectionInfo};
pub(crate) use listener::HANDSHAKE_TIMEOUT;
pub use listener::{Port, incoming, incoming_up_to, listen};
pub use quota::Quota;

/// Concurrent streams of a connection. Clients of earlier releases put all their calls on one.
pub const MAX_STREAMS: u32 = 4_096;
/// Streams that the client has reset and the server has not yet accepted (CVE-2023-44487).
const MAX_PENDING_RESETS: usize = 20;
/// Streams of a connection that the server resets for protocol errors (CVE-2025-8671).
const MAX_ERROR_RESETS: usize = 1_024;
const MAX_HEADER_BYTES: u32 = 16 << 10;

/// A server that pings an idle connection after `interval`, and closes it without a response within `timeout`.
pub fn builder(interval: Duration, timeout: Duration) -> Server {
    Server::builder()
        .max_concurrent_streams(MAX_STREAMS)
        .http2_max_pending_accept_reset_streams(Some(MAX_PENDING_RESETS))
        .http2_max_local_error_reset_streams(Some(MAX_ERROR_RESETS))
        .http2_max_header_list_size(MAX_HEADER_BYTES)
        .http2_keepalive_interval(Some(interval))
        .http2_keepalive_timeout(Some(timeout))
}

/// Refuses the request of an account that is not allowed, and gives any other its [`trust::PeerInfo`]. Requests from
/// within the process pass unchanged.
pub fn admit(request: &mut Extensions) -> Result<(), AccountDenied> {
    if let Some(owner) = request.get::<ConnectionInfo>().and_then(|info| info.denied) {
        return Err(AccountDenied(owner));
    }
    if let Some(info) = request.remove::<ConnectionInfo>() {
        request.insert(info.met);
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccountDenied(pub Owner);

impl From<AccountDenied> for Status {
    fn from(AccountDenied(owner): AccountDenied) -> Self {
        let (caller, value) = match owner {
            Owner::Uid(uid) => (format!("you are uid {uid}"), uid.to_string()),
            Owner::Closed | Owner::Unknown => {
                ("the account of this connection is unknown".to_owned(), "all".to_owned())
            }
        };
        let message = format!(
            "this cluster is private to the account that started it, and {caller}: starting its replicas and agents with --allow-accounts {value} lets you in, and lets you run commands as its jobs' account"
        );
        error::refusal(reason::ACCOUNT_DENIED, message)
    }
}
