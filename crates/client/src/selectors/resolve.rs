//! Resolves the jobs that a command changes or waits for. ID ranges and filters may match more than the user expects,
//! so they select only the caller's jobs unless users are named.

use std::collections::{BTreeMap, BTreeSet};

use proto::{Client, v1};
use vocabulary::JobState;

use super::failures;
use super::filter::Common;
use super::job::JobRef;
use super::pagination::each_page;
use super::syntax::JobSelector;
use super::tasks::Tasks;
use crate::array;
use crate::connect::feature_level::require_supported_cluster;
use crate::connect::{refuse_home_array, shown_user};
use crate::exit::Failure;
use crate::global::Global;
use crate::output::humanize::counted;

/// The largest ID range whose archived jobs are fetched one by one.
const MAX_SPAN_LOOKUPS: u64 = 10_000;

#[derive(Clone, Debug, clap::Args)]
pub struct Jobs {
    /// Job IDs (17), array tasks (17_5, 17_50-99 or 17_1,5,7-9), a range of your jobs (40-60), `last` for your
    /// latest job, or names of your jobs. All are processed; the first failure determines the exit code
    #[arg(value_name = "JOB")]
    words: Vec<JobSelector>,
    /// Select all your pending and running jobs or, if jobs are listed, only yours among them
    #[arg(long, conflicts_with = "user")]
    me: bool,
    #[command(flatten)]
    by: Common,
}

/// The target of a command.
#[derive(Clone, Debug, PartialEq)]
pub enum Target {
    Job(JobRef),
    Tasks(Tasks),
}

#[derive(Clone, Debug, Default)]
pub struct ResolvedJobs {
    pub targets: Vec<Target>,
    /// The jobs that were not named one by one: by id, as the summary names them.
    chosen: BTreeMap<u64, String>,
    /// The users of these jobs.
    users: BTreeMap<String, u32>,
    /// The users of jobs that were left out, as they are not the caller's.
    others: BTreeMap<String, u32>,
    /// When the oldest of the `chosen` jobs was submitted.
    first_submitted_unix_ms: Option<i64>,
}

impl ResolvedJobs {
    /// Jobs by their ids. `ended`: a span of ids also means jobs that have ended.
    pub async fn named(client: &Client, words: &[JobSelector], ended: bool) -> Result<Self, Failure> {
        if words.is_empty() {
            return Err(none_named());
        }
        let mut found = Self::default();
        for word in words {
            match word.clone().resolve_alias(client).await? {
                JobSelector::Job(job) => found.targets.push(Target::Job(job)),
                JobSelector::Tasks(tasks) => found.targets.extend(tasks.with_reruns(client).await?),
                JobSelector::Span(first, last) => {
                    let me = shown_user(client).await?;
                    let jobs = span(client, (first, last), ended).await?;
                    let (own, others): (Vec<v1::Job>, Vec<v1::Job>) = jobs.into_iter().partition(|job| job.user == me);
                    found.choose(own.into_iter().map(whole).collect());
                    others.into_iter().for_each(|job| *found.others.entry(job.user).or_default() += 1);
                }
            }
        }
        Ok(found)
    }

    pub fn refuse_home_array(&self, global: &Global) -> Result<(), Failure> {
        self.targets.iter().try_for_each(|target| match target {
            Target::Job(job) => refuse_home_array(global, job.number()),
            Target::Tasks(tasks) => refuse_home_array(global, tasks.array.number()),
        })
    }

    /// `12 jobs of ann: 40-45, 47, 50-54`; `None` if the user named each.
    pub fn summary(&self) -> Option<String> {
        let (users, jobs) = (self.users.keys().cloned(), self.chosen.values().cloned());
        let count = u32::try_from(self.chosen.len()).unwrap_or(u32::MAX);
        (count > 0).then(|| {
            format!(
                "{} of {}: {}",
                counted(count, "job"),
                spans(&users.collect::<Vec<_>>()),
                spans(&jobs.collect::<Vec<_>>())
            )
        })
    }

