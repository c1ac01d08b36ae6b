//! A dependency on an array means its sweep. The leader rewrites it as dependencies on the members that the sweep has now.

use api_model::tasks::count;
use proto::{error, reason};
use statemachine::record::TaskOutcome;
use statemachine::spec::{After, AfterKind, JobInput};
use statemachine::{JobId, State};
use tonic::Status;

use super::members::Sweep;
use crate::api::Api;

/// As `apply` allows.
const MAX_PARENTS: usize = 64;

impl Api {
    /// `None` if no parent has reruns. The dependencies that `inputs` imply name their tasks already.
    pub(in crate::api) async fn dependencies_with_reruns(
        &self,
        state: &State,
        given: &[After],
        inputs: &[JobInput],
    ) -> Result<Option<Vec<After>>, Status> {
        let mut parents = given.to_vec();
        for after in given {
            let is_implied = after.kind == AfterKind::Ok && inputs.iter().any(|input| input.awaited() == after.job);
            if is_implied {
                continue;
            }
            let Some(sweep) = self.sweep(state, after.job).await? else { continue };
            let new = rewrite(*after, &sweep)?;
            parents.retain(|parent| parent != after && !new.contains(parent));
            parents.extend(new);
            if after.kind.accepts_failure() {
                accept_failed_inputs(&mut parents, &sweep, inputs);
            }
            if parents.len() > MAX_PARENTS {
                return Err(not_expressible(after.job));
            }
        }
        Ok(if parents == given { None } else { Some(parents) })
    }
}

fn rewrite(after: After, sweep: &Sweep) -> Result<Vec<After>, Status> {
    let with_kind = |kind, jobs: Vec<JobId>| jobs.into_iter().map(move |job| After { kind, job });
    let unfinished = sweep.reruns().iter().filter(|rerun| !rerun.unfinished().is_empty());
    let ends = with_kind(AfterKind::Any, unfinished.map(|rerun| rerun.id).collect());
    // Then the array's own outcome, which is never a success, is also that of the sweep.
    let has_failure = sweep.outcome_so_far().is_some_and(|(outcome, _)| outcome != TaskOutcome::Succeeded);
    Ok(match after.kind {
        AfterKind::Started { .. } | AfterKind::Ready => vec![after],
        AfterKind::Ok | AfterKind::Corr if has_failure => vec![after],
        AfterKind::Ok | AfterKind::Corr => with_kind(AfterKind::Ok, deciding_jobs(sweep)).collect(),
        AfterKind::NotOk if !has_failure => match deciding_jobs(sweep)[..] {
            [job] => vec![After { kind: AfterKind::NotOk, job }],
            // Dependencies must all hold, so they cannot say that any one of these fails.
            _ => return Err(not_expressible(after.job)),
        },
        AfterKind::Any | AfterKind::NotOk => std::iter::once(after).chain(ends).collect(),
    })
}

/// For a sweep without a failure: jobs that all succeed exactly if it does. The list stops soon after [`MAX_PARENTS`].
fn deciding_jobs(sweep: &Sweep) -> Vec<JobId> {
    let mut jobs = Vec::new();
    for member in &sweep.members {
        let unfinished = member.unfinished();
        if !unfinished.is_empty() && count(&member.standing) == count(&member.indexes) {
            jobs.push(member.id);
            continue;
        }
        let indexes = unfinished.iter().flat_map(|range| range.first..=range.last);
        jobs.extend(indexes.take(MAX_PARENTS + 1).map(|index| member.task(index)));
    }
    if jobs.is_empty()
        && let Some((outcome, member)) = sweep.outcome_so_far()
    {
        jobs.extend(member.ended(outcome).first().map(|range| member.task(range.first)));
    }
    jobs
}

/// Whoever accepts the failure of a sweep also accepts that of the reruns that the job reads.
fn accept_failed_inputs(parents: &mut Vec<After>, sweep: &Sweep, inputs: &[JobInput]) {
    for input in inputs {
        if input.task.is_some_and(|task| sweep.reruns().iter().any(|rerun| rerun.id == task.array)) {
            parents.retain(|parent| parent.job != input.awaited());
            parents.push(After { kind: AfterKind::Any, job: input.awaited() });
        }
    }
}

fn not_expressible(array: JobId) -> Status {
    let what = format!(
        "array {array} has reruns, and too many of its tasks are unfinished for this dependency: \
         submit once more of them have ended, or use afterany:{array}"
    );
    error::refusal(reason::CONFLICT, what)
}
