//! What the agent and its clients agree on about steps: commands that run inside a running job.

use std::time::Duration;

use crate::rocm;

pub const DEVICES: &str = "CUDA_VISIBLE_DEVICES";

/// Among the variables of a step: the GPUs that it takes if they are free, by their places in the rank's list, such as `2,3`.
pub const PREFERRED: &str = "ARES_PREFERRED_GPUS";
/// Among the variables of a step: processes that leave its process group outlive it, and end with the job. The shim
/// removes the variable, so a step that sees it runs under an older shim.
pub const KEEP_BACKGROUND: &str = "ARES_KEEP_BACKGROUND";

/// The variables by which a command sees these GPUs alone.
pub fn gpu_variables(gpus: &[String], are_amds: bool) -> Vec<(String, String)> {
    let variables = if are_amds { rocm::visibility_variables(gpus).to_vec() } else { vec![(DEVICES, gpus.join(","))] };
    variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// In an attempt's work directory: unpacked images and other files that the agent removes when the attempt ends.
pub const SCRATCH_DIR: &str = ".ares-steps";

/// How long a caller has to come back. Then its step is ended.
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_selects_gpus_as_its_rank_does() {
        let of = |are_amds| {
            let variables = gpu_variables(&["GPU-b".into(), "GPU-d".into()], are_amds);
            variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(of(false), "CUDA_VISIBLE_DEVICES=GPU-b,GPU-d");
        assert_eq!(of(true), "ROCR_VISIBLE_DEVICES=GPU-b,GPU-d HIP_VISIBLE_DEVICES=0,1 CUDA_VISIBLE_DEVICES=0,1");
    }
}
