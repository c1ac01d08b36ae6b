//! The fault kinds and their injection: the target, the duration, and whether the fault took effect. The nemesis
//! scenario orders them and checks the outcome.

pub mod file_damage;
pub mod operational;
pub mod resources;
pub mod security;

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::{Pid, Signal, kill_process};

use crate::cluster::disk::Disk;
use crate::cluster::network::{CLIENTS, Link, Network};
use crate::cluster::{Cluster, WAIT_TIMEOUT};
use crate::verdict::Finding::{self, Violation};
use file_damage::{Damage, Outcome};

pub(crate) const REPLICAS: usize = 3;
/// Simulated machines, so that the real one's cores don't bound the jobs.
pub(crate) const NODES: [&str; 3] = ["n1", "n2", "n3"];
pub(crate) const GPUS: &str = "sim:rtx4090x8";
/// The shortest lease, which all jobs use. A node that is silent for this long plus a margin loses its jobs.
pub(crate) const LEASE_TTL: Duration = Duration::from_secs(10);

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Fault {
    /// The leader is killed -9 and started again
    KillLeader,
    /// Any replica is killed -9 and started again
    KillReplica,
    /// All replicas are killed -9 at once and started again
    KillAll,
    /// The leader is stopped (SIGSTOP) until another leads, then goes on
    FreezeLeader,
    /// The leader ends in order (SIGTERM) and is started again
    RestartLeader,
    /// An agent is killed -9 and started again
    KillAgent,
    /// An agent and its shims are killed -9, the agent is started again
    KillAgentAndShims,
    /// The power of an agent's machine fails: agent, shims and jobs are gone, and what its disk had not synced
    AgentPowerCut,
    /// An agent is stopped (SIGSTOP) past its leases, then goes on
    FreezeAgent,
    /// Agent, shims and jobs of a machine are asked to end at once (SIGTERM), as a shutdown does
    ShutDown,
    /// A copy of an agent's directory is started under its name, while the original runs
    CloneAgent,
    /// The replicas are stopped in order (SIGTERM) and started again, one after the other
    RollingRestart,
    /// One replica and one agent are parted from all others
    Halves,
    /// The leader is parted from all others
    IsolateLeader,
    /// What others send to the leader is lost, what it sends arrives; or the other way round
    OneWay,
    /// The leader and one follower do not reach each other; the third reaches both
    Bridge,
    /// An agent is parted from the leader past its leases, and reaches the followers
    AgentSeesFollowers,
    /// The clients reach only the leader, which is parted from all others
    ClientsSeeOldLeader,
    /// Packets among replicas wait up to 60 ms, each its own time, and overtake each other
    DelayAndReorder,
    /// Each twentieth packet of any link is lost
    Loss,
    /// 64 KiB a second between replicas
    TinyBandwidth,
    /// Packets over 1,000 bytes from and to the leader get lost among the replicas
    SmallPackets,
    /// Each fsync of the leader takes 0.4 s longer
    SlowFsync,
    /// The leader's fsyncs fail: it must stop, and nothing it acknowledged is lost
    FailingFsync,
    /// The leader's disk is full for a while
    FullDisk,
    /// All replicas' disks are full for a while
    FullDisks,
    /// The leader's file system turns read-only: it must stop with a reason
    ReadOnlyDisk,
    /// A follower's directory is put back to a copy of some seconds before
    OldDisk,
    /// Another program deletes the log of all replicas, which then lose their power
    DeletedLogs,
    /// Another program empties the log of all replicas, which go on from snapshots and then lose their power
    EmptiedLogs,
    /// A copy of a follower's directory is started beside it: it must end
    CloneReplica,
    /// A follower comes back at another address while the other one goes down
    MoveReplica,
    /// A replica is taken out of the group, alive or dead, and joins it again with an empty directory
    ReplaceReplica,
    /// Files of a replica are damaged while it is down: it must refuse them or have them from elsewhere
    DamagedFiles,
    /// A replica has no memory left but what it has, and less
    MemoryLimit,
    /// A replica can open nothing any more for a while
    DescriptorLimit,
    /// The leader's wall clock leaps by an hour and returns
    WallClock,
    /// The leader's clocks run 0.9 % too fast or too slow
    ClockRate,
    /// Secure cluster: a replica loses the CA's key; it must not start without, and gets it from another one
    LoseCaKey,
    /// Secure cluster: an agent loses its key while its jobs run, and comes back with another one
    LoseAgentKey,
    /// Secure cluster: an operator becomes a user and an operator again, and loses her token, while she calls and the leader dies
    ChangeRoles,
    /// Secure cluster: it gets another CA and join token while its leaders are killed
    Rotate,
    /// Secure cluster: a replica and an agent are put back to copies from before a rotation
    OldKeys,
}

