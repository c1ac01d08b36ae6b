//! What to do about a job that needed more memory than it asked for.

use proto::gpu_share::OVERRUN_CAUSE;
use proto::v1;

use crate::values::spelled_mib;

/// Whether a job ended since a process of it needed more than its `--mem`, or than its node could spare.
pub fn was_short(job: &v1::Job) -> bool {
    job.result.as_ref().is_some_and(|result| result.cause == "OUT_OF_MEMORY")
}

/// The `--mem` to try next, in MiB: twice as much.
pub fn next_mib(shape: &v1::Shape) -> u64 {
    shape.mem_mib_per_rank.saturating_mul(2)
}

/// The hint for such a job.
pub fn hint(job: &v1::Job) -> Option<String> {
    if job.result.as_ref()?.cause == OVERRUN_CAUSE {
        let (id, gib) = (crate::array::label(job), job.attempts.last()?.peak_gpu_mem_mib / 1_024 + 1);
        return Some(format!(
            "Request a larger share: ares resubmit {id} --gpu-mem {gib}G, or --gpus 1 for a whole GPU."
        ));
    }
    let mib = match next_mib(job.spec.as_ref()?.shape.as_ref()?) {
        0 => job.attempts.last()?.peak_mem_mib.saturating_mul(2).next_multiple_of(1_024),
        doubled => doubled,
    };
    (was_short(job) && mib > 0).then(|| format!("Submit it again with more, such as --mem {}.", spelled_mib(mib)))
}

/// `a process of rank 1 was killed for lack of memory`, if the attempt's own end does not tell that.
pub fn killed(attempt: &v1::Attempt) -> Option<String> {
    let rank = attempt.oom_killed_rank.filter(|_| attempt.cause.is_empty())?;
    Some(format!("a process of rank {rank} was killed for lack of memory"))
}
