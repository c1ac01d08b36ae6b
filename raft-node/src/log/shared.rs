//! State shared by the log's handles and its IO thread: the view, the requests and the log's status.

use std::fs::File;
use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use planted::{Bug, planted};
use tokio::sync::watch;

use super::view::View;
use super::{Done, EntryId, LogError, Record, Vote};

/// Requests to the IO thread, which serves them in this order.
///
/// The queue has no limit of its own: the proposer and openraft's pipelines limit the requests in flight.
pub(super) enum Request {
    Append { records: Vec<Record>, truncations: u64, done: Done },
    Truncate { after: Option<EntryId>, end: u64, truncations: u64, done: Done },
    Purge { upto: EntryId, done: Done },
    SaveVote { vote: Vote, done: Done },
}

impl Request {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Request::Append { records, .. } => records.iter().map(|record| record.data.len()).sum(),
            _ => 0,
        }
    }

    pub(super) fn refuse(self, cause: &Arc<str>) {
        match self {
            Request::Append { done, .. }
            | Request::Truncate { done, .. }
            | Request::Purge { done, .. }
            | Request::SaveVote { done, .. } => done(Err(LogError::Stopped(cause.clone()))),
        }
    }
}

pub(super) struct Shared {
    view: Mutex<View>,
    stopped: OnceLock<Arc<str>>,
    pub give_up_waiting: AtomicBool,
    pub durable: watch::Sender<Option<u64>>,
    pub full: watch::Sender<bool>,
    pub emptied: watch::Sender<Option<u64>>,
    #[cfg(any(test, feature = "simulated"))]
    pub fail_next_sync: AtomicBool,
}

impl Shared {
    pub(super) fn new() -> Shared {
        Shared {
            view: Mutex::default(),
            stopped: OnceLock::new(),
            give_up_waiting: AtomicBool::new(false),
            durable: watch::Sender::new(None),
            full: watch::Sender::new(false),
            emptied: watch::Sender::new(None),
            #[cfg(any(test, feature = "simulated"))]
            fail_next_sync: AtomicBool::new(false),
        }
    }

    pub(super) fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock().expect("no thread panics while holding the view")
    }

    pub(super) fn begin(&self, view: View) {
        self.durable.send_replace(view.durable_index());
        *self.view() = view;
    }

    pub(super) fn settle(&self, end: u64, truncations: u64) {
        let mut view = self.view();
        view.settle(end, truncations);
        self.publish_durable(&view);
    }

    pub(super) fn publish_durable(&self, view: &View) {
        let durable = view.durable_index();
        self.durable.send_if_modified(|known| std::mem::replace(known, durable) != durable);
    }

    pub(super) fn disk_full(&self, full: bool) {
        self.full.send_if_modified(|known| std::mem::replace(known, full) != full);
    }

    /// Publishes the highest index lost in emptied files. Returns whether it changed.
    pub(super) fn say_emptied(&self, lost: Option<u64>) -> bool {
        self.emptied.send_if_modified(|known| std::mem::replace(known, lost) != lost)
    }

    /// Stops the log permanently. Returns the cause of the first stop.
    pub(super) fn stop(&self, error: &LogError) -> Arc<str> {
        let cause = self.stopped.get_or_init(|| {
            tracing::error!(%error, "the Raft log failed and accepts no more writes");
            error.to_string().into()
        });
        cause.clone()
    }

    pub(super) fn why_stopped(&self) -> Option<Arc<str>> {
        self.stopped.get().cloned()
    }

    pub(super) fn check_running(&self) -> Result<(), LogError> {
        self.why_stopped().map_or(Ok(()), |cause| Err(LogError::Stopped(cause)))
    }

    /// Syncs appended frames. Tests and the simulator inject failures here.
    pub(super) fn sync_data(&self, file: &File) -> io::Result<()> {
        #[cfg(any(test, feature = "simulated"))]
        if self.fail_next_sync.swap(false, std::sync::atomic::Ordering::AcqRel) {
            return Err(io::Error::from_raw_os_error(5));
        }
        // A simulated disk keeps track of syncs itself.
        if cfg!(feature = "simulated") || planted(Bug::AckWithoutFsync) { Ok(()) } else { file.sync_data() }
    }
}
