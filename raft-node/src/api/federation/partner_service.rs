//! The service that partner clusters call. The port's middleware does not authenticate these calls, so each handler
//! does.

use proto::v1::jobs_server::Jobs;
use proto::{Secret, error, reason, v1};
use statemachine::federation::Federate;
use statemachine::record::{Partner, Role};
use tonic::{Request, Response, Status, Streaming};

use super::links::{self, BECAME_SECURE, PartnerLink, actor};
use super::{check_alike, pair_key, sixteen, summary};
use crate::api::{Api, old_releases};
use crate::auth::authenticate::{AuthMethod, Person};
use crate::files::uploads::store::Chunks;

/// The user for which a partner's job is estimated, if its jobs have no account here.
pub(super) const GUEST: &str = "guest";

/// Replaces the job's command with a placeholder.
pub(super) fn stand_in(job: v1::JobSpec) -> v1::JobSpec {
    v1::JobSpec { body: Some(v1::Body { argv: vec![GUEST.to_owned()], ..Default::default() }), ..job }
}

impl Api {
    /// Authenticates the calling partner. Does a linearizable read, so the local state is current afterwards.
    pub(super) async fn authenticate_partner(&self, proof: Option<v1::PartnerProof>) -> Result<PartnerLink, Status> {
        let proof = proof.unwrap_or_default();
        let cluster = sixteen("proof.cluster_id", &proof.cluster_id)?;
        self.read(v1::ReadMode::Linearizable as i32).await?;
        let link = self.link_to(cluster);
        let link = link.filter(|link| Secret::from(hex::encode(link.partner.key.0)).is(proof.key.as_bytes()));
        let unknown = "it does not know this cluster: it has left, or was restored from a backup made before the join";
        let link = link.ok_or_else(|| error::refusal(reason::NOT_FOUND, unknown))?;
        check_alike(&self.own_ca(), &link.partner.place.ca)
            .map_err(|_| error::refusal(reason::CONFLICT, BECAME_SECURE))?;
        link.check_release().await?;
        Ok(link)
    }
}

#[tonic::async_trait]
impl v1::partners_server::Partners for Api {
    async fn meet(&self, request: Request<v1::MeetRequest>) -> Result<Response<v1::ClusterSummary>, Status> {
        let request = request.into_inner();
        let (theirs, place) = summary::validate_summary(request.summary)?;
        check_alike(&self.own_ca(), &place.ca)?;
        let (cluster, key) = (sixteen("summary.cluster_id", &theirs.cluster_id)?, pair_key(&request.key)?);
        let secret = trust::hash(request.secret.as_bytes());
        self.context()?;
        // Check the invitation before proposing, so that unauthenticated requests write nothing to the log.
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        if !state.meta.federation.invitations.iter().any(|invitation| invitation.secret == secret) {
            let what = "the invitation has expired, was already used, or is for another cluster";
            return Err(error::refusal(reason::INVITATION_REFUSED, what));
        }
        let client = links::client(&cluster, place.addresses.clone(), &place.ca)?;
        old_releases::check_partner(old_releases::partner_version(&client).await.as_deref())?;
        let partner = Partner::new(cluster, key, Vec::new(), place);
        let admit = Federate::Admit { secret, name: theirs.name.clone(), partner };
        self.commit(None, actor(&theirs.name), admit.into()).await?;
        tracing::info!(partner = %theirs.name, "a cluster joined this one by an invitation");
        Ok(Response::new(self.summary()))
    }

    async fn tell(&self, request: Request<v1::TellRequest>) -> Result<Response<v1::ClusterSummary>, Status> {
        self.context()?;
        let request = request.into_inner();
        let link = self.authenticate_partner(request.proof).await?;
        self.record_summary(&link, request.summary).await?;
        Ok(Response::new(link.outgoing_summary(self.summary())))
    }

    async fn depart(&self, request: Request<v1::DepartRequest>) -> Result<Response<v1::DepartReply>, Status> {
        self.context()?;
        let PartnerLink { name, .. } = self.authenticate_partner(request.into_inner().proof).await?;
        self.commit(None, actor(&name), Federate::Left { name: name.clone() }.into()).await?;
        tracing::info!(partner = %name, "a partner cluster has left");
        Ok(Response::new(v1::DepartReply {}))
    }

    async fn settle(&self, request: Request<v1::SettleRequest>) -> Result<Response<v1::Statement>, Status> {
        self.context()?;
        let request = request.into_inner();
        let link = self.authenticate_partner(request.proof).await?;
        self.answer_ledger(&link, request.ledger.unwrap_or_default()).await.map(Response::new)
    }

    type ReadGuestLogStream = Streaming<v1::LogChunk>;

    async fn read_guest_log(
        &self,
        request: Request<v1::ReadGuestLogRequest>,
    ) -> Result<Response<Self::ReadGuestLogStream>, Status> {
        self.guest_log(request.into_inner()).await.map(Response::new)
    }

    type FetchGuestFilesStream = Streaming<v1::FilePiece>;

    async fn fetch_guest_files(
        &self,
        request: Request<v1::FetchGuestFilesRequest>,
    ) -> Result<Response<Self::FetchGuestFilesStream>, Status> {
        self.guest_files(request.into_inner()).await.map(Response::new)
    }

    type DownloadLentUploadStream = Chunks;

    async fn download_lent_upload(
        &self,
        request: Request<v1::DownloadLentUploadRequest>,
    ) -> Result<Response<Chunks>, Status> {
        self.lent_upload(request.into_inner()).await.map(Response::new)
    }

    async fn estimate(&self, request: Request<v1::EstimateRequest>) -> Result<Response<v1::StartElsewhere>, Status> {
        let mut request = request.into_inner();
        let link = self.authenticate_partner(request.proof.take()).await?;
        let refused = |refusal: Status| {
            let trouble = format!("it would refuse the job: {}", refusal.message());
            v1::StartElsewhere { trouble, ..Default::default() }
        };
        Ok(Response::new(self.estimate_guest_start(&link, request).await.unwrap_or_else(refused)))
    }

    async fn glance(&self, request: Request<v1::GlanceRequest>) -> Result<Response<v1::ListJobsReply>, Status> {
        let request = request.into_inner();
        let link = self.authenticate_partner(request.proof).await?;
        let v1::ListJobsRequest { limit, page, filter, brief, .. } = request.list.unwrap_or_default();
        let read = v1::ReadMode::Stale as i32;
        let mut list = Request::new(v1::ListJobsRequest { read, limit, page, filter, brief, ..Default::default() });
        list.extensions_mut().insert(Person {
            name: actor(&link.name),
            role: Role::None,
            by: AuthMethod::Account,
            in_job: false,
        });
        let mut reply = self.list_jobs(list).await?;
        // The caller chooses the page, and may name one in the history.
        reply.get_mut().jobs.retain(|job| job.result.is_none());
        Ok(reply)
    }
}
