//! `ares update`: changes the time limit of jobs that wait or run, the place and the needs of those that wait, and how many
//! tasks of an array run at a time. Each job is tried; the exit code is the first failure's.

use std::process::ExitCode;

use api_model::request::update::Field;
use proto::{Client, v1};
use serde_json::json;
use vocabulary::Cause;
use vocabulary::JobState;

use crate::connect::calls::known;
use crate::connect::feature_level::require_level_of;
use crate::connect::{client, run_time, runtime, user};
use crate::exit::{Failure, Outcome};
use crate::global::Global;
use crate::job::changes::NewOptions;
use crate::job::submission::explain_refusal;
use crate::messages::accepted::print_warning;
use crate::messages::resources::{describe_shape, each_rank};
use crate::output::humanize::{counted, limited, span};
use crate::output::{self, Format};
use crate::requirements::Needs;
use crate::selectors::{JobRef, Jobs, Target, advice_to_update_unstarted, bulk};
use crate::values::{change_ms, pairs, with_unit_ms};

#[derive(Debug, clap::Args)]
#[command(mut_arg("state", |state| state.short(None)))]
#[command(after_help = "\
In a secure cluster, only operators can extend a running job's time limit,
because other jobs are planned around it.

--name, --label, --tenant and --nodelist select jobs. To change these, use
--set-name, --set-label, --set-tenant and --set-nodelist. An empty value, as in
--exclude '', clears a list, a time or a reservation.

EXAMPLES:
  ares update 17 --time-limit 4h
  ares update 17 --time-limit +30m         # add half an hour
  ares update 17 --gpus 4 --mem 64G        # the job keeps its place in the queue
  ares update 17 --nodes 2 --begin now     # start it now, on two nodes
  ares update 17 --set-tenant vision       # charge it to another tenant
  ares update 17 --after none              # remove its dependencies
  ares update 17 --array-limit 8           # run at most 8 tasks at once
  ares update --name 'eval*' --nice 5      # update your jobs with matching names")]
pub struct Args {
    #[command(flatten)]
    jobs: Jobs,
    #[command(flatten)]
    to: Changes,
    #[command(flatten)]
    needs: Needs,
    #[command(flatten)]
    options: NewOptions,
}

const SELECTORS: &str = "--name, --label, --tenant and --nodelist select jobs; --set-tenant and the like change them";

#[derive(Debug, Default, PartialEq, clap::Args)]
struct Changes {
    /// Maximum run time per attempt, measured from its start, such as 90s, 30m or 4h, or `none`; +30m and -30m change
    /// the current limit. For an array, applies to tasks that have not started
    #[arg(long, short = 't', value_name = "TIME", allow_hyphen_values = true)]
    time_limit: Option<String>,
    /// Job priority; higher values are scheduled first
    #[arg(long, short = 'p', allow_negative_numbers = true, value_name = "N")]
    priority: Option<i32>,
    /// Priority class; higher classes are scheduled first (see `ares priority list`)
    #[arg(long, value_name = "NAME", conflicts_with = "priority")]
    priority_class: Option<String>,
    /// Order among jobs of equal priority, from -10000 to 10000; lower values are scheduled first
    #[arg(long, allow_negative_numbers = true, value_name = "N")]
    nice: Option<i32>,
    /// For operators: put the job ahead of all tenants' jobs, except those within a guarantee. It preempts nothing.
    /// --top=false takes that back
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    top: Option<bool>,
    /// Maximum number of array tasks running at once (like % in --array), or `none`; lowering it does not stop running
    /// tasks
    #[arg(long, value_name = "N", value_parser = array_limit)]
    array_limit: Option<u32>,
    /// Rename the job
    #[arg(long, value_name = "NAME")]
    set_name: Option<String>,
    /// Add or change a label; an empty value removes it
    #[arg(long, value_name = "NAME=VALUE")]
    set_label: Vec<String>,
}

/// 0 = none.
fn array_limit(text: &str) -> Result<u32, &'static str> {
    match text.trim_start_matches('%').parse() {
        _ if text == "none" => Ok(0),
        Ok(0) => Err("use none to remove the limit, or ares hold to stop starting tasks"),
        Ok(most) => Ok(most),
        Err(_) => Err("expected a number of tasks, or none"),
    }
}

/// The wanted limit in ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Limit {
    /// 0 = none.
    To(u64),
    /// The cluster adds this to the current limit.
    By(i64),
}

impl Limit {
    fn parse(text: &str) -> Result<Self, Failure> {
        if text == "none" {
            return Ok(Limit::To(0));
        }
        match change_ms(text, |amount| with_unit_ms("--time-limit", amount))? {
            Some(change_ms) => Ok(Limit::By(change_ms)),
            None => with_unit_ms("--time-limit", text).map(Limit::To),
        }
    }
}

