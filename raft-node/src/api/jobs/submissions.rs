//! Submissions, one or many in a call.

use std::future::ready;
use std::time::Duration;

use proto::{Failure, PATH_IN_HOME, error, reason, umask, v1};
use statemachine::apply::request_digest;
use statemachine::command::{Command, SubmitJob};
use statemachine::record::{Body, Node, Role, StoredReply};
use statemachine::text::utc;
use statemachine::{Cmd, JobId, NodeId, RequestId, State};
use tonic::Status;
use vocabulary::lease;

use crate::api::{Api, errors, requests};
use crate::auth::authenticate::Person;
use crate::auth::rbac::explain_rejection;
use crate::proposer::{ProposeError, ProposeResult};

/// Most submissions in one call.
const MAX_SUBMISSIONS: usize = 1_000;
const TAKEOVER_RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) fn command(id: RequestId, user: String, submit: SubmitJob) -> Cmd {
    Cmd { request: Some(id), actor: user, body: Command::SubmitJob(Box::new(submit)) }
}

/// Announces a maintenance that a new job would run into on every node that it may use.
fn maintenance_notice(state: &State, id: JobId) -> Option<String> {
    let mut maintenances = state.reservations.iter().map(|(_, it)| it).filter(|it| it.is_maintenance()).peekable();
    maintenances.peek()?;
    let job = &state.jobs.get(&id)?.value;
    let filter = job.node_filter();
    let user = state.user_name(job.user);
    let shape = &job.spec.shape;
    let may_use = |id: NodeId, node: &Node| {
        let has_gpus = shape.gpus_per_rank == 0 || node.gpus.iter().any(|gpu| shape.accepts(gpu.gpu_type));
        has_gpus && state.may_store(Some(&filter), user, id)
    };
    let maintenance = maintenances.find(|maintenance| {
        let left_ms = u64::try_from(maintenance.start_wall_ms - state.meta.wall_ms).unwrap_or(0);
        let ends_before = job.spec.limit_ms > 0 && job.spec.limit_ms.saturating_add(job.spec.kill_grace_ms) <= left_ms;
        let mut others = state.nodes.iter().filter(|(id, _)| !maintenance.nodes.contains(id));
        !ends_before && !others.any(|(id, node)| may_use(*id, &node.value))
    })?;
    let reason = if maintenance.reason.is_empty() { String::new() } else { format!(" ({})", maintenance.reason) };
    Some(format!(
        "the job's nodes are in maintenance{reason} from {} to {}: it starts earlier only with a time limit that ends first",
        utc(maintenance.start_wall_ms),
        utc(maintenance.end_wall_ms)
    ))
}

impl Api {
    pub(super) fn submission(&self, person: Option<&Person>, request: v1::SubmitJobRequest) -> Result<Cmd, Status> {
        let id = requests::request_id(&request.request_id)?;
        let user = requests::user(person, &request.user)?;
        let submit = self.new_job(&user, *request.job.unwrap_or_default())?;
        self.restricted(person, command(id, user, submit))
    }

    pub(super) async fn submit_one(
        &self,
        person: Option<&Person>,
        request: v1::SubmitJobRequest,
    ) -> Result<v1::SubmitJobReply, Status> {
        let submission = self.submission(person, request.clone())?;
        let warning = self.request_warning(person, &request);
        let reply = match self.submit(person, submission).await {
            Err(refusal) if Failure::from(refusal.clone()).reason == reason::REQUEST_MISMATCH.name => {
                let repeated = self.with_original_shell(request).await.ok_or(refusal)?;
                self.submit(person, self.submission(person, repeated)?).await
            }
            answer => answer,
        };
        Ok(with_warning(reply?, warning))
    }

    fn request_warning(&self, person: Option<&Person>, request: &v1::SubmitJobRequest) -> String {
        let (nice, lease_ms) = request.job.as_ref().map_or((0, 0), |job| (job.nice, job.lease_ttl_ms));
        self.submission_warning(person, nice, lease_ms)
    }

    /// The warnings about a job with this nice value and lease, which is 0 for the default; empty if there are none.
    pub(in crate::api) fn submission_warning(&self, person: Option<&Person>, nice: i32, lease_ms: u64) -> String {
        let (default_ms, nodes) = self.replica.with_state(|state| (state.meta.lease_ms(), state.nodes.len()));
        let too_short = lease::too_short(if lease_ms == 0 { default_ms } else { lease_ms }, nodes);
        let mut warnings = Vec::from_iter(too_short.map(|problem| format!("{problem} (--lease-ttl)")));
        warnings.extend(Some(self.nice_warning(person, nice)).filter(|warning| !warning.is_empty()));
        warnings.join("; ")
    }

