//! A *run* is a job with the resubmissions that continue it. They share the path of their work directory, so only one of
//! them may be unfinished: caches that go by path would mix their files.

use crate::command::{Code, Rejection};
use crate::id::JobId;
use crate::record::{Array, Body, Job, Run};
use crate::spec::JobSpec;
use crate::state::State;

/// Six hexadecimal digits.
const SUFFIX_MASK: i64 = 0xff_ffff;

impl Body {
    /// The first job of the run that this one continues.
    pub(crate) fn continued_run(&self) -> Option<JobId> {
        let first = self.run?.first;
        if first == JobId(0) { None } else { Some(first) }
    }

    /// The run of this job or array, whose body this is. A task stands for its array.
    pub fn run_of(&self, id: JobId, job: &Job) -> Option<Run> {
        let run = self.run?;
        if self.continued_run().is_some() {
            return Some(run);
        }
        let first = job.element().map_or(id, |element| element.array);
        Some(Run { first, suffix: (job.submitted_wall_ms & SUFFIX_MASK) as u32, ..run })
    }
}

impl State {
    /// Refuses a job that continues a run which an unfinished job has.
    pub(crate) fn check_run(&self, spec: &JobSpec, body: &Body) -> Result<(), Rejection> {
        let Some(first) = body.continued_run() else { return Ok(()) };
        let resubmissions = self.index.runs.range((first, JobId(0))..=(first, JobId(u64::MAX)));
        let indexes = spec.task_indexes();
        for other in resubmissions.map(|(_, id)| *id).chain([first]) {
            if let Some(unfinished) = self.unfinished_among(other, indexes.as_ref()) {
                let original = spec.again_of();
                let detail = format!(
                    "job {unfinished} has not ended, and continues the same run: cancel it, or branch off with \
                     ares resubmit {original} --afresh --input {original}@now:PATH"
                );
                return Err(Rejection::new(Code::Conflict, detail));
            }
        }
        Ok(())
    }

    /// The job if it is unfinished, or an unfinished task of that array with one of these indexes.
    fn unfinished_among(&self, id: JobId, indexes: Option<&Array>) -> Option<JobId> {
        if !self.may_still_run(id) {
            return None;
        }
        let spec = &self.jobs.get(&id)?.value.spec;
        if let Some((lone, wanted)) = spec.lone_task().zip(indexes) {
            return wanted.nth_of(lone.index).and(Some(id));
        }
        let Some((own, wanted)) = spec.array().zip(indexes) else { return Some(id) };
        let indexes = wanted.ranges.iter().flat_map(|(first, last)| *first..=*last);
        indexes.filter_map(|index| own.nth_of(index)).map(|nth| id.nth_task(nth)).find(|task| self.may_still_run(*task))
    }
}
