//! A GPU's health counters, load and processes, as the driver reports them.

use nvml_wrapper::bitmasks::device::ThrottleReasons;
use nvml_wrapper::enum_wrappers::device::{EccCounter, MemoryError, TemperatureSensor};
use nvml_wrapper::enums::device::SampleValue;
use nvml_wrapper::error::{nvml_sym, nvml_try};
use nvml_wrapper::structs::device::FieldId;
use nvml_wrapper::sys_exports::field_id::NVML_FI_DEV_GET_GPU_RECOVERY_ACTION;
use nvml_wrapper::{Device, Nvml};

use super::xid::Remedy;

/// How much a GPU is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Recent utilization in percent; `None` = not reported.
    pub busy_pct: Option<u32>,
    /// Memory in use; 0 = not reported.
    pub used_mib: u64,
}

/// The health of one GPU. Values that the driver does not report count as healthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vitals {
    /// Memory errors that could not be corrected, since the driver was loaded or the GPU was reset.
    pub memory_errors: u64,
    /// At the next reset spare memory takes the place of a bad part.
    pub remap_pending: bool,
    /// There was none to take its place.
    pub remap_failed: bool,
    /// The hardware runs it at half its speed or less, since it is too hot.
    pub too_hot: bool,
    /// The same, since the machine's power supply asks for it.
    pub power_brake: bool,
    /// NVLinks that work.
    pub nvlinks: u32,
    /// It has left the machine's NVLink fabric.
    pub off_fabric: bool,
    /// What the driver itself asks for.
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
    /// Memory in use beside the driver's reserve; `None` = it says nothing of jobs, since a display is on the GPU, too.
    pub used_mib: Option<u64>,
    /// Processes that compute on it, as numbered in the driver's PID namespace.
    pub pids: Vec<u32>,
}

/// Reads the condition of a whole GPU. `load`: of the slice, if it is about one.
pub(super) fn read(nvml: &Nvml, device: &Device<'_>, nvlinks: u32, load: Load) -> Vitals {
    let memory_errors = device.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile);
    let slowed = device.current_throttle_reasons().unwrap_or(ThrottleReasons::NONE);
    let (remap_pending, remap_failed) = remapped(nvml, device);
    Vitals {
        memory_errors: memory_errors.unwrap_or(0),
        remap_pending,
        remap_failed,
        too_hot: slowed.contains(ThrottleReasons::HW_THERMAL_SLOWDOWN),
        power_brake: slowed.contains(ThrottleReasons::HW_POWER_BRAKE_SLOWDOWN),
        nvlinks,
        off_fabric: false,
        asks: recovery(device).and_then(step_of),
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

/// Whether a bad part of the memory waits to be replaced by a spare one, and whether there was none. GPUs before Ampere
/// leave out single pages instead.
fn remapped(nvml: &Nvml, device: &Device<'_>) -> (bool, bool) {
    let retired = || (device.are_pages_pending_retired().unwrap_or(false), false);
    let Ok(ask) = nvml_sym(nvml.lib().nvmlDeviceGetRemappedRows.as_ref()) else { return retired() };
    let (mut corrected, mut uncorrected, mut pending, mut failed) = (0, 0, 0, 0);
    // SAFETY: the handle is of a live device of this `Nvml`, and the call writes four numbers, which outlive it.
    let told = unsafe { nvml_try(ask(device.handle(), &mut corrected, &mut uncorrected, &mut pending, &mut failed)) };
    told.map_or_else(|_| retired(), |()| (pending != 0, failed != 0))
}

/// The driver's number for what would bring the GPU back (`nvmlDeviceGpuRecoveryAction_t`); newer drivers tell it.
fn recovery(device: &Device<'_>) -> Option<u64> {
    let values = device.field_values_for(&[FieldId(NVML_FI_DEV_GET_GPU_RECOVERY_ACTION)]).ok()?;
    match values.into_iter().next()?.ok()?.value.ok()? {
        SampleValue::U32(action) => Some(action.into()),
        SampleValue::U64(action) => Some(action),
        SampleValue::I64(action) => u64::try_from(action).ok(),
        SampleValue::F64(_) => None,
    }
}

fn step_of(action: u64) -> Option<Remedy> {
    match action {
        0 => None,
        // Some of these want the jobs on linked GPUs to end first: an operator sees that by the refusal.
        1 | 3 | 4 => Some(Remedy::Reset),
        // 2, and what later drivers may ask for.
        _ => Some(Remedy::Reboot),
    }
}

/// Reads what is on a GPU or a slice. `board`: the whole GPU.
pub(super) fn occupancy(gpu_uuid: String, device: &Device<'_>, board: &Device<'_>) -> Occupancy {
    let shows = board.is_display_active().unwrap_or(false);
    let used_mib = device.memory_info().ok().filter(|_| !shows).map(|memory| memory.used >> 20);
    let processes = device.running_compute_processes().unwrap_or_default();
    Occupancy { gpu_uuid, used_mib, pids: processes.into_iter().map(|process| process.pid).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_later_driver_asks_for_is_not_passed_over() {
        assert_eq!(
            [0, 1, 2, 4, 7].map(step_of),
            [None, Some(Remedy::Reset), Some(Remedy::Reboot), Some(Remedy::Reset), Some(Remedy::Reboot)]
        );
    }
}