impl Fault {
    /// All faults that apply to an open cluster.
    pub fn all() -> Vec<Self> {
        Self::value_variants().iter().copied().filter(|fault| !fault.needs_secure_cluster()).collect()
    }

    /// The faults that need a secure cluster.
    pub fn of_secure() -> Vec<Self> {
        vec![Fault::LoseCaKey, Fault::LoseAgentKey, Fault::ChangeRoles, Fault::Rotate, Fault::OldKeys]
    }

    pub fn needs_secure_cluster(self) -> bool {
        Self::of_secure().contains(&self)
    }

    /// The fault's name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// What the test machine must provide to inject this fault.
    pub fn needs(self) -> Option<Prerequisite> {
        match self {
            Fault::Halves
            | Fault::IsolateLeader
            | Fault::OneWay
            | Fault::Bridge
            | Fault::AgentSeesFollowers
            | Fault::ClientsSeeOldLeader
            | Fault::DelayAndReorder
            | Fault::Loss
            | Fault::TinyBandwidth
            | Fault::SmallPackets => Some(Prerequisite::Network),
            Fault::SlowFsync | Fault::FailingFsync => Some(Prerequisite::Strace),
            Fault::FullDisk | Fault::FullDisks | Fault::ReadOnlyDisk | Fault::AgentPowerCut => Some(Prerequisite::Disk),
            Fault::MemoryLimit => Some(Prerequisite::MemoryGroup),
            Fault::WallClock | Fault::ClockRate => Some(Prerequisite::Clocks),
            _ => None,
        }
    }

    /// The degraded link, if the cluster keeps working under this fault so that another can be injected on top.
    pub fn condition(self) -> Option<Link> {
        match self {
            Fault::DelayAndReorder => Some(Link { delay: Duration::from_millis(60), ..Link::default() }),
            Fault::Loss => Some(Link { loss: 0.05, ..Link::default() }),
            Fault::TinyBandwidth => Some(Link { rate: Some(64 << 10), ..Link::default() }),
            _ => None,
        }
    }

    /// Whether the fault always ends the attempts on its target node.
    pub fn ends_attempts(self) -> bool {
        matches!(
            self,
            Fault::KillAgentAndShims
                | Fault::AgentPowerCut
                | Fault::FreezeAgent
                | Fault::ShutDown
                | Fault::AgentSeesFollowers
        )
    }

    /// Whether the fault targets the replicas' own file systems.
    pub fn strikes_disks(self) -> bool {
        matches!(self, Fault::FullDisk | Fault::FullDisks | Fault::ReadOnlyDisk)
    }
}

/// What a fault needs of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prerequisite {
    Network,
    Strace,
    Disk,
    MemoryGroup,
    Clocks,
}

impl Prerequisite {
    /// Checks that this machine meets the prerequisite.
    pub fn available(self) -> Result<(), String> {
        match self {
            Prerequisite::Network => Network::available(),
            Prerequisite::Disk => Disk::available(),
            Prerequisite::MemoryGroup => resources::memory_available(),
            Prerequisite::Clocks => resources::clocks_available(),
            Prerequisite::Strace => {
                let status = Command::new("strace").arg("-V").stdout(Stdio::null()).stderr(Stdio::null()).status();
                status.map(|_| ()).map_err(|error| format!("strace: {error}"))
            }
        }
    }
}

pub struct Injection {
    pub target: String,
    pub took_effect: bool,
}

