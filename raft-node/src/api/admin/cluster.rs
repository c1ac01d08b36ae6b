//! The operators' service for the Raft group and the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use proto::{error, reason, v1};
use statemachine::auth::machine_keys::ShutOut;
use statemachine::command::{Command, GpuHealthChange, NodeOut};
use statemachine::nodes::status::NodeStatus;
use statemachine::record::LastSign;
use statemachine::record::{Alloc, Gpu, GpuCause, GpuHealth, Node, NodeAdmin, OutCause, Versioned};
use statemachine::{Cmd, LEVEL, MachineKey, NodeId, RELEASED, State, Token};
use tonic::{Request, Response, Status};
use vocabulary::Cause;

use super::change_log::Author;
use super::level_changes;
use crate::api::causes;
use crate::api::jobs::planned_starts;
use crate::api::nodes::health;
use crate::api::nodes::status::{describe_missing_gpus, out_reason, view_missing_gpu};
use crate::api::old_releases;
use crate::api::{Api, enum_names, errors, requests};
use crate::feature_level::LevelError;
use crate::files::drains::can_move_results;
use crate::leader::liveness::HEARTBEAT_TIMEOUT_MS;
use crate::leader::node_needs::{self, Inventory, Kind, Need, Survey};
use crate::leader::{LeaderContext, fencing};
use crate::membership::Member;
use crate::replica::Peer;

const MAX_LISTED_NEEDS: usize = 100;

#[tonic::async_trait]
impl v1::cluster_server::Cluster for Api {
    /// Answers without a quorum, since operators need it most when there is none.
    async fn status(&self, _request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusReply>, Status> {
        // Refresh the silent nodes, so that all replicas report the same node count.
        self.ask_for_silence().await;
        let state = self.state_now();
        let metrics = self.replica.metrics();
        let (leader_id, leader) = metrics.leader.unwrap_or_default();
        Ok(Response::new(v1::StatusReply {
            debug_build: cfg!(debug_assertions),
            replica_id: self.replica.id(),
            cluster_id: self.replica.cluster().to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: metrics.role.to_owned(),
            term: metrics.term,
            leader_id,
            leader_addr: leader.api_addr,
            last_log_index: metrics.last_log_index,
            committed_index: metrics.committed_index,
            applied_index: state.meta.applied.index,
            snapshot_index: metrics.snapshot_index,
            purged_index: metrics.purged_index,
            image_index: metrics.image_index,
            revision: state.meta.rev.0,
            cluster_clock_ms: state.meta.real_ms(),
            members: shown(metrics.members),
            live_jobs: live_jobs(&state),
            pending_tasks: (state.index.queue.len() + state.index.waiting.len()) as u64,
            leases: state.leases.len() as u64,
            audit_number: state.last_audit_number(),
            audit_hash: state.last_audit_hash(),
            nodes: (state.nodes.len() - hidden_nodes(&state, &self.silent_nodes(&state)).len()) as u64,
            disk_full: metrics.disk_full,
            digest: metrics.digest.map(|digest| format!("{:032x}", digest.value)).unwrap_or_default(),
            digest_index: metrics.digest.map(|digest| digest.index).unwrap_or_default(),
            incarnation: state.meta.generation,
            quorum_silent_ms: metrics.quorum_silent_ms.unwrap_or_default(),
            image_refusals: self.replica.proposer().refused_behind(),
            level: u32::from(state.meta.level),
            known_level: u32::from(LEVEL),
            now_unix_ms: state.meta.wall_ms,
            cut_off_since_unix_ms: self.touch.cut_off_since_unix_ms().unwrap_or(0),
        }))
    }

    async fn level(&self, request: Request<v1::LevelRequest>) -> Result<Response<v1::LevelReply>, Status> {
        let (author, wanted) = (Author::from_request(&request), request.into_inner().level);
        let mut users_at_quota = Vec::new();
        let changes = level_changes::describe(&self.replica.state());
        if wanted != 0 {
            let (wanted, before) = (u16::try_from(wanted).unwrap_or(u16::MAX), self.replica.level());
            let mut first = None;
            if before < LEVEL && wanted == LEVEL {
                let context = self.context()?;
                first = context.agent_retentions.inherit_longest(&self.replica.state());
            }
            self.replica.raise_level_with(wanted, first).await.map_err(|error| errors::level(self, error))?;
            let now = before.max(wanted);
            author.log(&format!("feature level: {before} -> {now}"));
            if now > before {
                self.record(author.actor(), "cluster", format!("feature level {before} -> {now}"));
                users_at_quota = self.replica.state().users_at_files_quota().map(str::to_owned).collect();
            }
        } else if !self.replica.is_leader() {
            return Err(errors::level(self, LevelError::NotLeader));
        }
        let replicas = self.replica.known_levels().await.into_iter().map(|known| v1::ReplicaLevel {
            replica_id: known.id,
            api_addr: known.peer.api_addr,
            known_level: known.level.map(u32::from),
        });
        Ok(Response::new(v1::LevelReply {
            users_at_quota,
            changes,
            level: u32::from(self.replica.level()).max(wanted),
            replicas: replicas.collect(),
        }))
    }

    async fn add_replica(
        &self,
        request: Request<v1::AddReplicaRequest>,
    ) -> Result<Response<v1::AddReplicaReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let peer = Peer { peer_addr: request.peer_addr, api_addr: request.api_addr };
        let admitted = self.replica.admit_program(request.replica_id, &peer).await;
        admitted.map_err(|error| errors::level(self, error))?;
        let id = request.replica_id;
        let (is_new, at) = (!self.is_member(id), peer.peer_addr.clone());
        let members = self.replica.add_learner(id, peer).await;
        let members = members.map_err(|error| errors::membership(self, error))?;
        author.log(&format!("members: replica {id} joins"));
        if is_new {
            self.record(author.caller(), format!("replica {id}"), format!("joined from {at}"));
        }
        let cluster_id = self.replica.cluster().to_string();
        Ok(Response::new(v1::AddReplicaReply { cluster_id, members: shown(members) }))
    }

