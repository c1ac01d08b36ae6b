//! Middleware that counts denied calls for the audit log: one record per minute for each caller and reason.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use proto::client::{CALLER, PROVEN, USER};
use proto::{Failure, Rpc, reason};
use statemachine::auth::rbac::abbreviate_names;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tower::Service;
use trust::PeerInfo;

use crate::api::Api;
use crate::api::admin::change_log::Author;
use crate::auth::authenticate::PresentedCredentials;

/// Time between two records of the same caller and reason.
const RECORD_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between checks for records that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of separately counted (caller, reason) pairs; the rest are merged. In an open cluster, callers can
/// invent any number of names.
const MAX_COUNTERS: usize = 256;

/// The headers that identify a caller.
const IDENTITY_HEADERS: [&str; 4] = [BEARER, PROVEN, USER, CALLER];
const BEARER: &str = "authorization";

/// Counts of denied calls, by caller and reason.
#[derive(Clone, Default)]
pub struct DeniedCalls(Arc<Mutex<BTreeMap<(String, &'static str), Count>>>);

/// The denials since the last audit record.
#[derive(Default)]
struct Count {
    calls: u64,
    /// The names of the denied RPCs.
    names: BTreeSet<&'static str>,
    from: BTreeSet<String>,
    recorded_at: Option<Instant>,
}

/// A record: user, subject and change.
type DenialRecord = (String, String, String);

impl DeniedCalls {
    fn count(&self, caller: String, reason: &'static str, call: &'static str, from: String) {
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut key = (caller, reason);
        if seen.len() >= MAX_COUNTERS && !seen.contains_key(&key) {
            key.0 = "others".to_owned();
        }
        let count = seen.entry(key).or_default();
        count.calls += 1;
        count.names.insert(call);
        if count.from.len() < MAX_COUNTERS {
            count.from.insert(from);
        }
    }

    /// Takes the records that are due: the first denial at once, later ones once a minute.
    fn due(&self, now: Instant) -> Vec<DenialRecord> {
        let mut due = Vec::new();
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        seen.retain(|(caller, reason), count| {
            if count.recorded_at.is_some_and(|at| now.saturating_duration_since(at) < RECORD_INTERVAL) {
                return true;
            }
            let Count { calls, names, from, .. } = std::mem::take(count);
            if calls > 0 {
                let times = if calls == 1 { String::new() } else { format!(" {calls} times") };
                let change =
                    format!("refused{times}: {reason}, from {}", abbreviate_names(from.iter().map(String::as_str)));
                let kind = if names.len() == 1 { "call" } else { "calls" };
                due.push((caller.clone(), format!("{kind} {}", abbreviate_names(names.into_iter())), change));
                count.recorded_at = Some(now);
            }
            calls > 0
        });
        due
    }
}

/// Periodically writes the counts to the audit log.
pub async fn write_audit_records(api: Api) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for (user, subject, change) in api.refusals.due(Instant::now()) {
            api.record(user, subject, change);
        }
    }
}

/// The caller's details, saved in case the request is denied.
struct CallerInfo {
    peer: Option<PeerInfo>,
    identity_headers: [Option<HeaderValue>; IDENTITY_HEADERS.len()],
    uri: Uri,
}

impl CallerInfo {
    fn by(request: &Request<Body>) -> Self {
        let mut identity_headers = [const { None }; IDENTITY_HEADERS.len()];
        // A request has few headers, so a linear scan is cheaper than hash lookups.
        for (name, value) in request.headers() {
            if let Some(at) = IDENTITY_HEADERS.iter().position(|header| *header == name.as_str()) {
                identity_headers[at].get_or_insert_with(|| value.clone());
            }
        }
        Self { peer: request.extensions().get::<PeerInfo>().cloned(), identity_headers, uri: request.uri().clone() }
    }

