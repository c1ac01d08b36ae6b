//! Finds the jobs whose results must stay, because an unfinished job names them with `--input`, or runs in their
//! directory.

use std::collections::BTreeSet;
use std::time::Duration;

use proto::{Client, v1};
use tokio::runtime::Handle;

const TIMEOUT: Duration = Duration::from_secs(2);
const JOBS_PER_REQUEST: usize = 50_000;

pub struct Pins {
    client: Client,
    /// From the last response.
    pub jobs: BTreeSet<u64>,
}

impl Pins {
    pub fn new(client: Client) -> Self {
        Self { client, jobs: BTreeSet::new() }
    }

    /// `candidates` are jobs, each with the token of an attempt. Blocks. False if the leader did not respond.
    pub fn refresh(&mut self, candidates: &[(u64, u64)], runtime: &Handle) -> bool {
        let mut pinned = BTreeSet::new();
        for chunk in candidates.chunks(JOBS_PER_REQUEST) {
            let (job_ids, tokens) = chunk.iter().copied().unzip();
            let client = self.client.clone();
            let call = async move {
                tokio::time::timeout(TIMEOUT, client.list_pinned(v1::PinnedJobs { job_ids, tokens })).await
            };
            // In a task, which is cancelled if the runtime shuts down.
            match runtime.block_on(runtime.spawn(call)) {
                Ok(Ok(Ok(reply))) => pinned.extend(reply.job_ids),
                _ => return false,
            }
        }
        self.jobs = pinned;
        true
    }
}
