//! The real backend: reads GPUs through NVIDIA's management library (NVML), loaded at run time.
//!
//! A missing library or driver is no error: the machine then has no GPUs, and the inventory says why. A GPU that fails
//! or hangs is left out with a note, and does not affect the others. CPUs and NUMA nodes come from /sys, which no cpuset
//! cuts; the classes between GPUs come from the driver. `links` tells how the GPUs are connected.

mod devices;
mod driver;
mod events;
mod fabric;
mod fabric_manager;
mod links;
mod mig_caps;
pub mod recording;
pub mod slots;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nvml_wrapper::Nvml;
use nvml_wrapper::error::NvmlError;
use tokio::sync::Notify;

use super::backend::{BackendError, Fault, GpuBackend, HealthEvent, TestFailure};
use super::machine::{Gpu, Host, Inventory, Topology};
use super::telemetry::{self, Occupancy, Reading, Vitals};
use super::watchdog::Pending;
use super::xid::judge::Judge;
use super::{cuda_selftest, host, pci, xid};
use devices::{Board, Handle, Instance, Reader};
use driver::{Driver, Lane, NoDriver};
use fabric::Fabric;
use fabric_manager::{ManagerState, Registrations};
use links::{Connections, LinkEnd};
use recording::Answers;
use slots::{SlotReading, SlotState, Slots};

/// A driver call that takes longer than this hangs.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

const LIBRARY: &str = "libnvidia-ml.so.1";

/// Prefix of the note about a driver that is installed but does not work.
pub const NOT_STARTED: &str = "the NVIDIA driver did not start";

/// The GPUs of this machine.
pub struct NvmlBackend {
    driver: Driver,
    root: PathBuf,
    heard: Arc<EventSink>,
    /// How many GPUs have a thread that listens for events; `None` until [`GpuBackend::listen`].
    listeners: Mutex<Option<u32>>,
    registrations: Mutex<Registrations>,
}

/// Health events from the driver and from scans, and the notifier that wakes the agent.
#[derive(Default)]
struct EventSink {
    health: Mutex<Health>,
    signal: Arc<Notify>,
    is_closed: AtomicBool,
}

/// Events that wait to be drained; beyond this, a storm of errors tells nothing new.
const MAX_EVENTS: usize = 1_024;

/// The slots known to be empty, and the events not drained yet.
#[derive(Default)]
pub(super) struct Health {
    lost: BTreeSet<u32>,
    pub events: Vec<HealthEvent>,
    /// As of the newest scan.
    slots: Slots,
    /// MIG slices by UUID.
    instances: BTreeMap<String, Instance>,
    judge: Judge,
}

impl Health {
    /// Compares the slots found with all GPUs ever seen; true = there are new events. A slot is reported again only
    /// after its GPU came back, which bounds the events between two drains.
    pub fn note(&mut self, slots: &Slots, present: &[u32]) -> bool {
        let before = self.events.len();
        for (slot, uuid, standing) in slots.states(|slot| present.contains(&slot)) {
            match standing {
                SlotState::There => drop(self.lost.remove(&slot)),
                SlotState::Gone(judgement) if self.lost.insert(slot) => {
                    self.events.push(HealthEvent { gpu_uuid: uuid.to_owned(), slot, what: Fault::Lost, judgement });
                }
                SlotState::Gone(_) | SlotState::Unread => {}
            }
        }
        self.events.len() > before
    }

    /// Queues an event for each device on the board that the error affects.
    fn record_xid(&mut self, board: &str, source: Instance, code: u32, judgement: xid::Diagnosis) {
        let is_affected = |(_, uuid): &(u32, &str)| {
            judgement.actions.contains(xid::Action::RequeueAll)
                || self.instances.get(*uuid).is_none_or(|slice| source.includes(*slice))
        };
        let of = |(slot, uuid): (u32, &str)| HealthEvent {
            gpu_uuid: uuid.to_owned(),
            slot,
            what: Fault::Xid { code, pid: None },
            judgement,
        };
        let room = MAX_EVENTS.saturating_sub(self.events.len());
        self.events.extend(self.slots.on_board(board).filter(is_affected).take(room).map(of));
    }

