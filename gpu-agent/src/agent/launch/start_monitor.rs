//! Waits for newly spawned shims, and reports to the core whether their ranks started.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedSender;

use super::shims::{RETRY_DELAY, Shims, sweep_pause};
use super::spawn::{Fault, Started};
use crate::agent::core::Event;
use crate::agent::core::part::RankState;
use crate::agent::data_dir::attempts::Attempts;
use crate::ipc::control_page::{ControlPage, Phase};
use crate::ipc::record::{self, Containment, Outcome};

/// An attempt whose shims have been requested.
#[derive(Clone, Copy)]
pub struct SpawnedAttempt {
    pub token: u64,
    pub port: u32,
    pub first_rank: u32,
}

#[derive(Clone)]
pub struct StartMonitor {
    pub shims: Shims,
    pub attempts: Attempts,
    pub containment: Containment,
    pub events: UnboundedSender<Event>,
    pub runtime: Handle,
}

impl StartMonitor {
    /// Reports to the core once each rank runs, waits at the barrier, or has failed.
    pub fn await_shims(&self, attempt: SpawnedAttempt, children: Vec<Result<Started, Fault>>) {
        let arrivals = self.clone();
        in_background(&self.runtime, move || {
            let _inside = arrivals.runtime.enter();
            let rank = |(local, child): (u32, Result<Started, Fault>)| {
                child.map_or_else(failure, |child| arrivals.await_shim(attempt, local, child))
            };
            let ranks = (0..).zip(children).map(rank).collect();
            let _ = arrivals.events.send(Event::Launched { token: attempt.token, port: attempt.port, ranks });
        });
    }

    fn await_shim(
        &self,
        SpawnedAttempt { token, first_rank, .. }: SpawnedAttempt,
        local: u32,
        child: Started,
    ) -> RankState {
        let dir = self.attempts.rank_dir(token, first_rank + local);
        let contained = self.containment.for_rank(token, first_rank + local);
        let ended = child.wait();
        let rank = attach(&self.shims, (token, local), &dir, &contained);
        if rank != RankState::Vanished {
            return rank;
        }
        // The shim may have started its rank before it died, so the rank counts as dead only once a search finds no process.
        let began = Instant::now();
        while self.shims.sweep(token, &contained, &dir).is_err() {
            std::thread::sleep(sweep_pause(began));
        }
        let may_have_run =
            ControlPage::open(&dir.join(record::CONTROL)).is_ok_and(|control| control.phase() == Phase::Started);
        if may_have_run {
            RankState::Vanished
        } else {
            failure(Fault { node: true, why: format!("the shim ended{ended}") })
        }
    }
}

/// Repeats until the shim's state is known: until then its rank may run.
fn attach(shims: &Shims, key: (u64, u32), dir: &Path, containment: &Containment) -> RankState {
    let began = Instant::now();
    loop {
        match shims.attach(key, dir, containment.clone()) {
            Ok(rank) => return rank,
            // On a busy node the shim may still be starting.
            Err(_) if began.elapsed() < RETRY_DELAY * 5 => std::thread::sleep(sweep_pause(began)),
            Err(error) => {
                tracing::error!(token = key.0, rank = key.1, %error, "failed to read the state of a new shim");
                std::thread::sleep(RETRY_DELAY);
            }
        }
    }
}

/// Runs `work` on a thread of the runtime. A node that is out of memory or processes may have none to give, and the
/// runtime panics: then `work` runs here.
pub fn in_background(runtime: &Handle, work: impl FnOnce() + Send + 'static) {
    let work = Arc::new(Mutex::new(Some(work)));
    let run = move || {
        // In a statement of its own, so that the lock is free while the work runs.
        let work = work.lock().unwrap_or_else(PoisonError::into_inner).take();
        work.into_iter().for_each(|work| work());
    };
    let there = run.clone();
    if catch_unwind(AssertUnwindSafe(|| runtime.spawn_blocking(there))).is_err() {
        run();
    }
}

pub fn failure(fault: Fault) -> RankState {
    RankState::Ended(Outcome::LaunchFailed { node_fault: fault.node, in_vain: false, why: fault.why })
}
