//! The srun steps of jobs, as the Slurm commands list them.

use std::time::Duration;

use client::agents::srun_steps::{SrunStep, SrunSteps};
use client::connect::follow::Follower;
use futures::{StreamExt, stream};
use job_runtime::slurm_env::hostlist;

use super::job_view::SlurmJob;
use super::lookup::{self, SlurmJobRef};

/// Steps are read from the nodes, so a longer listing has none.
const MAX_JOBS_WITH_STEPS: usize = 100;
const MAX_CONCURRENT_JOBS: usize = 32;
/// How long a job's nodes have to respond.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// A step with its job.
#[derive(Clone, Debug)]
pub struct JobStep {
    pub job: SlurmJob,
    pub step: SrunStep,
}

impl JobStep {
    pub fn id(&self) -> String {
        format!("{}.{}", self.job.id(), self.step.number)
    }

    pub fn run_s(&self) -> i64 {
        self.step.run_ms(self.job.now_ms) / 1_000
    }

    /// 0 = no limit of its own.
    pub fn limit_s(&self) -> i64 {
        i64::try_from(self.step.limit_ms.div_ceil(1_000)).unwrap_or(i64::MAX)
    }

    /// Whether the list is empty, or names this step or its whole job.
    pub fn is_in(&self, named: &[SlurmJobRef]) -> bool {
        let number = self.step.number.to_string();
        let is_job = |one: &&SlurmJobRef| [self.job.job.id, self.job.base_id()].contains(&one.id);
        named.is_empty() || named.iter().filter(is_job).any(|one| one.step.as_ref().is_none_or(|step| *step == number))
    }
}

/// The steps of each job, in the order of `jobs`. Warns as `program` if a node of a running job does not respond.
async fn of_each(follower: &Follower, jobs: &[SlurmJob], program: &str) -> Vec<SrunSteps> {
    let of_job = async |listed: &SlurmJob| {
        if !may_have_steps(listed) {
            return SrunSteps::default();
        }
        // A row lacks what tells where the attempt ran.
        let Ok(Some(job)) = lookup::job(&follower.client, listed.job.id).await else { return SrunSteps::default() };
        let steps = SrunSteps::of(follower, &job, NODE_TIMEOUT).await;
        if !steps.silent_nodes.is_empty() && job.token != 0 {
            let nodes = hostlist(steps.silent_nodes.iter().map(String::as_str));
            eprintln!("{program}: warning: steps of job {} may be missing: no response from {nodes}", listed.id());
        }
        steps
    };
    stream::iter(jobs).map(of_job).buffered(MAX_CONCURRENT_JOBS).collect().await
}

/// Returns the steps of each job, and notes their highest exit in the job. Returns nothing if the jobs are too many.
pub async fn read(follower: &Follower, jobs: &mut [SlurmJob], program: &str) -> Vec<Vec<SrunStep>> {
    if jobs.iter().filter(|seen| may_have_steps(seen)).count() > MAX_JOBS_WITH_STEPS {
        return Vec::new();
    }
    let all = of_each(follower, jobs, program).await;
    for (seen, SrunSteps { steps, is_complete, .. }) in jobs.iter_mut().zip(&all) {
        let exits = steps.iter().filter(|step| step.ended_unix_ms.is_some()).map(|step| step.exit);
        // Slurm compares wait statuses, in which a code outranks a signal.
        let highest = exits.max_by_key(|exit| (exit.code, exit.signal)).unwrap_or_default();
        seen.highest_step_exit = is_complete.then_some(highest);
    }
    all.into_iter().map(|of_job| of_job.steps).collect()
}

/// Only the latest attempt of a job is asked for.
fn may_have_steps(job: &SlurmJob) -> bool {
    job.started_ms() > 0 && job.was.is_none()
}

/// The running steps of these jobs that `named` selects.
pub async fn running(
    follower: &Follower,
    mut jobs: Vec<SlurmJob>,
    named: &[SlurmJobRef],
    program: &str,
) -> Vec<JobStep> {
    jobs.retain(|job| job.job.token != 0);
    jobs.sort_by_key(|job| job.job.id);
    let mut found = Vec::new();
    for (job, SrunSteps { steps, .. }) in jobs.iter().zip(of_each(follower, &jobs, program).await) {
        let running = steps.into_iter().filter(|step| step.ended_unix_ms.is_none());
        found.extend(running.map(|step| JobStep { job: job.clone(), step }).filter(|step| step.is_in(named)));
    }
    found
}