    async fn promote_replica(
        &self,
        request: Request<v1::ReplicaRequest>,
    ) -> Result<Response<v1::ReplicaReply>, Status> {
        let (author, id) = (Author::from_request(&request), request.into_inner().replica_id);
        let members = self.replica.promote(id).await.map_err(|error| errors::membership(self, error))?;
        author.log(&format!("members: replica {id} votes"));
        Ok(Response::new(v1::ReplicaReply { members: shown(members) }))
    }

    async fn remove_replica(&self, request: Request<v1::ReplicaRequest>) -> Result<Response<v1::ReplicaReply>, Status> {
        let (author, id) = (Author::from_request(&request), request.into_inner().replica_id);
        if self.replica.is_leader() && self.is_member(id) {
            // Audit first, since a leader that removes itself cannot write afterwards.
            self.record(author.actor(), format!("replica {id}"), "is to be removed");
        }
        let members = self.replica.remove(id).await.map_err(|error| errors::membership(self, error))?;
        if self.replica.is_secure() {
            let replica = ShutOut::Replica { id, key: MachineKey(trust::key_of_replica(id)) };
            self.commit(None, "operator".to_owned(), Command::ShutOut(replica)).await?;
        }
        author.log(&format!("members: replica {id} is removed"));
        Ok(Response::new(v1::ReplicaReply { members: shown(members) }))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::ReplicaRequest>,
    ) -> Result<Response<v1::ReplicaReply>, Status> {
        let (author, to) = (Author::from_request(&request), request.into_inner().replica_id);
        self.replica.transfer((to != 0).then_some(to)).await.map_err(|error| errors::membership(self, error))?;
        author.log("members: the leadership is handed over");
        Ok(Response::new(v1::ReplicaReply { members: shown(self.replica.members()) }))
    }

    async fn list_nodes(&self, request: Request<v1::ListNodesRequest>) -> Result<Response<v1::ListNodesReply>, Status> {
        let mode = request.get_ref().read;
        if mode != v1::ReadMode::Stale as i32 {
            // Only the leader knows which machines are silent: a follower would call a dead machine ready.
            self.context()?;
        }
        self.ask_for_silence().await;
        let state = self.read(mode).await?;
        let v1::ListNodesRequest { limit, page, names, .. } = request.into_inner();
        let mut names: BTreeSet<&str> = names.iter().map(String::as_str).collect();
        let limit = if limit == 0 { usize::MAX } else { limit as usize };
        let after = match page.as_str() {
            "" => Bound::Unbounded,
            page => Bound::Excluded(NodeId(page.parse().map_err(|_| {
                error::refusal(
                    reason::INVALID_ARGUMENT,
                    format!("page is {page:?}, which is not a next_page value from a response"),
                )
            })?)),
        };
        let silent = self.silent_nodes(&state);
        let hidden = hidden_nodes(&state, &silent);
        let renamed: Vec<(NodeId, NodeId)> = renamed_nodes(&state, &hidden).into_iter().collect();
        for (old, new) in &renamed {
            if names.contains(state.node_name(*old)) {
                names.insert(state.node_name(*new));
            }
        }
        let shown = state.nodes.range((after, Bound::Unbounded)).filter(|(id, _)| !hidden.contains(id));
        let mut left = shown.filter(|(_, node)| names.is_empty() || names.contains(&*node.value.name)).peekable();
        let suspended = self.fencing_suspensions();
        let inventory = self.inventory();
        let survey = Survey::new(&state, &inventory);
        let mut nodes: Vec<v1::Node> = left
            .by_ref()
            .take(limit)
            .map(|(id, node)| self.node(&state, *id, node, silent.contains(id), suspended.get(id), &survey))
            .collect();
        for (old, new) in renamed {
            if let Ok(at) = nodes.binary_search_by_key(&new.0, |node| node.id) {
                nodes[at].former_names.push(state.node_name(old).to_owned());
            }
        }
        let last = nodes.last().filter(|_| left.peek().is_some());
        let next_page = last.map(|node| node.id.to_string()).unwrap_or_default();
        Ok(Response::new(v1::ListNodesReply { nodes, revision: state.meta.rev.0, next_page }))
    }