/// Injects one fault and heals it. Fails if it could not be injected, or the cluster did not recover.
pub async fn inject_fault(cluster: &mut Cluster, fault: Fault, rng: &mut StdRng) -> Result<Injection, Finding> {
    let away = Duration::from_millis(rng.random_range(0..2_500));
    let node = NODES[rng.random_range(0..NODES.len())];
    match fault {
        Fault::KillLeader => {
            let (at, term) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
            cluster.kill_replica(at);
            cluster.find_leader(term, WAIT_TIMEOUT).await?;
            cluster.restart_replica(at);
            Ok(Injection { target: format!("r{at}"), took_effect: true })
        }
        Fault::KillReplica => {
            let at = rng.random_range(0..REPLICAS);
            cluster.kill_replica(at);
            tokio::time::sleep(away).await;
            cluster.restart_replica(at);
            Ok(Injection { target: format!("r{at}"), took_effect: true })
        }
        Fault::KillAll => {
            let (_, term) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
            (0..REPLICAS).for_each(|at| cluster.kill_replica(at));
            tokio::time::sleep(away).await;
            (0..REPLICAS).for_each(|at| cluster.restart_replica(at));
            cluster.find_leader(term, WAIT_TIMEOUT).await?;
            Ok(Injection { target: "all replicas".to_owned(), took_effect: true })
        }
        Fault::FreezeLeader => {
            let (at, term) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
            cluster.signal_replica(at, Signal::STOP);
            let next = cluster.find_leader(term, WAIT_TIMEOUT).await;
            let stopped = cluster.replica(at).state() == Some('T');
            cluster.signal_replica(at, Signal::CONT);
            next?;
            Ok(Injection { target: format!("r{at}"), took_effect: stopped })
        }
        Fault::RestartLeader => {
            let (at, _) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
            let code = cluster.stop_replica(at)?;
            cluster.restart_replica(at);
            Ok(Injection { target: format!("r{at}"), took_effect: code == 0 })
        }
        Fault::KillAgent => {
            let epoch = epoch(cluster, node).await?;
            cluster.kill_agent(node);
            tokio::time::sleep(away).await;
            cluster.start_agent(node, GPUS);
            Ok(Injection { target: node.to_owned(), took_effect: comes_back(cluster, node, epoch).await? })
        }
        Fault::KillAgentAndShims => {
            let node = busy(cluster, node).await;
            let epoch = epoch(cluster, node).await?;
            let shims = cluster.kill_agent_and_shims(node);
            tokio::time::sleep(away).await;
            cluster.start_agent(node, GPUS);
            comes_back(cluster, node, epoch).await?;
            Ok(Injection { target: node.to_owned(), took_effect: shims > 0 })
        }
        Fault::AgentPowerCut => {
            let node = busy(cluster, node).await;
            let epoch = epoch(cluster, node).await?;
            let shims = cluster.cut_agent_power(node)?;
            tokio::time::sleep(away).await;
            cluster.start_agent(node, GPUS);
            comes_back(cluster, node, epoch).await?;
            Ok(Injection { target: node.to_owned(), took_effect: shims > 0 })
        }
        Fault::FreezeAgent => {
            cluster.signal_agent(node, Signal::STOP);
            // Wait out the lease, its drift bound and margin, the leader's next check, and the next attempt's start.
            tokio::time::sleep(LEASE_TTL + Duration::from_secs(8)).await;
            let seen = cluster.node_as_the_leader_sees_it(node).await;
            let silent = seen.is_some_and(|node| node.state == "SILENT");
            cluster.signal_agent(node, Signal::CONT);
            Ok(Injection { target: node.to_owned(), took_effect: silent })
        }
        Fault::RollingRestart => {
            let mut orderly = true;
            for at in 0..REPLICAS {
                orderly &= cluster.stop_replica(at)? == 0;
                cluster.restart_replica(at);
                cluster.find_leader(0, WAIT_TIMEOUT).await?;
            }
            Ok(Injection { target: "all replicas".to_owned(), took_effect: orderly })
        }
        Fault::SlowFsync => {
            let (at, _) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
            let tracer = Tracer::attach(cluster.replica(at).pid(), "delay_enter=400000")?;
            tokio::time::sleep(Duration::from_secs(6)).await;
            Ok(Injection { target: format!("r{at}"), took_effect: tracer.detach()? > 0 })
        }
        Fault::FailingFsync => {
            let (at, _) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
            let tracer = Tracer::attach(cluster.replica(at).pid(), "error=EIO")?;
            let ended = cluster.replica_ended(at);
            let failed = tracer.detach()?;
            ended.map_err(|error| match failed {
                0 => format!("strace made no fsync fail: {error}").into(),
                _ => Violation(format!("a replica whose fsync failed goes on: {error}")),
            })?;
            tokio::time::sleep(away).await;
            cluster.restart_replica(at);
            Ok(Injection { target: format!("r{at}"), took_effect: failed > 0 })
        }
        Fault::FullDisk => resources::fill_disk(cluster).await,
        Fault::FullDisks => operational::fill_all_disks(cluster).await,
        Fault::ReadOnlyDisk => operational::turn_disk_read_only(cluster).await,
        Fault::OldDisk => operational::put_back_disk(cluster, rng).await,
        Fault::DeletedLogs => operational::clear_logs(cluster, |path| std::fs::remove_file(path), Path::exists).await,
        Fault::EmptiedLogs => {
            let empty = |path: &Path| std::fs::File::options().write(true).open(path)?.set_len(0);
            operational::clear_logs(cluster, empty, |path| !path.exists()).await
        }
        Fault::CloneReplica => operational::clone_replica(cluster, rng).await,
        Fault::MoveReplica => operational::move_replica(cluster, rng).await,
        Fault::CloneAgent => operational::clone_agent(cluster, node).await,
        Fault::ShutDown => operational::shut_down(cluster, node, rng).await,
        Fault::ReplaceReplica => replace_replica(cluster, rng).await,
        Fault::DamagedFiles => damage_files(cluster, rng).await,
        Fault::MemoryLimit => resources::squeeze_memory(cluster, rng).await,
        Fault::DescriptorLimit => resources::exhaust_descriptors(cluster, rng).await,
        Fault::WallClock => resources::jump_wall_clock(cluster, rng).await,
        Fault::ClockRate => resources::skew_clock_rate(cluster, rng).await,
        Fault::LoseCaKey => security::lose_ca_key(cluster, rng).await,
        Fault::LoseAgentKey => security::lose_agent_key(cluster, node).await,
        Fault::ChangeRoles => security::change_roles(cluster).await,
        Fault::Rotate => security::rotate_while_leaders_die(cluster, rng).await,
        Fault::OldKeys => security::put_back_old_keys(cluster, node, rng).await,
        _ => strike_links(cluster, fault, rng).await,
    }
}

