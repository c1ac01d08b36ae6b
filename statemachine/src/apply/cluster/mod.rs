//! Commands for cluster-wide configuration and housekeeping.

pub(super) mod feature_level;
pub(super) mod history_retention;
pub(super) mod license;
pub(super) mod policy;
pub(super) mod secure_defaults;
pub(super) mod site;
pub(crate) mod tenant;
pub(super) mod trace_cursor;
