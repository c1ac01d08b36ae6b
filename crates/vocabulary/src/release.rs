//! This release and the one before it, which are the two that a running cluster can contain. Only this file and
//! `statemachine` name feature levels and versions: see `docs/internals/releasing.md`.

/// The feature level of this binary; it does not know commands of a higher one. Each release that stores or answers
/// anything new raises it by one.
pub const LEVEL: u16 = 7;

/// The previous release's feature level. A running cluster is never below it.
pub const FLOOR: u16 = 6;

/// The oldest release whose replicas, agents, clients and partners work with this one.
pub const PREVIOUS: &str = "0.6.0";

/// The releases before [`PREVIOUS`]. What they stored still opens, but their programs are not served.
const UNSERVED: [&str; 5] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0"];

/// Whether a program that states this version is too old to work with this release.
pub fn is_unserved(version: &str) -> bool {
    UNSERVED.contains(&version)
}
