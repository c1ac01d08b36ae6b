//! The jobs' service: submissions and cancellations go through the proposer, reads and watches use this replica's
//! state.

pub mod attachments;
mod checkpoints;
mod control;
pub(super) mod explain;
pub(super) mod feasibility;
pub(super) mod filter;
pub(super) mod history;
mod kill;
mod lease_extension;
mod notes;
pub(super) mod own_directory;
mod pagination;
mod pin_files;
pub(super) mod planned_starts;
mod readable;
mod remove_files;
pub(super) mod resource_update;
mod resubmit;
pub(super) mod site_defaults;
mod slurm_tasks;
pub(super) mod submissions;
pub(super) mod summary;
pub(super) mod sweeps;
mod update;
pub(crate) mod view;

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use proto::{error, reason, v1};
use scheduling::Forecast;
use scheduling::explain::Explainer;
use scheduling::plan::Cache;
use statemachine::command::{Command, JobAction};
use statemachine::record::{Element, HistoryRow, Phase};
use statemachine::storage::{StateImage, StorageError};
use statemachine::{Cmd, JobId, RequestId, State, TaskKey};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::security::users::ResponseStream;
use super::{Api, requests};
use crate::auth::authenticate::Person;
use crate::auth::rbac::explain_rejection;
use crate::replica::Applied;
use control::Change;
use filter::ListQuery;
use history::HistoryReadError;
use pagination::Cursor;
pub(super) use pagination::OrderCache;

/// Default and maximum page size. A job with its command takes ~1 KiB, and a reply holds about 4 MiB.
const MAX_PAGE_SIZE: usize = 1_000;
/// Maximum page size when commands are omitted.
const MAX_BRIEF_PAGE_SIZE: usize = 20_000;
/// Updates that may wait for a slow watcher.
const WATCH_BUFFER: usize = 4;
/// Shortest time between two updates for a watcher.
const MIN_WATCH_INTERVAL: Duration = Duration::from_millis(5);
const MAX_WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Age up to which an expected start is shown to watchers without a new plan.
const ESTIMATE_TTL: Duration = Duration::from_secs(2);

#[tonic::async_trait]
impl v1::jobs_server::Jobs for Api {
    async fn submit_job(&self, request: Request<v1::SubmitJobRequest>) -> Result<Response<v1::SubmitJobReply>, Status> {
        let (person, request) = requests::split_caller(request);
        self.submit_one(person.as_ref(), request).await.map(Response::new)
    }