    async fn list_unheard(
        &self,
        _request: Request<v1::ListUnheardRequest>,
    ) -> Result<Response<v1::ListUnheardReply>, Status> {
        let context = self.context()?;
        let node_ids = context.silent_nodes(&self.replica.state()).into_iter().map(|node| node.0).collect();
        Ok(Response::new(v1::ListUnheardReply {
            idle: self.idle_parts(&self.state_now()),
            node_ids,
            fencing_suspended: self.fencing_suspensions().into_iter().map(|(node, why)| (node.0, why)).collect(),
            kept: context.planner_carryover().map(|carryover| planned_starts::to_proto(&carryover)),
        }))
    }

    async fn extend_leases(
        &self,
        request: Request<v1::ExtendLeasesRequest>,
    ) -> Result<Response<v1::ExtendLeasesReply>, Status> {
        self.extend_all_leases(Author::from_request(&request), request.get_ref().ttl_ms).await.map(Response::new)
    }

    async fn test_fencing(
        &self,
        request: Request<v1::TestFencingRequest>,
    ) -> Result<Response<v1::TestFencingReply>, Status> {
        let (author, name) = (Author::from_request(&request), request.into_inner().node);
        let (context, node) = (self.context()?, self.node_by_name(&name)?);
        let failed = |why: &str| error::refusal(reason::CONFLICT, format!("cannot fence {name}: {why}"));
        let config = self.board.fencing.as_ref().ok_or_else(|| failed("the leader has no fence program"))?;
        author.log(&format!("node {name}: fencing test requested"));
        self.record(author.actor(), format!("node {name}"), "fencing test requested");
        fencing::test(&context, config, node).await.map_err(|why| failed(&why))?;
        Ok(Response::new(v1::TestFencingReply {}))
    }

