//! The command of `ares rm`.

use serde::{Deserialize, Serialize};

use crate::id::{JobId, TenantId};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveFiles {
    /// These three are as in [`crate::record::Removal`].
    pub subject: JobId,
    pub jobs: Vec<(JobId, JobId)>,
    pub paths: Vec<String>,
    /// The leader looks up the subject's user and tenant, because `apply` cannot read the history.
    pub owner: String,
    pub tenant: TenantId,
}
