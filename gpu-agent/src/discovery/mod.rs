//! What a machine has: its GPUs and their links, NUMA nodes, CPUs, memory and network cards.
//!
//! ```text
//! Selection (--gpus, ARES_MOCK_GPU)  ->  open  ->  GpuBackend: nvml (real) or sim (a model)  ->  Survey, which the agent registers
//! ```
//! * `backend`: the questions that both backends answer.
//! * `machine`: the facts, plain data; bandwidths in MB/s, one direction.
//! * `matrix`: reader of `nvidia-smi topo -m` text, also behind `ares topology --file`.
//! * `models`, `from_matrix`, `hardware_specs`: simulated machines, by name or from a file.
//! * `sim`, `control`: the simulated backend and the socket that makes it fail on command.
//! * `nvml`, `slots`, `watchdog`: NVIDIA's GPUs; a thread for the driver calls of each, none trusted to return.
//! * `amd`: AMD's GPUs, from files of the kernel.
//! * `pci`, `host`, `cpulist`: what the kernel says in /sys and /proc, needed with GPUs or without.
//! * `mig_caps`: the device files of slices.
//! * `xid`: what follows from an error number of the driver.
//! * `events`, `telemetry`: how such errors are heard, and the condition of a GPU.
//! * `cuda_selftest`: a test of GPUs.
//!
//! This module predicts no bandwidth and places no job; the scheduler does. The agent adds the time to its reports.

mod backend;

pub mod amd;
pub mod cpulist;
pub mod cuda_selftest;
pub mod hardware_specs;
pub mod host;
pub mod machine;
pub mod matrix;
pub mod nvml;
pub mod pci;
pub mod sim;
pub mod telemetry;
pub mod watchdog;
pub mod xid;

use std::path::Path;
use std::sync::Arc;

pub use backend::{BackendError, Fault, GpuBackend, HealthEvent, TestFailure};
pub use machine::{Host, Inventory, Survey, Topology};
pub use sim::models::{ModelError, Selection};
pub use sim::{Model, SimBackend};

/// Everything that an agent registers, in one consistent reading.
pub fn survey(backend: &dyn GpuBackend) -> Result<Survey, BackendError> {
    let (inventory, topology) = backend.inventory_and_topology()?;
    let host = backend.host()?;
    Ok(Survey { simulated: backend.is_simulated(), source: backend.source(), inventory, topology, host })
}

/// The node without its GPUs, for when the driver fails. `root`: the directory that holds /sys and /proc.
pub fn survey_without_driver(
    backend: &dyn GpuBackend,
    root: &Path,
    why: &BackendError,
) -> Result<Survey, BackendError> {
    let mut host = host::read(root)?;
    // Memory without CPUs may be that of the GPUs.
    host.memory_mib = host.memory_mib.min(host::cpu_memory_mib(root).unwrap_or(u64::MAX));
    Ok(Survey {
        simulated: backend.is_simulated(),
        source: backend.source(),
        inventory: Inventory { notes: vec![why.to_string()], is_partial: true, ..Inventory::default() },
        topology: topology_without_gpus(root),
        host,
    })
}

fn topology_without_gpus(root: &Path) -> Topology {
    let (cpu, nics) = (host::cpu(root), pci::nics(root, &[]));
    Topology { nics, intel_cpu: cpu.intel, inter_socket_mbps: cpu.inter_socket_mbps, ..Topology::default() }
}

/// Refuses a value of `--gpus` that names no machine.
pub fn check(gpus: &str) -> Result<(), ModelError> {
    match Selection::parse(Some(gpus), None)? {
        Selection::Real => Ok(()),
        simulated => open(&simulated, "", 0).map(drop),
    }
}

/// A backend; if it is simulated, also the handle that makes it fail.
pub struct OpenBackend {
    pub backend: Arc<dyn GpuBackend>,
    pub simulated: Option<Arc<SimBackend>>,
}

/// Opens the selected backend. `machine` and `seed` identify a simulated machine: its GPUs keep their UUIDs over
/// restarts with the same values. A missing driver is no error: the machine then has no GPUs, and its inventory says
/// why.
pub fn open(selection: &Selection, machine: &str, seed: u64) -> Result<OpenBackend, ModelError> {
    let model = match selection {
        Selection::Real => {
            let root = Path::new("/");
            let is_other = !pci::has_vendor(root, pci::NVIDIA);
            let backend: Arc<dyn GpuBackend> = match amd::AmdBackend::open(root, machine, seed).filter(|_| is_other) {
                Some(amd) => Arc::new(amd),
                None => Arc::new(nvml::NvmlBackend::open(root)),
            };
            return Ok(OpenBackend { backend, simulated: None });
        }
        Selection::Named(name) => Model::named(name)?,
        Selection::File(path) => Model::file(path)?,
        Selection::Mock => Model::mock()?,
    };
    let sim = Arc::new(SimBackend::new(model, machine, seed));
    Ok(OpenBackend { backend: Arc::<SimBackend>::clone(&sim), simulated: Some(sim) })
}
