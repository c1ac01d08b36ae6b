//! `ares resubmit`: runs jobs again that have ended, or of an array the tasks that failed. Each becomes a new job with a new
//! id, which names the old one.

mod order;
mod overrides;

use std::collections::BTreeSet;
use std::process::ExitCode;

use api_model::sweep::{Sweep, reruns};
use api_model::tasks;
use proto::named::id_of;
use proto::{Client, v1};
use serde_json::json;
use vocabulary::JobState;

use crate::array::{MAX_RANGES, indexes, intersection, join};
use crate::connect::calls::{own_tasks_that_ended, tasks_that_ended};
use crate::connect::{client, runtime, shown_user, user};
use crate::exit::{CONFLICT, Failure, Outcome};
use crate::global::Global;
use crate::job::submission::explain_refusal;
use crate::messages::accepted::print_warning;
use crate::messages::failed_tasks::FailureKind;
use crate::output::humanize::counted;
use crate::output::{self, Format};
use crate::process::interrupt_message::InterruptMessage;
use crate::selectors::{JobRef, JobSelector, ResolvedJobs, Target, Tasks, job_with_reruns};
use crate::values::{size_mib, with_unit_ms};
use order::{Parent, ResubmittedJob};
use overrides::Overrides;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The job options of ares submit override those of the old job, and a command after -- replaces its command. Everything else is kept, including its variables. The new job continues from the old one's directory, unless that job succeeded or you change what it computes; --resume continues anyway. A job with --persist also continues after a success. For such a job, or one with a recorded checkpoint, a change to what it computes needs --resume or --afresh. It keeps only its dependencies on jobs that have not ended or are resubmitted with it.

EXAMPLES:
  ares resubmit 16 --time-limit 8h       # resume job 16 with more time
  ares resubmit 16 --afresh -e LR=0.01   # start over with one variable changed
  ares resubmit 16 --resume -e EPOCHS=20 # train a finished job for longer
  ares resubmit --failed 17              # rerun the failed tasks of array 17
  ares resubmit --failed 17 --mem 64GiB  # the same, with more memory per process
  ares resubmit 17_3 --resume -- CMD     # continue task 3 as an ordinary job
  ares resubmit 17_3 17_8-9              # rerun tasks 3, 8 and 9 of array 17
  ares resubmit --failed $(ares history --me --since 1d --state failed -o name)")]
pub struct Args {
    /// Job IDs (17), array tasks (17_5, 17_50-99 or 17_1,5,7-9), a range of your jobs (40-60), `last` for your
    /// latest job, or names of your jobs
    #[arg(value_name = "JOB")]
    jobs: Vec<JobSelector>,
    /// Resubmit only unsuccessful jobs and tasks, excluding cancelled ones
    #[arg(long)]
    failed: bool,
    /// Resubmit only cancelled jobs and tasks; combine with --failed for both
    #[arg(long)]
    cancelled: bool,
    /// New time limit, such as 90m or 4h, or `none`
    #[arg(long, short = 't', value_name = "TIME")]
    time_limit: Option<String>,
    /// New amount of memory per process, such as 16GiB
    #[arg(long, value_name = "SIZE")]
    mem: Option<String>,
    /// Start from scratch, ignoring the original job's checkpoint
    #[arg(long)]
    afresh: bool,
    /// Continue from the original job's checkpoint even if it succeeded or you change what it computes; fails if there is none
    #[arg(long, conflicts_with = "afresh")]
    resume: bool,
    /// Submit nothing: show when and where each job would start
    #[arg(long)]
    dry_run: bool,
    /// Name this request, so that repeating it returns the same jobs
    #[arg(long, value_name = "ID")]
    request_id: Option<String>,
    #[command(flatten)]
    overrides: Overrides,
}

/// A finished job and, for an array, the tasks to resubmit.
#[derive(Debug, PartialEq)]
pub struct OriginalJob {
    id: u64,
    tasks: Vec<v1::IndexRange>,
    /// One task was named by itself, and becomes an ordinary job.
    is_lone: bool,
}