    async fn confirm_dead(
        &self,
        request: Request<v1::ConfirmDeadRequest>,
    ) -> Result<Response<v1::ConfirmDeadReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let id = requests::request_id(&request.request_id)?;
        let node = self.node_by_name(&request.node)?;
        let token = (request.token != 0).then_some(Token(request.token));
        self.record_silence(node).await?;
        let ended = self.end_silent(node, token).await?;
        let done = self.commit(Some(id), author.actor(), Command::ConfirmDead { node, token }).await;
        let of = token.map_or_else(String::new, |token| format!(" of the attempt with token {token}"));
        let (subject, change) = (format!("node {}", request.node), format!("no process{of} is alive there"));
        match done {
            Err(refused) if error::Failure::from(refused.clone()).reason == reason::NOT_STUCK.name => {
                if !ended {
                    return Err(self.recent_heartbeat_error(node, &request.node).unwrap_or(refused));
                }
                // `end_silent` has already ended the node's attempts.
                self.record(author.actor(), subject.as_str(), change.as_str());
            }
            done => drop(done?),
        }
        author.log(&format!("{subject}: {change}"));
        Ok(Response::new(v1::ConfirmDeadReply {}))
    }

    async fn confirm_restore(
        &self,
        request: Request<v1::ConfirmRestoreRequest>,
    ) -> Result<Response<v1::ConfirmRestoreReply>, Status> {
        self.end_restore_hold(&Author::from_request(&request), request.get_ref()).await?;
        Ok(Response::new(v1::ConfirmRestoreReply {}))
    }

    async fn set_node_admin(
        &self,
        request: Request<v1::SetNodeAdminRequest>,
    ) -> Result<Response<v1::SetNodeAdminReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let id = requests::request_id(&request.request_id)?;
        if request.remove && self.context()?.replica.state().requests.contains(&id) {
            // The node was removed by an earlier try whose answer was lost: its name is unknown by now.
            return Ok(Response::new(v1::SetNodeAdminReply {}));
        }
        let node = self.node_by_name(&request.node)?;
        let evict_in_ms = request.evict_in_ms;
        if request.remove && request.shut_out {
            self.commit_operator_change(&author, id, Command::ShutOut(ShutOut::Node(node))).await?;
            self.context()?.links.close(node);
            return Ok(Response::new(v1::SetNodeAdminReply {}));
        }
        if request.remove {
            self.may_be_removed(node, &request.node)?;
            self.check_last_copies(node, &request.node)?;
            self.check_results_moved(node, &request.node)?;
            self.commit_operator_change(&author, id, Command::RemoveNode { node }).await?;
            return Ok(Response::new(v1::SetNodeAdminReply {}));
        }
        let cause = self.replica.state().storable_cause(OutCause::Operator);
        let reason = request.out_reason;
        let out = if reason.is_empty() { None } else { Some(NodeOut { reason, evict_in_ms, cause }) };
        let releases = request.release_gpus && out.is_none();
        if out.is_none()
            && let Some(why) = still_unfit(&self.replica.state(), node)
        {
            let what = format!("{} cannot accept jobs yet, and comes back by itself once it can: {why}", request.node);
            return Err(error::refusal(reason::CONFLICT, what));
        }
        let unfit = if out.is_none() { self.hidden(node, health::behind_resume) } else { None };
        self.operate_before(&author, id, Command::NodeAdmin { node, out }, unfit).await?;
        for sound in releases.then(|| gpu_recoveries(&self.replica.state(), node)).into_iter().flatten() {
            let slot = sound.slot;
            let trouble = self.hidden(node, |state, last| health::behind_release(state, last, slot.into()));
            let sound = Cmd { request: None, actor: author.actor(), body: Command::GpuHealth(sound) };
            self.commit_before(sound, trouble).await?;
            author.log(&format!("node {}: GPU {slot} is healthy again", request.node));
        }
        Ok(Response::new(v1::SetNodeAdminReply {}))
    }

    async fn set_gpu_admin(
        &self,
        request: Request<v1::SetGpuAdminRequest>,
    ) -> Result<Response<v1::SetGpuAdminReply>, Status> {
        let (author, request) = (Author::from_request(&request), request.into_inner());
        let id = requests::request_id(&request.request_id)?;
        let node = self.node_by_name(&request.node)?;
        let gpu = enum_names::parse_gpu_uuid(&request.gpu_uuid).ok_or_else(|| {
            let what = format!("{:?}; expected GPU- or MIG- and 32 hex digits", request.gpu_uuid);
            error::invalid_fields(&[("gpu_uuid".to_owned(), what)])
        })?;
        let out = Some(request.out_reason).filter(|reason| !reason.is_empty());
        let trouble = self.hidden(node, |state, last| {
            let slot = state.nodes.get(&node)?.value.gpus.iter().position(|known| known.uuid == gpu)?;
            health::behind_release(state, last, slot)
        });
        let trouble = if out.is_none() { trouble } else { None };
        let cause = if request.for_reset { GpuCause::Reset } else { GpuCause::Operator };
        let cause = self.replica.state().storable_cause(cause);
        self.operate_before(&author, id, Command::GpuAdmin { node, gpu, out, cause }, trouble).await?;
        Ok(Response::new(v1::SetGpuAdminReply {}))
    }
}

/// Why the node can take no work, if its agent took it out of service.
fn still_unfit(state: &State, id: NodeId) -> Option<String> {
    let admin = &state.nodes.get(&id)?.value.admin;
    match admin {
        NodeAdmin::Out { reason, .. } if admin.is_unfit() => Some(reason.clone()),
        _ => None,
    }
}

/// The changes that return the node's failed GPUs to service.
fn gpu_recoveries(state: &State, id: NodeId) -> Vec<GpuHealthChange> {
    let Some(node) = state.nodes.get(&id).map(|node| &node.value) else { return Vec::new() };
    let is_failed = |gpu: &Gpu| gpu.is_faulty() && !node.withheld.contains_key(&gpu.uuid);
    let slots = (0u8..).zip(&node.gpus).filter(|(_, gpu)| is_failed(gpu));
    let sound = |(slot, _)| GpuHealthChange {
        node: id,
        epoch: node.epoch,
        slot,
        health: GpuHealth::Ok,
        xid: 0,
        reason: RELEASED.to_owned(),
        cause: state.storable_cause(GpuCause::Released),
        end_lease: false,
    };
    slots.map(sound).collect()
}

impl Api {
    /// The command that restores a transient condition which an operator's override was masking, from the node's last
    /// health report.
    fn hidden(
        &self,
        node: NodeId,
        find: impl FnOnce(&State, &v1::ReportHealthRequest) -> Option<Command>,
    ) -> Option<(NodeId, Command)> {
        let last = self.context().ok()?.troubles.get(node)?;
        self.replica.with_state(|state| find(state, &last)).map(|command| (node, command))
    }