    async fn submit_jobs(
        &self,
        request: Request<v1::SubmitJobsRequest>,
    ) -> Result<Response<v1::SubmitJobsReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let answers = self.submit_all(person.as_ref(), request.jobs).await?;
        Ok(Response::new(v1::SubmitJobsReply { answers }))
    }

    async fn resubmit_job(
        &self,
        request: Request<v1::ResubmitJobRequest>,
    ) -> Result<Response<v1::SubmitJobReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let id = requests::request_id(&request.request_id)?;
        let user = requests::user(person.as_ref(), &request.user)?;
        let resubmit::Resubmission { submit, checkpoints } = self.resubmission(&request, &user).await?;
        let warning = self.submission_warning(person.as_ref(), submit.spec.nice().into(), submit.spec.lease_ttl_ms);
        let is_lone_task = submit.spec.lone_task().is_some();
        let submission = self.restricted(person.as_ref(), submissions::command(id, user, submit))?;
        let reply = self.submit(person.as_ref(), submission).await?;
        let checkpoints = checkpoints.into_iter().collect();
        Ok(Response::new(v1::SubmitJobReply { checkpoints, is_lone_task, ..submissions::with_warning(reply, warning) }))
    }

    async fn cancel_job(&self, request: Request<v1::CancelJobRequest>) -> Result<Response<v1::CancelJobReply>, Status> {
        let (person, v1::CancelJobRequest { request_id, job_id, user, reason }) = requests::split_caller(request);
        self.control(person, (&request_id, &user), job_id, None, Change::Act(JobAction::Cancel, reason)).await?;
        Ok(Response::new(v1::CancelJobReply {}))
    }

    async fn cancel_tasks(
        &self,
        request: Request<v1::CancelTasksRequest>,
    ) -> Result<Response<v1::CancelTasksReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let v1::CancelTasksRequest { request_id, array_job_id, ranges, user, reason } = request;
        let change = Change::Act(JobAction::Cancel, reason);
        self.control(person, (&request_id, &user), array_job_id, Some(ranges), change).await?;
        Ok(Response::new(v1::CancelTasksReply {}))
    }

    async fn kill_job(&self, request: Request<v1::KillJobRequest>) -> Result<Response<v1::KillJobReply>, Status> {
        let (person, v1::KillJobRequest { request_id, job_id, user, ranges, reason }) = requests::split_caller(request);
        let before = self.replica.state();
        let tasks = if ranges.is_empty() { None } else { Some(ranges.clone()) };
        self.control(person, (&request_id, &user), job_id, tasks, Change::Act(JobAction::Kill, reason)).await?;
        let warning = kill::warning(&before, JobId(job_id), &control::ranges(&ranges)).unwrap_or_default();
        Ok(Response::new(v1::KillJobReply { warning }))
    }

    async fn remove_files(
        &self,
        request: Request<v1::RemoveFilesRequest>,
    ) -> Result<Response<v1::RemoveFilesReply>, Status> {
        let (person, request) = requests::split_caller(request);
        self.remove_job_files(person.as_ref(), request).await.map(Response::new)
    }

    async fn await_removal(
        &self,
        request: Request<v1::AwaitRemovalRequest>,
    ) -> Result<Response<v1::AwaitRemovalReply>, Status> {
        self.await_nodes_removal(request.into_inner()).await.map(Response::new)
    }

    async fn pin_files(&self, request: Request<v1::PinFilesRequest>) -> Result<Response<v1::PinFilesReply>, Status> {
        let (person, request) = requests::split_caller(request);
        self.pin_job_files(person.as_ref(), request).await.map(Response::new)
    }

    async fn hold_job(&self, request: Request<v1::SteerJobRequest>) -> Result<Response<v1::SteerJobReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let v1::SteerJobRequest { request_id, job_id, user, reason, as_operator } = request;
        let action = control::hold_action(person.as_ref(), &reason, as_operator);
        self.control(person, (&request_id, &user), job_id, None, Change::Act(action, reason)).await?;
        Ok(Response::new(v1::SteerJobReply {}))
    }

    async fn release_job(&self, request: Request<v1::SteerJobRequest>) -> Result<Response<v1::SteerJobReply>, Status> {
        let (person, request) = requests::split_caller(request);
        self.control(person, (&request.request_id, &request.user), request.job_id, None, Change::Release).await?;
        Ok(Response::new(v1::SteerJobReply {}))
    }

    async fn hold_tasks(&self, request: Request<v1::SteerTasksRequest>) -> Result<Response<v1::SteerJobReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let v1::SteerTasksRequest { request_id, array_job_id, ranges, user, reason, as_operator } = request;
        let action = control::hold_action(person.as_ref(), &reason, as_operator);
        self.control(person, (&request_id, &user), array_job_id, Some(ranges), Change::Act(action, reason)).await?;
        Ok(Response::new(v1::SteerJobReply {}))
    }

    async fn release_tasks(
        &self,
        request: Request<v1::SteerTasksRequest>,
    ) -> Result<Response<v1::SteerJobReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let v1::SteerTasksRequest { request_id, array_job_id, ranges, user, .. } = request;
        self.control(person, (&request_id, &user), array_job_id, Some(ranges), Change::Release).await?;
        Ok(Response::new(v1::SteerJobReply {}))
    }

    async fn requeue_job(&self, request: Request<v1::SteerJobRequest>) -> Result<Response<v1::SteerJobReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let job = JobId(request.job_id);
        // Only the leader's state is current.
        self.context()?;
        if self.replica.with_state(|state| state.may_have_unadopted_attempt(job)) {
            return Err(crate::auth::authenticate::adoption_pending());
        }
        let change = Change::Act(JobAction::Requeue, request.reason);
        self.control(person, (&request.request_id, &request.user), job.0, None, change).await?;
        Ok(Response::new(v1::SteerJobReply {}))
    }

    async fn update_job(&self, request: Request<v1::UpdateJobRequest>) -> Result<Response<v1::UpdateJobReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let warning = self.nice_warning(person.as_ref(), request.nice.unwrap_or(0));
        let (id, user) = self.owner(person.clone(), &request.request_id, JobId(request.job_id), &request.user)?;
        let mut update = self.job_update(request)?;
        if let Some(after) = update.needs.as_mut().and_then(|needs| needs.after.as_mut())
            && let Some(parents) = self.dependencies_with_reruns(&self.replica.state(), after, &[]).await?
        {
            *after = parents;
        }
        let named = sweeps::Subject { id: update.job, request: id, ranges: None };
        self.change_sweep(person.as_ref(), &user, named, Change::Update(Box::new(update))).await?;
        Ok(Response::new(v1::UpdateJobReply { warning, ..Default::default() }))
    }

    async fn record_checkpoint(
        &self,
        request: Request<v1::RecordCheckpointRequest>,
    ) -> Result<Response<v1::RecordCheckpointReply>, Status> {
        self.checkpoint(request).await?;
        Ok(Response::new(v1::RecordCheckpointReply {}))
    }

    async fn get_job(&self, request: Request<v1::GetJobRequest>) -> Result<Response<v1::Job>, Status> {
        let (person, request) = requests::split_caller(request);
        let state = self.read(request.read).await?;
        let id = JobId(request.job_id);
        if request.with_reruns {
            return self.job_with_reruns(&state, person.as_ref(), id, Duration::ZERO).await.map(Response::new);
        }
        self.job(&state, person.as_ref(), id, Duration::ZERO).await.map(Response::new)
    }

    async fn why_job(&self, request: Request<v1::WhyJobRequest>) -> Result<Response<v1::Why>, Status> {
        let (person, request) = requests::split_caller(request);
        let state = self.read(request.read).await?;
        let named = JobId(request.job_id);
        let id = self.leading_job(&state, named).await?;
        let notes = notes::of(&state, person.as_ref(), id);
        if state.is_held_unstarted(id) {
            return Ok(Response::new(notes::add_to_why(explain::of_held_task(&state, id), &notes)));
        }
        // Any other unstarted task waits for the same reason as its array.
        let array = state.unstarted_task(id).filter(|_| !state.is_cancelled_unstarted(id)).map(|(array, _)| array);
        let waits = array.unwrap_or(id);
        if state.jobs.get(&waits).is_some_and(|job| job.value.ended.is_none()) {
            return Ok(Response::new(notes::add_to_why(self.why(state, person, waits).await?, &notes)));
        }
        let job = self.job_with_reruns(&state, person.as_ref(), named, ESTIMATE_TTL).await?;
        let (revision, now_unix_ms) = (state.meta.rev.0, state.meta.wall_ms);
        let why = v1::Why { job_id: job.id, state: job.state, revision, now_unix_ms, ..Default::default() };
        Ok(Response::new(notes::add_to_why(why, &job.notes)))
    }

    async fn preview_job(&self, request: Request<v1::SubmitJobRequest>) -> Result<Response<v1::Why>, Status> {
        let (person, request) = requests::split_caller(request);
        let user = requests::user(person.as_ref(), &request.user)?;
        let mut submit = self.new_job(&user, *request.job.unwrap_or_default())?;
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        self.await_reruns(&mut submit).await?;
        self.check_inputs(person.as_ref(), &submit.body.inputs).await?;
        let body = Command::SubmitJob(Box::new(submit.clone()));
        self.restricted(person.as_ref(), Cmd { request: None, actor: user.clone(), body })?;
        let why = self.preview(state, user, submit).await;
        why.map(Response::new).map_err(|refusal| explain_rejection(refusal, person.as_ref()))
    }

    async fn list_jobs(&self, request: Request<v1::ListJobsRequest>) -> Result<Response<v1::ListJobsReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let state = self.read(request.read).await?;
        let most = if request.brief { MAX_BRIEF_PAGE_SIZE } else { MAX_PAGE_SIZE };
        let limit = if request.limit == 0 { MAX_PAGE_SIZE } else { (request.limit as usize).min(most) };
        let v1::ListJobsRequest { ended, brief, .. } = request;
        let filter = request.filter.unwrap_or_default();
        let list = ListQuery { state: &state, reader: person.as_ref(), filter, ended, brief };
        let from = match request.page.as_str() {
            "" if request.by_id => Cursor::ById(JobId(u64::MAX)),
            "" if list.is_of_ended() => Cursor::Ended(JobId(u64::MAX)),
            page => match Cursor::parse(page)? {
                // `Ended` lists in the same order, but skips the start estimates.
                Cursor::Newest(below) if list.is_of_ended() => Cursor::Ended(below),
                from => from,
            },
        };
        let age = if request.page.is_empty() { Duration::ZERO } else { ESTIMATE_TTL };
        let may_list_waiting =
            !list.excludes_waiting() || pagination::running_without_lease(&state, JobId(0)).next().is_some();
        let outlook =
            if from.has_starts() && may_list_waiting { self.outlook(&state, age).await? } else { Arc::default() };
        let page = || ready(self.page(&list, from, limit, &outlook));
        let (jobs, at) = self.read_with_repair(page).await?;
        Ok(Response::new(v1::ListJobsReply {
            jobs,
            next_page: at.to_string(),
            revision: state.meta.rev.0,
            live: state.tenants.iter().map(|(_, tenant)| tenant.live_jobs).sum(),
        }))
    }

    async fn summarize_queue(
        &self,
        request: Request<v1::SummarizeQueueRequest>,
    ) -> Result<Response<v1::QueueSummary>, Status> {
        let (person, request) = requests::split_caller(request);
        self.queue_summary(person, request).await.map(Response::new)
    }

    async fn list_tasks(&self, request: Request<v1::ListTasksRequest>) -> Result<Response<v1::ListTasksReply>, Status> {
        self.tasks(request.into_inner()).await.map(Response::new)
    }

    type WatchJobStream = ResponseStream<v1::Job>;

    async fn watch_job(&self, request: Request<v1::WatchJobRequest>) -> Result<Response<Self::WatchJobStream>, Status> {
        let (person, request) = requests::split_caller(request);
        let id = JobId(request.job_id);
        // Subscribe before the first read, so that no change is missed.
        let applied = self.replica.applied();
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        let first = self.watched_job(&state, person.as_ref(), request).await?;
        let reader = person.as_ref().filter(|_| request.output);
        self.check_reader(reader, id).await?;
        self.note_reader(reader, id).await?;
        let (out, stream) = mpsc::channel(WATCH_BUFFER);
        tokio::spawn(watch(self.clone(), person, request, first, applied, out));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn read_jobs(&self, request: Request<v1::ReadJobsRequest>) -> Result<Response<v1::ReadJobsReply>, Status> {
        let (person, request) = requests::split_caller(request);
        Ok(Response::new(v1::ReadJobsReply { jobs: self.readable_jobs(person.as_ref(), &request.job_ids).await? }))
    }

    async fn permit_steps(
        &self,
        request: Request<v1::PermitStepsRequest>,
    ) -> Result<Response<v1::PermitStepsReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        let job = self.job(&state, person.as_ref(), JobId(request.job_id), ESTIMATE_TTL).await?;
        let permit = match &person {
            Some(person) => self.permit_for_steps(&state, person, &job, request.purpose()).await?,
            None => None,
        };
        Ok(Response::new(v1::PermitStepsReply { permit }))
    }
}