/// What one word of the command line stands for.
struct ResolvedSelector {
    old: OriginalJob,
    /// The tasks among it that succeeded, if it names a whole array.
    succeeded: u32,
}

impl ResolvedSelector {
    fn alone(old: OriginalJob) -> Self {
        Self { old, succeeded: 0 }
    }
}

/// The text of `--request-id`, from which each new job's request ID follows.
struct RequestKey {
    user: String,
    text: String,
}

impl RequestKey {
    /// For this part of the tasks of the `original`.
    fn id(&self, original: u64, part: usize) -> uuid::Uuid {
        id_of(&self.user, &format!("{}/{original}/{part}", self.text))
    }

    /// Whether a command with this key has made the request, which resubmitted `original` in at most `parts`.
    fn has_made(&self, request_id: &str, original: u64, parts: usize) -> bool {
        (0..parts).any(|part| self.id(original, part).to_string() == request_id)
    }
}

/// Overrides for the new jobs.
#[derive(Clone, Copy)]
struct Changes<'a> {
    overrides: &'a Overrides,
    key: Option<&'a RequestKey>,
    limit_ms: Option<u64>,
    mem_mib_per_rank: Option<u64>,
    afresh: bool,
    resume: bool,
}

impl Changes<'_> {
    /// The specification of the job that reruns `original`.
    async fn spec(&self, client: &Client, original: &OriginalJob, is_dry_run: bool) -> Result<v1::JobSpec, Failure> {
        let job = client.get_job(v1::GetJobRequest::of(original.id)).await?;
        let mut old = job.spec.unwrap_or_default();
        if self.replaces_item(original)
            && let Some(attached) = old.body.as_mut().and_then(|body| body.attached.as_mut())
        {
            attached.items.clear();
            attached.json_items = false;
        }
        old.limit_ms = self.limit_ms.unwrap_or(old.limit_ms);
        if let Some(mem_mib) = self.mem_mib_per_rank {
            old.shape.get_or_insert_default().mem_mib_per_rank = mem_mib;
        }
        self.overrides.apply(client, old, is_dry_run).await
    }

    /// A lone task runs a new command as it is given. Its item would override that command's arguments.
    fn replaces_item(&self, original: &OriginalJob) -> bool {
        original.is_lone && !self.overrides.command.is_empty()
    }
}

