//! The simulated machines of a group: turmoil hosts, each with its own disk, on which the real replica runs, loses
//! power and restarts. `driver` decides the timing.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use raft_node::log;
use raft_node::raft::election_timeout::ElectionTimeout;
use raft_node::replica::{Mode, Options, Peer, Replica};
use raft_node::simulated::{self, PORT, disk};

use super::libc_overrides;
use crate::sim::random::Rng;

pub const TICK_INTERVAL: Duration = Duration::from_millis(2);
const CLUSTER: [u8; 16] = [7; 16];
/// The maximum latency of a healthy link.
const MAX_LATENCY: Duration = Duration::from_millis(4);
/// The minimum restart time, by which all handles to the old replica have been dropped.
pub const BOOT_DELAY: Duration = Duration::from_millis(20);
const NO_SUCH_HOST: &str = "a host of this group";

/// The running replicas, by id. No handle is kept over an await: a replica ends with its host.
pub type Running = Rc<RefCell<BTreeMap<u64, Replica>>>;

/// The parameters that the seed chooses for all replicas.
#[derive(Clone, Debug)]
pub struct Sizes {
    pub replicas: u64,
    pub snapshot_entries: u64,
    pub election_timeout: ElectionTimeout,
    pub segment_bytes: u64,
    pub tail_bytes: usize,
    /// The sync interval of a healthy disk.
    pub sync_every: Duration,
}

/// One machine's disk, as the simulator handles it.
struct Disk {
    sync_every: Cell<Duration>,
    full: Cell<bool>,
    /// The disk accepts writes but makes nothing durable.
    stuck: Cell<bool>,
    /// Where the replica listens after its next start.
    port: Cell<u16>,
    /// A sync failed, and the log has stopped.
    failed: Cell<bool>,
    /// Why the replica did not start.
    refused: RefCell<Option<String>>,
}

struct ReplicaHost {
    disk: Rc<Disk>,
    up: bool,
}

/// The files that a replica loses in a power cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    pub image: bool,
    pub snapshots: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum LinkFault {
    /// Nothing passes from any of the first to any of the second.
    OneWay(Vec<u64>, Vec<u64>),
    Both(Vec<u64>, Vec<u64>),
    /// Messages are held until the fault is healed.
    Held(Vec<u64>, Vec<u64>),
    Slow(Duration),
    /// Share of messages that begin a burst of losses.
    Lossy(f64),
}

pub struct Group {
    sim: turmoil::Sim<'static>,
    root: PathBuf,
    sizes: Sizes,
    pub running: Running,
    machines: BTreeMap<u64, ReplicaHost>,
}

pub fn host(id: u64) -> String {
    format!("r{id}")
}

pub fn peer(id: u64) -> Peer {
    Peer { peer_addr: format!("{}:{PORT}", host(id)), api_addr: format!("{}:1", host(id)) }
}

impl Group {
    /// `root`: an empty directory for all disks.
    pub fn new(seed: u64, root: &Path, sizes: Sizes) -> Self {
        let sim = turmoil::Builder::new()
            .tick_duration(TICK_INTERVAL)
            .simulation_duration(Duration::from_secs(100_000))
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(MAX_LATENCY)
            .repair_rate(0.1)
            .tcp_capacity(65_536)
            .rng_seed(seed)
            .build();
        Self { sim, root: root.to_owned(), sizes, running: Running::default(), machines: BTreeMap::new() }
    }

    /// Adds a client. No fault cuts it off.
    pub fn client(&mut self, name: &str, client: impl Future<Output = turmoil::Result> + 'static) {
        self.sim.client(name, client);
    }

    pub fn step(&mut self) -> Result<(), String> {
        libc_overrides::set_now(self.sim.elapsed());
        self.sim.step().map(|_| ()).map_err(|error| error.to_string())
    }

