//! The verbs that change jobs: `ares cancel`, `hold`, `release` and `requeue`. Each job is tried; the exit code is the first
//! failure's.

use std::pin::pin;
use std::process::ExitCode;

use futures::{StreamExt, stream};
use proto::{Client, v1};
use vocabulary::Verdict;

use super::holds::Review;
use crate::array;
use crate::connect::calls::{kill, known};
use crate::connect::{client, runtime};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::output::humanize::{counted, to_come};
use crate::output::{self, Format};
use crate::selectors::{JobRef, Jobs, Motive, Target, TaskAction, Tasks, bulk};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    pub(super) jobs: Jobs,
    /// Why, for the job's user: shown by `ares why` and `ares show`, in its log and in its mail. If an operator holds a
    /// job with a reason, only an operator can release it
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) reason: Option<String>,
}

#[derive(Debug, clap::Args)]
pub struct ReleaseArgs {
    #[command(flatten)]
    jobs: Jobs,
}

pub fn release(ReleaseArgs { jobs }: ReleaseArgs, global: Global) -> Outcome {
    run(Args { jobs, reason: None }, Verb::Release, global)
}

/// Shown below the help of `ares cancel`.
pub const AFTER_HELP: &str = "\
The filters are the same as for `ares queue`, which you can use to preview the
selection. They match only your own jobs unless you pass --user.

EXAMPLES:
  ares cancel 17 18
  ares cancel 17_50-99               # cancel tasks 50 to 99 of array 17
  ares cancel 40-60                  # cancel your jobs with IDs from 40 to 60
  ares cancel --signal USR1 17       # send a signal without cancelling
  ares cancel --signal KILL 17       # cancel without a grace period
  ares cancel --me                   # cancel all your jobs
  ares cancel --state pending -n 'eval*'  # cancel your pending jobs with matching names";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Cancel,
    /// Cancel without a grace period.
    Kill,
    Hold,
    Release,
    Requeue,
}

/// The changed jobs by ID, and tasks that may not be jobs yet.
#[derive(Debug, Default)]
struct ChangedJobs {
    jobs: Vec<u64>,
    tasks: Vec<String>,
}

impl ChangedJobs {
    fn of(all: Vec<Self>) -> Self {
        let mut jobs: Vec<u64> = all.iter().flat_map(|done| &done.jobs).copied().collect();
        jobs.sort_unstable();
        Self { jobs, tasks: all.into_iter().flat_map(|done| done.tasks).collect() }
    }
}