pub fn run(mut args: Args, global: Global) -> Outcome {
    // In `ares resubmit -- 17` the words are jobs, not a command.
    if args.jobs.is_empty() {
        let words = std::mem::take(&mut args.overrides.command);
        args.jobs = words.iter().map(|word| word.parse()).collect::<Result<_, _>>().unwrap_or_default();
    }
    args.overrides.prepare()?;
    let (overrides, request_id) = (&args.overrides, args.request_id.as_deref());
    request_id.map(crate::job::request_id::parse).transpose()?;
    let limit_ms = args.time_limit.as_deref().map(|text| match text {
        "none" => Ok(0),
        text => with_unit_ms("--time-limit", text),
    });
    let mem_mib_per_rank = args.mem.as_deref().map(|text| size_mib("--mem", text)).transpose()?;
    let changes = Changes {
        overrides,
        key: None,
        limit_ms: limit_ms.transpose()?,
        mem_mib_per_rank,
        afresh: args.afresh,
        resume: args.resume,
    };
    let flags = [(args.failed, FailureKind::Failed), (args.cancelled, FailureKind::Cancelled)];
    let outcomes: Vec<JobState> =
        flags.into_iter().filter(|(is_set, _)| *is_set).flat_map(|(_, ended)| ended.outcomes()).copied().collect();
    let client = client(&global)?;
    runtime()?.block_on(async {
        let key = match request_id {
            Some(text) => Some(RequestKey { user: shown_user(&client).await?, text: text.to_owned() }),
            None => None,
        };
        let changes = Changes { key: key.as_ref(), ..changes };
        let found = ResolvedJobs::named(&client, &args.jobs, true).await?;
        found.refuse_home_array(&global)?;
        found.left_out().iter().for_each(|others| eprintln!("{others}"));
        let (mut olds, mut code) = (Vec::new(), ExitCode::SUCCESS);
        let mut note = |failure: Failure| {
            let reported = failure.report();
            code = if code == ExitCode::SUCCESS { reported } else { code };
        };
        let (mut named, mut in_part) = (Vec::new(), BTreeSet::new());
        for target in found.targets {
            match select(&client, target, &outcomes, changes.key, &mut in_part).await {
                Ok(old) => named.extend(old),
                Err(failure) => note(failure),
            }
        }
        for ResolvedSelector { old, succeeded } in named {
            let (id, tasks) = (old.id, counted(succeeded, "task"));
            if succeeded > 0 && in_part.contains(&id) {
                // Lists of jobs have an array beside its tasks.
                eprintln!("Both array {id} and some of its tasks were given: only those tasks are resubmitted.");
                continue;
            }
            if succeeded > 0 {
                eprintln!(
                    "Resubmitting all of array {id}, including {tasks} that succeeded. Use --failed to skip those."
                );
            }
            add(&mut olds, old);
        }
        if args.dry_run {
            for old in &olds {
                let mut spec = changes.spec(&client, old, true).await?;
                api_model::request::pins::drop_pending(&mut spec);
                let request = v1::SubmitJobRequest::new(spec, user());
                super::submit::preview(&client.preview_job(request).await.map_err(explain_refusal)?, global.output);
            }
            return Ok(code);
        }
        let (mut left, mut news) = (Vec::new(), Vec::new());
        for old in &olds {
            match order::parents(&client, old.id, overrides.has("after")).await {
                Ok(parents) => left.push((old, parents)),
                Err(failure) => note(failure),
            }
        }
        while let Some((old, parents)) = order::next(&mut left) {
            let submitted = async {
                let after = waits(old, &parents, &olds, &news)?;
                submit(&client, old, &after, changes, global.output).await
            };
            let submitted = submitted.await;
            match submitted {
                Ok(new) => {
                    tell_of_others(old, &parents, &olds);
                    news.extend(new);
                }
                Err(failure) => note(failure),
            }
        }
        let done: Vec<u64> = news.iter().map(|new| new.id).collect();
        if olds.is_empty() && code == ExitCode::SUCCESS {
            let what = match (args.failed, args.cancelled) {
                (true, _) => "failed",
                (false, true) => "was cancelled",
                (false, false) => "has ended",
            };
            eprintln!("None of these jobs {what}: nothing to resubmit.");
        }
        if matches!(global.output, Format::Json | Format::Jsonl) {
            output::json(&json!({ "submitted": done }));
        }
        Ok(code)
    })
}

/// Tasks of one array become one new array.
fn add(olds: &mut Vec<OriginalJob>, old: OriginalJob) {
    match olds.iter_mut().find(|known| known.id == old.id) {
        Some(known) => {
            known.tasks.extend(old.tasks);
            known.tasks.sort_unstable_by_key(|range| range.first);
            join(&mut known.tasks);
            known.is_lone &= old.is_lone && tasks::count(&known.tasks) == 1;
        }
        None => olds.push(old),
    }
}

