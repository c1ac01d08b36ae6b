//! Finds the job to blame for a full disk: the running one that grew most, or else the largest ended one.
//!
//! Measuring walks a job's files, so running attempts are measured only each time that the free space has halved, and
//! when the disk is full.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::attempts::Attempts;
use super::retention::EndedAttempt;
use crate::sys::dir_tree::Usage;
use crate::sys::disk_space::{DiskSpace, Shortage};
use crate::worker::tree::Measure;

/// The shortest time between two measurements on a disk that stays full.
const REMEASURE_INTERVAL: Duration = Duration::from_secs(10);
/// A job whose growth is less than this part of the deficit did not fill the disk, however large it is.
const MIN_GROWTH_DIVISOR: u64 = 10;
/// An ended job that has less than this is not named.
const MIN_NAMED: Usage = Usage { bytes: 1 << 20, inodes: 100 };

/// What an attempt takes of the disk.
#[derive(Clone, Copy, Default)]
struct Footprint {
    /// Its work directory and private /tmp.
    files: Usage,
    output: Usage,
}

impl Footprint {
    fn total(self, shortage: Shortage) -> u64 {
        amount(self.files + self.output, shortage)
    }
}

fn amount(usage: Usage, shortage: Shortage) -> u64 {
    match shortage {
        Shortage::Room => usage.bytes,
        Shortage::Inodes => usage.inodes,
    }
}

/// Unset while a worker measures the attempt.
type Measurement = Arc<OnceLock<Footprint>>;
/// By token.
type Footprints = BTreeMap<u64, Footprint>;

/// Whom a full disk is blamed on.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Blame {
    /// Names a job, and what to do about it; empty = none is known.
    pub sentence: String,
    /// The token of the running attempt that the leader should stop.
    pub filler: Option<u64>,
}

pub(super) struct DiskUsers {
    attempts: Attempts,
    runtime: Handle,
    ended: BTreeMap<u64, Measurement>,
    /// The ended attempt that `blame` names.
    named: Option<u64>,
    /// The running attempts, while they are measured.
    round: Option<BTreeMap<u64, Measurement>>,
    /// What growth is counted from. An attempt that is not in it has grown by all that it has.
    baseline: Footprints,
    /// The most free bytes and inodes since the baseline was taken.
    most_free: Usage,
    /// When the last round on this full disk began, and what was free then.
    last_search: Option<(Instant, u64)>,
    blame: Blame,
}

impl DiskUsers {
    pub fn new(attempts: Attempts, runtime: Handle) -> Self {
        Self {
            attempts,
            runtime,
            ended: BTreeMap::new(),
            named: None,
            round: None,
            baseline: Footprints::new(),
            most_free: Usage::default(),
            last_search: None,
            blame: Blame::default(),
        }
    }

    /// Call this whenever an ended attempt's files may have changed.
    pub fn forget(&mut self, token: u64) {
        self.ended.remove(&token);
    }

    /// Someone may have deleted the files of the named attempt by hand.
    pub fn remeasure_named(&mut self) {
        if let Some(token) = self.named.take() {
            self.forget(token);
        }
    }

    /// Keeps the baseline up to date. Call this regularly while the disk is not full.
    pub fn follow(&mut self, space: DiskSpace, old: &BTreeMap<u64, EndedAttempt>) {
        self.blame = Blame::default();
        self.last_search = None;
        // A baseline from a low disk would hide the growth that matters.
        if space.to_free().is_some() {
            self.round = None;
            return;
        }
        if let Some(measured) = self.finish_round() {
            self.baseline = measured;
        }
        let free = free_of(space);
        if self.round.is_none() && (free.bytes < self.most_free.bytes / 2 || free.inodes < self.most_free.inodes / 2) {
            self.start_round(old);
            self.most_free = free;
        }
        self.most_free.bytes = self.most_free.bytes.max(free.bytes);
        self.most_free.inodes = self.most_free.inodes.max(free.inodes);
    }

    /// Call this regularly while the disk is full. It does not wait for workers, so the result may come with a later call.
    pub fn blame(&mut self, space: DiskSpace, shortage: Shortage, old: &BTreeMap<u64, EndedAttempt>) -> Blame {
        if self.blame.filler.is_some_and(|token| !self.attempts.may_run(token)) {
            self.blame = Blame::default();
        }
        if self.blame.filler.is_none() {
            self.search_running(space, shortage, old);
        }
        if self.blame.filler.is_none() && self.round.is_none() {
            self.search_ended(shortage, old);
        }
        self.blame.clone()
    }

    fn search_running(&mut self, space: DiskSpace, shortage: Shortage, old: &BTreeMap<u64, EndedAttempt>) {
        let free = amount(free_of(space), shortage);
        let is_due = self.last_search.is_none_or(|(began, free_then)| {
            self.round.is_none() && free < free_then && began.elapsed() >= REMEASURE_INTERVAL
        });
        if is_due {
            self.start_round(old);
            self.last_search = Some((Instant::now(), free));
        }
        let Some(measured) = self.finish_round() else { return };
        let Some(token) = choose_filler(&self.baseline, &measured, shortage, space.deficit(shortage)) else { return };
        let sentence = self.describe(token, measured[&token], shortage, true);
        self.blame = Blame { sentence, filler: Some(token) };
        // Stopping the job frees nothing, and the others must not follow it for what they wrote before.
        self.baseline = measured;
    }

