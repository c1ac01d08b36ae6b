//! The caller's newest job, for `last` and for names. Instances of services do not count.

use std::collections::BTreeMap;

use proto::{Client, v1};

use super::pagination::each_page;
use crate::connect::feature_level::require_supported_cluster;
use crate::connect::shown_user;
use crate::exit::{Failure, NOT_FOUND};

const PAGE_SIZE: u32 = 32;

pub async fn newest(client: &Client) -> Result<u64, Failure> {
    let none =
        || Failure::new(NOT_FOUND, "you have no jobs in this cluster").advise("ares queue --all lists everyone's jobs");
    find_own(client, None).await?.first().map(|job| job.id).ok_or_else(none)
}

/// Some of the caller's jobs, the newest first. With a `name` they have that name, and include all unfinished ones.
pub(super) async fn find_own(client: &Client, name: Option<&str>) -> Result<Vec<v1::Job>, Failure> {
    require_supported_cluster(client).await?;
    let users = vec![shown_user(client).await?];
    let names = name.map(str::to_owned).into_iter().collect();
    let filter = v1::JobFilter { users, names, whole: true, ..Default::default() };
    let is_meant = |job: &v1::Job| job.service.is_empty();
    let request = v1::ListJobsRequest { ended: true, limit: PAGE_SIZE, brief: true, ..Default::default() };
    let in_memory = v1::ListJobsRequest { by_id: true, filter: Some(filter.clone()), ..request.clone() };
    let mut found = BTreeMap::<u64, v1::Job>::new();
    each_page(client, in_memory, |jobs| {
        found.extend(jobs.into_iter().filter(is_meant).map(|job| (job.id, job)));
        found.is_empty() || name.is_some()
    })
    .await?;
    // A newer job may have ended and been archived since this one was submitted.
    let mut past = v1::ListJobsRequest { limit: 0, ..request };
    loop {
        let since_unix_ms = found.last_key_value().map_or(0, |(_, job)| job.submitted_unix_ms);
        let states = super::job_states::ended();
        past.filter = Some(v1::JobFilter { states, since_unix_ms, ..filter.clone() });
        let reply = client.list_jobs(&past).await?;
        found.extend(reply.jobs.into_iter().filter(is_meant).map(|job| (job.id, job)));
        past.page = reply.next_page;
        if past.page.is_empty() {
            return Ok(found.into_values().rev().collect());
        }
    }
}