    /// The warning for a caller whose nice value counts as 0; empty if it counts in full.
    pub(super) fn nice_warning(&self, person: Option<&Person>, nice: i32) -> String {
        let is_operator = person.is_some_and(|person| person.role >= Role::Operator);
        if nice >= 0 || !self.replica.with_state(|state| state.ignores_negative_nice(is_operator)) {
            return String::new();
        }
        format!("nice {nice} counts as 0, because this cluster sets max-priority")
    }

    /// The submission with the umask and PATH entries of the job that has its request id, if they differ. Clients add
    /// these unasked, so they do not identify a request: it may be repeated from another shell, or by another release.
    async fn with_original_shell(&self, mut request: v1::SubmitJobRequest) -> Option<v1::SubmitJobRequest> {
        let request_id = requests::request_id(&request.request_id).ok()?;
        let state = self.state_now();
        let StoredReply::Job(id) = state.requests.get(&request_id)?.reply else { return None };
        let (_, mut body) = self.read_with_repair(|| ready(self.records(&state, id))).await.ok()?;
        let env = &mut request.job.as_mut()?.body.as_mut()?.env;
        let mut differs = false;
        for name in [umask::VARIABLE, PATH_IN_HOME] {
            let original = body.env.remove_entry(name);
            differs |= env.remove_entry(name) != original;
            env.extend(original);
        }
        differs.then_some(request)
    }

    pub(super) async fn submit(
        &self,
        person: Option<&Person>,
        mut submission: Cmd,
    ) -> Result<v1::SubmitJobReply, Status> {
        self.check_takeover()?;
        let warning = self.prepare(person, &mut submission).await?;
        let reply = with_warning(self.submitted(person, self.replica.propose(submission).await)?, warning);
        let notice = self.replica.with_state(|state| maintenance_notice(state, JobId(reply.job_id)));
        Ok(with_warning(reply, notice.unwrap_or_default()))
    }

    /// Completes and checks a submission. Returns a warning, which may be empty.
    async fn prepare(&self, person: Option<&Person>, submission: &mut Cmd) -> Result<String, Status> {
        if let Command::SubmitJob(submit) = &mut submission.body {
            self.await_reruns(submit).await?;
        }
        self.check_before_proposing(person, submission).await
    }

    /// Makes the job wait for the sweeps of the arrays that it names.
    pub(super) async fn await_reruns(&self, submit: &mut SubmitJob) -> Result<(), Status> {
        if submit.spec.after().is_empty() {
            return Ok(());
        }
        let state = self.replica.state();
        // Boxed, to keep the future of a plain submission small.
        let rewritten = Box::pin(self.dependencies_with_reruns(&state, submit.spec.after(), &submit.body.inputs));
        let Some(parents) = rewritten.await? else { return Ok(()) };
        // A repeated request is the same one, although the sweep has moved on.
        if submit.request_digest.is_none() && state.is_at_latest_level() {
            submit.request_digest = Some(request_digest(&state, &Command::SubmitJob(Box::new(submit.clone()))));
        }
        submit.spec.terms.get_or_insert_default().after = parents;
        Ok(())
    }

    /// The checks of a submission or a deployment that `apply` does not make. Returns a warning, which may be empty.
    pub(in crate::api) async fn check_before_proposing(
        &self,
        person: Option<&Person>,
        cmd: &Cmd,
    ) -> Result<String, Status> {
        self.check_files(person, cmd).await?;
        Ok(self.check_feasible(cmd).await?.unwrap_or_default())
    }

    fn check_takeover(&self) -> Result<(), Status> {
        if self.board.context().is_some_and(|context| context.is_taking_over()) {
            let message = "a new leader is renewing the leases of running jobs";
            return Err(error::retry_later(reason::BUSY, message, TAKEOVER_RETRY_DELAY));
        }
        Ok(())
    }

    /// Checks what `apply` cannot see: the stored upload, and the sources of inputs. A repeated request is exempt.
    async fn check_files(&self, person: Option<&Person>, submission: &Cmd) -> Result<(), Status> {
        let Body { upload, inputs, .. } = match &submission.body {
            Command::SubmitJob(submit) => &submit.body,
            Command::DeployService(deploy) => &deploy.template.body,
            _ => return Ok(()),
        };
        let is_known = |id| self.replica.with_state(|state| state.requests.get(&id).is_some());
        if upload.is_none() && inputs.is_empty() || submission.request.is_some_and(is_known) {
            return Ok(());
        }
        // Boxed, to keep the future of a plain submission small.
        let check = Box::pin(async {
            self.context()?;
            self.check_inputs(person, inputs).await?;
            for input in inputs {
                self.note_reader(person, input.job).await?;
            }
            let Some(upload) = upload else { return Ok(()) };
            self.check_upload(&submission.actor, &upload.digest).await
        });
        check.await
    }

