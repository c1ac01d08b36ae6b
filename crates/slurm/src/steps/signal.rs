//! Sends a signal to a job's processes, with Slurm's error messages.

use client::agents::signal::{SignalTarget, reached, sender};
use client::output::humanize::{signal_name, signal_number};

use crate::error::SlurmError;

/// Returns the number of processes that got the signal.
pub fn send(job_id: u64, rank: u32, signal: &str, whom: SignalTarget) -> Result<usize, SlurmError> {
    let number = signal_number(signal).filter(|number| signal_name(*number).is_some());
    let number = number.ok_or_else(|| SlurmError::new(format!("Unknown job signal: {signal}")))?;
    reached(&mut sender(job_id, rank, number, whom)?)
        .map_err(|why| SlurmError::new(format!("Kill job error on job id {job_id}: {why}")))
}