impl Verb {
    /// The key of the changed jobs in JSON.
    fn done(self) -> &'static str {
        match self {
            Verb::Cancel | Verb::Kill => "cancelled",
            Verb::Hold => "held",
            Verb::Release => "released",
            Verb::Requeue => "requeued",
        }
    }

    /// `None` for a cancel.
    fn steer(self) -> Option<TaskAction> {
        match self {
            Verb::Cancel | Verb::Kill => None,
            Verb::Hold => Some(TaskAction::Hold),
            Verb::Release => Some(TaskAction::Release),
            Verb::Requeue => Some(TaskAction::Requeue),
        }
    }

    /// The result message for tasks changed by range.
    fn tasks_result(self) -> &'static str {
        match self {
            Verb::Cancel => "are being cancelled",
            Verb::Kill => "are being killed",
            Verb::Hold => "do not start until they are released",
            Verb::Release => "may start",
            Verb::Requeue => "have not started, and keep their places in the queue",
        }
    }

    fn name(self) -> &'static str {
        match self {
            Verb::Cancel | Verb::Kill => "cancel",
            Verb::Hold => "hold",
            Verb::Release => "release",
            Verb::Requeue => "requeue",
        }
    }

    /// Before many jobs are changed: `Cancelling 12 jobs of ann: 40-51.`
    fn begin(self) -> &'static str {
        match self {
            Verb::Cancel => "Cancelling",
            Verb::Kill => "Killing",
            Verb::Hold => "Holding",
            Verb::Release => "Releasing",
            Verb::Requeue => "Requeueing",
        }
    }

    /// The summary after a bulk change.
    fn result_message(self, jobs: usize) -> String {
        let what = match (self, jobs) {
            (Verb::Cancel, 1) => "is being cancelled",
            (Verb::Cancel, _) => "are being cancelled",
            (Verb::Kill, 1) => "is being killed",
            (Verb::Kill, _) => "are being killed",
            (Verb::Hold, 1) => "does not start until it is released",
            (Verb::Hold, _) => "do not start until they are released",
            (Verb::Release, _) => "may start",
            (Verb::Requeue, 1) => "goes back to its place in the queue",
            (Verb::Requeue, _) => "go back to their places in the queue",
        };
        format!("{} {what}.", counted(u32::try_from(jobs).unwrap_or(u32::MAX), "job"))
    }

    /// The refusal, with the command that does what the user meant.
    fn refused(self, job: JobRef, failure: Failure) -> Failure {
        if failure.reason == proto::reason::ALREADY_ENDED.name {
            return failure.advise(match self {
                Verb::Cancel | Verb::Kill => format!("see ares show {job} for its result"),
                _ => format!("ares resubmit {job} runs it again"),
            });
        }
        if failure.reason == proto::reason::ROLE_NEEDED.name && self == Verb::Release {
            return failure.advise(format!("see ares why {job} for the reason"));
        }
        if failure.reason == proto::reason::NOT_OWNER.name {
            return Failure { message: failure.message.replacen("the job", &format!("job {job}"), 1), ..failure };
        }
        match job.array().filter(|_| failure.reason == proto::reason::CONFLICT.name) {
            Some(array) => failure.advise(format!("use ares {} {array} to apply this to the whole array", self.name())),
            None => failure,
        }
    }

    /// `job` is the display name; `waits` explains why a released job cannot start yet.
    fn tell(self, job: &str, waits: Option<String>) {
        let what = match (self, waits) {
            (Verb::Cancel, _) => "is being cancelled".to_owned(),
            (Verb::Kill, _) => "is being killed".to_owned(),
            (Verb::Hold, _) => "does not start until it is released; anything already running continues".to_owned(),
            (Verb::Release, Some(waits)) => waits,
            (Verb::Release, None) => "may start".to_owned(),
            (Verb::Requeue, _) => "goes back to its place in the queue".to_owned(),
        };
        eprintln!("Job {job} {what}.");
    }
}

pub fn run(args: Args, verb: Verb, global: Global) -> Outcome {
    let client = client(&global)?;
    runtime()?.block_on(async {
        let motive = &Motive { reason: args.reason.clone().unwrap_or_default(), as_operator: false };
        let found = args.jobs.find(&client, false).await?;
        found.refuse_home_array(&global)?;
        found.left_out().iter().for_each(|others| eprintln!("{others}"));
        if found.targets.is_empty() {
            eprintln!("{}", args.jobs.none_found());
        }
        let summary = found.summary();
        let Review { targets, reasons, kept } = match verb {
            Verb::Release => Review::of(&client, found.targets, summary.is_some()).await,
            _ => Review { targets: found.targets, ..Review::default() },
        };
        let is_all_kept = targets.is_empty() && !kept.is_empty();
        let (done, code) = match summary {
            Some(jobs) => {
                eprintln!("{} {jobs}.", verb.begin());
                let (all, code) = bulk::change(targets, |target| change(&client, verb, motive, target)).await;
                eprintln!("{}", verb.result_message(all.len()));
                (ChangedJobs::of(all), code)
            }
            None => {
                let mut work =
                    Work { client: &client, verb, motive, done: ChangedJobs::default(), code: ExitCode::SUCCESS };
                work.each(targets).await;
                (work.done, work.code)
            }
        };
        if !done.jobs.is_empty() || !done.tasks.is_empty() {
            reasons.iter().for_each(|reason| eprintln!("The reason for the hold was \"{reason}\"."));
        }
        kept.iter().for_each(|sentence| eprintln!("{sentence}"));
        match global.output {
            Format::Json | Format::Jsonl => {
                let mut document = serde_json::json!({ verb.done(): done.jobs });
                if !done.tasks.is_empty() {
                    document[format!("{}_tasks", verb.done())] = done.tasks.into();
                }
                output::json(&document);
            }
            Format::Name => {
                done.jobs.iter().for_each(|id| println!("{id}"));
                done.tasks.iter().for_each(|some| println!("{some}"));
            }
            Format::Table => {}
        }
        Ok(if is_all_kept { ExitCode::from(crate::exit::CONFLICT) } else { code })
    })
}

