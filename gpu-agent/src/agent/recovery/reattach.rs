//! What an agent finds when it starts: shims that outlived its predecessor, ends that were not acknowledged, and
//! attempts of which nothing is left. If an attempt may still have a live process that can't be killed, or its records
//! can't be read, the agent does not report it dead. It looks at the attempt again, with growing waits, until its state
//! is known.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use proto::v1::DesiredLease;
use tokio::sync::mpsc::UnboundedSender;

use crate::agent::core::part::{Part, RankState};
use crate::agent::core::readiness::ServerMonitor;
use crate::agent::core::{Core, Event, MAX_FINISHED};
use crate::agent::data_dir::attempts::{AttemptRecord, Attempts, ended, is_lock_held};
use crate::agent::data_dir::fence::{Fence, FenceEntry, FenceStatus};
use crate::agent::launch::cpu_affinity::CpuAllocator;
use crate::agent::launch::shims::{Shims, sweep_pause};
use crate::clock::boot_ms;
use crate::ipc::record::{self, Containment, is_damaged, is_gone};
use crate::shim::isolation::remains::Remains;

/// How long to wait for the `pid` file of a shim that the previous agent started just before it ended; it takes a few
/// ms.
const PID_FILE_TIMEOUT: Duration = Duration::from_secs(5);
/// A process that survives SIGKILL for longer than this hangs in the kernel.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(10);

