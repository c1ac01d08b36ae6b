//! The operator after the faults, who does only what `ares why` advises. A job that needs anything else never ends, which
//! breaks `liveness`.

use raft_node::api::enum_names::parse_gpu_uuid;
use raft_node::leader::fencing::advice;
use scheduling::{Explainer, Forecast, Reason};
use statemachine::command::{SetPolicy, SetTenant};
use statemachine::record::{Job, Node, NodeAdmin, PartState};
use statemachine::{Command, GpuUuid, JobId, NodeId, State};

use super::node::Script;
use super::users::UserAction;
use crate::sim::coverage::QUOTA_RAISED;
use crate::sim::world::World;

/// Nobody waits for longer. A wrong clock can move a window or a begin time by hours.
const MAX_WAIT_MS: u64 = 100_000;

impl World {
    pub fn follow_advice(&mut self) {
        let Some(at) = self.lasting() else { return };
        let (Some(state), replica) = (self.present_state(at), &self.replicas[at]) else { return };
        let Some(leader) = replica.leadership.as_deref() else { return };
        let silent = leader.lease_tracker.unusable(&state, leader.now_ms(&replica.clock, self.now));
        let mut cache = crate::sim::world::planner_cache();
        let forecast = Forecast::new(&state, &mut cache, &silent, 0);
        let mut explainer = Explainer::new(&state, &mut cache, &silent).with(forecast.into());
        (0..self.nodes.len()).for_each(|agent| self.kill_unrecorded(agent));

        // The operator confirms a restore unprompted, as the manual says.
        let mut commands = self.confirm_restore(&state);
        for (&id, job) in state.jobs.iter().filter(|(_, job)| job.value.ended.is_none()) {
            let mut advised = match explainer.reason_for(state.front_task(id)) {
                Some(reason) => self.advice_for_pending(&state, id, &job.value, &reason),
                None => self.advice_for_leased(&state, id),
            };
            let notes = advice::for_job(&state, id, &silent, &Default::default());
            for &node in silent.iter().filter(|_| job.value.holds.orphan) {
                let command = format!("confirm-dead {}", state.node_name(node));
                if notes.iter().any(|note| note.ends_with(&command)) {
                    advised.extend(self.confirm_if_off(&state, node));
                }
            }
            advised.extend(runs_forever(&state, id, &job.value).then_some(Command::Cancel { job: id }));
            advised.retain(|command| !commands.contains(command));
            commands.extend(advised);
        }
        commands.into_iter().for_each(|command| self.operate(command));
    }

    pub fn operate(&mut self, command: Command) {
        self.wish_after(1_000, UserAction::Operate(Box::new(command)));
    }

    fn advice_for_pending(&mut self, state: &State, id: JobId, job: &Job, reason: &Reason) -> Vec<Command> {
        // Users know an array by its own ID.
        let release = Command::Release { job: job.element().map_or(id, |element| element.array) };
        let command = match reason {
            Reason::Held { holds, .. } if holds.user || holds.launch => release,
            Reason::LostNodes { .. } => release,
            Reason::CheckpointUnavailable { .. } if self.is_calm_at(self.now) => {
                self.audit_unavailable(id);
                Command::Release { job: id }
            }
            Reason::FilesUnsaved { .. } => Command::Release { job: id },
            Reason::FilesQuota { quota_mib, .. } => {
                self.sometimes.hit(QUOTA_RAISED);
                let checkpoint_quota_mib = Some(100 * quota_mib);
                Command::SetPolicy(Box::new(SetPolicy { checkpoint_quota_mib, ..SetPolicy::default() }))
            }
            Reason::CheckpointAwaited { .. } => {
                let nodes = state.awaited_files(state.front_task(id).job).into_iter().flat_map(|(nodes, _)| nodes);
                return nodes.flat_map(|node| self.confirm_if_off(state, node)).collect();
            }
            Reason::Reconciling { .. } => {
                return state.awaited_nodes().flat_map(|node| self.confirm_if_off(state, node)).collect();
            }
            Reason::NodesOut { .. } => {
                return state.nodes.iter().flat_map(|(id, node)| self.repair(state, *id, &node.value)).collect();
            }
            Reason::Budget(shortfall) if !shortfall.is_permanent() => {
                let (name, raised) = (shortfall.balance.tenant.clone(), 2 * shortfall.balance.budget_ms);
                Command::SetTenant(Box::new(SetTenant {
                    name,
                    budget_gpu_ms: Some(Some(raised)),
                    ..Default::default()
                }))
            }
            Reason::SetAside { name, ends_in_ms: in_ms, .. } | Reason::ReservationAhead { name, in_ms }
                if *in_ms > MAX_WAIT_MS =>
            {
                Command::EndReservation { name: name.clone() }
            }
            Reason::BeginTime { in_ms } if *in_ms > MAX_WAIT_MS => Command::Cancel { job: id },
            Reason::ReservationGone { .. } => Command::Cancel { job: id },
            _ if reason.is_infeasible() => Command::Cancel { job: id },
            _ => return Vec::new(),
        };
        vec![command]
    }

