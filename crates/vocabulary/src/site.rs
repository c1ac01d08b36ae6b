//! The sections of a site file, by which refusals identify its objects.

pub const POLICY: &str = "policy";
pub const DEFAULTS: &str = "defaults";
pub const TENANTS: &str = "tenants";
pub const PRIORITIES: &str = "priorities";
pub const PARTITIONS: &str = "partitions";
pub const RULES: &str = "rules";
pub const LICENSES: &str = "licenses";
pub const ROLES: &str = "roles";
