//! The disks under the simulated replicas' logs, by the log's directory. The simulator does each log's writing in place
//! of its thread, and decides when a disk works, when a sync fails, and when the power goes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::log::{LogError, SimulatedWriter};

thread_local! {
    static DISKS: RefCell<BTreeMap<PathBuf, SimulatedWriter>> = const { RefCell::new(BTreeMap::new()) };
}

/// Registers an opened log, whose writing the simulator does from then on.
pub(crate) fn mount(log: &Path, writer: SimulatedWriter) {
    DISKS.with_borrow_mut(|disks| disks.insert(log.to_owned(), writer));
}

fn on<T>(log: &Path, work: impl FnOnce(&mut SimulatedWriter) -> T) -> Option<T> {
    // Removed during the work, since its callbacks may use the disks again.
    let mut writer = DISKS.with_borrow_mut(|disks| disks.remove(log))?;
    let done = work(&mut writer);
    mount(log, writer);
    Some(done)
}

/// Makes all waiting writes durable and answers them. After an error the log has stopped for good.
pub fn work(log: &Path) -> Result<(), LogError> {
    let all = |writer: &mut SimulatedWriter| {
        while writer.step()? {}
        Ok(())
    };
    on(log, all).unwrap_or(Ok(()))
}

/// Makes the next sync fail.
pub fn fail_next_sync(log: &Path) {
    on(log, |writer| writer.fail_next_sync());
}

/// Sets whether the log reports a full disk while the simulator lets it write nothing.
pub fn say_full(log: &Path, full: bool) {
    on(log, |writer| writer.say_full(full));
}

/// Ends the log as if its process were killed: what it wrote stays, durable or not. The replica must be gone.
pub fn kill(log: &Path) -> Result<(), LogError> {
    DISKS.with_borrow_mut(|disks| disks.remove(log)).map_or(Ok(()), SimulatedWriter::kill)
}

/// Tells the log module that the directory holds another, durable log. The replica must be gone.
pub fn exchanged(log: &Path) {
    crate::log::exchanged(log);
}

/// Cuts the power: of the data that was written but not synced, only sectors for which `kept` returns true stay.
/// Returns the number of lost bytes. The replica must be gone.
pub fn cut_power(log: &Path, kept: impl FnMut() -> bool) -> Result<u64, LogError> {
    let writer = DISKS.with_borrow_mut(|disks| disks.remove(log));
    writer.map_or(Ok(0), |writer| writer.cut_power(kept))
}
