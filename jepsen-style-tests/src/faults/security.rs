//! Faults that only a secure cluster can have: keys are lost or come back with an old disk, roles change under calls, and the CA is
//! replaced while leaders die.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use proto::{Client, v1};
use rand::RngExt;
use rand::rngs::StdRng;

use super::operational::{applied, caught_up, copied_follower};
use super::{GPUS, REPLICAS};
use crate::cluster::{Cluster, WAIT_TIMEOUT};
use crate::faults::{Injection, busy, comes_back, epoch};
use crate::verdict::Finding::{self, Violation};

/// How long a rotation may take: each replica starts twice, and each agent once.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(180);
/// The number of leaders killed during a rotation.
const DEATHS: usize = 3;
/// The person whose role changes.
const OLGA: &str = "olga";
/// The number of that user's concurrent calls.
const CALLERS: usize = 3;
/// How long a replica with the former CA's key tries to rejoin.
const REJOIN_DURATION: Duration = Duration::from_secs(3);

fn stringify(error: impl ToString) -> String {
    error.to_string()
}

async fn kill_leader(cluster: &mut Cluster) -> Result<(), Finding> {
    let (at, _) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
    cluster.kill_replica(at);
    cluster.restart_replica(at);
    Ok(())
}

// ------------------------------------------------------------------------------------------------------------- lost keys

pub async fn lose_ca_key(cluster: &mut Cluster, rng: &mut StdRng) -> Result<Injection, Finding> {
    let at = rng.random_range(0..REPLICAS);
    let file = cluster.replica_dir(at).join("ca.key");
    let key = std::fs::read(&file).map_err(stringify)?;
    cluster.kill_replica(at);
    std::fs::remove_file(&file).map_err(stringify)?;
    let (code, log) = cluster.restart_and_end(at)?;
    if code == 0 || !log.contains("ca.key") {
        return Err(Violation(format!("replica {at} has lost the CA's key, and ends with {code}:\n{log}")));
    }
    let index = applied(cluster).await?;
    cluster.restart_asking(at);
    caught_up(cluster, at, index).await?;
    if std::fs::read(&file).map_err(stringify)? != key {
        return Err(Violation(format!("replica {at} has another key of the CA than before")));
    }
    Ok(Injection { target: format!("r{at}"), took_effect: true })
}

pub async fn lose_agent_key(cluster: &mut Cluster, name: &'static str) -> Result<Injection, Finding> {
    let node = busy(cluster, name).await;
    let (epoch, file) = (epoch(cluster, node).await?, cluster.path().join(node).join("certificate.json"));
    let before = std::fs::read(&file).map_err(stringify)?;
    cluster.kill_agent(node);
    std::fs::remove_file(&file).map_err(stringify)?;
    cluster.start_agent(node, GPUS);
    comes_back(cluster, node, epoch).await.map_err(|error| format!("{error}\n{}", cluster.agent_log(node)))?;
    Ok(Injection { target: node.to_owned(), took_effect: std::fs::read(&file).map_err(stringify)? != before })
}

// ----------------------------------------------------------------------------------------------------------------- roles

/// One of Olga's calls: when it began and ended, and the reason of its refusal or nothing.
struct Call {
    began: Instant,
    ended: Instant,
    refusal: String,
    /// An attempt went to a leader that died, so a refused retry leaves the outcome unknown.
    unknown: bool,
}

/// An interval with stable permissions, and the response that every call entirely within it must get.
struct Settled {
    from: Instant,
    until: Instant,
    refusal: &'static str,
}

/// Holds a job that is held already.
async fn hold(client: &Client, job_id: u64) -> Call {
    let began = Instant::now();
    let held = client
        .hold_job(v1::SteerJobRequest {
            request_id: proto::request_id(),
            job_id,
            user: OLGA.into(),
            ..Default::default()
        })
        .await;
    let unknown = matches!(held, Err(proto::Error::Unknown(_)));
    let refusal =
        held.err().map(|error| if error.reason().is_empty() { stringify(error) } else { stringify(error.reason()) });
    Call { began, ended: Instant::now(), refusal: refusal.unwrap_or_default(), unknown }
}

async fn set_role(admin: Client, role: &str) -> Result<(), String> {
    let set = v1::SetPersonRequest { request_id: proto::request_id(), name: OLGA.into(), role: role.into() };
    admin.set_person(set).await.map(drop).map_err(stringify)
}

