//! Runs the log writer step by step under the simulator's control, in place of the IO thread.

use std::sync::atomic::Ordering;

use super::Writer;
use crate::log::LogError;
use crate::log::segment::SegmentFile;
use crate::log::shared::Request;

pub(crate) struct SimulatedWriter(Writer);

impl SimulatedWriter {
    pub(in crate::log) fn new(writer: Writer) -> Self {
        Self(writer)
    }

    /// Makes waiting requests durable and answers them; false if there are none. After an error the log has stopped.
    pub(crate) fn step(&mut self) -> Result<bool, LogError> {
        let Self(writer) = self;
        let Ok(first) = writer.queue.try_recv() else {
            writer.on_idle()?;
            return Ok(false);
        };
        let batch = writer.collect_batch(first);
        let served = writer.serve(batch);
        if let Err(error) = &served {
            let cause = writer.fail_pending(error);
            while let Ok(request) = writer.queue.try_recv() {
                request.refuse(&cause);
            }
        }
        served.map(|()| true)
    }

    /// Makes the next sync fail. The data that it should have made durable may be lost in the next power cut, even if
    /// later processes have read it.
    pub(crate) fn fail_next_sync(&self) {
        self.0.shared.fail_next_sync.store(true, Ordering::Release);
    }

    /// Sets whether the log reports a full disk.
    pub(crate) fn say_full(&self, full: bool) {
        self.0.shared.disk_full(full);
    }

    /// Ends as if the process were killed: waiting requests are written, but neither synced nor answered.
    pub(crate) fn kill(mut self) -> Result<(), LogError> {
        self.write_queued(&mut || true)
    }

    /// Cuts the power. Waiting requests up to the next vote may be written, but are neither synced nor answered; then
    /// each sector at risk is lost unless `kept` returns true. Returns the number of lost bytes.
    pub(crate) fn cut_power(mut self, mut kept: impl FnMut() -> bool) -> Result<u64, LogError> {
        self.write_queued(&mut kept)?;
        let Writer { at_risk, current, .. } = self.0;
        let SegmentFile { path, file, .. } = &*current.file;
        at_risk.cut(path, file, current.len, kept).map_err(LogError::io("cut", path))
    }

    fn write_queued(&mut self, kept: &mut impl FnMut() -> bool) -> Result<(), LogError> {
        let Self(writer) = self;
        while writer.shared.check_running().is_ok() && kept() {
            let request = match writer.queue.try_recv() {
                Err(_) | Ok(Request::SaveVote { .. }) => break,
                Ok(request) => request,
            };
            let was_to_fail = next_sync_fails(writer);
            match writer.take(request) {
                // A full segment is synced before the next one begins. After a failed sync the log writes no more.
                Err(_) if was_to_fail && !next_sync_fails(writer) => return Ok(()),
                taken => taken?,
            }
        }
        writer.write()
    }
}

fn next_sync_fails(writer: &Writer) -> bool {
    writer.shared.fail_next_sync.load(Ordering::Acquire)
}
