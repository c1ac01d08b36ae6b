//! The usual requests for one job.

use crate::v1;

impl v1::GetJobRequest {
    /// The job's own record, as of now.
    pub fn of(job_id: u64) -> Self {
        Self { job_id, ..Self::default() }
    }

    /// Like [`Self::of`], but an array stands for its whole sweep.
    pub fn of_sweep(job_id: u64) -> Self {
        Self { with_reruns: true, ..Self::of(job_id) }
    }
}

impl v1::WatchJobRequest {
    /// The job's own record. `output` adds permits for its output.
    pub fn of(job_id: u64, output: bool) -> Self {
        Self { job_id, output, with_reruns: false }
    }

    /// An array stands for its whole sweep.
    pub fn of_sweep(job_id: u64) -> Self {
        Self { job_id, output: false, with_reruns: true }
    }
}
