//! Loads NVML, and runs its calls on threads behind watchdogs. Each GPU has its own thread, so one that hangs does not
//! block the others.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use nvml_wrapper::Nvml;
use nvml_wrapper::error::NvmlError;

use super::NOT_STARTED;
use crate::discovery::backend::BackendError;
use crate::discovery::pci;
use crate::discovery::pci::NVIDIA;
use crate::discovery::watchdog::{Pending, Watchdog};

const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The thread that a call runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    /// Calls that name no GPU.
    System,
    /// Calls that name two GPUs, where a hang cannot be attributed to either.
    Pairs,
    /// By the driver's index.
    Gpu(u32),
}

/// Why there is no driver to call.
#[derive(Clone, Debug)]
pub(super) struct NoDriver {
    pub reason: String,
    /// The node has NVIDIA GPUs and the library, but initialization failed.
    pub has_failed: bool,
}

#[derive(Clone)]
enum Library {
    Unopened,
    Open(Arc<Nvml>),
    Missing(NoDriver),
    Closed,
}

pub(super) struct Driver {
    path: OsString,
    root: PathBuf,
    timeout: Duration,
    /// Changed only on [`Lane::System`].
    library: Arc<Mutex<Library>>,
    lanes: Mutex<BTreeMap<Lane, Watchdog>>,
}

impl Driver {
    pub fn new(path: OsString, root: PathBuf, timeout: Duration) -> Self {
        Self { path, root, timeout, library: Arc::new(Mutex::new(Library::Unopened)), lanes: Mutex::default() }
    }

    pub fn submit<R: Send + 'static>(
        &self,
        lane: Lane,
        call: &'static str,
        f: impl FnOnce() -> R + Send + 'static,
    ) -> Result<Pending<R>, BackendError> {
        let no_thread = |error| BackendError::Call { call, reason: format!("cannot start a thread: {error}") };
        match lock(&self.lanes).entry(lane) {
            Entry::Occupied(entry) => entry.get().submit(call, f),
            Entry::Vacant(entry) => {
                let watchdog = Watchdog::start(format!("nvml {lane:?}"), self.timeout).map_err(no_thread)?;
                entry.insert(watchdog).submit(call, f)
            }
        }
    }

    /// Runs one call of the library, and waits for it.
    pub fn call<R: Send + 'static>(
        &self,
        lane: Lane,
        call: &'static str,
        nvml: &Arc<Nvml>,
        f: impl FnOnce(&Nvml) -> Result<R, NvmlError> + Send + 'static,
    ) -> Result<R, BackendError> {
        let nvml = Arc::clone(nvml);
        let result = self.submit(lane, call, move || f(&nvml))?.wait()?;
        result.map_err(|error| BackendError::Call { call, reason: error.to_string() })
    }

    /// The library, if it is initialized. Never blocks.
    pub fn loaded(&self) -> Option<Arc<Nvml>> {
        if let Library::Open(nvml) = &*lock(&self.library) { Some(Arc::clone(nvml)) } else { None }
    }

    /// Initializes the library on first use. `retry`: also if that has failed before.
    pub fn open(&self, retry: bool) -> Result<Result<Arc<Nvml>, NoDriver>, BackendError> {
        let is_due = move |library: &Mutex<Library>| match *lock(library) {
            Library::Unopened => true,
            Library::Missing(_) => retry,
            Library::Open(_) | Library::Closed => false,
        };
        if is_due(&self.library) {
            let (library, path, root) = (Arc::clone(&self.library), self.path.clone(), self.root.clone());
            let initialize = move || {
                // A call that was queued earlier may have done it.
                if is_due(&library) {
                    let opened = match Nvml::builder().lib_path(&path).init() {
                        Ok(nvml) => Library::Open(Arc::new(nvml)),
                        Err(error) => Library::Missing(no_driver(&error, &root)),
                    };
                    *lock(&library) = opened;
                }
            };
            self.submit(Lane::System, "initialization", initialize)?.wait()?;
        }
        Ok(match lock(&self.library).clone() {
            Library::Open(nvml) => Ok(nvml),
            Library::Missing(why) => Err(why),
            Library::Unopened | Library::Closed => {
                Err(NoDriver { reason: "the driver is closed for a GPU reset".to_owned(), has_failed: false })
            }
        })
    }

    /// Begins to shut the library down for good, which happens once no call uses it.
    pub fn close(&self) -> Result<Pending<()>, BackendError> {
        let library = Arc::clone(&self.library);
        self.submit(Lane::System, "shutdown", move || {
            let Library::Open(mut nvml) = std::mem::replace(&mut *lock(&library), Library::Closed) else { return };
            while let Err(shared) = Arc::try_unwrap(nvml) {
                nvml = shared;
                thread::sleep(CLOSE_POLL_INTERVAL);
            }
        })
    }

    pub fn is_blocked(&self) -> bool {
        lock(&self.lanes).values().any(Watchdog::is_overdue)
    }
}

impl Drop for Driver {
    /// The shutdown may hang, so it must not run on the caller's thread.
    fn drop(&mut self) {
        if self.loaded().is_some() && self.close().is_err() {
            std::mem::forget(self.loaded());
        }
    }
}

fn no_driver(error: &NvmlError, root: &Path) -> NoDriver {
    let (reason, has_failed) = match error {
        NvmlError::LibloadingError(why) => {
            (format!("no NVIDIA driver: its library could not be loaded ({why})"), false)
        }
        // Many machines without a GPU have the driver's packages, since they share an image with those that have one.
        other if !pci::has_vendor(root, NVIDIA) => (format!("no NVIDIA GPU, and its driver says: {other}"), false),
        other => (format!("{NOT_STARTED}: {other}"), true),
    };
    NoDriver { reason, has_failed }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No panic can leave the state half changed, so a poisoned lock is safe to use.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
