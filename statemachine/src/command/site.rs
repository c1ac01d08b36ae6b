//! The payload of `ApplySite`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{SetPolicy, SetPriority, SetTenant};
use crate::encoding::extension::Extension;
use crate::record::{JobDefaults, Partition, Role, Rule};

/// A cluster's configuration. Each object is complete: an absent field has its default. `create` is ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub policy: Option<SetPolicy>,
    pub job_defaults: Option<JobDefaults>,
    pub tenants: Vec<SetTenant>,
    pub priorities: Vec<SetPriority>,
    pub partitions: BTreeMap<String, Partition>,
    pub licenses: BTreeMap<String, u32>,
    pub roles: BTreeMap<String, Role>,
    /// All rules, which replace the present ones; absent = those stay.
    #[serde(with = "Extension::<275>")]
    pub rules: Option<Vec<Rule>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplySite {
    pub site: Site,
    /// Removes or resets the objects that `site` lacks.
    pub prune: bool,
    /// The caller's credential has the admin role. An admin's token may have a lower one.
    pub may_change_roles: bool,
}
