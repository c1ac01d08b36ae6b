//! Replicas and their Raft group.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::format::non_empty;

/// The responding replica, as in `ares cluster status -o json`.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Cluster")]
pub struct ReplicaStatus {
    pub address: String,
    pub replica_id: String,
    pub cluster_id: String,
    pub version: String,
    pub role: String,
    pub term: u64,
    pub leader_id: String,
    pub leader: Option<String>,
    pub last_log_index: u64,
    pub committed_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    pub purged_index: u64,
    pub image_index: u64,
    pub image_refusals: u64,
    pub revision: u64,
    pub cluster_clock_ms: u64,
    pub members: Vec<Member>,
    pub live_jobs: u64,
    pub pending_tasks: u64,
    pub leases: u64,
    pub nodes: u64,
    pub disk_full: bool,
    pub digest: Option<String>,
    pub digest_index: u64,
    pub level: u32,
    pub known_level: u32,
    pub audit_number: u64,
    pub audit_hash: Option<String>,
}

impl ReplicaStatus {
    pub fn new(address: &str, status: &v1::StatusReply) -> Self {
        Self {
            address: address.to_owned(),
            replica_id: status.replica_id.to_string(),
            cluster_id: status.cluster_id.clone(),
            version: status.version.clone(),
            role: status.role.clone(),
            term: status.term,
            leader_id: status.leader_id.to_string(),
            leader: non_empty(&status.leader_addr),
            last_log_index: status.last_log_index,
            committed_index: status.committed_index,
            applied_index: status.applied_index,
            snapshot_index: status.snapshot_index,
            purged_index: status.purged_index,
            image_index: status.image_index,
            image_refusals: status.image_refusals,
            revision: status.revision,
            cluster_clock_ms: status.cluster_clock_ms,
            members: status.members.iter().map(Member::new).collect(),
            live_jobs: status.live_jobs,
            pending_tasks: status.pending_tasks,
            leases: status.leases,
            nodes: status.nodes,
            disk_full: status.disk_full,
            digest: non_empty(&status.digest),
            digest_index: status.digest_index,
            level: status.level,
            known_level: status.known_level,
            audit_number: status.audit_number,
            audit_hash: non_empty(&status.audit_hash),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Member {
    pub replica_id: String,
    pub peer: String,
    pub api: String,
    pub voter: bool,
    pub matched_index: u64,
}

impl Member {
    pub fn new(member: &v1::Member) -> Self {
        Self {
            replica_id: member.replica_id.to_string(),
            peer: member.peer_addr.clone(),
            api: member.api_addr.clone(),
            voter: member.voter,
            matched_index: member.matched_index,
        }
    }
}

#[derive(Serialize)]
pub struct ReplicaLevel {
    pub replica_id: String,
    pub api: String,
    pub known_level: Option<u32>,
    pub cluster_level: u32,
}

impl ReplicaLevel {
    pub fn new(replica: &v1::ReplicaLevel, cluster_level: u32) -> Self {
        Self {
            replica_id: replica.replica_id.to_string(),
            api: replica.api_addr.clone(),
            known_level: replica.known_level,
            cluster_level,
        }
    }
}

/// The result of a replica's check of its own state.
#[derive(Serialize)]
pub struct Verification {
    pub replica_id: String,
    pub address: String,
    pub index: u64,
    pub revision: u64,
    pub digest: String,
    pub running_digest: String,
    pub jobs: u64,
    pub leases: u64,
    pub nodes: u64,
    pub history_jobs: u64,
    pub broken: Option<Violation>,
}

impl Verification {
    pub fn new(member: &v1::Member, reply: &v1::VerifyStateReply) -> Self {
        Self {
            replica_id: member.replica_id.to_string(),
            address: member.api_addr.clone(),
            index: reply.index,
            revision: reply.revision,
            digest: reply.digest.clone(),
            running_digest: reply.running_digest.clone(),
            jobs: reply.jobs,
            leases: reply.leases,
            nodes: reply.nodes,
            history_jobs: reply.history_jobs,
            broken: non_empty(&reply.broken).map(|invariant| Violation { invariant, detail: reply.detail.clone() }),
        }
    }
}

#[derive(Serialize)]
pub struct Violation {
    pub invariant: String,
    pub detail: String,
}
