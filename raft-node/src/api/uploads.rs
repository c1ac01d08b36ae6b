//! The service that receives and serves the archives of uploads, and the conversions of a job's upload.

use std::collections::BTreeSet;
use std::path::{Component, Path};
use std::time::Duration;

use proto::{error, reason, v1};
use statemachine::record::{Body, Job, StoredUpload, Upload, UploadLimits};
use statemachine::{Cmd, Command, JobId, State};
use tonic::{Request, Response, Status};

use super::Api;
use super::requests::{self, FieldErrors};
use crate::auth::node_certificates::CallingMachine;
use crate::files::uploads::archive;
use crate::files::uploads::store::Chunks;

/// How long one call waits for the other replicas: less than a client waits for the call.
const REPLICATION_WAIT: Duration = Duration::from_secs(2);
const MAX_COMMIT_BYTES: usize = 128;

#[tonic::async_trait]
impl v1::uploads_server::Uploads for Api {
    async fn put(&self, request: Request<v1::PutUploadRequest>) -> Result<Response<v1::PutUploadReply>, Status> {
        let (person, v1::PutUploadRequest { user, digest, size, offset, data }) = requests::split_caller(request);
        let user = requests::user(person.as_ref(), &user)?;
        let mut fields = FieldErrors::default();
        check_digest("digest", &digest, &mut fields);
        if size == 0 || offset.saturating_add(data.len() as u64) > size {
            fields.refuse("size", format!("{size}; must be positive, and cover the data at its offset"));
        }
        fields.done(())?;
        let term = self.context()?.leadership.term;

        let key = StoredUpload::key(&user, &digest);
        let find = || self.replica.with_state(|state| state.uploads.get(&key).filter(|it| it.size == size).cloned());
        if find().is_none() {
            self.commit(None, user.clone(), Command::ReserveUpload { digest, size }).await?;
        }
        let Some(upload) = find() else { return Ok(Response::new(v1::PutUploadReply::default())) };
        let (uploads, target) = (&self.replica.inner.uploads, archive(&upload));
        let received = uploads.store.run(move |store| store.write(&target, offset, &data)).await?;
        if received < size {
            return Ok(Response::new(v1::PutUploadReply { received, durable: false }));
        }
        let replicated = tokio::time::timeout(REPLICATION_WAIT, uploads.replicate(&archive(&upload))).await;
        let Ok(holders) = replicated else { return Ok(Response::new(v1::PutUploadReply { received, durable: false })) };
        let body = Command::ConfirmUpload { digest: upload.digest, serial: upload.serial };
        // Spawn a task, which holds the membership lock even if the client disconnects.
        let task = tokio::spawn(self.clone().confirm_upload(Cmd { request: None, actor: user, body }, holders?, term));
        let durable = task.await.map_err(|error| Status::unavailable(error.to_string()))??;
        Ok(Response::new(v1::PutUploadReply { received, durable }))
    }

    type DownloadStream = Chunks;

    async fn download(&self, request: Request<v1::DownloadUploadRequest>) -> Result<Response<Chunks>, Status> {
        let (state, id) = (self.read(v1::ReadMode::Linearizable as i32).await?, JobId(request.get_ref().job_id));
        let is_placed = CallingMachine::from_request(&request).jobs(&state).is_none_or(|placed| placed.contains(&id));
        let job = state.jobs.get(&id).filter(|_| is_placed).ok_or_else(|| no_upload(id))?;
        let chunks = match job.value.origin() {
            Some(origin) => self.guest_upload(origin).await?,
            None => self.job_upload(&state, id).await?,
        };
        Ok(Response::new(chunks))
    }

    type ExportStream = Chunks;

    async fn export(&self, request: Request<v1::UploadArchive>) -> Result<Response<Chunks>, Status> {
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        let found =
            state.uploads.iter().find(|(_, it)| it.serial == request.get_ref().serial).map(|(_, it)| archive(it));
        let found = found.ok_or_else(|| error::refusal(reason::NOT_FOUND, "it has expired"))?;
        self.replica.inner.uploads.read(found).await.map(Response::new)
    }
}

pub(super) fn no_upload(id: JobId) -> Status {
    error::refusal(reason::NOT_FOUND, format!("the caller runs no job {id} with an upload"))
}