    /// The remark on jobs of others.
    pub fn left_out(&self) -> Option<String> {
        let users: Vec<String> = self.others.keys().cloned().collect();
        let jobs = self.others.values().sum();
        (jobs > 0).then(|| {
            format!("Skipped {} of {}. Use --user to select other users' jobs.", counted(jobs, "job"), spans(&users))
        })
    }

    fn choose(&mut self, mut jobs: Vec<(v1::Job, Target)>) {
        let submitted = jobs.iter().map(|(job, _)| job.submitted_unix_ms);
        self.first_submitted_unix_ms = submitted.chain(self.first_submitted_unix_ms).min();
        // Pending jobs go first, so that none starts on resources freed by an earlier cancellation.
        jobs.sort_by_key(|(job, _)| job.token != 0);
        for (job, target) in jobs {
            let name = match &target {
                // An array's label has only its unstarted tasks.
                Target::Job(_) if job.array.is_some() => format!("{} (whole array)", job.id),
                Target::Job(_) => array::label(&job),
                Target::Tasks(tasks) => tasks.to_string(),
            };
            self.chosen.insert(job.id, name);
            *self.users.entry(job.user).or_default() += 1;
            self.targets.push(target);
        }
    }
}

impl Jobs {
    /// `ended`: a span of ids also means jobs that have ended.
    pub async fn find(&self, client: &Client, ended: bool) -> Result<ResolvedJobs, Failure> {
        match self.me || !self.by.is_empty() {
            true => self.choose(client).await,
            false => ResolvedJobs::named(client, &self.words, ended).await,
        }
    }

    /// Whether jobs are listed, and must also pass a filter.
    pub fn filters_listed_jobs(&self) -> bool {
        !self.words.is_empty() && !self.by.is_empty()
    }

    /// What to say if there are no such jobs.
    pub fn none_found(&self) -> &'static str {
        match self.me || self.by.is_empty() || self.by.names_users() {
            true => "No pending or running jobs match.",
            false => "No pending or running jobs match. Without --user, only your own jobs are selected.",
        }
    }

    /// The jobs that match the options, but have failed already and so are not among the unfinished jobs in `found`.
    pub async fn already_failed(&self, client: &Client, found: &ResolvedJobs) -> Result<Vec<u64>, Failure> {
        if !self.me && self.by.is_empty() {
            return Ok(Vec::new());
        }
        let (filter, words) = self.filter(client).await?;
        let whole_job = |target: &Target| match target {
            Target::Job(job) => Some(job.number()),
            Target::Tasks(_) => None,
        };
        let awaited = found.targets.iter().filter_map(whole_job).collect();
        failures::find(client, filter, &words, &awaited, found.first_submitted_unix_ms).await
    }

    /// The filter that the options stand for, and the listed jobs with their names resolved.
    async fn filter(&self, client: &Client) -> Result<(v1::JobFilter, Vec<JobSelector>), Failure> {
        if self.by.names_users() && self.words.iter().any(|word| word.name().is_some()) {
            return Err(Failure::usage("a name selects your own job").advise("with --user, use --name"));
        }
        require_supported_cluster(client).await?;
        let mut words = Vec::new();
        for word in &self.words {
            words.push(word.clone().resolve_alias(client).await?);
        }
        let mut filter = self.by.filter()?;
        if !self.by.names_users() {
            filter.users = vec![shown_user(client).await?];
        }
        filter.ids = words.iter().map(JobSelector::ids).collect();
        Ok((filter, words))
    }

    /// The unfinished jobs that match the options.
    async fn choose(&self, client: &Client) -> Result<ResolvedJobs, Failure> {
        let (mut filter, mut words) = self.filter(client).await?;
        for word in words.clone() {
            words.extend(word.reruns(client).await?);
        }
        filter.ids = words.iter().map(JobSelector::ids).collect();
        let is_named = |job: &v1::Job| words.is_empty() || words.iter().any(|word| word.has(job));
        let mut jobs = Vec::new();
        let request = v1::ListJobsRequest { filter: Some(filter.clone()), ..Default::default() };
        each_page(client, request, |page| {
            jobs.extend(page.into_iter().filter(is_named));
            true
        })
        .await?;
        Ok(choose_among(jobs, &filter.states, &words))
    }
}