/// Sends the job whenever it looks different, until it has ended or the watcher is gone.
async fn watch(
    api: Api,
    reader: Option<Person>,
    request: v1::WatchJobRequest,
    mut last: v1::Job,
    mut applied: watch::Receiver<Applied>,
    out: mpsc::Sender<Result<v1::Job, Status>>,
) {
    let permit_for = if request.output { reader.as_ref() } else { None };
    let mut next_read = Instant::now();
    loop {
        let update = api.with_permit(permit_for, last.clone()).await;
        let is_over = last.result.is_some() || update.is_err();
        if out.send(update).await.is_err() || is_over {
            return;
        }
        loop {
            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                () = out.closed() => return,
                status = api.touch.lost() => {
                    let _ = out.send(Err(status)).await;
                    return;
                }
            }
            if Instant::now() < next_read {
                tokio::time::sleep_until(next_read).await;
            }
            applied.mark_unchanged();
            let began = Instant::now();
            let next = match api.watched_job(&api.state_now(), reader.as_ref(), request).await {
                Ok(next) => next,
                Err(status) => {
                    let _ = out.send(Err(status)).await;
                    return;
                }
            };
            // A job that is costly to read, such as a huge sweep, is read less often.
            next_read = Instant::now() + MIN_WATCH_INTERVAL.max(4 * began.elapsed()).min(MAX_WATCH_INTERVAL);
            last.held_gpu_ms = next.held_gpu_ms;
            if next != last {
                last = next;
                break;
            }
        }
    }
}

