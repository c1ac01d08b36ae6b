//! AMD's GPUs, as the kernel's driver shows them in /sys: no library is needed.
//!
//! KFD, the driver's part for computing, has a numbered directory below `DEVICES` for each GPU and each CPU socket:
//!
//! | file | has lines of a word and a number |
//! |---|---|
//! | `properties` | what it is, its place on the PCI bus, its `unique_id`; `simd_count` is 0 for a CPU |
//! | `mem_banks/N/properties` | its memory |
//! | `io_links/N/properties`, `p2p_links/N/properties` | a way to another device |

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use uuid::Uuid;

use super::backend::{BackendError, GpuBackend, HealthEvent, TestFailure};
use super::machine::{Gpu, Host, Inventory, PcieClass, Topology, renumber};
use super::nvml::Health;
use super::nvml::slots::{SlotReading, Slots};
use super::sim::gpu_uuid;
use super::telemetry::{Load, Occupancy, Reading, Vitals};
use super::{hardware_specs, host, pci};

const DEVICES: &str = "sys/class/kfd/kfd/topology/nodes";
/// Processes that compute, by their numbers, with the memory that each has on each GPU.
const PROCESSES: &str = "sys/class/kfd/kfd/proc";

/// A graphics chip with less memory of its own is a part of the CPU.
const MIN_MEMORY_MIB: u64 = 2_048;
/// Kinds of memory that are the GPU's own.
const OWN_MEMORY: std::ops::RangeInclusive<u64> = 1..=2;
/// The type of a link of AMD's fabric, and its weight if no other GPU is in between.
const XGMI: u64 = 11;
const DIRECT_LINK_WEIGHT: u64 = 15;
/// Its weight between partitions of one GPU.
const PARTITION_LINK_WEIGHT: u64 = 13;
/// The bandwidth that the kernel reports for each such link, in MB/s.
const REPORTED_LINK_MBPS: u64 = 50_000;

/// GPUs by the numbers of their PCI devices.
const MODELS: [(&[u64], &str); 12] = [
    (&[0x6860], "MI25"),
    (&[0x66a0, 0x66a1], "MI50"),
    (&[0x738c, 0x738e], "MI100"),
    (&[0x7408, 0x740c], "MI250X"),
    (&[0x740f], "MI210"),
    (&[0x74a0], "MI300A"),
    (&[0x74a1, 0x74a9, 0x74b5, 0x74bd], "MI300X"),
    (&[0x74a2], "MI308X"),
    (&[0x74a5, 0x74b9], "MI325X"),
    (&[0x75a0], "MI350X"),
    (&[0x75a3], "MI355X"),
    (&[0x744c], "RX 7900"),
];

/// The GPUs of this machine.
pub struct AmdBackend {
    root: PathBuf,
    /// Used to derive UUIDs for GPUs without a unique ID.
    machine: (String, u64),
    seen: Mutex<BackendState>,
    signal: Arc<Notify>,
}

#[derive(Default)]
struct BackendState {
    slots: Slots,
    health: Health,
}

type Properties = BTreeMap<String, u64>;

/// A GPU as KFD has it.
struct KfdGpu {
    /// The number of its directory.
    device: u64,
    /// The ID by which KFD refers to the GPU in per-process files.
    id: u64,
    properties: Properties,
    memory_mib: u64,
    links: Vec<Properties>,
    uuid: String,
    /// The name for ROCR_VISIBLE_DEVICES: the unique ID, or else the index among all GPUs.
    rocr: String,
    /// The PCI address; for a partition, that of its GPU.
    bus: String,
    is_partition: bool,
}

impl KfdGpu {
    fn is(&self, property: &str) -> u64 {
        self.properties.get(property).copied().unwrap_or(0)
    }

    fn links_to<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Properties> {
        self.links.iter().filter(move |link| link.get("node_to") == Some(&other.device))
    }

    /// Links of AMD's fabric that go to the other GPU, or to another partition of the same. Those that all partitions of a GPU
    /// share do not count.
    fn fabric_links_to(&self, other: &Self) -> u32 {
        let is_direct =
            |link: &&Properties| is_fabric(link, DIRECT_LINK_WEIGHT) || is_fabric(link, PARTITION_LINK_WEIGHT);
        // Older kernels report no bandwidth.
        let count = |link: &Properties| (link.get("max_bandwidth").copied().unwrap_or(0) / REPORTED_LINK_MBPS).max(1);
        self.links_to(other).filter(is_direct).map(count).sum::<u64>() as u32
    }