/// Targets a whole job, including all its tasks.
fn whole(job: v1::Job) -> (v1::Job, Target) {
    let target = Target::Job(JobRef::from_id(job.id));
    (job, target)
}

/// `words` and `states` are the requested filters, if any.
fn choose_among(jobs: Vec<v1::Job>, states: &[String], words: &[JobSelector]) -> ResolvedJobs {
    let chosen = jobs.into_iter().filter_map(|job| target(&job, states, words).map(|target| (job, target)));
    let mut chosen: Vec<(v1::Job, Target)> = chosen.collect();
    let is_whole = |(job, target): &&(v1::Job, Target)| job.array.is_some() && matches!(target, Target::Job(_));
    let arrays: BTreeSet<u64> = chosen.iter().filter(is_whole).map(|(job, _)| job.id).collect();
    // Tasks go with their array.
    chosen.retain(|(job, _)| !arrays.contains(&job.array_job_id));
    let mut found = ResolvedJobs::default();
    found.choose(chosen);
    found
}

/// What a listed job stands for. An array runs while one of its tasks does, and these are listed by themselves. So an array
/// stands for tasks that wait, unless all of it is meant.
fn target(job: &v1::Job, states: &[String], words: &[JobSelector]) -> Option<Target> {
    let array = JobRef::from_id(job.id);
    let is_named = words.is_empty() || words.iter().any(|word| word.indexes().is_none() && word.has(job));
    // The whole array would include its reruns, which may run.
    let may_have_reruns = job.array.is_some_and(|it| it.failed + it.timed_out + it.cancelled + it.skipped > 0);
    let is_all_pending = job.state == JobState::Pending && !may_have_reruns;
    if job.array.is_none() || is_named && (states.is_empty() || is_all_pending) {
        return Some(Target::Job(array));
    }
    let mut ranges = array::unstarted(job);
    if !is_named {
        let its = words.iter().filter(|word| word.ids().first == job.id);
        let mut named: Vec<v1::IndexRange> = its.filter_map(JobSelector::indexes).flatten().collect();
        named.sort_unstable_by_key(|range| range.first);
        array::join(&mut named);
        ranges = array::intersection(&named, &ranges);
    }
    let waits = !ranges.is_empty() && (states.is_empty() || states.iter().any(|state| *state == JobState::Pending));
    waits.then_some(Target::Tasks(Tasks { array, ranges }))
}

/// The jobs with these ids that are no tasks of arrays, in their order.
async fn span(client: &Client, (first, last): (u64, u64), ended: bool) -> Result<Vec<v1::Job>, Failure> {
    let filter = v1::JobFilter { ids: vec![v1::IdRange { first, last }], whole: true, ..Default::default() };
    let request = v1::ListJobsRequest { by_id: true, ended, filter: Some(filter), ..Default::default() };
    let mut jobs: BTreeMap<u64, v1::Job> = BTreeMap::new();
    each_page(client, request, |page| {
        jobs.extend(page.into_iter().map(|job| (job.id, job)));
        true
    })
    .await?;
    if !ended {
        return Ok(jobs.into_values().collect());
    }
    if last - first >= MAX_SPAN_LOOKUPS {
        return Err(Failure::usage(format!("{first}-{last} has more than {MAX_SPAN_LOOKUPS} ids"))
            .advise("use a smaller range"));
    }
    let mut next = first;
    while next <= last {
        let job = match jobs.get(&next) {
            Some(job) => job.clone(),
            None => match client.get_job(v1::GetJobRequest::of(next)).await {
                Ok(job) => job,
                Err(error) if error.reason() == proto::reason::NOT_FOUND.name => {
                    next += 1;
                    continue;
                }
                Err(error) => return Err(error.into()),
            },
        };
        // The tasks of an array have the ids behind its own.
        next += 1 + u64::from(job.array.map_or(0, |progress| progress.tasks));
        if job.array_job_id == 0 {
            jobs.insert(job.id, job);
        }
    }
    Ok(jobs.into_values().collect())
}