/// The values to set.
struct NewValues<'a> {
    limit: Option<Limit>,
    changes: &'a Changes,
    options: &'a NewOptions,
    /// What is the same for all jobs, in wire form.
    request: v1::UpdateJobRequest,
}

pub fn run(args: Args, global: Global) -> Outcome {
    if args.to == Changes::default() && args.needs == Needs::default() && args.options.0.is_empty() {
        return Err(Failure::usage("no change is given, such as --time-limit, --nice or --gpus").advise(SELECTORS));
    }
    let limit = args.to.time_limit.as_deref().map(Limit::parse).transpose()?;
    let client = client(&global)?;
    runtime()?.block_on(async {
        let found = args.jobs.find(&client, false).await?;
        found.refuse_home_array(&global)?;
        let request = common_request(&client, &args, limit).await?;
        let to = NewValues { limit, changes: &args.to, options: &args.options, request };
        found.left_out().iter().for_each(|others| eprintln!("{others}"));
        if found.targets.is_empty() {
            eprintln!("{}", args.jobs.none_found());
            if args.jobs.filters_listed_jobs() {
                eprintln!("{SELECTORS}.");
            }
        }
        let (done, code) = match found.summary() {
            Some(jobs) => {
                eprintln!("Changing {jobs}.");
                let (done, code) = bulk::change(found.targets, |target| change(&client, target, &to)).await;
                eprintln!("{} changed.", counted(u32::try_from(done.len()).unwrap_or(u32::MAX), "job"));
                (done.concat(), code)
            }
            None => each(&client, found.targets, &to).await,
        };
        match global.output {
            Format::Json | Format::Jsonl => output::json(&json!({ "updated": done })),
            Format::Name => done.iter().for_each(|id| println!("{id}")),
            Format::Table => {}
        }
        Ok(code)
    })
}

/// The request without its job, if the cluster's feature level allows it.
async fn common_request(client: &Client, args: &Args, limit: Option<Limit>) -> Result<v1::UpdateJobRequest, Failure> {
    let Changes { time_limit: _, priority, priority_class, nice, top, array_limit, set_name, set_label } = &args.to;
    let mut request = v1::UpdateJobRequest {
        user: user(),
        priority: *priority,
        priority_class: priority_class.clone(),
        nice: *nice,
        top: *top,
        array_limit: *array_limit,
        name: set_name.clone(),
        needs: args.needs.read(client).await?,
        ..Default::default()
    };
    match limit {
        Some(Limit::To(limit_ms)) => request.limit_ms = Some(limit_ms),
        Some(Limit::By(change_ms)) => request.limit_change_ms = change_ms,
        None => {}
    }
    if !set_label.is_empty() {
        request.needs.get_or_insert_default().labels = pairs("--set-label", set_label, |name| {
            Err(Failure::usage(format!("--set-label {name:?} has no value; use NAME=VALUE")))
        })?;
    }
    args.options.add_to(client, &mut request).await?;
    require_level_of(client, &request).await?;
    Ok(request)
}

/// Jobs that the user named one by one: each has its own message.
async fn each(client: &Client, targets: Vec<Target>, to: &NewValues<'_>) -> (Vec<u64>, ExitCode) {
    let (mut done, mut code) = (Vec::new(), ExitCode::SUCCESS);
    for target in targets {
        let changed = async {
            for job in jobs(client, target).await? {
                done.push(update(client, job, to).await?);
                tell(client, job, to).await;
            }
            Ok::<_, Failure>(())
        };
        if let Err(failure) = changed.await {
            let reported = failure.report();
            code = if code == ExitCode::SUCCESS { reported } else { code };
        }
    }
    (done, code)
}

async fn change(client: &Client, target: Target, to: &NewValues<'_>) -> Result<Vec<u64>, Failure> {
    let mut done = Vec::new();
    for job in jobs(client, target).await? {
        done.push(update(client, job, to).await?);
    }
    Ok(done)
}

async fn jobs(client: &Client, target: Target) -> Result<Vec<JobRef>, Failure> {
    match target {
        Target::Job(job) => Ok(vec![job]),
        Target::Tasks(some) => some.jobs(client).await,
    }
}

