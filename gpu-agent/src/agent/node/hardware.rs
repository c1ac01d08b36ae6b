//! What this node registers: the facts of discovery in the wire format, and what the agent needs of them (CPUs by
//! NUMA domain, the domain of each GPU).

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use proto::v1;

use super::known_gpus::{self, KnownGpus, Resolved};
use crate::agent::Error;
use crate::agent::leader_client::identity::Identity;
use crate::clock;
use crate::discovery::cpulist::CpuList;
use crate::discovery::machine::{Gpu, PcieClass, Survey};
use crate::discovery::{self, BackendError, GpuBackend, Selection, SimBackend, Topology};
use crate::job::environment;

/// How long after a boot to wait for GPUs that have not joined their NVLink fabric.
const FABRIC_TIMEOUT_MS: u64 = 600_000;
const FABRIC_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What this node has, as the agent registers and uses it.
#[derive(Clone, Debug, Default)]
pub struct Hardware {
    pub gpus: Vec<v1::GpuFacts>,
    pub links: v1::MachineLinks,
    pub cores_by_numa: Vec<u32>,
    pub mem_mib: u64,
    pub simulated: bool,
    /// Where the facts come from, for display.
    pub source: String,
    /// What could not be read, and why.
    pub notes: Vec<String>,
    /// Why GPUs may be missing from `gpus`.
    pub omissions: Vec<String>,
    /// What all of this is derived from.
    pub survey: Survey,
    /// CPUs of each NUMA domain; empty on a simulated machine, where no CPUs are pinned.
    pub cpus_by_numa: Vec<Vec<u32>>,
    /// Device files of the GPUs by UUID, where they are known; empty on a simulated machine.
    pub files: BTreeMap<String, GpuFiles>,
    /// For AMD's GPUs: what ROCR_VISIBLE_DEVICES calls them, by UUID.
    pub rocr: BTreeMap<String, String>,
    /// Whose driver is loaded; `None` without one, and on a simulated node.
    pub vendor: Option<Vendor>,
    pub nvlink_domain: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vendor {
    Nvidia,
    Amd,
}

/// The device files by which processes reach a GPU.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GpuFiles {
    /// The number in `/dev/nvidia<minor>`, or in `/dev/dri/renderD<minor>` for AMD's.
    pub minor: u32,
    /// Minor numbers in `/dev/nvidia-caps`, of a slice.
    pub caps: Vec<u32>,
}

/// Finds this machine's GPUs, or those of the simulated machine that `gpus` names. A simulated machine stays the same
/// over restarts with the same directory, and takes commands to fail through a socket there.
///
/// A driver that fails, or takes longer than `timeout`, is no error.
pub async fn discover(
    gpus: Option<&str>,
    name: &str,
    identity: &Identity,
    known: KnownGpus,
    timeout: Option<Duration>,
) -> Result<(Hardware, Arc<dyn GpuBackend>), Error> {
    let mock = std::env::var("ARES_MOCK_GPU").ok();
    let selection = Selection::parse(gpus, mock.as_deref()).map_err(|error| Error::Gpus(error.to_string()))?;
    let (name, machine) = (name.to_owned(), identity.machine);
    let opened = tokio::task::spawn_blocking(move || {
        let seed = machine.iter().take(8).fold(0, |seed, byte| seed << 8 | u64::from(*byte));
        let opened = discovery::open(&selection, &name, seed).map_err(|error| error.to_string())?;
        let backend = &opened.backend;
        let found = match timeout.filter(|_| !backend.is_simulated()) {
            Some(timeout) => known_gpus::survey_within(Arc::clone(backend), timeout),
            None => survey_once_joined(backend.as_ref(), clock::boot_ms).inspect(prepare_cuda),
        };
        let resolved = known.resolve(backend.as_ref(), Path::new("/"), found).map_err(|error| error.to_string())?;
        Ok::<_, String>((opened, resolved))
    });
    let joined = opened.await.map_err(|error| Error::Gpus(error.to_string()))?;
    let (opened, Resolved { survey, omissions }) = joined.map_err(Error::Gpus)?;
    if let Some(sim) = opened.simulated {
        take_commands(&identity.dir, sim).map_err(Error::io("the simulated machine's socket"))?;
    }
    Ok((Hardware { omissions, ..Hardware::from_survey(&survey) }, opened.backend))
}

