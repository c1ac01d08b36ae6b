//! The query parameters that select jobs.

use proto::v1;
use schemars::JsonSchema;
use serde::Deserialize;
use vocabulary::JobState;

use crate::api::job_ids;
use crate::api::params::{JOB_IDS_PATTERN, unix_ms};
use crate::problem::Problem;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct FilterParams {
    /// Only the jobs of these users, separated by commas.
    user: Option<String>,
    /// Only the jobs of these tenants, separated by commas, and not of their subtenants.
    tenant: Option<String>,
    /// Only jobs with this name; * is a wildcard.
    name: Option<String>,
    /// Only jobs with these IDs, such as 17,20-29,1000-. In a listing, an array's ID also matches its tasks. For
    /// events, include the task IDs: 17-1017 for array 17 with 1000 tasks.
    #[schemars(length(max = 16_384), pattern(JOB_IDS_PATTERN))]
    jobs: Option<String>,
    /// Only jobs in these states, including finished ones. Repeat the parameter or separate states with commas.
    #[schemars(extend("items" = { "enum": JobState::names(JobState::ALL) }))]
    state: Vec<String>,
    /// Only jobs with this label: KEY, or KEY=VALUE with * as a wildcard. Repeat it to require several labels.
    label: Vec<String>,
    /// Only jobs that ended at or after this time, UTC day or month (2026-11-25, 2026-11). Unfinished jobs are included
    /// if state selects them.
    #[schemars(length(max = 64))]
    since: Option<String>,
    /// Only jobs that ended before this time, in the same formats.
    #[schemars(length(max = 64))]
    until: Option<String>,
    /// Only the caller's jobs.
    mine: bool,
}

impl FilterParams {
    pub(crate) fn filter(&self, caller: &str) -> Result<v1::JobFilter, Problem> {
        let since = unix_ms("since", self.since.as_deref())?;
        let until = unix_ms("until", self.until.as_deref())?;
        if let (true, Some(user)) = (self.mine, &self.user) {
            return Err(Problem::invalid_field("user", format!("{user:?} cannot be combined with mine")));
        }
        let is_of_ended = self.state.is_empty() && (since > 0 || until > 0);
        let list = |value: &Option<String>| value.iter().flat_map(|it| it.split(',')).map(str::to_owned).collect();
        Ok(v1::JobFilter {
            users: if self.mine { vec![listed_name(caller)] } else { list(&self.user) },
            tenants: list(&self.tenant),
            names: self.name.iter().cloned().collect(),
            states: if is_of_ended { JobState::names(&JobState::OUTCOMES) } else { self.state.clone() },
            labels: self.label.clone(),
            since_unix_ms: since,
            until_unix_ms: until,
            ids: self.jobs.as_deref().map(job_ids::parse).transpose()?.unwrap_or_default(),
            ..Default::default()
        })
    }
}

/// The user under whom the caller's jobs are listed.
pub(crate) fn listed_name(caller: &str) -> String {
    if caller.is_empty() { "anonymous" } else { caller }.to_owned()
}
