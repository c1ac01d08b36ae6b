//! The order in which pending jobs are considered, and the quotas and licenses that admit them.

pub(crate) mod demand;
pub mod fair_share;
pub(crate) mod files_quota;
pub(crate) mod ledger;
pub(crate) mod licenses;
pub(crate) mod quota;
pub mod tenant_queue;
pub(crate) mod tiers;