/// Blocks while the GPUs join their fabric: on an NVSwitch node that may take minutes after a boot. Later than that
/// the agent does without them.
fn survey_once_joined(backend: &dyn GpuBackend, since_boot_ms: impl Fn() -> u64) -> Result<Survey, BackendError> {
    let mut is_logged = false;
    loop {
        let facts = discovery::survey(backend)?;
        if !facts.inventory.joining || since_boot_ms() > FABRIC_TIMEOUT_MS {
            return Ok(facts);
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!(notes = ?facts.inventory.notes, "waiting for the NVLink fabric");
        }
        std::thread::sleep(FABRIC_POLL_INTERVAL);
    }
}

/// Blocks for as long as the driver does.
pub fn prepare_cuda(found: &Survey) {
    if !found.simulated && found.inventory.gpus.iter().any(|gpu| gpu.rocr.is_empty()) {
        open_to_cuda(Path::new("/dev"), Command::new("nvidia-modprobe").args(["-u", "-c", "0"]));
    }
}

/// Makes the device that CUDA needs, if no program has used CUDA since the boot. CUDA calls `modprobe` by itself, but that
/// has no rights in the user namespaces in which an agent without root runs jobs.
fn open_to_cuda(devices: &Path, modprobe: &mut Command) {
    if !devices.join("nvidia-uvm").exists() {
        let _ = modprobe.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    }
}

fn take_commands(dir: &Path, sim: Arc<SimBackend>) -> std::io::Result<()> {
    let listener = discovery::sim::control::bind(dir)?;
    tokio::spawn(async move {
        if let Err(error) = discovery::sim::control::serve(listener, sim).await {
            tracing::warn!(%error, "the control socket of the simulated GPUs failed");
        }
    });
    Ok(())
}

impl Hardware {
    pub(in crate::agent) fn from_survey(facts: &Survey) -> Self {
        let domain = |node: Option<u32>| facts.host.numa.iter().position(|numa| Some(numa.node) == node).unwrap_or(0);
        let gpus = facts.inventory.gpus.iter().map(|gpu| v1::GpuFacts {
            uuid: gpu.uuid.clone(),
            r#type: gpu.gpu_type.clone(),
            mem_mib: u32::try_from(gpu.memory_mib).unwrap_or(u32::MAX),
            numa: domain(gpu.numa_node) as u32,
            health: "OK".into(),
            reason: String::new(),
        });
        let cpus = |text: &str| CpuList::parse(text).map(|list| list.ids().collect()).unwrap_or_default();
        let files = |gpu: &Gpu| Some((gpu.uuid.clone(), GpuFiles { minor: gpu.minor?, caps: gpu.caps.clone()? }));
        let of_amd = facts.inventory.gpus.iter().filter(|gpu| !gpu.rocr.is_empty());
        let has_driver = facts.inventory.driver.is_some() || !facts.simulated && !facts.inventory.gpus.is_empty();
        let vendor = match of_amd.clone().next() {
            Some(_) => Some(Vendor::Amd),
            None => has_driver.then_some(Vendor::Nvidia),
        };
        Self {
            gpus: gpus.collect(),
            vendor,
            nvlink_domain: facts.inventory.nvlink_domain.clone(),
            links: links(&facts.topology),
            cores_by_numa: facts.host.numa.iter().map(|numa| numa.cores).collect(),
            mem_mib: facts.host.memory_mib,
            simulated: facts.simulated,
            source: facts.source.clone(),
            notes: facts.inventory.notes.clone(),
            omissions: Vec::new(),
            survey: facts.clone(),
            files: facts.inventory.gpus.iter().filter(|_| !facts.simulated).filter_map(files).collect(),
            rocr: of_amd.map(|gpu| (gpu.uuid.clone(), gpu.rocr.clone())).collect(),
            cpus_by_numa: if facts.simulated {
                Vec::new()
            } else {
                facts.host.numa.iter().map(|numa| cpus(&numa.cpus)).collect()
            },
        }
    }

