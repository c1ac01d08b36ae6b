use serde_json::{Value, json};

use super::none_if_empty;
use crate::v1;

pub fn status(addr: &str, status: &v1::StatusReply) -> Value {
    json!({
        "address": addr,
        "replica_id": status.replica_id.to_string(),
        "cluster_id": status.cluster_id,
        "version": status.version,
        "role": status.role,
        "term": status.term,
        "leader_id": status.leader_id.to_string(),
        "leader": none_if_empty(&status.leader_addr),
        "last_log_index": status.last_log_index,
        "committed_index": status.committed_index,
        "applied_index": status.applied_index,
        "snapshot_index": status.snapshot_index,
        "purged_index": status.purged_index,
        "image_index": status.image_index,
        "image_refusals": status.image_refusals,
        "revision": status.revision,
        "cluster_clock_ms": status.cluster_clock_ms,
        "members": status.members.iter().map(member).collect::<Vec<_>>(),
        "live_jobs": status.live_jobs,
        "pending_tasks": status.pending_tasks,
        "leases": status.leases,
        "nodes": status.nodes,
        "disk_full": status.disk_full,
        "digest": none_if_empty(&status.digest),
        "digest_index": status.digest_index,
        "level": status.level.max(1),
        "known_level": status.known_level.max(1),
        "audit_number": status.audit_number,
        "audit_hash": none_if_empty(&status.audit_hash),
    })
}

pub fn replica_level(replica: &v1::ReplicaLevel, cluster: u32) -> Value {
    json!({
        "replica_id": replica.replica_id.to_string(),
        "api": replica.api_addr,
        "known_level": replica.known_level,
        "cluster_level": cluster,
    })
}

pub fn member(member: &v1::Member) -> Value {
    json!({
        "replica_id": member.replica_id.to_string(),
        "peer": member.peer_addr,
        "api": member.api_addr,
        "voter": member.voter,
        "matched_index": member.matched_index,
    })
}

/// What a replica found when it checked its state.
pub fn verified(member: &v1::Member, reply: &v1::VerifyStateReply) -> Value {
    json!({
        "replica_id": member.replica_id.to_string(),
        "address": member.api_addr,
        "index": reply.index,
        "revision": reply.revision,
        "digest": reply.digest,
        "running_digest": reply.running_digest,
        "jobs": reply.jobs,
        "leases": reply.leases,
        "nodes": reply.nodes,
        "history_jobs": reply.history_jobs,
        "broken": (!reply.broken.is_empty()).then(|| json!({ "invariant": reply.broken, "detail": reply.detail })),
    })
}