/// The parts of the target that have one of the outcomes; an empty list accepts any. If the target is some tasks of an
/// array, the array is added to `in_part`.
async fn select(
    client: &Client,
    target: Target,
    outcomes: &[JobState<'_>],
    key: Option<&RequestKey>,
    in_part: &mut BTreeSet<u64>,
) -> Result<Vec<ResolvedSelector>, Failure> {
    let job = match target {
        Target::Tasks(some) => return select_tasks(client, some, outcomes, key, in_part).await,
        Target::Job(job) => job,
    };
    let found = job_with_reruns(client, job.resolve(client).await?).await?;
    if found.array.is_some() {
        return select_in_sweep(client, found, outcomes, key).await;
    }
    let Some(result) = &found.result else {
        return Err(Failure::new(CONFLICT, format!("job {job} has not ended: it is {}", found.state))
            .advise(format!("move it with ares requeue {job}, or start another job with ares submit")));
    };
    let mut old = OriginalJob { id: found.id, tasks: Vec::new(), is_lone: false };
    if found.array_job_id != 0 {
        in_part.insert(found.array_job_id);
        let tasks = vec![v1::IndexRange { first: found.array_index, last: found.array_index }];
        old = OriginalJob { id: found.array_job_id, tasks, is_lone: true };
    }
    let is_meant = outcomes.is_empty() || outcomes.contains(&JobState::parse(&result.outcome));
    Ok(if is_meant { vec![ResolvedSelector::alone(old)] } else { Vec::new() })
}

/// With outcomes, each task goes on from the job that stands for it. Without, the array itself is repeated.
async fn select_in_sweep(
    client: &Client,
    array: v1::Job,
    outcomes: &[JobState<'_>],
    key: Option<&RequestKey>,
) -> Result<Vec<ResolvedSelector>, Failure> {
    let id = array.id;
    if array.result.is_none() {
        eprintln!("Array {id} is still running: tasks that end later are not included.");
    }
    if outcomes.is_empty() {
        let tasks = own_tasks_that_ended(client, id, &JobState::OUTCOMES).await?;
        let succeeded = array.array.map_or(0, |progress| progress.succeeded);
        let old = OriginalJob { id, tasks, is_lone: false };
        return Ok(if old.tasks.is_empty() { Vec::new() } else { vec![ResolvedSelector { old, succeeded }] });
    }
    let most_parts = reruns(&array).len();
    let is_own = |rerun: &v1::Rerun| key.is_some_and(|key| key.has_made(&rerun.request_id, rerun.again_of, most_parts));
    let parts = Sweep::new(array).parts_to_resubmit(&tasks_that_ended(client, id, outcomes).await?, is_own);
    let olds = parts.into_iter().map(|part| {
        let tasks = if part.is_lone_task { Vec::new() } else { part.indexes };
        OriginalJob { id: part.job_id, tasks, is_lone: false }
    });
    Ok(olds.map(ResolvedSelector::alone).collect())
}

async fn select_tasks(
    client: &Client,
    named: Tasks,
    outcomes: &[JobState<'_>],
    key: Option<&RequestKey>,
    in_part: &mut BTreeSet<u64>,
) -> Result<Vec<ResolvedSelector>, Failure> {
    let id = named.array.number();
    in_part.insert(id);
    // When a command is repeated, the rerun that it has made stands for its tasks.
    if let Some(key) = key {
        let array = client.get_job(v1::GetJobRequest::of(id)).await?;
        if key.has_made(&array.request_id, array.again_of, MAX_RANGES) {
            let old = OriginalJob { id: array.again_of, tasks: tasks::ranges(&array).to_vec(), is_lone: false };
            return Ok(vec![ResolvedSelector::alone(old)]);
        }
    }
    let ended = own_tasks_that_ended(client, id, or_all(outcomes)).await?;
    let tasks = intersection(&named.of_array(client).await?, &ended);
    if !tasks.is_empty() {
        return Ok(vec![ResolvedSelector::alone(OriginalJob { id, tasks, is_lone: false })]);
    }
    if outcomes.is_empty() {
        let advice = format!("see ares show {id} for details");
        return Err(Failure::new(CONFLICT, format!("{named} has not ended")).advise(advice));
    }
    Ok(Vec::new())
}

fn or_all<'a>(outcomes: &'a [JobState<'a>]) -> &'a [JobState<'a>] {
    if outcomes.is_empty() { &JobState::OUTCOMES } else { outcomes }
}

/// The new jobs that the one for `old` waits for.
fn waits(
    old: &OriginalJob,
    parents: &[Parent],
    olds: &[OriginalJob],
    news: &[ResubmittedJob],
) -> Result<Vec<v1::After>, Failure> {
    let mut after = Vec::new();
    let is_rerun = |parent: &Parent| olds.iter().any(|old| parent.is(old));
    let is_server = |parent: &Parent| parent.after.kind == api_model::request::Dependency::READY;
    // Naming one server replaces them all.
    let names_servers = parents.iter().any(|parent| is_server(parent) && is_rerun(parent));
    for parent in parents {
        if !is_rerun(parent) {
            if parent.is_awaited || names_servers && is_server(parent) {
                after.push(parent.after.clone());
            }
            continue;
        }
        let new = parent.among(news, &old.tasks);
        if new.is_empty() {
            let (id, parent) = (old.id, parent.after.job_id);
            return Err(Failure::new(
                CONFLICT,
                format!("job {id} was not resubmitted, because its dependency, job {parent}, was not"),
            )
            .advise(format!("use ares resubmit {id} to run it without the dependency")));
        }
        after.extend(new);
    }
    Ok(after)
}

/// Reports dependencies of the old job that are not resubmitted.
fn tell_of_others(old: &OriginalJob, parents: &[Parent], olds: &[OriginalJob]) {
    let others =
        parents.iter().filter(|parent| !parent.is_kept && !parent.is_awaited && !olds.iter().any(|old| parent.is(old)));
    let others: Vec<v1::After> = others.map(|parent| parent.after.clone()).collect();
    if !others.is_empty() {
        let what = if others.len() == parents.len() { "has no dependencies" } else { "has no other dependencies" };
        eprintln!(
            "It {what}, although job {} had --after {}: it waits only for jobs that have not ended or are \
             resubmitted with it.",
            old.id,
            order::format_dependencies(&others)
        );
    }
}

/// Returns the new jobs: an array has at most 64 ranges of indexes.
async fn submit(
    client: &Client,
    old: &OriginalJob,
    after: &[v1::After],
    changes: Changes<'_>,
    format: Format,
) -> Result<Vec<ResubmittedJob>, Failure> {
    let job_id = old.id;
    let Changes { limit_ms, mem_mib_per_rank, afresh, resume, overrides, key } = changes;
    let original = client.get_job(v1::GetJobRequest::of(job_id)).await?;
    let is_changed = !overrides.is_empty() || after.is_empty() && was_skipped_by_tasks(&original);
    let mut job = if is_changed { Some(Box::new(changes.spec(client, old, false).await?)) } else { None };
    let mut parts: Vec<&[v1::IndexRange]> = old.tasks.chunks(MAX_RANGES).collect();
    if parts.is_empty() {
        parts.push(&[]);
    }
    let lone_task = match old.tasks.first() {
        Some(range) if old.is_lone => Some(JobRef::from_id(job_id).task(range.first).resolve(client).await?),
        _ => None,
    };
    let mut new = Vec::new();
    for (part, ranges) in parts.into_iter().enumerate() {
        let request_id = key.map_or_else(proto::request_id, |key| key.id(job_id, part).as_bytes().to_vec().into());
        if let Some(job) = &mut job {
            crate::job::pins::capture(client, job, &request_id).await?;
        }
        let request = v1::ResubmitJobRequest {
            request_id,
            job_id: lone_task.unwrap_or(job_id),
            user: user(),
            ranges: if old.is_lone { Vec::new() } else { ranges.to_vec() },
            limit_ms,
            mem_mib_per_rank,
            after: after.to_vec(),
            afresh,
            resume,
            job: job.clone(),
            is_new_job: false,
        };
        let _words = InterruptMessage::install(&format!(
            "ares: interrupted; job {job_id} may have been resubmitted. Check with ares queue --me."
        ));
        let reply = client.resubmit_job(request).await.map_err(explain_refusal)?;
        // At once, so that no id is lost if a later call fails.
        eprintln!("{}", resubmitted_message(&reply, job_id, ranges));
        goes_on(&reply, !ranges.is_empty() && !reply.is_lone_task, resume)
            .iter()
            .for_each(|message| eprintln!("{message}"));
        print_warning("WARNING", &reply.warning);
        if !after.is_empty() {
            eprintln!("It keeps its dependencies: --after {}.", order::format_dependencies(after));
        }
        if !matches!(format, Format::Json | Format::Jsonl) {
            println!("{}", reply.job_id);
        }
        new.push(ResubmittedJob { of: job_id, id: reply.job_id, tasks: ranges.to_vec(), is_lone: reply.is_lone_task });
    }
    let body = original.spec.and_then(|spec| spec.body).unwrap_or_default();
    if changes.replaces_item(old) && body.attached.is_some_and(|attached| !attached.items.is_empty()) {
        eprintln!("It runs your command without the task's arguments, and is no part of the sweep.");
    }
    if !overrides.has("upload") && body.upload.is_some() {
        eprintln!("It reuses the old upload of your files; --upload sends a new one.");
    }
    Ok(new)
}

/// Whether the job was skipped, and reads tasks of an array. Its inputs are then looked up again, to find their reruns.
fn was_skipped_by_tasks(job: &v1::Job) -> bool {
    let mut inputs = job.spec.iter().flat_map(|spec| &spec.body).flat_map(|body| &body.inputs);
    job.state == JobState::Skipped && inputs.any(|input| input.task.is_some())
}

fn resubmitted_message(reply: &v1::SubmitJobReply, old: u64, tasks: &[v1::IndexRange]) -> String {
    let new = reply.job_id;
    match tasks {
        [one] if reply.is_lone_task => format!("Job {new} runs task {} of array {old} again.", one.first),
        [] => format!("Job {new} runs job {old} again."),
        [one] if one.first == one.last => format!("Array {new} runs task {} of array {old} again.", one.first),
        some => format!("Array {new} runs tasks {} of array {old} again.", indexes(some)),
    }
}

/// The message about checkpoints that the new job inherits.
fn goes_on(reply: &v1::SubmitJobReply, is_array: bool, is_requested: bool) -> Option<String> {
    let (index, path) = reply.checkpoints.iter().min()?;
    // The path is `.` if the job persists its whole directory.
    let path = if path == "." { "its whole directory" } else { path };
    let what = match reply.checkpoints.len() {
        _ if !is_array => format!("It resumes from its checkpoint ({path})"),
        1 => format!("Task {index} resumes from its checkpoint ({path})"),
        count => format!("{count} tasks resume from their checkpoints, such as task {index} ({path})"),
    };
    Some(if is_requested { format!("{what}.") } else { format!("{what}; --afresh starts from the beginning.") })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: u32, last: u32) -> v1::IndexRange {
        v1::IndexRange { first, last }
    }

    #[test]
    fn tasks_of_one_array_become_one_array() {
        let mut olds = Vec::new();
        for (id, tasks) in [(17, vec![range(4, 5)]), (9, vec![]), (17, vec![range(1, 1), range(3, 4)])] {
            add(&mut olds, OriginalJob { id, tasks, is_lone: false });
        }
        let wanted = [
            OriginalJob { id: 17, tasks: vec![range(1, 1), range(3, 5)], is_lone: false },
            OriginalJob { id: 9, tasks: vec![], is_lone: false },
        ];
        assert_eq!(olds, wanted);
    }

    #[test]
    fn a_resubmission_is_reported_with_both_ids() {
        let reply = v1::SubmitJobReply { job_id: 99, ..Default::default() };
        assert_eq!(resubmitted_message(&reply, 17, &[]), "Job 99 runs job 17 again.");
        assert_eq!(resubmitted_message(&reply, 17, &[range(3, 3)]), "Array 99 runs task 3 of array 17 again.");
        assert_eq!(
            resubmitted_message(&reply, 17, &[range(3, 3), range(7, 9)]),
            "Array 99 runs tasks 3,7-9 of array 17 again."
        );
        assert_eq!(or_all(&[]), JobState::OUTCOMES);
    }
}
