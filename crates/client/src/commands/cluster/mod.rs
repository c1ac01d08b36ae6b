//! `ares cluster`: the Raft group.

mod ca_rotation;
mod leases;
pub mod restore_hold;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use api_model::view;
use proto::{Client, Patience, Secret, names, v1};
pub use reports::replicas::quorum;
use reports::replicas::{self, StatusReplies, is_from_before, is_refused};

use crate::connect::calls::{STATUS_TIMEOUT, leader_status};
use crate::connect::{address, client, client_with_token, runtime, servers, timeout};
use crate::exit::{CONFLICT, FAILURE, Failure, Outcome, UNAVAILABLE};
use crate::global::Global;
use crate::output::{self, Row};

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Show each replica's role, term, log indexes and disk usage
    Status {
        /// For monitoring: exit with 6 if jobs cannot be submitted, or 1 if a replica is missing or its disk is full
        #[arg(long)]
        check: bool,
        /// Number of voting replicas that --check expects [default: 3]
        #[arg(long, value_name = "N", requires = "check")]
        replicas: Option<usize>,
    },
    /// List the replicas, as seen by the leader
    Members,
    /// Add a replica as a learner; it becomes a voter once it has caught up
    Add {
        /// ID of the new replica, as printed by `ares server`
        id: u64,
        /// The replica's address for other replicas (Raft)
        #[arg(long, value_name = "HOST:PORT")]
        peer: String,
        /// The replica's address for clients and agents
        #[arg(long, value_name = "HOST:PORT")]
        api: String,
        /// The cluster's join token, from a replica's DIR/env
        #[arg(long, env = "ARES_JOIN_TOKEN", hide_env_values = true, default_value = "", hide_default_value = true)]
        join_token: Secret,
    },
    /// Promote a learner to a voter
    Promote {
        /// Replica ID or address, as shown by `ares cluster members`
        #[arg(value_name = "REPLICA")]
        id: String,
    },
    /// Remove a replica, unless that would leave the others without a quorum
    Remove {
        /// Replica ID or address, as shown by `ares cluster members`
        #[arg(value_name = "REPLICA")]
        id: String,
    },
    /// Show the cluster's feature level and what each replica supports, or raise it after upgrading all replicas
    Level {
        /// New feature level; afterwards you cannot downgrade to a release that does not support it
        #[arg(value_name = "N")]
        to: Option<u32>,
    },
    /// Convert a running open cluster to a secure one; run it again at any time to resume
    Secure {
        #[command(flatten)]
        args: ca_rotation::Args,
        /// Complete the conversion: reject unencrypted connections from other hosts
        #[arg(long)]
        finish: bool,
    },
    /// Replace a secure cluster's CA and join token and revoke the old ones; run it again to resume if interrupted
    Rotate(ca_rotation::Args),
    /// Extend the leases of running jobs so that they survive a longer outage, such as replica maintenance
    ExtendLeases {
        /// Lease duration for the rest of their run: up to 24h, or `unlimited`
        #[arg(value_name = "TIME")]
        time: String,
    },
    /// Transfer leadership to the given replica, or to any that is up to date
    Transfer {
        /// Replica ID or address, as shown by `ares cluster members`
        #[arg(value_name = "REPLICA")]
        id: Option<String>,
    },
}