    pub fn elapsed(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Adds a machine whose replica either founds the group or waits to be added.
    pub fn add(&mut self, id: u64, founds: bool) -> Result<(), String> {
        let dir = self.dir(id);
        simulated::make(&dir, CLUSTER, id, founds).map_err(|error| error.to_string())?;
        let disk = Rc::new(Disk {
            sync_every: Cell::new(self.sizes.sync_every),
            full: Cell::default(),
            stuck: Cell::default(),
            port: Cell::new(PORT),
            failed: Cell::default(),
            refused: RefCell::default(),
        });
        let (options, running, its) = (self.options(id), self.running.clone(), disk.clone());
        self.sim.host(host(id), move || run(id, options.clone(), running.clone(), its.clone()));
        self.machines.insert(id, ReplicaHost { disk, up: true });
        Ok(())
    }

    fn dir(&self, id: u64) -> PathBuf {
        self.root.join(host(id))
    }

    fn log(&self, id: u64) -> PathBuf {
        simulated::log_dir(&self.dir(id))
    }

    fn options(&self, id: u64) -> Options {
        let Peer { peer_addr, api_addr } = peer(id);
        Options {
            peer_advertise: Some(peer_addr),
            insecure: true,
            snapshot_entries: self.sizes.snapshot_entries,
            election_timeout: self.sizes.election_timeout,
            log: log::Options {
                segment_bytes: self.sizes.segment_bytes,
                tail_bytes: self.sizes.tail_bytes,
                reserve_bytes: 4 << 10,
                mark_after: Duration::from_millis(50),
                look_every: Duration::from_secs(5),
            },
            ..Options::new(self.dir(id), &format!("0.0.0.0:{PORT}"), &api_addr, Mode::Resume)
        }
    }

    fn machine(&self, id: u64) -> &ReplicaHost {
        self.machines.get(&id).expect(NO_SUCH_HOST)
    }

    pub fn ids(&self) -> Vec<u64> {
        self.machines.keys().copied().collect()
    }

    pub fn is_up(&self, id: u64) -> bool {
        self.machine(id).up
    }

    /// Machines that are up, their replicas running or about to.
    pub fn up(&self) -> Vec<u64> {
        self.machines.iter().filter(|(_, machine)| machine.up).map(|(id, _)| *id).collect()
    }

    /// Kills a replica's process; the machine keeps running.
    pub fn kill(&mut self, id: u64) -> Result<(), String> {
        self.end(id);
        disk::kill(&self.log(id)).map_err(|error| error.to_string())
    }

    /// Cuts a machine's power. `kept` decides whether each unsynced sector survives. Returns the bytes lost.
    pub fn cut_power(&mut self, id: u64, kept: impl FnMut() -> bool) -> Result<u64, String> {
        self.end(id);
        disk::cut_power(&self.log(id), kept).map_err(|error| error.to_string())
    }

    fn end(&mut self, id: u64) {
        self.running.borrow_mut().remove(&id);
        self.sim.crash(host(id));
        let machine = self.machines.get_mut(&id).expect(NO_SUCH_HOST);
        machine.up = false;
        machine.disk.failed.set(false);
    }

    /// From its next start on, the replica has another address.
    pub fn readdress(&self, id: u64) {
        let port = &self.machine(id).disk.port;
        port.set(port.get() + 1);
    }

    /// The replica's advertised address.
    pub fn address(&self, id: u64) -> String {
        format!("{}:{}", host(id), self.machine(id).disk.port.get())
    }

    /// Drops large packets to exactly these replicas.
    pub fn narrow(&self, ids: &[u64]) {
        simulated::narrow(ids.iter().copied().map(host).collect());
    }

    /// Copies a stopped machine's directory or, with `back`, restores that copy.
    pub fn copy_disk(&self, id: u64, back: bool) -> io::Result<()> {
        let (dir, aside) = (self.dir(id), self.root.join(format!("{}.old", host(id))));
        if !back {
            // An earlier copy may never have been put back: its files must not get into this one.
            if aside.exists() {
                std::fs::remove_dir_all(&aside)?;
            }
            return copy_dir(&dir, &aside);
        }
        std::fs::remove_dir_all(&dir)?;
        disk::exchanged(&self.log(id));
        std::fs::rename(&aside, &dir)
    }

    /// Whether the replica has not caught up yet with what it lost when its disk went back in time.
    pub fn is_behind_itself(&self, id: u64) -> bool {
        simulated::is_copy(&self.dir(id))
    }

    /// Deletes files of a stopped machine.
    pub fn lose(&self, id: u64, loss: Loss) -> io::Result<()> {
        let gone = |name: &str| match std::fs::remove_dir_all(self.dir(id).join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        };
        if loss.image {
            gone("image")?;
        }
        if loss.snapshots {
            gone("snapshots")?;
        }
        Ok(())
    }

    pub fn restart(&mut self, id: u64) {
        self.machines.get_mut(&id).expect(NO_SUCH_HOST).up = true;
        self.sim.bounce(host(id));
    }

    pub fn sync_every(&self, id: u64, every: Option<Duration>) {
        self.machine(id).disk.sync_every.set(every.unwrap_or(self.sizes.sync_every));
    }

    pub fn fill_disk(&self, id: u64, full: bool) {
        self.machine(id).disk.full.set(full);
        disk::say_full(&self.log(id), full);
    }

    pub fn hang_disk(&self, id: u64, stuck: bool) {
        self.machine(id).disk.stuck.set(stuck);
    }

    pub fn fail_next_sync(&self, id: u64) {
        disk::fail_next_sync(&self.log(id));
    }

    /// Replicas whose log stopped after a failed sync.
    pub fn failed_disks(&self) -> Vec<u64> {
        self.machines.iter().filter(|(_, machine)| machine.disk.failed.get()).map(|(id, _)| *id).collect()
    }

    /// The first replica that refused to start, and why.
    pub fn refused(&self) -> Option<(u64, String)> {
        self.machines.iter().find_map(|(id, machine)| Some((*id, machine.disk.refused.borrow().clone()?)))
    }

    /// Heals all links, then applies these faults.
    pub fn set_links(&mut self, broken: &[LinkFault]) {
        let ids = self.ids();
        for a in &ids {
            for b in ids.iter().filter(|b| *b > a) {
                let (a, b) = (host(*a), host(*b));
                self.sim.release(a.as_str(), b.as_str());
                self.sim.repair(a.as_str(), b.as_str());
                self.sim.set_link_max_message_latency(a.as_str(), b.as_str(), MAX_LATENCY);
                self.sim.set_link_fail_rate(a.as_str(), b.as_str(), 0.0);
            }
        }
        for broken in broken {
            self.break_links(&ids, broken);
        }
    }

    fn break_links(&mut self, ids: &[u64], broken: &LinkFault) {
        let sim = &mut self.sim;
        match broken {
            LinkFault::OneWay(from, to) => pairs(from, to, |a, b| sim.partition_oneway(a, b)),
            LinkFault::Both(some, others) => pairs(some, others, |a, b| sim.partition(a, b)),
            LinkFault::Held(some, others) => pairs(some, others, |a, b| sim.hold(a, b)),
            LinkFault::Slow(most) => pairs(ids, ids, |a, b| sim.set_link_max_message_latency(a, b, *most)),
            LinkFault::Lossy(rate) => pairs(ids, ids, |a, b| sim.set_link_fail_rate(a, b, *rate)),
        }
    }
}

fn pairs(some: &[u64], others: &[u64], mut each: impl FnMut(&str, &str)) {
    for a in some {
        for b in others.iter().filter(|b| *b != a) {
            each(&host(*a), &host(*b));
        }
    }
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        match entry.file_type()?.is_dir() {
            true => copy_dir(&entry.path(), &to)?,
            false => std::fs::copy(entry.path(), to).map(drop)?,
        }
    }
    Ok(())
}

