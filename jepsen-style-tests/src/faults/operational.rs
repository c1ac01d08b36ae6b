//! Faults that people, clouds and service managers make: a directory that is copied or put back, a replica at another address, a machine
//! that is shut down in order, disks that are full everywhere or turn read-only.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use proto::v1;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::{Pid, Signal, kill_process};

use super::{GPUS, REPLICAS};
use crate::cluster::{Cluster, USER, WAIT_TIMEOUT, processes, shell_job};
use crate::faults::{Injection, busy, comes_back, epoch};
use crate::verdict::Finding::{self, Violation};

/// For how long a copied agent tries to take the place of its original.
const TAKEOVER_DURATION: Duration = Duration::from_secs(5);
const DISKS_FULL_DURATION: Duration = Duration::from_secs(3);

/// Picks a random follower.
async fn follower(cluster: &mut Cluster, rng: &mut StdRng) -> Result<usize, Finding> {
    let (leader, _) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
    Ok((leader + rng.random_range(1..REPLICAS)) % REPLICAS)
}

pub async fn caught_up(cluster: &Cluster, at: usize, index: u64) -> Result<(), String> {
    let has_all = cluster.try_until("the replica has what the others had", WAIT_TIMEOUT, async |cluster| {
        cluster.status(at).await.is_ok_and(|status| status.applied_index >= index)
    });
    has_all.await.map_err(|error| format!("replica {at}: {error}; its log:\n{}", cluster.replica_log(at)))
}

pub async fn applied(cluster: &mut Cluster) -> Result<u64, Finding> {
    let (leader, _) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
    cluster.status(leader).await.map(|status| status.applied_index).map_err(|error| error.to_string().into())
}

/// Copies a follower's directory and restarts it. Returns the follower and the copy's path.
pub async fn copied_follower(cluster: &mut Cluster, rng: &mut StdRng, name: &str) -> Result<(usize, PathBuf), Finding> {
    let at = follower(cluster, rng).await?;
    cluster.kill_replica(at);
    let copy = cluster.copy_of(&format!("r{at}"), name)?;
    cluster.restart_replica(at);
    Ok((at, copy))
}