impl Api {
    /// Checks that the caller may change the job. Returns the request ID and the user name.
    fn owner(
        &self,
        person: Option<Person>,
        request_id: &[u8],
        job: JobId,
        stated_user: &str,
    ) -> Result<(RequestId, String), Status> {
        let id = requests::request_id(request_id)?;
        self.check_owner(person.as_ref(), job)?;
        Ok((id, requests::user(person.as_ref(), stated_user)?))
    }

    /// The job from memory, or from history, as `reader` may see it. For a waiting job the outlook is at most `age` old,
    /// unless a new one is costly.
    async fn job(&self, state: &State, reader: Option<&Person>, id: JobId, age: Duration) -> Result<v1::Job, Status> {
        let outlook = match may_start(state, id) {
            true => self.outlook(state, age).await?,
            false => Arc::default(),
        };
        self.read_with_repair(|| ready(self.find(state, reader, id, &outlook))).await
    }

    async fn watched_job(
        &self,
        state: &State,
        reader: Option<&Person>,
        request: v1::WatchJobRequest,
    ) -> Result<v1::Job, Status> {
        let id = JobId(request.job_id);
        if request.with_reruns {
            return self.job_with_reruns(state, reader, id, ESTIMATE_TTL).await;
        }
        self.job(state, reader, id, ESTIMATE_TTL).await
    }