    /// The generation, such as `gfx942`; on older kernels, the PCI device ID.
    fn generation(&self) -> String {
        match self.is("gfx_target_version") {
            0 => format!("gfx-{:04x}", self.is("device_id")),
            version => format!("gfx{}{:x}{:x}", version / 10_000, version / 100 % 100, version % 100),
        }
    }
}

impl AmdBackend {
    /// `None` = the machine has no such GPU. `root`: the directory that holds /sys and /proc; `machine` and `seed` name it
    /// in the cluster.
    pub fn open(root: &Path, machine: &str, seed: u64) -> Option<Self> {
        let machine = (machine.to_owned(), seed);
        let backend = Self { root: root.to_owned(), machine, seen: Mutex::default(), signal: Arc::default() };
        let has_gpus = backend.found().iter().any(|found| found.memory_mib >= MIN_MEMORY_MIB);
        has_gpus.then_some(backend)
    }

    /// All GPUs, in the order of KFD.
    fn found(&self) -> Vec<KfdGpu> {
        let devices = numbered(&self.root.join(DEVICES)).into_iter();
        let devices = devices.map(|(device, path)| (device, properties(&path), path));
        let gpus: Vec<_> = devices.filter(|(_, it, _)| it.get("simd_count").is_some_and(|units| *units > 0)).collect();
        let own_number = |it: &Properties| it.get("unique_id").copied().unwrap_or(0);
        let numbers: Vec<u64> = gpus.iter().map(|(_, it, _)| own_number(it)).collect();
        let is_unique = |number: u64| number != 0 && numbers.iter().filter(|other| **other == number).count() == 1;
        let devices: Vec<u64> = gpus.iter().map(|(device, _, _)| *device).collect();
        // Such a link also goes to a CPU in the same package.
        let is_inside = |link: &Properties| {
            is_fabric(link, PARTITION_LINK_WEIGHT) && link.get("node_to").is_some_and(|to| devices.contains(to))
        };
        let found = gpus.into_iter().enumerate().map(|(place, (device, it, path))| {
            let number = own_number(&it);
            let (uuid, rocr) = match is_unique(number) {
                true => (format!("GPU-{}", Uuid::from_u128(number.into()).hyphenated()), format!("GPU-{number:016x}")),
                false => {
                    let (machine, seed) = &self.machine;
                    let minor = it.get("drm_render_minor").copied().unwrap_or(device);
                    (gpu_uuid(*seed, machine, minor as u32, false), place.to_string())
                }
            };
            let banks = all_in(&path.join("mem_banks")).into_iter();
            let own = banks.filter(|bank| bank.get("heap_type").is_some_and(|kind| OWN_MEMORY.contains(kind)));
            let bytes: u64 = own.filter_map(|bank| bank.get("size_in_bytes").copied()).sum();
            let links: Vec<_> = ["io_links", "p2p_links"].iter().flat_map(|links| all_in(&path.join(links))).collect();
            let is_partition = links.iter().any(is_inside);
            let bus = bus_of(&it, is_partition);
            let (id, memory_mib) = (number_in(&path.join("gpu_id")), bytes >> 20);
            KfdGpu { device, id, properties: it, memory_mib, links, uuid, rocr, bus, is_partition }
        });
        found.collect()
    }

    /// The GPUs that jobs may have, by slot. A GPU that vanished keeps its slot.
    fn offered(&self, slots: &mut Slots) -> Vec<(u32, KfdGpu)> {
        slots.begin_scan();
        let mut offered = Vec::new();
        for (place, found) in (0..).zip(self.found()).filter(|(_, found)| found.memory_mib >= MIN_MEMORY_MIB) {
            slots.mark_responsive(place, &found.uuid, SlotReading::There);
            offered.push((slots.assign(&found.uuid, &found.uuid), found));
        }
        offered.sort_by_key(|(slot, _)| *slot);
        offered
    }