/// Mimics a cron job that clears `*.log` on all machines. The replicas must repair their logs before they are killed.
pub async fn clear_logs(
    cluster: &mut Cluster,
    clear: impl Fn(&Path) -> std::io::Result<()>,
    is_mended: impl Fn(&Path) -> bool,
) -> Result<Injection, Finding> {
    let (_, term) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
    let mut deleted = Vec::new();
    for at in 0..REPLICAS {
        let dir = cluster.replica_dir(at).join("log");
        let entries = std::fs::read_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        deleted.extend(
            entries.flatten().map(|entry| entry.path()).filter(|path| path.extension() == Some("log".as_ref())),
        );
    }
    for path in &deleted {
        clear(path).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    // Older segments may have been purged meanwhile, so only the newest must reappear.
    let newest = |at: usize| deleted.iter().filter(|path| path.starts_with(cluster.replica_dir(at))).max();
    let newest: Vec<PathBuf> = (0..REPLICAS).filter_map(newest).cloned().collect();
    let mended =
        cluster.try_until("the logs are whole", WAIT_TIMEOUT, async |_| newest.iter().all(|path| is_mended(path)));
    mended.await?;
    (0..REPLICAS).for_each(|at| cluster.kill_replica(at));
    (0..REPLICAS).for_each(|at| cluster.restart_replica(at));
    cluster.find_leader(term, WAIT_TIMEOUT).await?;
    Ok(Injection { target: "all replicas".to_owned(), took_effect: newest.len() == REPLICAS })
}

/// A follower's directory is put back to a copy of some seconds before, while the others have everything.
pub async fn put_back_disk(cluster: &mut Cluster, rng: &mut StdRng) -> Result<Injection, Finding> {
    let (at, old) = copied_follower(cluster, rng, "old").await?;
    let copied_at = applied(cluster).await?;
    tokio::time::sleep(Duration::from_millis(rng.random_range(500..4_000))).await;
    let index = applied(cluster).await?;
    caught_up(cluster, at, index).await?;
    cluster.kill_replica(at);
    cluster.put_back(&format!("r{at}"), &old)?;
    cluster.restart_replica(at);
    caught_up(cluster, at, index).await?;
    Ok(Injection { target: format!("r{at}"), took_effect: index > copied_at })
}

/// A copy of a follower's directory starts beside it: it must end, and the original goes on.
pub async fn clone_replica(cluster: &mut Cluster, rng: &mut StdRng) -> Result<Injection, Finding> {
    let (at, dir) = copied_follower(cluster, rng, "clone").await?;
    let index = applied(cluster).await?;
    caught_up(cluster, at, index).await?;
    let code = cluster
        .replica_beside(at, &dir)
        .ended(WAIT_TIMEOUT)
        .map_err(|error| Violation(format!("a copy of replica {at} runs on: {error}")))?;
    Ok(Injection { target: format!("r{at}"), took_effect: code != 0 && cluster.replica_runs(at) })
}

/// Restarts a follower at another address, where it must count for the quorum while the other is down. Then moves it
/// back.
pub async fn move_replica(cluster: &mut Cluster, rng: &mut StdRng) -> Result<Injection, Finding> {
    let at = follower(cluster, rng).await?;
    cluster.kill_replica(at);
    let home = cluster.restart_elsewhere(at, None).await?;
    let (leader, _) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
    let other = (0..REPLICAS).find(|other| ![at, leader].contains(other)).unwrap_or(leader);
    let before = applied(cluster).await?;
    cluster.kill_replica(other);
    let goes_on = cluster.try_until("two of three go on", WAIT_TIMEOUT, async |cluster| {
        cluster.status(at).await.is_ok_and(|status| status.applied_index > before + 3)
    });
    let goes_on = goes_on.await;
    cluster.restart_replica(other);
    goes_on.map_err(|error| format!("replica {at} has moved, {other} is down: {error}"))?;
    cluster.find_leader(0, WAIT_TIMEOUT).await?;
    cluster.stop_replica(at)?;
    cluster.restart_elsewhere(at, Some(home)).await?;
    Ok(Injection { target: format!("r{at}"), took_effect: true })
}

/// A copy of an agent's directory starts under its name while the original runs.
pub async fn clone_agent(cluster: &mut Cluster, name: &'static str) -> Result<Injection, Finding> {
    let node = busy(cluster, name).await;
    let before = epoch(cluster, node).await?;
    let dir = cluster.copy_of(node, &format!("{node}-clone"))?;
    let mut clone = cluster.agent_beside(node, &dir, GPUS);
    tokio::time::sleep(TAKEOVER_DURATION).await;
    let log = clone.log_text();
    clone.kill();
    let below = format!("{}/", dir.display());
    for pid in processes(|args| args.iter().any(|arg| arg.starts_with(&below))) {
        let _ = kill_process(pid, Signal::KILL);
    }
    if epoch(cluster, node).await? != before {
        return Err(Violation(format!("a copy of {node} took its place:\n{log}")));
    }
    Ok(Injection { target: node.to_owned(), took_effect: true })
}

/// Sends SIGTERM to a node's agent, shims and jobs at once, as a shutdown or a service manager does.
pub async fn shut_down(cluster: &mut Cluster, name: &'static str, rng: &mut StdRng) -> Result<Injection, Finding> {
    let node = busy(cluster, name).await;
    let epoch = epoch(cluster, node).await?;
    let shims = cluster.shims(node);
    let all = descendants(&shims);
    cluster.signal_agent(node, Signal::TERM);
    for pid in &all {
        let _ = kill_process(*pid, Signal::TERM);
    }
    tokio::time::sleep(Duration::from_millis(rng.random_range(100..4_000))).await;
    for pid in cluster.shims(node) {
        let _ = kill_process(pid, Signal::KILL);
    }
    cluster.kill_agent(node);
    cluster.start_agent(node, GPUS);
    comes_back(cluster, node, epoch).await?;
    Ok(Injection { target: node.to_owned(), took_effect: !shims.is_empty() })
}

/// These processes and all their descendants.
fn descendants(of: &[Pid]) -> Vec<Pid> {
    let parent = |pid: Pid| -> Option<Pid> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        Pid::from_raw(stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()?)
    };
    let all: Vec<(Pid, Option<Pid>)> = processes(|_| true).into_iter().map(|pid| (pid, parent(pid))).collect();
    let mut found = of.to_vec();
    let mut next = 0;
    while next < found.len() {
        let above = found[next];
        found.extend(
            all.iter().filter(|(pid, parent)| *parent == Some(above) && !of.contains(pid)).map(|(pid, _)| *pid),
        );
        next += 1;
    }
    found
}

