//! Two agents that register under one name: a cloned machine, a copied directory, or one machine after a restart. The
//! state takes the newest registration, so the leader first makes sure that the older agent is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use proto::v1::agent_logs_client::AgentLogsClient;
use proto::{Client, Identity, error, names, reason, v1};
use statemachine::command::{Command, LaunchFault, NodeOut, PartReport, RegisterNode, Report, ReportItem};
use statemachine::record::{Gpu, Node, NodeAdmin, OutCause, PartState, renamed_reason};
use statemachine::{GpuUuid, NodeId, State, Token};
use tonic::Status;
use trust::Tls;

use crate::leader::LeaderContext;

/// How long the older agent has to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Retry delay for an agent that must wait.
pub const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a conflict is shown after the newer agent's last try. A service manager restarts it within seconds.
const CONFLICT_TTL: Duration = Duration::from_secs(30);
/// Shortest time between two log lines about one conflict.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// What answers at the older agent's address.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ProbeResult {
    /// An agent that identifies itself.
    Agent { machine: Vec<u8>, boot: Vec<u8>, instance: Vec<u8> },
    /// The machine is up, but refuses the connection.
    Closed,
    /// Nothing answers, or a program that is no agent.
    Silence,
}

/// What happens to the newer agent's registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RegistrationDecision {
    Takes,
    Refused,
    Waits,
}

/// Decides on a registration. An agent may always replace itself; `instance` identifies the newer agent's process.
fn judge(older: &Node, newer: &RegisterNode, instance: &[u8], found: &ProbeResult) -> RegistrationDecision {
    let same_boot = older.boot_id == newer.boot_id;
    // Two agents of one boot can't use one directory at once.
    let is_itself = same_boot && older.machine_id == newer.machine_id;
    // A hypervisor starts a virtual machine that it can't reach on another host, while the first one may still run.
    let is_kept = |gpu: &Gpu| newer.gpus.iter().any(|has| has.uuid == gpu.uuid);
    let is_elsewhere = !same_boot && !older.gpus.is_empty() && !older.gpus.iter().any(is_kept);
    match found {
        ProbeResult::Agent { instance: theirs, .. } if !is_elsewhere && !instance.is_empty() && theirs == instance => {
            RegistrationDecision::Takes
        }
        ProbeResult::Agent { machine, boot, .. } if *machine == older.machine_id && *boot == older.boot_id => {
            RegistrationDecision::Refused
        }
        ProbeResult::Agent { .. } | ProbeResult::Closed if is_elsewhere => RegistrationDecision::Waits,
        // The older agent is gone: its machine is up, and nothing or another agent listens at its address.
        ProbeResult::Agent { .. } | ProbeResult::Closed
            if same_boot || names::host(&older.address) == names::host(&newer.address) =>
        {
            RegistrationDecision::Takes
        }
        _ if is_itself => RegistrationDecision::Takes,
        _ => RegistrationDecision::Waits,
    }
}

async fn probe(address: &str, tls: Option<Tls>) -> ProbeResult {
    match tokio::time::timeout(PROBE_TIMEOUT, names::connect(address)).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return ProbeResult::Closed,
        _ => return ProbeResult::Silence,
    }
    let client = Client::new(Vec::new(), Identity::default().trusting(tls));
    let Ok(transport) = client.transport_to_agent(address) else { return ProbeResult::Silence };
    let mut agent = AgentLogsClient::new(transport);
    match tokio::time::timeout(PROBE_TIMEOUT, agent.identify(v1::IdentifyRequest::default())).await {
        Ok(Ok(reply)) => {
            let v1::IdentifyReply { machine_id, boot_id, instance, .. } = reply.into_inner();
            ProbeResult::Agent { machine: machine_id.to_vec(), boot: boot_id.to_vec(), instance: instance.to_vec() }
        }
        _ => ProbeResult::Silence,
    }
}

/// Agents that were rejected or deferred in this term, by the contested name.
#[derive(Default)]
pub struct DuplicateAgents(Mutex<BTreeMap<String, DuplicateAgent>>);