    /// The UUIDs of all GPUs in CUDA's order; empty if that is not certain.
    pub fn cuda_order(&self) -> Vec<String> {
        if self.survey.inventory.is_partial { Vec::new() } else { environment::cuda_order(&self.gpus, self.simulated) }
    }

    /// The UUIDs of the whole NVIDIA GPUs, in the order of their PCI addresses.
    pub fn bus_order(&self) -> Vec<String> {
        let is_whole = |gpu: &&Gpu| !gpu.bus_id.is_empty() && gpu.rocr.is_empty() && !gpu.uuid.starts_with("MIG-");
        let mut gpus: Vec<&Gpu> = self.survey.inventory.gpus.iter().filter(is_whole).collect();
        gpus.sort_by_key(|gpu| (gpu.bus_id.len(), &gpu.bus_id));
        gpus.into_iter().map(|gpu| gpu.uuid.clone()).collect()
    }

    pub fn numa_of_gpu(&self) -> BTreeMap<String, usize> {
        self.gpus.iter().map(|gpu| (gpu.uuid.clone(), gpu.numa as usize)).collect()
    }
}

fn links(topology: &Topology) -> v1::MachineLinks {
    let class = |class: &PcieClass| match class {
        PcieClass::Own => v1::PciClass::Same as i32,
        PcieClass::Pix => v1::PciClass::Pix as i32,
        PcieClass::Pxb => v1::PciClass::Pxb as i32,
        PcieClass::Phb => v1::PciClass::Phb as i32,
        PcieClass::Node => v1::PciClass::Node as i32,
        PcieClass::Sys => v1::PciClass::Sys as i32,
    };
    let nics = topology.nics.iter().map(|nic| v1::Nic {
        name: nic.name.clone(),
        mbps: nic.mbps,
        class_to_gpu: nic.classes.iter().map(class).collect(),
    });
    v1::MachineLinks {
        gpus: topology.nvlinks.len() as u32,
        nvlinks: topology.nvlinks.iter().flatten().copied().collect(),
        pci: topology.pcie.iter().flatten().map(class).collect(),
        nvlink_mbps_per_link: topology.nvlink_mbps,
        nvswitch: topology.switched,
        pcie_mbps: topology.pcie_mbps.iter().copied().min().unwrap_or(0),
        inter_socket_mbps: topology.inter_socket_mbps,
        intel_cpu: topology.intel_cpu,
        p2p: topology.p2p,
        numa: topology.domains.clone(),
        nics: nics.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nvidia_uvm_device_is_created_only_if_missing() {
        let devices = tempfile::tempdir().unwrap();
        let device = devices.path().join("nvidia-uvm");
        open_to_cuda(devices.path(), Command::new("touch").arg(&device));
        assert!(device.exists());
        open_to_cuda(devices.path(), Command::new("rm").arg(&device));
        assert!(device.exists(), "it was there");
    }

    #[test]
    fn a_simulated_node_has_complete_hardware_facts_and_no_cpu_pinning() {
        let selection = Selection::parse(Some("sim:hgx-h100"), None).unwrap();
        let opened = discovery::open(&selection, "n1", 7).unwrap();
        let machine = Hardware::from_survey(&discovery::survey(opened.backend.as_ref()).unwrap());
        assert!(machine.simulated && machine.cpus_by_numa.is_empty() && machine.files.is_empty());
        assert_eq!((machine.gpus.len(), machine.links.gpus), (8, 8));
        assert_eq!((machine.links.nvlinks.len(), machine.links.pci.len(), machine.links.numa.len()), (64, 64, 8));
        assert!(machine.links.nvswitch && machine.links.nvlink_mbps_per_link > 0);
        assert!(machine.mem_mib > 0 && machine.cores_by_numa.iter().all(|cores| *cores > 0));
        let domains = machine.cores_by_numa.len() as u32;
        assert!(machine.gpus.iter().all(|gpu| gpu.uuid.starts_with("GPU-") && gpu.numa < domains));
    }
}
