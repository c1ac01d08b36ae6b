//! Has the shims freeze an attempt's ranks while a capture copies the files that would not hold still.

use std::io;
use std::time::Duration;

use rustix::process::Signal;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use crate::agent::data_dir::attempts::{Attempts, is_lock_held};
use crate::clock::boot_ms;
use crate::ipc::control_page::ControlPage;
use crate::ipc::record::{self, Pid};

/// No freeze lasts longer.
pub const MAX_FREEZE: Duration = Duration::from_secs(30);
/// A shim thaws its rank this long after the last renewal.
const TERM: Duration = Duration::from_secs(2);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

struct Shim {
    control: ControlPage,
    pid: Pid,
}

/// Dropping it thaws the ranks.
pub(super) struct Freeze {
    shims: Vec<Shim>,
    /// As in the shims' pages.
    until_ms: u64,
    deadline: Instant,
}

fn live_shims(attempts: &Attempts, token: u64) -> io::Result<Vec<Shim>> {
    let live = attempts.read_record(token)?.live;
    let mut shims = Vec::new();
    for rank in live.first_rank..live.first_rank + live.ranks {
        let dir = attempts.rank_dir(token, rank);
        if is_lock_held(&dir) {
            shims.push(Shim { control: ControlPage::open(&dir.join(record::CONTROL))?, pid: Pid::read(&dir)? });
        }
    }
    Ok(shims)
}

fn end_of_term(deadline: Instant) -> u64 {
    boot_ms() + deadline.saturating_duration_since(Instant::now()).min(TERM).as_millis() as u64
}

impl Freeze {
    /// Returns when all ranks are frozen, which they stay for at most `limit`. `None` if one cannot be frozen.
    pub async fn begin(attempts: &Attempts, token: u64, limit: Duration) -> Option<Self> {
        let shims = block_in_place(|| live_shims(attempts, token)).ok()?;
        let deadline = Instant::now() + limit.min(MAX_FREEZE);
        let freeze = Self { shims, until_ms: end_of_term(deadline), deadline };
        block_in_place(|| freeze.request(freeze.until_ms));
        while !freeze.shims.iter().all(|shim| shim.control.confirmed_freeze() == freeze.until_ms) {
            // A shim of an earlier release does not respond at all.
            if !freeze.is_unbroken() || boot_ms() >= freeze.until_ms {
                return None;
            }
            sleep(POLL_INTERVAL).await;
        }
        Some(freeze)
    }

    fn request(&self, until_ms: u64) {
        for shim in &self.shims {
            shim.control.set_freeze_until(until_ms);
            shim.pid.signal(Signal::USR1);
        }
    }

    /// Whether no shim has refused or ended it.
    fn is_unbroken(&self) -> bool {
        self.shims.iter().all(|shim| shim.control.freeze_until() == self.until_ms)
    }

    /// Keeps the ranks frozen until `work` is done, and then thaws them. Also returns whether they were frozen all the time.
    pub async fn hold_during<T>(mut self, work: impl Future<Output = T>) -> (T, bool) {
        let mut work = std::pin::pin!(work);
        while block_in_place(|| self.renew()) {
            if let Ok(output) = tokio::time::timeout(RENEWAL_INTERVAL, &mut work).await {
                return (output, self.is_unbroken());
            }
        }
        drop(self);
        (work.await, false)
    }

    fn renew(&mut self) -> bool {
        let previous = std::mem::replace(&mut self.until_ms, end_of_term(self.deadline));
        Instant::now() < self.deadline
            && self.shims.iter().all(|shim| shim.control.replace_freeze(previous, self.until_ms))
    }
}

impl Drop for Freeze {
    fn drop(&mut self) {
        self.request(0);
    }
}
