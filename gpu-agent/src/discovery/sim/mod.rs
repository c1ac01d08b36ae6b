//! The simulated backend: a model that answers like a driver and fails on command.
//!
//! It uses no thread or file, so ten thousand simulated GPUs are only ten thousand records. Commands come from
//! `control` or from a test.

pub mod control;
mod from_matrix;
pub mod models;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::OsString;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use serde::Deserialize;
use tokio::sync::Notify;
use uuid::Uuid;

use super::backend::{BackendError, Fault, GpuBackend, HealthEvent, TestFailure};
use super::machine::{Gpu, Host, Inventory, Topology};
use super::telemetry::{Load, Occupancy, Reading, Vitals};
use super::xid::judge::{Evidence, Judge};
use super::{hardware_specs, xid};

/// A checked machine to simulate: every matrix is square and symmetric, and every index is in range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Model {
    /// The model's name, or the file's without its suffix.
    pub name: String,
    /// Where the facts come from, for display.
    pub source: String,
    pub gpu: GpuFacts,
    pub topology: Topology,
    /// NUMA node id of each GPU.
    pub numa_nodes: Vec<u32>,
    /// For each GPU: its slice (MIG instance), or `None` for a whole GPU.
    pub slices: Vec<Option<Slice>>,
    pub host: Host,
}

/// A slice of a GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slice {
    /// NVIDIA's profile name, such as `1g.5gb`.
    pub profile: String,
    /// From the profile's size, which is in GB of 10^9 bytes.
    pub memory_mib: u64,
}

/// The facts that all whole GPUs of a model share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuFacts {
    pub name: String,
    pub memory_mib: u64,
    pub compute_capability: String,
}

/// Health events buffered for the agent; beyond this a command is refused.
const MAX_EVENTS: usize = 1_024;

/// A command to a simulated machine.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub enum Verb {
    /// The driver reports an error on the GPU in slot `gpu`.
    Xid { gpu: u32, code: u32, pid: Option<u32> },
    /// The GPU in slot `gpu` vanishes from the inventory; the other GPUs keep their slots.
    Lost { gpu: u32 },
    /// Adds uncorrectable memory errors.
    Ecc { gpu: u32, errors: u64 },
    /// A row remapping is pending until the next reset; `failed`: no spare row was left.
    Remap {
        gpu: u32,
        #[serde(default)]
        failed: bool,
    },
    /// The hardware slows the GPU down.
    Slow { gpu: u32, by: Brake },
    /// Takes `down` of the GPU's NVLinks down.
    Links { gpu: u32, down: u32 },
    /// It leaves the NVLink fabric.
    Fabric { gpu: u32 },
    /// The driver asks for a reset of it, or for a reboot.
    Asks {
        gpu: u32,
        #[serde(default)]
        reboot: bool,
    },
    /// Memory is in use on it, and a process if one is named.
    Dirty { gpu: u32, mib: u64, pid: Option<u32> },
    /// A process uses this much of its memory; 0 = no longer.
    Process { gpu: u32, pid: u32, mib: u64 },
    /// Sets the GPU's utilization, memory use, power draw and temperature.
    Load { gpu: u32, busy: u32, mib: u64, watts: Option<u32>, celsius: Option<u32> },
    /// It fails when it is tested.
    Weak { gpu: u32 },
    /// Clears the GPU's injected conditions, as a reset does.
    Reset { gpu: u32 },
    /// Makes the driver hang, or respond again.
    Hang { on: bool },
}

/// What slows a GPU down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Brake {
    Heat,
    Power,
}

/// Why a command was refused; it changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerbError {
    #[error("gpu: expected a slot below {slots}, found {gpu}")]
    NoSuchGpu { gpu: u32, slots: usize },
    #[error("gpu: {gpu} is already lost")]
    AlreadyLost { gpu: u32 },
    #[error("{MAX_EVENTS} health events are already queued; try again")]
    Full,
}

#[derive(Debug, Default)]
struct State {
    lost: BTreeSet<usize>,
    events: VecDeque<HealthEvent>,
    /// By slot, of GPUs with a fault.
    sick: BTreeMap<usize, InjectedFaults>,
    hangs: bool,
    judge: Judge,
}

/// What is wrong with a GPU, or on it.
#[derive(Clone, Debug, Default)]
struct InjectedFaults {
    vitals: Vitals,
    links_down: u32,
    occupancy: Occupancy,
    is_weak: bool,
}

/// A simulated machine.
#[derive(Debug)]
pub struct SimBackend {
    model: Model,
    /// All GPUs of the model by slot, including lost ones.
    gpus: Vec<Gpu>,
    state: Mutex<State>,
    signal: Arc<Notify>,
}