/// Changes one target of a bulk operation.
async fn change(client: &Client, verb: Verb, motive: &Motive, target: Target) -> Result<ChangedJobs, Failure> {
    let mut done = ChangedJobs::default();
    let jobs = match target {
        Target::Job(job) => vec![job],
        Target::Tasks(some) => {
            let (changed, jobs) = change_tasks(client, verb, motive, some).await?;
            done.tasks.extend(changed.as_ref().map(Tasks::to_string));
            jobs
        }
    };
    for job in jobs {
        let seen = steer(client, verb, motive, Seen::read(client, verb, job).await?, true).await?;
        if verb == Verb::Release {
            // It warns of a job that may run twice.
            why_it_waits(client, &seen).await;
        }
        done.jobs.push(seen.job_id);
    }
    Ok(done)
}

/// Returns the tasks that were changed by their ranges, and the jobs that are still to change.
async fn change_tasks(
    client: &Client,
    verb: Verb,
    motive: &Motive,
    some: Tasks,
) -> Result<(Option<Tasks>, Vec<JobRef>), Failure> {
    match verb.steer() {
        Some(how) => some.steer(client, how, motive).await,
        None if verb == Verb::Kill => {
            some.kill(client, &motive.reason).await.map(|()| (Some(some.clone()), Vec::new()))
        }
        None => some.cancel(client, &motive.reason).await.map(|()| (Some(some.clone()), Vec::new())),
    }
}

/// Jobs that the user named one by one: each has its own message.
struct Work<'a> {
    client: &'a Client,
    verb: Verb,
    motive: &'a Motive,
    done: ChangedJobs,
    code: ExitCode,
}

impl Work<'_> {
    async fn each(&mut self, targets: Vec<Target>) {
        let mut jobs = Vec::new();
        for target in targets {
            match target {
                Target::Job(job) => jobs.push(job),
                Target::Tasks(some) => {
                    self.jobs(std::mem::take(&mut jobs)).await;
                    jobs = self.tasks(some).await;
                }
            }
        }
        self.jobs(jobs).await;
    }

    /// Returns the jobs that are still to change.
    async fn tasks(&mut self, some: Tasks) -> Vec<JobRef> {
        let (changed, jobs) = change_tasks(self.client, self.verb, self.motive, some).await.unwrap_or_else(|failure| {
            self.report(failure);
            (None, Vec::new())
        });
        if let Some(changed) = changed {
            eprintln!("Tasks {changed} {}.", self.verb.tasks_result());
            self.done.tasks.push(changed.to_string());
        }
        jobs
    }

    /// Changes them in the order given, which decides what starts first. What is only read about them is read side by side,
    /// since a script may name thousands.
    async fn jobs(&mut self, jobs: Vec<JobRef>) {
        let Self { client, verb, motive, .. } = *self;
        let seen = stream::iter(jobs).map(|job| Seen::read(client, verb, job)).buffered(bulk::MAX_CONCURRENT);
        let changed = seen.then(|seen| async move { steer(client, verb, motive, seen?, false).await });
        let changes = changed.map(|seen| async move {
            let seen = seen?;
            let waits = if verb == Verb::Release { why_it_waits(client, &seen).await } else { None };
            Ok((seen.job_id, name(client, seen.job).await, waits))
        });
        let mut changes = pin!(changes.buffered(bulk::MAX_CONCURRENT));
        while let Some(changed) = changes.next().await {
            match changed {
                Ok((job_id, name, waits)) => {
                    verb.tell(&name, waits);
                    self.done.jobs.push(job_id);
                }
                Err(failure) => self.report(failure),
            }
        }
    }

    fn report(&mut self, failure: Failure) {
        let reported = failure.report();
        if self.code == ExitCode::SUCCESS {
            self.code = reported;
        }
    }
}

