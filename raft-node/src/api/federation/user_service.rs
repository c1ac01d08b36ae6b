//! The service through which this cluster's users join, list and leave other clusters.

use proto::{error, reason, v1};
use statemachine::JobId;
use statemachine::federation::{Federate, INVITATION_TTL_MS};
use statemachine::record::{Hosting, Partner};
use tonic::{Request, Response, Status};
use vocabulary::Cause;

use super::links::{self, INTERACTIVE_TIMEOUT};
use super::{check_alike, pair_key, sixteen, summary};
use crate::api::Api;
use crate::api::admin::change_log::Author;
use crate::api::old_releases;
use crate::api::requests::request_id;

#[tonic::async_trait]
impl v1::clusters_server::Clusters for Api {
    async fn list_clusters(
        &self,
        _: Request<v1::ListClustersRequest>,
    ) -> Result<Response<v1::ListClustersReply>, Status> {
        let links = self.tried_links().await?;
        let state = self.replica.state();
        let partners: Vec<v1::KnownCluster> = links.iter().map(|link| link.to_proto(&state)).collect();
        let here = v1::KnownCluster {
            summary: Some(self.summary()),
            state: "HERE".to_owned(),
            heard_ms: Some(0),
            lent: partners.iter().map(|known| known.lent).sum(),
            guests: partners.iter().map(|known| known.guests).sum(),
            ..Default::default()
        };
        let asking = state.meta.federation.asking.iter().cloned().collect();
        Ok(Response::new(v1::ListClustersReply { clusters: [vec![here], partners].concat(), asking }))
    }

    async fn set_cluster(&self, request: Request<v1::SetClusterRequest>) -> Result<Response<v1::ClusterReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let prices = request.prices.map(|prices| prices.by_type.into_iter().collect());
        let set = match (prices, request.data.map(|data| data.names.into_iter().collect())) {
            (None, None) => Federate::Set { name: request.name, region: request.region },
            (prices, data) if request.name.is_none() && request.region.is_none() => {
                Federate::Advertise { prices, data }
            }
            _ => {
                return Err(error::refusal(
                    reason::INVALID_ARGUMENT,
                    "a request can set name and region, or prices and data, but not both",
                ));
            }
        };
        self.commit_operator_change(&author, request_id(&request.request_id)?, set.into()).await?;
        Ok(Response::new(v1::ClusterReply {
            name: self.replica.with_state(|state| state.meta.federation.name.clone()),
        }))
    }

    async fn invite_cluster(
        &self,
        request: Request<v1::InviteClusterRequest>,
    ) -> Result<Response<v1::InviteClusterReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let secret = request.secret_hash.as_ref().try_into();
        let secret = secret.map_err(|_| error::refusal(reason::INVALID_ARGUMENT, "secret_hash must have 32 bytes"))?;
        self.commit_operator_change(&author, request_id(&request.request_id)?, Federate::Invite { secret }.into())
            .await?;
        let cluster_id = self.cluster.to_string();
        Ok(Response::new(v1::InviteClusterReply { cluster_id, ca: self.own_ca(), lasts_ms: INVITATION_TTL_MS }))
    }

    async fn join_cluster(
        &self,
        request: Request<v1::JoinClusterRequest>,
    ) -> Result<Response<v1::ClusterReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let name = self.join(&author, request).await?;
        // The first summary also ends the invitation.
        self.tried_links().await?;
        Ok(Response::new(v1::ClusterReply { name }))
    }

    async fn leave_cluster(
        &self,
        request: Request<v1::LeaveClusterRequest>,
    ) -> Result<Response<v1::LeaveClusterReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let (name, link) = (request.name.clone(), self.link(&request.name));
        self.commit_operator_change(&author, request_id(&request.request_id)?, Federate::Leave { name }.into()).await?;
        let waits = self.link(&request.name).is_some();
        let notified = match link.filter(|_| !waits) {
            Some(link) => depart(&link.client, link.proof).await,
            None => false,
        };
        Ok(Response::new(v1::LeaveClusterReply { told: notified, waits }))
    }

    async fn host_cluster(
        &self,
        request: Request<v1::HostClusterRequest>,
    ) -> Result<Response<v1::ClusterReply>, Status> {
        let author = Author::from_request(&request);
        let v1::HostClusterRequest { request_id: id, name, account, tenant } = request.into_inner();
        let hosting = (!account.is_empty()).then_some(Hosting { account, tenant });
        self.commit_operator_change(&author, request_id(&id)?, Federate::Host { name: name.clone(), hosting }.into())
            .await?;
        // Send a summary now, so that the partner need not wait for the next one.
        self.tell_all(self.link(&name).iter().collect()).await;
        Ok(Response::new(v1::ClusterReply { name }))
    }

    async fn write_off_cluster(
        &self,
        request: Request<v1::WriteOffClusterRequest>,
    ) -> Result<Response<v1::WriteOffClusterReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let before = self.replica.state();
        let cluster = before.partners.get(&request.name).map(|partner| partner.cluster).unwrap_or_default();
        let write_off = Federate::WriteOff { name: request.name };
        self.commit_operator_change(&author, request_id(&request.request_id)?, write_off.into()).await?;
        let job_ids = before.loans_to(cluster).map(|(id, ..)| id.0).collect();
        let guests = before.guests_of(cluster, false).filter(|(_, guest)| guest.last.is_none()).count() as u64;
        Ok(Response::new(v1::WriteOffClusterReply { job_ids, guests }))
    }

    async fn find_guest(&self, request: Request<v1::FindGuestRequest>) -> Result<Response<v1::FindGuestReply>, Status> {
        let v1::FindGuestRequest { cluster, job_id } = request.into_inner();
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        if cluster == state.meta.federation.name {
            return Ok(Response::new(v1::FindGuestReply { job_id }));
        }
        let missing = |what: String| error::refusal(reason::NOT_FOUND, what);
        let home = state.partners.get(&cluster).ok_or_else(|| missing(format!("there is no partner {cluster:?}")))?;
        let guests = state.guests_of(home.cluster, false).chain(state.guests_of(home.cluster, true));
        let found = guests.filter(|(_, guest)| guest.home_job.0 == job_id).map(|(_, guest)| guest.job.0).max();
        let unknown =
            || missing(format!("{cluster}/{job_id} was not lent to this cluster: ask {cluster} for its job {job_id}"));
        Ok(Response::new(v1::FindGuestReply { job_id: found.filter(|id| *id != 0).ok_or_else(unknown)? }))
    }

    async fn ask_elsewhere(
        &self,
        request: Request<v1::AskElsewhereRequest>,
    ) -> Result<Response<v1::AskElsewhereReply>, Status> {
        self.context()?;
        self.starts_elsewhere(JobId(request.into_inner().job_id)).await.map(Response::new)
    }

    async fn list_jobs_elsewhere(
        &self,
        request: Request<v1::ListJobsElsewhereRequest>,
    ) -> Result<Response<v1::ListJobsReply>, Status> {
        self.context()?;
        let v1::ListJobsElsewhereRequest { cluster, list } = request.into_inner();
        let link = self.link(&cluster);
        let link = link.ok_or_else(|| error::refusal(reason::NOT_FOUND, format!("there is no partner {cluster:?}")))?;
        let glance = v1::GlanceRequest { proof: link.proof, list };
        link.client
            .with_patience(INTERACTIVE_TIMEOUT)
            .staying()
            .glance(glance)
            .await
            .map(Response::new)
            .map_err(passed_on)
    }
}

