//! `ares submit`: prints the id on stdout, everything else on stderr; with `--dry-run` tells what would happen to the
//! job.

use std::io::IsTerminal;
use std::process::ExitCode;

use api_model::request::defaults::RETRIES;
use api_model::request::pins::{drop_pending, has_pending};
use api_model::view;
use proto::{Client, v1};
use vocabulary::JobState;

use crate::connect::calls::read_mode;
use crate::connect::{client, runtime, user};
use crate::exit::{Failure, IO_ERROR, Outcome, TIMED_OUT, sentence};
use crate::global::Global;
use crate::job::checks;
use crate::job::notices::Accepted;
use crate::job::submission::{add_umask_and_trace, explain_refusal};
use crate::job::{JobArgs, pins, request_id, sweep};
use crate::job_sources::args::SubmitArgs;
use crate::messages::accepted::{is_blocked, print_warning, status};
use crate::messages::outcome;
use crate::messages::why::lines;
use crate::output::{self, Format};
use crate::process::interrupt_message::InterruptMessage;

pub fn run(mut args: SubmitArgs, global: Global) -> Outcome {
    args.job.is_dry_run = args.dry_run;
    let user = user();
    let named = args.request_id.as_deref().map(request_id::parse).transpose()?;
    let mut spec = args.job.cluster_spec(RETRIES, &global)?;
    checks::complete(&args.job, &mut spec)?;
    let client = client(&global)?;
    runtime()?.block_on(async {
        let request_id = proto::request_id().to_vec();
        let mut submission = Submission { client: &client, job: &args.job, request_id, is_named: false, user, spec };
        submission.adjust(named.filter(|_| !args.dry_run)).await?;
        if args.dry_run {
            drop_pending(&mut submission.spec);
            let why = client.preview_job(submission.request()).await.map_err(explain_refusal)?;
            return Ok(preview(&why, global.output));
        }
        if let Err(failure) = pins::capture(&client, &mut submission.spec, &submission.request_id).await {
            // In a repeated submission, `last` or a name may now stand for another job than the one that was pinned.
            let is_repeated = submission.is_named && failure.reason == proto::reason::REQUEST_MISMATCH.name;
            let first = if is_repeated { submission.repeated().await } else { None };
            return submission.report(&first.ok_or(failure)?, global.output).await;
        }
        let again = submission.again();
        let mut words = InterruptMessage::install(&format!(
            "ares: interrupted; the job may have been submitted. {}.",
            sentence(&again)
        ));
        let reply = submission.submit().await?;
        words.change(&format!("ares: interrupted; job {} was submitted.", reply.job_id));
        submission.report(&reply, global.output).await
    })
}

/// A job on its way to the cluster.
struct Submission<'a> {
    client: &'a Client,
    job: &'a JobArgs,
    request_id: Vec<u8>,
    /// Whether the user gave `--request-id`.
    is_named: bool,
    user: String,
    spec: v1::JobSpec,
}

