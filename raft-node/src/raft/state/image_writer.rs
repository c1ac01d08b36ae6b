//! The thread that writes the image. When enough has changed it takes a *cut*, the batch of changes since the last
//! write (see `statemachine::storage`). It waits until the local log is durable up to that point, since a leader may
//! apply entries that only its followers have synced, and writes the cut before it takes the next one.

use std::io;
use std::path::Path;
use std::sync::{Arc, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::fs::statvfs;
use statemachine::storage::{FLUSH_INTERVAL_MS, StorageError};
use tokio::sync::watch;

use super::flush_signal::FlushCommand;
use super::machine::Shared;

/// How long a stopping replica waits for its log to be durable; with a full disk it may never be.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// No cut begins with fewer free bytes than this. The log, which has a reserve for this case, then reports the full
/// disk to the group, and the replica continues once there is space. If the disk fills during a cut, the store must be
/// opened again, which costs more.
const MIN_FREE_BYTES: u64 = 16 << 20;

/// The running thread.
pub struct Writer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    /// `durable`: the last index of the local log that is on disk.
    pub fn start(shared: Arc<Shared>, durable: watch::Receiver<Option<u64>>) -> io::Result<Self> {
        Self::start_with(shared, durable, MIN_FREE_BYTES)
    }

    pub(super) fn start_with(
        shared: Arc<Shared>,
        durable: watch::Receiver<Option<u64>>,
        room: u64,
    ) -> io::Result<Self> {
        let its = shared.clone();
        #[cfg(feature = "simulated")]
        let thread = {
            tokio::spawn(run_simulated(its, durable, room));
            None
        };
        #[cfg(not(feature = "simulated"))]
        let thread =
            Some(std::thread::Builder::new().name("ares-image".to_owned()).spawn(move || run(&its, durable, room))?);
        Ok(Self { shared, thread })
    }

    /// Writes the last changes, then ends. The log must still run, or the last cut is left out.
    pub fn finish(mut self) {
        self.end(FlushCommand::Finish);
    }

    fn end(&mut self, order: FlushCommand) {
        self.shared.bell.send(order, |now| now != FlushCommand::Abort);
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the database writer thread panicked");
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.end(FlushCommand::Abort);
    }
}

fn run(shared: &Shared, durable: watch::Receiver<Option<u64>>, room: u64) {
    let mut next = Instant::now() + Duration::from_millis(FLUSH_INTERVAL_MS);
    // Set when a write found the disk full: the store must be opened again before the next write.
    let mut stale = false;
    loop {
        let order = shared.bell.wait(next);
        if order == FlushCommand::Abort {
            return;
        }
        let waited = *shared.short_of_room().borrow();
        // Resuming needs twice the space, or a nearly full disk would flap between full and not full.
        let mut waits = !has_room(shared.dir(), if waited { 2 * room } else { room });
        if waits {
            if !waited {
                tracing::warn!(dir = %shared.dir().display(), "less than {room} bytes are free: database writes are paused");
            }
        } else {
            let written = if stale { shared.reopen_image() } else { Ok(()) }.and_then(|()| write_cut(shared, &durable));
            match written {
                Ok(()) => stale = false,
                Err(full) if full.is_full() => {
                    tracing::error!(%full, "the disk is full: the database is reopened once there is space");
                    (stale, waits) = (true, true);
                }
                Err(error) => {
                    shared.fail(error.to_string());
                    return;
                }
            }
        }
        shared.say_short_of_room(waits);
        shared.publish_digest();
        if order == FlushCommand::Finish {
            return;
        }
        next = Instant::now() + Duration::from_millis(FLUSH_INTERVAL_MS);
    }
}

/// Whether `room` bytes are free. Also true if that cannot be determined.
fn has_room(dir: &Path, room: u64) -> bool {
    statvfs(dir).map_or(true, |disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= room)
}

/// Writes one cut, if anything was applied since the last one.
fn write_cut(shared: &Shared, durable: &watch::Receiver<Option<u64>>) -> Result<(), StorageError> {
    // Held to the end: the installation of a snapshot replaces state and image together, and must not come in between.
    let _alone = shared.writing.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(image) = shared.image() else { return Ok(()) };
    let Some(cut) = shared.take_cut() else { return Ok(()) };
    let index = cut.applied().index;
    if !wait_durable(shared, durable, index) {
        return Ok(());
    }
    let persisted = image.write(cut.clone()).inspect_err(|_| shared.take_back(&cut))?;
    shared.cut_written(&persisted);
    Ok(())
}

/// The thread's work as a task. It takes a cut only once the local log is durable up to it, since a task must not
/// block.
#[cfg(feature = "simulated")]
async fn run_simulated(shared: Arc<Shared>, durable: watch::Receiver<Option<u64>>, room: u64) {
    while has_room(shared.dir(), room) {
        tokio::time::sleep(Duration::from_millis(FLUSH_INTERVAL_MS)).await;
        while durable.borrow().is_none_or(|durable| durable < shared.applied().borrow().index) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        if let Err(error) = write_cut(&shared, &durable) {
            shared.fail(error.to_string());
            return;
        }
        shared.publish_digest();
    }
    shared.fail("the simulation's own disk is full".to_owned());
}

/// Waits until the local log is durable up to `index`; false if the replica ends first.
fn wait_durable(shared: &Shared, durable: &watch::Receiver<Option<u64>>, index: u64) -> bool {
    const POLL_INTERVAL: Duration = Duration::from_millis(10);
    let began = Instant::now();
    loop {
        if durable.borrow().is_some_and(|durable| durable >= index) {
            return true;
        }
        let ends = match shared.bell.order() {
            FlushCommand::Abort => true,
            FlushCommand::Finish => began.elapsed() > SHUTDOWN_TIMEOUT,
            FlushCommand::Run | FlushCommand::CutNow => false,
        };
        if ends || durable.has_changed().is_err() {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