impl SimBackend {
    /// A machine of this model. Its UUIDs are derived from seed, machine name and slot.
    pub fn new(model: Model, machine: &str, seed: u64) -> SimBackend {
        let gpu = |(slot, slice): (usize, &Option<Slice>)| Gpu {
            uuid: gpu_uuid(seed, machine, slot as u32, slice.is_some()),
            slot: slot as u32,
            gpu_type: hardware_specs::type_slug(&name_of(&model, slice)),
            name: name_of(&model, slice),
            memory_mib: slice.as_ref().map_or(model.gpu.memory_mib, |slice| slice.memory_mib),
            compute_capability: model.gpu.compute_capability.clone(),
            bus_id: String::new(),
            minor: Some(slot as u32),
            caps: None,
            rocr: String::new(),
            numa_node: model.numa_nodes.get(slot).copied(),
        };
        let gpus = model.slices.iter().enumerate().map(gpu).collect();
        SimBackend { model, gpus, state: Mutex::default(), signal: Arc::default() }
    }

    pub fn model(&self) -> &Model {
        &self.model
    }

    /// Carries out one command.
    pub fn act(&self, verb: &Verb) -> Result<(), VerbError> {
        let mut state = self.state();
        let Some(slot) = verb.gpu() else {
            state.hangs = *verb == Verb::Hang { on: true };
            return Ok(());
        };
        let gpu = self.gpus.get(slot as usize).ok_or(VerbError::NoSuchGpu { gpu: slot, slots: self.gpus.len() })?;
        if state.lost.contains(&(slot as usize)) {
            return Err(VerbError::AlreadyLost { gpu: slot });
        }
        let (what, judgement) = match verb {
            Verb::Xid { code, pid, .. } => {
                let vitals = state.sick.get(&(slot as usize)).map(|faults| faults.vitals).unwrap_or_default();
                let evidence = Evidence {
                    recovery: Some(vitals.asks.map_or(xid::Recovery::NotNeeded, xid::Recovery::Immediate)),
                    memory_errors: vitals.memory_errors.unwrap_or(0),
                    has_bad_row: vitals.remap_pending || vitals.remap_failed,
                };
                let (code, judgement) = state.judge.decide(&gpu.uuid, *code, evidence, Instant::now());
                (Fault::Xid { code, pid: *pid }, judgement)
            }
            Verb::Lost { .. } => (Fault::Lost, xid::LOST),
            Verb::Reset { .. } => {
                state.sick.remove(&(slot as usize));
                state.judge.set_baseline(&gpu.uuid, 0);
                return Ok(());
            }
            fault => {
                state.sick.entry(slot as usize).or_default().take(fault);
                return Ok(());
            }
        };
        if state.events.len() >= MAX_EVENTS {
            return Err(VerbError::Full);
        }
        if what == Fault::Lost {
            state.lost.insert(slot as usize);
        }
        state.events.push_back(HealthEvent { gpu_uuid: gpu.uuid.clone(), slot, what, judgement });
        drop(state);
        self.signal.notify_one();
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // No panic can leave the state half changed, so a poisoned lock is safe to use.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Slots of the GPUs that are not lost.
    fn present(&self) -> Vec<usize> {
        let state = self.state();
        (0..self.gpus.len()).filter(|slot| !state.lost.contains(slot)).collect()
    }

    fn sick(&self, slot: usize) -> InjectedFaults {
        self.state().sick.get(&slot).cloned().unwrap_or_default()
    }

    /// Fails a driver call while the simulated driver hangs.
    fn answers(&self, call: &'static str) -> Result<(), BackendError> {
        if self.state().hangs { Err(BackendError::Unresponsive { call, seconds: 30 }) } else { Ok(()) }
    }

    /// NVLinks of a sound GPU.
    fn nvlinks(&self, slot: usize) -> u32 {
        let links = &self.model.topology.nvlinks[slot];
        // Each link to a switch leads to all other GPUs.
        if self.model.topology.switched { links.iter().copied().max().unwrap_or(0) } else { links.iter().sum() }
    }
}

impl Verb {
    /// The slot of the GPU that it is about; `None` = it is about the whole machine.
    fn gpu(&self) -> Option<u32> {
        match self {
            Verb::Xid { gpu, .. }
            | Verb::Lost { gpu }
            | Verb::Ecc { gpu, .. }
            | Verb::Remap { gpu, .. }
            | Verb::Slow { gpu, .. }
            | Verb::Links { gpu, .. }
            | Verb::Fabric { gpu }
            | Verb::Asks { gpu, .. }
            | Verb::Dirty { gpu, .. }
            | Verb::Process { gpu, .. }
            | Verb::Load { gpu, .. }
            | Verb::Weak { gpu }
            | Verb::Reset { gpu } => Some(*gpu),
            Verb::Hang { .. } => None,
        }
    }
}

impl InjectedFaults {
    fn take(&mut self, fault: &Verb) {
        match fault {
            Verb::Ecc { errors, .. } => *self.vitals.memory_errors.get_or_insert(0) += errors,
            Verb::Remap { failed, .. } => {
                (self.vitals.remap_pending, self.vitals.remap_failed) = (!failed, *failed);
            }
            Verb::Slow { by, .. } => {
                (self.vitals.too_hot, self.vitals.power_brake) = (*by == Brake::Heat, *by == Brake::Power);
            }
            Verb::Links { down, .. } => self.links_down = *down,
            Verb::Fabric { .. } => self.vitals.off_fabric = true,
            Verb::Asks { reboot, .. } => {
                self.vitals.asks = Some(if *reboot { xid::Remedy::Reboot } else { xid::Remedy::Reset });
            }
            Verb::Dirty { mib, pid, .. } => {
                self.occupancy =
                    Occupancy { used_mib: Some(*mib), pids: pid.iter().copied().collect(), ..Occupancy::default() };
            }
            Verb::Process { pid, mib, .. } => {
                let Occupancy { pids, process_mib, .. } = &mut self.occupancy;
                process_mib.insert(*pid, *mib);
                process_mib.retain(|_, mib| *mib > 0);
                *pids = process_mib.keys().copied().collect();
            }
            Verb::Load { busy, mib, watts, celsius, .. } => {
                self.vitals.load = Load { busy_pct: Some(*busy), used_mib: *mib };
                (self.vitals.power_mw, self.vitals.celsius) =
                    (watts.map(|watts| watts.saturating_mul(1_000)), *celsius);
            }
            Verb::Weak { .. } => self.is_weak = true,
            Verb::Xid { .. } | Verb::Lost { .. } | Verb::Reset { .. } | Verb::Hang { .. } => {}
        }
    }
}

impl GpuBackend for SimBackend {
    fn inventory(&self) -> Result<Inventory, BackendError> {
        let gpus = self.present().into_iter().map(|slot| self.gpus[slot].clone()).collect();
        Ok(Inventory { gpus, ..Inventory::default() })
    }

