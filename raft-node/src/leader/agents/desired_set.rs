//! The desired set of a node: every lease that it should run. It is rendered from applied state, whole or lease by lease.

use std::collections::BTreeMap;

use job_runtime::slurm_env::compress_nodes;
use proto::v1;
use statemachine::record::{Lease, LeasePhase, Node, Part, PartState, VerdictKind};
use statemachine::{NodeId, State, Token};

use crate::api::enum_names;
use crate::api::jobs::attachments::name_inside;

use crate::files::versions::persist;

/// The node lists of leases, so that each is compressed once for all its nodes. It is valid for one state.
#[derive(Default)]
pub struct GangCache(BTreeMap<Token, v1::JobNodes>);

impl GangCache {
    fn nodes_of(&mut self, state: &State, token: Token, lease: &Lease) -> v1::JobNodes {
        self.0.entry(token).or_insert_with(|| compress_nodes(&peers(state, lease))).clone()
    }
}

/// A node's desired set at the applied index; `None` for an unknown node. `ending` identifies leases whose end was
/// proposed. Their unstarted parts are omitted, so that they never start.
pub fn desired(
    state: &State,
    id: NodeId,
    gangs: &mut GangCache,
    ending: impl Fn(Token) -> bool,
) -> Option<v1::Desired> {
    let node = &state.nodes.get(&id)?.value;
    let tokens = state.allocs.get(&id).map(|alloc| alloc.leases.as_slice()).unwrap_or_default();
    let leases =
        tokens.iter().filter_map(|token| desired_lease(state, id, node, *token, gangs, ending(*token))).collect();
    Some(v1::Desired {
        cluster_id: hex::encode(state.meta.cluster),
        incarnation: state.meta.generation,
        epoch: node.epoch,
        index: state.meta.applied.index,
        leases,
        begun: tokens.iter().filter(|token| has_begun(state, id, **token)).map(|token| token.0).collect(),
        bodies: Vec::new(),
    })
}

/// Whether the node has reported on its part of this lease, and has not released it.
pub(super) fn has_begun(state: &State, id: NodeId, token: Token) -> bool {
    let parts = state.leases.get(&token).map(|lease| lease.value.parts.as_slice()).unwrap_or_default();
    parts.iter().any(|part| part.node == id && !matches!(part.state, PartState::Held | PartState::Released))
}

/// One entry of the desired set; `None` if the lease does not belong in it.
pub(super) fn desired_lease(
    state: &State,
    id: NodeId,
    node: &Node,
    token: Token,
    gangs: &mut GangCache,
    ending: bool,
) -> Option<v1::DesiredLease> {
    let lease = &state.leases.get(&token)?.value;
    let (at, part) = lease.parts.iter().enumerate().find(|(_, part)| part.node == id)?;
    if part.state == PartState::Released || (ending && part.state == PartState::Held) {
        return None;
    }
    let job = &state.jobs.get(&lease.task.job)?.value;
    let spec = &job.spec;
    let (master_addr, master_port) = master(state, lease, node);
    // A guest sees the array index and attempt number that it has in its home cluster.
    let origin = job.origin();
    let at_home = origin.and_then(|origin| origin.task.as_ref()).map(|(array, index, _)| (*array, *index));
    let position = job.position_seen(lease.task.job).map(|it| (it.array, it.index));
    let (array, task_index) = at_home.or(position).unwrap_or_default();
    let stop = stop(lease, part);
    let kill = lease.killed && !stop.is_empty();
    let version = state.version_restore(lease.task.job, token);
    let fallback = version.map(|restore| restore.notice.clone());
    let noted = state.notice_from_notes(lease).filter(|_| at == 0);
    let notice = if stop.is_empty() { lease.idle_notice().or(noted).or(fallback.filter(|_| at == 0)) } else { noted };
    // Versions of a persistent directory outlive a checkpoint that the job has recorded elsewhere since.
    let recorded = restore_from(state, lease);
    let is_superseded = !recorded.is_empty() && state.persists(lease.task.job);
    let managed = version.filter(|restore| !restore.path.is_empty() && !is_superseded);
    let is_slurm = state.body(lease.task.job).and_then(|body| body.attached.as_ref()).is_some_and(|it| it.slurm);
    let job_nodes = is_slurm.then(|| gangs.nodes_of(state, token, lease));
    Some(v1::DesiredLease {
        token: token.0,
        job_id: lease.task.job.0,
        task_index,
        array_job_id: array.0,
        attempt: lease.attempt.saturating_add(origin.map_or(0, |origin| origin.attempts_before)),
        fencing_token: origin.map_or(0, |_| state.fencing_token(token, lease).0),
        home_job_id: origin.map_or(0, |origin| origin.job.0),
        first_rank: part.first_rank,
        ranks: u32::from(part.ranks),
        world_size: lease.parts.iter().map(|part| u32::from(part.ranks)).sum(),
        node_rank: at as u32,
        nodes: lease.parts.len() as u32,
        gpu_uuids: gpu_uuids(node, part),
        gpu_share_milli: part.share_milli().into(),
        gpu_mem_limit_mib: part.gpu_mem_limit_mib(node),
        gpus_per_rank: (part.gpu_order.len() / usize::from(part.ranks.max(1))) as u32,
        cores_by_numa: part.cores_by_numa.iter().map(|cores| u32::from(*cores)).collect(),
        mem_mib: part.mem_mib,
        // The default memory share is only a reservation, not a limit.
        mem_limit_mib: spec.shape.mem_mib_per_rank,
        limit_ms: spec.limit_ms,
        ttl_ms: lease.ttl_ms,
        kill_grace_ms: lease.grace_cap.map_or(spec.kill_grace_ms, |cap| cap.grace_ms),
        go: lease.phase >= LeasePhase::Go,
        stop,
        kill,
        inspect: true,
        master_addr,
        master_port,
        job_name: name_inside(state, lease.task.job, job),
        checkpoint_signal: u32::from(spec.checkpoint_signal()),
        restore_from: managed.map_or(recorded, |restore| restore.path.clone()),
        restores_snapshot: managed.is_some(),
        restores_directory: version.is_some() && managed.is_none(),
        start_notice: if at == 0 { start_notice(state, lease, token) } else { String::new() },
        devices: part.devices.iter().map(|(of, bits)| (of.to_owned(), bits)).collect(),
        notice: notice.unwrap_or_default(),
        master_waits: lease.parts.len() > 1 && lease.master.is_some(),
        job_nodes,
        server_port: lease.server.as_ref().map_or(0, |server| server.port.into()),
        ready_urls: lease.ready_urls.clone(),
    })
}

