//! Collects the evidence for `ares why` about one rank. The caller interprets it.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use proto::v1;

use super::logs::{self, NodeService};
use crate::agent::stalls::waits;
use crate::clock::wall_ms;
use crate::ipc::record::{self, Cause, ExitRecord, Outcome};
use crate::ipc::task_record::TaskRecord;
use crate::ipc::time_index;
use crate::job::torchrun;

const MAX_TAIL_BYTES: u64 = 256 << 10;
const MAX_LINES: usize = 4_000;
/// Enough for the end of a traceback, however many tasks share a report.
const MIN_TASK_TAIL_BYTES: u64 = 4 << 10;
/// Limits the number of lines, each of which has an overhead.
const MIN_MEAN_LINE_BYTES: u64 = 32;
/// A smaller difference from the cluster's clock may be the latency of a heartbeat.
const MIN_SKEW_MS: i64 = 2_000;

/// How far the cluster's clock is ahead of this node's, in ms.
#[derive(Clone, Copy)]
pub(super) struct ClockSkew(i64);

impl ClockSkew {
    pub(super) fn correct(self, wall_ms: u64) -> i64 {
        if wall_ms == 0 { 0 } else { self.0.saturating_add_unsigned(wall_ms) }
    }

    /// When these bytes of a log were written. Empty for the shim of an older release.
    pub(super) fn times(self, log: &Path, bytes: Range<u64>) -> Vec<v1::OutputTime> {
        let entries = time_index::read(log, bytes).unwrap_or_default();
        entries.into_iter().map(|(offset, ms)| v1::OutputTime { offset, unix_ms: self.correct(ms) }).collect()
    }
}

impl NodeService {
    pub(super) fn clock_skew(&self) -> ClockSkew {
        let skew = self.readers.time.now_ms().map(|now| now.saturating_sub_unsigned(wall_ms()));
        ClockSkew(skew.filter(|skew| skew.abs() >= MIN_SKEW_MS).unwrap_or(0))
    }

    /// Blocks while it reads files.
    pub(super) fn rank_report(&self, request: &v1::ReadLogRequest) -> io::Result<v1::RankReport> {
        let (dir, skew) = (self.attempts.rank_dir(request.token, request.rank), self.clock_skew());
        let mut report =
            v1::RankReport { progress: self.activity.progress(request.token, request.rank), ..Default::default() };
        if let Ok(Some(ExitRecord { outcome: Outcome::Exited { exit, cause, used, .. }, wall_ms, .. })) =
            ExitRecord::read(&dir)
        {
            report.exit = Some(v1::Exit { code: exit.code, signal: exit.signal.into() });
            report.stopped = cause != Cause::Own;
            report.oom_killed = used.out_of_memory || used.oom_killed;
            report.ended_unix_ms = skew.correct(wall_ms);
            report.error_file = self.error_file(request.token, request.rank).unwrap_or_default().into();
        }
        let missing =
            std::fs::read_to_string(self.attempts.work(request.token).with_file_name(record::MISSING_CHECKPOINT));
        report.missing_checkpoint = missing.unwrap_or_default();
        let mut live = report.exit.is_none().then(|| waits::sample(&dir));
        let mut waits_of = |dir: &Path| -> Vec<v1::ProcessWait> {
            let waits = live.as_mut().map_or_else(|| waits::load(dir).ok(), |live| live.remove(dir));
            waits.into_iter().flatten().map(|(worker, state)| v1::ProcessWait { worker, state }).collect()
        };
        report.waits = waits_of(&dir);
        let tasks = TaskRecord::list(&dir);
        let unsuccessful = tasks.iter().filter(|task| task.exit != Some(Default::default())).count().max(1) as u64;
        for record in tasks {
            let share = if record.exit == Some(Default::default()) { 0 } else { MAX_TAIL_BYTES / unsuccessful };
            let (task_dir, bytes) = (record.dir(&dir), share.max(MIN_TASK_TAIL_BYTES).min(request.tail_bytes));
            let task = task_report(record, &task_dir, &report, waits_of(&task_dir), bytes, skew)?;
            report.tasks.push(task);
        }
        for name in [record::LOG, record::REDIRECTED] {
            report.lines.extend(tail(&dir.join(name), request.tail_bytes.min(MAX_TAIL_BYTES), skew)?);
        }
        report.lines.sort_by_key(|line| line.unix_ms);
        report.lines.drain(..report.lines.len().saturating_sub(MAX_LINES));
        Ok(report)
    }

    /// The job controls this file, so it is read with the job's credentials, and without following links.
    fn error_file(&self, token: u64, rank: u32) -> Option<Vec<u8>> {
        let path = torchrun::error_file(&self.attempts.dir(token).canonicalize().ok()?, rank);
        // Most ranks write none, and need no worker.
        path.symlink_metadata().ok()?;
        tokio::runtime::Handle::current().block_on(self.attempts.read_file(token, path, MAX_TAIL_BYTES)).ok()
    }
}

fn task_report(
    task: TaskRecord,
    dir: &Path,
    rank: &v1::RankReport,
    waits: Vec<v1::ProcessWait>,
    tail_bytes: u64,
    skew: ClockSkew,
) -> io::Result<v1::StepTaskReport> {
    let unix_ms = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let log = dir.join(record::LOG);
    let mut lines = tail(&log, tail_bytes, skew)?;
    lines.drain(..lines.len().saturating_sub((tail_bytes / MIN_MEAN_LINE_BYTES) as usize));
    let mut report = v1::RankReport { lines, waits, oom_killed: rank.oom_killed, ..Default::default() };
    // A task without an exit of its own was killed with the rank.
    report.exit = task.exit.map(|exit| v1::Exit { code: exit.code, signal: exit.signal });
    report.stopped = task.exit.map_or(rank.exit.is_some(), |exit| exit.stopped);
    report.ended_unix_ms = task.exit.map_or(rank.ended_unix_ms, |_| skew.correct(task.ended_ms));
    // What follows a stall timeout is the reaction to being stopped.
    if let Some(stalled) = waits::saved_at(dir).filter(|_| rank.stopped) {
        report.lines.retain(|line| line.unix_ms <= skew.correct(unix_ms(stalled)));
        report.stopped = true;
    }
    let written = log.metadata().and_then(|log| log.modified()).ok().filter(|_| report.ended_unix_ms == 0);
    Ok(v1::StepTaskReport {
        id: Some(v1::StepTaskId { step: task.task.step, task: task.task.task }),
        report: Some(report),
        files: task.task.files,
        started_unix_ms: skew.correct(task.started_ms),
        silent_ms: written.map(|at| wall_ms().saturating_sub(unix_ms(at))),
    })
}

fn tail(path: &Path, bytes: u64, skew: ClockSkew) -> io::Result<Vec<v1::OutputLine>> {
    let Some(file) = logs::open(path)? else { return Ok(Vec::new()) };
    let end = file.metadata()?.len();
    let offset = end.saturating_sub(bytes);
    let mut data = vec![0; (end - offset) as usize];
    file.read_exact_at(&mut data, offset)?;
    Ok(v1::LogChunk { data: data.into(), offset, times: skew.times(path, offset..end), ..Default::default() }.lines())
}
