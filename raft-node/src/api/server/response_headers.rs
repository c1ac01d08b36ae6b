//! Metadata sent with every response: the group's members, so that one replica's address is enough to discover all, and
//! the CA of a secure cluster.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use proto::Members;
use tonic::codegen::http::{HeaderValue, Response};

use crate::replica::Replica;

/// Age up to which the list of members is reused.
const CACHE_TTL: Duration = Duration::from_millis(500);

/// The cached member list for response headers. Clones share it.
#[derive(Clone)]
pub struct MemberList {
    replica: Replica,
    written: Arc<Mutex<CachedList>>,
    /// `None` in an open cluster.
    ca: Option<HeaderValue>,
}

struct CachedList {
    at: Instant,
    text: String,
    header: HeaderValue,
}

impl MemberList {
    pub fn new(replica: Replica) -> Self {
        let written = Arc::new(Mutex::new(CachedList::now(&replica)));
        let ca = replica.tls().filter(|_| replica.is_secure()).map(|tls| tls.ca().to_string());
        let ca = ca.and_then(|ca| HeaderValue::try_from(ca).ok());
        Self { replica, written, ca }
    }

    /// The members in one line, in the format of [`proto::members`]; empty while this replica knows no group.
    pub fn text(&self) -> String {
        self.read(|written| written.text.clone())
    }

    pub(super) fn name_in<T>(&self, mut answer: Response<T>) -> Response<T> {
        let header = self.read(|written| written.header.clone());
        if !header.is_empty() {
            answer.headers_mut().insert(proto::members::MEMBERS, header);
        }
        if let Some(ca) = &self.ca {
            answer.headers_mut().insert(proto::client::CA, ca.clone());
        }
        answer
    }

    fn read<T>(&self, look: impl FnOnce(&CachedList) -> T) -> T {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        if written.at.elapsed() > CACHE_TTL {
            *written = CachedList::now(&self.replica);
        }
        look(&written)
    }
}

impl CachedList {
    fn now(replica: &Replica) -> Self {
        let text = members(replica).map_or_else(String::new, |members| members.to_string());
        // Omit the list if an address is not a valid header value.
        let header = HeaderValue::from_str(&text).unwrap_or_else(|_| HeaderValue::from_static(""));
        Self { at: Instant::now(), text, header }
    }
}

/// The group as this replica knows it, voters first; `None` before it knows one.
pub fn members(replica: &Replica) -> Option<Members> {
    let index = replica.raft().metrics().borrow_watched().membership_config.log_id().as_ref().map(|id| id.index)?;
    let mut members = replica.members();
    members.sort_by_key(|member| !member.voter);
    let servers: Vec<String> = members.into_iter().map(|member| member.peer.api_addr).collect();
    let generation = replica.with_state(|state| state.meta.generation);
    let members = Members { cluster: replica.cluster().to_string(), age: (generation, index), servers };
    (!members.servers.is_empty()).then_some(members)
}