struct DuplicateAgent {
    address: String,
    /// Whether the newer agent shares the older one's machine and waits for its jobs to end, because the agent
    /// directory was moved, restored or recreated.
    waits_there: bool,
    tried: Instant,
    /// When the conflict was last logged.
    logged_at: Instant,
}

impl DuplicateAgents {
    /// Records a conflict, and returns whether to log it. `waits`: the newer agent is deferred rather than rejected.
    fn note(&self, older: &Node, newer: &RegisterNode, waits: bool) -> bool {
        let (mut map, now) = (self.map(), Instant::now());
        let last = map
            .get(&older.name)
            .map(|rival| rival.logged_at)
            .filter(|logged_at| now.duration_since(*logged_at) < LOG_INTERVAL);
        let waits_there = waits && older.boot_id == newer.boot_id;
        let rival =
            DuplicateAgent { address: newer.address.clone(), waits_there, tried: now, logged_at: last.unwrap_or(now) };
        map.insert(older.name.clone(), rival);
        last.is_none()
    }

    /// Forgets the conflict: an agent has registered under this name.
    pub fn clear(&self, name: &str) {
        self.map().remove(name);
    }

    /// Whether another agent waits on the node's host for this one's jobs to end.
    pub fn is_host_alive(&self, node: &Node) -> bool {
        self.map().get(&node.name).is_some_and(|rival| rival.waits_there && rival.tried.elapsed() < CONFLICT_TTL)
    }

    /// The text that operators see about a conflict over this node's name; empty without one.
    pub fn conflict_message(&self, node: &Node) -> String {
        let mut map = self.map();
        map.retain(|_, rival| rival.tried.elapsed() < LOG_INTERVAL);
        match map.get(&node.name).filter(|rival| rival.tried.elapsed() < CONFLICT_TTL) {
            Some(DuplicateAgent { address, waits_there: true, .. }) => {
                format!(
                    "its machine lives: an agent with another directory, at {address}, is waiting for this one's jobs to end"
                )
            }
            Some(DuplicateAgent { address, .. }) if *address != node.address => {
                format!("two agents have this name: this one at {}, and a rejected one at {address}", node.address)
            }
            _ => String::new(),
        }
    }

