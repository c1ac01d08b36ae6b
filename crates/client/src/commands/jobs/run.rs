//! `ares run`: submits a job, streams its output, and exits with its code.

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use proto::{Client, v1};
use vocabulary::JobState;

use crate::agents::forward::{Forwards, Location};
use crate::agents::source::OutputSelector;
use crate::agents::steps::{self, SessionEnd};
use crate::agents::{files, input, logs};
use crate::connect::calls::cancel;
use crate::connect::follow::{Follower, until_ended};
use crate::connect::{client, runtime, user};
use crate::exit::{self, Failure, Outcome};
use crate::global::Global;
use crate::job::directory;
use crate::job::submission::{add_umask_and_trace, explain_refusal};
use crate::job::{JobArgs, checks, pins};
use crate::job_sources::args::RunArgs;
use crate::lint;
use crate::messages::accepted::print_warning;
use crate::messages::attempts::could_not_start;
use crate::messages::outcome::{failed_rank, report_job_end};
use crate::output::humanize::limited;
use crate::process::signals::Signals;
use crate::process::terminal::{self, Console};
use crate::user_text::stdin::{is_piped, is_waiting};

/// An unreachable node must not hold up the exit.
const ADVICE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the user sees of the job.
#[derive(Clone, Copy, Default)]
pub struct View {
    quiet: bool,
    all_ranks: bool,
}

pub fn run(mut args: RunArgs, global: Global) -> Outcome {
    args.job.has_terminal = args.pty;
    let mut spec = args.job.cluster_spec(0, &global)?;
    if args.pty {
        terminal::demand()?;
        let body = spec.body.get_or_insert_default();
        body.terminal = true;
        terminal::describe(&mut body.env);
    }
    if let Some(failure) = no_array(&spec) {
        return Err(failure.advise("use ares submit with the same options, then ares logs -f last to follow all tasks"));
    }
    complete(&args.job, &mut spec)?;
    let client = client(&global)?;
    runtime()?.block_on(async {
        args.job.resolve_with_cluster(&client, &mut spec).await?;
        let signals = if args.pty { Signals::with_terminal()? } else { Signals::listen()? };
        let view = View { quiet: args.quiet, all_ranks: args.all_ranks };
        let forwards = Forwards::bind(&args.forward, Location::Unplaced, None).await?;
        submit_and_stream(&client, spec, &global, (signals, view), forwards).await
    })
}

/// Connects the job to this command's input, and checks it.
pub fn complete(job: &JobArgs, spec: &mut v1::JobSpec) -> Result<(), Failure> {
    let may_leave = spec.abroad.is_some();
    if may_leave && is_waiting() {
        return Err(Failure::usage("piped input cannot reach a job that may run in another cluster")
            .advise("send it as a file with --upload, or add </dev/null"));
    }
    spec.body.get_or_insert_default().input = !may_leave && is_piped();
    checks::complete(job, spec)
}

/// The refusal of an array, by the option that made it.
pub fn no_array(spec: &v1::JobSpec) -> Option<Failure> {
    let attached = spec.body.as_ref().and_then(|body| body.attached.as_ref());
    let option = match attached.filter(|attached| !attached.items.is_empty()) {
        Some(attached) if attached.json_items => "--from-json",
        Some(_) => "--each-line",
        None => "--array",
    };
    spec.array
        .is_some()
        .then(|| Failure::usage(format!("{option} creates a job array, but this command runs a single job")))
}

/// `--stderr /dev/stderr` names the job's own stderr on its node, so it has no effect.
fn one_output(spec: &mut v1::JobSpec) -> Option<&'static str> {
    let attached = spec.body.as_mut()?.attached.as_mut()?;
    let is_own = |path: &String| ["", "/dev/stdout", "/dev/stderr"].contains(&path.as_str());
    if !is_own(&attached.stdout) || !is_own(&attached.stderr) {
        return None;
    }
    attached.stdout.clear();
    (std::mem::take(&mut attached.stderr) == "/dev/stderr").then_some(
        "--stderr /dev/stderr has no effect: a job's stderr is merged into its stdout. Use --stderr FILE to \
         separate them.",
    )
}