    /// Assigns slots to what each index of the driver returned, and queues events for GPUs that are gone.
    fn apply<R>(&mut self, boards: Vec<Result<Board<R>, Unread>>) -> Scan<R> {
        let mut scan = Scan::default();
        self.slots.begin_scan();
        for (index, board) in (0..).zip(boards) {
            let board = board.and_then(|board| match board.has_mig {
                None if self.slots.has_slices(&board.uuid) => Err(Unread::Error(NvmlError::NotSupported)),
                _ => Ok(board),
            });
            match board {
                Ok(board) => self.add_board(index, board, &mut scan),
                Err(why) => {
                    let is_lost = matches!(why, Unread::Error(NvmlError::GpuLost));
                    self.slots.mark_unresponsive(index, if is_lost { SlotReading::Lost } else { SlotReading::Failed });
                    // A GPU that is withheld from this process, as in a container, is not missing.
                    scan.is_partial |= !matches!(why, Unread::Error(NvmlError::NoPermission));
                    scan.notes.push(format!("GPU at index {index}: {why}"));
                }
            }
        }
        scan.slots = self.slots.clone();
        self.note(&scan.slots, &scan.found.iter().map(|found| found.slot).collect::<Vec<_>>());
        scan
    }

    fn add_board<R>(&mut self, index: u32, board: Board<R>, scan: &mut Scan<R>) {
        if let Fabric::Pending(why) = board.fabric {
            self.slots.mark_responsive(index, &board.uuid, SlotReading::Joining);
            scan.is_partial = true;
            return scan.notes.push(format!("{}: {why}", board.uuid));
        }
        self.slots.mark_responsive(index, &board.uuid, SlotReading::There);
        if board.devices.is_empty() {
            scan.notes.push(format!("{}: MIG is on, and it has no instances", board.uuid));
        }
        for (uuid, instance, value) in board.devices {
            self.instances.extend(instance.map(|instance| (uuid.clone(), instance)));
            scan.found.push(Found { slot: self.slots.assign(&uuid, &board.uuid), uuid, index, value });
        }
    }
}

/// Why a GPU could not be read.
#[derive(Debug, thiserror::Error)]
enum Unread {
    #[error(transparent)]
    Error(NvmlError),
    #[error(transparent)]
    Blocked(BackendError),
}

/// One reading of all GPUs.
struct Scan<R> {
    /// In the driver's order. A GPU that is cut is replaced by its slices.
    found: Vec<Found<R>>,
    /// Why GPUs were left out.
    notes: Vec<String>,
    is_partial: bool,
    slots: Slots,
}

impl<R> Default for Scan<R> {
    fn default() -> Self {
        Self { found: Vec::new(), notes: Vec::new(), is_partial: false, slots: Slots::default() }
    }
}

/// A GPU or slice that responded.
struct Found<R> {
    slot: u32,
    uuid: String,
    /// The driver's index of the whole GPU.
    index: u32,
    value: R,
}

impl EventSink {
    fn health(&self) -> MutexGuard<'_, Health> {
        // No panic can leave the state half changed, so a poisoned lock is safe to use.
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NvmlBackend {
    /// The library is loaded by the first call. `root`: the directory that holds /sys and /proc.
    pub fn open(root: &Path) -> NvmlBackend {
        Self::with_library(root, LIBRARY.as_ref(), CALL_TIMEOUT)
    }

    /// Like [`Self::open`], with another build of the library and another timeout for its calls.
    pub fn with_library(root: &Path, library: &OsStr, timeout: Duration) -> NvmlBackend {
        let driver = Driver::new(library.to_owned(), root.to_owned(), timeout);
        NvmlBackend {
            driver,
            root: root.to_owned(),
            heard: Arc::default(),
            listeners: Mutex::default(),
            registrations: Mutex::default(),
        }
    }

    /// How many GPUs the driver enumerates. If it does not say, the last answer stands.
    fn count(&self, nvml: &Arc<Nvml>) -> Result<u32, BackendError> {
        let count = self.driver.call(Lane::System, "number of GPUs", nvml, Nvml::device_count);
        count.or_else(|error| self.heard.health().slots.board_count().ok_or(error))
    }

    /// Runs `read` for each index, on that GPU's thread and in parallel.
    fn for_each_board<R: Send + 'static>(
        &self,
        (nvml, count): (&Arc<Nvml>, u32),
        call: &'static str,
        read: impl Fn(&Nvml, u32) -> R + Clone + Send + 'static,
    ) -> Vec<Result<R, BackendError>> {
        let submit = |index| {
            let (nvml, read) = (Arc::clone(nvml), read.clone());
            self.driver.submit(Lane::Gpu(index), call, move || read(&nvml, index))
        };
        let pending: Vec<_> = (0..count).map(submit).collect();
        pending.into_iter().map(|call| call.and_then(Pending::wait)).collect()
    }

