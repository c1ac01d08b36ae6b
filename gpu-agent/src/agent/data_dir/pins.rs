//! Asks the leader which ended attempts may be removed: their jobs' dates must have passed, and no job may read their
//! files. Without an answer, all stay.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use proto::{Client, v1};
use tokio::runtime::Handle;

use super::retention::{DAY_MS, EndedAttempt, expired};
use crate::agent::{DEFAULT_OUTPUT_TTL, Options};

const TIMEOUT: Duration = Duration::from_secs(2);
const JOBS_PER_REQUEST: usize = 50_000;
/// With 10,000 nodes, the leader gets three requests a second.
const INTERVAL: Duration = Duration::from_secs(3_600);
/// After a failure, and while the disk is low.
const SHORT_INTERVAL: Duration = Duration::from_secs(60);

impl Options {
    /// `--keep-output` for the leader; 0 = it has the default.
    pub(in crate::agent) fn reported_keep_ms(&self) -> u64 {
        if self.keep_output == DEFAULT_OUTPUT_TTL { 0 } else { millis(self.keep_output) }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub struct Pins {
    client: Client,
    own_keep: Duration,
    reported_keep_ms: u64,
    /// The cluster's retention as last heard, or else the agent's own.
    keep_ms: u64,
    /// `None` = the next request is due.
    asked: Option<Instant>,
    has_failed: bool,
}

impl Pins {
    pub fn new(client: Client, options: &Options) -> Self {
        Self {
            client,
            own_keep: options.keep_output,
            reported_keep_ms: options.reported_keep_ms(),
            keep_ms: millis(options.keep_output),
            asked: None,
            has_failed: false,
        }
    }

    /// The age below which no attempt is removed, whatever the cluster's retention is now.
    pub fn min_age_ms(&self) -> u64 {
        self.keep_ms.min(DAY_MS)
    }

    pub fn is_due(&self, is_disk_low: bool) -> bool {
        let interval = if is_disk_low || self.has_failed { SHORT_INTERVAL } else { INTERVAL };
        self.asked.is_none_or(|asked| asked.elapsed() >= interval.min(self.own_keep))
    }

    /// The attempts that may be removed. `running`: jobs with a live attempt here. Blocks.
    pub fn removable(
        &mut self,
        old: &BTreeMap<u64, EndedAttempt>,
        running: &BTreeSet<u64>,
        now: u64,
        runtime: &Handle,
    ) -> Vec<u64> {
        // The leader must hear of the agent's own retention even if nothing is old here.
        if self.reported_keep_ms == 0 && expired(old, running, now, self.min_age_ms()).is_empty() {
            return Vec::new();
        }
        let candidates: BTreeSet<u64> =
            expired(old, running, now, self.keep_ms).iter().map(|token| old[token].job_id).collect();
        let reply = self.ask_leader(&Vec::from_iter(candidates.iter().copied()), runtime);
        self.asked = Some(Instant::now());
        self.has_failed = reply.is_none();
        let Some(reply) = reply else { return Vec::new() };
        let keep_ms = if reply.keep_ms == 0 { millis(self.own_keep) } else { reply.keep_ms };
        if keep_ms < self.keep_ms {
            // More jobs may be due than the request has named.
            self.asked = None;
        }
        self.keep_ms = keep_ms;
        let released = &candidates - &BTreeSet::from_iter(reply.job_ids);
        let mut tokens = expired(old, running, now, keep_ms);
        tokens.retain(|token| released.contains(&old[token].job_id));
        tokens
    }

    /// Makes a request even without jobs, to learn the retention. `None` if the leader did not respond.
    fn ask_leader(&self, mut jobs: &[u64], runtime: &Handle) -> Option<v1::PinnedJobs> {
        let mut kept = Vec::new();
        loop {
            let (page, rest) = jobs.split_at(jobs.len().min(JOBS_PER_REQUEST));
            let request = v1::PinnedJobs { job_ids: page.to_vec(), keep_ms: self.reported_keep_ms };
            let client = self.client.clone();
            let call = async move { tokio::time::timeout(TIMEOUT, client.list_pinned(request)).await };
            // In a task, which is cancelled if the runtime shuts down.
            let Ok(Ok(Ok(reply))) = runtime.block_on(runtime.spawn(call)) else { return None };
            kept.extend(reply.job_ids);
            if rest.is_empty() {
                return Some(v1::PinnedJobs { job_ids: kept, keep_ms: reply.keep_ms });
            }
            jobs = rest;
        }
    }
}
