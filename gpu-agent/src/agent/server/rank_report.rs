//! Collects the evidence for `ares why` about one rank. The caller interprets it.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use proto::v1;

use super::logs::{self, NodeService};
use crate::agent::stalls::waits;
use crate::clock::wall_ms;
use crate::ipc::record::{self, Cause, ExitRecord, Outcome};
use crate::ipc::time_index;
use crate::job::torchrun;
use crate::sys::credentials::as_user;
use crate::sys::dir_tree;

const MAX_TAIL_BYTES: u64 = 256 << 10;
const MAX_LINES: usize = 4_000;
/// A smaller difference from the cluster's clock may be the latency of a heartbeat.
const MIN_SKEW_MS: i64 = 2_000;

/// How far the cluster's clock is ahead of this node's, in ms.
#[derive(Clone, Copy)]
pub(super) struct ClockSkew(i64);

impl ClockSkew {
    fn correct(self, wall_ms: u64) -> i64 {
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
        let mut report = v1::RankReport::default();
        if let Ok(Some(ExitRecord { outcome: Outcome::Exited { exit, cause, used, .. }, wall_ms, .. })) =
            ExitRecord::read(&dir)
        {
            report.exit = Some(v1::Exit { code: exit.code, signal: exit.signal.into() });
            report.stopped = cause != Cause::Own;
            report.oom_killed = used.out_of_memory || used.oom_killed;
            report.ended_unix_ms = skew.correct(wall_ms);
            report.error_file = self.error_file(request.token, request.rank).unwrap_or_default().into();
        }
        let waits = if report.exit.is_some() { waits::load(&dir).unwrap_or_default() } else { waits::sample(&dir) };
        report.waits = waits.into_iter().map(|(worker, state)| v1::ProcessWait { worker, state }).collect();
        for name in [record::LOG, record::REDIRECTED] {
            report.lines.extend(tail(&dir.join(name), request.tail_bytes.min(MAX_TAIL_BYTES), skew)?);
        }
        report.lines.sort_by_key(|line| line.unix_ms);
        report.lines.drain(..report.lines.len().saturating_sub(MAX_LINES));
        Ok(report)
    }

    /// The job controls this file, so it is read with the job's credentials, and without following links.
    fn error_file(&self, token: u64, rank: u32) -> Option<Vec<u8>> {
        let credentials = self.attempts.read_record(token).ok()?.credentials?;
        let path = torchrun::error_file(&self.attempts.dir(token).canonicalize().ok()?, rank);
        as_user(Some(credentials), || dir_tree::read(&path)).ok()?.ok()
    }
}

fn tail(path: &Path, bytes: u64, skew: ClockSkew) -> io::Result<Vec<v1::OutputLine>> {
    let Some(file) = logs::open(path)? else { return Ok(Vec::new()) };
    let end = file.metadata()?.len();
    let offset = end.saturating_sub(bytes);
    let mut data = vec![0; (end - offset) as usize];
    file.read_exact_at(&mut data, offset)?;
    Ok(v1::LogChunk { data: data.into(), offset, times: skew.times(path, offset..end), ..Default::default() }.lines())
}
