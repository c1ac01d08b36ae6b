//! Many jobs at once, for a reader of their output. One quorum check and one signature serve them all.

use proto::{Message, v1};
use statemachine::JobId;
use tonic::{Code, Status};

use super::ESTIMATE_TTL;
use crate::api::Api;
use crate::auth::authenticate::Person;

/// A reply takes no further job once it has this size.
const MAX_REPLY_BYTES: usize = 2 << 20;

impl Api {
    pub(super) async fn readable_jobs(&self, reader: Option<&Person>, ids: &[u64]) -> Result<Vec<v1::Job>, Status> {
        if ids.len() > v1::ReadJobsRequest::MAX_JOBS {
            return Err(Status::invalid_argument(format!("name at most {} jobs", v1::ReadJobsRequest::MAX_JOBS)));
        }
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        let address_of = self.agent_addresses(&state);
        let mut jobs = Vec::new();
        let mut bytes = 0;
        for id in ids.iter().copied().map(JobId) {
            let mut job = match self.job(&state, reader, id, ESTIMATE_TTL).await {
                Err(status) if status.code() == Code::NotFound => continue,
                found => found?,
            };
            self.check_reader(reader, id).await?;
            self.note_reader(reader, id).await?;
            let nodes = job.attempts.iter().flat_map(|attempt| &attempt.nodes);
            job.node_addresses = nodes.filter_map(|node| Some((node.clone(), address_of(node)?.to_owned()))).collect();
            bytes += job.encoded_len();
            jobs.push(job);
            if bytes > MAX_REPLY_BYTES {
                break;
            }
        }
        if let Some(reader) = reader {
            self.add_shared_permits(reader, &mut jobs)?;
        }
        Ok(jobs)
    }
}