    fn refused(self, api: &Api, reason: &'static str) {
        let named = IDENTITY_HEADERS.into_iter().map(HeaderName::from_static).zip(self.identity_headers);
        let mut headers: HeaderMap = named.filter_map(|(name, value)| Some((name, value?))).collect();
        // Not worth auditing: a client without a token tries each replica until one recognizes its account.
        if reason == reason::LOGIN_NEEDED.name && !headers.contains_key(BEARER) {
            return;
        }
        // Nor is this: pages ask for audit records at each refresh, and leave them out for readers without the role.
        if reason == reason::ROLE_NEEDED.name && Rpc::at(self.uri.path()) == Some(Rpc::AuditListRecords) {
            return;
        }
        let mut person = None;
        if api.replica.is_secure() {
            let credentials = PresentedCredentials::from_request(self.peer.as_ref(), &headers);
            person = api.replica.look_now(|state, now_ms| credentials.authenticate(state, now_ms)).ok();
            // A secure cluster records only authenticated names.
            headers.remove(USER);
        }
        let mut request = tonic::Request::new(());
        *request.metadata_mut() = MetadataMap::from_headers(headers);
        if let Some(peer) = self.peer {
            request.extensions_mut().insert(peer);
        }
        if let Some(person) = person {
            request.extensions_mut().insert(person);
        }
        let author = Author::from_request(&request);
        let call = Rpc::at(self.uri.path()).and_then(|rpc| rpc.path().rsplit('/').next()).unwrap_or_default();
        api.refusals.count(author.caller(), reason, call, author.address());
    }
}

/// The error reason, if the response is an authentication or permission failure.
fn denied(answer: &Response<Body>) -> Option<&'static str> {
    let status = Status::from_header_map(answer.headers())?;
    let is_denied = matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated);
    is_denied.then(|| reason::find(&Failure::from(status).reason)).flatten().map(|reason| reason.name)
}

/// Counts the refusals of all services behind it.
#[derive(Clone)]
pub struct DenialCounter<S> {
    inner: S,
    api: Arc<Api>,
}

impl<S> DenialCounter<S> {
    pub fn new(inner: S, api: Arc<Api>) -> Self {
        Self { inner, api }
    }
}

impl<S> Service<Request<Body>> for DenialCounter<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (caller, api) = (CallerInfo::by(&request), self.api.clone());
        let look = move |answer: &Result<Response<Body>, Infallible>| {
            if let Some(reason) = answer.as_ref().ok().and_then(denied) {
                caller.refused(&api, reason);
            }
        };
        self.inner.call(request).inspect(look).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_record_lists_its_rpcs_and_source_addresses() {
        let refusals = DeniedCalls::default();
        for (call, from) in [("SetPolicy", "10.0.0.9"), ("SetPerson", "10.0.0.8"), ("SetPolicy", "10.0.0.9")] {
            refusals.count("bob".into(), "ROLE_NEEDED", call, from.into());
        }
        let expected = ["bob", "calls SetPerson, SetPolicy", "refused 3 times: ROLE_NEEDED, from 10.0.0.8, 10.0.0.9"];
        assert_eq!(refusals.due(Instant::now()), [expected.map(str::to_owned).into()]);
    }

    #[test]
    fn the_first_refusal_is_recorded_at_once_and_later_ones_once_a_minute() {
        let (refusals, began) = (DeniedCalls::default(), Instant::now());
        let refuse = |caller: &str, reason| refusals.count(caller.into(), reason, "CancelJob", "10.0.0.9".into());
        let changes = |after_s: u64| {
            let due = refusals.due(began + Duration::from_secs(after_s));
            due.into_iter().map(|(user, _, change)| format!("{user} {change}")).collect::<Vec<_>>()
        };
        refuse("bob", "NOT_OWNER");
        refuse("bob", "ROLE_NEEDED");
        let first = ["bob refused: NOT_OWNER, from 10.0.0.9", "bob refused: ROLE_NEEDED, from 10.0.0.9"];
        assert_eq!(changes(0), first);
        (0..3).for_each(|_| refuse("bob", "NOT_OWNER"));
        assert_eq!(changes(59), [""; 0]);
        assert_eq!(changes(60), ["bob refused 3 times: NOT_OWNER, from 10.0.0.9"]);
        assert_eq!(changes(200), [""; 0]);
        for caller in 0..MAX_COUNTERS + 9 {
            refuse(&caller.to_string(), "NOT_OWNER");
        }
        let many = changes(200);
        assert_eq!(many.len(), MAX_COUNTERS + 1);
        assert!(many.contains(&"others refused 9 times: NOT_OWNER, from 10.0.0.9".to_owned()), "{many:?}");
    }
}