    /// Returns one result per request. A transient error fails the whole call, so that the client retries it.
    pub(super) async fn submit_all(
        &self,
        person: Option<&Person>,
        requests: Vec<v1::SubmitJobRequest>,
    ) -> Result<Vec<v1::SubmitAnswer>, Status> {
        if requests.len() > MAX_SUBMISSIONS {
            let what = format!("{} submissions; a call takes at most {MAX_SUBMISSIONS}", requests.len());
            return Err(error::invalid_fields(&[("jobs".to_owned(), what)]));
        }
        self.check_takeover()?;
        let mut submissions = Vec::with_capacity(requests.len());
        // For each request, its warnings or its refusal.
        let mut checks = Vec::with_capacity(requests.len());
        for request in requests {
            let warning = self.request_warning(person, &request);
            let checked = match self.submission(person, request) {
                Ok(mut submission) => {
                    self.prepare(person, &mut submission).await.inspect(|_| submissions.push(submission))
                }
                Err(refusal) => Err(refusal),
            };
            match checked {
                Err(status) if proto::client::classify(&Failure::from(status.clone())).is_some() => return Err(status),
                checked => checks.push(checked.map(|of_check| join_warnings(warning, of_check))),
            }
        }
        let proposed = self.replica.proposer().propose_all(submissions).await;
        let answers = proposed.map_err(|error| errors::not_proposed(self, error))?;
        if let Some(passing) =
            answers.iter().find_map(|answer| answer.as_ref().err().filter(|error| is_transient(error)))
        {
            // Any other error would tell the client that nothing has changed.
            let may_have_changed = |answer: &ProposeResult| matches!(answer, Ok(_) | Err(ProposeError::Unknown));
            let error = if answers.iter().any(may_have_changed) { ProposeError::Unknown } else { passing.clone() };
            return Err(errors::not_proposed(self, error));
        }
        let mut answers = answers.into_iter();
        let answer = |checked: Result<String, Status>| {
            let warning = checked?;
            let reply = self.submitted(person, answers.next().unwrap_or(Err(ProposeError::Unknown)))?;
            Ok(with_warning(reply, warning))
        };
        Ok(checks.into_iter().map(answer).map(to_submit_answer).collect())
    }

    fn submitted(&self, person: Option<&Person>, answer: ProposeResult) -> Result<v1::SubmitJobReply, Status> {
        let committed = self.committed(answer).map_err(|refusal| explain_rejection(refusal, person))?;
        if !committed.replayed {
            self.figures.count_submission();
        }
        match committed.stored()? {
            StoredReply::Job(job) => Ok(v1::SubmitJobReply {
                job_id: job.0,
                replayed: committed.replayed,
                revision: committed.revision,
                sends_mail: self.board.mailer.is_some(),
                ..Default::default()
            }),
            other => Err(Status::internal(format!("unexpected response to a submission: {other:?}"))),
        }
    }
}

/// Either may be empty.
pub(in crate::api) fn join_warnings(first: String, second: String) -> String {
    if first.is_empty() || second.is_empty() { first + &second } else { format!("{first}; {second}") }
}

pub(super) fn with_warning(reply: v1::SubmitJobReply, warning: String) -> v1::SubmitJobReply {
    v1::SubmitJobReply { warning: join_warnings(warning, reply.warning), ..reply }
}

/// Whether retrying the same command may succeed.
fn is_transient(error: &ProposeError) -> bool {
    !matches!(error, ProposeError::TooLarge { .. } | ProposeError::LevelTooOld { .. } | ProposeError::Unreadable(_))
}

fn to_submit_answer(answer: Result<v1::SubmitJobReply, Status>) -> v1::SubmitAnswer {
    use v1::submit_answer::What;
    let what = match answer.map_err(Failure::from) {
        Ok(reply) => What::Accepted(reply),
        Err(Failure { reason: name, message, .. }) => {
            let name = if name.is_empty() { reason::OUTCOME_UNKNOWN.name.to_owned() } else { name };
            What::Refused(v1::SubmitRefusal { reason: name, message })
        }
    };
    v1::SubmitAnswer { what: Some(what) }
}