    fn map(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, DuplicateAgent>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Checks that a registration may be proposed. Rejects or defers it while the older agent may be alive.
pub async fn admit(
    context: &LeaderContext,
    state: &State,
    newer: &RegisterNode,
    instance: &[u8],
    tls: Option<Tls>,
) -> Result<(), Status> {
    check_gpus(state, newer, || context.silent_nodes(state))?;
    let Some((id, older)) = known(state, &newer.name) else { return Ok(()) };
    if let Err(refused) = state.check_key(newer) {
        if context.rivals.note(older, newer, false) {
            tracing::warn!(newer = newer.address, "{}", refused.detail);
        }
        return Err(error::refusal(reason::IDENTITY_CONFLICT, refused.detail));
    }
    if !older.has_registered() {
        return Ok(());
    }
    let left_ms = context.lease_tracker().may_live_ms(state, id, context.now_ms());
    let leases = state.allocs.get(&id).map_or(0, |alloc| alloc.leases.len());
    // The machine or its agent's directory was set up anew: earlier jobs may still run, or their end was never reported.
    let is_anew = leases > 0 && older.machine_id != newer.machine_id;
    if left_ms == 0 {
        if is_anew {
            // The state refuses it until an operator has confirmed the end of these jobs.
            context.rivals.note(older, newer, true);
        }
        return Ok(());
    }
    // The newer agent listens at the older one's address, so the older one can't.
    let found = if older.address == newer.address { ProbeResult::Closed } else { probe(&older.address, tls).await };
    // The agent at a renamed node's address now has another name, so it does not conflict.
    let judged =
        if older.admin.is_renamed() { RegistrationDecision::Takes } else { judge(older, newer, instance, &found) };
    let ruling = if judged == RegistrationDecision::Takes && is_anew { RegistrationDecision::Waits } else { judged };
    let (name, theirs, ours) = (&older.name, &older.address, &newer.address);
    match ruling {
        RegistrationDecision::Takes => Ok(()),
        RegistrationDecision::Refused => {
            if context.rivals.note(older, newer, false) {
                tracing::warn!(
                    name,
                    older = theirs,
                    newer = ours,
                    "two agents have the same name; rejecting the newer one"
                );
            }
            let text = format!("name {name:?} is in use by the running agent at {theirs}; this one is at {ours}");
            let trade = name_swap_hint(state, newer).unwrap_or_default();
            Err(error::refusal(reason::IDENTITY_CONFLICT, text + &trade))
        }
        RegistrationDecision::Waits => {
            if context.rivals.note(older, newer, true) {
                let what = "an agent is waiting for its predecessor's leases to expire";
                tracing::info!(name, older = theirs, newer = ours, ?found, left_ms, "{what}");
            }
            Err(error::retry_later(reason::BUSY, wait_message(older, ours, leases, left_ms), RETRY_DELAY))
        }
    }
}

/// Whether an admitted agent should wait for the leases that hold its name or its GPUs, instead of exiting. If the name
/// is known, [`admit`] has found its older agent gone.
pub fn should_retry(context: &LeaderContext, state: &State, name: &str, gpus: &[GpuUuid]) -> bool {
    let silent = context.silent_nodes(state);
    let mut owners = gpus.iter().filter_map(|uuid| state.index.gpus.get(uuid));
    known(state, name).is_some() || owners.all(|owner| silent.contains(owner))
}

/// Advice on swapping two machines' names, if this machine is already known under another one.
fn name_swap_hint(state: &State, newer: &RegisterNode) -> Option<String> {
    let (_, known) = state.nodes_of_machine(newer.machine_id).find(|(_, node)| node.name != newer.name)?;
    Some(format!(
        ". This machine is known as {}: if the two are to trade names, stop the other one's agent once its jobs have ended, start this one, and \
         then that one",
        known.name
    ))
}

/// The message for a deferred agent. The time is an estimate, since a new leader restarts every lease's TTL.
fn wait_message(older: &Node, ours: &str, leases: usize, left_ms: u64) -> String {
    let when = match left_ms > proto::lease::UNLIMITED_MS / 2 {
        true => format!("once that node is fenced, or after ares node confirm-dead {}", older.name),
        false => format!("when they expire, in {} s unless the leader changes", left_ms.div_ceil(1_000)),
    };
    format!(
        "name {:?} belongs to the unresponsive agent at {}, which may still hold {leases} lease(s). This agent, \
         at {ours}, replaces it {when}",
        older.name, older.address
    )
}

/// Rejects a former name that this machine no longer owns. It can then pick another, instead of waiting to replace the
/// current owner.
pub fn check_own(state: &State, newer: &RegisterNode) -> Result<(), Status> {
    let owner = known(state, &newer.name).map(|(_, owner)| owner.machine_id);
    if owner == Some(newer.machine_id) {
        return Ok(());
    }
    let whose = if owner.is_some() { "another machine's" } else { "no machine's" };
    Err(error::refusal(reason::IDENTITY_CONFLICT, format!("the name {:?} is {whose} by now", newer.name)))
}

/// Rejects a GPU that is registered to another responsive node. If that node is silent, the GPU may really have moved.
fn check_gpus(state: &State, newer: &RegisterNode, silent_nodes: impl Fn() -> BTreeSet<NodeId>) -> Result<(), Status> {
    let owners = newer.gpus.iter().filter_map(|gpu| state.index.gpus.get(&gpu.uuid));
    let is_other = |id: &&NodeId| {
        let owner = state.nodes.get(id).map(|node| &node.value);
        owner.is_some_and(|owner| owner.key != newer.key && owner.name != newer.name)
    };
    let others: BTreeSet<NodeId> = owners.filter(is_other).copied().collect();
    let silent = if others.is_empty() { BTreeSet::new() } else { silent_nodes() };
    let Some(owner) = others.difference(&silent).next() else { return Ok(()) };
    let text = format!("{} has registered one of this node's GPUs, and its agent is running", state.node_name(*owner));
    Err(error::retry_later(reason::BUSY, text, RETRY_DELAY))
}

/// Retires the node under which a machine was known before it got a new name: that node gets no more work, and leases
/// that never reached its agent are given back, so that they start elsewhere. If the older agent still answers, it is
/// another one with a copy of the directory, and nothing is retired.
pub async fn retire_renamed_node(
    state: &State,
    newer: &RegisterNode,
    instance: &[u8],
    tls: Option<Tls>,
) -> Vec<Command> {
    let Some((id, older)) = former(state, newer) else { return Vec::new() };
    let found = if older.address == newer.address { ProbeResult::Closed } else { probe(&older.address, tls).await };
    if judge(older, newer, instance, &found) != RegistrationDecision::Takes {
        return Vec::new();
    }
    leave(state, (id, older), newer)
}

/// The node of the same machine and boot under another name.
fn former<'a>(state: &'a State, newer: &RegisterNode) -> Option<(NodeId, &'a Node)> {
    // It is not a rename if the machine already has the name, or if another machine runs jobs under it.
    let stays = |(id, node): (NodeId, &Node)| {
        let is_own = node.machine_id == newer.machine_id;
        !node.admin.is_renamed() && (is_own || state.allocs.get(&id).is_some_and(|alloc| !alloc.leases.is_empty()))
    };
    if known(state, &newer.name).is_some_and(stays) {
        return None;
    }
    let is_itself = |node: &Node| node.boot_id == newer.boot_id && node.key == newer.key;
    let others = state.nodes_of_machine(newer.machine_id);
    let others = others.filter(|(_, node)| node.name != newer.name && is_itself(node) && !node.admin.is_renamed());
    others.max_by_key(|(id, node)| (node.registered_clock_ms, *id))
}

/// Two agents of one boot can't use one directory at once, so the old name's agent is gone. The fence file has every
/// lease that ever started there: held leases with a newer token never did.
fn leave(state: &State, (id, older): (NodeId, &Node), newer: &RegisterNode) -> Vec<Command> {
    let why = format!("it is called {} now", newer.name);
    let mut commands = Vec::new();
    if older.admin == NodeAdmin::Ready {
        let cause = state.storable_cause(OutCause::Renamed { to: newer.name.clone() });
        let out = Some(NodeOut { reason: renamed_reason(&newer.name), evict_in_ms: None, cause });
        commands.push(Command::NodeAdmin { node: id, out });
    }
    let is_held = |token: &Token| {
        let parts = state.leases.get(token).map(|lease| lease.value.parts.as_slice()).unwrap_or_default();
        *token > newer.max_token && parts.iter().any(|part| part.node == id && part.state == PartState::Held)
    };
    let failed = PartReport::LaunchFailed { fault: LaunchFault::Node, why, in_vain: false };
    let both = |token: Token| {
        [failed.clone(), PartReport::Released].map(|what| ReportItem {
            token,
            what,
            began_ms: 0,
            consumed: Default::default(),
        })
    };
    let leases = state.allocs.get(&id).map(|alloc| alloc.leases.as_slice()).unwrap_or_default();
    let items: Vec<ReportItem> = leases.iter().copied().filter(is_held).flat_map(both).collect();
    if !items.is_empty() && !newer.fence_new {
        commands.push(Command::Report(Report { node: id, epoch: older.epoch, items }));
    }
    commands
}

fn known<'a>(state: &'a State, name: &str) -> Option<(NodeId, &'a Node)> {
    let id = *state.index.node_by_name.get(name)?;
    Some((id, &state.nodes.get(&id)?.value))
}

