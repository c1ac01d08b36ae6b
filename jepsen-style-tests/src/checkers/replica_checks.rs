//! The replicas' invariants after faults. Each check describes its violation in readable text; none injects or repairs
//! anything.

use std::collections::BTreeMap;

use proto::{Client, v1};

use crate::cluster::Cluster;
use crate::verdict::Finding::{self, Violation};
use crate::workloads::submissions::Ack;

/// `nothing_lost`: every acknowledged job is found by a linearizable read at every running replica.
pub async fn nothing_lost(cluster: &Cluster, acks: &[Ack]) -> Result<(), Finding> {
    for at in cluster.running_replicas() {
        let found = keys(&cluster.client_at(at), "/jobs/", true, v1::ReadMode::Linearizable).await?;
        let missing: Vec<u64> =
            acks.iter().map(|ack| ack.job_id).filter(|id| !found.pairs.contains_key(&format!("/jobs/{id}"))).collect();
        if let Some(first) = missing.first() {
            return Err(Violation(format!(
                "nothing_lost: replica {at} lacks {} of {} acknowledged jobs, the first is {first}",
                missing.len(),
                acks.len()
            )));
        }
    }
    Ok(())
}

/// `request_once`: each of these submissions, sent again, answers with the same job.
pub async fn request_once(client: &Client, acks: &[Ack]) -> Result<(), Finding> {
    for ack in acks {
        let again = client.submit_job(ack.request.clone()).await;
        let again = again.map_err(|error| format!("a submission that is sent again is not answered: {error}"))?;
        if again.job_id != ack.job_id || !again.replayed {
            return Err(Violation(format!(
                "request_once: a request id that was acknowledged as job {} is job {} when it is sent again",
                ack.job_id, again.job_id
            )));
        }
    }
    Ok(())
}

/// `replicas_equal`: once they have applied the same index, all running replicas show the same keyspace, byte for byte,
/// and digests that were published at one index are one.
pub async fn replicas_equal(cluster: &Cluster, digests: &mut Digests) -> Result<(), Finding> {
    let mut first: Option<(usize, Keys)> = None;
    cluster.try_settle().await.map_err(Violation)?;
    let mut indexes = Vec::new();
    for at in cluster.running_replicas() {
        indexes.push(applied_index(cluster, at).await);
    }
    let settled_index = indexes.first().copied().flatten().filter(|first| indexes.iter().all(|it| *it == Some(*first)));
    for at in cluster.running_replicas() {
        digests.observe(cluster, at).await?;
        let found = keys(&cluster.client_at(at), "/", false, v1::ReadMode::Stale).await?;
        let Some((other, known)) = &first else {
            first = Some((at, found));
            continue;
        };
        if found.revision != known.revision {
            // If neither has applied anything since they met, they have made different changes from the same entries.
            if settled_index.is_some()
                && applied_index(cluster, *other).await == settled_index
                && applied_index(cluster, at).await == settled_index
            {
                return Err(Violation(format!(
                    "replicas_equal: after the same entries, replica {other} is at revision {}, and {at} at {}",
                    known.revision, found.revision
                )));
            }
            return Err(format!(
                "the replicas have not settled: {other} is at revision {}, {at} at {}",
                known.revision, found.revision
            )
            .into());
        }
        if let Some(key) = first_difference(&known.pairs, &found.pairs) {
            return Err(Violation(format!(
                "replicas_equal: {key} differs at revision {}: replica {other} has {:?}, replica {at} has {:?}",
                found.revision,
                known.pairs.get(&key),
                found.pairs.get(&key)
            )));
        }
    }
    Ok(())
}

async fn applied_index(cluster: &Cluster, at: usize) -> Option<u64> {
    cluster.status(at).await.ok().map(|status| status.applied_index)
}

fn first_difference(one: &BTreeMap<String, String>, other: &BTreeMap<String, String>) -> Option<String> {
    let differs = |key: &&String| one.get(*key) != other.get(*key);
    one.keys().chain(other.keys()).find(differs).cloned()
}

/// Digests by the index at which they were published, over a whole run: replicas publish at the same indexes, and a
/// replica that replays its log publishes the same again.
#[derive(Debug, Default)]
pub struct Digests {
    published: BTreeMap<u64, (usize, String)>,
}

