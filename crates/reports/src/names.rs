//! Which job a name means: its user's newest job of that name, or the sweep which that job completes. Instances of
//! services do not count.

use std::collections::{BTreeMap, BTreeSet};

use api_model::reader::JobReader;
use proto::v1;
use vocabulary::JobState;

const PAGE_SIZE: u32 = 32;

/// The ID of the user's newest job.
pub async fn newest_job<R: JobReader>(reader: &R, user: &str) -> Result<Option<u64>, R::Error> {
    Ok(own_jobs(reader, user, None).await?.first().map(|job| job.id))
}

/// The ascending IDs that the name may mean. There are several while an older job of that name is unfinished.
pub async fn named_jobs<R: JobReader>(reader: &R, user: &str, name: &str) -> Result<Vec<u64>, R::Error> {
    let mut ids = BTreeSet::new();
    for job in candidates(&own_jobs(reader, user, Some(name)).await?) {
        let sweep = if job.again_of == 0 { None } else { reader.job(job.id).await?.and_then(|job| job.sweep) };
        ids.insert(sweep.map_or(job.id, |sweep| sweep.named_job_id));
    }
    Ok(Vec::from_iter(ids))
}

/// `jobs` has the newest first.
fn candidates(jobs: &[v1::Job]) -> impl Iterator<Item = &v1::Job> {
    jobs.first().into_iter().chain(jobs.iter().skip(1).filter(|job| job.result.is_none()))
}

/// Some of the user's jobs, the newest first. With a `name` they have that name, and include all unfinished ones.
async fn own_jobs<R: JobReader>(reader: &R, user: &str, name: Option<&str>) -> Result<Vec<v1::Job>, R::Error> {
    let names = name.map(str::to_owned).into_iter().collect();
    let filter = v1::JobFilter { users: vec![user.to_owned()], names, whole: true, ..Default::default() };
    // In a filter, * would match other users.
    let is_meant = |job: &v1::Job| job.service.is_empty() && job.user == user;
    let request = v1::ListJobsRequest { ended: true, brief: true, ..Default::default() };
    let mut found = BTreeMap::<u64, v1::Job>::new();
    let mut in_memory =
        v1::ListJobsRequest { by_id: true, limit: PAGE_SIZE, filter: Some(filter.clone()), ..request.clone() };
    loop {
        let reply = reader.page(in_memory.clone()).await?;
        found.extend(reply.jobs.into_iter().filter(is_meant).map(|job| (job.id, job)));
        in_memory.page = reply.next_page;
        if in_memory.page.is_empty() || name.is_none() && !found.is_empty() {
            break;
        }
    }
    // A newer job may have ended and been archived since this one was submitted.
    let mut past = request;
    loop {
        let since_unix_ms = found.last_key_value().map_or(0, |(_, job)| job.submitted_unix_ms);
        let states = JobState::names(&JobState::OUTCOMES);
        past.filter = Some(v1::JobFilter { states, since_unix_ms, ..filter.clone() });
        let reply = reader.page(past.clone()).await?;
        found.extend(reply.jobs.into_iter().filter(is_meant).map(|job| (job.id, job)));
        past.page = reply.next_page;
        if past.page.is_empty() {
            return Ok(found.into_values().rev().collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_means_the_newest_job_and_any_older_one_that_is_unfinished() {
        let chosen = |jobs: &[(u64, bool)]| {
            let job = |&(id, has_ended): &(u64, bool)| v1::Job {
                id,
                result: has_ended.then(Default::default),
                ..Default::default()
            };
            candidates(&jobs.iter().map(job).collect::<Vec<_>>()).map(|job| job.id).collect::<Vec<_>>()
        };
        assert_eq!(chosen(&[]), [0; 0]);
        assert_eq!(chosen(&[(9, false), (4, true)]), [9]);
        assert_eq!(chosen(&[(9, true), (4, true)]), [9]);
        assert_eq!(chosen(&[(9, true), (4, false)]), [9, 4]);
    }
}
