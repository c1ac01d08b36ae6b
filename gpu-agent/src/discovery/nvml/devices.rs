//! Reads one GPU of the driver's enumeration: its identity, its MIG slices, and what the agent registers of each.

use std::path::Path;

use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper::{Device, Nvml};

use super::fabric::{self, Fabric};
use super::mig_caps;
use crate::discovery::machine::Gpu;
use crate::discovery::{hardware_specs, host, pci};

/// The driver's number for "MIG is on" (`NVML_DEVICE_MIG_ENABLE`).
pub(super) const MIG_ON: u32 = 1;

/// A GPU, or a slice of one (a MIG instance).
pub(super) struct Handle<'a> {
    pub nvml: &'a Nvml,
    /// The directory that holds /sys and /proc.
    pub root: &'a Path,
    pub uuid: &'a str,
    pub device: &'a Device<'a>,
    /// The whole GPU, which has the place on the PCIe bus.
    pub board: &'a Device<'a>,
    pub is_slice: bool,
    pub instance: Option<Instance>,
    pub fabric: &'a Fabric,
}

/// Reads something of a GPU or slice. An error makes the whole GPU unreadable for this scan.
pub(super) type Reader<R> = fn(&Handle<'_>) -> Result<R, NvmlError>;

/// A whole GPU that responded.
pub(super) struct Board<R> {
    pub uuid: String,
    pub fabric: Fabric,
    /// `None` = the driver reports no MIG mode.
    pub has_mig: Option<bool>,
    /// The GPU itself or its slices, by UUID. Empty while the fabric is pending.
    pub devices: Vec<(String, Option<Instance>, R)>,
}

/// The IDs of a MIG GPU instance and of a compute instance in it.
#[derive(Clone, Copy)]
pub(super) struct Instance {
    pub gpu: u32,
    pub compute: u32,
}

impl Instance {
    /// The ID in an event that the driver cannot attribute to one instance.
    pub const ANY: u32 = u32::MAX;

    pub fn includes(self, slice: Self) -> bool {
        [Self::ANY, slice.gpu].contains(&self.gpu) && [Self::ANY, slice.compute].contains(&self.compute)
    }
}

/// Whether the error means that this GPU or driver lacks the feature, so that a retry will not help.
pub(super) fn is_unsupported(error: &NvmlError) -> bool {
    use NvmlError::{FailedToLoadSymbol, FunctionNotFound, NoPermission, NotSupported};
    matches!(error, NotSupported | NoPermission | FunctionNotFound | FailedToLoadSymbol(_))
}

pub(super) fn read_board<R>(nvml: &Nvml, root: &Path, index: u32, read: Reader<R>) -> Result<Board<R>, NvmlError> {
    let board = nvml.device_by_index(index)?;
    let uuid = board.uuid()?;
    let has_mig = match board.mig_mode() {
        Ok(mode) => Some(mode.current == MIG_ON),
        Err(error) if is_unsupported(&error) => None,
        // To guess "off" would make the GPU's slices vanish, and end their jobs.
        Err(error) => return Err(error),
    };
    let fabric = fabric::read(nvml, &board, has_mig == Some(true))?;
    let whole = Handle {
        nvml,
        root,
        uuid: &uuid,
        device: &board,
        board: &board,
        is_slice: false,
        instance: None,
        fabric: &fabric,
    };
    let mut devices = Vec::new();
    match fabric {
        Fabric::Pending(_) => {}
        _ if has_mig == Some(true) => {
            for (_, slice) in slices(&board)? {
                let (uuid, instance) = (slice.uuid()?, instance_of(nvml, &slice).ok());
                let value = read(&Handle { uuid: &uuid, device: &slice, is_slice: true, instance, ..whole })?;
                devices.push((uuid, instance, value));
            }
        }
        _ => devices.push((uuid.clone(), None, read(&whole)?)),
    }
    Ok(Board { uuid, fabric, has_mig, devices })
}

/// The slices of a GPU by index. The driver numbers all possible slices, and reports NotFound for those that do not
/// exist.
pub(super) fn slices<'a>(board: &Device<'a>) -> Result<Vec<(u32, Device<'a>)>, NvmlError> {
    let mut slices = Vec::new();
    for index in 0..board.mig_device_count()? {
        match board.mig_device_by_index(index) {
            Ok(slice) => slices.push((index, slice)),
            Err(NvmlError::NotFound) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(slices)
}

pub(super) fn instance_of(nvml: &Nvml, slice: &Device<'_>) -> Result<Instance, NvmlError> {
    let (mut gpu, mut compute) = (0, 0);
    let of_gpu = nvml_sym(nvml.lib().nvmlDeviceGetGpuInstanceId.as_ref())?;
    let of_compute = nvml_sym(nvml.lib().nvmlDeviceGetComputeInstanceId.as_ref())?;
    // SAFETY: the handle is of a live device of this `Nvml`, and each call writes one number, which outlives it.
    unsafe {
        nvml_try(of_gpu(slice.handle(), &mut gpu))?;
        nvml_try(of_compute(slice.handle(), &mut compute))?;
    }
    Ok(Instance { gpu, compute })
}

/// What the agent registers of a device, without its slot, and notes about what could not be read.
pub(super) struct Description {
    pub gpu: Gpu,
    pub nvlink_domain: Option<String>,
    pub has_unified_memory: bool,
    pub notes: Vec<String>,
}

impl Handle<'_> {
    /// The driver's name for the device. Some drivers name a slice like its GPU; then the profile is built from its
    /// attributes.
    pub fn name(&self) -> Result<String, NvmlError> {
        let name = self.device.name()?;
        if !self.is_slice || name.contains(" MIG ") {
            return Ok(name);
        }
        let slice = self.device.attributes()?;
        let gb = (slice.memory_size_mb + 512) >> 10;
        Ok(format!("{name} MIG {}g.{gb}gb", slice.gpu_instance_slice_count))
    }

    pub fn bus_id(&self) -> Result<Option<String>, NvmlError> {
        self.board.pci_info().map(|info| pci::bus_id(&info.bus_id))
    }

    pub fn compute_capability(&self) -> Result<String, NvmlError> {
        self.board.cuda_compute_capability().map(|capability| format!("{}.{}", capability.major, capability.minor))
    }

    /// The memory that a job can use, and whether that is the host's.
    fn memory(&self) -> Result<(u64, bool), NvmlError> {
        match self.device.memory_info() {
            // An integrated GPU (GB10) has none of its own.
            Err(error @ NvmlError::NotSupported) => Ok((host::memory_mib(self.root).map_err(|_| error)?, true)),
            memory => memory.map(|memory| (memory.total.saturating_sub(memory.reserved) >> 20, false)),
        }
    }

    /// Fails if a call for the name, memory or device file fails: placement and isolation depend on them.
    pub fn describe(&self) -> Result<Description, NvmlError> {
        let mut fields = Fields { uuid: self.uuid, notes: Vec::new() };
        let name = fields.required("name", self.name())?.unwrap_or_default();
        let (memory_mib, has_unified_memory) = fields.required("memory", self.memory())?.unwrap_or_default();
        let minor = fields.required("minor number", self.board.minor_number())?;
        let compute_capability = fields.optional("compute capability", self.compute_capability()).unwrap_or_default();
        let bus_id = fields.optional("PCI address", self.bus_id()).flatten();
        let numa_node = bus_id.as_deref().and_then(|bus| pci::device(self.root, bus)?.numa_node);
        let caps = match minor.zip(self.instance) {
            Some((minor, ids)) => mig_caps::slice_minors(self.root, minor, ids.gpu, ids.compute),
            None => (!self.is_slice).then(Vec::new),
        };
        let gpu = Gpu {
            uuid: self.uuid.to_owned(),
            slot: 0,
            gpu_type: hardware_specs::type_slug(&name),
            name,
            memory_mib,
            compute_capability,
            minor,
            caps,
            rocr: String::new(),
            bus_id: bus_id.unwrap_or_default(),
            numa_node,
        };
        let nvlink_domain = if let Fabric::Registered { domain } = self.fabric { domain.clone() } else { None };
        Ok(Description { gpu, nvlink_domain, has_unified_memory, notes: fields.notes })
    }
}

/// Collects notes about the fields of a device that could not be read.
struct Fields<'a> {
    uuid: &'a str,
    notes: Vec<String>,
}

impl Fields<'_> {
    fn optional<T>(&mut self, field: &str, value: Result<T, NvmlError>) -> Option<T> {
        value.map_err(|error| self.notes.push(format!("{}, {field}: {error}", self.uuid))).ok()
    }

    /// Tolerates only that the driver does not support the field.
    fn required<T>(&mut self, field: &str, value: Result<T, NvmlError>) -> Result<Option<T>, NvmlError> {
        match value {
            Err(error) if !is_unsupported(&error) => Err(error),
            value => Ok(self.optional(field, value)),
        }
    }
}
