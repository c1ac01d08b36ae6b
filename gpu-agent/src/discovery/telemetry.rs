//! A GPU's health counters, load and processes, as the driver reports them.

use std::collections::BTreeMap;
use std::path::Path;

use nvml_wrapper::bitmasks::device::ThrottleReasons;
use nvml_wrapper::enum_wrappers::device::{EccCounter, MemoryError, TemperatureSensor};
use nvml_wrapper::enums::device::{SampleValue, UsedGpuMemory};
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper::struct_wrappers::device::ProcessInfo;
use nvml_wrapper::structs::device::FieldId;
use nvml_wrapper::sys_exports::field_id::NVML_FI_DEV_GET_GPU_RECOVERY_ACTION;
use nvml_wrapper::{Device, Nvml};

use super::xid::judge::Evidence;
use super::xid::{Recovery, Remedy};

/// A process with a graphics context is a desktop program, unless it also computes with more memory than this, as a
/// simulator that renders does.
const MAX_DESKTOP_BYTES: u64 = 2 << 30;

/// How much a GPU is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Recent utilization in percent; `None` = not reported.
    pub busy_pct: Option<u32>,
    /// Memory in use; 0 = not reported.
    pub used_mib: u64,
}

impl Load {
    /// With a share's own memory, if given. The utilization stays that of the whole GPU.
    pub fn of_share(self, share_mib: Option<u64>) -> Self {
        Self { used_mib: share_mib.unwrap_or(self.used_mib), ..self }
    }
}

/// The health of one GPU. Values that the driver does not report count as healthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vitals {
    /// The driver returns an error for the GPU itself, so the other values are unknown.
    pub unreadable: bool,
    /// Memory errors that could not be corrected, since the driver was loaded or the GPU was reset; `None` = not
    /// reported.
    pub memory_errors: Option<u64>,
    /// A faulty memory row will be remapped at the next reset.
    pub remap_pending: bool,
    /// A remapping failed because no spare row was left.
    pub remap_failed: bool,
    /// Thermal slowdown: the hardware runs at half speed or less.
    pub too_hot: bool,
    /// Hardware slowdown requested by the power supply.
    pub power_brake: bool,
    /// NVLinks that work; `None` = not reported.
    pub nvlinks: Option<u32>,
    /// NVLinks that it should have, judging by the node's other GPUs; 0 = unknown.
    pub expected_nvlinks: u32,
    /// It is not part of the node's NVLink fabric.
    pub off_fabric: bool,
    /// The fabric manager was restarted after the GPU had registered with it.
    pub has_new_manager: bool,
    /// The recovery action that the driver requests.
    pub asks: Option<Remedy>,
    pub load: Load,
    /// Power draw of the whole GPU; `None` = not reported.
    pub power_mw: Option<u32>,
    pub celsius: Option<u32>,
}

/// The condition of the GPU or slice in this slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reading {
    pub gpu_uuid: String,
    pub slot: u32,
    pub vitals: Vitals,
}

/// What is on a GPU.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Occupancy {
    pub gpu_uuid: String,
    /// Memory in use beside the driver's reserve; `None` = it says nothing of jobs, since a desktop, Windows
    /// or the kernel also uses it.
    pub used_mib: Option<u64>,
    /// Compute processes other than desktop programs, as numbered in the driver's PID namespace.
    pub pids: Vec<u32>,
    /// Memory by PID, for the compute and graphics processes whose usage the driver reports.
    pub process_mib: BTreeMap<u32, u64>,
    /// The GPU drives a display, or has graphics processes.
    pub has_desktop: bool,
}

/// Reads the condition of a whole GPU. `load`: of the slice, if it is about one.
pub(super) fn read(nvml: &Nvml, device: &Device<'_>, nvlinks: Option<u32>, load: Load) -> Vitals {
    let slowed = device.current_throttle_reasons().unwrap_or(ThrottleReasons::NONE);
    let (remap_pending, remap_failed) = remapped(nvml, device);
    Vitals {
        unreadable: false,
        memory_errors: memory_errors(device).ok(),
        remap_pending,
        remap_failed,
        too_hot: slowed.contains(ThrottleReasons::HW_THERMAL_SLOWDOWN),
        power_brake: slowed.contains(ThrottleReasons::HW_POWER_BRAKE_SLOWDOWN),
        nvlinks,
        expected_nvlinks: 0,
        off_fabric: false,
        has_new_manager: false,
        asks: recovery(device).and_then(Recovery::remedy),
        load,
        power_mw: device.power_usage().ok(),
        celsius: device.temperature(TemperatureSensor::Gpu).ok(),
    }
}