#[cfg(test)]
mod tests {
    use statemachine::{MachineKey, Outcome};

    use super::*;
    use crate::leader::world::{World, new_node, one_gpu};

    fn agent(node: &RegisterNode, instance: u8) -> ProbeResult {
        ProbeResult::Agent {
            machine: node.machine_id.to_vec(),
            boot: node.boot_id.to_vec(),
            instance: vec![instance; 16],
        }
    }

    #[test]
    fn a_new_agent_replaces_the_old_one_only_once_it_is_gone() {
        use RegistrationDecision::{Refused, Takes, Waits};
        let mut world = World::new();
        let first = RegisterNode { address: "10.0.0.1:7500".into(), ..new_node("n1", 1, 0) };
        let (id, _) = world.register(first.clone());
        let older = world.state.nodes.get(&id).unwrap().value.clone();
        let rule = |newer: &RegisterNode, found: ProbeResult| judge(&older, newer, &[2; 16], &found);

        let restarted = RegisterNode { address: "10.0.0.1:9".into(), ..first.clone() };
        assert_eq!(rule(&restarted, ProbeResult::Closed), Takes);
        assert_eq!(rule(&restarted, ProbeResult::Silence), Takes, "a firewall between replicas and agents");
        assert_eq!(rule(&restarted, agent(&first, 2)), Takes, "itself, by another address");
        assert_eq!(rule(&restarted, agent(&first, 1)), Refused, "a machine that was resumed twice");

        let clone = RegisterNode { address: "10.0.0.2:7500".into(), boot_id: [9; 16], ..first.clone() };
        assert_eq!(rule(&clone, agent(&first, 1)), Refused);
        assert_eq!(rule(&clone, ProbeResult::Silence), Waits);
        assert_eq!(rule(&clone, ProbeResult::Closed), Waits, "its own log port may be closed by a rule");

        let rebooted = RegisterNode { address: "10.0.0.1:9".into(), boot_id: [9; 16], ..first.clone() };
        assert_eq!(rule(&rebooted, ProbeResult::Closed), Takes);
        assert_eq!(rule(&rebooted, ProbeResult::Silence), Waits);

        let copy = RegisterNode { address: "10.0.0.1:9".into(), machine_id: [9; 16], ..first.clone() };
        assert_eq!(rule(&copy, agent(&first, 1)), Refused);
        assert_eq!(rule(&copy, ProbeResult::Closed), Takes);
        let another = RegisterNode { machine_id: [5; 16], ..first };
        assert_eq!(rule(&copy, agent(&another, 5)), Takes, "the port is another agent's by now");
    }