pub fn run(verb: Verb, global: Global) -> Outcome {
    let members = match verb {
        Verb::Status { check, replicas } => {
            return status(&global, check.then_some(replicas.unwrap_or(MIN_REDUNDANT_VOTERS)));
        }
        Verb::Level { to } => return level(&global, to.unwrap_or_default()),
        Verb::Secure { args, finish } => return ca_rotation::secure(args, finish, &global),
        Verb::Rotate(args) => return ca_rotation::rotate(args, &global),
        Verb::ExtendLeases { time } => return leases::extend(&time, &global),
        Verb::Members => {
            let client = client(&global)?;
            runtime()?.block_on(leader_status(&client))?.members
        }
        Verb::Add { id, peer, api, join_token } => {
            let client = client_with_token(&global, &join_token)?;
            let request = v1::AddReplicaRequest {
                replica_id: id,
                peer_addr: address(&peer)?,
                api_addr: address(&api)?,
                version: env!("CARGO_PKG_VERSION").to_owned(),
            };
            runtime()?.block_on(client.add_replica(request))?.members
        }
        Verb::Promote { id } => {
            let (replica_id, client) = (id_of(&global, &id)?, client(&global)?);
            runtime()?.block_on(client.promote_replica(v1::ReplicaRequest { replica_id }))?.members
        }
        Verb::Remove { id } => {
            let (replica_id, client) = (known(&global, &id)?, client(&global)?);
            let left = runtime()?.block_on(client.remove_replica(v1::ReplicaRequest { replica_id }))?.members;
            quorum::of_few(&left, client.is_encrypted()).iter().for_each(|warning| eprintln!("{warning}"));
            left
        }
        Verb::Transfer { id } => transfer(&global, id.map_or(Ok(0), |id| id_of(&global, &id))?)?,
    };
    print_members(&members, global.output);
    Ok(ExitCode::SUCCESS)
}

