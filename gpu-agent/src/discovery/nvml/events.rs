//! Listens for the driver's XID events in its own thread, because the wait would block all other driver calls.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::error::{NvmlError, nvml_sym, nvml_try};
use nvml_wrapper::{Device, EventSet, Nvml};

use super::{EventSink, Instance, init};
use crate::discovery::telemetry;
use crate::discovery::xid::{self, Action};

/// Timeout of one wait for events, which bounds how long the thread takes to stop.
const WAIT_TIMEOUT_MS: u32 = 1_000;
/// Delay after the wait for events has failed, for example while a GPU is lost.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The XID for an error that the driver cannot identify.
const UNKNOWN_XID: u32 = 999;
/// For how long after an XID a change of the recovery action is attributed to it.
const RECOVERY_WINDOW: Duration = Duration::from_secs(60);

/// Starts the thread. It ends when the sink is closed, or at once if no GPU reports errors.
pub(super) fn listen(library: OsString, sink: Arc<EventSink>) -> std::io::Result<JoinHandle<()>> {
    thread::Builder::new().name("nvml events".to_owned()).spawn(move || run(&library, &sink))
}

fn run(library: &OsStr, sink: &EventSink) {
    let mut is_logged = false;
    while !sink.is_closed.load(Ordering::Relaxed) {
        let Err(error) = init(library).and_then(|nvml| forward(&nvml, sink)) else { return };
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!(%error, "failed to wait for NVML events; retrying");
        }
        thread::sleep(RETRY_DELAY);
    }
}

fn forward(nvml: &Nvml, sink: &EventSink) -> Result<(), NvmlError> {
    let (events, boards) = subscribe(nvml)?;
    // By board: the last XID that the recovery action showed to be harmless.
    let mut tolerated: BTreeMap<&str, (u32, Instant)> = BTreeMap::new();
    while !boards.is_empty() && !sink.is_closed.load(Ordering::Relaxed) {
        let (device, code, instance) = match wait(nvml, &events) {
            Err(NvmlError::Timeout) => continue,
            event => event?,
        };
        // A GPU that fell off the bus may not report its UUID any more.
        let Some((_, board)) = boards.iter().find(|(known, _)| *known == place(&device)) else { continue };
        let code = match tolerated.get(board.as_str()) {
            Some((cause, at)) if code == xid::RECOVERY_CHANGED && at.elapsed() < RECOVERY_WINDOW => *cause,
            _ => code,
        };
        let mut diagnosis = xid::diagnose(code);
        if diagnosis.actions.contains(Action::AskDriver) {
            diagnosis = diagnosis.with_recovery(telemetry::recovery(&device));
            if diagnosis.actions.is_empty() {
                tolerated.insert(board, (code, Instant::now()));
            }
        }
        sink.health().record_xid(board, instance, code, diagnosis);
        sink.signal.notify_one();
    }
    Ok(())
}

/// The next XID. Calls the library directly, because the wrapper's event lacks the MIG instance.
fn wait<'a>(nvml: &'a Nvml, events: &EventSet<'_>) -> Result<(Device<'a>, u32, Instance), NvmlError> {
    let wait = nvml_sym(nvml.lib().nvmlEventSetWait_v2.as_ref())?;
    // SAFETY: the event is a plain struct that may be zeroed, and outlives the call. The set belongs to this `Nvml`, and
    // so does the device that the call returns.
    let (event, device) = unsafe {
        let mut event = std::mem::zeroed();
        nvml_try(wait(events.handle(), &mut event, WAIT_TIMEOUT_MS))?;
        (event, Device::new(event.device, nvml))
    };
    let instance = Instance { gpu: event.gpuInstanceId, compute: event.computeInstanceId };
    Ok((device, u32::try_from(event.eventData).unwrap_or(UNKNOWN_XID), instance))
}

type Subscribed<'a> = (EventSet<'a>, Vec<(usize, String)>);

/// Subscribes to all GPUs that support error events, and returns their UUIDs by handle. A failed registration frees the
/// whole event set, so it is rebuilt without that GPU.
fn subscribe(nvml: &Nvml) -> Result<Subscribed<'_>, NvmlError> {
    let mut refused = BTreeSet::new();
    loop {
        match subscribe_but(nvml, &refused)? {
            Ok(subscribed) => return Ok(subscribed),
            Err(index) => drop(refused.insert(index)),
        }
    }
}

/// `Ok(Err(index))`: the GPU at this index refused.
fn subscribe_but<'a>(nvml: &'a Nvml, refused: &BTreeSet<u32>) -> Result<Result<Subscribed<'a>, u32>, NvmlError> {
    let (mut events, mut boards) = (nvml.create_event_set()?, Vec::new());
    for index in (0..nvml.device_count()?).filter(|index| !refused.contains(index)) {
        let named = nvml.device_by_index(index).and_then(|device| Ok((device.uuid()?, device)));
        let Ok((board, device)) = named else { continue };
        events = match device.register_events(EventTypes::CRITICAL_XID_ERROR, events) {
            Ok(events) => events,
            Err(_) => return Ok(Err(index)),
        };
        boards.push((place(&device), board));
    }
    Ok(Ok((events, boards)))
}

/// The driver's handle of a GPU, which stays the same for as long as the library is loaded.
fn place(device: &Device<'_>) -> usize {
    // SAFETY: the handle is compared, and never used.
    unsafe { device.handle() as usize }
}