    /// Reads every GPU and slice.
    fn scan<R: Send + 'static>(
        &self,
        nvml: &Arc<Nvml>,
        call: &'static str,
        read: Reader<R>,
    ) -> Result<Scan<R>, BackendError> {
        let (count, root) = (self.count(nvml)?, self.root.clone());
        let boards = self.for_each_board((nvml, count), call, move |nvml, index| {
            devices::read_board(nvml, &root, index, read).map_err(Unread::Error)
        });
        let boards = boards.into_iter().map(|board| board.unwrap_or_else(|error| Err(Unread::Blocked(error))));
        let mut health = self.heard.health();
        let queued = health.events.len();
        let scan = health.apply(boards.collect());
        let has_news = health.events.len() > queued;
        drop(health);
        if has_news {
            self.heard.signal.notify_one();
        }
        self.start_listeners(nvml, count);
        Ok(scan)
    }

    /// Like [`Self::scan`], but finds nothing without a driver.
    fn scan_if_open<R: Send + 'static>(&self, call: &'static str, read: Reader<R>) -> Result<Scan<R>, BackendError> {
        self.driver.open(false)?.map_or_else(|_| Ok(Scan::default()), |nvml| self.scan(&nvml, call, read))
    }

    fn start_listeners(&self, nvml: &Arc<Nvml>, count: u32) {
        let Some(started) = &mut *self.listeners.lock().unwrap_or_else(PoisonError::into_inner) else { return };
        while *started < count {
            if let Err(error) = events::listen(Arc::downgrade(nvml), *started, Arc::clone(&self.heard)) {
                return tracing::warn!(%error, "failed to start a thread for NVML events");
            }
            *started += 1;
        }
    }
}

impl Drop for NvmlBackend {
    fn drop(&mut self) {
        self.heard.is_closed.store(true, Ordering::Relaxed);
    }
}

impl GpuBackend for NvmlBackend {
    fn inventory(&self) -> Result<Inventory, BackendError> {
        self.inventory_and_topology().map(|(inventory, _)| inventory)
    }

    fn topology(&self) -> Result<Topology, BackendError> {
        self.inventory_and_topology().map(|(_, topology)| topology)
    }

    /// One scan reads both, so that a GPU that responds only now and then cannot make them disagree.
    fn inventory_and_topology(&self) -> Result<(Inventory, Topology), BackendError> {
        // The driver may have been installed or loaded since the last call.
        let nvml = match self.driver.open(true)? {
            Ok(nvml) => nvml,
            Err(NoDriver { reason, has_failed }) => {
                let inventory = Inventory { notes: vec![reason], is_partial: has_failed, ..Inventory::default() };
                return Ok((inventory, super::topology_without_gpus(&self.root)));
            }
        };
        let Scan { found, mut notes, is_partial, slots } =
            self.scan(&nvml, "inventory", |gpu| Ok((gpu.describe()?, Connections::read(gpu))))?;
        let driver = self.driver.call(Lane::System, "driver version", &nvml, Nvml::sys_driver_version);
        let driver = driver.map_err(|error| notes.push(error.to_string())).ok();
        let (mut gpus, mut domains, mut connected) = (Vec::new(), BTreeSet::new(), Vec::new());
        let has_unified_memory = found.iter().any(|gpu| gpu.value.0.has_unified_memory);
        for Found { slot, uuid, index, value: (description, connections) } in found {
            gpus.push(Gpu { slot, ..description.gpu });
            domains.extend(description.nvlink_domain);
            notes.extend(description.notes);
            connected.push(Found { slot, uuid, index, value: connections });
        }
        if gpus.is_empty() && notes.is_empty() {
            notes.push("the NVIDIA driver finds no GPU".to_owned());
        }
        // A node whose GPUs are in different partitions belongs to none.
        let nvlink_domain = domains.pop_first().filter(|_| domains.is_empty());
        let inventory = Inventory {
            driver,
            gpus,
            notes,
            joining: slots.is_joining(),
            is_partial,
            nvlink_domain,
            has_unified_memory,
        };

        let indexes: BTreeSet<u32> = connected.iter().map(|gpu| gpu.index).collect();
        let pairs = self.driver.call(Lane::Pairs, "topology", &nvml, move |nvml| Ok(links::read_pairs(nvml, &indexes)));
        Ok((inventory, links::topology(&self.root, &connected, &pairs.unwrap_or_default())))
    }

