//! Elections on slow disks. A candidate saves its vote, then each voter does, then the winner once more. openraft gives all that
//! a fixed time that suits fast disks, and then begins the next term: where a sync takes 60 ms, no election would ever end.
//!
//! So the answer to a request for a vote may take long ([`Runtime`]), and a replica that was slow to save a vote neither begins
//! nor supports another election for twice that time ([`ElectionPacer`]). With fast disks neither has any effect.

use std::cell::Cell;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use openraft::impls::TokioRuntime;
use openraft::{AsyncRuntime, OptionalSend};

use crate::mutex::locked;
use crate::raft::election_timeout::ElectionTimeout;

/// How long a voter may take, and the longest pause between two elections.
pub const VOTE_TIMEOUT: Duration = Duration::from_secs(8);
/// A vote that is saved within this time causes no pause.
const FAST_SYNC_THRESHOLD: Duration = Duration::from_millis(25);
/// Saving a vote logs a warning if it takes longer than this.
const SLOW_SYNC_LOG_THRESHOLD: Duration = Duration::from_millis(250);

/// Tracks whether an election that this replica voted in may still be in progress. Clones share the state.
#[derive(Clone, Default)]
pub struct ElectionPacer(Arc<Mutex<Option<Instant>>>);

impl ElectionPacer {
    /// Notes how long the saving of a vote took.
    pub fn saved(&self, took: Duration) {
        *locked(&self.0) = (took > FAST_SYNC_THRESHOLD).then(|| Instant::now() + (took * 2).min(VOTE_TIMEOUT));
        if took > SLOW_SYNC_LOG_THRESHOLD {
            tracing::warn!(
                ms = took.as_millis(),
                "the disk was slow to save a vote: elections and all changes take longer"
            );
        }
    }

    pub fn is_open(&self) -> bool {
        locked(&self.0).is_some_and(|until| Instant::now() < until)
    }
}

/// openraft's tokio runtime, with a different timeout for election RPCs. openraft has no setting for it and uses the
/// minimum election timeout, so it is recognized by that value. `network` sets its own timeout on these RPCs.
#[derive(Debug)]
pub struct Runtime(TokioRuntime);

thread_local!(static ELECTION_TIMEOUT: Cell<ElectionTimeout> = const { Cell::new(ElectionTimeout::DEFAULT) });

impl Runtime {
    /// Must be called on each thread that runs Raft, because openraft passes no configuration to its runtime.
    pub(crate) fn configure_thread(timeout: ElectionTimeout) {
        ELECTION_TIMEOUT.set(timeout);
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn timeout<R, F: Future<Output = R> + OptionalSend>(limit: Duration, future: F) -> Self::Timeout<R, F> {
        let is_vote = limit == Duration::from_millis(ELECTION_TIMEOUT.get().min_campaign_delay_ms());
        TokioRuntime::timeout(if is_vote { VOTE_TIMEOUT } else { limit }, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}
