//! The real backend: reads GPUs through NVIDIA's management library (NVML), loaded at run time.
//!
//! A missing library or driver is no error: the machine then has no GPUs, and the inventory says why. All calls run on
//! one thread behind a watchdog, because a faulty GPU can block any of them. A field that can't be read becomes a note
//! and never drops a GPU. CPUs and NUMA nodes come from /sys, which no cpuset cuts; the classes between GPUs come from
//! the driver. `links` tells how the GPUs are connected.

mod events;
mod fabric;
mod links;
mod mig_caps;
pub(super) mod slots;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper::{Device, Nvml};
use tokio::sync::Notify;

use super::backend::{BackendError, Fault, GpuBackend, HealthEvent, TestFailure};
use super::machine::{Gpu, Host, Inventory, Topology};
use super::telemetry::{self, Occupancy, Reading, Vitals};
use super::watchdog::Watchdog;
use super::{cuda_selftest, hardware_specs, host, pci, xid};
use fabric::Fabric;
use slots::{SlotReading, SlotState, Slots};

/// A driver call that takes longer than this hangs.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// NVIDIA's PCI vendor ID.
pub(super) const NVIDIA: &str = "0x10de";

/// The driver's number for "MIG is on" (`NVML_DEVICE_MIG_ENABLE`).
const MIG_ON: u32 = 1;

const LIBRARY: &str = "libnvidia-ml.so.1";

/// The GPUs of this machine.
pub struct NvmlBackend {
    driver: Result<Watchdog<Driver>, String>,
    root: PathBuf,
    heard: Arc<EventSink>,
}

/// Health events from the driver and from inventories, and the notifier that wakes the agent.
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
    /// As of the newest inventory.
    slots: Slots,
    /// MIG slices by UUID.
    instances: BTreeMap<String, Instance>,
}

