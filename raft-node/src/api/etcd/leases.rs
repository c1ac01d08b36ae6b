//! Leases: the sessions that also hold Ares's locks. Their keep-alives stay in the leader's memory.

use proto::etcdserverpb::lease_server::Lease;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use proto::{Failure, reason};
use statemachine::{Revision, State};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{session, signed, worded};
use crate::api::locks::TTL_MS;
use crate::api::security::users::ResponseStream;
use crate::api::{Api, errors, requests};
use crate::auth::authenticate::Person;

/// Answers that may wait for a slow client.
const BUFFER: usize = 16;

#[tonic::async_trait]
impl Lease for Api {
    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Result<Response<LeaseGrantResponse>, Status> {
        let (person, request) = requests::split_caller(request);
        if request.id != 0 {
            return Err(Status::unimplemented("the cluster chooses the ids of leases: ask for id 0"));
        }
        let ttl_ms = u64::try_from(request.ttl).unwrap_or(0).saturating_mul(1_000).max(*TTL_MS.start());
        if ttl_ms > *TTL_MS.end() {
            return Err(Status::out_of_range("etcdserver: too large lease TTL"));
        }
        let owner = requests::user(person.as_ref(), "")?;
        self.check_share(person.as_ref(), State::check_share_of_sessions)?;
        let session = self.begin_session(None, owner, ttl_ms).await.map_err(worded)?;
        let (header, ttl) = (self.header(self.newest()), seconds(ttl_ms));
        Ok(Response::new(LeaseGrantResponse { header, id: signed(session.0), ttl }))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let (person, request) = requests::split_caller(request);
        let revision = self.finish_session(None, person.as_ref(), session(request.id)).await.map_err(worded)?;
        Ok(Response::new(LeaseRevokeResponse { header: self.header(Revision(revision)) }))
    }

    type LeaseKeepAliveStream = ResponseStream<LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (person, mut incoming) = requests::split_caller(request);
        let (out, stream) = mpsc::channel(BUFFER);
        let api = self.clone();
        tokio::spawn(async move {
            while let Ok(Some(LeaseKeepAliveRequest { id })) = incoming.message().await {
                let answer = api.keep_lease(person.as_ref(), id).await;
                let is_last = answer.is_err();
                if out.send(answer).await.is_err() || is_last {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let context = self.context().map_err(worded)?;
        context.check_quorum().await.map_err(|error| worded(errors::not_read(self, error)))?;
        let (state, session) = (self.replica.state(), session(id));
        let left_ms = context.lease_tracker().session_left_ms(&state, session, context.now_ms());
        let granted_ms = state.sessions.get(&session).filter(|_| left_ms.is_some()).map_or(0, |known| known.ttl_ms);
        let keys = if keys { state.keys_of_session(session) } else { Vec::new() };
        Ok(Response::new(LeaseTimeToLiveResponse {
            header: self.header(state.meta.rev),
            id,
            ttl: left_ms.map_or(-1, seconds),
            granted_ttl: seconds(granted_ms),
            keys: keys.into_iter().map(Into::into).collect(),
        }))
    }
}

fn seconds(ms: u64) -> i64 {
    signed(ms / 1_000)
}

impl Api {
    async fn keep_lease(&self, owner: Option<&Person>, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let ttl = match self.extend_session(owner, session(id)).await {
            Ok(ttl_ms) => seconds(ttl_ms),
            Err(refusal) if Failure::from(refusal.clone()).reason == reason::SESSION_UNKNOWN.name => 0,
            Err(refusal) => return Err(worded(refusal)),
        };
        Ok(LeaseKeepAliveResponse { header: self.header(self.newest()), id, ttl })
    }
}