impl Submission<'_> {
    /// Completes the job with what only the cluster knows.
    async fn adjust(&mut self, named: Option<request_id::RequestId>) -> Result<(), Failure> {
        if let Some(named) = named {
            self.request_id = named.resolve(self.client).await?.as_bytes().to_vec();
            self.is_named = true;
        }
        self.job.resolve_with_cluster(self.client, &mut self.spec).await?;
        add_umask_and_trace(&mut self.spec);
        Ok(())
    }

    fn request(&self) -> v1::SubmitJobRequest {
        let request_id = self.request_id.clone().into();
        v1::SubmitJobRequest { request_id, job: Some(Box::new(self.spec.clone())), user: self.user.clone() }
    }

    async fn submit(&self) -> Result<v1::SubmitJobReply, Failure> {
        let submitted = match self.client.submit_job(self.request()).await {
            Err(error) if self.is_named && error.reason() == proto::reason::REQUEST_MISMATCH.name => {
                self.repeated().await.ok_or(error)
            }
            submitted => submitted,
        };
        match submitted {
            Ok(reply) => Ok(reply),
            Err(error) => Err(self.refusal(error).await),
        }
    }

    /// The answer to the first submission of this name, if the same options made another description at that time.
    async fn repeated(&self) -> Option<v1::SubmitJobReply> {
        let first = request_id::submitted_spec(self.client, &self.request_id).await?;
        let then = self.job.as_first_submitted(first, self.spec.clone());
        if then == self.spec || has_pending(&then) {
            return None;
        }
        self.client.submit_job(v1::SubmitJobRequest { job: Some(Box::new(then)), ..self.request() }).await.ok()
    }

    /// Retry advice for a submission with an unknown outcome.
    fn again(&self) -> String {
        match self.is_named {
            true => "repeat the same command; it will not create a duplicate".to_owned(),
            false => {
                format!("repeat it with --request-id {} to avoid a duplicate", proto::request_text(&self.request_id))
            }
        }
    }

    /// The refusal, with what to do.
    async fn refusal(&self, error: proto::Error) -> Failure {
        let is_used = error.reason() == proto::reason::REQUEST_MISMATCH.name;
        let failure = explain_refusal(error);
        if failure.code == TIMED_OUT {
            return failure.advise(self.again());
        }
        if let Some(too_long) = self.spec.body.as_ref().and_then(|body| sweep::size_failure(body, &failure)) {
            return too_long;
        }
        let holder = match is_used {
            true => request_id::describe_conflict(self.client, &self.request_id, &self.spec).await,
            false => None,
        };
        match holder {
            Some(holder) => failure.advise(format!("{holder}: to submit a second job, use a new request id")),
            None => failure,
        }
    }

    /// Prints the accepted job's id, and what its user should know.
    async fn report(&self, reply: &v1::SubmitJobReply, format: Format) -> Outcome {
        let (job_id, body) = (reply.job_id, self.spec.body.clone().unwrap_or_default());
        let has_reader = std::io::stderr().is_terminal();
        let why = self.why(job_id, format, has_reader).await;
        let accepted =
            Accepted { job: self.job, spec: &self.spec, name: format!("job {job_id}"), sends_mail: reply.sends_mail };
        match format {
            Format::Json | Format::Jsonl => {
                let answer = view::to_json(view::Submitted::new(reply, &self.request_id, &body.cwd, why.as_ref()));
                tell(job_id, &output::document(&answer))?;
            }
            _ => {
                if reply.replayed {
                    eprintln!("This request id was submitted before; returning the existing job.");
                }
                tell(job_id, &job_id.to_string())?;
                if why.as_ref().is_some_and(|why| why.state == JobState::Skipped) {
                    let request = v1::GetJobRequest::of(job_id);
                    self.client.get_job(request).await.iter().for_each(outcome::report_job_end);
                    return Ok(ExitCode::SUCCESS);
                }
                if !reply.replayed {
                    let waits = self.spec.hold || self.spec.begin_unix_ms > 0 || !self.spec.after.is_empty();
                    accepted.print_summary(has_reader, waits || why.as_ref().is_some_and(is_blocked));
                }
                if has_reader {
                    eprintln!("{}", status(job_id, why.as_ref()));
                }
            }
        }
        print_warning("WARNING", &reply.warning);
        accepted.print_warnings();
        Ok(ExitCode::SUCCESS)
    }

    /// Users at a terminal and programs that read JSON also get the reason why the job waits. The id alone needs no
    /// second call.
    async fn why(&self, job_id: u64, format: Format, has_reader: bool) -> Option<v1::Why> {
        let is_wanted = match format {
            Format::Json | Format::Jsonl => true,
            // The job has already ended if a parent did not end as required.
            Format::Table => has_reader || !self.spec.after.is_empty(),
            Format::Name => false,
        };
        if !is_wanted {
            return None;
        }
        // The job is submitted, even if this call fails.
        self.client.why_job(v1::WhyJobRequest { job_id, read: read_mode(false) }).await.ok()
    }
}

/// Prints the response. The job is already accepted, so its ID is reported even if stdout fails.
fn tell(job_id: u64, answer: &str) -> Result<(), Failure> {
    output::try_data_line(answer).map_err(|error| {
        Failure::new(IO_ERROR, format!("Job {job_id} was submitted, but its id could not be printed: {error}"))
    })
}

pub(super) fn preview(why: &v1::Why, format: Format) -> ExitCode {
    match format {
        Format::Json | Format::Jsonl => output::json(&view::to_json(view::Why::new(why))),
        Format::Name => println!("{}", why.code),
        Format::Table => lines(why).iter().for_each(|line| println!("{line}")),
    }
    ExitCode::SUCCESS
}