impl Api {
    /// Also restarts the retention of a known archive. False if the voters have changed or the archive has expired
    /// meanwhile, which the client's next call repairs.
    async fn confirm_upload(self, cmd: Cmd, holders: BTreeSet<u64>, term: u64) -> Result<bool, Status> {
        let _turn = self.replica.inner.changes.turn().await;
        if !self.replica.inner.uploads.is_quorum(&holders) {
            return Ok(false);
        }
        match self.committed(self.replica.propose_in(cmd, term).await) {
            Err(status) if status.code() == tonic::Code::NotFound => Ok(false),
            committed => committed.map(|_| true),
        }
    }

    /// Verifies this replica's copy, and repairs it from another one. `apply` refuses an unknown upload.
    pub(super) async fn check_upload(&self, user: &str, digest: &str) -> Result<(), Status> {
        let key = StoredUpload::key(user, digest);
        let stored = self.replica.with_state(|state| state.uploads.get(&key).filter(|it| it.is_durable).map(archive));
        let Some(stored) = stored else { return Ok(()) };
        self.replica.inner.uploads.ensure(stored).await.map_err(|status| match status.code() {
            tonic::Code::DataLoss => {
                error::refusal(reason::NOT_FOUND, "no replica has an intact copy of the upload: upload it again")
            }
            _ => {
                let message = format!("cannot verify the upload: {}", status.message());
                error::retry_later(reason::BUSY, message, REPLICATION_WAIT)
            }
        })
    }

    pub(super) async fn job_upload(&self, state: &State, id: JobId) -> Result<Chunks, Status> {
        self.replica.inner.uploads.read(archive(state.upload_of(id).ok_or_else(|| no_upload(id))?)).await
    }
}

fn check_digest(field: &str, digest: &str, fields: &mut FieldErrors) {
    if digest.len() != 64 || !digest.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        fields.refuse(field, "must be the SHA-256 of the archive, as 64 lowercase hex digits");
    }
}

pub(super) fn from_proto(upload: v1::Upload, cwd: &str, fields: &mut FieldErrors) -> Box<Upload> {
    let v1::Upload { digest, directory, git_commit } = upload;
    check_digest("upload", &digest, fields);
    if !cwd.is_empty() {
        fields.refuse("upload", "cannot be combined with a working directory on the node");
    }
    if directory.contains('\0') || !Path::new(&directory).components().all(|it| matches!(it, Component::Normal(_))) {
        fields.refuse("upload_directory", "must be a relative path without . or ..");
    }
    if git_commit.len() > MAX_COMMIT_BYTES || !git_commit.bytes().all(|byte| byte.is_ascii_graphic()) {
        fields.refuse("git_commit", format!("must be at most {MAX_COMMIT_BYTES} ASCII characters, without spaces"));
    }
    Box::new(Upload { digest, directory, git_commit, limits: UploadLimits::default() })
}

pub(super) fn to_proto(upload: &Upload) -> v1::Upload {
    let Upload { digest, directory, git_commit, limits: _ } = upload.clone();
    v1::Upload { digest, directory, git_commit }
}

pub(super) fn for_agent(state: &State, job: &Job, body: &Body) -> Option<v1::JobUpload> {
    let upload = body.upload.as_ref()?;
    // A partner can name any digest, so its guests must not share the cache of a local user.
    let owner = match job.origin() {
        Some(origin) => format!("cluster {}", hex::encode(origin.home)),
        None => format!("user {}", state.user_name(job.user)),
    };
    Some(v1::JobUpload { upload: Some(to_proto(upload)), limits: Some(limits_to_proto(upload.limits)), owner })
}

pub(super) fn limits_to_proto(limits: UploadLimits) -> v1::UploadLimits {
    let UploadLimits { max_mib, max_files, quota_mib, keep_ms } = limits;
    v1::UploadLimits { max_mib, max_files, quota_mib, keep_ms }
}

pub(super) fn limits_from_proto(limits: v1::UploadLimits) -> UploadLimits {
    let v1::UploadLimits { max_mib, max_files, quota_mib, keep_ms } = limits;
    UploadLimits { max_mib, max_files, quota_mib, keep_ms }
}
