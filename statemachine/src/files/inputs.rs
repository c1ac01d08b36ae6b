//! `--input`: a job waits for the jobs whose results it reads. Its inputs, and those of a service, are *pinned*: no
//! cleanup deletes them.

use std::collections::BTreeSet;

use crate::id::JobId;
use crate::record::{Body, Job, Service};
use crate::spec::{After, AfterKind, JobInput, JobSpec};
use crate::state::{HOUR_MS, Index, State};

impl AfterKind {
    /// Whether it lets a job read the files of one that did not succeed.
    pub fn accepts_failure(self) -> bool {
        matches!(self, AfterKind::Any | AfterKind::NotOk)
    }
}

impl JobSpec {
    /// Adds the dependencies that the inputs imply. A source must succeed, unless a dependency on it or on its array
    /// says otherwise: a fast failure would otherwise feed partial files to a pipeline.
    pub fn await_inputs(&mut self, inputs: &[JobInput], level: u16) {
        for input in inputs.iter().filter(|input| input.pin.is_none()) {
            let may_fail = |job| level >= 6 && self.after().iter().any(|it| it.job == job && it.kind.accepts_failure());
            if may_fail(input.awaited()) {
                continue;
            }
            let kind = if input.task.is_some_and(|task| may_fail(task.array)) { AfterKind::Any } else { AfterKind::Ok };
            let parent = After { kind, job: input.awaited() };
            if !self.after().contains(&parent) {
                self.terms.get_or_insert_default().after.push(parent);
            }
        }
    }

    /// Its dependencies that allow the source of one of these inputs to fail.
    pub fn failures_accepted<'a>(&'a self, inputs: &'a [JobInput]) -> impl Iterator<Item = After> + 'a {
        let is_awaited = move |after: &After| inputs.iter().any(|input| input.awaited() == after.job);
        self.after().iter().copied().filter(move |after| after.kind.accepts_failure() && is_awaited(after))
    }
}

/// Stands for the reading task's index in the path of an input.
const INDEX_PLACEHOLDER: &str = "%a";

impl JobInput {
    /// The path that has the input for all reading tasks.
    pub fn covering_path(&self) -> String {
        let names = self.path.split('/').take_while(|name| !self.by_index || !name.contains(INDEX_PLACEHOLDER));
        let path = names.collect::<Vec<_>>().join("/");
        vocabulary::removal::normalized(if path.is_empty() { "." } else { &path })
    }
}

impl Body {
    /// What the task with this index reads. A job that is no task has index 0.
    pub fn inputs_of_task(&self, index: u32) -> Vec<JobInput> {
        let mut inputs = Vec::new();
        for input in &self.inputs {
            if !input.by_index {
                inputs.push(input.clone());
            } else if input.task.is_none_or(|task| task.index == index) {
                let path = input.path.replace(INDEX_PLACEHOLDER, &index.to_string());
                inputs.push(JobInput { path, task: None, by_index: false, ..input.clone() });
            }
        }
        inputs
    }
}

impl Service {
    /// Those of the previous generation too, since a fallback or a rollback starts that.
    pub fn inputs(&self) -> impl Iterator<Item = &JobInput> {
        self.templates().flat_map(|template| &template.body.inputs)
    }
}

impl Index {
    pub(crate) fn add_service_inputs(&mut self, name: &str, service: &Service) {
        self.service_inputs.extend(service.inputs().map(|input| (input.job, name.to_owned())));
    }

    pub(crate) fn remove_service_inputs(&mut self, name: &str, service: &Service) {
        for input in service.inputs() {
            self.service_inputs.remove(&(input.job, name.to_owned()));
        }
    }
}

impl State {
    /// Whether a service, or an unfinished job or array, names a result of this job.
    pub fn is_pinned_input(&self, source: JobId) -> bool {
        self.first_reader(source, source, None).is_some()
    }