/// Returns the job's id.
async fn update(client: &Client, job: JobRef, to: &NewValues<'_>) -> Result<u64, Failure> {
    if let Some(array) = job.array().filter(|_| to.changes.array_limit.is_some()) {
        let advice = format!("use ares update {array} --array-limit");
        return Err(Failure::usage(format!("{job} is a task, but the limit applies to the whole array")).advise(advice));
    }
    let job_id = job.resolve(client).await?;
    let request = v1::UpdateJobRequest { request_id: proto::request_id(), job_id, ..to.request.clone() };
    let reply = client.update_job(request).await.map_err(|error| {
        // With options, a node or a device may be what was not found.
        let is_ambiguous = !to.options.0.is_empty() && error.reason() == proto::reason::NOT_FOUND.name;
        if is_ambiguous { explain_refusal(error) } else { refusal(job, job_id, error) }
    })?;
    print_warning("WARNING", &reply.warning);
    Ok(job_id)
}

/// Reports the job's new values. The update has succeeded even if these calls fail.
async fn tell(client: &Client, job: JobRef, to: &NewValues<'_>) {
    let Ok(job_id) = job.resolve(client).await else { return };
    let Ok(mut now) = client.get_job(v1::GetJobRequest::of_sweep(job_id)).await else { return };
    // The first array of a sweep may have ended, and then keeps its values.
    if let Some(rerun) = api_model::sweep::reruns(&now).iter().rfind(|it| !JobState::parse(&it.state).has_ended()) {
        let Ok(rerun) = client.get_job(v1::GetJobRequest::of(rerun.job_id)).await else { return };
        now = rerun;
    }
    if let Some(spec) = &now.spec {
        asks(job, spec, to).iter().for_each(|line| eprintln!("{line}"));
    }
    // Another tenant may bring a default time limit or priority class.
    let has_moved = to.options.value(Field::Tenant).is_some();
    if to.limit.is_some() || to.options.value(Field::Partition).is_some() || has_moved {
        let ran = run_time::attempt_times(client, &now).await.filter(|_| now.token != 0);
        eprintln!("{}", time_limit_message(job, &now, ran.map(|ran| ran.run_ms)));
    }
    match to.changes.top {
        Some(true) => eprintln!("Job {job} is at the top of the queue now, behind only jobs within a guarantee."),
        Some(false) => eprintln!("Job {job} has its usual place in the queue now."),
        None => {}
    }
    if let Some(most) = to.changes.array_limit {
        eprintln!("{}", at_a_time(job, most, now.array.map_or(0, |progress| progress.open)));
    }
    if to.changes.priority.is_some() || to.changes.priority_class.is_some() || to.changes.nice.is_some() || has_moved {
        eprintln!("{}", place(job, &now.spec.unwrap_or_default()));
    }
}

/// Describes the requirements and options that have changed.
fn asks(name: JobRef, spec: &v1::JobSpec, to: &NewValues<'_>) -> Vec<String> {
    let new = to.request.needs.clone().unwrap_or_default();
    let shape = spec.shape.clone().unwrap_or_default();
    let resources = v1::NewNeeds { constraint: None, parents: None, labels: Default::default(), ..new.clone() };
    let is_reshaped = resources != v1::NewNeeds::default() || to.options.value(Field::Nodes).is_some();
    let others = to.options.0.iter().filter(|(option, _)| ![Field::Nodes, Field::Partition].contains(&option.field));
    let others = others.map(|(option, value)| (option.flag, value));
    let renamed = to.changes.set_name.iter().map(|name| ("--set-name", name));
    let labelled = to.changes.set_label.iter().map(|label| ("--set-label", label));
    let described = |(flag, value): (&str, &String)| format!("{} {value:?}", flag[2..].trim_start_matches("set-"));
    let others: Vec<String> = others.chain(renamed).chain(labelled).map(described).collect();
    let after: Vec<String> = spec.after.iter().map(crate::output::humanize::parent).collect();
    let lines = [
        is_reshaped.then(|| format!("now requests {}; per rank: {}", describe_shape(&shape), each_rank(&shape))),
        to.options
            .value(Field::Partition)
            .map(|_| format!("is in partition {} now", spec.listed_partitions().join(","))),
        new.constraint.as_ref().map(|_| match shape.constraint.as_str() {
            "" => "has no constraint now".to_owned(),
            constraint => format!("has the constraint {constraint} now"),
        }),
        new.parents.as_ref().map(|_| match after.is_empty() {
            true => "no longer has dependencies".to_owned(),
            false => format!("starts after {} now", after.join(", ")),
        }),
        (!others.is_empty()).then(|| format!("now has {}", others.join(", "))),
    ];
    let kind = if spec.array.is_some() { "Each pending task of array" } else { "Job" };
    lines.into_iter().flatten().map(|line| format!("{kind} {name} {line}.")).collect()
}

