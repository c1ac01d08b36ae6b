//! The filters of `ares history`, for a command that changes the jobs that they match.

use jiff::Timestamp;
use proto::{Client, v1};

use super::filter::{Common, JobQuery, Selection};
use super::syntax::JobSelector;
use crate::connect::feature_level::require_supported_cluster;
use crate::exit::Failure;
use crate::values::{since_ms, until_ms};

#[derive(Debug, clap::Args)]
pub struct EndedJobs {
    /// Select all your finished jobs
    #[arg(long, conflicts_with = "user")]
    me: bool,
    #[command(flatten)]
    by: Common,
    /// Select jobs that finished since this time, such as 7d (seven days ago), 2026-11-25 or 08:30
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Select jobs that finished before this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
}

impl EndedJobs {
    pub fn is_empty(&self) -> bool {
        !self.me && self.by.is_empty() && self.since.is_none() && self.until.is_none()
    }

    pub fn names_users(&self) -> bool {
        self.by.names_users()
    }

    /// Selects only the caller's jobs unless users are named. `job` narrows that further.
    pub async fn query(&self, client: &Client, job: Option<JobSelector>) -> Result<JobQuery, Failure> {
        let now = Timestamp::now().as_millisecond();
        let since_unix_ms = self.since.as_deref().map_or(Ok(0), |text| since_ms(text, now))?;
        // 0 would mean no bound.
        let until_unix_ms = self.until.as_deref().map_or(Ok(0), |text| until_ms(text, now).map(|ms| ms.max(1)))?;
        if self.by.has_empty_node_list()? {
            return Err(Failure::usage("--node names no node").advise("check for an empty shell variable"));
        }
        require_supported_cluster(client).await?;
        let mut query = Selection::own_by_default(Vec::from_iter(job), self.by.clone()).read(client).await?;
        query.filter = v1::JobFilter { since_unix_ms, until_unix_ms, ..query.filter };
        query.only_ended()?;
        Ok(query)
    }
}
