//! Reads a cluster's state without starting the binary.

use std::time::Duration;

use proto::{Client, Identity, Patience, v1};

use crate::wait::TIMEOUT;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// A blocking client for replicas on loopback. A secure cluster authenticates it by this process's account, so it
/// needs no token and is unaffected by key rotation. Reads are retried through an outage, and panic if they fail.
#[derive(Debug)]
pub struct Observer<'a> {
    pub servers: &'a [String],
    pub user: &'a str,
}

impl Observer<'_> {
    pub fn job(&self, job_id: u64) -> v1::Job {
        let request = v1::GetJobRequest::of(job_id);
        block_on(async || self.client(self.servers, TIMEOUT).get_job(request).await)
            .unwrap_or_else(|error| panic!("cannot read job {job_id}: {error}"))
    }

    /// The first page of unfinished jobs, as the replica filtered them.
    pub fn jobs(&self, filter: v1::JobFilter) -> Vec<v1::Job> {
        let request = v1::ListJobsRequest { filter: Some(filter), ..Default::default() };
        block_on(async || self.client(self.servers, TIMEOUT).list_jobs(request).await)
            .unwrap_or_else(|error| panic!("cannot list the jobs: {error}"))
            .jobs
    }

    pub fn nodes(&self) -> Vec<v1::Node> {
        block_on(async || self.client(self.servers, TIMEOUT).list_nodes(v1::ListNodesRequest::default()).await)
            .unwrap_or_else(|error| panic!("cannot list the nodes: {error}"))
            .nodes
    }

    /// The leader's status, or `None` if none of the servers leads.
    pub fn leader_status(&self) -> Option<v1::StatusReply> {
        self.servers.chunks(1).find_map(|server| {
            let status = block_on(async || self.client(server, ATTEMPT_TIMEOUT).status(v1::StatusRequest {}).await);
            status.ok().filter(|status| status.role == "LEADER")
        })
    }

    /// Each call has a new client, because tests replace the cluster behind an address.
    fn client(&self, servers: &[String], timeout: Duration) -> Client {
        Client::new(servers.to_vec(), Identity::default().named(self.user))
            .with_patience(Patience { call: timeout, attempt: ATTEMPT_TIMEOUT })
    }
}

/// Uses a new thread, since the caller may already be inside a runtime.
fn block_on<T: Send>(call: impl AsyncFnOnce() -> T + Send) -> T {
    let run =
        || tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(call());
    std::thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
