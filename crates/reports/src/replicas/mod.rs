//! How the replicas are doing, for `ares cluster status` and the dashboard. Each is asked itself, since the others cannot
//! tell whether it is down.

pub mod quorum;

use std::time::Duration;

use proto::{Client, Error, Patience, reason, v1};

/// By address.
pub type StatusReplies = [(String, Result<v1::StatusReply, Error>)];

/// Asks the replicas at `addresses`, and all that they name. `is_led` tells whether a majority answers a read: without one,
/// a replica goes on naming a leader that has died.
pub async fn survey(
    client: &Client,
    addresses: Vec<String>,
    call_timeout: Duration,
    is_led: impl Future<Output = bool>,
) -> Box<StatusReplies> {
    let mut found = all_statuses(client, addresses, call_timeout).await;
    // Behind a shared address, the replicas' own addresses may be unreachable and would use up the read's timeout.
    found.iter().filter(|(_, reply)| reply.is_err()).for_each(|(address, _)| client.found_silent(address));
    if quorum::has_leader_by_hearsay(&found) {
        if is_led.await {
            ask_again(client, &mut found, call_timeout).await;
        } else {
            quorum::forget_leader(&mut found);
        }
    }
    found.into()
}

/// A replica's role, or else DOWN, REFUSES or NO MEMBER, and a remark, which may be empty.
pub fn role_and_note(address: &str, reply: &Result<v1::StatusReply, Error>, found: &StatusReplies) -> (String, String) {
    let (role, note) = match reply {
        Ok(status) => (status.role.as_str(), note_on(status, found).to_owned()),
        Err(_) if !is_member(address, found) => {
            ("NO MEMBER", "no replica of the cluster has this address: remove it from --server".to_owned())
        }
        Err(error) if is_refused(error) => ("REFUSES", error.to_string()),
        Err(Error::Unreachable(why)) => ("DOWN", why.clone()),
        Err(error) => ("DOWN", error.to_string()),
    };
    (role.to_owned(), note)
}

fn note_on(status: &v1::StatusReply, found: &StatusReplies) -> &'static str {
    if quorum::newest(found).is_some_and(|newest| newest.cluster_id != status.cluster_id) {
        "OTHER CLUSTER"
    } else if is_from_before(status, found) {
        "belongs to the group before the recovery: stop it and delete its directory"
    } else if status.disk_full {
        "DISK FULL: it resumes automatically once you free some space"
    } else if status.role == "LEADER" && !quorum::is_at_work(found) {
        "has no quorum"
    } else {
        ""
    }
}

/// A replica that does not answer counts as down only if it belongs to the group.
pub fn is_member(address: &str, found: &StatusReplies) -> bool {
    let members = quorum::newest(found).map(|reply| reply.members.as_slice()).unwrap_or_default();
    members.is_empty() || members.iter().any(|member| member.api_addr == address)
}

/// A paragraph for each thing that is wrong with the group.
pub fn warnings(found: &StatusReplies, is_secure: bool) -> Vec<String> {
    let mut warnings = quorum::foreign_cluster_warnings(found, is_secure);
    warnings.extend(quorum::warning(found, is_secure));
    warnings.extend(quorum::absent_learners(found));
    warnings
}

/// Fetches one replica's own status.
pub async fn status_of(timeout: Duration, client: &Client, address: &str) -> Result<v1::StatusReply, Error> {
    let client = client.with_patience(Patience { call: timeout, attempt: timeout });
    let transport = client.transport(address)?;
    let call = async {
        let answer = v1::cluster_client::ClusterClient::new(transport).status(v1::StatusRequest {}).await;
        answer.inspect(|answer| client.note_ca(address, answer.metadata()))
    };
    answer_of(address, timeout, call).await
}

/// The answer of one replica, without retries at others.
pub async fn answer_of<T>(
    address: &str,
    within: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, Error> {
    match tokio::time::timeout(within, call).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(proto::Failure::from(status).into()),
        Err(_) => Err(Error::Unreachable(format!("{address} did not answer"))),
    }
}

/// The read may have waited for an election, so the replicas that answered may name another leader now.
async fn ask_again(client: &Client, found: &mut StatusReplies, call_timeout: Duration) {
    for (address, reply) in found.iter_mut().filter(|(_, reply)| reply.is_ok()) {
        *reply = status_of(call_timeout, client, address).await;
    }
}

async fn all_statuses(
    client: &Client,
    mut addresses: Vec<String>,
    call_timeout: Duration,
) -> Vec<(String, Result<v1::StatusReply, Error>)> {
    let mut found = Vec::new();
    let mut at = 0;
    let mut is_encrypted = client.is_encrypted();
    while at < addresses.len() {
        // All known replicas are asked at once, so a slow or silent one delays no other.
        let queries: Vec<_> = addresses[at..]
            .iter()
            .map(|address| {
                let client = client.clone();
                let address = address.clone();
                tokio::spawn(async move { (status_of(call_timeout, &client, &address).await, address) })
            })
            .collect();
        at = addresses.len();
        for query in queries {
            let Ok((reply, address)) = query.await else { continue };
            if let Ok(reply) = &reply {
                let more = reply.members.iter().map(|member| member.api_addr.clone());
                addresses.extend(more.filter(|address| !addresses.contains(address)).collect::<Vec<_>>());
            }
            found.push((address, reply));
        }
        if !std::mem::replace(&mut is_encrypted, client.is_encrypted()) && is_encrypted {
            // The local replica has supplied the CA, so the others are now reachable over TLS.
            for (address, reply) in found.iter_mut().filter(|(_, reply)| wants_tls(reply)) {
                *reply = status_of(call_timeout, client, address).await;
            }
        }
        if at == addresses.len() && found.iter().all(|(_, reply)| reply.is_err()) {
            // No replica answers: ask those that an earlier command learned.
            let others = client.servers().into_iter().filter(|other| !addresses.contains(other));
            addresses.extend(others.collect::<Vec<_>>());
        }
    }
    found
}

/// Whether the server responded but rejected this client.
pub fn is_refused(error: &Error) -> bool {
    matches!(error, Error::Refused { .. }) || trust::is_permanent_error(&error.to_string())
}

fn wants_tls(reply: &Result<v1::StatusReply, Error>) -> bool {
    reply.as_ref().is_err_and(|error| error.reason() == reason::TLS_NEEDED.name)
}

/// Whether the cluster went on as another group without this replica: restored from a backup, or recovered from a
/// survivor.
pub fn is_from_before(status: &v1::StatusReply, found: &StatusReplies) -> bool {
    let replies = found.iter().filter_map(|(_, reply)| reply.as_ref().ok());
    let mut later = replies
        .filter(|other| other.cluster_id == status.cluster_id && other.incarnation > status.incarnation)
        .filter(|other| !other.members.is_empty())
        .peekable();
    // A replica that is still joining has no members.
    !status.members.is_empty()
        && later.peek().is_some()
        && later.all(|other| other.members.iter().all(|member| member.replica_id != status.replica_id))
}