    fn gpu(&self, slot: u32, found: &KfdGpu) -> Gpu {
        let model = MODELS.iter().find(|(devices, _)| devices.contains(&found.is("device_id"))).map(|(_, name)| *name);
        let generation = found.generation();
        let is_named = found.rocr.starts_with("GPU-");
        Gpu {
            uuid: found.uuid.clone(),
            slot,
            name: model.map_or_else(|| format!("AMD {generation}"), |model| format!("AMD {model}")),
            gpu_type: model.map_or(generation, |model| model.to_lowercase().replace(' ', "")),
            memory_mib: found.memory_mib,
            compute_capability: String::new(),
            // Indices count only the GPUs that a process can open, so without unique IDs all devices must stay
            // accessible.
            minor: u32::try_from(found.is("drm_render_minor")).ok().filter(|_| is_named),
            caps: Some(Vec::new()),
            rocr: found.rocr.clone(),
            numa_node: pci::device(&self.root, &found.bus).and_then(|device| device.numa_node),
            bus_id: found.bus.clone(),
        }
    }

    fn seen(&self) -> MutexGuard<'_, BackendState> {
        // No panic can leave the state half changed, so a poisoned lock is safe to use.
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl GpuBackend for AmdBackend {
    fn inventory(&self) -> Result<Inventory, BackendError> {
        let BackendState { slots, health } = &mut *self.seen();
        let gpus: Vec<Gpu> = self.offered(slots).iter().map(|(slot, found)| self.gpu(*slot, found)).collect();
        if health.note(slots, &gpus.iter().map(|gpu| gpu.slot).collect::<Vec<_>>()) {
            self.signal.notify_one();
        }
        let driver = fs::read_to_string(self.root.join("sys/module/amdgpu/version")).ok();
        Ok(Inventory { driver: driver.map(|text| text.trim().to_owned()), gpus, ..Inventory::default() })
    }

    fn topology(&self) -> Result<Topology, BackendError> {
        let gpus: Vec<KfdGpu> = self.offered(&mut self.seen().slots).into_iter().map(|(_, found)| found).collect();
        let tree: Vec<Option<pci::Device>> = gpus.iter().map(|gpu| pci::device(&self.root, &gpu.bus)).collect();
        let nodes = host::node_directories(&self.root).len();
        let links = |a: usize, b: usize| match a == b {
            true => 0,
            false => gpus[a].fabric_links_to(&gpus[b]).max(gpus[b].fabric_links_to(&gpus[a])),
        };
        let class = |a: usize, b: usize| match (&tree[a], &tree[b]) {
            _ if a == b => PcieClass::Own,
            (Some(one), Some(other)) => pci::class(one, other, nodes),
            _ => PcieClass::Sys,
        };
        let reaches = |a: usize, b: usize| gpus[a].links_to(&gpus[b]).next().is_some();
        let (all, cpu) = (0..gpus.len(), host::cpu(&self.root));
        Ok(Topology {
            nvlinks: all.clone().map(|a| all.clone().map(|b| links(a, b)).collect()).collect(),
            nvlink_mbps: gpus.first().map_or(0, |gpu| link_mbps(gpu.is("gfx_target_version"))),
            switched: false,
            pcie: all.clone().map(|a| all.clone().map(|b| class(a, b)).collect()).collect(),
            pcie_mbps: gpus.iter().map(|gpu| pcie_mbps(&self.root, &gpu.bus)).collect(),
            inter_socket_mbps: cpu.inter_socket_mbps,
            intel_cpu: cpu.intel,
            p2p: all.clone().all(|a| all.clone().all(|b| a == b || reaches(a, b))),
            domains: renumber(
                &tree.iter().map(|device| device.as_ref().and_then(|device| device.numa_node)).collect::<Vec<_>>(),
            ),
            nics: pci::nics(&self.root, &tree),
        })
    }

    /// The load of each GPU. No health counters are evaluated.
    fn vitals(&self) -> Result<Vec<Reading>, BackendError> {
        let reading = |(slot, gpu): (u32, KfdGpu)| {
            let device = self.root.join("sys/bus/pci/devices").join(&gpu.bus);
            let busy = fs::read_to_string(device.join("gpu_busy_percent")).ok();
            let busy_pct = busy.and_then(|text| text.trim().parse().ok());
            let load = Load { busy_pct, used_mib: number_in(&device.join("mem_info_vram_used")) >> 20 };
            // These files describe the whole GPU.
            let load = if gpu.is_partition { Load::default() } else { load };
            Reading { gpu_uuid: gpu.uuid, slot, vitals: Vitals { load, ..Vitals::default() } }
        };
        Ok(self.offered(&mut self.seen().slots).into_iter().map(reading).collect())
    }

    fn occupancy(&self) -> Result<Vec<Occupancy>, BackendError> {
        let processes = numbered(&self.root.join(PROCESSES));
        let on = |gpu: KfdGpu| {
            let mib = |path: &Path| number_in(&path.join(format!("vram_{}", gpu.id))).div_ceil(1 << 20);
            let used = processes.iter().map(|(pid, path)| (*pid as u32, mib(path))).filter(|(_, mib)| *mib > 0);
            let (pids, process_mib) = used.map(|(pid, mib)| (pid, (pid, mib))).unzip();
            Occupancy { gpu_uuid: gpu.uuid, used_mib: None, pids, process_mib, has_desktop: false }
        };
        Ok(self.found().into_iter().map(on).collect())
    }

    fn test(&self, _: &[String], _: &[OsString]) -> Result<Vec<TestFailure>, String> {
        Err("there is no test for AMD's GPUs".to_owned())
    }

    fn listen(&self) {}

    /// Events of GPUs that an inventory found missing.
    fn drain_health(&self) -> Vec<HealthEvent> {
        std::mem::take(&mut self.seen().health.events)
    }

    fn health_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.signal)
    }

    fn host(&self) -> Result<Host, BackendError> {
        host::read(&self.root)
    }

    fn source(&self) -> String {
        "this machine".to_owned()
    }

    fn is_simulated(&self) -> bool {
        false
    }
}

