//! The diagnosed errors that the home page shows for the viewer's ended jobs.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use api_model::view::Diagnosis;
use proto::v1;

use super::request::PageRequest;
use crate::state::locked;

/// An unreachable node must not hold up the page.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);
/// A refresh looks for the error of a job only this soon after its end, so that missing output is not searched forever.
const RETRY_WINDOW_MS: i64 = 60_000;
const MAX_CACHED_ERRORS: usize = 4_096;
const MAX_ERROR_CHARS: usize = 300;

/// The errors of ended jobs by their IDs and ends, which a rerun moves, so that a refresh reads no logs. Only a job's owner is shown its entry.
#[derive(Default)]
pub(super) struct ErrorCache(Mutex<BTreeMap<(u64, i64), String>>);

impl ErrorCache {
    pub(super) async fn get(&self, visit: &PageRequest<'_>, job: &v1::Job, now: i64) -> Option<String> {
        if job.result.is_none() || !job.details_for.is_empty() || !reports::diagnosis::applies(job) {
            return None;
        }
        let known = locked(&self.0).get(&(job.id, job.ended_unix_ms)).cloned();
        if known.is_some() || visit.is_cut_off() || visit.is_refresh() && now - job.ended_unix_ms > RETRY_WINDOW_MS {
            return known;
        }
        let diagnosis = crate::evidence::diagnose(&visit.rpc, visit.host, job);
        let error = headline(tokio::time::timeout(DIAGNOSIS_TIMEOUT, diagnosis).await.ok()??)?;
        let mut errors = locked(&self.0);
        if errors.len() >= MAX_CACHED_ERRORS {
            errors.pop_first();
        }
        errors.insert((job.id, job.ended_unix_ms), error.clone());
        Some(error)
    }
}

/// A job's first error, or the most frequent one of an array.
fn headline(diagnosis: Diagnosis) -> Option<String> {
    let error = diagnosis.first_error.or_else(|| Some(diagnosis.groups.into_iter().next()?.error))?;
    Some(error.message.chars().take(MAX_ERROR_CHARS).collect())
}