    /// The array and index of a task, whether it has started or not, from memory or history. `None` for any other ID.
    pub(super) fn task_position(&self, state: &State, id: JobId) -> Result<Option<Element>, HistoryReadError> {
        if let Some(job) = state.jobs.get(&id) {
            return Ok(job.value.element());
        }
        if let Some((array, index)) = state.unstarted_task(id) {
            return Ok(Some(Element { array, index }));
        }
        let image = self.image()?;
        if let Some(row) = image.history(state, id)? {
            return Ok(row.job.value.element());
        }
        let Some(row) = array_around(state, &image, id)? else { return Ok(None) };
        let number = id.0.checked_sub(row.id.nth_task(0).0).and_then(|number| u32::try_from(number).ok());
        let index = row.job.value.spec.array().zip(number).and_then(|(array, number)| array.index_of(number));
        Ok(index.map(|index| Element { array: row.id, index }))
    }

    fn find(
        &self,
        state: &State,
        reader: Option<&Person>,
        id: JobId,
        outlook: &Arc<Forecast>,
    ) -> Result<v1::Job, HistoryReadError> {
        let (silent_nodes, mut cache) = (self.silent_nodes(state), Cache::with(&self.tables));
        let present = self.planning_state(state, &silent_nodes);
        let mut reasons = Explainer::new(&present, &mut cache, &silent_nodes).with(outlook.clone());
        if let Some(job) = view::live_job(state, reader, id, &mut reasons, &self.tables) {
            return Ok(job);
        }
        if let Some(job) = view::unstarted_task(state, reader, id, &mut reasons, &self.tables) {
            return Ok(job);
        }
        let image = self.image()?;
        if let Some(row) = image.history(state, id)? {
            return Ok(view::archived_job(state, reader, &row, &image.body_of(state, &row)?));
        }
        let was_given = id.0 < state.meta.next_job;
        let array = if was_given { array_around(state, &image, id)? } else { None };
        let task = array.and_then(|row| view::archived_unstarted_task(state, reader, id, &row));
        task.ok_or_else(|| error::refusal(reason::NOT_FOUND, format!("there is no job {id}")).into())
    }

    /// This replica's image, which holds the history.
    pub(super) fn image(&self) -> Result<Arc<StateImage>, Status> {
        let reason = "this replica is installing a snapshot from the leader: try another one";
        self.replica.image().ok_or_else(|| error::refusal(reason::STOPPING, reason))
    }
}

/// Finds in history the array that may have reserved this ID for a task: the preceding job, or that job's array.
fn array_around(state: &State, image: &StateImage, id: JobId) -> Result<Option<Arc<HistoryRow>>, StorageError> {
    let Some(before) = state.ended_before(id) else { return Ok(None) };
    let row = image.history(state, before)?;
    match row.as_ref().and_then(|row| row.job.value.element()) {
        Some(element) => image.history(state, element.array),
        None => Ok(row),
    }
}

/// Whether the job is in the queue.
fn may_start(state: &State, id: JobId) -> bool {
    let free = state.jobs.get(&id).is_some_and(|job| !job.value.holds.any() && job.value.ended.is_none());
    free && state.tasks.get(&TaskKey::only(id)).is_none_or(|task| task.value.phase == Phase::Pending)
}
