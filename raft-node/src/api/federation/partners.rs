//! The service for other clusters. Its calls pass the port's checks unproven, so each one begins with its own.

use proto::v1::jobs_server::Jobs;
use proto::{Secret, error, reason, v1};
use statemachine::federation::Federate;
use statemachine::record::{Partner, Role};
use tonic::{Request, Response, Status};

use super::links::{BECAME_SECURE, Link, actor};
use super::{check_alike, command, pair_key, sixteen, summary};
use crate::api::{Api, spec};
use crate::people::{By, Person};

/// The user for which a partner's job is estimated.
const GUEST: &str = "guest";

impl Api {
    /// The partner that calls. This replica's state is the present one afterwards.
    async fn proven(&self, proof: Option<v1::PartnerProof>) -> Result<Link, Status> {
        let proof = proof.unwrap_or_default();
        let cluster = sixteen("proof.cluster_id", &proof.cluster_id)?;
        self.read(v1::ReadMode::Linearizable as i32).await?;
        let link = self.links().into_iter().find(|link| link.partner.cluster == cluster);
        let link = link.filter(|link| Secret::from(trust::hex(&link.partner.key.0)).is(proof.key.as_bytes()));
        let unknown = "it does not know this cluster: it has left, or was restored from a copy of before the join";
        let link = link.ok_or_else(|| error::refusal(reason::NOT_FOUND, unknown))?;
        check_alike(&self.own_ca(), &link.partner.place.ca)
            .map_err(|_| error::refusal(reason::CONFLICT, BECAME_SECURE))?;
        Ok(link)
    }

    async fn estimated(&self, request: v1::EstimateRequest) -> Result<v1::StartElsewhere, Status> {
        let v1::EstimateRequest { shape, limit_ms, devices, needs_container, .. } = request;
        let body = Some(v1::Body { argv: vec![GUEST.to_owned()], ..Default::default() });
        let image = if needs_container { GUEST.to_owned() } else { String::new() };
        let job = v1::JobSpec { shape, limit_ms, devices, image, body, ..Default::default() };
        let why = self.preview(self.state_now(), GUEST.to_owned(), spec::submit(job, self.replica.level())?).await?;
        Ok(match (why.parts.is_empty(), why.latest_unix_ms) {
            (false, _) => v1::StartElsewhere { latest_ms: Some(0), ..Default::default() },
            (true, latest) => {
                let latest_ms = (latest != 0).then(|| latest.saturating_sub(why.now_unix_ms).max(1).unsigned_abs());
                v1::StartElsewhere { latest_ms, code: why.code, ..Default::default() }
            }
        })
    }
}

#[tonic::async_trait]
impl v1::partners_server::Partners for Api {
    async fn meet(&self, request: Request<v1::MeetRequest>) -> Result<Response<v1::ClusterSummary>, Status> {
        let request = request.into_inner();
        let (theirs, place) = summary::accepted(request.summary)?;
        check_alike(&self.own_ca(), &place.ca)?;
        let (cluster, key) = (sixteen("summary.cluster_id", &theirs.cluster_id)?, pair_key(&request.key)?);
        let secret = trust::hash(request.secret.as_bytes());
        self.context()?;
        // A stranger's call leaves nothing in the log.
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        if !state.meta.federation.invitations.iter().any(|invitation| invitation.secret == secret) {
            let what = "the invitation has ended, was used, or is not this cluster's";
            return Err(error::refusal(reason::INVITATION_REFUSED, what));
        }
        let partner = Partner { cluster, key, given: Vec::new(), place };
        let admit = Federate::Admit { secret, name: theirs.name.clone(), partner };
        self.commit(None, actor(&theirs.name), command(admit)).await?;
        tracing::info!(partner = %theirs.name, "a cluster joined this one by an invitation");
        Ok(Response::new(self.summary()))
    }

    async fn tell(&self, request: Request<v1::TellRequest>) -> Result<Response<v1::ClusterSummary>, Status> {
        self.context()?;
        let request = request.into_inner();
        let link = self.proven(request.proof).await?;
        self.hear(&link, request.summary).await?;
        Ok(Response::new(self.summary()))
    }

    async fn depart(&self, request: Request<v1::DepartRequest>) -> Result<Response<v1::DepartReply>, Status> {
        self.context()?;
        let Link { name, .. } = self.proven(request.into_inner().proof).await?;
        self.commit(None, actor(&name), command(Federate::Leave { name: name.clone() })).await?;
        tracing::info!(partner = %name, "a partner cluster has left");
        Ok(Response::new(v1::DepartReply {}))
    }

    async fn estimate(&self, request: Request<v1::EstimateRequest>) -> Result<Response<v1::StartElsewhere>, Status> {
        let mut request = request.into_inner();
        self.proven(request.proof.take()).await?;
        let refused = |refusal: Status| {
            let trouble = format!("it would refuse the job: {}", refusal.message());
            v1::StartElsewhere { trouble, ..Default::default() }
        };
        Ok(Response::new(self.estimated(request).await.unwrap_or_else(refused)))
    }

    async fn glance(&self, request: Request<v1::GlanceRequest>) -> Result<Response<v1::ListJobsReply>, Status> {
        let request = request.into_inner();
        let link = self.proven(request.proof).await?;
        let v1::ListJobsRequest { limit, page, filter, brief, .. } = request.list.unwrap_or_default();
        let read = v1::ReadMode::Stale as i32;
        let mut list = Request::new(v1::ListJobsRequest { read, limit, page, filter, brief, ..Default::default() });
        list.extensions_mut().insert(Person { name: actor(&link.name), role: Role::None, by: By::Account });
        let mut reply = self.list_jobs(list).await?;
        // The caller chooses the page, and may name one in the history.
        reply.get_mut().jobs.retain(|job| job.result.is_none());
        Ok(reply)
    }
}