    fn vitals(&self) -> Result<Vec<Reading>, BackendError> {
        const CALL: &str = "condition of the GPUs";
        let expects_gpus = self.heard.health().slots.board_count().is_some();
        match self.driver.open(expects_gpus)? {
            Ok(nvml) => {
                let scan = self.scan(&nvml, CALL, |gpu| Ok(Condition::read(gpu)))?;
                let mut registrations = self.registrations.lock().unwrap_or_else(PoisonError::into_inner);
                Ok(readings(&self.root, &scan, &mut registrations))
            }
            // The GPUs were recalled from an earlier agent, and must not be offered.
            Err(NoDriver { reason, .. }) if expects_gpus && !self.heard.is_closed.load(Ordering::Relaxed) => {
                Err(BackendError::Call { call: CALL, reason })
            }
            Err(_) => Ok(Vec::new()),
        }
    }

    fn occupancy(&self) -> Result<Vec<Occupancy>, BackendError> {
        let scan = self.scan_if_open("processes", |gpu| {
            Ok(telemetry::occupancy(gpu.root, gpu.uuid.to_owned(), gpu.device, gpu.board))
        })?;
        Ok(scan.found.into_iter().map(|gpu| gpu.value).collect())
    }

    fn test(&self, gpus: &[String], shim: &[OsString]) -> Result<Vec<TestFailure>, String> {
        cuda_selftest::test_in_subprocess(gpus, shim)
    }

    /// GPUs that respond later are subscribed to by the scan that finds them.
    fn listen(&self) {
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(0);
        let count = self.heard.health().slots.board_count();
        if let Some((nvml, count)) = self.driver.loaded().zip(count) {
            self.start_listeners(&nvml, count);
        }
    }

    fn slots(&self) -> Slots {
        self.heard.health().slots.clone()
    }

    fn recall(&self, earlier: Slots) {
        self.heard.health().slots.merge(earlier);
    }

    fn close(&self) -> Result<(), BackendError> {
        // The listeners hold the library until they see this.
        let closing = self.driver.close()?;
        self.heard.is_closed.store(true, Ordering::Relaxed);
        closing.wait()
    }

    fn is_blocked(&self) -> bool {
        self.driver.is_blocked()
    }

    fn record(&self) -> Result<Answers, BackendError> {
        const CALL: &str = "recording";
        let nvml = self.driver.open(true)?.map_err(|why| BackendError::Call { call: CALL, reason: why.reason })?;
        let count = self.count(&nvml)?;
        let mut answers = Answers::from([("count".to_owned(), count.to_string())]);
        let version = self.driver.call(Lane::System, CALL, &nvml, Nvml::sys_driver_version);
        answers.extend(version.ok().map(|version| ("driver_version".to_owned(), version)));
        let mut responsive = Vec::new();
        for (index, board) in (0..).zip(self.for_each_board((&nvml, count), CALL, recording::board)) {
            responsive.extend(board.is_ok().then_some(index));
            answers.extend(board.unwrap_or_else(|_| recording::unresponsive(index)));
        }
        let pairs = self.driver.call(Lane::Pairs, CALL, &nvml, move |nvml| Ok(recording::pairs(nvml, &responsive)));
        answers.extend(pairs.unwrap_or_default());
        Ok(answers)
    }

    /// The errors that the driver reported, and the GPUs that a scan found missing.
    fn drain_health(&self) -> Vec<HealthEvent> {
        std::mem::take(&mut self.heard.health().events)
    }

    fn health_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.heard.signal)
    }

    fn host(&self) -> Result<Host, BackendError> {
        let mut host = host::read(&self.root)?;
        let scan = self.scan_if_open("NUMA nodes", |gpu| Ok(telemetry::is_numa_node(gpu.board)))?;
        if scan.found.iter().any(|gpu| gpu.value)
            && let Some(mib) = host::cpu_memory_mib(&self.root)
        {
            host.memory_mib = host.memory_mib.min(mib);
        }
        Ok(host)
    }

    fn source(&self) -> String {
        "this machine".to_owned()
    }

    fn is_simulated(&self) -> bool {
        false
    }
}

/// What one GPU reports of its health, before it is compared with the others.
struct Condition {
    name: String,
    is_slice: bool,
    fabric: Fabric,
    /// `None` = the driver did not report the state of every link.
    links: Option<Vec<LinkEnd>>,
    vitals: Vitals,
}

impl Condition {
    fn read(gpu: &Handle<'_>) -> Self {
        let links = links::link_ends(gpu);
        let nvlinks = links.as_ref().map(|ends| ends.len() as u32);
        let vitals = telemetry::read(gpu.nvml, gpu.board, nvlinks, telemetry::load(gpu.device));
        Self { name: gpu.name().unwrap_or_default(), is_slice: gpu.is_slice, fabric: gpu.fabric.clone(), links, vitals }
    }
}