/// Removes a replica, either dead or left running for a while, and joins a new one in its place.
async fn replace_replica(cluster: &mut Cluster, rng: &mut StdRng) -> Result<Injection, Finding> {
    let at = rng.random_range(0..REPLICAS);
    let old = cluster.known_member(at).await?.replica_id;
    let dead = rng.random_bool(0.5);
    if dead {
        cluster.kill_replica(at);
    }
    cluster.remove_replica(at).await?;
    if !dead {
        // A removed replica that keeps running must be harmless.
        tokio::time::sleep(Duration::from_secs(2)).await;
        cluster.kill_replica(at);
    }
    // It must stay out when its service manager restarts it.
    let (code, log) = cluster.restart_and_end(at)?;
    if code == 0 || !cluster.knows_its_removal(at) {
        return Err(Violation(format!("replica {at} was removed, but ends with {code} for another reason:\n{log}")));
    }
    cluster.rejoin_replica(at).await?;
    let new = cluster.member(at).await.map(|member| member.replica_id);
    let how = if dead { "dead" } else { "alive" };
    Ok(Injection { target: format!("r{at}, {how}"), took_effect: new.is_some_and(|new| new != old) })
}

async fn damage_files(cluster: &mut Cluster, rng: &mut StdRng) -> Result<Injection, Finding> {
    let at = rng.random_range(0..REPLICAS);
    let damage = Damage::ALL[rng.random_range(0..Damage::ALL.len())];
    let outcome = damage_and_repair(cluster, at, damage, rng).await?;
    let took_effect = outcome.is_some_and(|outcome| outcome != Outcome::Unnoticed);
    Ok(Injection { target: format!("r{at}, {}", damage.name()), took_effect })
}

/// Damages a replica's files and starts it. If it refuses them, it rejoins with an empty directory. `None` if there was
/// nothing to damage yet. Fails if it reacted wrongly or did not recover.
pub async fn damage_and_repair(
    cluster: &mut Cluster,
    at: usize,
    damage: Damage,
    rng: &mut StdRng,
) -> Result<Option<Outcome>, Finding> {
    cluster.kill_replica(at);
    let dir = cluster.replica_dir(at);
    let Ok(struck) = damage.inject(&dir, rng) else {
        cluster.restart_replica(at);
        return Ok(None);
    };
    let outcome = file_damage::start_and_observe(cluster, at, damage, &struck).await?;
    if outcome == Outcome::Refused {
        cluster.remove_replica(at).await?;
        cluster.rejoin_replica(at).await?;
    }
    Ok(Some(outcome))
}

