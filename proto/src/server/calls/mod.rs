//! Tracks a server's open calls, to limit each caller's calls and buffered bytes and to abort calls after a revocation.
//!
//! Until its credential is verified, a call counts against its [`source`] and must deliver its [`FirstMessage`] in time.

mod request;
mod response;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use http_body::{Body as _, Frame};
use prost::bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::body::Body;
use tonic::{Code, Status};
use trust::PeerInfo;

use super::Quota;
use crate::reason::{self, Reason};
use crate::v1::Grant;
use crate::{Rpc, error};

pub use request::{FirstMessage, peek_permit};

/// How often a server must call [`Calls::sweep`].
pub const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const MAX_ANONYMOUS_CALLS: usize = 2_048;
const MAX_ANONYMOUS_BYTES: usize = 32 << 20;
/// What HTTP/2 buffers of a request that its handler has stopped reading, unless the server sets another window.
const RECEIVE_WINDOW_BYTES: usize = 1 << 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);

type Polled = Poll<Option<Result<Frame<Bytes>, Status>>>;

/// Names a caller without a credential: by its local account, or else by its address.
pub fn source(peer: Option<&PeerInfo>) -> String {
    match peer {
        Some(PeerInfo { key: Some(key), .. }) => format!("machine {}", hex::encode(key)),
        Some(PeerInfo { account: Some(account), .. }) => format!("account {}", account.name),
        Some(PeerInfo { from: Some(from), .. }) => format!("host {}", from.ip().to_canonical()),
        _ => "an unknown host".to_owned(),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// `None`: a method outside [`Rpc`], such as a health check.
    Grpc(Option<Rpc>),
    Http,
}

impl Protocol {
    fn busy(self, message: String) -> Status {
        // Clients retry a call to an agent only after UNAVAILABLE.
        let is_for_agent = matches!(self, Self::Grpc(Some(rpc)) if rpc.takes_permit());
        let code = if is_for_agent { Code::Unavailable } else { reason::BUSY.code };
        error::retry_later(Reason { code, ..reason::BUSY }, message, RETRY_DELAY)
    }
}

struct Limits {
    calls: Quota,
    bytes: Quota,
    window_bytes: usize,
}

impl Limits {
    fn new(calls: usize, bytes: usize) -> Self {
        Self { calls: Quota::new(calls), bytes: Quota::new(bytes), window_bytes: RECEIVE_WINDOW_BYTES }
    }

    fn admit(&self, caller: &str, protocol: Protocol) -> Result<Usage, Status> {
        let busy = || protocol.busy(format!("{caller} has {} open requests here, the limit", self.calls.limit()));
        let _call = self.calls.try_acquire(caller, 1).ok_or_else(busy)?;
        Ok(Usage {
            _call,
            bytes: self.bytes.of(caller),
            max_bytes: self.bytes.limit(),
            window_bytes: self.window_bytes,
            request: None,
            window: None,
        })
    }
}

/// A call's share of its caller's limits.
struct Usage {
    _call: OwnedSemaphorePermit,
    bytes: Arc<Semaphore>,
    max_bytes: usize,
    window_bytes: usize,
    /// For the largest message so far, since the decoder keeps its buffer.
    request: Option<OwnedSemaphorePermit>,
    /// Held while the request is stalled.
    window: Option<OwnedSemaphorePermit>,
}

impl Usage {
    fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, String> {
        let permit = u32::try_from(bytes).ok().and_then(|bytes| self.bytes.clone().try_acquire_many_owned(bytes).ok());
        permit.ok_or_else(|| {
            format!("your open requests and unread responses exceed the limit of {} MiB", self.max_bytes >> 20)
        })
    }

    fn request_bytes(&self) -> usize {
        self.request.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    fn grow_request(&mut self, bytes: usize) -> Result<(), String> {
        if bytes > self.request_bytes() {
            let more = self.reserve(bytes - self.request_bytes())?;
            match &mut self.request {
                Some(held) => held.merge(more),
                None => self.request = Some(more),
            }
        }
        Ok(())
    }
}

/// The open calls of one server.
pub struct Calls {
    users: Limits,
    anonymous: Limits,
    responding: Arc<Mutex<Vec<Weak<Shared>>>>,
}

impl Calls {
    pub fn new(calls_per_user: usize, bytes_per_user: usize) -> Self {
        Self {
            users: Limits::new(calls_per_user, bytes_per_user),
            anonymous: Limits::new(MAX_ANONYMOUS_CALLS, MAX_ANONYMOUS_BYTES),
            responding: Arc::default(),
        }
    }

    /// For a server whose HTTP/2 window has this size.
    pub fn with_window(mut self, bytes: usize) -> Self {
        self.users.window_bytes = bytes;
        self.anonymous.window_bytes = bytes;
        self
    }

    pub fn admit_user(&self, grant: Grant, protocol: Protocol) -> Result<Call, Status> {
        Ok(self.call(self.users.admit(&grant.user, protocol)?, protocol, OnceLock::from(Some(grant))))
    }

    pub fn admit_anonymous(&self, source: &str, protocol: Protocol) -> Result<Call, Status> {
        Ok(self.call(self.anonymous.admit(source, protocol)?, protocol, OnceLock::new()))
    }

    /// Moves an anonymous call to the limits of its user. Without a grant, its source counts as a user.
    pub fn promote(&self, Call(call): &Call, source: &str, grant: Option<Grant>) -> Result<(), Status> {
        let mut promoted = self.users.admit(grant.as_ref().map_or(source, |grant| &grant.user), call.protocol)?;
        let mut usage = lock(&call.usage);
        promoted.grow_request(usage.request_bytes()).map_err(|message| call.protocol.busy(message))?;
        *usage = promoted;
        let _ = call.grant.set(grant);
        Ok(())
    }

    fn call(&self, usage: Usage, protocol: Protocol, grant: OnceLock<Option<Grant>>) -> Call {
        Call(Arc::new(Shared {
            protocol,
            grant,
            usage: Mutex::new(usage),
            request: Mutex::default(),
            response: Mutex::default(),
            is_swept: AtomicBool::new(false),
            registry: self.responding.clone(),
        }))
    }

    /// Forgets finished calls and charges stalled requests. Returns the calls that have been responding since before
    /// the previous sweep.
    pub fn sweep(&self) -> Vec<Call> {
        let mut open = Vec::new();
        lock(&self.responding).retain(|call| call.upgrade().map(|call| open.push(Call(call))).is_some());
        open.iter().for_each(Call::charge_if_stalled);
        open.retain(|call| call.0.is_swept.swap(true, Ordering::Relaxed));
        open
    }
}

/// An admitted call. It counts until this handle and both of its bodies are dropped.
#[derive(Clone)]
pub struct Call(Arc<Shared>);

struct Shared {
    protocol: Protocol,
    /// Unset while the call is anonymous.
    grant: OnceLock<Option<Grant>>,
    usage: Mutex<Usage>,
    request: Mutex<Slot>,
    response: Mutex<Slot>,
    is_swept: AtomicBool,
    registry: Arc<Mutex<Vec<Weak<Shared>>>>,
}

impl Call {
    pub fn grant(&self) -> Option<&Grant> {
        self.0.grant.get()?.as_ref()
    }

    /// Fails both directions and drops their bodies, whether or not the client is reading.
    pub fn abort(&self, status: &Status) {
        close(&self.0.request, Some(status.clone()));
        close(&self.0.response, Some(status.clone()));
    }

    fn charge_if_stalled(&self) {
        let is_stalled = {
            let mut request = lock(&self.0.request);
            !std::mem::take(&mut request.was_polled) && request.waker.is_none() && !request.body.is_end_stream()
        };
        let mut usage = lock(&self.0.usage);
        let held = usage.window.take();
        if is_stalled {
            match held.map_or_else(|| usage.reserve(usage.window_bytes), Ok) {
                Ok(window) => usage.window = Some(window),
                Err(message) => {
                    drop(usage);
                    self.abort(&Status::unavailable(message));
                }
            }
        }
    }
}

/// A body that another task can close.
#[derive(Default)]
struct Slot {
    body: Body,
    error: Option<Status>,
    is_closed: bool,
    /// Set while the reader waits for a frame.
    waker: Option<Waker>,
    /// Since the last sweep.
    was_polled: bool,
}

impl Slot {
    fn poll(&mut self, cx: &mut Context<'_>) -> Polled {
        if let Some(status) = self.error.take() {
            return Poll::Ready(Some(Err(status)));
        }
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.waker = polled.is_pending().then(|| cx.waker().clone());
        self.was_polled = true;
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.error.is_none() && self.body.is_end_stream()
    }
}

fn close(slot: &Mutex<Slot>, error: Option<Status>) {
    let mut slot = lock(slot);
    if slot.is_closed {
        return;
    }
    let old = std::mem::replace(&mut *slot, Slot { error, is_closed: true, ..Slot::default() });
    // A response may own its request, so bodies are dropped without the lock.
    drop(slot);
    if let Some(waker) = old.waker {
        waker.wake();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