/// The job as the reply names it. `ares queue -o name` lists tasks by ids of their own: `329 (task 1 of array 328)`.
async fn name(client: &Client, job: JobRef) -> String {
    if job.array().is_some() {
        return job.to_string();
    }
    let request = v1::GetJobRequest { job_id: job.number(), read: v1::ReadMode::Stale.into(), with_reruns: false };
    let task = client.get_job(request).await.ok().as_ref().and_then(array::task);
    task.map_or_else(|| job.to_string(), |task| format!("{job} ({task})"))
}

/// After a restore, an attempt that the backup doesn't know may still run on a node whose agent has not come back.
fn warn_after_restore(job: JobRef, before: &v1::Job) {
    if before.restore_hold() == v1::RestoreHold::Unreported {
        eprintln!(
            "Job {job} may run twice: it could still be running on a node that has not reconnected since the \
             restore. Left on hold, it would start automatically once that is ruled out."
        );
    }
}

/// When a job with `--begin` may start, if that is still to come.
fn begins(job: &v1::Job, now: i64) -> Option<String> {
    let begin = job.spec.as_ref().map_or(0, |spec| spec.begin_unix_ms);
    (begin > now).then(|| to_come(begin, now))
}

/// The error for requeuing a job whose attempt is already ending with verdict `ending`.
fn ends_already(job: JobRef, ending: &str, failure: Failure) -> Failure {
    let (what, then) = match Verdict::parse(ending) {
        Verdict::Cancelled => ("is being cancelled", format!("once it has ended, ares resubmit {job} runs it again")),
        Verdict::Preempted | Verdict::Lost => ("is being requeued", format!("see ares show {job} for its state")),
        _ => ("is ending", format!("see ares show {job} for details")),
    };
    Failure { message: format!("job {job} {what}"), ..failure }.advise(then)
}

/// Explains why a released job cannot start yet, from its state `before` and `after` the release.
fn still_waits(job: JobRef, before: &v1::Job, after: &v1::Job) -> Option<String> {
    if after.restore_hold() == v1::RestoreHold::Unconfirmed {
        return Some(format!("is released, but stays {} with ares backup confirm", after.reason));
    }
    if after.restore_hold() == v1::RestoreHold::Unreported {
        let then = format!(
            "If nothing from before the restore is still running, run ares release {job} again to end that hold now"
        );
        return Some(format!("is released, but stays {}. {then}", after.reason));
    }
    warn_after_restore(job, before);
    begins(before, jiff::Timestamp::now().as_millisecond()).map(|begins| format!("may start at {begins} or later"))
}

/// A job that is about to be changed.
struct Seen {
    job: JobRef,
    job_id: u64,
    /// Only for a release.
    before: v1::Job,
}

impl Seen {
    async fn read(client: &Client, verb: Verb, job: JobRef) -> Result<Self, Failure> {
        let job_id = job.resolve(client).await?;
        let before = if verb == Verb::Release { look(client, job_id).await } else { v1::Job::default() };
        Ok(Self { job, job_id, before })
    }
}

async fn look(client: &Client, job_id: u64) -> v1::Job {
    client.get_job(v1::GetJobRequest::of_sweep(job_id)).await.unwrap_or_default()
}

