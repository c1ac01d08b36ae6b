//! Filters job lists on the stored records, so that no message is built for an excluded job.

use proto::filter::Facts;
use proto::v1;
use statemachine::jobs::view::{JobView, ShownState};
use statemachine::record::{HistoryRow, Job, JobSpec, Task, TaskOutcome};
use statemachine::storage::Window;
use statemachine::{JobId, State, TaskKey};

use crate::api::enum_names;
use crate::auth::authenticate::Person;

/// The parameters of a job listing.
pub(crate) struct ListQuery<'a> {
    pub state: &'a State,
    pub reader: Option<&'a Person>,
    pub filter: v1::JobFilter,
    /// Whether to include ended jobs.
    pub ended: bool,
    /// Whether to omit the jobs' commands.
    pub brief: bool,
}

impl ListQuery<'_> {
    /// Whether the filter matches every job.
    pub fn takes_all(&self) -> bool {
        self.filter == v1::JobFilter::default()
    }

    /// Whether the filter matches only ended jobs.
    pub fn is_of_ended(&self) -> bool {
        let has_ended =
            |state: &String| TaskOutcome::ALL.iter().any(|outcome| enum_names::outcome(*outcome) == state.as_str());
        !self.filter.states.is_empty() && self.filter.states.iter().all(has_ended)
    }

    /// Whether the filter's states rule out every job that is shown as waiting.
    pub fn excludes_waiting(&self) -> bool {
        let is_waiting =
            |state: &String| [ShownState::Pending, ShownState::Retrying].iter().any(|it| it.name() == state);
        !self.filter.states.is_empty() && !self.filter.states.iter().any(is_waiting)
    }

    /// The filter's range of end times.
    pub fn window(&self) -> Window {
        Window { since_ms: self.filter.since_unix_ms, until_ms: self.filter.until_unix_ms }
    }

    /// Whether a job in memory matches.
    pub fn has(&self, id: JobId) -> bool {
        let task = || self.state.tasks.get(&TaskKey::only(id)).map(|task| &task.value);
        let fits = |job: &Job| self.state.job_view(id).is_some_and(|view| self.fits(job, task(), &view));
        self.takes_all() || self.state.jobs.get(&id).is_some_and(|job| fits(&job.value))
    }

    /// Whether a job in history matches.
    pub fn has_row(&self, row: &HistoryRow) -> bool {
        let task = row.task.as_ref().map(|task| &task.value);
        self.takes_all() || self.fits(&row.job.value, task, &self.state.history_view(row))
    }

    fn fits(&self, job: &Job, task: Option<&Task>, view: &JobView) -> bool {
        let state = view.ended.as_ref().map_or(view.task.state, |end| ShownState::from(end.outcome));
        // A label that is hidden from the reader can't be guessed by a search either.
        let seen = (!self.filter.labels.is_empty() || !self.filter.partitions.is_empty())
            .then(|| self.state.redacted(self.reader.map(Person::reader), (view.job, job), None, None));
        let labels = seen.iter().flat_map(|seen| &seen.job.spec.labels);
        // Only an ended job matches all its attempts: `ares cancel --node` must spare a job that has moved away.
        let ended = task.filter(|_| view.ended.is_some() && !self.filter.nodes.is_empty());
        let attempts = ended.into_iter().flat_map(|task| &task.attempts);
        let ran_on: Vec<String> = attempts.flat_map(|row| self.state.machines_of(row)).collect();
        let is_wanted = |name: &str| self.filter.partitions.iter().any(|wanted| wanted == name);
        let is_in_partition = || match self.state.partitions_in_use(view.job, job) {
            [] => seen.iter().any(|seen| seen.job.spec.listed_partitions().into_iter().any(is_wanted)),
            in_use => in_use.iter().any(|name| is_wanted(name)),
        };
        self.has_options(&job.spec)
            && (self.filter.partitions.is_empty() || is_in_partition())
            && self.filter.has(&Facts {
                id: view.job.0,
                array: job.element().map_or(0, |element| element.array.0),
                user: &view.user,
                tenant: &view.tenant,
                name: &view.name,
                state: state.name(),
                has_rest: job.array().is_some_and(|(array, progress)| progress.left(array) > 0),
                nodes: view.nodes.iter().chain(&ran_on).map(String::as_str).collect(),
                ended_unix_ms: view.ended.as_ref().map_or(0, |end| end.wall_ms),
                labels: labels.map(|(key, value)| (key.as_str(), value.as_str())).collect(),
            })
    }

    /// The parts of the filter that `Facts` does not cover.
    fn has_options(&self, spec: &JobSpec) -> bool {
        let v1::JobFilter { priority_classes, reservations, devices, .. } = &self.filter;
        let is_among = |wanted: &[String], own: &str| wanted.is_empty() || wanted.iter().any(|name| name == own);
        let mut own_devices = spec.shape.devices().into_iter().chain(spec.licenses()).flat_map(|counts| counts.keys());
        is_among(priority_classes, spec.terms.as_ref().map_or("", |terms| &terms.class))
            && is_among(reservations, spec.reservation())
            && (devices.is_empty() || own_devices.any(|name| devices.contains(name)))
    }

    /// Up to `limit` jobs in memory with IDs below `below`, descending, including array tasks.
    pub fn all_below(&self, below: JobId, limit: usize) -> Vec<JobId> {
        let first = self.filter.ids.iter().map(|range| range.first).min().unwrap_or(0);
        let jobs = self.state.jobs.range(..below).rev().take_while(|(id, _)| id.0 >= first);
        jobs.filter(|(_, job)| self.ended || job.value.ended.is_none()).map(|(id, _)| *id).take(limit).collect()
    }

    /// Like `all_below`, but without array tasks.
    pub fn whole_below(&self, below: JobId, limit: usize) -> Vec<JobId> {
        let ids = &self.filter.ids;
        let first = ids.iter().map(|range| range.first).min().unwrap_or(0);
        let last = ids.iter().map(|range| range.last).max().unwrap_or(u64::MAX);
        let mut below = below.min(JobId(last.saturating_add(1)));
        let mut found = Vec::new();
        while found.len() < limit {
            let next = self.state.jobs.range(..below).next_back().filter(|(id, _)| id.0 >= first);
            let Some((id, job)) = next else { break };
            below = match job.value.element() {
                // Task IDs directly follow their array's, so skip to the array.
                Some(element) => JobId(element.array.0.saturating_add(1)),
                None => {
                    found.extend((self.ended || job.value.ended.is_none()).then_some(*id));
                    *id
                }
            };
        }
        found
    }
}
