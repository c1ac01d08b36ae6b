//! Collects the evidence for `ares why` about one rank. The caller interprets it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use proto::v1;

use super::logs::{self, NodeService};
use crate::clock::wall_ms;
use crate::ipc::record::{self, Cause, ExitRecord, Outcome, PROC, Pid};
use crate::ipc::time_index;
use crate::job::torchrun;
use crate::shim::isolation::process_scan;
use crate::sys::credentials::as_user;
use crate::sys::{dir_tree, kernel_text};

const MAX_TAIL_BYTES: u64 = 256 << 10;
const MAX_LINES: usize = 4_000;
const MAX_PROCESSES: usize = 256;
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
        } else {
            report.waits = waits(&dir);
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

/// Where the rank's main process is blocked, or each of its torchrun workers. Wrappers that wait for a child are skipped.
fn waits(dir: &Path) -> Vec<v1::ProcessWait> {
    let children = |pid| process_scan::children(Path::new(PROC), pid);
    let shim = Pid::read(dir).ok().filter(Pid::is_alive);
    let mut queue: VecDeque<i32> = shim.into_iter().flat_map(|shim| children(shim.number)).collect();
    let mut found = BTreeMap::new();
    for _ in 0..MAX_PROCESSES {
        let Some(pid) = queue.pop_front() else { break };
        queue.extend(children(pid));
        if let Some(state) = wait_state(pid) {
            found.entry(worker_rank(pid)).or_insert(state);
        }
    }
    if found.len() > 1 {
        found.remove(&None);
    }
    found.into_iter().map(|(worker, state)| v1::ProcessWait { worker, state }).collect()
}

fn wait_state(pid: i32) -> Option<String> {
    let read = |name| kernel_text::read(format!("{PROC}/{pid}/{name}")).ok();
    let (stat, channel) = (read("stat")?, read("wchan").unwrap_or_default());
    match (record::stat_fields(&stat).next()?, channel.trim()) {
        ("Z" | "X", _) | (_, "do_wait") => None,
        ("R", _) => Some("running".into()),
        ("T" | "t", _) => Some("stopped".into()),
        (_, "" | "0") => Some("blocked".into()),
        (_, function) => Some(format!("blocked in {function}")),
    }
}

fn worker_rank(pid: i32) -> Option<u32> {
    let environment = kernel_text::read(format!("{PROC}/{pid}/environ")).ok()?;
    let value = |prefix: &str| environment.split('\0').find_map(|entry| entry.strip_prefix(prefix));
    value("TORCHELASTIC_RUN_ID=").and(value("RANK="))?.parse().ok()
}
