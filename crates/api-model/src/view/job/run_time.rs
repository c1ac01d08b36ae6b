//! The run time and GPU time of a job.

use proto::gpu_share::MILLI_PER_GPU;
use proto::{Client, v1};

use crate::view::format::format_gpus;

/// When the newest attempt of a job started, and how long it has run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ran {
    pub started_unix_ms: i64,
    pub run_ms: i64,
}

impl Ran {
    /// For a job that has ended: the job itself has the times.
    pub fn of_ended(job: &v1::Job) -> Option<Ran> {
        let last = job.attempts.last().filter(|last| last.started_clock_ms > 0)?;
        let (result, run_ms) = (job.result.as_ref()?, run_ms(last));
        if result.token != last.token {
            // The job ended later than its last attempt, while it waited for another one.
            let ago_ms = i64::try_from(job.ended_clock_ms.checked_sub(last.started_clock_ms)?).ok()?;
            return Some(Ran { started_unix_ms: job.ended_unix_ms - ago_ms, run_ms });
        }
        let ended = if result.unix_ms > 0 { result.unix_ms } else { job.ended_unix_ms };
        (ended > 0).then(|| Ran { started_unix_ms: ended - run_ms, run_ms })
    }
}

/// How long an attempt ran.
pub fn run_ms(attempt: &v1::Attempt) -> i64 {
    let run_ms = match attempt.started_clock_ms {
        0 => 0,
        started => attempt.ended_clock_ms.saturating_sub(started),
    };
    i64::try_from(run_ms).unwrap_or(i64::MAX)
}

/// The requested GPUs per attempt; `None` for a GPU range.
fn gpus_of_each(job: &v1::Job) -> Option<u32> {
    let shape = job.spec.as_ref().and_then(|spec| spec.shape.clone()).unwrap_or_default();
    let is_fixed = shape.ranks_per_node * shape.most_gpus_per_rank == 0;
    is_fixed.then(|| shape.nodes.max(1) * shape.ranks_per_node * shape.gpus_per_rank)
}

/// The same in thousandths; `None` also for a share that is given as memory.
fn requested_milli(job: &v1::Job) -> Option<u32> {
    match job.spec.as_ref().and_then(|spec| spec.shape.as_ref()) {
        Some(shape) if shape.gpu_share_milli > 0 => Some(shape.gpu_share_milli),
        Some(shape) if shape.is_gpu_share() => None,
        _ => gpus_of_each(job).map(|gpus| gpus.saturating_mul(MILLI_PER_GPU)),
    }
}

/// The GPU thousandths of the live attempt or, once the job has ended, of its last one.
pub fn granted_milli(job: &v1::Job) -> Option<u32> {
    let of_part = |part: &v1::PlacedPart| match part.gpu_share_milli {
        0 => part.gpu_slots.len() as u32 * MILLI_PER_GPU,
        milli => milli,
    };
    let last = job.attempts.last().filter(|_| job.result.is_some() && job.parts.is_empty());
    Some(last.map_or_else(|| job.parts.iter().map(of_part).sum(), |last| last.gpu_milli)).filter(|milli| *milli > 0)
}

/// The GPUs that the job has, had or will get. `None` for a range of GPUs whose grant is unknown.
pub fn gpus(job: &v1::Job) -> Option<u32> {
    let granted = || Some(granted_milli(job)?.div_ceil(MILLI_PER_GPU));
    let shape = job.spec.as_ref().and_then(|spec| spec.shape.as_ref());
    match shape.is_some_and(|shape| shape.whole_nodes) {
        true => granted().or(gpus_of_each(job)),
        false => gpus_of_each(job).or_else(granted),
    }
}

/// The job's share of a GPU: `0.25`, or `10G` while a share by memory is not placed. `None` for whole GPUs.
pub fn share_of(job: &v1::Job) -> Option<String> {
    let shape = job.spec.as_ref()?.shape.as_ref().filter(|shape| shape.is_gpu_share())?;
    Some(match (granted_milli(job).unwrap_or(shape.gpu_share_milli), shape.gpu_share_mib) {
        (0, mib) if mib.is_multiple_of(1_024) => format!("{}G", mib / 1_024),
        (0, mib) => format!("{mib}M"),
        (milli, _) => format_gpus(milli.into()),
    })
}

