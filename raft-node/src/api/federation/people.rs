//! The service by which this cluster's people join, see and leave other clusters.

use std::cmp::Reverse;
use std::time::Duration;

use futures::future::join_all;
use proto::{Patience, error, reason, v1};
use statemachine::federation::{Federate, INVITATION_MS};
use statemachine::record::{Partner, Phase};
use statemachine::{JobId, State};
use tonic::{Request, Response, Status};

use super::links::{self, Link};
use super::{check_alike, command, pair_key, sixteen, summary};
use crate::api::operate::Author;
use crate::api::requests::request_id;
use crate::api::{Api, spec};

/// Partners that are asked about one job.
const ASKED: usize = 5;
/// For a call to a partner that a person waits for.
const BRIEF: Patience = Patience { call: Duration::from_secs(2), attempt: Duration::from_secs(2) };

#[tonic::async_trait]
impl v1::clusters_server::Clusters for Api {
    async fn list_clusters(
        &self,
        _: Request<v1::ListClustersRequest>,
    ) -> Result<Response<v1::ListClustersReply>, Status> {
        let links = self.tried_links().await?;
        let (summary, state) = (Some(self.summary()), "HERE".to_owned());
        let here = v1::KnownCluster { summary, state, heard_ms: Some(0), ..Default::default() };
        let clusters = [here].into_iter().chain(links.iter().map(Link::known)).collect();
        Ok(Response::new(v1::ListClustersReply { clusters }))
    }

    async fn set_cluster(&self, request: Request<v1::SetClusterRequest>) -> Result<Response<v1::ClusterReply>, Status> {
        let (author, request) = (Author::of(&request), request.into_inner());
        let set = Federate::Set { name: request.name, region: request.region };
        self.operate(&author, request_id(&request.request_id)?, command(set)).await?;
        Ok(Response::new(v1::ClusterReply { name: self.replica.look(|state| state.meta.federation.name.clone()) }))
    }

    async fn invite_cluster(
        &self,
        request: Request<v1::InviteClusterRequest>,
    ) -> Result<Response<v1::InviteClusterReply>, Status> {
        let (author, request) = (Author::of(&request), request.into_inner());
        let secret = request.secret_hash.as_ref().try_into();
        let secret = secret.map_err(|_| error::refusal(reason::INVALID_ARGUMENT, "secret_hash must have 32 bytes"))?;
        self.operate(&author, request_id(&request.request_id)?, command(Federate::Invite { secret })).await?;
        let cluster_id = self.cluster.to_string();
        Ok(Response::new(v1::InviteClusterReply { cluster_id, ca: self.own_ca(), lasts_ms: INVITATION_MS }))
    }

    async fn join_cluster(
        &self,
        request: Request<v1::JoinClusterRequest>,
    ) -> Result<Response<v1::ClusterReply>, Status> {
        let (author, request) = (Author::of(&request), request.into_inner());
        let name = self.join(&author, request).await?;
        // The first summary also ends the invitation.
        self.tried_links().await?;
        Ok(Response::new(v1::ClusterReply { name }))
    }

    async fn leave_cluster(
        &self,
        request: Request<v1::LeaveClusterRequest>,
    ) -> Result<Response<v1::LeaveClusterReply>, Status> {
        let (author, request) = (Author::of(&request), request.into_inner());
        let link = self.links().into_iter().find(|link| link.name == request.name);
        self.operate(&author, request_id(&request.request_id)?, command(Federate::Leave { name: request.name }))
            .await?;
        let told = match link {
            Some(link) => depart(&link.client, link.proof).await,
            None => false,
        };
        Ok(Response::new(v1::LeaveClusterReply { told }))
    }

    async fn ask_elsewhere(
        &self,
        request: Request<v1::AskElsewhereRequest>,
    ) -> Result<Response<v1::AskElsewhereReply>, Status> {
        self.context()?;
        let Some(needs) = needs(&self.state_now(), JobId(request.into_inner().job_id)) else {
            return Ok(Response::new(v1::AskElsewhereReply::default()));
        };
        let mut links = self.tried_links().await?;
        let types = needs.shape.as_ref().map_or(&[][..], |shape| &shape.gpu_types);
        links.sort_by_cached_key(|link| (link.is_silent(), Reverse(free_gpus(link, types))));
        links.truncate(ASKED);
        let asks: Vec<_> = links.into_iter().map(|link| ask(link, needs.clone())).collect();
        let mut starts = join_all(asks).await;
        starts.sort_by_key(|start| {
            (start.latest_ms.unwrap_or(u64::MAX), !start.trouble.is_empty(), start.cluster.clone())
        });
        Ok(Response::new(v1::AskElsewhereReply { starts }))
    }