impl Api {
    /// Joins a partner and returns its name. Idempotent.
    async fn join(&self, author: &Author, request: v1::JoinClusterRequest) -> Result<String, Status> {
        let (id, key) = (request_id(&request.request_id)?, pair_key(&request.key)?);
        let cluster = sixteen("cluster_id", &request.cluster_id)?;
        self.context()?;
        let conflict = |cause, message: &str| Err(crate::api::errors::with_cause(reason::CONFLICT, cause, message));
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        match state.partner(&cluster) {
            Some((name, known)) if known.key == key => return Ok(name.clone()),
            Some((name, _)) => {
                return conflict(Cause::AlreadyPartner, &format!("this cluster has that partner already, as {name}"));
            }
            None if cluster == state.meta.cluster => {
                return conflict(Cause::OwnInvitation, "this cluster cannot accept its own invitation");
            }
            None if state.meta.federation.name.is_empty() => {
                return conflict(Cause::ClusterNameNeeded, "this cluster has no name yet");
            }
            None => check_alike(&self.own_ca(), &request.ca)?,
        }
        let client = links::client(&cluster, request.addresses.clone(), &request.ca)?;
        old_releases::check_partner(old_releases::partner_version(&client).await.as_deref())?;
        let meet = v1::MeetRequest { secret: request.secret, key: request.key.clone(), summary: Some(self.summary()) };
        let (theirs, place) = summary::validate_summary(Some(client.meet(meet).await.map_err(passed_on)?))?;
        let partner = Partner::new(cluster, key, request.addresses, place);
        match self
            .commit_operator_change(author, id, Federate::Join { name: theirs.name.clone(), partner }.into())
            .await
        {
            Err(refusal) if refusal.code() == tonic::Code::FailedPrecondition => {
                depart(&client, Some(v1::PartnerProof { cluster_id: self.cluster.to_string(), key: request.key }))
                    .await;
                Err(refusal)
            }
            joined => joined.map(|_| theirs.name),
        }
    }
}

/// Converts a partner's error into a status that does not make our client try another replica.
fn passed_on(error: proto::Error) -> Status {
    // Only the port for replicas refuses a call with this code and no reason.
    let is_peer_port = matches!(error, proto::Error::Refused { code: tonic::Code::FailedPrecondition, .. })
        && error.reason().is_empty();
    let is_unreachable = is_peer_port
        || matches!(error, proto::Error::Unreachable(_))
        || error.reason() == reason::CLUSTER_MISMATCH.name;
    let cause = match Cause::from_metadata(&error.metadata()) {
        Some(Cause::AlreadyPartner) => Some(Cause::RemoteAlreadyPartner),
        Some(Cause::PartnerNameTaken) => Some(Cause::RemotePartnerNameTaken),
        cause @ Some(Cause::ClusterNameNeeded | Cause::SecurityMismatch) => cause,
        _ => is_unreachable.then_some(Cause::PartnerUnreachable),
    };
    let metadata = cause.as_ref().map(Cause::metadata).unwrap_or_default();
    let is_invitation = error.reason() == reason::INVITATION_REFUSED.name;
    let reason = if is_invitation { reason::INVITATION_REFUSED } else { reason::CONFLICT };
    error::refusal_with_metadata(reason, format!("the other cluster: {error}"), metadata)
}

/// Notifies a partner that this cluster leaves. Returns whether the partner no longer knows it.
pub(super) async fn depart(client: &proto::Client, proof: Option<v1::PartnerProof>) -> bool {
    let answer = client.with_patience(INTERACTIVE_TIMEOUT).depart(v1::DepartRequest { proof }).await;
    answer.err().is_none_or(|error| error.reason() == reason::NOT_FOUND.name)
}
