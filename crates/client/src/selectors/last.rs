//! The caller's newest job, which `last` names. Instances of services do not count.

use proto::{Client, v1};

use super::pagination::each_page;
use crate::connect::feature_level::needs_level;
use crate::connect::shown_user;
use crate::exit::{Failure, NOT_FOUND};

const PAGE_SIZE: u32 = 32;

pub async fn newest(client: &Client) -> Result<u64, Failure> {
    needs_level(client, &[(true, "using last as a job id", 2)]).await?;
    let users = vec![shown_user(client).await?];
    let filter = v1::JobFilter { users, whole: true, ..Default::default() };
    let request = v1::ListJobsRequest { ended: true, limit: PAGE_SIZE, brief: true, ..Default::default() };
    let in_memory = v1::ListJobsRequest { by_id: true, filter: Some(filter.clone()), ..request.clone() };
    let mut found: Option<v1::Job> = None;
    each_page(client, in_memory, |jobs| {
        found = jobs.into_iter().find(|job| job.service.is_empty());
        found.is_none()
    })
    .await?;
    // A newer job may have ended and been archived since this one was submitted.
    let mut past = v1::ListJobsRequest { limit: 0, ..request };
    loop {
        let since_unix_ms = found.as_ref().map_or(0, |job| job.submitted_unix_ms);
        let states = super::job_states::ended();
        past.filter = Some(v1::JobFilter { states, since_unix_ms, ..filter.clone() });
        let reply = client.list_jobs(&past).await?;
        found = found.into_iter().chain(reply.jobs).filter(|job| job.service.is_empty()).max_by_key(|job| job.id);
        past.page = reply.next_page;
        if past.page.is_empty() {
            break;
        }
    }
    let none =
        || Failure::new(NOT_FOUND, "you have no jobs in this cluster").advise("ares queue --all lists everyone's jobs");
    found.map(|job| job.id).ok_or_else(none)
}