/// `role_kept`: an acknowledged permission change applies to every later call, whichever replica leads.
pub async fn change_roles(cluster: &mut Cluster) -> Result<Injection, Finding> {
    set_role(cluster.client(), "operator").await?;
    let (olga, token) = cluster.client_as(OLGA, "operator").await?;
    let job = cluster.submit("true", |job| job.hold = true).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..CALLERS {
        let (olga, stop) = (olga.clone(), stop.clone());
        callers.spawn(async move {
            let mut calls = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                calls.push(hold(&olga, job).await);
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            calls
        });
    }
    let (mut calls, mut times) = (Vec::new(), Vec::new());
    for (role, refusal) in [(Some("user"), "NOT_OWNER"), (Some("operator"), ""), (None, "LOGIN_NEEDED")] {
        let (admin, name) = (cluster.client(), token.clone());
        let change = tokio::spawn(async move {
            let Some(role) = role else {
                let revoke = v1::RevokeTokenRequest { request_id: proto::request_id(), name };
                return admin.revoke_token(revoke).await.map(drop).map_err(stringify);
            };
            set_role(admin, role).await
        });
        kill_leader(cluster).await?;
        change.await.map_err(stringify)??;
        let from = Instant::now();
        calls.push(hold(&olga, job).await);
        kill_leader(cluster).await?;
        calls.push(hold(&olga, job).await);
        times.push(Settled { from, until: Instant::now(), refusal });
    }
    stop.store(true, Ordering::Relaxed);
    calls.extend(callers.join_all().await.into_iter().flatten());
    cluster.cancel(job).await;
    for Settled { from, until, refusal } in times {
        let mut within = calls.iter().filter(|call| from <= call.began && call.ended <= until && !call.unknown);
        if within.clone().next().is_none() {
            return Err(format!("role_kept: no call of {OLGA} was answered while {refusal:?} was due").into());
        }
        if let Some(wrong) = within.find(|call| call.refusal != refusal) {
            return Err(Violation(format!(
                "role_kept: {OLGA} was answered {:?} where {refusal:?} was due",
                wrong.refusal
            )));
        }
    }
    Ok(Injection { target: format!("{OLGA}, {} calls", calls.len()), took_effect: true })
}

// ------------------------------------------------------------------------------------------------------------- rotations

/// Rotates the CA while killing up to `deaths` leaders, and returns how many. Old tokens must fail afterwards.
async fn rotate(cluster: &mut Cluster, deaths: usize, rng: &mut StdRng) -> Result<usize, Finding> {
    let (former, _) = cluster.client_as(OLGA, "viewer").await?;
    let mut command = cluster.begin_rotation(rng.random_range(0..REPLICAS));
    let (began, mut killed) = (Instant::now(), 0);
    while command.is_running() && began.elapsed() < ROTATION_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(rng.random_range(300..3_000))).await;
        if killed < deaths && command.is_running() {
            kill_leader(cluster).await?;
            killed += 1;
        }
    }
    let code = command.ended(Duration::ZERO).map_err(|error| format!("ares cluster rotate: {error}"))?;
    if code != 0 {
        return Err(Violation(format!("ares cluster rotate ended with {code}:\n{}", command.log_text())));
    }
    cluster.take_rotated_keys().await?;
    let former = former.with_patience(proto::Patience { call: REJOIN_DURATION, attempt: REJOIN_DURATION });
    match former.list_nodes(v1::ListNodesRequest::default()).await {
        Ok(_) => Err(Violation("a token from before a rotation still opens the cluster".to_owned())),
        Err(_) => Ok(killed),
    }
}

pub async fn rotate_while_leaders_die(cluster: &mut Cluster, rng: &mut StdRng) -> Result<Injection, Finding> {
    let killed = rotate(cluster, DEATHS, rng).await?;
    Ok(Injection { target: format!("all machines, {killed} leaders killed"), took_effect: killed > 0 })
}

/// The replica with the former CA's key learns nothing, and is replaced. The agent gets a new certificate for the new join token.
pub async fn put_back_old_keys(
    cluster: &mut Cluster,
    node: &'static str,
    rng: &mut StdRng,
) -> Result<Injection, Finding> {
    let before = epoch(cluster, node).await?;
    cluster.kill_agent_and_shims(node);
    let agents_copy = cluster.copy_of(node, "old agent")?;
    cluster.start_agent(node, GPUS);
    comes_back(cluster, node, before).await?;
    let (at, replicas_copy) = copied_follower(cluster, rng, "old").await?;
    let index = applied(cluster).await?;
    caught_up(cluster, at, index).await?;
    rotate(cluster, 0, rng).await?;

    let (before, rotated_at) = (epoch(cluster, node).await?, applied(cluster).await?);
    cluster.kill_agent_and_shims(node);
    cluster.put_back(node, &agents_copy)?;
    cluster.start_agent(node, GPUS);
    comes_back(cluster, node, before).await.map_err(|error| format!("{error}\n{}", cluster.agent_log(node)))?;

    cluster.kill_replica(at);
    cluster.put_back(&format!("r{at}"), &replicas_copy)?;
    cluster.restart_replica(at);
    let serves = cluster.serves_or_ends(at, WAIT_TIMEOUT).await?.is_none();
    if serves {
        tokio::time::sleep(REJOIN_DURATION).await;
        let has = cluster.status(at).await.map_or(0, |status| status.applied_index);
        cluster.kill_replica(at);
        if has >= rotated_at {
            return Err(Violation(format!("replica {at} has the former CA's key, and got entry {has}")));
        }
    }
    cluster.find_leader(0, WAIT_TIMEOUT).await?;
    cluster.remove_replica(at).await?;
    cluster.rejoin_replica(at).await?;
    Ok(Injection { target: format!("r{at} and {node}"), took_effect: serves })
}