impl Digests {
    /// Records a replica's digest. Fails if another digest was published at that index.
    pub async fn observe(&mut self, cluster: &Cluster, at: usize) -> Result<(), Finding> {
        let status = cluster.status(at).await.map_err(|error| format!("replica {at} does not answer: {error}"))?;
        if status.digest.is_empty() {
            return Ok(());
        }
        self.add(at, status.digest_index, status.digest).map_err(Violation)
    }

    fn add(&mut self, at: usize, index: u64, digest: String) -> Result<(), String> {
        let (first, known) = self.published.entry(index).or_insert_with(|| (at, digest.clone()));
        if *known == digest {
            return Ok(());
        }
        Err(format!("replicas_equal: at index {index} replica {first} published {known}, replica {at} {digest}"))
    }

    /// Indexes with a digest.
    pub fn count(&self) -> usize {
        self.published.len()
    }
}

/// Keys with values (empty without them), and the revision at which they were read.
#[derive(Debug)]
pub struct Keys {
    pub pairs: BTreeMap<String, String>,
    pub revision: u64,
}

/// All keys under a prefix, from the client's replica. Pages share one revision only while nothing changes.
pub async fn keys(client: &Client, prefix: &str, keys_only: bool, read: v1::ReadMode) -> Result<Keys, String> {
    let mut found = Keys { pairs: BTreeMap::new(), revision: 0 };
    let mut after = String::new();
    loop {
        let request = v1::GetRequest {
            key: prefix.to_owned(),
            prefix: true,
            keys_only,
            limit: 10_000,
            after: after.clone(),
            read: read as i32,
        };
        let reply = client.get(request).await.map_err(|error| format!("{prefix} can't be read: {error}"))?;
        found.revision = reply.revision;
        after = reply.kvs.last().map(|kv| kv.key.clone()).unwrap_or_default();
        // Revisions must match too.
        let shown = |kv: v1::KeyValue| (kv.key, format!("{} {} {}", kv.create_revision, kv.mod_revision, kv.value));
        found.pairs.extend(reply.kvs.into_iter().map(shown));
        if !reply.more {
            return Ok(found);
        }
    }
}

/// Jobs that a linearizable read finds.
pub async fn count_jobs(client: &Client) -> Result<usize, String> {
    Ok(keys(client, "/jobs/", true, v1::ReadMode::Linearizable).await?.pairs.len())
}

/// Gets a fresh fencing token, by acquiring and releasing a lock.
pub async fn mint_token(client: &Client) -> Result<u64, proto::Error> {
    let open = v1::OpenSessionRequest { request_id: proto::request_id(), owner: "mint".into(), ttl_ms: 60_000 };
    let session_id = client.open_session(open).await?.session_id;
    let name = format!("mint-{session_id}");
    let acquire = v1::AcquireRequest { request_id: proto::request_id(), session_id, name };
    let token = client.acquire(acquire).await?.token;
    let end = v1::EndSessionRequest { request_id: proto::request_id(), session_id };
    client.end_session(end).await?;
    Ok(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_digests_at_one_log_index_are_detected() {
        let mut digests = Digests::default();
        digests.add(0, 4_096, "a".into()).expect("the first");
        digests.add(1, 4_096, "a".into()).expect("the same");
        digests.add(1, 8_192, "b".into()).expect("another index");
        let wrong = digests.add(2, 4_096, "b".into()).expect_err("it differs");
        assert!(wrong.contains("index 4096"), "{wrong}");
        assert_eq!(digests.count(), 2);
    }

    #[test]
    fn first_difference_finds_a_missing_key_or_a_changed_value() {
        let one = BTreeMap::from([("/a".to_owned(), "1".to_owned()), ("/b".to_owned(), "2".to_owned())]);
        assert_eq!(first_difference(&one, &one.clone()), None);
        let mut other = one.clone();
        other.insert("/c".to_owned(), "3".to_owned());
        assert_eq!(first_difference(&one, &other).as_deref(), Some("/c"));
        other.remove("/c");
        other.insert("/b".to_owned(), "9".to_owned());
        assert_eq!(first_difference(&one, &other).as_deref(), Some("/b"));
    }
}