    /// The error for confirming a busy node as dead although its agent sent a recent heartbeat.
    fn recent_heartbeat_error(&self, id: NodeId, name: &str) -> Option<Status> {
        let (context, state) = (self.context().ok()?, self.replica.state());
        state.allocs.get(&id).filter(|alloc| !alloc.leases.is_empty())?;
        let (heard_s, left_s) = silent_in(&context, id);
        let what = format!(
            "the agent of {name} sent a heartbeat {heard_s} s ago: if the node is off, try again in {left_s} s"
        );
        Some(crate::api::errors::with_cause(reason::NOT_STUCK, Cause::RecentHeartbeat { retry_in_s: left_s }, &what))
    }

    /// A confirmation of death is stored with the node's outage, which the timer may not have recorded yet.
    async fn record_silence(&self, node: NodeId) -> Result<(), Status> {
        let (context, state) = (self.context()?, self.replica.state());
        if state.serves_checkpoints(node) && context.silent_nodes(&state).contains(&node) {
            let silent = Command::RecordReachability { unreachable: vec![node], reachable: Vec::new() };
            self.commit(None, crate::leader::timer::ACTOR.to_owned(), silent).await?;
        }
        Ok(())
    }

    /// Immediately ends the attempts on a silent or revoked node. The operator has confirmed that it is dead, so the
    /// leases need not expire. Returns whether there were any.
    async fn end_silent(&self, node: NodeId, token: Option<Token>) -> Result<bool, Status> {
        let (context, state) = (self.context()?, self.replica.state());
        let (Some(alloc), Some(known)) = (state.allocs.get(&node), state.nodes.get(&node)) else { return Ok(false) };
        let named = |held: &Token| token.is_none_or(|token| token == *held);

        let is_away = known.value.admin.is_revoked() || context.silent_nodes(&state).contains(&node);
        // The agent registered without this part, so only silence would end it, and an unlimited lease never.
        let is_unlisted = |held: &Token| {
            let mut parts = state.leases.get(held).into_iter().flat_map(|lease| &lease.value.parts);
            parts.any(|part| part.node == node && part.epoch != known.value.epoch)
        };
        let tokens: Vec<Token> =
            alloc.leases.iter().copied().filter(|it| named(it) && (is_away || is_unlisted(it))).collect();
        if tokens.is_empty() {
            return Ok(false);
        }
        let silent = Command::NodeSilent { node, epoch: known.value.epoch, tokens };
        self.commit(None, "operator".to_owned(), silent).await?;
        Ok(true)
    }

    fn is_member(&self, replica: u64) -> bool {
        self.replica.members().iter().any(|member| member.id == replica)
    }

    /// Refuses to remove a node whose agent answers, or where jobs may still run.
    fn may_be_removed(&self, id: NodeId, name: &str) -> Result<(), Status> {
        let (context, state) = (self.context()?, self.replica.state());
        let runs = state.allocs.get(&id).is_some_and(|alloc| !alloc.leases.is_empty() || !alloc.orphans.is_empty());
        let what = match context.silent_nodes(&state).contains(&id) {
            false if context.links.is_connected(id) && self.replica.is_secure() => format!(
                "the agent of {name} is running: stop it first; or, if the node is lost, ares node remove {name} \
                 --shut-out"
            ),
            false if context.links.is_connected(id) => format!("the agent of {name} is running: stop it first"),
            false => {
                let (heard_s, left_s) = silent_in(&context, id);
                format!("the agent of {name} answered {heard_s} s ago, and may come back: try again in {left_s} s")
            }
            true if runs => format!(
                "jobs of {name} may still run: if you are sure that they don't, run ares node confirm-dead {name}"
            ),
            true => return Ok(()),
        };
        Err(error::refusal(reason::CONFLICT, what))
    }

    /// Refuses to remove a node that has the last copy of something that an unfinished job needs.
    fn check_last_copies(&self, id: NodeId, name: &str) -> Result<(), Status> {
        let needs = node_needs::needs(&self.state_now(), &self.inventory(), id);
        let Some(Need { kind, job, .. }) = needs.into_iter().find(|need| need.is_last_copy) else { return Ok(()) };
        let (what, if_lost) = match kind {
            Kind::Input => ("input", "cancel the job".to_owned()),
            _ => (
                "checkpoint",
                format!("let the job resume from an older one, cancel it, or run ares release {job} to start it over"),
            ),
        };
        let message = format!(
            "{name} has the last copy of job {job}'s {what}: drain the node and run its agent until ares nodes shows \
             nothing left there. If the node is lost, {if_lost}"
        );
        Err(error::refusal(reason::CONFLICT, message))
    }