    /// The operator inspects the nodes that hold up the end of an attempt.
    fn advice_for_leased(&self, state: &State, id: JobId) -> Vec<Command> {
        let Some((token, lease)) = state.leases.iter().find(|(_, lease)| lease.value.task.job == id) else {
            return Vec::new();
        };
        let notes = advice::for_job(state, id, &Default::default(), &Default::default());
        let names_token = |node| {
            let command = format!("confirm-dead {} --token {}", state.node_name(node), token.0);
            notes.iter().any(|note| note.contains(&command))
        };
        let mut commands = Vec::new();
        for part in lease.value.parts.iter().filter(|part| part.state != PartState::Released) {
            let is_dead = self.machine_of(state, part.node).is_some_and(|agent| self.nothing_runs(agent, token.0));
            if part.state == PartState::Stuck && is_dead {
                commands.push(Command::ConfirmDead { node: part.node, token: Some(*token) });
            } else if is_dead && names_token(part.node) {
                let (node, epoch) = (part.node, state.node_epoch(state.node_name(part.node)));
                commands.push(Command::NodeSilent { node, epoch, tokens: vec![*token] });
            } else if lease.value.ttl_ms > MAX_WAIT_MS || state.is_before_restore(*token) {
                commands.extend(self.confirm_if_off(state, part.node));
            }
        }
        commands
    }

    /// `ares backup confirm --off NODES`, once every node is back or off.
    fn confirm_restore(&self, state: &State) -> Vec<Command> {
        if !state.is_restore_unconfirmed() || !self.is_calm_at(self.now) {
            return Vec::new();
        }
        let off = state.awaited_nodes().flat_map(|node| self.confirm_if_off(state, node));
        off.chain([Command::ConfirmRestore]).collect()
    }

    /// `ares node confirm-dead`.
    fn confirm_if_off(&self, state: &State, node: NodeId) -> Vec<Command> {
        if self.machine_of(state, node).is_none_or(|agent| self.nodes[agent].up) {
            return Vec::new();
        }
        let mut commands = raft_node::leader::fencing::confirmations(state, node);
        commands.push(Command::ConfirmDead { node, token: None });
        commands
    }

    /// Removes a dead node. Otherwise replaces its broken GPUs, and resumes it.
    fn repair(&mut self, state: &State, id: NodeId, node: &Node) -> Vec<Command> {
        let Some(sim_node) = self.machine_of(state, id).map(|agent| &mut self.nodes[agent]) else { return vec![] };
        if !sim_node.up {
            return vec![Command::RemoveNode { node: id }];
        }
        sim_node.gpu_health.fill("OK".to_owned());
        let is_out = |gpu: &GpuUuid| node.gpus.iter().any(|known| known.uuid == *gpu && known.is_faulty());
        let gpus = sim_node.gpus.iter().filter_map(|uuid| parse_gpu_uuid(uuid)).filter(is_out);
        let resume = (node.admin != NodeAdmin::Ready).then_some(Command::NodeAdmin { node: id, out: None });
        gpus.map(|gpu| Command::GpuAdmin { node: id, gpu, out: None, cause: None }).chain(resume).collect()
    }

    fn nothing_runs(&self, agent: usize, token: u64) -> bool {
        let node = &self.nodes[agent];
        let shims = node.shims.range((token, 0)..=(token, u32::MAX)).next();
        node.asleep_until <= self.now && shims.is_none() && !self.audit.runs(agent, token)
    }
}

/// Whether only a cancel can end the job, and it has none.
fn runs_forever(state: &State, id: JobId, job: &Job) -> bool {
    let Some(script) = state.body(id).and_then(|body| Script::parse(&body.argv)) else { return false };
    let hangs = script.hangs && !state.stall_limits(id).is_some_and(|limits| limits.has_timeout());
    (script.is_endless() || hangs) && job.spec.limit_ms == 0 && job.stop().is_none() && job.service().is_none()
}
