//! The agents' service: registration, the stream of heartbeats and desired sets, reports, and the jobs' commands.

use std::collections::BTreeSet;
use std::pin::{Pin, pin};
use std::sync::Arc;

use futures::Stream;
use prost::Message;
use proto::{error, reason, sought, v1};
use statemachine::command::{Code, Command, RegisterNode};
use statemachine::record::History;
use statemachine::spec::ImagePin;
use statemachine::{JobId, MachineKey, NodeId, Outcome, Reply, State, Token};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use vocabulary::release::is_unserved;

use super::elections::ElectionStream;
use super::{health, reconcile};
use crate::api::jobs::attachments;
use crate::api::requests::{self, ArrivalContext};
use crate::api::{Api, MAX_REPLY_BYTES, errors, old_releases, spec};
use crate::auth::grants;
use crate::auth::node_certificates::CallingMachine;
use crate::leader::agents::duplicate_agents;
use crate::leader::{AgentStream, AgentStreamReceiver, LeaderContext, ReceivedHeartbeat};

/// Messages that may wait in a stream for its transport.
const STREAM_BUFFER: usize = 4;
/// Maximum count and size of the job bodies inlined in a change. They are small because heartbeats share the stream.
const MAX_INLINE_BODIES: (usize, usize) = (8, 8 << 10);

#[tonic::async_trait]
impl v1::agents_server::Agents for Api {
    async fn register(&self, request: Request<v1::RegisterRequest>) -> Result<Response<v1::RegisterReply>, Status> {
        let machine = CallingMachine::from_request(&request);
        let request = request.into_inner();
        let instance = request.instance.clone();
        let has_other_name = request.has_other_name;
        let looked_up = request.looked_up;
        let context = self.context()?;
        if request.machine.as_ref().is_some_and(|facts| is_unserved(&facts.version)) {
            return Err(old_releases::agent_refusal());
        }
        let register = requests::register(request, self.present_time(&context))?;
        let state = self.replica.state();
        let has_join_token = machine.has_join_token && state.key_of(&register.name) != MachineKey::NONE;
        // A lower level cannot store it, and the node must register all the same.
        let has_unified_memory = register.has_unified_memory && state.is_at_latest_level();
        let register = RegisterNode { key: machine.key, has_join_token, has_unified_memory, ..register };
        if has_other_name {
            duplicate_agents::check_own(&state, &register)?;
        }
        if let Some(overtaken) = requests::superseded_reply(&state, &register) {
            return Ok(Response::new(overtaken));
        }
        let unlisted = reconcile::unlisted(&state, &register);
        if !looked_up && !unlisted.is_empty() {
            let reply = requests::register_reply(&state, NodeId(0), register.after_epoch);
            return Ok(Response::new(v1::RegisterReply { unlisted, ..reply }));
        }
        duplicate_agents::admit(&context, &state, &register, &instance, self.replica.tls()).await?;
        let renamed = duplicate_agents::retire_renamed_node(&state, &register, &instance, self.replica.tls()).await;
        drop(state);
        let (name, actor) = (register.name.clone(), format!("agent {}", register.name));
        for command in renamed {
            self.commit(None, actor.clone(), command).await?;
        }
        let gpus: Vec<_> = register.gpus.iter().map(|gpu| gpu.uuid).collect();
        let body = Command::RegisterNode(Box::new(register));
        let proposed = self.replica.propose(statemachine::Cmd { request: None, actor, body }).await;
        let (outcome, _) = proposed.map_err(|error| errors::not_proposed(self, error))?;
        let state = self.replica.state();
        match outcome {
            Outcome::Done(Reply::Registered { node, epoch }) => {
                context.rivals.clear(&name);
                Ok(Response::new(requests::register_reply(&state, node, epoch)))
            }
            Outcome::Rejected(no) if no.code == Code::EpochStale => {
                Ok(Response::new(requests::register_reply(&state, NodeId(0), state.node_epoch(&name))))
            }
            Outcome::Rejected(no)
                if no.code == Code::IdentityConflict
                    && duplicate_agents::should_retry(&context, &state, &name, &gpus) =>
            {
                Err(error::retry_later(reason::BUSY, no.detail, duplicate_agents::RETRY_DELAY))
            }
            Outcome::Rejected(no) => Err(errors::rejected(&no)),
            other => Err(Status::internal(format!("unexpected response to a registration: {other:?}"))),
        }
    }

