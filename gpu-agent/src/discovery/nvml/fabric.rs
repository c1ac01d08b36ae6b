//! A GPU's membership in an NVSwitch fabric.

use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper::{Device, Nvml};
use uuid::Uuid;

/// `NVML_GPU_FABRIC_STATE_...`
const NOT_STARTED: u8 = 1;
const IN_PROGRESS: u8 = 2;
const COMPLETED: u8 = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fabric {
    /// The GPU has no fabric, or is older than Hopper.
    Unreported,
    /// The GPU is in MIG mode. The driver then suspends its registration, and CUDA starts without one.
    Unneeded,
    /// CUDA does not start yet, for this reason.
    Pending(&'static str),
    /// Registration completed with an error status.
    Failed,
    /// `domain` is set if the fabric spans nodes.
    Registered { domain: Option<String> },
}

/// The driver's `nvmlGpuFabricInfo_t`.
pub(super) struct FabricInfo {
    pub state: u8,
    pub status: u32,
    pub cluster: [u8; 16],
    pub clique: u32,
}

pub(super) fn query(nvml: &Nvml, device: &Device<'_>) -> Result<FabricInfo, NvmlError> {
    let query = nvml_sym(nvml.lib().nvmlDeviceGetGpuFabricInfo.as_ref())?;
    // SAFETY: a plain struct of numbers, of which each may be 0.
    let mut info = unsafe { std::mem::zeroed() };
    // SAFETY: the handle is of a live device of this `Nvml`, and `info` outlives the call, which writes one such struct.
    unsafe { nvml_try(query(device.handle(), &mut info)) }?;
    Ok(FabricInfo { state: info.state, status: info.status, cluster: info.clusterUuid, clique: info.cliqueId })
}

pub(super) fn read(nvml: &Nvml, device: &Device<'_>, has_mig: bool) -> Result<Fabric, NvmlError> {
    let info = match query(nvml, device) {
        Ok(info) => info,
        Err(error @ NvmlError::GpuLost) => return Err(error),
        Err(_) => return Ok(Fabric::Unreported),
    };
    let cluster = Uuid::from_bytes(info.cluster);
    Ok(match info.state {
        NOT_STARTED | IN_PROGRESS | COMPLETED if has_mig => Fabric::Unneeded,
        NOT_STARTED => Fabric::Pending("it waits for the NVLink fabric: start nvidia-fabricmanager"),
        IN_PROGRESS => {
            Fabric::Pending("the NVLink fabric is being set up: check nvidia-fabricmanager if this persists")
        }
        COMPLETED if nvml_try(info.status).is_err() => Fabric::Failed,
        // A single HGX board reports the nil UUID.
        COMPLETED => Fabric::Registered { domain: (!cluster.is_nil()).then(|| format!("{cluster}.{}", info.clique)) },
        _ => Fabric::Unreported,
    })
}