fn start_notice(state: &State, lease: &Lease, token: Token) -> String {
    let resumed = persist::resume_notice(state, lease.task.job, token, lease.attempt);
    let lines = resumed.into_iter().chain(persist::left_files_notice(state, lease.task.job, lease.attempt));
    lines.collect::<Vec<_>>().join("\n")
}

/// The job's nodes, by their node ranks.
fn peers(state: &State, lease: &Lease) -> Vec<v1::JobMachine> {
    let peer = |part: &Part| v1::JobMachine {
        node: state.node_name(part.node).to_owned(),
        cores: part.cores_by_numa.iter().map(|cores| u32::from(*cores)).sum(),
    };
    lease.parts.iter().map(peer).collect()
}

/// The newest checkpoint of an earlier attempt.
fn restore_from(state: &State, lease: &Lease) -> String {
    let checkpoint = state.tasks.get(&lease.task).and_then(|task| task.value.checkpoint.as_deref());
    checkpoint.filter(|it| it.attempt < lease.attempt && !it.is_managed).map_or_else(String::new, |it| it.path.clone())
}

/// Why the agent must stop the lease; empty if it need not. A successful attempt has ranks left to stop only if the job
/// ends with its first rank.
fn stop(lease: &Lease, part: &Part) -> String {
    match &lease.verdict {
        Some(verdict) if verdict.kind != VerdictKind::Succeeded || !part.all_exited() => verdict.kind.name().to_owned(),
        _ => String::new(),
    }
}

/// Rank 0's host and port. A job on one node uses that node's host; over several nodes both are empty until rank 0's
/// agent reports the port that it reserved.
fn master(state: &State, lease: &Lease, node: &Node) -> (String, u32) {
    match &lease.master {
        Some(master) => {
            let host = state.nodes.get(&master.node).map(|node| node.value.host.clone()).unwrap_or_default();
            (host, u32::from(master.port))
        }
        None if lease.parts.len() == 1 => (node.host.clone(), 0),
        None => (String::new(), 0),
    }
}

/// GPU UUIDs in rank order.
pub fn gpu_uuids(node: &Node, part: &Part) -> Vec<String> {
    part.gpu_order.iter().filter_map(|slot| node.gpus.get(usize::from(*slot))).map(enum_names::gpu_uuid).collect()
}

#[cfg(test)]
mod tests {
    use proto::Message;
    use statemachine::command::RegisterNode;

    use super::*;
    use crate::leader::world::{World, job, new_node, on_nodes};

    /// What each node of a Slurm gang is sent.
    fn leases_of_gang(size: u8) -> Vec<v1::DesiredLease> {
        let mut world = World::new();
        let machine = |n: u8| RegisterNode {
            version: vocabulary::release::PREVIOUS.into(),
            ..new_node(&format!("n{n:03}"), n, 1)
        };
        let nodes: Vec<NodeId> = (1..=size).map(|n| world.register(machine(n)).0).collect();
        let mut gang = job(on_nodes(size.into()).gpus(1));
        gang.body.attached.get_or_insert_default().slurm = true;
        let gang = world.submit(gang);
        world.place(gang, &nodes).unwrap();
        let mut gangs = GangCache::default();
        nodes.iter().flat_map(|node| desired(&world.state, *node, &mut gangs, |_| false).unwrap().leases).collect()
    }

    #[test]
    fn the_bytes_sent_to_a_slurm_gang_grow_in_proportion_to_its_nodes() {
        let [small, large] = [10, 100].map(leases_of_gang);
        assert_eq!(large[99].job_nodes.as_ref().unwrap().hostlist, "n[001-100]");
        let [small, large] = [small, large].map(|leases| leases.iter().map(Message::encoded_len).sum::<usize>());
        assert!(large <= 11 * small, "{small} and {large}");
    }
}