    #[test]
    fn a_node_that_reboots_with_different_gpus_must_wait_to_register() {
        let mut world = World::new();
        let first = new_node("n1", 1, 2);
        let (id, _) = world.register(first.clone());
        let older = world.state.nodes.get(&id).unwrap().value.clone();
        let rule = |boot_id, gpus: &[_]| {
            let newer = RegisterNode { boot_id, gpus: gpus.to_vec(), ..first.clone() };
            judge(&older, &newer, &[2; 16], &ProbeResult::Closed)
        };
        let others = new_node("n1", 2, 2).gpus;
        assert_eq!(rule([9; 16], &others), RegistrationDecision::Waits);
        assert_eq!(rule([9; 16], &[]), RegistrationDecision::Waits);
        assert_eq!(rule([9; 16], &first.gpus[1..]), RegistrationDecision::Takes, "one GPU was taken out");
        assert_eq!(rule(first.boot_id, &others), RegistrationDecision::Takes, "the GPUs were cut into slices");
    }

    #[test]
    fn a_deferred_registration_explains_the_conflict_with_the_existing_agent() {
        let mut world = World::new();
        let first = new_node("n1", 1, 0);
        let (id, _) = world.register(first.clone());
        let older = world.state.nodes.get(&id).unwrap().value.clone();
        let message = wait_message(&older, "10.0.0.1:9", 1, 15_001);
        assert!(message.contains("in 16 s unless the leader changes"), "{message}");

        let rivals = DuplicateAgents::default();
        assert_eq!(rivals.conflict_message(&older), "");
        // The agent's directory was moved, and its port is the same.
        let moved = RegisterNode { machine_id: [9; 16], ..first.clone() };
        assert!(rivals.note(&older, &moved, true) && !rivals.note(&older, &moved, true), "the log has it once");
        assert!(rivals.is_host_alive(&older) && !rivals.conflict_message(&older).is_empty());
        let clone = RegisterNode { boot_id: [9; 16], address: "10.0.0.2:9".into(), ..first };
        for waits in [true, false] {
            rivals.note(&older, &clone, waits);
            assert!(
                rivals.conflict_message(&older).starts_with("two agents have this name"),
                "{}",
                rivals.conflict_message(&older)
            );
        }
        rivals.clear("n1");
        assert_eq!(rivals.conflict_message(&older), "");
    }