    async fn list_jobs_elsewhere(
        &self,
        request: Request<v1::ListJobsElsewhereRequest>,
    ) -> Result<Response<v1::ListJobsReply>, Status> {
        self.context()?;
        let v1::ListJobsElsewhereRequest { cluster, list } = request.into_inner();
        let link = self.links().into_iter().find(|link| link.name == cluster);
        let link = link.ok_or_else(|| error::refusal(reason::NOT_FOUND, format!("there is no partner {cluster:?}")))?;
        let glance = v1::GlanceRequest { proof: link.proof, list };
        link.client.with_patience(BRIEF).staying().glance(glance).await.map(Response::new).map_err(passed_on)
    }
}

impl Api {
    /// Returns the partner's name. A repeated call finds what it has done.
    async fn join(&self, author: &Author, request: v1::JoinClusterRequest) -> Result<String, Status> {
        let (id, key) = (request_id(&request.request_id)?, pair_key(&request.key)?);
        let cluster = sixteen("cluster_id", &request.cluster_id)?;
        self.context()?;
        let conflict = |what: String| Err(error::refusal(reason::CONFLICT, what));
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        match state.partner(&cluster) {
            Some((name, known)) if known.key == key => return Ok(name.clone()),
            Some((name, _)) => return conflict(format!("this cluster has that partner already, as {name}")),
            None if cluster == state.meta.cluster => {
                return conflict("this cluster has made the invitation itself".into());
            }
            None if state.meta.federation.name.is_empty() => return conflict("this cluster has no name yet".into()),
            None => check_alike(&self.own_ca(), &request.ca)?,
        }
        let client = links::client(&cluster, request.addresses.clone(), &request.ca)?;
        let meet = v1::MeetRequest { secret: request.secret, key: request.key.clone(), summary: Some(self.summary()) };
        let (theirs, place) = summary::accepted(Some(client.meet(meet).await.map_err(passed_on)?))?;
        let partner = Partner { cluster, key, given: request.addresses, place };
        match self.operate(author, id, command(Federate::Join { name: theirs.name.clone(), partner })).await {
            Err(refusal) if refusal.code() == tonic::Code::FailedPrecondition => {
                depart(&client, Some(v1::PartnerProof { cluster_id: self.cluster.to_string(), key: request.key }))
                    .await;
                Err(refusal)
            }
            joined => joined.map(|_| theirs.name),
        }
    }
}

/// What went wrong with a partner, in terms that don't make this cluster's client look for another replica.
fn passed_on(error: proto::Error) -> Status {
    let is_invitation = error.reason() == reason::INVITATION_REFUSED.name;
    let reason = if is_invitation { reason::INVITATION_REFUSED } else { reason::CONFLICT };
    error::refusal(reason, format!("the other cluster: {error}"))
}

/// Whether the partner does not know this cluster any more.
async fn depart(client: &proto::Client, proof: Option<v1::PartnerProof>) -> bool {
    let answer = client.with_patience(BRIEF).depart(v1::DepartRequest { proof }).await;
    answer.err().is_none_or(|error| error.reason() == reason::NOT_FOUND.name)
}

/// What a job needs, if it waits for room and names nothing that only this cluster has.
fn needs(state: &State, id: JobId) -> Option<v1::EstimateRequest> {
    let id = state.unbegun_task(id).map_or(id, |(array, _)| array);
    let job = &state.jobs.get(&id)?.value;
    // A task has no record before its first attempt.
    let is_pending =
        state.tasks.get(&state.task_to_start(id, 0)?).is_none_or(|task| task.value.phase == Phase::Pending);
    let waits = is_pending && job.ended.is_none() && !job.holds.any();
    let v1::JobSpec { shape, limit_ms, devices, .. } = spec::shown(state, job, None);
    let shape = v1::Shape { exclude: Vec::new(), ..shape? };
    let needs_container = job.spec.shape.machines.as_ref().is_some_and(|machines| machines.containers);
    (waits && shape.nodelist.is_empty() && job.spec.reservation().is_empty()).then_some(v1::EstimateRequest {
        proof: None,
        shape: Some(shape),
        limit_ms,
        devices,
        needs_container,
    })
}

/// Of these types; without any, of all.
fn free_gpus(link: &Link, types: &[String]) -> u64 {
    let stock = link.known().summary.unwrap_or_default().gpus.into_iter();
    let wanted = stock.filter(|stock| types.is_empty() || types.contains(&stock.gpu_type));
    wanted.fold(0, |sum, stock| sum.saturating_add(stock.free))
}

async fn ask(link: Link, needs: v1::EstimateRequest) -> v1::StartElsewhere {
    let estimate = async {
        let _turn = link.asking.lock().await;
        let request = v1::EstimateRequest { proof: link.proof.clone(), ..needs };
        link.client.estimate(request).await.map_err(|error| error.to_string())
    };
    let answer = match link.is_silent() {
        true => Err("it is silent".to_owned()),
        false => {
            tokio::time::timeout(BRIEF.call, estimate).await.unwrap_or(Err("it did not answer in time".to_owned()))
        }
    };
    let start = answer.unwrap_or_else(|trouble| v1::StartElsewhere { trouble, ..Default::default() });
    v1::StartElsewhere { cluster: link.name.clone(), ..start }
}
