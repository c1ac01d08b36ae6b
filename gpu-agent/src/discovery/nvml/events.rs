//! Listens for the driver's XID events in its own thread, because the wait would block all other driver calls.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::enums::event::XidError;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device, EventSet, Nvml};

/// Longest wait in a call; the thread ends so long after its listener.
const WAIT_TIMEOUT_MS: u32 = 1_000;
/// Delay after the wait for events has failed, for example while a GPU is lost.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The XID for an error that the driver cannot identify.
const UNKNOWN_XID: u32 = 999;

/// Called for each error, with the UUID of the whole GPU and the XID.
type XidHandler<T> = fn(&T, &str, u32);

/// Starts the thread. It ends with the listener, or at once if no GPU reports errors.
pub(super) fn listen<T: Send + Sync + 'static>(listener: &Arc<T>, hear: XidHandler<T>) -> std::io::Result<()> {
    let listener = Arc::downgrade(listener);
    thread::Builder::new().name("nvml events".to_owned()).spawn(move || run(&listener, hear)).map(drop)
}

fn run<T>(listener: &Weak<T>, hear: XidHandler<T>) {
    let mut said = false;
    while listener.strong_count() > 0 {
        let Err(error) = Nvml::init().and_then(|nvml| pass_on(&nvml, listener, hear)) else { return };
        if !std::mem::replace(&mut said, true) {
            tracing::warn!(%error, "failed to wait for NVML events; retrying");
        }
        thread::sleep(RETRY_DELAY);
    }
}

fn pass_on<T>(nvml: &Nvml, listener: &Weak<T>, hear: XidHandler<T>) -> Result<(), NvmlError> {
    let (events, boards) = subscribe(nvml)?;
    if boards.is_empty() {
        return Ok(());
    }
    while listener.strong_count() > 0 {
        let event = match events.wait(WAIT_TIMEOUT_MS) {
            Ok(event) => event,
            Err(NvmlError::Timeout) => continue,
            Err(error) => return Err(error),
        };
        let code = match event.event_data {
            Some(XidError::Value(code)) => u32::try_from(code).unwrap_or(UNKNOWN_XID),
            Some(XidError::Unknown) => UNKNOWN_XID,
            None => continue,
        };
        // A GPU that fell off the bus may not tell its UUID any more.
        let place = place(&event.device);
        let board = boards.iter().find(|(known, _)| *known == place).map(|(_, board)| board);
        if let Some((board, listener)) = board.zip(listener.upgrade()) {
            hear(&listener, board, code);
        }
    }
    Ok(())
}

type Subscribed<'a> = (EventSet<'a>, Vec<(usize, String)>);

/// The events of all GPUs that report errors, and the UUID of each by its place. A refusal frees the whole set, so the next
/// one is made without the GPU that refused.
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