    type SessionStream = Pin<Box<dyn Stream<Item = Result<v1::LeaderMessage, Status>> + Send>>;

    async fn session(
        &self,
        request: Request<Streaming<v1::AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let context = self.context()?;
        let (out, stream) = mpsc::channel(STREAM_BUFFER);
        let (link, end) = AgentStream::new();
        let machine = CallingMachine::from_request(&request);
        tokio::spawn(read_stream(context.clone(), machine, request.into_inner(), link, out.clone()));
        tokio::spawn(write_stream(self.clone(), context, machine, end, out));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    type WatchElectionsStream = ElectionStream;

    async fn watch_elections(&self, _: Request<v1::WatchElectionsRequest>) -> Result<Response<ElectionStream>, Status> {
        Ok(Response::new(self.elections()))
    }

    async fn report(&self, request: Request<v1::ReportRequest>) -> Result<Response<v1::ReportReply>, Status> {
        let context = self.context()?;
        let machine = CallingMachine::from_request(&request);
        let report = requests::report(request.into_inner(), self.present_time(&context))?;
        self.replica.with_state(|state| machine.check(state, report.node))?;
        let items = report.items.len();
        let actor = format!("node {}", report.node);
        let (outcome, _) = self
            .replica
            .propose(statemachine::Cmd { request: None, actor, body: Command::Report(report) })
            .await
            .map_err(|error| errors::not_proposed(self, error))?;
        let refusals = match outcome {
            Outcome::Done(Reply::Report(answers)) => answers
                .into_iter()
                .map(|answer| answer.err().map(|no| no.code.name().to_owned()).unwrap_or_default())
                .collect(),
            // The whole report is refused, for example for its epoch: each item gets the same answer.
            Outcome::Rejected(no) => vec![no.code.name().to_owned(); items],
            other => return Err(Status::internal(format!("unexpected response to a report: {other:?}"))),
        };
        Ok(Response::new(v1::ReportReply { refusals }))
    }

    async fn report_history(
        &self,
        request: Request<v1::ReportHistoryRequest>,
    ) -> Result<Response<v1::ReportHistoryReply>, Status> {
        let (present, machine) = (self.present_time(&*self.context()?), CallingMachine::from_request(&request));
        let v1::ReportHistoryRequest { node_id, epoch, parts, is_last } = request.into_inner();
        let node = NodeId(node_id);
        self.replica.with_state(|state| machine.check(state, node))?;
        if self.replica.with_state(State::wants_history) {
            let parts = parts.into_iter().filter_map(|part| requests::past_part(part, present)).collect();
            self.commit_history(History { node, epoch, parts, is_last, ..History::default() }).await?;
        }
        let undecided = self.replica.with_state(|state| state.undecided_on(node)).iter().map(|token| token.0).collect();
        Ok(Response::new(v1::ReportHistoryReply { undecided }))
    }

    async fn report_health(
        &self,
        request: Request<v1::ReportHealthRequest>,
    ) -> Result<Response<v1::ReportHealthReply>, Status> {
        // The state of a follower may be older than what the agent reports against.
        let context = self.context()?;
        let (machine, report) = (CallingMachine::from_request(&request), request.into_inner());
        let actor = format!("node {}", report.node_id);
        self.replica.with_state(|state| machine.check(state, NodeId(report.node_id)))?;
        let (fitness, commands) =
            self.replica.with_state(|state| (health::fitness(state, &report), health::of_gpus(state, &report)));
        let commands = commands?;
        context.troubles.record(&report);
        if let Some(command) = fitness {
            self.commit(None, actor.clone(), command).await?;
        }
        self.stop_disk_filler(&report).await;
        // The agent does not retry a rejected report, so an unknown GPU must not block the facts after it.
        let mut unknown = None;
        for command in commands {
            match self.commit(None, actor.clone(), command).await {
                Err(refusal) if refusal.code() == tonic::Code::NotFound => unknown = unknown.or(Some(refusal)),
                done => drop(done?),
            }
        }
        let without_fault = self.replica.with_state(|state| health::without_fault(state, &report));
        unknown.map_or(Ok(Response::new(v1::ReportHealthReply { without_fault })), Err)
    }

    async fn fetch_bodies(
        &self,
        request: Request<v1::FetchBodiesRequest>,
    ) -> Result<Response<v1::FetchBodiesReply>, Status> {
        self.context()?;
        let state = self.replica.state();
        let placed = CallingMachine::from_request(&request).jobs(&state);
        let is_placed = |id: &u64| placed.as_ref().is_none_or(|placed| placed.contains(&JobId(*id)));
        // Jobs that are gone or elsewhere are left out: they have no lease there, as the next desired set shows. An agent
        // that gets only some of the bodies asks for the rest.
        let mut bytes = 0;
        let has_room = |body: &v1::JobBody| {
            let had_room = bytes < MAX_REPLY_BYTES;
            bytes += body.encoded_len();
            had_room
        };
        let wanted = request.into_inner().job_ids.into_iter().filter(is_placed);
        let bodies = wanted.filter_map(|id| body_of(&state, JobId(id)));
        Ok(Response::new(v1::FetchBodiesReply { bodies: bodies.take_while(has_room).collect() }))
    }

    async fn check_grants(
        &self,
        request: Request<v1::CheckGrantsRequest>,
    ) -> Result<Response<v1::CheckGrantsReply>, Status> {
        // Read linearizably: a deposed leader would mistake a new token for a revoked one.
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        let now_ms = self.replica.look_now(|_, now_ms| now_ms);
        let revoked = request.get_ref().grants.iter().map(|grant| grants::is_revoked(grant, &state, now_ms)).collect();
        Ok(Response::new(v1::CheckGrantsReply { revoked }))
    }

    async fn sync_checkpoints(
        &self,
        request: Request<v1::SyncCheckpointsRequest>,
    ) -> Result<Response<v1::SyncCheckpointsReply>, Status> {
        self.sync_node_checkpoints(request).await.map(Response::new)
    }

    async fn sync_job_checkpoints(
        &self,
        request: Request<v1::SyncCheckpointsRequest>,
    ) -> Result<Response<v1::SyncCheckpointsReply>, Status> {
        self.sync_node_checkpoints(request).await.map(Response::new)
    }

    async fn pin_image(&self, request: Request<v1::PinImageRequest>) -> Result<Response<v1::PinImageReply>, Status> {
        self.context()?;
        let machine = CallingMachine::from_request(&request);
        let v1::PinImageRequest { node_id, token, proposed } = request.into_inner();
        let node = NodeId(node_id);
        let token = Token(token);
        self.replica.with_state(|state| machine.check(state, node))?;
        let mut pin = self.replica.with_state(|state| image_pin(state, node, token))?;
        if let Some(v1::ImagePin { digest, id }) = proposed
            && pin.is_none()
            && self.replica.with_state(State::is_at_latest_level)
        {
            let command = Command::PinImage { token, pin: Box::new(ImagePin { digest, id }) };
            self.commit(None, format!("node {node_id}"), command).await?;
            // Another node may have come first.
            pin = self.replica.with_state(|state| image_pin(state, node, token))?;
        }
        Ok(Response::new(v1::PinImageReply { pin }))
    }

    async fn seek(&self, request: Request<v1::SeekRequest>) -> Result<Response<v1::SeekReply>, Status> {
        let context = self.context()?;
        let machine = CallingMachine::from_request(&request);
        let v1::SeekRequest { node_id, token, lacks } = request.into_inner();
        let at = (NodeId(node_id), Token(token));
        let body = self.replica.with_state(|state| {
            machine.check(state, at.0)?;
            let job = state.leases.get(&at.1).map(|lease| lease.value.task.job);
            Ok::<_, Status>(job.and_then(|job| body_of(state, job)))
        })?;
        let reply = match body {
            Some(body) => context.search_other_nodes(at, lacks, sought(&body)).await,
            None => v1::SeekReply::default(),
        };
        Ok(Response::new(reply))
    }
}

/// The pin of an attempt's job. Refused unless the attempt is on this node.
fn image_pin(state: &State, node: NodeId, token: Token) -> Result<Option<v1::ImagePin>, Status> {
    let lease = state.leases.get(&token).filter(|lease| lease.value.parts.iter().any(|part| part.node == node));
    let Some(lease) = lease else {
        return Err(error::refusal(reason::TOKEN_STALE, format!("token {token} names no live lease of this node")));
    };
    let pin = state.body(lease.value.task.job).and_then(|body| body.image_pin.clone());
    Ok(pin.map(|pin| v1::ImagePin { digest: pin.digest, id: pin.id }))
}

/// What the nodes of a job need to start it.
fn body_of(state: &State, id: JobId) -> Option<v1::JobBody> {
    let job = &state.jobs.get(&id)?.value;
    let body = state.body(id)?;
    let index = job.position_seen(id).map(|element| element.index);
    let mut env = crate::api::jobs::resource_update::variables(state, job, body);
    let in_use = state.partitions_in_use(id, job);
    if let Some(partition) = env.get_mut("SLURM_JOB_PARTITION")
        && !in_use.is_empty()
    {
        *partition = in_use.join(",");
    }
    Some(v1::JobBody {
        job_id: id.0,
        argv: body.argv.clone(),
        env,
        cwd: body.cwd.clone(),
        user: crate::api::jobs::view::user_name(state, job.user),
        tenant: state.tenants.get(&job.tenant).map(|tenant| tenant.name.clone()).unwrap_or_default(),
        labels: job.spec.labels.clone().into_iter().collect(),
        cwd_inode: body.cwd_inode,
        input: body.input,
        gpu_indexes: body.gpu_indexes,
        no_rank_variables: body.no_rank_variables,
        signal_scope: spec::signal_scope(body),
        batch_signal: body.batch_signal,
        stall_pattern: body.stall_pattern().to_owned(),
        stall_file: body.stall_file().to_owned(),
        ready: body.ready.clone(),
        is_instance: job.service().is_some(),
        auto_rank_variables: body.auto_rank_variables,
        image: body.container.image.clone(),
        mounts: spec::mounts(&body.container),
        workdir: body.container.workdir.clone(),
        container_env: body.container.env.clone().into_iter().collect(),
        terminal: body.terminal,
        warning: spec::warning(body),
        attached: attachments::of_job(job, body),
        inputs: crate::api::inputs::to_proto(&body.inputs_of_task(index.unwrap_or(0))),
        parent: crate::api::inputs::parent_to_proto(body),
        run: body.run_of(id, job).map(|run| run_name(run, index)).unwrap_or_default(),
        persists_by_default: body.persists_by_default,
        persist: body.persistent_path(),
        mounts_work: body.mounts_work,
        upload: crate::api::uploads::for_agent(state, job, body),
        name: job.spec.name.to_string(),
    })
}

/// As in `JobBody.run`. `index` is that of a task.
fn run_name(run: statemachine::record::Run, index: Option<u32>) -> String {
    match index {
        Some(index) => format!("{}_{index}-{:06x}", run.first, run.suffix),
        None => format!("{}-{:06x}", run.first, run.suffix),
    }
}

/// The small bodies of the first jobs that the change lets start.
fn inline_bodies(state: &State, machine: &CallingMachine, changes: &v1::DesiredChanges) -> Vec<v1::JobBody> {
    let (most, bytes) = MAX_INLINE_BODIES;
    let is_new = |lease: &&v1::DesiredLease| lease.stop.is_empty() && !changes.begun.contains(&lease.token);
    let leases = changes.leases.iter().filter(is_new).take(most);
    let jobs = leases.filter(|lease| machine.holds(state, Token(lease.token))).map(|lease| JobId(lease.job_id));
    jobs.filter(|id| state.body(*id).is_some_and(|body| body.size() <= bytes))
        .filter_map(|id| body_of(state, id))
        .collect()
}

impl Api {
    fn present_time(&self, context: &LeaderContext) -> ArrivalContext {
        let is_at_latest_level = self.replica.with_state(State::is_at_latest_level);
        ArrivalContext { real_ms: self.replica.real_ms(&context.leadership), is_at_latest_level }
    }
}

/// Reads heartbeats until the stream or the term ends.
async fn read_stream(
    context: Arc<LeaderContext>,
    machine: CallingMachine,
    mut beats: Streaming<v1::AgentMessage>,
    link: AgentStream,
    out: mpsc::Sender<Result<v1::LeaderMessage, Status>>,
) {
    let (mut node, mut over, mut closed) = (None, pin!(context.term_ended()), pin!(out.closed()));
    loop {
        let message = tokio::select! {
            message = beats.next() => message,
            () = &mut over => break,
            () = &mut closed => break,
        };
        let Some(Ok(message)) = message else { break };
        let from = NodeId(message.node_id);
        if context.replica.with_state(|state| state.removed_machines.contains(&machine.key)) {
            // The stream ends, and the agent's next call is refused.
            break;
        }
        let correction = context.replica.with_state(|state| {
            machine.corrected(state, from, message.epoch).or_else(|| old_releases::heartbeat_refusal(state, from))
        });
        if let Some(correction) = correction {
            let what = Some(v1::leader_message::What::Reregister(correction));
            let _ = out.send(Ok(v1::LeaderMessage { what })).await;
            continue;
        }
        // Send desired sets on the stream of the newest heartbeat. A late heartbeat may have made an abandoned stream
        // current.
        if !context.links.is_current(from, &link) {
            node = Some(from);
            context.links.connect(from, link.clone());
            context.offer(&BTreeSet::from([from]));
            if context.replica.with_state(|state| crate::files::versions::concerns(state, from)) {
                link.send(crate::files::versions::NOTIFICATION);
            }
        }
        context.remarks.record(from, &message.remark);
        context.agent_retentions.record(from, message.keep_output_ms);
        context.inventory().record_results(from, &message);
        context.loads.record(from, &message.loads);
        context.host_loads.record(from, message.host_load);
        context.certificates.record(from, &message);
        context.stalls().record(from, message.activity, context.now_ms());
        context.receive(ReceivedHeartbeat {
            node: from,
            epoch: message.epoch,
            number: message.heartbeat,
            link: link.clone(),
        });
    }
    if let Some(node) = node {
        context.links.disconnect(node, &link);
    }
}

/// Writes acknowledgements, the group's members when they changed, and the newest desired set. At the end of the term
/// it tells the agent which replica leads.
async fn write_stream(
    api: Api,
    context: Arc<LeaderContext>,
    machine: CallingMachine,
    mut end: AgentStreamReceiver,
    out: mpsc::Sender<Result<v1::LeaderMessage, Status>>,
) {
    let (mut sent_members, mut removed, mut over) = (String::new(), 0, pin!(context.term_ended()));
    loop {
        let mut what = tokio::select! {
            // The end of the term takes priority over messages.
            biased;
            () = &mut over => {
                let _ = out.send(Err(error::not_leader(api.leader_addr().as_deref()))).await;
                return;
            }
            what = end.next() => match what {
                Some(what) => what,
                None => return,
            },
        };
        if let v1::leader_message::What::Changes(changes) = &mut what
            && !changes.leases.is_empty()
        {
            changes.bodies = context.replica.with_state(|state| inline_bodies(state, &machine, changes));
        }
        if let v1::leader_message::What::Ack(ack) = &mut what {
            ack.wall_unix_ms = context.replica.wall_ms(&context.leadership);
            context.certificates.fill_ack(ack);
            let members = api.roll.text();
            if members != sent_members {
                ack.members.clone_from(&members);
                sent_members = members;
            }
            let replicas = context.replica.with_state(|state| state.index.removed_replicas.clone());
            if replicas.len() != removed {
                removed = replicas.len();
                ack.removed_replicas = replicas.iter().map(|key| key.0.to_vec().into()).collect();
            }
        }
        if out.send(Ok(v1::LeaderMessage { what: Some(what) })).await.is_err() {
            return;
        }
    }
}