    fn topology(&self) -> Result<Topology, BackendError> {
        Ok(self.model.topology.subset(&self.present()))
    }

    fn vitals(&self) -> Result<Vec<Reading>, BackendError> {
        self.answers("condition of the GPUs")?;
        let reading = |slot: usize| {
            let InjectedFaults { vitals, links_down, .. } = self.sick(slot);
            let nvlinks = Some(self.nvlinks(slot).saturating_sub(links_down));
            let vitals = Vitals { nvlinks, memory_errors: vitals.memory_errors.or(Some(0)), ..vitals };
            Reading { gpu_uuid: self.gpus[slot].uuid.clone(), slot: slot as u32, vitals }
        };
        Ok(self.present().into_iter().map(reading).collect())
    }

    /// Jobs use no memory on a simulated GPU unless a command injects it.
    fn occupancy(&self) -> Result<Vec<Occupancy>, BackendError> {
        self.answers("processes")?;
        let on = |slot: usize| {
            let injected = self.sick(slot).occupancy;
            Occupancy { gpu_uuid: self.gpus[slot].uuid.clone(), used_mib: injected.used_mib.or(Some(0)), ..injected }
        };
        Ok(self.present().into_iter().map(on).collect())
    }

    fn test(&self, gpus: &[String], _shim: &[OsString]) -> Result<Vec<TestFailure>, String> {
        let is_weak = |slot: &usize| self.sick(*slot).is_weak && gpus.contains(&self.gpus[*slot].uuid);
        let failed = |slot: usize| (self.gpus[slot].uuid.clone(), "its memory corrupts data".to_owned());
        Ok(self.present().into_iter().filter(is_weak).map(failed).collect())
    }

    /// Commands queue their events directly, so no listener is needed.
    fn listen(&self) {}

    fn drain_health(&self) -> Vec<HealthEvent> {
        self.state().events.drain(..).collect()
    }

    fn health_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.signal)
    }

    fn host(&self) -> Result<Host, BackendError> {
        Ok(self.model.host.clone())
    }

    fn source(&self) -> String {
        self.model.source.clone()
    }

    fn is_simulated(&self) -> bool {
        true
    }
}

/// The name that the driver would give a GPU or a slice.
fn name_of(model: &Model, slice: &Option<Slice>) -> String {
    slice.as_ref().map_or_else(|| model.gpu.name.clone(), |slice| format!("{} MIG {}", model.gpu.name, slice.profile))
}

/// The UUID of a simulated GPU: version 8 (custom), a 128-bit FNV-1a hash of slot, seed and machine.
pub(super) fn gpu_uuid(seed: u64, machine: &str, slot: u32, is_slice: bool) -> String {
    const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    let parts = [&slot.to_le_bytes()[..], &seed.to_le_bytes(), machine.as_bytes()];
    let hash =
        parts.iter().copied().flatten().fold(OFFSET, |hash, byte| (hash ^ u128::from(*byte)).wrapping_mul(PRIME));
    let uuid = uuid::Builder::from_custom_bytes(hash.to_be_bytes()).into_uuid();
    format!("{}-{}", if is_slice { "MIG" } else { "GPU" }, Uuid::hyphenated(uuid))
}
