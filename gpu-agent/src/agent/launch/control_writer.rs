//! The thread that writes to the shims' control pages. A page is a mapped file, so a store to it can hang with its
//! disk.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};

use tokio::runtime::Handle;

use crate::agent::data_dir::io_watchdog::IoWatchdog;
use crate::clock::boot_ms;

/// A write that takes longer than this hangs. It must be noticed well before the next heartbeat's extension.
const HANG_TIMEOUT_MS: u64 = 500;

type Write = Box<dyn FnOnce() + Send>;

#[derive(Clone)]
pub struct ControlWriter {
    queue: Sender<Write>,
    /// When the current write began, in ms of CLOCK_BOOTTIME; 0 = none.
    since: Arc<AtomicU64>,
    pub files: IoWatchdog,
}

impl ControlWriter {
    /// `runtime`: where the tasks that follow a write run.
    pub fn open(files: IoWatchdog, runtime: Handle) -> std::io::Result<Self> {
        let (queue, writes) = channel::<Write>();
        let since = Arc::new(AtomicU64::new(0));
        let pages = Self { queue, since: since.clone(), files };
        std::thread::Builder::new().name("pages".into()).spawn(move || {
            let _inside = runtime.enter();
            for write in writes {
                since.store(boot_ms().max(1), Ordering::Release);
                write();
                since.store(0, Ordering::Release);
            }
        })?;
        Ok(pages)
    }

    /// Queues a write; writes run in the order of the calls.
    pub fn write(&self, dir: &Path, write: impl FnOnce() + Send + 'static) {
        let (files, dir) = (self.files.clone(), dir.to_owned());
        let _ = self.queue.send(Box::new(move || {
            let _under_way = files.begin("writing to a shim's control page", &dir);
            write();
        }));
    }

    pub fn is_hung(&self) -> bool {
        let since = self.since.load(Ordering::Acquire);
        since > 0 && boot_ms().saturating_sub(since) > HANG_TIMEOUT_MS
    }
}