/// GPU time of all attempts, as the cluster charged it. Stored attempts that lack their grant are estimated from their run
/// time; that gives `None` if the request does not tell the size of a grant.
pub fn gpu_ms(job: &v1::Job) -> Option<i64> {
    let charged = i64::try_from(job.held_gpu_ms()).unwrap_or(i64::MAX);
    let unrecorded = job.attempts.iter().filter(|attempt| attempt.gpu_milli == 0);
    let unrecorded_ms = unrecorded.map(run_ms).fold(0, i64::saturating_add);
    if unrecorded_ms == 0 {
        return Some(charged);
    }
    let estimate = unrecorded_ms.saturating_mul(requested_milli(job)?.into()) / i64::from(MILLI_PER_GPU);
    Some(charged.saturating_add(estimate))
}

/// Attempts are timed by the cluster's clock. This relates it to wall time.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    cluster_ms: u64,
    unix_ms: i64,
}

impl Clock {
    /// `None` if the replica does not answer.
    pub async fn ask(client: &Client) -> Option<Self> {
        client.status(v1::StatusRequest {}).await.ok().as_ref().map(Self::of)
    }

    /// Reads the clock from a status response.
    pub fn of(status: &v1::StatusReply) -> Self {
        Self { cluster_ms: status.cluster_clock_ms, unix_ms: status.now_unix_ms }
    }

    /// The clock at which an overview was made.
    pub fn of_overview(overview: &v1::Overview) -> Option<Self> {
        let (cluster_ms, unix_ms) = (overview.cluster_clock_ms, overview.now_unix_ms);
        (cluster_ms > 0).then_some(Self { cluster_ms, unix_ms })
    }

    /// The clock at which a job ended.
    pub fn at_end(job: &v1::Job) -> Option<Self> {
        (job.ended_clock_ms > 0).then_some(Self { cluster_ms: job.ended_clock_ms, unix_ms: job.ended_unix_ms })
    }

    /// Converts a time on the cluster's clock.
    pub fn unix_ms_of(&self, cluster_ms: u64) -> i64 {
        self.unix_ms.saturating_add_unsigned(cluster_ms).saturating_sub_unsigned(self.cluster_ms)
    }

    /// For a job that has not ended.
    pub fn ran(&self, job: &v1::Job) -> Option<Ran> {
        let (started_ms, ended_after_ms) = match job.token {
            0 => job.attempts.last().map(|last| (last.started_clock_ms, Some(run_ms(last))))?,
            _ => (job.started_clock_ms, None),
        };
        let ago_ms = i64::try_from(self.cluster_ms.saturating_sub(started_ms)).ok()?;
        let ran = Ran { started_unix_ms: self.unix_ms - ago_ms, run_ms: ended_after_ms.unwrap_or(ago_ms) };
        (started_ms > 0).then_some(ran)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_time_includes_an_estimate_for_attempts_without_a_recorded_gpu_share() {
        let attempt = v1::Attempt { started_clock_ms: 1_000, ended_clock_ms: 5_000, ..Default::default() };
        let job = |gpu_share_milli, gpu_share_mib, grants: &[u32]| v1::Job {
            spec: Some(v1::JobSpec {
                shape: Some(v1::Shape { gpu_share_milli, gpu_share_mib, ..Default::default() }),
                ..Default::default()
            }),
            attempts: grants.iter().map(|&gpu_milli| v1::Attempt { gpu_milli, ..attempt.clone() }).collect(),
            result: Some(v1::Result::default()),
            held_gpu_ms: Some(2_100),
            ..Default::default()
        };
        let by_memory = job(0, 40_000, &[500]);
        assert_eq!((gpu_ms(&by_memory), share_of(&by_memory).as_deref()), (Some(2_100), Some("0.5")));
        assert_eq!(gpu_ms(&job(500, 0, &[0, 500])), Some(4_100));
        assert_eq!(gpu_ms(&job(0, 40_000, &[0, 500])), None);
    }

    #[test]
    fn run_time_is_computed_for_running_and_requeued_jobs() {
        let clock = Clock { cluster_ms: 100_000, unix_ms: 1_800_000_000_000 };
        let attempt = v1::Attempt { started_clock_ms: 20_000, ended_clock_ms: 30_000, ..Default::default() };
        let waits = v1::Job { attempts: vec![attempt], ..Default::default() };
        let ran = |ago_ms: i64, run_ms| Some(Ran { started_unix_ms: clock.unix_ms - ago_ms, run_ms });
        assert_eq!(clock.ran(&waits), ran(80_000, 10_000));
        let runs = v1::Job { token: 7, started_clock_ms: 60_000, ..waits };
        assert_eq!(clock.ran(&runs), ran(40_000, 40_000));
        assert_eq!(clock.ran(&v1::Job { token: 7, ..Default::default() }), None, "its processes are starting");
    }
}