/// First wait before an unclear attempt is looked at again. It doubles up to the maximum, unless records can't be read:
/// that attempt's lease runs out meanwhile.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// What attaching needs. Clones share the shims.
#[derive(Clone)]
pub struct ReattachContext {
    pub attempts: Attempts,
    pub shims: Shims,
    pub boot: String,
    /// The state in which the fence file was found.
    pub found: FenceStatus,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReattachSummary {
    pub all: usize,
    pub running: usize,
    /// Attempts whose end the leader has acknowledged.
    pub settled: Vec<u64>,
    /// Attempts to look at again, with their entries in the fence file.
    pub left_alone: Vec<(u64, Option<FenceEntry>)>,
}

/// Adds missing attempts to the fence file, and returns its resulting status. `alive`: the attempts with live shims,
/// and their GPUs.
///
/// Attempts that are newer than the file, or have no directory, mean that files were restored from a copy or belong to
/// another agent. They are supervised as usual and never restarted, and the leader is notified that others may be
/// running.
pub fn repair_fence(
    fence: &mut Fence,
    found: FenceStatus,
    attempts: &Attempts,
    alive: BTreeMap<u64, Vec<String>>,
) -> io::Result<FenceStatus> {
    let newest = fence.content.max_token;
    let unknown: Vec<u64> = attempts.tokens()?.into_iter().filter(|token| *token > newest).collect();
    let has_none = |token: u64| attempts.dir(token).try_exists().is_ok_and(|exists| !exists);
    let is_lost = |token: &u64| !fence.content.live.contains_key(token) && has_none(*token);
    let lost: Vec<(u64, Vec<String>)> = alive.into_iter().filter(|(token, _)| is_lost(token)).collect();
    if found != FenceStatus::Damaged && unknown.is_empty() && lost.is_empty() {
        return Ok(found);
    }
    if found != FenceStatus::Damaged {
        tracing::error!(
            newest,
            unknown = unknown.len(),
            lost = lost.len(),
            "the agent's files are older than its attempts, and may have been restored from a backup. Running \
             attempts continue if their directory exists and are killed otherwise; reporting to the leader that \
             the records may be incomplete"
        );
    }
    fence.content.has_gaps = true;
    fence.content.floor = fence.content.floor.max(attempts.newest_removed());
    for token in unknown.into_iter().filter(|token| attempts.may_run(*token)) {
        // Without a readable record the attempt is left alone until it is known what became of it.
        if let Ok(kept) = attempts.read_record(token) {
            fence.add(token, kept.live);
        }
    }
    for (token, gpus) in lost {
        // A minimal entry suffices to kill the attempt's processes and report that.
        fence
            .add(token, FenceEntry { job_id: 0, first_rank: 0, ranks: 1, gpus, devices: BTreeMap::new(), share: None });
    }
    Ok(FenceStatus::Damaged)
}

/// Must be called within the tokio runtime.
pub fn attach_all(
    site: &ReattachContext,
    fence: &mut Fence,
    cpus: &mut CpuAllocator,
    core: &mut Core,
) -> io::Result<ReattachSummary> {
    let mut tokens = site.attempts.tokens()?;
    tokens.extend(fence.content.live.keys());
    tokens.sort_unstable();
    tokens.dedup();
    let mut sum = ReattachSummary { all: tokens.len(), ..ReattachSummary::default() };
    let first_retained = tokens.len().saturating_sub(MAX_FINISHED);
    for (at, token) in tokens.into_iter().enumerate() {
        let live = fence.content.live.get(&token).cloned();
        let is_over = at < first_retained || site.found == FenceStatus::Intact && site.attempts.has_no_record(token);
        if is_over && live.is_none() && !site.attempts.may_run(token) {
            // The leader has acknowledged this end, and registrations no longer repeat it.
            sum.settled.push(token);
            continue;
        }
        let kept = match kept(site, live.as_ref(), token) {
            Ok(kept) => kept,
            Err(error) => {
                say_unread(token, &error);
                core.mark_unresolved(token, live.clone());
                sum.left_alone.push((token, live));
                continue;
            }
        };
        let mut settled = site.found == FenceStatus::Intact && live.is_none();
        if !settled {
            // Recorded before the look: if the agent restarts, it must know that this end was not acknowledged.
            fence.add(token, kept.live.clone());
        }
        let part = match part(site, token, &kept) {
            Ok(Some(part)) => part,
            unknown => {
                let unread = unknown.inspect_err(|error| say_unread(token, error)).is_err();
                core.mark_unresolved(token, live.filter(|_| unread));
                sum.left_alone.push((token, Some(kept.live.clone())));
                continue;
            }
        };
        if part.is_alive() {
            sum.running += 1;
            cpus.adopt(token, kept.cpus.clone());
            if settled {
                // A running attempt cannot be settled, so this fence file is not the one that it started under.
                fence.add(token, kept.live.clone());
                settled = false;
            }
        }
        if settled {
            sum.settled.push(token);
        }
        let deadline = site.shims.deadline(token).unwrap_or(0);
        core.adopt(token, part, deadline, settled, boot_ms());
    }
    fence.save_if_room()?;
    Ok(sum)
}

/// Rechecks an unresolved attempt until its state is known.
pub fn retry_until_resolved(
    site: ReattachContext,
    token: u64,
    live: Option<FenceEntry>,
    events: UnboundedSender<Event>,
) {
    let mut wait = INITIAL_RETRY_DELAY;
    tracing::warn!(token, "cannot kill an attempt's processes or read its records; retrying until its state is known");
    tokio::spawn(async move {
        while !events.is_closed() {
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(MAX_RETRY_DELAY);
            let has_lease = live.is_some();
            let (site, live) = (site.clone(), live.clone());
            let look = move || {
                let kept = kept(&site, live.as_ref(), token)?;
                let part = part(&site, token, &kept)?;
                Ok(part.map(|part| (part, site.shims.deadline(token).unwrap_or(0))))
            };
            // Runs within the runtime, since shims that are still alive get their watchers here.
            let runtime = tokio::runtime::Handle::current();
            let looked: Result<io::Result<_>, _> = tokio::task::spawn_blocking(move || {
                let _inside = runtime.enter();
                look()
            })
            .await;
            match looked {
                Ok(Ok(Some((part, deadline)))) => {
                    tracing::info!(token, "resolved the state of an attempt");
                    let _ = events.send(Event::Found { token, part, deadline });
                    return;
                }
                Ok(Ok(None)) => {}
                Ok(Err(_)) if has_lease => wait = INITIAL_RETRY_DELAY,
                Ok(Err(error)) => tracing::debug!(token, %error, "failed to recheck an unresolved attempt"),
                Err(error) => tracing::warn!(token, %error, "failed to recheck an unresolved attempt"),
            }
        }
    });
}

/// What is known of an attempt. If its record is gone or damaged, the fence file's entry is enough to ask each rank's
/// lock, and the leader's set of leases supplies the rest. A token without a directory never had a shim.
fn kept(site: &ReattachContext, live: Option<&FenceEntry>, token: u64) -> io::Result<AttemptRecord> {
    match (site.attempts.read_record(token), live) {
        (Err(error), Some(live)) if is_gone(&error) || is_damaged(&error) => {
            Ok(AttemptRecord::new(&live.to_lease(token), 0, false, &site.boot, Containment::Weak))
        }
        (read, _) => read,
    }
}

fn say_unread(token: u64, error: &io::Error) {
    if is_gone(error) {
        tracing::warn!(
            token,
            "the records of an attempt were deleted: exclude the agent's directory from cleanup tools such as \
             systemd-tmpfiles"
        );
    } else {
        tracing::warn!(token, %error, "cannot read an attempt's records; it is lost unless they become readable before its lease expires");
    }
}

/// `None` = the attempt has a live, unkillable process, so it must not be reported as dead.
fn part(site: &ReattachContext, token: u64, kept: &AttemptRecord) -> io::Result<Option<Part>> {
    let lease = DesiredLease { ttl_ms: kept.ttl_ms, kill_grace_ms: kept.grace_ms, ..kept.live.to_lease(token) };
    let mut part = Part::new(&lease, RankState::Vanished);
    part.limit_ms = None;
    part.inspection = site.attempts.inspection(token);
    for local in 0..kept.live.ranks {
        let rank = kept.live.first_rank + local;
        let dir = site.attempts.rank_dir(token, rank);
        let containment = kept.containment.for_rank(token, rank);
        let state = if kept.boot == site.boot {
            await_shim(&dir);
            site.shims.attach((token, local), &dir, containment.clone())?
        } else {
            ended(&dir)?.unwrap_or(RankState::Vanished).undated()
        };
        let gone = state != RankState::Vanished || kept.boot != site.boot || sweep(site, token, &dir, &containment);
        if !gone {
            tracing::error!(token, rank, "cannot kill the processes of an attempt whose supervisor has died");
            return Ok(None);
        }
        part.ranks[local as usize] = state;
    }
    let started_at =
        |(local, rank): (u32, &RankState)| rank.started_at().or_else(|| site.shims.started_at((token, local)));
    let starts: Option<Vec<u64>> = (0..).zip(&part.ranks).map(started_at).collect();
    part.date_start(starts.into_iter().flatten().max().unwrap_or(0));
    part.port = kept.port;
    part.open = kept.open || part.ranks.contains(&RankState::Started);
    // A gang at its barrier needs the port before the first probe.
    let monitor = if part.open { ServerMonitor::resumed } else { ServerMonitor::new };
    part.server = kept.server.as_ref().map(|server| monitor(server.port));
    Ok(Some(part))
}

/// Waits for the shim's `pid` file and control page. The lock is held before the shim exists, and a shim of an earlier release may create the
/// page 100 ms after its task has started.
fn await_shim(dir: &Path) {
    let began = Instant::now();
    let has = |name| dir.join(name).metadata().is_ok_and(|file| file.len() > 0);
    let unknown = || is_lock_held(dir) && !(has(record::PID) && has(record::CONTROL) || has(record::EXIT));
    while unknown() && began.elapsed() < PID_FILE_TIMEOUT {
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Kills what a dead shim left of its rank; true = its lock is free and no process is left.
fn sweep(site: &ReattachContext, token: u64, dir: &Path, containment: &Containment) -> bool {
    let began = Instant::now();
    loop {
        match if is_lock_held(dir) { Err(Remains::Unknown) } else { site.shims.sweep(token, containment, dir) } {
            Ok(()) => return true,
            // Waiting changes nothing about these.
            Err(Remains::Hidden | Remains::Spared(_)) => return false,
            Err(_) if began.elapsed() > SWEEP_TIMEOUT => return false,
            Err(_) => std::thread::sleep(sweep_pause(began)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::data_dir::retention::RemovalReason;

    #[test]
    fn the_fence_file_is_repaired_from_the_running_attempts() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let (mut fence, found) = Fence::open(dir.path(), "this boot", true).unwrap();
        let mut catch_up = |found, alive: &[u64]| {
            let alive = alive.iter().map(|token| (*token, vec!["g0".to_owned()])).collect();
            let found = repair_fence(&mut fence, found, &attempts, alive).unwrap();
            (found, fence.content.clone())
        };
        assert_eq!(catch_up(found, &[]).0, FenceStatus::Fresh);
        let lease = |token| DesiredLease { token, job_id: token + 10, ranks: 1, ..Default::default() };
        for token in [7, 8] {
            attempts
                .make(token, &AttemptRecord::new(&lease(token), 0, true, "this boot", Containment::Weak), None)
                .unwrap();
        }
        let (_, _lock) = attempts.make_rank(8, 0, None).unwrap();
        attempts.note_removed(&[5, 3], 0, RemovalReason::Age).unwrap();
        let (found, content) = catch_up(FenceStatus::Intact, &[8]);
        assert_eq!(found, FenceStatus::Damaged);
        assert_eq!(content.live, BTreeMap::from([(8, FenceEntry::from_lease(&lease(8)))]), "the other one has ended");
        assert_eq!((content.max_token, content.floor), (8, 5));
        assert_eq!(catch_up(FenceStatus::Intact, &[8]).0, FenceStatus::Intact);
        let (found, content) = catch_up(FenceStatus::Intact, &[9, 8]);
        assert_eq!((found, content.live.len()), (FenceStatus::Damaged, 2), "of one that runs all was lost");
        assert!(
            content.check(9, &FenceEntry::from_lease(&lease(9))).is_err() && content.gpus["g0"] == 9,
            "it is never started again"
        );
        assert_eq!(catch_up(FenceStatus::Intact, &[9, 8]).0, FenceStatus::Intact, "told once");
    }
}