    #[test]
    fn a_node_cannot_reclaim_a_name_that_was_replaced_or_removed() {
        let mut world = World::new();
        let first = new_node("n1", 1, 0);
        world.register(first.clone());
        assert!(check_own(&world.state, &first).is_ok());
        let rebooted = RegisterNode { boot_id: [9; 16], ..first.clone() };
        assert!(check_own(&world.state, &rebooted).is_ok());
        let replaced = RegisterNode { machine_id: [9; 16], ..first.clone() };
        let removed = RegisterNode { name: "n2".into(), ..first };
        for lost in [replaced, removed] {
            assert!(check_own(&world.state, &lost).is_err_and(|refused| refused.code() == tonic::Code::AlreadyExists));
        }
    }

    #[test]
    fn two_nodes_can_swap_their_names() {
        let mut world = World::new();
        let of = |name: &str, seed| RegisterNode { boot_id: [seed; 16], ..new_node(name, seed, 0) };
        world.register(of("n1", 1));
        world.register(of("n2", 2));
        let message = name_swap_hint(&world.state, &of("n1", 2)).unwrap();
        assert!(message.contains("known as n2") && name_swap_hint(&world.state, &of("n1", 1)).is_none(), "{message}");

        let older = former(&world.state, &of("n2", 1)).unwrap();
        let id = older.0;
        for command in leave(&world.state, older, &of("n2", 1)) {
            assert!(matches!(world.run(command), Outcome::Done(_)));
        }
        world.register(of("n2", 1));
        assert!(world.state.nodes.get(&id).unwrap().value.admin.is_renamed(), "the other one may have this name");
        assert!(former(&world.state, &of("n1", 2)).is_none(), "its own former one is taken");
        assert_eq!(world.register(of("n1", 2)).0, id);
    }

    #[test]
    fn a_node_cannot_register_a_gpu_of_another_live_node() {
        let mut world = World::new();
        let keys = [1, 2].map(|byte| MachineKey([byte; 32]));
        let (id, _) = world.register(RegisterNode { key: keys[0], ..new_node("n1", 1, 1) });
        let check = |newer: RegisterNode, silent: &[NodeId]| {
            check_gpus(&world.state, &newer, || silent.iter().copied().collect()).is_ok()
        };
        let thief = RegisterNode { key: keys[1], ..new_node("n2", 1, 1) };
        assert!(!check(thief.clone(), &[]));
        assert!(check(thief, &[id]), "the GPU was carried over");
        assert!(check(RegisterNode { key: keys[0], ..new_node("n2", 1, 1) }, &[]), "the machine has a new name");
        assert!(check(RegisterNode { key: keys[1], ..new_node("n2", 2, 1) }, &[]));
    }

    #[test]
    fn renaming_a_node_releases_the_leases_under_its_old_name() {
        let mut world = World::new();
        let first = new_node("gpu07", 1, 2);
        let (id, _) = world.register(first.clone());
        let job = world.submit(one_gpu());
        let token = world.place(job, &[id]).unwrap();
        let newer = RegisterNode { name: "gpu09".into(), ..first.clone() };
        assert!(former(&world.state, &first).is_none(), "an ordinary restart");
        let clone = RegisterNode { boot_id: [9; 16], ..newer.clone() };
        assert!(former(&world.state, &clone).is_none());
        let started = RegisterNode { max_token: token, ..newer.clone() };
        let older = former(&world.state, &started).unwrap();
        assert_eq!(leave(&world.state, older, &started).len(), 1, "its agent knows of the job");

        let older = former(&world.state, &newer).unwrap();
        for command in leave(&world.state, older, &newer) {
            assert!(matches!(world.run(command), Outcome::Done(_)));
        }
        assert!(world.state.leases.get(&token).is_none() && world.task(job).result.is_none(), "it starts elsewhere");
        world.register(newer);
        // And back to the first name.
        assert_eq!(former(&world.state, &first).map(|(_, node)| node.name.as_str()), Some("gpu09"));
    }
}