impl Health {
    /// Compares the GPUs found with all GPUs ever seen; true = there are new events. A slot is reported again only
    /// after its GPU came back, which bounds the events between two drains.
    pub fn note(&mut self, slots: &Slots, present: &[Gpu]) -> bool {
        let before = self.events.len();
        for (slot, uuid, standing) in slots.states(|slot| present.iter().any(|gpu| gpu.slot == slot)) {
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
}

/// The IDs of a MIG GPU instance and of a compute instance in it.
#[derive(Clone, Copy)]
struct Instance {
    gpu: u32,
    compute: u32,
}

impl Instance {
    /// The ID in an event that the driver cannot attribute to one instance.
    const ANY: u32 = u32::MAX;

    fn includes(self, slice: Self) -> bool {
        [Self::ANY, slice.gpu].contains(&self.gpu) && [Self::ANY, slice.compute].contains(&self.compute)
    }
}

impl EventSink {
    fn health(&self) -> MutexGuard<'_, Health> {
        // No panic can leave the state half changed, so a poisoned lock is safe to use.
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// State that the driver thread owns.
struct Driver {
    nvml: Result<Nvml, String>,
    library: OsString,
    listener: Option<JoinHandle<()>>,
    root: PathBuf,
    slots: Slots,
}

impl NvmlBackend {
    /// Loads the library on a thread of its own. `root`: the directory that holds /sys and /proc.
    pub fn open(root: &Path) -> NvmlBackend {
        Self::with_library(root, LIBRARY.as_ref())
    }

    /// Like [`Self::open`], with another build of the library.
    pub fn with_library(root: &Path, library: &OsStr) -> NvmlBackend {
        let (owned, library) = (root.to_owned(), library.to_owned());
        let make = move || {
            let nvml = init(&library).map_err(|error| absent(&error, &owned));
            Driver { nvml, library, listener: None, root: owned, slots: Slots::default() }
        };
        let driver =
            Watchdog::start("nvml", CALL_TIMEOUT, make).map_err(|e| format!("the driver thread did not start: {e}"));
        NvmlBackend { driver, root: root.to_owned(), heard: Arc::default() }
    }

    /// Changes the state of the driver thread, if there is one.
    fn update(
        &self,
        name: &'static str,
        f: impl FnOnce(&mut Driver, Arc<EventSink>) + Send + 'static,
    ) -> Result<(), BackendError> {
        let sink = Arc::clone(&self.heard);
        self.driver.as_ref().map_or(Ok(()), |driver| driver.call(name, move |driver| f(driver, sink)))
    }

    /// Runs a call on the driver thread; `Ok(Err(reason))` = there is no driver.
    fn call<R: Send + 'static>(
        &self,
        name: &'static str,
        f: impl FnOnce(&Nvml, &Path, &mut Slots) -> Result<R, NvmlError> + Send + 'static,
    ) -> Result<Result<R, String>, BackendError> {
        let driver = match &self.driver {
            Ok(driver) => driver,
            Err(reason) => return Ok(Err(reason.clone())),
        };
        let answer = driver.call(name, |driver| match &driver.nvml {
            Ok(nvml) => Ok(f(nvml, &driver.root, &mut driver.slots)),
            Err(reason) => Err(reason.clone()),
        })?;
        match answer {
            Ok(result) => result.map(Ok).map_err(|e| BackendError::Call { call: name, reason: e.to_string() }),
            Err(reason) => Ok(Err(reason)),
        }
    }
}

impl Drop for NvmlBackend {
    fn drop(&mut self) {
        self.heard.is_closed.store(true, Ordering::Relaxed);
    }
}

fn init(library: &OsStr) -> Result<Nvml, NvmlError> {
    Nvml::builder().lib_path(library).init()
}

/// Prefix of the note about a driver that is installed but does not work.
pub const NOT_STARTED: &str = "the NVIDIA driver did not start";

fn absent(error: &NvmlError, root: &Path) -> String {
    match error {
        NvmlError::LibloadingError(why) => format!("no NVIDIA driver: its library could not be loaded ({why})"),
        // Many machines without a GPU have the driver's packages, since they share an image with those that have one.
        other if !pci::has_vendor(root, NVIDIA) => format!("no NVIDIA GPU, and its driver says: {other}"),
        other => format!("{NOT_STARTED}: {other}"),
    }
}

impl GpuBackend for NvmlBackend {
    fn inventory(&self) -> Result<Inventory, BackendError> {
        // The driver may have been installed or loaded since the last call.
        self.update("initialization", |driver, sink| {
            if driver.nvml.is_err() && !sink.is_closed.load(Ordering::Relaxed) {
                driver.nvml = init(&driver.library).map_err(|error| absent(&error, &driver.root));
            }
        })?;
        let read = self.call("inventory", |nvml, root, slots| Ok((inventory(nvml, root, slots)?, slots.clone())))?;
        let ((inventory, instances), slots) = match read {
            Ok(read) => read,
            Err(reason) => return Ok(Inventory { notes: vec![reason], ..Inventory::default() }),
        };
        let mut health = self.heard.health();
        let has_news = health.note(&slots, &inventory.gpus);
        health.slots = slots;
        health.instances.extend(instances);
        drop(health);
        if has_news {
            self.heard.signal.notify_one();
        }
        Ok(inventory)
    }

    fn topology(&self) -> Result<Topology, BackendError> {
        let read = self.call("topology", links::topology)?;
        let no_gpus = |_| {
            let cpu = host::cpu(&self.root);
            let nics = pci::nics(&self.root, &[]);
            Topology { nics, intel_cpu: cpu.intel, inter_socket_mbps: cpu.inter_socket_mbps, ..Topology::default() }
        };
        Ok(read.unwrap_or_else(no_gpus))
    }

    fn vitals(&self) -> Result<Vec<Reading>, BackendError> {
        let read = self.call("condition of the GPUs", readings)?;
        Ok(read.unwrap_or_default())
    }

    fn occupancy(&self) -> Result<Vec<Occupancy>, BackendError> {
        let read = self.call("processes", |nvml, _, slots| {
            let found = devices(nvml, slots, &mut Vec::new())?;
            let on = |gpu: &SlottedDevice<'_>| telemetry::occupancy(gpu.uuid.clone(), &gpu.device, gpu.board());
            Ok(found.iter().map(on).collect::<Vec<_>>())
        })?;
        Ok(read.unwrap_or_default())
    }

    fn test(&self, gpus: &[String], shim: &[OsString]) -> Result<Vec<TestFailure>, String> {
        cuda_selftest::test_in_subprocess(gpus, shim)
    }

    fn listen(&self) {
        let started = self.update("events", |driver, sink| {
            if driver.nvml.is_ok() {
                driver.listener = events::listen(driver.library.clone(), sink)
                    .inspect_err(|error| tracing::warn!(%error, "failed to start the thread for NVML events"))
                    .ok();
            }
        });
        if let Err(error) = started {
            tracing::warn!(%error, "failed to subscribe to NVML events; GPU errors may be detected late");
        }
    }

    fn boards(&self) -> BTreeMap<String, String> {
        self.heard.health().slots.boards()
    }

    fn close(&self) -> Result<(), BackendError> {
        self.update("shutdown", |driver, sink| {
            sink.is_closed.store(true, Ordering::Relaxed);
            // NVML counts its initializations, and the listener holds one.
            if let Some(listener) = driver.listener.take() {
                let _ = listener.join();
            }
            driver.nvml = Err("the driver is closed for a GPU reset".to_owned());
        })
    }

    fn probe(&self) -> Result<(), BackendError> {
        self.update("probe", |driver, _| {
            let _ = init(&driver.library).and_then(|nvml| inventory(&nvml, &driver.root, &mut Slots::default()));
        })
    }

    /// The errors that the driver reported, and the GPUs that an inventory found missing.
    fn drain_health(&self) -> Vec<HealthEvent> {
        std::mem::take(&mut self.heard.health().events)
    }

    fn health_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.heard.signal)
    }

