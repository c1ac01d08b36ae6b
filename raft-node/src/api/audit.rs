//! Lets users verify and back up a cluster: the state of every replica at one log entry, and snapshots. Also reads and
//! writes the audit log.

pub mod denied_calls;
mod events;

use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use proto::{error, reason, v1};
use statemachine::State;
use statemachine::command::Command;
use statemachine::record::LogPosition;
use statemachine::text::utc;
use tonic::{Request, Response, Status};

use super::admin::change_log::Author;
use super::{Api, MAX_REPLY_BYTES, errors, requests};
use crate::runtime::blocking;

/// How long a replica waits for the mark. If it has not applied the mark by then, it lags, or the mark is too old to be
/// remembered.
const MARK_TIMEOUT: Duration = Duration::from_secs(20);

#[tonic::async_trait]
impl v1::audit_server::Audit for Api {
    async fn mark_state(&self, request: Request<v1::MarkStateRequest>) -> Result<Response<v1::MarkStateReply>, Status> {
        let id = requests::request_id(&request.into_inner().request_id)?;
        let marked = self.commit(Some(id), "operator".to_owned(), Command::Mark).await?;
        Ok(Response::new(v1::MarkStateReply { revision: marked.revision }))
    }

    async fn verify_state(
        &self,
        request: Request<v1::VerifyStateRequest>,
    ) -> Result<Response<v1::VerifyStateReply>, Status> {
        let id = requests::request_id(&request.into_inner().request_id)?;
        let marked = self.replica.marked(id, MARK_TIMEOUT).await.ok_or_else(|| {
            let what = format!(
                "this replica did not reach the verification point within {} s, or passed it too long ago",
                MARK_TIMEOUT.as_secs()
            );
            error::refusal(reason::NO_QUORUM, what)
        })?;
        let (replica, one) = (self.replica.id(), self.judging.clone().lock_owned().await);
        let judged = tokio::task::spawn_blocking(move || {
            let _one = one;
            judge(&marked.state, replica)
        })
        .await;
        judged.map(Response::new).map_err(|err| Status::internal(err.to_string()))
    }

    type SaveSnapshotStream = BoxStream<'static, Result<v1::SnapshotPart, Status>>;

    async fn save_snapshot(
        &self,
        request: Request<v1::SaveSnapshotRequest>,
    ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
        let index = self.replica.read_index().await.map_err(|error| errors::not_read(self, error))?;
        self.record(Author::from_request(&request).actor(), "cluster", "copied, with the environments of its jobs");
        let parts = self.replica.snapshot_parts(index).await?;
        Ok(Response::new(parts.map(Ok).boxed()))
    }

    async fn list_records(
        &self,
        request: Request<v1::ListRecordsRequest>,
    ) -> Result<Response<v1::ListRecordsReply>, Status> {
        let request = request.into_inner();
        let state = self.read(request.read).await?;
        let found = blocking(move || records(&state, &request)).await;
        found.map(Response::new).map_err(|err| Status::internal(err.to_string()))
    }

    async fn note(&self, request: Request<v1::NoteRequest>) -> Result<Response<v1::NoteReply>, Status> {
        let note = request.into_inner();
        if note.subject.is_empty() {
            return Err(error::refusal(reason::INVALID_ARGUMENT, "subject is empty: say what was changed"));
        }
        self.write_note(note).await?;
        Ok(Response::new(v1::NoteReply {}))
    }
}

/// One page of the audit log.
fn records(state: &State, wanted: &v1::ListRecordsRequest) -> v1::ListRecordsReply {
    let v1::ListRecordsRequest { read: _, after, since_unix_ms, user, node, newest } = wanted;
    let since = if *since_unix_ms > 0 { utc(*since_unix_ms) } else { String::new() };
    let (mut reply, mut bytes) = (v1::ListRecordsReply::default(), 0);
    let matching = |after: u64| {
        state.node_audit_entries(after, &since, node).filter(|(entry, _)| user.is_empty() || entry.user == *user)
    };
    let too_old = if *newest == 0 { None } else { matching(*after).nth_back(*newest as usize) };
    for (act, line) in matching(too_old.map_or(*after, |(entry, _)| entry.number)) {
        reply.records.push(line.to_owned());
        bytes += line.len();
        if bytes >= MAX_REPLY_BYTES {
            reply.next = act.number;
            break;
        }
    }
    reply
}

/// Checks a whole state. This takes seconds, since every record is encoded.
fn judge(state: &State, replica_id: u64) -> v1::VerifyStateReply {
    let broken = state.check().err();
    let hex = |digest: u128| format!("{digest:032x}");
    let LogPosition { index, .. } = state.meta.applied;
    v1::VerifyStateReply {
        replica_id,
        index,
        revision: state.meta.rev.0,
        digest: hex(state.digest_from_scratch()),
        running_digest: hex(state.clone().digest()),
        broken: broken.as_ref().map(|broken| broken.invariant.to_owned()).unwrap_or_default(),
        detail: broken.map(|broken| broken.detail).unwrap_or_default(),
        jobs: state.jobs.len() as u64,
        leases: state.leases.len() as u64,
        nodes: state.nodes.len() as u64,
        history_jobs: state.buckets.iter().map(|(_, bucket)| bucket.rows).sum(),
    }
}