    /// Refuses to remove a node with the last copies of ended jobs' files, unless no other node is in service.
    fn check_results_moved(&self, id: NodeId, name: &str) -> Result<(), Status> {
        let state = self.state_now();
        let inventory = self.inventory();
        let Some(node) = state.nodes.get(&id).map(|node| &node.value) else { return Ok(()) };
        let is_dead = node.current_outage().is_some_and(|outage| outage.last_sign == LastSign::ConfirmedDead);
        if is_dead || node.admin.is_revoked() || !can_move_results(&state, id) {
            return Ok(());
        }
        let needs = node_needs::needs(&state, &inventory, id);
        let of_job = needs.iter().find(|need| matches!(need.kind, Kind::Checkpoint | Kind::Capture | Kind::FinalFiles));
        let what = match of_job {
            Some(need) => format!("has the only copy of the files of job {}", need.job),
            None if inventory.may_have_unmoved_results(id) => {
                "may have the only copy of finished jobs' files".to_owned()
            }
            None => return Ok(()),
        };
        let message = format!(
            "{name} {what}: drain the node and run its agent until ares nodes shows nothing left there. Fetch any \
             files that cannot move, and run ares rm. To give up all that is left, run ares node confirm-dead {name} first"
        );
        Err(error::refusal(reason::CONFLICT, message))
    }

    /// Empty on a follower.
    fn inventory(&self) -> Inventory {
        self.board.context().map(|context| context.inventory().clone()).unwrap_or_default()
    }

    /// Looks up the address of a node's agent, also by a name that the node had before.
    pub(crate) fn agent_addresses<'a>(&self, state: &'a State) -> impl Fn(&str) -> Option<&'a str> + use<'a> {
        let renamed = renamed_nodes(state, &hidden_nodes(state, &self.silent_nodes(state)));
        move |name| {
            let id = state.index.node_by_name.get(name)?;
            Some(state.nodes.get(renamed.get(id).unwrap_or(id))?.value.address.as_str())
        }
    }

    /// Finds a node on the leader, whose state is the newest; NOT_LEADER elsewhere.
    pub(super) fn node_by_name(&self, name: &str) -> Result<NodeId, Status> {
        self.context()?;
        self.replica
            .state()
            .index
            .node_by_name
            .get(name)
            .copied()
            .ok_or_else(|| error::refusal(reason::NOT_FOUND, format!("no node is named {name:?}")))
    }

    fn node(
        &self,
        state: &State,
        id: NodeId,
        node: &Versioned<Node>,
        silent: bool,
        suspended: Option<&String>,
        survey: &Survey<'_>,
    ) -> v1::Node {
        let node = &node.value;
        let context = self.board.context();
        let heard_ms_ago =
            context.as_ref().and_then(|context| context.lease_tracker().heard_ms_ago(id, context.now_ms()));
        let remark = context.as_ref().filter(|_| !silent).map(|context| context.remarks.get(id)).unwrap_or_default();
        let is_host_alive = context.as_ref().is_some_and(|context| context.rivals.is_host_alive(node));
        let conflict = context.map(|context| context.rivals.conflict_message(node)).unwrap_or_default();
        let status = node.status(silent);
        let (since_unix_ms, changed_by) = node.status_since(status).unwrap_or_default();
        let reason = match status {
            NodeStatus::Out => out_reason(node, silent).unwrap_or_default(),
            NodeStatus::Silent => silence(&conflict),
            NodeStatus::Ready => conflict,
        };
        let evict_ms = if let NodeAdmin::Out { evict_ms, .. } = node.admin { evict_ms } else { None };
        let parts = [reason, remark.clone()].into_iter().chain(old_releases::agent_remedy(&node.version));
        let parts = parts.chain(describe_missing_gpus(state, node));
        let parts = parts.chain(fencing::advice::for_node(state, id, suspended));
        let reason = parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join("; ");
        let (needs, jobs_with_results) = if status == NodeStatus::Ready {
            (Vec::new(), 0)
        } else {
            (survey.needs(id), survey.jobs_with_results(id))
        };
        let view_need = |need: &Need| v1::NodeNeed { kind: need.kind.name().to_owned(), job_id: need.job.0 };
        let none = Alloc::default();
        let alloc = state.allocs.get(&id).unwrap_or(&none);
        let sum = |cores: &[u16]| cores.iter().map(|cores| u32::from(*cores)).sum::<u32>();
        v1::Node {
            id: id.0,
            name: node.name.clone(),
            former_names: Vec::new(),
            needs: needs.iter().take(MAX_LISTED_NEEDS).map(view_need).collect(),
            jobs_with_results,
            address: node.address.clone(),
            epoch: node.epoch,
            version: node.version.clone(),
            state: status.name().to_owned(),
            since_unix_ms,
            changed_by: changed_by.to_owned(),
            missing_gpus: state.missing_gpus(node).map(view_missing_gpu).collect(),
            driver: node.driver.clone(),
            out_cause: causes::out_cause(node).into(),
            is_silent: silent,
            is_host_alive,
            reason,
            drain_reason: Some(match &node.admin {
                NodeAdmin::Out { reason, back_ms: 0, .. } if !node.admin.is_unfit() => reason.clone(),
                _ => String::new(),
            }),
            simulated: node.simulated,
            cores: sum(&node.cores_by_numa),
            cores_free: sum(&alloc.cores_free),
            mem_mib: node.mem_mib,
            mem_free_mib: alloc.mem_free_mib,
            gpus: (0u8..).zip(&node.gpus).map(|(slot, gpu)| view_gpu(state, id, slot, gpu)).collect(),
            kill: enum_names::kill(node.kill).to_owned(),
            cores_by_numa: node.cores_by_numa.iter().map(|cores| u32::from(*cores)).collect(),
            links: state.classes.get(&node.class).map(links),
            heard_ms_ago,
            evict_in_ms: evict_ms.map(|at| at.saturating_sub(state.meta.clock_ms)),
            leases: alloc.leases.len() as u32,
            jobs: alloc.leases.iter().filter_map(|token| node_job(state, id, *token)).collect(),
            host_load: self.board.context().filter(|_| !silent).and_then(|context| context.host_loads.get(id)),
            windows: windows(state, id),
            labels: node.labels.clone().into_iter().collect(),
            remark,
            enforced: node.enforced.clone().into_iter().collect(),
            devices: node.devices.iter().map(|(of, _)| (of.to_owned(), device(node, alloc, of))).collect(),
        }
    }
}