async fn steer(client: &Client, verb: Verb, motive: &Motive, seen: Seen, is_bulk: bool) -> Result<Seen, Failure> {
    let Seen { job, job_id, ref before } = seen;
    if is_bulk && lacks_checkpoint(before) {
        let failure = Failure::new(crate::exit::CONFLICT, format!("job {job} has no reachable copy of its checkpoint"));
        return Err(failure.advise(format!("see ares why {job}, and release it by its ID")));
    }
    if is_bulk && before.has_unsaved_files {
        let failure =
            Failure::new(crate::exit::CONFLICT, format!("job {job} would lose the files that were not saved"));
        return Err(failure.advise(format!("see ares why {job}, and release it by its ID")));
    }
    let steer = motive.request(job_id);
    let v1::SteerJobRequest { request_id, user, reason, .. } = steer.clone();
    let done = match verb {
        Verb::Cancel => client.cancel_job(v1::CancelJobRequest { request_id, job_id, user, reason }).await.map(drop),
        Verb::Kill => kill(client, job_id, Vec::new(), user, reason).await,
        Verb::Hold => client.hold_job(steer).await.map(drop),
        Verb::Release => client.release_job(steer).await.map(drop),
        Verb::Requeue => client.requeue_job(steer).await.map(drop),
    };
    match done {
        Ok(()) => Ok(seen),
        Err(error) if error.reason() == proto::reason::ALREADY_DECIDED.name => {
            Err(ends_already(job, &look(client, job_id).await.ending, error.into()))
        }
        Err(error) => Err(verb.refused(job, known(error, job_id))),
    }
}

/// What to say of a released job instead of that it may start.
async fn why_it_waits(client: &Client, Seen { job, job_id, before }: &Seen) -> Option<String> {
    let after = look(client, *job_id).await;
    if lacks_checkpoint(&after) {
        Some(format!("still waits for its checkpoint; see ares why {job}"))
    } else if lacks_checkpoint(before) && after.id == *job_id && after.checkpoint_snapshots.is_empty() {
        Some("starts over without its checkpoint".to_owned())
    } else if before.has_unsaved_files && after.id == *job_id && !after.has_unsaved_files {
        Some("may start, without the files that were not saved".to_owned())
    } else {
        still_waits(*job, before, &after)
    }
}

/// Whether the job waits, and none of its managed checkpoints can be restored. A release may then start it over.
fn lacks_checkpoint(job: &v1::Job) -> bool {
    job.token == 0 && job.result.is_none() && job.checkpoint_snapshots.iter().map(|it| it.copies).max() == Some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_reports_a_begin_time_that_is_still_in_the_future() {
        let spec = v1::JobSpec { begin_unix_ms: 3_600_000, ..Default::default() };
        let job = v1::Job { spec: Some(spec), ..Default::default() };
        assert!(begins(&job, 0).is_some_and(|begins| begins.ends_with("(in 60 min)") || begins.ends_with("(in 1 h)")));
        assert_eq!(begins(&job, 3_600_000), None);
    }

    #[test]
    fn many_jobs_are_summarized_in_one_sentence() {
        assert_eq!(Verb::Cancel.result_message(1), "1 job is being cancelled.");
        assert_eq!(Verb::Hold.result_message(12), "12 jobs do not start until they are released.");
        assert_eq!(Verb::Requeue.result_message(0), "0 jobs go back to their places in the queue.");
        let tasks = ChangedJobs { jobs: Vec::new(), tasks: vec!["17_5-9".to_owned()] };
        let all = ChangedJobs::of(vec![
            ChangedJobs { jobs: vec![22], ..ChangedJobs::default() },
            tasks,
            ChangedJobs { jobs: vec![9], ..ChangedJobs::default() },
        ]);
        assert_eq!((all.jobs, all.tasks), (vec![9, 22], vec!["17_5-9".to_owned()]));
    }

    #[test]
    fn an_ending_job_is_reported_with_its_name_and_verdict() {
        let job: JobRef = "17_5".parse().expect("a task");
        for (ending, wanted) in [
            ("CANCELLED", "job 17_5 is being cancelled"),
            ("PREEMPTED", "job 17_5 is being requeued"),
            ("TIMED_OUT", "job 17_5 is ending"),
        ] {
            assert_eq!(ends_already(job, ending, Failure::new(crate::exit::CONFLICT, "lease 7")).message, wanted);
        }
    }
}