    fn search_ended(&mut self, shortage: Shortage, old: &BTreeMap<u64, EndedAttempt>) {
        for &token in old.keys() {
            self.ended.entry(token).or_insert_with(|| start_measuring(&self.attempts, token, &self.runtime));
        }
        let Some(measured) = completed(&self.ended) else { return };
        let largest = measured.into_iter().max_by_key(|(_, footprint)| footprint.total(shortage));
        let largest = largest.filter(|(_, footprint)| footprint.total(shortage) >= amount(MIN_NAMED, shortage));
        self.named = largest.map(|(token, _)| token);
        let sentence = largest.map(|(token, footprint)| self.describe(token, footprint, shortage, false));
        self.blame.sentence = sentence.unwrap_or_default();
    }

    fn start_round(&mut self, old: &BTreeMap<u64, EndedAttempt>) {
        let tokens = self.attempts.tokens().unwrap_or_default();
        let running = tokens.into_iter().filter(|token| !old.contains_key(token) && self.attempts.may_run(*token));
        self.round =
            Some(running.map(|token| (token, start_measuring(&self.attempts, token, &self.runtime))).collect());
    }

    fn finish_round(&mut self) -> Option<Footprints> {
        let measured = completed(self.round.as_ref()?)?;
        self.round = None;
        Some(measured)
    }

    fn describe(&self, token: u64, footprint: Footprint, shortage: Shortage, is_running: bool) -> String {
        let Ok(record) = self.attempts.read_record(token) else { return String::new() };
        let job = record.live.job_id;
        let is_output = amount(footprint.output, shortage) > amount(footprint.files, shortage);
        let what = if is_output { "output" } else { "files" };
        let of_user = if record.user.is_empty() { String::new() } else { format!(" of user {}", record.user) };
        let summary =
            format!("{} are {what} of job {job}{of_user}", format_amount(footprint.total(shortage), shortage));
        if is_running {
            format!("{summary}, which is running: ares cancel {job} stops it")
        } else if is_output {
            format!("{summary}, which has ended here. It is in {}", self.attempts.dir(token).display())
        } else {
            format!("{summary}, which has ended here. To delete them: ares rm {job}")
        }
    }
}

fn free_of(space: DiskSpace) -> Usage {
    Usage { bytes: space.free, inodes: space.free_files }
}

/// `None` while a worker is still measuring.
fn completed(measurements: &BTreeMap<u64, Measurement>) -> Option<Footprints> {
    measurements.iter().map(|(token, measurement)| Some((*token, *measurement.get()?))).collect()
}

/// The attempt that grew most, if deleting its files would end the shortage.
fn choose_filler(baseline: &Footprints, now: &Footprints, shortage: Shortage, deficit: u64) -> Option<u64> {
    let size = |of: &Footprints, token: &u64| of.get(token).map_or(0, |footprint| footprint.total(shortage));
    let growths = now.keys().map(|token| (size(now, token).saturating_sub(size(baseline, token)), *token));
    let (growth, token) = growths.max()?;
    (size(now, &token) >= deficit && growth > deficit / MIN_GROWTH_DIVISOR).then_some(token)
}

fn format_amount(amount: u64, shortage: Shortage) -> String {
    if shortage == Shortage::Inodes {
        return format!("{amount} inodes");
    }
    match amount >> 20 {
        0 => format!("{} KiB", amount >> 10),
        mib @ 1..10_240 => format!("{mib} MiB"),
        mib => format!("{} GiB", mib >> 10),
    }
}

/// A directory that cannot be measured counts as empty.
fn start_measuring(attempts: &Attempts, token: u64, runtime: &Handle) -> Measurement {
    let mut footprint = Footprint { files: Usage::default(), output: attempts.usage(token) };
    let work = attempts.has_files(token).unwrap_or(false).then(|| attempts.work(token));
    let dirs: Vec<_> = work.into_iter().chain(Some(attempts.private_tmp(token)).filter(|tmp| tmp.exists())).collect();
    let Some(Ok(owner)) = (!dirs.is_empty()).then(|| attempts.owner(token)) else {
        return Arc::new(footprint.into());
    };
    let measurement = Measurement::default();
    let result = measurement.clone();
    let workers = attempts.workers().clone();
    runtime.spawn(async move {
        for dir in dirs {
            footprint.files = footprint.files + workers.run(&owner, Measure(dir)).await.unwrap_or_default();
        }
        let _ = result.set(footprint);
    });
    measurement
}

#[cfg(test)]
mod tests {
    use super::*;

    fn footprints(sizes: &[(u64, u64)]) -> Footprints {
        let footprint = |bytes| Footprint { files: Usage { bytes, inodes: 1 }, output: Usage::default() };
        sizes.iter().map(|(token, bytes)| (*token, footprint(*bytes))).collect()
    }

    #[test]
    fn the_filler_is_the_attempt_that_grew_most_if_its_files_cover_the_deficit() {
        let baseline = footprints(&[(1, 900)]);
        let filler = |now: &[(u64, u64)]| choose_filler(&baseline, &footprints(now), Shortage::Room, 100);
        assert_eq!(filler(&[(1, 950), (2, 200)]), Some(2), "the largest has grown less");
        assert_eq!(filler(&[(1, 950), (2, 20)]), Some(1));
        assert_eq!(filler(&[(1, 900), (2, 99)]), None, "deleting its files would not help");
        assert_eq!(filler(&[(1, 905)]), None, "something else has filled the disk");
        assert_eq!(filler(&[]), None);
    }
}
