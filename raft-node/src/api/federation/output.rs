//! The output and the files of an attempt that ran in a partner cluster. A client calls a replica of its own as it would call
//! the agent, with its permit; that replica asks the partner, which asks the agent. Each of them passes the stream on.

use std::future::ready;

use proto::client::Transport;
use proto::v1::agent_files_client::AgentFilesClient;
use proto::v1::agent_logs_client::AgentLogsClient;
use proto::{abroad, error, reason, v1};
use statemachine::record::{Job, Phase, Task};
use statemachine::{JobId, NodeId, State, TaskKey, Token};
use tonic::{Code, Request, Status, Streaming};

use super::links::PartnerLink;
use crate::api::Api;
use crate::api::jobs::history::HistoryReadError;
use crate::auth::grants;

fn missing(what: impl Into<String>) -> Status {
    error::refusal(reason::NOT_FOUND, what.into())
}

/// A refusal of the partner or its agent keeps its code, which tells the client whether to wait.
pub(super) fn passed_on(link: &PartnerLink, error: proto::Error) -> Status {
    match error {
        // Without a reason, clients take this code for a broken connection. Other reasons, such as NOT_LEADER, are dropped
        // because clients would apply them to this cluster.
        proto::Error::Refused { code: Code::ResourceExhausted, reason, message, .. } => {
            let limit = reason::find(&reason).filter(|reason| reason.code == Code::ResourceExhausted);
            error::refusal(*limit.unwrap_or(&reason::BUSY), message)
        }
        proto::Error::Refused { code, message, .. } => Status::new(code, message),
        other => Status::unavailable(format!("cluster {}: {other}", link.name)),
    }
}

impl Api {
    /// Loads a job and its task from memory or history.
    async fn with_task(&self, state: &State, id: JobId) -> Result<(Job, Option<Task>), Status> {
        let find = || -> Result<_, HistoryReadError> {
            if let Some(job) = state.jobs.get(&id) {
                let task = state.tasks.get(&TaskKey::only(id));
                return Ok((job.value.clone(), task.map(|task| task.value.clone())));
            }
            let row = self.image()?.history(state, id)?.ok_or_else(|| missing(format!("there is no job {id}")))?;
            Ok((row.job.value.clone(), row.task.as_ref().map(|task| task.value.clone())))
        };
        self.read_with_repair(|| ready(find())).await
    }

    /// Home's side: finds the partner that ran the attempt with this token, and the attempt's identifiers there.
    async fn lent<T>(
        &self,
        request: &Request<T>,
        token: u64,
        permit: Option<&v1::Permit>,
    ) -> Result<(PartnerLink, Option<v1::GuestMachine>, u64), Status> {
        let named = request.metadata().get(abroad::HEADER).and_then(|named| abroad::read(named.to_str().ok()?));
        let (job_id, nth) = named.ok_or_else(|| missing("this is a replica, not an agent"))?;
        self.check_permit(permit, token)?;
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        // The partner's agent never sees this permit.
        let grant = permit.and_then(|permit| permit.verify(self.replica.authority()?.ca()).ok()?.grant);
        if grant.is_some_and(|grant| self.replica.look_now(|state, now_ms| grants::is_revoked(&grant, state, now_ms))) {
            return Err(error::refusal(reason::NOT_OWNER, "the permit's credential or role was revoked"));
        }
        let (job, task) = self.with_task(&state, JobId(job_id)).await?;
        let live = job.loan().and_then(|loan| {
            let live = loan.live.as_ref().filter(|live| loan.token(live.attempt).0 == token)?;
            Some((&loan.cluster, loan.guest, live.lease))
        });
        let past = task.iter().flat_map(|task| &task.attempts).filter(|row| row.token.0 == token);
        let past = past.filter_map(|row| row.stay.as_ref()).map(|stay| (&stay.cluster, stay.guest, stay.lease)).next();
        let (cluster, guest, lease) =
            live.or(past).ok_or_else(|| missing("the job had no such attempt in a partner cluster"))?;
        let link = self.link(cluster).ok_or_else(|| missing(format!("{cluster} is no longer a partner")))?;
        let node = v1::GuestMachine { proof: link.proof.clone(), guest_id: guest.0, job_id, nth };
        Ok((link, Some(node), lease.0))
    }

    pub(crate) async fn lent_log(
        &self,
        request: Request<v1::ReadLogRequest>,
    ) -> Result<Streaming<v1::LogChunk>, Status> {
        let message = request.get_ref();
        let (link, node, token) = self.lent(&request, message.token, message.permit.as_ref()).await?;
        let read = Some(v1::ReadLogRequest { token, permit: None, ..request.into_inner() });
        let stream = link.output_client().read_guest_log(v1::ReadGuestLogRequest { machine: node, read }).await;
        stream.map_err(|error| passed_on(&link, error))
    }

    pub(crate) async fn lent_files(
        &self,
        request: Request<v1::FetchFilesRequest>,
    ) -> Result<Streaming<v1::FilePiece>, Status> {
        let message = request.get_ref();
        let (link, node, token) = self.lent(&request, message.token, message.permit.as_ref()).await?;
        let fetch = Some(v1::FetchFilesRequest { token, permit: None, ..request.into_inner() });
        let stream = link.output_client().fetch_guest_files(v1::FetchGuestFilesRequest { machine: node, fetch }).await;
        stream.map_err(|error| passed_on(&link, error))
    }

    /// The partner's side: the agent that has this attempt of a guest of the caller's, and a permit for it.
    async fn hosted(
        &self,
        machine: Option<v1::GuestMachine>,
        token: u64,
    ) -> Result<(Transport, Option<v1::Permit>), Status> {
        let v1::GuestMachine { proof, guest_id, job_id, nth } = machine.unwrap_or_default();
        let link = self.authenticate_partner(proof).await?;
        let state = self.replica.state();
        let (job, task) = self.with_task(&state, JobId(guest_id)).await?;
        let is_theirs =
            job.origin().is_some_and(|origin| (origin.home, origin.job.0) == (link.partner.cluster, job_id));
        let node = task.filter(|_| is_theirs).and_then(|task| machine_of(&state, &task, Token(token), nth as usize));
        let node = state.node_name(node.ok_or_else(|| missing("it knows no such attempt of the job"))?);
        let agent =
            web::Host::agent(self, node).ok_or_else(|| missing(format!("it no longer knows machine {node}")))?;
        Ok((agent, self.permit_of(vec![token], false, None)?))
    }

    pub(super) async fn guest_log(&self, request: v1::ReadGuestLogRequest) -> Result<Streaming<v1::LogChunk>, Status> {
        let read = request.read.unwrap_or_default();
        let (agent, permit) = self.hosted(request.machine, read.token).await?;
        Ok(AgentLogsClient::new(agent).read_log(v1::ReadLogRequest { permit, ..read }).await?.into_inner())
    }

    pub(super) async fn guest_files(
        &self,
        request: v1::FetchGuestFilesRequest,
    ) -> Result<Streaming<v1::FilePiece>, Status> {
        let fetch = request.fetch.unwrap_or_default();
        let (agent, permit) = self.hosted(request.machine, fetch.token).await?;
        Ok(AgentFilesClient::new(agent).fetch_files(v1::FetchFilesRequest { permit, ..fetch }).await?.into_inner())
    }
}

fn machine_of(state: &State, task: &Task, token: Token, nth: usize) -> Option<NodeId> {
    if task.phase == (Phase::Leased { token }) {
        return Some(state.leases.get(&token)?.value.parts.get(nth)?.node);
    }
    task.attempts.iter().find(|row| row.token == token)?.nodes.get(nth).copied()
}
