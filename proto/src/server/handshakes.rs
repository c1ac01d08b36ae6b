//! Bounds the connections that have not begun HTTP yet to half of those that established ones leave free.
//!
//! Over the bound, the oldest is closed. Refusing the newest would let a port scanner lock everybody out, and a shorter
//! timeout would make slow clients start again just when the server is overloaded.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::channel::oneshot;

#[derive(Default)]
pub(super) struct Handshakes {
    begun: u64,
    unfinished: Unfinished,
}

/// By the order of arrival. Dropping a sender evicts its handshake.
#[derive(Clone, Default)]
struct Unfinished(Arc<Mutex<BTreeMap<u64, oneshot::Sender<()>>>>);

impl Unfinished {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, oneshot::Sender<()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Handshakes {
    /// `free`: how many more connections the port could accept after this one.
    pub fn begin(&mut self, free: usize) -> Handshake {
        let (keep, evicted) = oneshot::channel();
        self.begun += 1;
        let mut unfinished = self.unfinished.lock();
        if unfinished.len() > free {
            unfinished.pop_first();
        }
        unfinished.insert(self.begun, keep);
        Handshake { number: self.begun, evicted, unfinished: self.unfinished.clone() }
    }
}

/// Counts against the bound until it is dropped. As a future, it resolves when its connection must be closed.
pub(super) struct Handshake {
    number: u64,
    evicted: oneshot::Receiver<()>,
    unfinished: Unfinished,
}

impl Future for Handshake {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.evicted.poll_unpin(cx).map(drop)
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        self.unfinished.lock().remove(&self.number);
    }
}