/// The condition of all GPUs, also of those that became unusable since the agent found them.
fn readings(root: &Path, scan: &Scan<Condition>, registrations: &mut Registrations) -> Vec<Reading> {
    let conditions = scan.found.iter().map(|gpu| &gpu.value);
    let linked: Vec<_> = conditions.filter_map(|gpu| Some((gpu.name.as_str(), gpu.links.as_deref()?))).collect();
    let has_switch = LazyCell::new(|| pci::has_nvswitch(root));
    let managers = LazyCell::new(|| fabric_manager::find_processes(root));
    let mut readings = Vec::new();
    for Found { slot, uuid, value: gpu, .. } in &scan.found {
        let mut vitals = gpu.vitals;
        match gpu.fabric {
            Fabric::Failed => vitals.off_fabric = true,
            Fabric::Registered { .. } => {
                let manager = managers.as_deref().map(|running| registrations.observe(uuid, running, *has_switch));
                vitals.off_fabric = manager == Some(ManagerState::Stopped);
                vitals.has_new_manager = manager == Some(ManagerState::Restarted);
            }
            // HGX boards before Hopper need the fabric manager too, but report no fabric state.
            Fabric::Unreported if gpu.name.contains("SXM") && *has_switch => {
                // MIG disables the links, so they say nothing about a slice.
                let has_no_links = !gpu.is_slice && vitals.nvlinks == Some(0);
                vitals.off_fabric = managers.as_ref().map_or(has_no_links, Vec::is_empty);
            }
            _ => {}
        }
        // A slice whose name could not be read must not be compared with whole GPUs.
        vitals.expected_nvlinks = if gpu.is_slice { 0 } else { links::expected(&gpu.name, &linked) };
        readings.push(Reading { gpu_uuid: uuid.clone(), slot: *slot, vitals });
    }
    for (slot, uuid, read) in scan.slots.unusable() {
        let off_fabric = read == SlotReading::Joining;
        if off_fabric {
            registrations.forget(uuid);
        }
        let vitals = Vitals { off_fabric, unreadable: !off_fabric, ..Vitals::default() };
        readings.push(Reading { gpu_uuid: uuid.to_owned(), slot, vitals });
    }
    readings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_xid_on_a_mig_gpu_is_reported_for_each_slice() {
        let mut slots = Slots::default();
        for (uuid, board) in [("GPU-a", "GPU-a"), ("MIG-1", "GPU-b"), ("MIG-2", "GPU-b")] {
            slots.assign(uuid, board);
        }
        let heard = EventSink::default();
        heard.health().slots = slots;
        for board in ["GPU-b", "GPU-c"] {
            heard.health().record_xid(
                board,
                Instance { gpu: Instance::ANY, compute: Instance::ANY },
                48,
                xid::diagnose(48),
            );
        }
        let reported: Vec<(u32, String)> =
            heard.health().events.drain(..).map(|event| (event.slot, event.gpu_uuid)).collect();
        assert_eq!(reported, [(1, "MIG-1".to_owned()), (2, "MIG-2".to_owned())]);
    }

    #[test]
    fn a_gpu_that_vanishes_is_reported_once_and_again_after_it_came_back() {
        let mut slots = Slots::default();
        for uuid in ["GPU-a", "GPU-b"] {
            slots.assign(uuid, uuid);
        }
        let mut health = Health::default();
        assert!(!health.note(&slots, &[0, 1]));
        assert!(health.note(&slots, &[0]));
        assert!(!health.note(&slots, &[0]));
        assert_eq!(
            health.events.iter().map(|event| (event.slot, event.gpu_uuid.as_str())).collect::<Vec<_>>(),
            [(1, "GPU-b")]
        );
        assert!(!health.note(&slots, &[0, 1]));
        assert!(health.note(&slots, &[1]));
    }

    /// Without a driver there are no GPUs and a reason; with a driver every GPU has a UUID. Neither case is an error.
    #[test]
    fn a_node_without_a_driver_reports_no_gpus_and_a_reason() {
        let backend = NvmlBackend::open(Path::new("/"));
        let inventory = backend.inventory().unwrap();
        if inventory.gpus.is_empty() {
            assert!(!inventory.notes.is_empty());
            assert!(backend.topology().unwrap().nvlinks.is_empty());
            assert!(backend.occupancy().unwrap().is_empty() && backend.vitals().unwrap().is_empty());
        } else {
            assert!(inventory.gpus.iter().all(|gpu| gpu.uuid.starts_with("GPU-") || gpu.uuid.starts_with("MIG-")));
            assert_eq!(backend.topology().unwrap().nvlinks.len(), inventory.gpus.len());
        }
        assert!(!backend.host().unwrap().numa.is_empty());
    }
}