/// A node with a shim, preferring `first`. Falls back to `first` if none appears for a while.
pub async fn busy(cluster: &Cluster, first: &'static str) -> &'static str {
    for _ in 0..100 {
        let others = NODES.into_iter().filter(|name| *name != first);
        if let Some(node) = [first].into_iter().chain(others).find(|name| !cluster.shims(name).is_empty()) {
            return node;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    first
}

pub async fn epoch(cluster: &Cluster, node: &str) -> Result<u64, String> {
    Ok(cluster.node(node).await.ok_or_else(|| format!("node {node} is not known"))?.epoch)
}

/// Waits until the node has registered again and is ready.
pub async fn comes_back(cluster: &Cluster, node: &str, epoch: u64) -> Result<bool, String> {
    let what = format!("{node} is back");
    let back = cluster.try_until(&what, WAIT_TIMEOUT, async |cluster| {
        cluster.node(node).await.is_some_and(|node| node.epoch > epoch && node.state == "READY")
    });
    back.await.map(|()| true)
}

/// Breaks links for a while, and heals them.
async fn strike_links(cluster: &mut Cluster, fault: Fault, rng: &mut StdRng) -> Result<Injection, Finding> {
    let (leader, term) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
    let other = (leader + rng.random_range(1..REPLICAS)) % REPLICAS;
    let names: Vec<String> = (0..REPLICAS).map(|at| format!("r{at}")).collect();
    let replicas: Vec<&str> = names.iter().map(String::as_str).collect();
    let (its, others) = (replicas[leader], without(&replicas, replicas[leader]));
    let node = NODES[rng.random_range(0..NODES.len())];
    let all: Vec<&str> = replicas.iter().copied().chain(NODES).chain([CLIENTS]).collect();
    let mut target = its.to_owned();
    let mut hold = Duration::from_secs(rng.random_range(4..9));
    let network = cluster.network().ok_or("the cluster has no network of its own")?;
    network.heal();
    match fault {
        Fault::Halves => {
            let few = [replicas[rng.random_range(0..REPLICAS)], node];
            let many: Vec<&str> = all.iter().copied().filter(|name| !few.contains(name)).collect();
            network.set_both(&few, &many, &Link::cut());
            target = few.join(" and ");
        }
        Fault::IsolateLeader => network.set_both(&[its], &without(&all, its), &Link::cut()),
        Fault::OneWay if rng.random_bool(0.5) => network.set(&others, &[its], &Link::cut()),
        Fault::OneWay => network.set(&[its], &others, &Link::cut()),
        Fault::Bridge => network.set_both(&[its], &[replicas[other]], &Link::cut()),
        Fault::SmallPackets => network.set_both(&[its], &others, &Link { longest: Some(1_000), ..Link::default() }),
        Fault::AgentSeesFollowers => {
            network.set_both(&[node], &[its], &Link::cut());
            hold = LEASE_TTL + Duration::from_secs(4);
            target = format!("{node} and {its}");
        }
        Fault::ClientsSeeOldLeader => {
            network.set_both(&[its], &others, &Link::cut());
            network.set_both(&[CLIENTS], &without(&all, its), &Link::cut());
        }
        Fault::Loss => {
            network.set(&all, &all, &fault.condition().expect("it is one"));
            target = "all".to_owned();
        }
        _ => {
            let link = fault.condition().ok_or("no fault of links")?;
            network.set(&replicas, &replicas, &link);
            target = "replicas".to_owned();
        }
    }
    tokio::time::sleep(hold).await;
    // A leader that is partitioned from all other replicas must have been replaced.
    let next = match fault {
        Fault::IsolateLeader | Fault::ClientsSeeOldLeader => cluster.find_leader(term, WAIT_TIMEOUT).await.map(|_| ()),
        Fault::SmallPackets => operational::submit_large(cluster).await.map_err(Finding::from),
        _ => Ok(()),
    };
    let struck = cluster.network().map_or(0, Network::heal);
    next?;
    Ok(Injection { target, took_effect: struck > 0 })
}

fn without<'a>(names: &[&'a str], one: &str) -> Vec<&'a str> {
    names.iter().copied().filter(|name| *name != one).collect()
}

/// strace on a running process, that interferes with its fsyncs until it is detached.
struct Tracer {
    strace: Child,
    report: tempfile::NamedTempFile,
}

impl Tracer {
    /// `inject` is the value of strace's option of that name, applied to fsync and fdatasync.
    fn attach(pid: Pid, inject: &str) -> Result<Self, String> {
        let report = tempfile::NamedTempFile::new().map_err(|error| error.to_string())?;
        let strace = Command::new("strace")
            .args(["-f", "-e", "trace=fsync,fdatasync", "-e", &format!("inject=fsync,fdatasync:{inject}")])
            .arg("-o")
            .arg(report.path())
            .args(["-p", &pid.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| format!("strace: {error}"))?;
        Ok(Self { strace, report })
    }

    /// Returns the number of affected calls.
    fn detach(mut self) -> Result<usize, String> {
        let _ = kill_process(Pid::from_child(&self.strace), Signal::TERM);
        self.strace.wait().map_err(|error| error.to_string())?;
        let report = std::fs::read_to_string(self.report.path()).map_err(|error| error.to_string())?;
        Ok(report.lines().filter(|line| line.contains("INJECTED") || line.contains("DELAYED")).count())
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.strace), Signal::TERM);
        let _ = self.strace.wait();
    }
}