/// `open`: the array's tasks that have started and not ended.
fn at_a_time(name: JobRef, most: u32, open: u32) -> String {
    let more = if open > most { format!("; the {open} already started will continue") } else { String::new() };
    match most {
        0 => format!("Array {name} no longer limits how many tasks run at a time."),
        _ => format!("Array {name} runs at most {} at a time now{more}.", counted(most, "task")),
    }
}

fn place(name: JobRef, spec: &v1::JobSpec) -> String {
    let class = if spec.priority_class.is_empty() { String::new() } else { format!(" ({})", spec.priority_class) };
    let nice = if spec.nice == 0 { String::new() } else { format!(", nice {}", spec.nice) };
    format!("Job {name} has priority {}{class}{nice} now.", spec.priority)
}

fn refusal(job: JobRef, job_id: u64, error: proto::Error) -> Failure {
    if error.reason() == proto::reason::NOT_FOUND.name {
        return known(error, job_id);
    }
    let failure = explain_refusal(error);
    match (failure.cause.as_deref(), job.array()) {
        (Some(Cause::JobRunning), _) => {
            failure.advise(format!("run ares hold {job} and ares requeue {job} first, to stop it and keep it pending"))
        }
        (None, Some(array)) if failure.reason == proto::reason::CONFLICT.name => {
            failure.advise(advice_to_update_unstarted(array, &job))
        }
        _ => failure,
    }
}

/// `ran_ms`: how long the current attempt has run.
fn time_limit_message(name: JobRef, job: &v1::Job, ran_ms: Option<i64>) -> String {
    let limit_ms = job.spec.as_ref().map_or(0, |spec| spec.limit_ms);
    let limit = limited(limit_ms);
    if job.array.is_some() {
        let limit = limit.map_or_else(|| "no time limit".to_owned(), |limit| format!("a time limit of {limit}"));
        return format!("Tasks of array {name} that start from now on have {limit}; running tasks are unchanged.");
    }
    let Some(limit) = limit else { return format!("Job {name} has no time limit now.") };
    let left_ms = ran_ms.map(|ran_ms| i64::try_from(limit_ms).unwrap_or(i64::MAX).saturating_sub(ran_ms));
    let left = left_ms.map(|left_ms| format!(", of which {} is left", span(left_ms))).unwrap_or_default();
    format!("The time limit of job {name} is {limit} now{left}.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::CONFLICT;

    #[test]
    fn a_sign_makes_a_time_limit_relative() {
        let parsed = ["+30m", "-30m", "30m", "none"].map(|text| Limit::parse(text).ok());
        assert_eq!(parsed, [Limit::By(1_800_000), Limit::By(-1_800_000), Limit::To(1_800_000), Limit::To(0)].map(Some));
        for wrong in ["+", "-", "+soon", "+-30m", "--nice", "-30"] {
            assert!(Limit::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_time_limit_below_the_elapsed_time_is_rejected_with_a_hint() {
        let error = proto::Error::Refused {
            reason: proto::reason::CONFLICT.name.to_owned(),
            code: tonic::Code::FailedPrecondition,
            message: "limit_ms is 4000, the job has run for 7200000".to_owned(),
            retry_after: None,
            metadata: Cause::LimitElapsed { limit_ms: 4_000, elapsed_ms: 7_200_000 }.metadata(),
        };
        let failure = refusal("17_5".parse().expect("a task"), 23, error);
        assert_eq!(failure.message, "--time-limit is 4 s, the job has run for 2 h");
        assert!(failure.code == CONFLICT && failure.advice.contains("-t +30m to extend"), "{}", failure.advice);
    }

    #[test]
    fn the_priority_message_names_every_ordering_field() {
        let spec = v1::JobSpec { priority: 5, nice: -3, priority_class: "urgent".into(), ..Default::default() };
        let name: JobRef = "7".parse().expect("an id");
        assert_eq!(place(name, &spec), "Job 7 has priority 5 (urgent), nice -3 now.");
        assert_eq!(place(name, &v1::JobSpec::default()), "Job 7 has priority 0 now.");
    }

    #[test]
    fn the_time_limit_message_includes_a_running_jobs_remaining_time() {
        let name: JobRef = "7".parse().expect("an id");
        let job =
            |limit_ms| v1::Job { spec: Some(v1::JobSpec { limit_ms, ..Default::default() }), ..Default::default() };
        for (limit_ms, ran_ms, wanted) in [
            (0, Some(5), "Job 7 has no time limit now."),
            (7_200_000, None, "The time limit of job 7 is 2 h now."),
            (7_200_000, Some(3_600_000), "The time limit of job 7 is 2 h now, of which 1 h is left."),
        ] {
            assert_eq!(time_limit_message(name, &job(limit_ms), ran_ms), wanted);
        }
    }
}
