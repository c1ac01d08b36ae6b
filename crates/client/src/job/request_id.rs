//! `--request-id`: the user's name for a submission, so that repeating it takes effect once.

use proto::named::{NAME_BYTES, digest, id_of};
use proto::{Client, Error, v1};
use uuid::Uuid;

use crate::connect::shown_user;
use crate::exit::Failure;
use crate::output::humanize::quoted;

/// A request id as a user gives it.
pub enum RequestId {
    /// Unique by itself: it means the same job for every user.
    Uuid(Uuid),
    /// Text: two users can give the same text to different jobs.
    Text(String),
}

pub fn parse(text: &str) -> Result<RequestId, Failure> {
    if text.is_empty() || text.len() > NAME_BYTES {
        return Err(Failure::usage(format!("--request-id has {} bytes; expected 1 to {NAME_BYTES}", text.len()))
            .advise("use a name such as nightly-2026-11-25, or a UUID"));
    }
    Ok(Uuid::parse_str(text).map_or_else(|_| RequestId::Text(text.to_owned()), RequestId::Uuid))
}

impl RequestId {
    /// The id under which the cluster knows the submission, and whether release 0.1.0 derived it: a text that was
    /// submitted before an upgrade keeps its former id, if that belongs to a job of this user.
    pub async fn resolve(self, client: &Client, local_user: &str) -> Result<(Uuid, bool), Failure> {
        let text = match self {
            RequestId::Uuid(id) => return Ok((id, false)),
            RequestId::Text(text) => text,
        };
        let user = shown_user(client).await?;
        let own = id_of(&user, &text);
        // 0.1.0 used the text alone, and releases up to 0.3.0 the local user's name.
        for (former, is_first_release) in [(digest(&text), true), (id_of(local_user, &text), false)] {
            if former != own && belongs_to(client, former, &user).await? {
                return Ok((former, is_first_release));
            }
        }
        Ok((own, false))
    }
}

/// Whether the id belongs to a job of this user that is in the queue or ended recently.
async fn belongs_to(client: &Client, id: Uuid, user: &str) -> Result<bool, Failure> {
    // Job 0 does not exist, so this call changes nothing; a known id is refused with another reason.
    let request_id = id.as_bytes().to_vec().into();
    match client
        .cancel_job(v1::CancelJobRequest { request_id, job_id: 0, user: user.to_owned(), ..Default::default() })
        .await
    {
        Err(error) if error.reason() == proto::reason::REQUEST_MISMATCH.name => {}
        Err(error @ (Error::Unreachable(_) | Error::Unknown(_))) => return Err(error.into()),
        _ => return Ok(false),
    }
    Ok(find(client, id).await?.is_some_and(|job| job.user == user))
}

/// The job that was submitted with this id, if it is in the queue or ended recently.
async fn find(client: &Client, id: Uuid) -> Result<Option<v1::Job>, Error> {
    let id = id.to_string();
    let mut page = String::new();
    loop {
        let request = v1::ListJobsRequest { ended: true, page: page.clone(), ..Default::default() };
        let reply = client.list_jobs(request).await?;
        if let Some(job) = reply.jobs.into_iter().find(|job| job.request_id == id) {
            return Ok(Some(job));
        }
        page = reply.next_page;
        if page.is_empty() {
            return Ok(None);
        }
    }
}

/// The description of the job that has this id.
pub async fn submitted_spec(client: &Client, id: &[u8]) -> Option<v1::JobSpec> {
    find(client, Uuid::from_slice(id).ok()?).await.ok()??.spec
}

/// Which job already has the id of a refused submission, and how the two differ.
pub async fn describe_conflict(client: &Client, id: &[u8], wanted: &v1::JobSpec) -> Option<String> {
    let job = find(client, Uuid::from_slice(id).ok()?).await.ok()??;
    let (theirs, ours) = (job.spec?.body.unwrap_or_default(), wanted.body.clone().unwrap_or_default());
    let place = |cwd: &str| if cwd.is_empty() { "a fresh directory".to_owned() } else { cwd.to_owned() };
    let differs = match () {
        () if !job.details_for.is_empty() => format!("it belongs to {}", job.user),
        () if theirs.argv != ours.argv => format!("its command is {}", quoted(&theirs.argv)),
        () if theirs.upload != ours.upload => "its upload had other files or another commit".to_owned(),
        () if theirs.cwd != ours.cwd => {
            format!("it starts in {}, this one in {}", place(&theirs.cwd), place(&ours.cwd))
        }
        () => "it had other options or variables".to_owned(),
    };
    Some(format!("job {} has this request id, and {differs}", job.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_id_is_a_uuid_or_a_short_text() {
        assert!(matches!(parse("nightly-1"), Ok(RequestId::Text(_))));
        assert!(matches!(parse("0190b5a4-7c3e-7a10-8000-0123456789ab"), Ok(RequestId::Uuid(_))));
        assert!(parse("").is_err() && parse(&"x".repeat(201)).is_err());
    }
}
