//! A request for a page.

use axum::http::header::IF_NONE_MATCH;
use axum::http::request::Parts;
use proto::v1;
use trust::PeerInfo;

use super::layout::Frame;
use super::query::Query;
use super::{format, login};
use crate::problem::Problem;
use crate::rpc::RpcClient;
use crate::state::Host;

/// Lists the page's kept parts as `ID=VERSION`, separated by commas.
const KEPT_HEADER: &str = "ares-kept";

pub(super) struct PageRequest<'a> {
    pub(super) host: &'a dyn Host,
    pub(super) rpc: RpcClient,
    pub(super) parts: Parts,
    pub(super) query: Query,
    /// While the replica has no leader: the time of its state.
    pub(super) cut_off_since_unix_ms: Option<i64>,
}

impl PageRequest<'_> {
    /// The authenticated user, or else the stated one.
    pub(super) fn user(&self) -> Option<String> {
        let headers = &self.parts.headers;
        let stated = || headers.get(proto::client::USER).map(|name| String::from_utf8_lossy(name.as_bytes()).into());
        let proven = self.host.name_of(self.parts.extensions.get::<PeerInfo>(), headers);
        proven.or_else(|| stated().filter(|_| !self.host.is_secure())).filter(|name: &String| !name.is_empty())
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.cut_off_since_unix_ms.is_some()
    }

    /// Makes a read, which is given its mode, of the present state. Without a leader it reads what this replica has.
    pub(super) async fn read_newest<T, F, Fut>(&self, call: F) -> Result<T, Problem>
    where
        T: Send + 'static,
        F: Fn(RpcClient, i32) -> Fut + Sync,
        Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send,
    {
        if !self.is_cut_off() {
            match self.rpc.clone().impatient().read(|rpc| call(rpc, v1::ReadMode::Linearizable.into())).await {
                Err(problem) if problem.status.is_server_error() => {}
                answer => return answer,
            }
        }
        self.rpc.clone().local().read(|rpc| call(rpc, v1::ReadMode::Stale.into())).await
    }

    /// `warning` is about the replicas, and gives way to that about this one's state.
    pub(super) fn frame(&self, warning: Option<String>) -> Frame {
        let user = self.user();
        let outage = self.cut_off_since_unix_ms.map(|since| reports::overview::outage(since, format::now()));
        Frame {
            may_sign_out: user.is_some() && login::is_signed_in(self),
            sign_in_next: if user.is_none() { Some(self.address().to_owned()) } else { None },
            user,
            cut_off_since_unix_ms: self.cut_off_since_unix_ms,
            warning: outage.or(warning),
        }
    }

    /// Whether the page's script sent this request as a refresh.
    pub(super) fn is_refresh(&self) -> bool {
        self.parts.headers.contains_key(IF_NONE_MATCH)
    }

    /// Whether the page that is being refreshed has this version of a [`kept`](super::layout::kept) part.
    pub(super) fn has_part(&self, id: &str, version: u32) -> bool {
        let parts = self.parts.headers.get(KEPT_HEADER).and_then(|parts| parts.to_str().ok());
        parts.is_some_and(|parts| parts.split(',').any(|part| part == format!("{id}={version}")))
    }

    /// Path and query.
    pub(super) fn address(&self) -> &str {
        self.parts.uri.path_and_query().map_or("/", |address| address.as_str())
    }
}