/// Seconds since the node's last heartbeat, and seconds until it counts as silent.
fn silent_in(context: &LeaderContext, id: NodeId) -> (u64, u64) {
    let heard_ms = context.lease_tracker().heard_ms_ago(id, context.now_ms()).unwrap_or(0);
    (heard_ms / 1_000, HEARTBEAT_TIMEOUT_MS.saturating_sub(heard_ms) / 1_000 + 1)
}

fn node_job(state: &State, node: NodeId, token: Token) -> Option<v1::NodeJob> {
    let lease = &state.leases.get(&token)?.value;
    let user = state.jobs.get(&lease.task.job)?.value.user;
    let gpu_milli = lease.parts.iter().find(|part| part.node == node)?.gpu_milli();
    Some(v1::NodeJob { job_id: lease.task.job.0, user: state.user_name(user).to_owned(), gpu_milli })
}

fn device(node: &Node, alloc: &Alloc, of: &str) -> v1::DeviceCount {
    let linked = node.linked.of_type(of).to_vec();
    v1::DeviceCount { count: node.devices.count(of), free: alloc.devices_free.count(of), linked }
}

fn silence(conflict: &str) -> String {
    let silence = "missed three heartbeats";
    if conflict.is_empty() { silence.to_owned() } else { format!("{silence}; {conflict}") }
}

/// Silent nodes without a lease that operators don't see: those that an operator removed, and those whose machine has
/// registered under another name since.
pub(crate) fn hidden_nodes(state: &State, silent: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let empty = |id: &&NodeId| state.allocs.get(*id).is_none_or(|alloc| alloc.leases.is_empty());
    let is_removed = |id: &NodeId| state.nodes.get(id).is_some_and(|node| was_removed(&node.value));
    let (removed, left): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
        silent.iter().filter(empty).partition(|id| is_removed(id));
    let has_moved = |id: &NodeId| {
        let Some(old) = state.nodes.get(id).map(|node| &node.value) else { return false };
        // A cloned machine has the same machine id, but neither the GPUs nor the boot.
        let took_gpus = !old.gpus.is_empty() && old.gpus.iter().all(|gpu| gpu.health == GpuHealth::Gone);
        state.nodes_of_machine(old.machine_id).any(|(other, new)| {
            let is_newer = (new.registered_clock_ms, other) > (old.registered_clock_ms, *id);
            is_newer && (took_gpus || old.admin.is_renamed() || new.boot_id == old.boot_id)
        })
    };
    left.into_iter().filter(has_moved).chain(removed.iter().copied()).collect()
}

/// Maps each `hidden` node whose machine was renamed to the node with the new name.
pub(crate) fn renamed_nodes(state: &State, hidden: &BTreeSet<NodeId>) -> BTreeMap<NodeId, NodeId> {
    let present = |id: &NodeId| {
        let old = &state.nodes.get(id)?.value;
        // The machine ID alone is not enough, since clones share it.
        let is_it = |(id, new): &&(NodeId, &Node)| {
            let is_named = matches!(old.admin.cause(), Some(OutCause::Renamed { to }) if to == new.name);
            let has_gpu = old.gpus.iter().any(|gpu| state.index.gpus.get(&gpu.uuid) == Some(id));
            is_named || has_gpu || new.boot_id == old.boot_id
        };
        let all: Vec<_> = state.nodes_of_machine(old.machine_id).filter(|(id, _)| !hidden.contains(id)).collect();
        let only = all.first().filter(|_| all.len() == 1 && old.admin.is_renamed());
        Some((*id, all.iter().find(is_it).or(only)?.0))
    };
    hidden.iter().filter_map(present).collect()
}