/// `ids` without `some`.
pub fn but(ids: &[u64], some: &[u64]) -> Vec<u64> {
    let some: BTreeSet<u64> = some.iter().copied().collect();
    ids.iter().copied().filter(|id| !some.contains(id)).collect()
}

impl Sizes {
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed, 1);
        Self {
            replicas: if rng.chance(700) { 3 } else { 5 },
            snapshot_entries: rng.range(60, 400),
            election_timeout: ElectionTimeout::from_millis(if seed % 8 == 7 { 500 } else { 300 }).expect("in range"),
            segment_bytes: rng.range(8, 64) << 10,
            tail_bytes: rng.range(4, 256) as usize * 1_024,
            sync_every: Duration::from_millis(rng.range(2, 16)),
        }
    }
}

/// What a machine does while it has power: the replica, and its disk's work.
async fn run(id: u64, mut options: Options, running: Running, disk: Rc<Disk>) -> turmoil::Result {
    let port = disk.port.get();
    options.peer_listen = format!("0.0.0.0:{port}");
    options.peer_advertise = Some(format!("{}:{port}", host(id)));
    let log = simulated::log_dir(&options.dir);
    let its_disk = disk.clone();
    tokio::task::spawn_local(async move {
        loop {
            tokio::time::sleep(its_disk.sync_every.get()).await;
            // On a full disk nothing is written, so nothing is answered.
            if !its_disk.full.get() && !its_disk.stuck.get() && disk::work(&log).is_err() {
                its_disk.failed.set(true);
            }
        }
    });
    let (replica, _kept) = match simulated::start(options).await {
        Ok(started) => started,
        // A removed replica is expected to refuse to start.
        Err(raft_node::replica::StartError::Removed { .. }) => return std::future::pending().await,
        Err(error) => {
            disk.refused.replace(Some(error.to_string()));
            return std::future::pending().await;
        }
    };
    running.borrow_mut().insert(id, replica);
    std::future::pending().await
}
