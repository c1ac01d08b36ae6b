//! `--request-id`: the user's name for a submission, so that repeating it takes effect once.

use proto::named::{NAME_BYTES, id_of};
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
    /// The id under which the cluster knows the submission.
    pub async fn resolve(self, client: &Client) -> Result<Uuid, Failure> {
        match self {
            RequestId::Uuid(id) => Ok(id),
            RequestId::Text(text) => Ok(id_of(&shown_user(client).await?, &text)),
        }
    }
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
