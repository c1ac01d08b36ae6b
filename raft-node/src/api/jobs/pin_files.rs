//! Serves `PinFiles`: orders a version of a path as it is now, and waits until the nodes have captured it.

use std::future::ready;
use std::time::Duration;

use proto::{error, reason, v1};
use statemachine::command::CapturePurpose;
use statemachine::record::{Job, Role, StoredReply};
use statemachine::{JobId, RequestId, State};
use tonic::Status;
use vocabulary::removal::{EVERYTHING, is_removed, normalized};

use super::history::HistoryReadError;
use crate::api::security::users::check_rights;
use crate::api::{Api, requests};
use crate::auth::authenticate::Person;
use crate::files::captures::{self, Origin};
use crate::files::versions::persist::may_have_written;

/// After two seconds, a client warns that the replica does not respond.
const CAPTURE_WAIT: Duration = Duration::from_secs(1);

impl Api {
    pub(super) async fn pin_job_files(
        &self,
        person: Option<&Person>,
        request: v1::PinFilesRequest,
    ) -> Result<v1::PinFilesReply, Status> {
        let request_id = requests::request_id(&request.request_id)?;
        let user = requests::user(person, &request.user)?;
        let job = JobId(request.job_id);
        let path = normalized(&request.path);
        self.context()?;
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        // A pin counts towards the quota of the job's user, and may pause the job, so reading rights are not enough.
        if let Some(person) = person
            && person.role < Role::Operator
        {
            let record = state.unstarted_task(job).map_or(job, |(array, _)| array);
            let (record, _) = self.read_with_repair(|| ready(self.records(&state, record))).await?;
            check_rights(&state, person, job, (record.user, record.tenant), "pinning its files")?;
        }
        // The command depends on the job's state, so a repeated request must not make it again.
        let pin = match state.requests.get(&request_id).map(|known| known.reply) {
            Some(StoredReply::Job(pin)) if State::is_pin(pin) => pin,
            _ => {
                self.note_reader(person, job).await?;
                self.order_pin(&state, (request_id, user), job, &path).await?
            }
        };
        let mut applied = self.replica.applied();
        let deadline = tokio::time::Instant::now() + CAPTURE_WAIT;
        loop {
            let reply = self.replica.with_state(|state| pin_status(state, job, pin, &path))?;
            if reply.is_captured || !matches!(tokio::time::timeout_at(deadline, applied.changed()).await, Ok(Ok(()))) {
                return Ok(reply);
            }
        }
    }

    async fn order_pin(
        &self,
        state: &State,
        (request_id, user): (RequestId, String),
        id: JobId,
        path: &str,
    ) -> Result<JobId, Status> {
        if state.unstarted_task(id).is_some() {
            return Err(error::refusal(reason::CONFLICT, format!("job {id} has not started, and has no files")));
        }
        let (job, body) = self.read_with_repair(|| ready(self.records(state, id))).await?;
        if job.array().is_some() {
            return Err(error::refusal(reason::CONFLICT, format!("job {id} is an array; name one of its tasks")));
        }
        if !body.cwd.is_empty() && body.cwd_inode == 0 {
            return Err(error::refusal(
                reason::CONFLICT,
                format!("job {id} runs in {:?}; read its files there", body.cwd),
            ));
        }
        let origin = self.read_with_repair(|| ready(self.latest_origin(state, id, &job))).await?;
        if is_removed(&Vec::from_iter(state.removed_paths(id, &job, origin.token)), path) && !origin.nodes.is_empty() {
            return Err(error::refusal(reason::NOT_FOUND, format!("{path} of job {id} was removed")));
        }
        let command = captures::command(state, id, &job, origin, CapturePurpose::Present(path.to_owned()));
        match self.commit(Some(request_id), user, command).await?.stored()? {
            StoredReply::Job(pin) => Ok(pin),
            _ => Err(Status::internal("the capture has no pin")),
        }
    }

    /// The attempt that runs, or else the last one that ran. It has no nodes if there is none.
    fn latest_origin(&self, state: &State, id: JobId, job: &Job) -> Result<Origin, HistoryReadError> {
        let ran = self.task_record(state, id)?.and_then(|task| {
            let last = task.attempts.iter().rfind(|attempt| may_have_written(attempt));
            last.map(Origin::from)
        });
        let Some((token, lease)) = state.lease_of(id).and_then(|token| Some((token, &state.leases.get(&token)?.value)))
        else {
            return Ok(ran.unwrap_or_default());
        };
        // A job can ask before its agent has reported its start, so an attempt in between is waited for.
        if lease.started_ms.is_none() && job.ended.is_none() {
            let message = format!("job {id} is starting");
            return Err(error::retry_later(reason::BUSY, message, Duration::from_millis(50)).into());
        }
        Ok(Origin { token, attempt: lease.attempt, nodes: lease.parts.iter().map(|part| part.node).collect() })
    }
}

fn pin_status(state: &State, job: JobId, pin: JobId, path: &str) -> Result<v1::PinFilesReply, Status> {
    // A repeated submission is recognised by its pin's number, also after the pin has expired.
    let Some(set) = state.checkpoints.get(&pin) else { return Ok(v1::PinFilesReply { pin: pin.0, is_captured: true }) };
    if set.job(pin) != job || set.persist != path {
        return Err(error::refusal(reason::REQUEST_MISMATCH, "request_id was used before with another job or path"));
    }
    let Some(version) = set.versions.last() else {
        let why = if set.warning.is_empty() { "they were removed" } else { &set.warning };
        return Err(error::refusal(reason::CONFLICT, format!("cannot pin the files of job {job}: {why}")));
    };
    if version.is_in_progress() {
        return Ok(v1::PinFilesReply { pin: pin.0, is_captured: false });
    }
    if version.nonempty_shards().next().is_some() {
        return Ok(v1::PinFilesReply { pin: pin.0, is_captured: true });
    }
    if path == EVERYTHING {
        return Ok(v1::PinFilesReply { pin: 0, is_captured: true });
    }
    Err(error::refusal(reason::NOT_FOUND, format!("job {job} has no {path:?} now; ares fetch {job} lists its files")))
}