    /// A pinned job in this range of IDs, and who reads it: `service chat` or `job 18`. With `user`, only that user's
    /// readers count: those of others must neither stop a removal nor fill the user's quota.
    pub(crate) fn first_reader(&self, first: JobId, last: JobId, user: Option<&str>) -> Option<(JobId, String)> {
        let counts = |owner: &str| user.is_none_or(|user| user == owner);
        let of_services = self.index.service_inputs.range((first, String::new())..);
        for (source, name) in of_services.take_while(|(source, _)| *source <= last) {
            if self.services.get(name).is_some_and(|service| counts(&service.owner)) {
                return Some((*source, format!("service {name}")));
            }
        }
        let is_reading = |job: &Job| job.ended.is_none() && counts(self.user_name(job.user));
        let mut readers = self.index.inputs.range((first, JobId(0))..=(last, JobId(u64::MAX)));
        let unfinished = readers.find(|(_, reader)| self.jobs.get(reader).is_some_and(|job| is_reading(&job.value)));
        unfinished.map(|(source, reader)| (*source, format!("job {reader}")))
    }

    /// The inputs of the services and unfinished jobs that read this job.
    pub(super) fn inputs_from(&self, source: JobId) -> impl Iterator<Item = &JobInput> {
        let services = self.index.service_inputs.range((source, String::new())..);
        let services = services.take_while(move |(job, _)| *job == source).filter_map(|(_, it)| self.services.get(it));
        let readers = self.index.inputs.range((source, JobId(0))..=(source, JobId(u64::MAX)));
        let bodies = readers.filter(|(_, id)| self.may_still_run(*id)).filter_map(|(_, id)| self.bodies.get(id));
        services.flat_map(Service::inputs).chain(bodies.flat_map(|body| &body.inputs))
    }

    fn pinned_inputs(&self) -> impl Iterator<Item = &JobInput> {
        let readers: BTreeSet<JobId> = self.index.inputs.iter().map(|(_, reader)| *reader).collect();
        let unfinished =
            readers.into_iter().filter(|id| self.jobs.get(id).is_some_and(|job| job.value.ended.is_none()));
        let of_jobs = unfinished.filter_map(|id| self.bodies.get(&id)).flat_map(|body| &body.inputs);
        of_jobs.chain(self.services.iter().flat_map(|(_, service)| service.inputs()))
    }

    /// Whether later history may be dropped before this bucket, because it has the record of a pinned job.
    pub(crate) fn may_skip_bucket(&self, bucket: u32) -> bool {
        let is_in_bucket = |input: &JobInput| self.ended_job(input.job).is_some_and(|(_, of)| of == bucket);
        self.meta.level >= 6 && self.pinned_inputs().any(is_in_bucket)
    }

    /// The oldest bucket of history that is past its retention and may be dropped. Each start of a reader needs the
    /// records of its inputs, and of their arrays. `array_or_self` reads an archived job's array; if it fails, all stays.
    pub fn expired_bucket(&self, array_or_self: impl Fn(JobId) -> Option<JobId>) -> Option<u32> {
        let oldest_kept = self.meta.clock_ms.saturating_sub(self.meta.settings.history_keep_ms) / HOUR_MS;
        let is_old = |bucket: &u32| u64::from(*bucket) < oldest_kept;
        let old_bucket_of = |job| self.ended_job(job).map(|(_, bucket)| bucket).filter(is_old);
        let mut old = self.buckets.iter().map(|(bucket, _)| *bucket).take_while(is_old).peekable();
        let oldest = *old.peek()?;
        let mut needed = BTreeSet::new();
        for input in self.pinned_inputs() {
            let Some(bucket) = old_bucket_of(input.job) else { continue };
            let array = input.task.map(|task| task.array).or_else(|| array_or_self(input.job))?;
            needed.extend(old_bucket_of(array).into_iter().chain([bucket]));
        }
        old.find(|bucket| !needed.contains(bucket)).filter(|bucket| *bucket == oldest || self.may_skip_bucket(oldest))
    }
}