/// The refusal of a command that names no job, as when a variable is empty.
pub fn none_named() -> Failure {
    Failure::usage("no job was specified; check for an empty shell variable or $(...)")
        .advise("ares queue --me --all lists yours with their ids")
}

/// `40-45, 47, 17_[8-99] and 3 more`.
pub fn spans(names: &[String]) -> String {
    const MAX_SHOWN: usize = 12;
    /// Its first name, the ids if it has any, and the number of names.
    type Span<'a> = (&'a str, Option<(u64, u64)>, usize);
    let mut spans: Vec<Span> = Vec::new();
    for name in names {
        let id = name.parse::<u64>().ok();
        match (spans.last_mut(), id) {
            (Some((_, Some((_, last)), count)), Some(id)) if last.checked_add(1) == Some(id) => {
                *last = id;
                *count += 1;
            }
            _ => spans.push((name.as_str(), id.map(|id| (id, id)), 1)),
        }
    }
    let one = |(name, ids, _): &Span| match ids {
        Some((first, last)) if first < last => format!("{first}-{last}"),
        _ => (*name).to_owned(),
    };
    let shown = spans.iter().take(MAX_SHOWN).map(one).collect::<Vec<_>>().join(", ");
    match spans.iter().skip(MAX_SHOWN).map(|(.., count)| count).sum::<usize>() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(id: u64, state: &str) -> v1::Job {
        v1::Job { id, user: "ann".into(), state: state.into(), ..Default::default() }
    }

    /// 17 has started five of its ten tasks.
    fn sweep() -> Vec<v1::Job> {
        let array = v1::Array { ranges: vec![v1::IndexRange { first: 0, last: 9 }], throttle: 0 };
        let progress = v1::ArrayProgress { tasks: 10, left: 5, next_index: 5, open: 2, ..Default::default() };
        let spec = v1::JobSpec { array: Some(array), ..Default::default() };
        let whole = v1::Job { spec: Some(spec), array: Some(progress), ..job(17, "RUNNING") };
        let task =
            |index: u32, state| v1::Job { array_job_id: 17, array_index: index, ..job(18 + u64::from(index), state) };
        vec![task(3, "RUNNING"), task(4, "PENDING"), whole, job(40, "PENDING")]
    }

    #[test]
    fn a_state_filter_selects_matching_tasks_instead_of_the_whole_array() {
        let chosen = |states: &[&str]| {
            let states: Vec<String> = states.iter().map(|state| (*state).to_owned()).collect();
            // As the cluster's answer has them.
            let mut jobs = sweep();
            jobs.retain(|job| states.is_empty() || states.contains(&job.state) || job.array.is_some());
            let found = choose_among(jobs, &states, &[]);
            let name = |target: &Target| match target {
                Target::Job(job) => job.to_string(),
                Target::Tasks(tasks) => tasks.to_string(),
            };
            found.targets.iter().map(name).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(chosen(&[]), "17 40", "its tasks go with it");
        assert_eq!(chosen(&["RUNNING"]), "21", "the task that runs, and nothing that waits");
        assert_eq!(chosen(&["PENDING"]), "22 17_5-9 40");
    }

    #[test]
    fn many_jobs_are_summarized_as_ranges() {
        let names = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(spans(&names("40 41 42 44 17_[8-99] 45")), "40-42, 44, 17_[8-99], 45");
        let odd: Vec<String> = (0..30).map(|nth| (2 * nth).to_string()).collect();
        assert!(spans(&odd).ends_with("20, 22 and 18 more"), "{}", spans(&odd));
        let mut found = ResolvedJobs::default();
        assert_eq!((found.summary(), found.left_out()), (None, None));
        found.choose(sweep().into_iter().map(whole).collect());
        found.others = [("bob".to_owned(), 3)].into();
        assert_eq!(found.summary().as_deref(), Some("4 jobs of ann: 17 (whole array), 17_3, 17_4, 40"));
        assert!(found.left_out().is_some_and(|hint| hint.starts_with("Skipped 3 jobs of bob.")));
    }
}