/// Fills every replica's disk. Nothing may be acknowledged, and the cluster must resume once there is space.
pub async fn fill_all_disks(cluster: &mut Cluster) -> Result<Injection, Finding> {
    std::thread::scope(|scope| {
        let disks = (0..REPLICAS).map(|at| cluster.disk(at));
        let fills: Vec<_> = disks.map(|disk| scope.spawn(|| disk.fill())).collect();
        fills.into_iter().try_for_each(|fill| fill.join().unwrap_or_else(|_| Err("a disk can't be filled".to_owned())))
    })?;
    tokio::time::sleep(DISKS_FULL_DURATION).await;
    let mut full = 0;
    for at in 0..REPLICAS {
        full += usize::from(!cluster.replica_runs(at) || cluster.status(at).await.is_ok_and(|status| status.disk_full));
    }
    for at in 0..REPLICAS {
        cluster.disk(at).empty()?;
    }
    for at in 0..REPLICAS {
        cluster.revive_replica(at);
    }
    let room = cluster.try_until("all replicas have space again", WAIT_TIMEOUT, async |cluster| {
        for at in 0..REPLICAS {
            if !cluster.status(at).await.is_ok_and(|status| !status.disk_full) {
                return false;
            }
        }
        true
    });
    room.await?;
    Ok(Injection { target: "all replicas".to_owned(), took_effect: full == REPLICAS })
}

/// The kernel turns the leader's file system read-only, as after an error of the disk: the replica says so and stops, another one leads.
pub async fn turn_disk_read_only(cluster: &mut Cluster) -> Result<Injection, Finding> {
    /// The exit code after a Rust panic.
    const PANICKED: i32 = 101;
    let (at, term) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
    cluster.disk(at).turn_read_only()?;
    let ended = cluster.replica_ended(at);
    let repaired = cluster.disk(at).repair();
    let next = cluster.find_leader(term, WAIT_TIMEOUT).await;
    repaired?;
    let (code, log) = (ended?, cluster.replica_log(at));
    if code == PANICKED || code == 0 {
        return Err(Violation(format!("replica {at} ended with {code} on a read-only disk:\n{log}")));
    }
    next?;
    cluster.restart_replica(at);
    Ok(Injection { target: format!("r{at}"), took_effect: true })
}

/// Submits a job that spans several packets. It must be acknowledged, even if that takes a leader change.
pub async fn submit_large(cluster: &Cluster) -> Result<(), String> {
    let mut job = shell_job("true");
    let body = job.body.get_or_insert_default();
    body.env.insert("PADDING".to_owned(), "x".repeat(8 << 10));
    let request = v1::SubmitJobRequest::new(job, USER);
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match cluster.client().submit_job(request.clone()).await {
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() >= deadline => return Err(format!("no large job is accepted: {error}")),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}