/// Reads the load of a GPU or a MIG slice. For a slice the driver reports only memory.
pub(super) fn load(device: &Device<'_>) -> Load {
    let busy_pct = device.utilization_rates().ok().map(|rates| rates.gpu);
    Load { busy_pct, used_mib: device.memory_info().map_or(0, |memory| memory.used >> 20) }
}

/// Reads what can confirm an ambiguous XID.
pub(super) fn evidence(nvml: &Nvml, device: &Device<'_>) -> Evidence {
    let (is_pending, has_failed) = remapped(nvml, device);
    let memory_errors = memory_errors(device).unwrap_or(0);
    Evidence { recovery: recovery(device), memory_errors, has_bad_row: is_pending || has_failed }
}

pub(super) fn memory_errors(device: &Device<'_>) -> Result<u64, NvmlError> {
    device.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile)
}

/// Like [`remapped_rows`], also for GPUs before Ampere, which retire pages instead.
fn remapped(nvml: &Nvml, device: &Device<'_>) -> (bool, bool) {
    remapped_rows(nvml, device).unwrap_or_else(|_| (device.are_pages_pending_retired().unwrap_or(false), false))
}

/// Whether a row remapping is pending, and whether one has failed.
pub(super) fn remapped_rows(nvml: &Nvml, device: &Device<'_>) -> Result<(bool, bool), NvmlError> {
    let ask = nvml_sym(nvml.lib().nvmlDeviceGetRemappedRows.as_ref())?;
    let (mut corrected, mut uncorrected, mut pending, mut failed) = (0, 0, 0, 0);
    // SAFETY: the handle is of a live device of this `Nvml`, and the call writes four numbers, which outlive it.
    unsafe { nvml_try(ask(device.handle(), &mut corrected, &mut uncorrected, &mut pending, &mut failed)) }?;
    Ok((pending != 0, failed != 0))
}

/// `None` = the driver does not report a recovery action.
fn recovery(device: &Device<'_>) -> Option<Recovery> {
    recovery_code(device).ok().map(Recovery::from_code)
}

pub(super) fn recovery_code(device: &Device<'_>) -> Result<u64, NvmlError> {
    let values = device.field_values_for(&[FieldId(NVML_FI_DEV_GET_GPU_RECOVERY_ACTION)])?;
    match values.into_iter().next().ok_or(NvmlError::NoData)??.value? {
        SampleValue::U32(action) => Ok(action.into()),
        SampleValue::U64(action) => Ok(action),
        SampleValue::I64(action) => u64::try_from(action).map_err(|_| NvmlError::NoData),
        SampleValue::F64(_) => Err(NvmlError::NoData),
    }
}

/// Whether the kernel manages the GPU's memory as a NUMA node (GH200, GB200). It then keeps pages there after a job.
pub(super) fn is_numa_node(board: &Device<'_>) -> bool {
    board.numa_node_id().is_ok_and(|node| node != u32::MAX)
}

/// Reads what is on a GPU or a slice. `board`: the whole GPU.
pub(super) fn occupancy(root: &Path, gpu_uuid: String, device: &Device<'_>, board: &Device<'_>) -> Occupancy {
    let graphics = device.running_graphics_processes().unwrap_or_default();
    let has_desktop = !graphics.is_empty() || board.is_display_active().unwrap_or(false);
    // Under WSL2 the programs of Windows count as used memory, and are not listed.
    let is_shared = has_desktop || is_numa_node(board) || root.join("dev/dxg").exists();
    let used_mib = device.memory_info().ok().filter(|_| !is_shared).map(|memory| memory.used >> 20);
    let is_desktop = |process: &ProcessInfo| {
        let is_large = matches!(process.used_gpu_memory, UsedGpuMemory::Used(bytes) if bytes > MAX_DESKTOP_BYTES);
        !is_large && graphics.iter().any(|other| other.pid == process.pid)
    };
    let mut compute = device.running_compute_processes().unwrap_or_default();
    compute.extend(device.mps_running_compute_processes().unwrap_or_default());
    let pids = compute.iter().filter(|process| !is_desktop(process)).map(|process| process.pid).collect();
    let memory = |process: &ProcessInfo| match process.used_gpu_memory {
        UsedGpuMemory::Used(bytes) => Some((process.pid, bytes >> 20)),
        UsedGpuMemory::Unavailable => None,
    };
    let process_mib = graphics.iter().chain(&compute).filter_map(memory).collect();
    Occupancy { gpu_uuid, used_mib, pids, process_mib, has_desktop }
}