/// Streams the output until the job has ended. The first Ctrl-C or SIGTERM cancels the job and waits for its end; the
/// second one exits at once.
pub async fn submit_and_stream(
    client: &Client,
    mut spec: v1::JobSpec,
    global: &Global,
    (mut signals, view): (Signals, View),
    forwards: Forwards,
) -> Outcome {
    one_output(&mut spec).iter().for_each(|slip| eprintln!("{slip}"));
    add_umask_and_trace(&mut spec);
    let body = spec.body.clone().unwrap_or_default();
    let (has_input, directory_note) = (body.input, directory::describe(&body));
    let quiet = view.quiet;
    let limit = limited(spec.limit_ms).map(|limit| format!(", with a time limit of {limit}")).unwrap_or_default();
    let mut request = v1::SubmitJobRequest::new(spec.clone(), user());
    tokio::select! {
        biased;
        captured = pins::capture(client, request.job.get_or_insert_default(), &request.request_id) => captured?,
        code = signals.next() => return Err(Failure::new(code, "interrupted before the job was submitted")),
    }
    let reply = signals.outlast(client.submit_job(request)).await?.map_err(explain_refusal)?;
    let job_id = reply.job_id;
    if !quiet {
        let keys = if body.terminal {
            " It ends if this terminal closes; press Ctrl-] three times to detach."
        } else if !signals.has_terminal() && io::stderr().is_terminal() {
            " Ctrl-C cancels it; closing the terminal does not."
        } else {
            ""
        };
        eprintln!("Job {job_id} submitted{limit}. {directory_note}{keys}");
        if body.parent.is_some() {
            eprintln!("Its results will not appear here: get them with ares fetch {job_id}.");
        }
    }
    print_warning("WARNING", &reply.warning);
    crate::job::mail::no_program_warning(&reply, &spec).iter().for_each(|warning| eprintln!("{warning}"));
    if !quiet {
        lint::program::local_program_hint(&spec).iter().for_each(|hint| eprintln!("{hint}"));
    }
    let follower = Follower::new(client, global).answered();
    forwards.describe(job_id).filter(|_| !quiet).for_each(|line| eprintln!("{line}"));
    let following = async {
        let following = forwards.during(&follower, job_id, 0, follow(&follower, job_id, view, body.terminal));
        if has_input { input::pass_on(client, job_id, following).await } else { following.await }
    };
    tokio::pin!(following);
    let code = tokio::select! {
        ended = &mut following => return ended,
        code = signals.next() => code,
    };
    terminal::give_back();
    eprintln!("Interrupted: cancelling job {job_id}. Press Ctrl-C again to exit without waiting.");
    cancel(client, job_id, user()).await?;
    tokio::select! {
        ended = following => {
            ended?;
        }
        _ = signals.next() => {}
    }
    Ok(ExitCode::from(code))
}

/// Follows the job to its end. If not all of its output could be read, the command does not exit with 0. `is_typed`: it has
/// this terminal.
async fn follow(follower: &Follower, job_id: u64, view: View, is_typed: bool) -> Outcome {
    let quiet = view.quiet;
    let all_ranks = !is_typed && (view.all_ranks || io::stdout().is_terminal());
    let which = OutputSelector { follow: true, is_own: true, say_where: !quiet, all_ranks, ..Default::default() };
    let streamed = match is_typed {
        true => match steps::on_terminal(follower, job_id, which, &mut Console::new(true, None)).await {
            Ok(Some(SessionEnd::Stopped(code))) => {
                cancel(&follower.client, job_id, user()).await?;
                return Ok(ExitCode::from(code));
            }
            Ok(Some(left)) => return left.outcome(job_id, which.rank),
            streamed => streamed.map(drop),
        },
        false => logs::stream_job(follower, job_id, which, None).await,
    };
    let job = until_ended(follower, job_id, true).await?;
    // An attempt that could not start has no output, and the job's end says why.
    let started = job.attempts.last().and_then(could_not_start).is_none();
    let lost = streamed.err().filter(|_| started);
    if let Some(failure) = &lost {
        eprintln!("The output of job {job_id} is incomplete: {}.", failure.message);
    }
    if let Some(rank) = failed_rank(&job) {
        // If this fails, `ares logs` gives the reason.
        let _ = logs::show_end(follower, &job, rank).await;
    }
    // A shell ends with the code of its last command.
    let has_exited = |result: &v1::Result| {
        let is_code = result.has_exit && result.exit.as_ref().is_some_and(|exit| exit.signal == 0);
        is_typed && started && is_code && result.outcome == JobState::Failed && result.cause.is_empty()
    };
    if !quiet || job.result.as_ref().is_none_or(|result| result.outcome != JobState::Succeeded && !has_exited(result)) {
        report_job_end(&job);
    }
    if !quiet && started {
        advice(follower, &job).await.iter().for_each(|advice| eprintln!("{}.", exit::sentence(advice)));
        files::artifacts_hint(follower, &job).await.iter().for_each(|left| eprintln!("{left}"));
    }
    Ok(ExitCode::from(match exit::of_job(&job) {
        0 if lost.is_some() => exit::IO_ERROR,
        code => code,
    }))
}

/// What `ares why` advises for a failed job, if it knows the cause.
async fn advice(follower: &Follower, job: &v1::Job) -> Option<String> {
    // A lack of memory is reported with the job's end.
    job.result.as_ref().filter(|result| result.outcome == JobState::Failed && result.cause.is_empty())?;
    let diagnosis = tokio::time::timeout(ADVICE_TIMEOUT, super::why::diagnose(&follower.client, job));
    let diagnosis = diagnosis.await.ok()?.ok()??;
    diagnosis.last_error.or(diagnosis.first_error)?.advice
}
