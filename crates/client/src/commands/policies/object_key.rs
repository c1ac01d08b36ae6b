//! The keys by which site files and warnings name the objects of a configuration.

use vocabulary::site::ROLES;

use crate::config;

/// The top-level key for the role with the empty name.
pub(crate) const DEFAULT_ROLE: &str = "default-role";

/// An object's dotted key, such as `tenants.vision`.
pub(crate) fn path(section: &str, name: &str) -> String {
    match (section, name) {
        (ROLES, "") => DEFAULT_ROLE.to_owned(),
        (_, "") => section.to_owned(),
        _ => format!("{section}.{}", config::format_key(name)),
    }
}