/// Paths in a directory whose names are numbers, by number.
fn numbered(directory: &Path) -> Vec<(u64, PathBuf)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let number = |entry: fs::DirEntry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()));
    let mut numbered: Vec<(u64, PathBuf)> = entries.filter_map(number).collect();
    numbered.sort();
    numbered
}

/// The file `properties` of a directory; empty if it can't be read.
fn properties(directory: &Path) -> Properties {
    let text = fs::read_to_string(directory.join("properties")).unwrap_or_default();
    let property = |line: &str| {
        let (name, value) = line.split_once(' ')?;
        Some((name.to_owned(), value.trim().parse().ok()?))
    };
    text.lines().filter_map(property).collect()
}

fn all_in(directory: &Path) -> Vec<Properties> {
    numbered(directory).into_iter().map(|(_, path)| properties(&path)).collect()
}

/// The number that a file holds; 0 if there is none.
fn number_in(file: &Path) -> u64 {
    fs::read_to_string(file).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

fn is_fabric(link: &Properties, weight: u64) -> bool {
    link.get("type") == Some(&XGMI) && link.get("weight") == Some(&weight)
}

/// The address on the PCI bus, as sysfs writes it. A partition has its own number in place of the function.
fn bus_of(properties: &Properties, is_partition: bool) -> String {
    let is = |property: &str| properties.get(property).copied().unwrap_or(0);
    let (domain, place) = (is("domain"), is("location_id"));
    let function = if is_partition { 0 } else { place & 7 };
    format!("{domain:04x}:{:02x}:{:02x}.{function}", place >> 8 & 0xff, place >> 3 & 0x1f)
}

/// What RCCL reaches on one link of the fabric, by generation.
fn link_mbps(gfx_target_version: u64) -> u32 {
    match gfx_target_version {
        90_010 => 36_000,
        90_400..90_600 => 48_000,
        _ => 24_000,
    }
}

/// Uses the PCIe link's maximum speed, because the current speed drops when the GPU is idle.
fn pcie_mbps(root: &Path, bus: &str) -> u32 {
    let first = |file: &str| {
        let text = fs::read_to_string(root.join("sys/bus/pci/devices").join(bus).join(file)).ok()?;
        text.split_whitespace().next()?.parse::<f32>().ok()
    };
    let generation = match first("max_link_speed").unwrap_or(8.0) as u32 {
        0..5 => 1,
        5..8 => 2,
        8..16 => 3,
        16..32 => 4,
        32..64 => 5,
        _ => 6,
    };
    hardware_specs::pcie_mbps(generation, first("current_link_width").unwrap_or(16.0) as u32)
}
