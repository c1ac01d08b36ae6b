//! The agent's end of [shims that stay](crate::shim::stay) for the next rank of their user.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, recv, socketpair};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;

use super::forker::send;
use crate::shim::brief::BRIEF;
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
    socket: OwnedFd,
    user: String,
    generation: u64,
    /// The array of its last rank, if that was a task and [brief](crate::shim::brief).
    brief_in: Option<u64>,
}

/// The line to a shim that has a rank. Once the shim has told the rank's end, dropping this lets it have the next one: so keep it for as
/// long as the shim may get a signal.
pub struct Line {
    /// `None` only within the drop.
    link: Option<Link>,
    /// That of its rank, if that is a task.
    array: Option<u64>,
    taken: Instant,
    told: Mutex<Option<Outcome>>,
    staying: Staying,
}

impl Staying {
    pub fn new(runtime: Handle) -> Self {
        let state = State { mounts: Mounts::of_self(), generation: 0, free: Vec::new(), is_tidied: false };
        Self { state: Arc::new(Mutex::new(state)), runtime }
    }

    /// The line of a shim that waits for a job of this user, which may be a task of that array. `None` = none waits.
    pub fn take(&self, user: &str, array: Option<u64>) -> Option<Line> {
        let mut state = self.lock();
        // A shim has a copy of them, which not every change reaches.
        if state.mounts.as_ref()?.have_changed() {
            state.renew();
        }
        let of_user = state.free.iter().enumerate().filter(|(_, (_, link))| link.user == user);
        let (at, _) = of_user.max_by_key(|(_, (_, link))| link.brief_in == array)?;
        let (_, link) = state.free.remove(at);
        Some(self.line(link, array))
    }

    pub fn has_free(&self, user: &str) -> bool {
        self.lock().free.iter().any(|(_, link)| link.user == user)
    }

    /// A line for a new shim, with the shim's end.
    pub fn open(&self, user: &str, array: Option<u64>) -> Option<(Line, OwnedFd)> {
        let generation = Some(self.lock()).filter(|state| state.mounts.is_some())?.generation;
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (socket, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None).ok()?;
        Some((self.line(Link { socket, user: user.to_owned(), generation, brief_in: None }, array), theirs))
    }

    /// No shim that exists now gets another rank.
    pub fn renew(&self) {
        self.lock().renew();
    }

    fn line(&self, link: Link, array: Option<u64>) -> Line {
        Line { link: Some(link), array, taken: Instant::now(), told: Mutex::default(), staying: self.clone() }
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
    /// Whether its rank is a task of the same array as the shim's last one, and that was brief.
    pub fn follows_brief(&self) -> bool {
        self.array.is_some() && self.link().brief_in == self.array
    }

    /// Since the rank has it.
    pub fn age(&self) -> Duration {
        self.taken.elapsed()
    }

    /// False = the shim has not got the order.
    pub fn order(&self, packet: &[u8], files: &[BorrowedFd<'_>]) -> bool {
        send(&self.link().socket, packet, files).is_ok()
    }

    /// How the rank ended, which is on disk. `None` = the shim does not stay: its exit tells then.
    pub async fn outcome(&self) -> Option<Outcome> {
        // SAFETY: the socket stays open and unchanged for as long as it is registered, since it is borrowed.
        let socket = unsafe { AsyncFd::register_with_interest(self.as_fd(), Interest::READABLE) }.ok()?;
        socket.async_io(Interest::READABLE, |_| self.hear()).await.ok()
    }

    /// The same without a wait.
    pub fn hear(&self) -> io::Result<Outcome> {
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        if told.is_none() {
            let mut packet = [0; OUTCOME];
            let (length, _) = recv(self, &mut packet, RecvFlags::empty())?;
            *told = Some(serde_json::from_slice(&packet[..length])?);
        }
        told.clone().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    fn link(&self) -> &Link {
        self.link.as_ref().expect("it is there until the drop")
    }
}

impl AsFd for Line {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.link().socket.as_fd()
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        let is_free = self.told.get_mut().is_ok_and(|told| told.is_some());
        if let Some(link) = self.link.take().filter(|_| is_free) {
            self.staying.keep(Link { brief_in: self.array.filter(|_| self.age() < BRIEF), ..link });
        }
    }
}