fn was_removed(node: &Node) -> bool {
    matches!(node.admin.cause(), Some(OutCause::Revoked | OutCause::Removed))
}

/// Nodes that an operator removed, even if they came back since.
pub(crate) fn removed_nodes(state: &State) -> BTreeSet<NodeId> {
    state.nodes.iter().filter(|(_, node)| was_removed(&node.value)).map(|(id, _)| *id).collect()
}

fn windows(state: &State, id: NodeId) -> Vec<v1::NodeWindow> {
    let shown = state.reserved_on(id).map(|(_, window)| v1::NodeWindow {
        reservation: window.name.clone(),
        maintenance: window.is_maintenance(),
        start_unix_ms: window.start_wall_ms,
        end_unix_ms: window.end_wall_ms,
        begun: window.begun.is_some(),
    });
    let mut windows: Vec<v1::NodeWindow> = shown.collect();
    windows.sort_by_key(|window| window.start_unix_ms);
    windows
}

fn shown(members: Vec<Member>) -> Vec<v1::Member> {
    members
        .into_iter()
        .map(|member| v1::Member {
            replica_id: member.id,
            peer_addr: member.peer.peer_addr,
            api_addr: member.peer.api_addr,
            voter: member.voter,
            matched_index: member.matched_index,
        })
        .collect()
}

fn view_gpu(state: &State, node: NodeId, slot: u8, gpu: &statemachine::record::Gpu) -> v1::Gpu {
    let holders = state.gpu_holders(node, slot).map(|(token, part)| v1::GpuShare {
        token: token.0,
        job_id: state.leases.get(&token).map_or(0, |lease| lease.value.task.job.0),
        milli: part.share_milli().into(),
    });
    let mut holders = holders.peekable();
    let v1::GpuShare { token, job_id, .. } = holders.peek().copied().unwrap_or_default();
    v1::Gpu {
        slot: u32::from(slot),
        uuid: enum_names::gpu_uuid(gpu),
        r#type: crate::api::jobs::view::gpu_type_name(state, gpu.gpu_type),
        mem_mib: gpu.mem_mib,
        numa: u32::from(gpu.numa),
        health: gpu.health.name().to_owned(),
        reason: if gpu.health == GpuHealth::Ok { String::new() } else { gpu.reason.clone() },
        cause: state.nodes.get(&node).map(|node| causes::gpu_cause(&node.value, gpu)).unwrap_or_default().into(),
        token,
        job_id,
        shares: holders.filter(|holder| holder.milli > 0).collect(),
    }
}

fn links(class: &statemachine::record::Class) -> v1::MachineLinks {
    v1::MachineLinks {
        gpus: u32::from(class.gpus),
        nvlinks: class.nvlinks.iter().map(|count| u32::from(*count)).collect(),
        pci: class.pci.iter().map(|class| enum_names::pci_class(*class) as i32).collect(),
        nvlink_mbps_per_link: class.nvlink_mbps_per_link,
        nvswitch: class.nvswitch,
        pcie_mbps: class.pcie_mbps,
        inter_socket_mbps: class.inter_socket_mbps,
        intel_cpu: class.intel_cpu,
        p2p: class.p2p,
        numa: class.numa.iter().map(|domain| u32::from(*domain)).collect(),
        nics: class
            .nics
            .iter()
            .map(|nic| v1::Nic {
                name: nic.name.clone(),
                mbps: nic.mbps,
                class_to_gpu: nic.class_to_gpu.iter().map(|class| enum_names::pci_class(*class) as i32).collect(),
            })
            .collect(),
    }
}

fn live_jobs(state: &State) -> u64 {
    state.tenants.iter().map(|(_, tenant)| tenant.live_jobs).sum()
}

#[cfg(test)]
mod tests {
    use statemachine::command::{Command, NodeOut, RegisterNode};

    use super::*;
    use crate::leader::world::{World, new_node};

    #[test]
    fn a_renamed_nodes_old_entry_stays_hidden_after_a_reboot() {
        let mut world = World::new();
        let (old, _) = world.register(new_node("old", 1, 0));
        let out = NodeOut { reason: "RENAMED: it is called new now".into(), evict_in_ms: None, cause: None };
        world.run(Command::NodeAdmin { node: old, out: Some(out) });
        world.register(RegisterNode { boot_id: [2; 16], ..new_node("new", 1, 0) });
        assert_eq!(hidden_nodes(&world.state, &[old].into()), [old].into());
    }
}