    fn host(&self) -> Result<Host, BackendError> {
        let mut host = host::read(&self.root)?;
        let has_gpu_nodes = self.call("NUMA nodes", |nvml, _, slots| {
            Ok(devices(nvml, slots, &mut Vec::new())?.iter().any(|gpu| telemetry::is_numa_node(gpu.board())))
        })?;
        if has_gpu_nodes == Ok(true)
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

/// A GPU, or a slice of one (a MIG instance), in its slot.
struct SlottedDevice<'a> {
    slot: u32,
    uuid: String,
    device: Device<'a>,
    /// The whole GPU, if this is a slice.
    whole: Option<Device<'a>>,
    fabric: Fabric,
}

impl<'a> SlottedDevice<'a> {
    /// The whole GPU, which has the place on the PCIe bus.
    fn board(&self) -> &Device<'a> {
        self.whole.as_ref().unwrap_or(&self.device)
    }

    fn is_slice(&self) -> bool {
        self.whole.is_some()
    }

    /// The driver's name for the device. Some drivers name a slice like its GPU; then the profile is built from its
    /// attributes.
    fn name(&self) -> Result<String, NvmlError> {
        let name = self.device.name()?;
        if !self.is_slice() || name.contains(" MIG ") {
            return Ok(name);
        }
        let slice = self.device.attributes()?;
        let gb = (slice.memory_size_mb + 512) >> 10;
        Ok(format!("{name} MIG {}g.{gb}gb", slice.gpu_instance_slice_count))
    }
}

/// All devices by slot; a GPU that is cut is replaced by its slices. A device whose UUID can't be read can't be
/// identified, so it is left out with a note.
fn devices<'a>(
    nvml: &'a Nvml,
    slots: &mut Slots,
    notes: &mut Vec<String>,
) -> Result<Vec<SlottedDevice<'a>>, NvmlError> {
    let mut found = Vec::new();
    slots.begin_scan();
    for index in 0..nvml.device_count()? {
        let named = nvml.device_by_index(index).and_then(|device| {
            let slices = if is_cut(&device) { Some(slices(&device)?) } else { None };
            let (board, fabric) = (device.uuid()?, fabric::read(nvml, &device)?);
            Ok((board, device, slices, fabric))
        });
        let (board, device, slices, fabric) = match named {
            Ok(named) => named,
            Err(error) => {
                slots.mark_unresponsive(
                    index,
                    if matches!(error, NvmlError::GpuLost) { SlotReading::Lost } else { SlotReading::Failed },
                );
                notes.push(format!("GPU at index {index}: {error}"));
                continue;
            }
        };
        if let Fabric::Pending(why) = fabric {
            slots.mark_responsive(index, &board, SlotReading::Joining);
            notes.push(format!("{board}: {why}"));
            continue;
        }
        slots.mark_responsive(index, &board, SlotReading::There);
        match slices {
            None => found.push((board.clone(), board, device, None, fabric)),
            Some(slices) if slices.is_empty() => notes.push(format!("{board}: MIG is on, and it has no instances")),
            Some(slices) => {
                found.extend(
                    slices
                        .into_iter()
                        .map(|(uuid, slice, whole)| (uuid, board.clone(), slice, Some(whole), fabric.clone())),
                );
            }
        }
    }
    let in_slot = |(uuid, board, device, whole, fabric): (String, String, Device<'a>, _, _)| SlottedDevice {
        slot: slots.assign(&uuid, &board),
        uuid,
        device,
        whole,
        fabric,
    };
    let mut found: Vec<SlottedDevice<'a>> = found.into_iter().map(in_slot).collect();
    found.sort_by_key(|found| found.slot);
    Ok(found)
}