fn level(global: &Global, to: u32) -> Outcome {
    let client = client(global)?;
    let reply = runtime()?.block_on(client.level(v1::LevelRequest { level: to }))?;
    if to > 0 && to < reply.level {
        let what = format!("the cluster uses level {}, and the feature level cannot be lowered", reply.level);
        return Err(
            Failure::new(CONFLICT, what).advise("to downgrade, restore a backup taken before the level was raised")
        );
    }
    let rows = reply.replicas.iter().map(|replica| {
        let knows = replica.known_level.map_or("DOWN".to_owned(), |level| level.to_string());
        Row {
            name: replica.replica_id.to_string(),
            cells: vec![replica.replica_id.to_string(), replica.api_addr.clone(), knows, reply.level.to_string()],
            json: view::to_json(view::ReplicaLevel::new(replica, reply.level)),
        }
    });
    output::rows(global.output, &["REPLICA", "API", "KNOWS", "CLUSTER USES"], rows.collect());
    if to > 0 {
        eprintln!("The cluster uses level {}. Replicas that do not support it can no longer join.", reply.level);
    }
    if !reply.changes.is_empty() {
        eprintln!(
            "{}",
            if to == u32::from(vocabulary::release::LEVEL) {
                "This has changed:"
            } else {
                "The next level will change:"
            }
        );
        reply.changes.iter().for_each(|change| eprintln!("  {change}"));
    }
    if !reply.users_at_quota.is_empty() {
        eprintln!(
            "The stored files of these users have reached the quota, so their new jobs wait: {}. They can delete files \
             with ares rm, or you can raise it with ares policy set --checkpoint-quota.",
            reply.users_at_quota.join(", ")
        );
    }
    let newest = reply.replicas.iter().map(|replica| replica.known_level).min().flatten();
    if let Some(newest) = newest.filter(|newest| *newest > reply.level) {
        eprintln!(
            "Every replica supports level {newest}. Enable it with ares cluster level {newest}; after that, \
             replicas cannot be downgraded."
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// The member with this id or address. The group accepts the removal of an id that is no member, so that a removal can
/// be repeated after a lost answer; so a mistyped id must be caught here.
fn known(global: &Global, id: &str) -> Result<u64, Failure> {
    let client = client(global)?;
    named(&runtime()?.block_on(leader_status(&client))?.members, id)
}

/// A host without a port names its replica, if only one is there.
fn named(members: &[v1::Member], id: &str) -> Result<u64, Failure> {
    let is_meant =
        |member: &&v1::Member| member.replica_id.to_string() == id || member.api_addr == id || member.peer_addr == id;
    if let Some(member) = members.iter().find(is_meant) {
        return Ok(member.replica_id);
    }
    let host = id.trim_matches(['[', ']']);
    let is_there =
        |member: &&v1::Member| [&member.api_addr, &member.peer_addr].iter().any(|at| names::host(at) == host);
    match members.iter().filter(is_there).collect::<Vec<_>>()[..] {
        [member] => Ok(member.replica_id),
        [] => Err(Failure::new(CONFLICT, format!("replica {id} is not a member"))
            .advise("ares cluster members lists ids and addresses")),
        _ => Err(Failure::new(CONFLICT, format!("several replicas are at {id}"))
            .advise("specify its id or HOST:PORT; see ares cluster members")),
    }
}

/// The id itself, or that of the member with this address.
fn id_of(global: &Global, id: &str) -> Result<u64, Failure> {
    id.parse().or_else(|_| known(global, id))
}

/// Transfers leadership to `replica_id`, or to any replica if it is 0.
fn transfer(global: &Global, replica_id: u64) -> Result<Vec<v1::Member>, Failure> {
    let client = client(global)?;
    runtime()?.block_on(async {
        let members = client.transfer_leader(v1::ReplicaRequest { replica_id }).await?.members;
        // Only the new leader knows the matched indexes. The transfer has succeeded even if this query fails.
        let Some(now) = new_leader_status(&client).await else {
            return Ok(members);
        };
        eprintln!("The replica at {} is the leader.", now.leader_addr);
        Ok(now.members)
    })
}

/// Right after a transfer, a replica may know no leader or still name the old one. If the new leader can't be reached in
/// time, this returns another replica's status.
async fn new_leader_status(client: &Client) -> Option<v1::StatusReply> {
    const POLL_INTERVAL: Duration = Duration::from_millis(50);
    let deadline = Instant::now() + QUORUM_TIMEOUT;
    loop {
        let status = leader_status(client).await.ok()?;
        let has_replicated = |member: &v1::Member| member.replica_id == status.leader_id && member.matched_index > 0;
        if status.members.iter().any(has_replicated) || Instant::now() >= deadline {
            return Some(status).filter(|status| !status.leader_addr.is_empty());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// With fewer voters, losing one stops the cluster.
const MIN_REDUNDANT_VOTERS: usize = 3;

/// The status of every replica that any answering replica names. Each is asked directly, so this works without a
/// quorum. `wanted`: how many should vote, for a check.
fn status(global: &Global, wanted: Option<usize>) -> Outcome {
    let first = client(global)?;
    let named = servers(global)?;
    let call_timeout = timeout(global).min(STATUS_TIMEOUT);
    let found = runtime()?.block_on(replicas::survey(&first, named, call_timeout, is_led(&first, call_timeout)));
    let answered = found.iter().filter(|(_, reply)| reply.is_ok()).count();
    let heads = ["ADDRESS", "ROLE", "TERM", "COMMITTED", "APPLIED", "REVISION", "JOBS", "NODES", "NOTE"];
    output::rows(
        global.output,
        &heads,
        found.iter().map(|(address, reply)| status_row(address, reply, &found)).collect(),
    );
    if answered == 0 {
        let refused = found.iter().filter_map(|(_, reply)| reply.as_ref().err()).find(|error| is_refused(error));
        return Err(refused.map_or_else(|| Failure::no_replica("no replica answered"), |error| error.clone().into()));
    }
    let is_secure = first.is_encrypted();
    let few = wanted.and_then(|wanted| quorum::fewer_than(wanted, &found, is_secure));
    replicas::warnings(&found, is_secure).iter().chain(&few).for_each(|warning| eprintln!("{warning}"));
    let is_old = |(_, reply): &(_, Result<_, _>)| reply.as_ref().is_ok_and(|status| is_from_before(status, &found));
    let is_whole = || quorum::is_whole(&found) && few.is_none() && !found.iter().any(is_old);
    Ok(match wanted {
        Some(_) if !quorum::is_at_work(&found) => ExitCode::from(UNAVAILABLE),
        Some(_) if !is_whole() => ExitCode::from(FAILURE),
        _ => ExitCode::SUCCESS,
    })
}

/// Whether a majority answers a read. Without a majority a replica goes on naming a leader that has died.
async fn is_led(client: &Client, call_timeout: Duration) -> bool {
    let call_timeout = call_timeout.min(QUORUM_TIMEOUT);
    let client = client.with_patience(Patience { call: call_timeout, attempt: call_timeout });
    client.get_policy(v1::GetPolicyRequest::default()).await.is_ok()
}

/// How long a majority has to answer: longer than an election takes.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

fn status_row(address: &str, reply: &Result<v1::StatusReply, proto::Error>, found: &StatusReplies) -> Row {
    let (role, note) = replicas::role_and_note(address, reply, found);
    let mut cells = vec![address.to_owned(), role];
    let json = match reply {
        Ok(status) => {
            let v1::StatusReply { term, committed_index, applied_index, revision, live_jobs, nodes, .. } = status;
            cells.extend([term, committed_index, applied_index, revision, live_jobs, nodes].map(u64::to_string));
            view::to_json(view::ReplicaStatus::new(address, status))
        }
        Err(error) => {
            cells.resize(8, String::new());
            let member = replicas::is_member(address, found);
            serde_json::json!({ "address": address, "role": "DOWN", "member": member, "error": error.to_string() })
        }
    };
    cells.push(note);
    Row { name: address.to_owned(), cells, json }
}

fn print_members(members: &[v1::Member], format: output::Format) {
    let rows = members.iter().map(|member| Row {
        name: member.replica_id.to_string(),
        cells: vec![
            member.replica_id.to_string(),
            if member.voter { "voter" } else { "learner" }.to_owned(),
            member.api_addr.clone(),
            member.peer_addr.clone(),
            // Only the leader knows it, and only for members that it has heard.
            if member.matched_index == 0 { String::new() } else { member.matched_index.to_string() },
        ],
        json: view::to_json(view::Member::new(member)),
    });
    output::rows(format, &["REPLICA", "KIND", "API", "RAFT", "MATCHED"], rows.collect());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_is_named_by_its_id_its_address_or_its_host() {
        let member = |replica_id, api_addr: &str| v1::Member {
            replica_id,
            api_addr: api_addr.to_owned(),
            peer_addr: api_addr.replace(":7401", ":7400"),
            ..Default::default()
        };
        let members =
            [member(1, "10.0.0.1:7401"), member(2, "[fd99::2]:7401"), member(3, "gpu3:1"), member(4, "gpu3:2")];
        for (id, meant) in
            [("2", 2), ("10.0.0.1:7400", 1), ("10.0.0.1", 1), ("fd99::2", 2), ("[fd99::2]", 2), ("gpu3:2", 4)]
        {
            assert_eq!(named(&members, id).map_err(|failure| failure.message), Ok(meant), "{id}");
        }
        assert!(named(&members, "gpu3").is_err_and(|failure| failure.message == "several replicas are at gpu3"));
        assert!(named(&members, "5").is_err_and(|failure| failure.message == "replica 5 is not a member"));
    }

    #[test]
    fn only_a_replica_left_out_of_a_cluster_recovery_counts_as_outdated() {
        let status = |replica_id, incarnation, members: &[u64]| v1::StatusReply {
            replica_id,
            incarnation,
            members: members.iter().map(|id| v1::Member { replica_id: *id, ..Default::default() }).collect(),
            ..Default::default()
        };
        let [old, new, learner, joins] =
            [status(1, 0, &[1, 2]), status(9, 1, &[9, 8]), status(8, 0, &[1]), status(5, 0, &[])];
        let found = [&old, &new, &learner, &joins].map(|status| (String::new(), Ok(status.clone())));
        let outdated = [&old, &new, &learner, &joins].map(|status| is_from_before(status, &found));
        assert_eq!(outdated, [true, false, false, false]);
    }
}
