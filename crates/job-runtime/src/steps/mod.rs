//! What the agent and its clients agree on about steps: commands that run inside a running job.

pub mod gpu_locks;
pub mod inherited;
pub mod shim_socket;
pub mod step_counter;
pub mod task_log;
pub mod task_setup;

use std::io;
use std::time::Duration;

use crate::rocm;

pub const DEVICES: &str = "CUDA_VISIBLE_DEVICES";

/// Among the variables of a step: the GPUs that it takes if they are free, by their places in the rank's list, such as `2,3`.
pub const PREFERRED: &str = "ARES_PREFERRED_GPUS";
/// Among the variables of a step: processes that leave its process group outlive it, and end with the job. The shim
/// removes the variable, so a step that sees it runs under an older shim.
pub const KEEP_BACKGROUND: &str = "ARES_KEEP_BACKGROUND";
/// Among the variables of a step: a UUID that marks it as part of the job's work. Such a *durable* step starts once
/// however often the request is repeated, and waits for a disconnected client as long as the lease would last.
pub const DURABLE_ID: &str = "ARES_DURABLE_STEP";

/// Marks a process that only serves srun, such as the proxy for a task on another node. Users' signals leave it out.
pub const STANDS_IN: &str = "ARES_FOR_TASK";
/// The value of [`STANDS_IN`] for a proxy that writes only complete lines.
pub const LINE_BUFFERED: &str = "lines";

/// The variables by which a command sees these GPUs alone.
pub fn gpu_variables(gpus: &[String], are_amds: bool) -> Vec<(String, String)> {
    let variables = if are_amds { rocm::visibility_variables(gpus).to_vec() } else { vec![(DEVICES, gpus.join(","))] };
    variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// In an attempt's work directory: unpacked images and other files that the agent removes when the attempt ends.
pub const SCRATCH_DIR: &str = ".ares-steps";
/// In that directory: a step could not unpack its image because the disk was full.
pub const DISK_FULL_MARKER: &str = "disk-full";

/// In the agent's directory: `UID/DIGEST/` holds an image that a step has pulled. Steps lock that directory while they
/// use it and update its modification time; the agent evicts the others.
pub const IMAGE_CACHE_DIR: &str = "step-images";

/// How long a caller has to come back. Then its step is ended.
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

const DISK_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Repeats an operation on a step's bookkeeping files while the disk is full or failing, which must not fail the job.
pub fn retry_on_disk_fault<T>(mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut is_reported = false;
    loop {
        match operation() {
            Err(error) if is_disk_fault(&error) => {
                if !std::mem::replace(&mut is_reported, true) {
                    eprintln!("ares: waiting for the node's disk to start the step: {error}");
                }
                std::thread::sleep(DISK_RETRY_DELAY);
            }
            result => return result,
        }
    }
}

pub fn is_disk_fault(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem)
        || error.raw_os_error() == Some(nix::libc::EIO)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_on_disk_fault_stops_at_the_first_unrelated_error() {
        let mut errors =
            [io::ErrorKind::StorageFull, io::ErrorKind::ReadOnlyFilesystem, io::ErrorKind::NotFound].into_iter();
        let result = retry_on_disk_fault(|| errors.next().map_or(Ok(()), |kind| Err(kind.into())));
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_steps_gpu_variables_depend_on_the_vendor() {
        let of = |are_amds| {
            let variables = gpu_variables(&["GPU-b".into(), "GPU-d".into()], are_amds);
            variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(of(false), "CUDA_VISIBLE_DEVICES=GPU-b,GPU-d");
        assert_eq!(of(true), "ROCR_VISIBLE_DEVICES=GPU-b,GPU-d HIP_VISIBLE_DEVICES=0,1 CUDA_VISIBLE_DEVICES=0,1");
    }
}
