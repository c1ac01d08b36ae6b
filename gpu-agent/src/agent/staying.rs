//! The agent's end of [shims that stay](crate::shim::stay) for the next rank of their user.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, recv, socketpair};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;

use super::forker::send;
use crate::shim::record::Outcome;
use crate::shim::stay::{Mounts, STAYS};

/// Room for an outcome, in bytes.
const OUTCOME: usize = 1 << 10;

/// Clones share the shims.
#[derive(Clone)]
pub struct Staying {
    state: Arc<Mutex<State>>,
    runtime: Handle,
}

struct State {
    /// `None` = their changes can't be seen, and no shim stays.
    mounts: Option<Mounts>,
    /// Only shims of the present one take further ranks.
    generation: u64,
    /// Those without a rank, the last to get free last.
    free: Vec<(Instant, Link)>,
    /// A task drops those that have ended.
    is_tidied: bool,
}

struct Link {
    socket: AsyncFd<OwnedFd>,
    user: String,
    generation: u64,
}

/// The line to a shim that has a rank. Once the shim has told the rank's end, dropping this lets it have the next one: so keep it for as
/// long as the shim may get a signal.
pub struct Line {
    /// `None` only within the drop.
    link: Option<Link>,
    told: Mutex<Option<Outcome>>,
    staying: Staying,
}

impl Staying {
    pub fn new(runtime: Handle) -> Self {
        let state = State { mounts: Mounts::of_self(), generation: 0, free: Vec::new(), is_tidied: false };
        Self { state: Arc::new(Mutex::new(state)), runtime }
    }

    /// Gives an order to a shim that has had a job of this user. `None` = none has got it.
    pub fn give(&self, user: &str, packet: &[u8], files: &[BorrowedFd<'_>]) -> Option<Line> {
        let mut state = self.lock();
        // A shim has a copy of them, which not every change reaches.
        if state.mounts.as_ref()?.have_changed() {
            state.renew();
        }
        loop {
            let at = state.free.iter().rposition(|(_, link)| link.user == user)?;
            let (_, link) = state.free.remove(at);
            if send(link.socket.get_ref(), packet, files).is_ok() {
                return Some(self.line(link));
            }
        }
    }

    /// A line for a new shim, with the shim's end.
    pub fn open(&self, user: &str) -> Option<(Line, OwnedFd)> {
        let generation = Some(self.lock()).filter(|state| state.mounts.is_some())?.generation;
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None).ok()?;
        let _inside = self.runtime.enter();
        // SAFETY: the socket stays open and unchanged for as long as it is registered, since it is never taken out.
        let socket = unsafe { AsyncFd::register_with_interest(ours, Interest::READABLE) }.ok()?;
        Some((self.line(Link { socket, user: user.to_owned(), generation }), theirs))
    }

    /// No shim that exists now gets another rank.
    pub fn renew(&self) {
        self.lock().renew();
    }

    fn line(&self, link: Link) -> Line {
        Line { link: Some(link), told: Mutex::default(), staying: self.clone() }
    }

    fn keep(&self, link: Link) {
        let mut state = self.lock();
        if link.generation != state.generation {
            return;
        }
        state.free.push((Instant::now(), link));
        if !std::mem::replace(&mut state.is_tidied, true) {
            drop(state);
            self.runtime.spawn(self.clone().tidy());
        }
    }

    async fn tidy(self) {
        loop {
            tokio::time::sleep(STAYS).await;
            let mut state = self.lock();
            state.free.retain(|(since, _)| since.elapsed() < STAYS);
            if state.free.is_empty() {
                state.is_tidied = false;
                return;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn renew(&mut self) {
        self.generation += 1;
        self.free.clear();
    }
}

impl Line {
    /// How the rank ended, which is on disk. Never returns if the shim does not stay: its exit tells then.
    pub async fn outcome(&self) -> Outcome {
        if let Some(link) = &self.link
            && let Ok(outcome) = link.socket.async_io(Interest::READABLE, |_| self.hear()).await
        {
            return outcome;
        }
        std::future::pending().await
    }

    /// The same without a wait.
    pub fn hear(&self) -> io::Result<Outcome> {
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        if let (None, Some(link)) = (&*told, &self.link) {
            let mut packet = [0; OUTCOME];
            let (length, _) = recv(link.socket.get_ref(), &mut packet, RecvFlags::empty())?;
            *told = Some(serde_json::from_slice(&packet[..length])?);
        }
        told.clone().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        let is_free = self.told.get_mut().is_ok_and(|told| told.is_some());
        if let Some(link) = self.link.take().filter(|_| is_free) {
            self.staying.keep(link);
        }
    }
}