fn is_cut(device: &Device<'_>) -> bool {
    device.mig_mode().is_ok_and(|mode| mode.current == MIG_ON)
}

/// The slices of a GPU with their UUIDs, each with a handle of the whole GPU. The driver numbers all possible slices,
/// and reports NotFound for those that do not exist.
fn slices<'a>(device: &Device<'a>) -> Result<Vec<(String, Device<'a>, Device<'a>)>, NvmlError> {
    let mut slices = Vec::new();
    for index in 0..device.mig_device_count()? {
        match device.mig_device_by_index(index) {
            Ok(slice) => {
                let whole = slice.mig_parent_device()?;
                slices.push((slice.uuid()?, slice, whole));
            }
            Err(NvmlError::NotFound) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(slices)
}

/// Also returns the instance of each MIG slice, by UUID.
fn inventory(
    nvml: &Nvml,
    root: &Path,
    slots: &mut Slots,
) -> Result<(Inventory, BTreeMap<String, Instance>), NvmlError> {
    let mut notes = Vec::new();
    let driver = noted(nvml.sys_driver_version(), "driver version", &mut notes);
    let (mut gpus, mut instances, mut domains) = (Vec::new(), BTreeMap::new(), BTreeSet::new());
    for found in devices(nvml, slots, &mut notes)? {
        let (device, board, uuid) = (&found.device, found.board(), &found.uuid);
        let field = |what: &str| format!("{uuid}, {what}");
        let name = noted(found.name(), &field("name"), &mut notes).unwrap_or_default();
        let memory = noted(memory_mib(device, root), &field("memory"), &mut notes);
        let capability = noted(board.cuda_compute_capability(), &field("compute capability"), &mut notes);
        let bus_id =
            noted(board.pci_info(), &field("PCI address"), &mut notes).and_then(|info| pci::bus_id(&info.bus_id));
        let numa_node = bus_id.as_deref().and_then(|bus| pci::device(root, bus)).and_then(|device| device.numa_node);
        let minor = noted(board.minor_number(), &field("minor number"), &mut notes);
        let instance = found.is_slice().then(|| instance_of(nvml, device)).flatten();
        let caps =
            minor.zip(instance).and_then(|(minor, ids)| mig_caps::slice_minors(root, minor, ids.gpu, ids.compute));
        instances.extend(instance.map(|instance| (uuid.clone(), instance)));
        if let Fabric::Registered { domain: Some(domain) } = &found.fabric {
            domains.insert(domain.clone());
        }
        gpus.push(Gpu {
            slot: found.slot,
            gpu_type: hardware_specs::type_slug(&name),
            name,
            memory_mib: memory.unwrap_or(0),
            compute_capability: capability.map_or_else(String::new, |c| format!("{}.{}", c.major, c.minor)),
            minor,
            caps: if found.is_slice() { caps } else { Some(Vec::new()) },
            rocr: String::new(),
            bus_id: bus_id.unwrap_or_default(),
            numa_node,
            uuid: found.uuid,
        });
    }
    if gpus.is_empty() && notes.is_empty() {
        notes.push("the NVIDIA driver finds no GPU".to_owned());
    }
    // A node whose GPUs are in different partitions belongs to none.
    let nvlink_domain = domains.pop_first().filter(|_| domains.is_empty());
    Ok((Inventory { driver, gpus, notes, joining: slots.is_joining(), nvlink_domain }, instances))
}

fn instance_of(nvml: &Nvml, slice: &Device<'_>) -> Option<Instance> {
    let (mut gpu, mut compute) = (0, 0);
    let of_gpu = nvml_sym(nvml.lib().nvmlDeviceGetGpuInstanceId.as_ref()).ok()?;
    let of_compute = nvml_sym(nvml.lib().nvmlDeviceGetComputeInstanceId.as_ref()).ok()?;
    // SAFETY: the handle is of a live device of this `Nvml`, and each call writes one number, which outlives it.
    unsafe {
        nvml_try(of_gpu(slice.handle(), &mut gpu)).ok()?;
        nvml_try(of_compute(slice.handle(), &mut compute)).ok()?;
    }
    Some(Instance { gpu, compute })
}

/// The memory that a job can use.
fn memory_mib(device: &Device<'_>, root: &Path) -> Result<u64, NvmlError> {
    match device.memory_info() {
        // An integrated GPU (GB10) uses the host's memory.
        Err(error @ NvmlError::NotSupported) => host::memory_mib(root).map_err(|_| error),
        memory => memory.map(|memory| memory.total.saturating_sub(memory.reserved) >> 20),
    }
}

fn noted<T>(result: Result<T, NvmlError>, what: &str, notes: &mut Vec<String>) -> Option<T> {
    result.map_err(|error| notes.push(format!("{what}: {error}"))).ok()
}

/// The condition of all GPUs, also of those that became unusable since the agent found them.
fn readings(nvml: &Nvml, root: &Path, slots: &mut Slots) -> Result<Vec<Reading>, NvmlError> {
    let found = devices(nvml, slots, &mut Vec::new())?;
    let ends =
        |gpu: &SlottedDevice<'_>| if gpu.is_slice() { Vec::new() } else { links::link_ends(nvml, &gpu.device, root) };
    let linked: Vec<_> = found.iter().map(|gpu| (gpu.name().unwrap_or_default(), ends(gpu))).collect();
    let has_switch = LazyCell::new(|| pci::has_nvswitch(root));
    let has_manager = LazyCell::new(|| fabric::is_manager_running(root));
    let there = found.iter().zip(&linked).map(|(gpu, (name, ends))| {
        let off_fabric = match gpu.fabric {
            Fabric::Failed => true,
            // HGX boards before Hopper need the fabric manager too, but report no fabric state.
            Fabric::Unreported if name.contains("SXM") && *has_switch => {
                // MIG disables the links, so they say nothing about a slice.
                !has_manager.unwrap_or(gpu.is_slice() || !ends.is_empty())
            }
            _ => false,
        };
        let vitals = telemetry::read(nvml, gpu.board(), ends.len() as u32, telemetry::load(&gpu.device));
        let vitals = Vitals { off_fabric, expected_nvlinks: links::expected(name, &linked), ..vitals };
        Reading { gpu_uuid: gpu.uuid.clone(), slot: gpu.slot, vitals }
    });
    let away = slots.unusable().map(|(slot, uuid, read)| {
        let off_fabric = read == SlotReading::Joining;
        let vitals = Vitals { off_fabric, unreadable: !off_fabric, ..Vitals::default() };
        Reading { gpu_uuid: uuid.to_owned(), slot, vitals }
    });
    Ok(there.chain(away).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_on_a_gpu_that_is_cut_is_reported_for_each_slice() {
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
        let gpu = |slot: u32| Gpu {
            uuid: ["GPU-a", "GPU-b"][slot as usize].to_owned(),
            slot,
            name: String::new(),
            gpu_type: String::new(),
            memory_mib: 0,
            compute_capability: String::new(),
            bus_id: String::new(),
            minor: None,
            caps: None,
            rocr: String::new(),
            numa_node: None,
        };
        let mut health = Health::default();
        assert!(!health.note(&slots, &[gpu(0), gpu(1)]));
        assert!(health.note(&slots, &[gpu(0)]));
        assert!(!health.note(&slots, &[gpu(0)]));
        assert_eq!(
            health.events.iter().map(|event| (event.slot, event.gpu_uuid.as_str())).collect::<Vec<_>>(),
            [(1, "GPU-b")]
        );
        assert!(!health.note(&slots, &[gpu(0), gpu(1)]));
        assert!(health.note(&slots, &[gpu(1)]));
    }

    /// Without a driver there are no GPUs and a reason; with a driver every GPU has a UUID. Neither case is an error.
    #[test]
    fn a_machine_without_a_driver_has_no_gpus_and_says_why() {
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
