//! Tracks operations on the agent's files, since each can hang on a dead mount or a disk that does not answer. No
//! heartbeat waits for them. While one hangs, or the directory can't be written, the log says so and the machine gets
//! no new work.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Notify;

/// An operation that takes longer counts as hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Threads for tasks that may wait for a file.
const THREADS: usize = 4;

struct Operation {
    what: &'static str,
    path: PathBuf,
    since: Instant,
    is_reported: bool,
}

#[derive(Default)]
struct State {
    next: u64,
    under_way: BTreeMap<u64, Operation>,
    /// The hanging operation, as last reported.
    hangs: Option<String>,
    /// Why the directory takes no writes.
    refuses: Option<String>,
    subscriber: Option<Arc<Notify>>,
}

/// The operations under way. Clones share them.
#[derive(Clone, Default)]
pub struct IoWatchdog(Arc<Mutex<State>>);

/// An operation under way; it ends when this is dropped.
pub struct OperationGuard {
    files: IoWatchdog,
    number: u64,
}

pub fn describe_write_error(error: &io::Error) -> String {
    // EPERM suggests a file attribute that binds even root.
    if error.raw_os_error() == Some(nix::libc::EPERM) {
        return format!("{error}; it may be immutable (check with lsattr -R, clear with chattr -R -a -i)");
    }
    error.to_string()
}

impl IoWatchdog {
    /// Starts a thread that looks for hanging operations. The thread ends with the last clone.
    pub fn start() -> io::Result<Self> {
        let files = Self::default();
        let state = Arc::downgrade(&files.0);
        std::thread::Builder::new().name("files".into()).spawn(move || watch(&state))?;
        Ok(files)
    }

    /// `what` begins a sentence, such as "writing the fence file".
    pub fn begin(&self, what: &'static str, path: &Path) -> OperationGuard {
        let mut state = self.lock();
        let number = state.next;
        state.next += 1;
        let operation = Operation { what, path: path.to_owned(), since: Instant::now(), is_reported: false };
        state.under_way.insert(number, operation);
        OperationGuard { files: self.clone(), number }
    }

    /// The operation that hangs, with its path.
    pub fn hung_operation(&self) -> Option<String> {
        self.lock().hangs.clone()
    }

    /// Why the agent's directory takes no writes: its file system turned read-only, or is gone.
    pub fn write_error(&self) -> Option<String> {
        self.lock().refuses.clone()
    }

    /// Records how the latest write to the agent's directory went. A full disk is reported elsewhere
    /// ([`super::disk_gc`]).
    pub fn record_write(&self, written: &io::Result<()>) {
        let refuses = written.as_ref().err().filter(|error| !is_out_of_space(error)).map(describe_write_error);
        let mut state = self.lock();
        match (&refuses, &state.refuses) {
            (Some(error), None) => tracing::error!(
                error,
                "the agent's directory is not writable. Running jobs continue and their results are reported, \
                 but no new job starts"
            ),
            (None, Some(_)) => tracing::info!("the agent's directory is writable again"),
            _ => return,
        }
        state.refuses = refuses;
        if let Some(subscriber) = &state.subscriber {
            subscriber.notify_one();
        }
    }

    /// Sets what is notified when `hangs` or `refuses` changes.
    pub fn subscribe(&self, subscriber: Arc<Notify>) {
        self.lock().subscriber = Some(subscriber);
    }

    fn look(&self) {
        let mut state = self.lock();
        for operation in state.under_way.values_mut() {
            if !operation.is_reported && operation.since.elapsed() >= HANG_TIMEOUT {
                operation.is_reported = true;
                tracing::error!(
                    path = %operation.path.display(),
                    "{} hangs: the file system of the agent's directory is not responding. Running jobs \
                     continue, but no job starts and no result is reported",
                    operation.what
                );
            }
        }
        let oldest = state.under_way.values().find(|operation| operation.is_reported);
        let hangs = oldest.map(|operation| format!("{} hangs ({})", operation.what, operation.path.display()));
        if hangs.is_some() == state.hangs.is_some() {
            return;
        }
        if hangs.is_none() {
            tracing::info!("the file system of the agent's directory is responding again");
        }
        state.hangs = hangs;
        if let Some(subscriber) = &state.subscriber {
            subscriber.notify_one();
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl Drop for OperationGuard {
    fn drop(&mut self) {
        self.files.lock().under_way.remove(&self.number);
    }
}

fn watch(state: &Weak<Mutex<State>>) {
    while let Some(state) = state.upgrade() {
        IoWatchdog(state).look();
        std::thread::sleep(CHECK_INTERVAL);
    }
}

/// A runtime of its own for tasks that may wait for a file, so that heartbeats never wait for them.
pub struct IoRuntime {
    pub handle: Handle,
    runtime: Option<Runtime>,
}

impl IoRuntime {
    pub fn open() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(THREADS).thread_name("files").enable_all().build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }
}

impl Drop for IoRuntime {
    /// Does not wait for tasks that hang.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_operation_is_reported_until_it_finishes() {
        let files = IoWatchdog::default();
        let under_way = files.begin("writing the fence file", Path::new("/d/fence"));
        files.look();
        assert_eq!(files.hung_operation(), None);
        for operation in files.lock().under_way.values_mut() {
            operation.since = Instant::now().checked_sub(HANG_TIMEOUT).unwrap();
        }
        files.look();
        assert_eq!(files.hung_operation().unwrap(), "writing the fence file hangs (/d/fence)");
        drop(under_way);
        files.look();
        assert_eq!(files.hung_operation(), None);
    }
}
