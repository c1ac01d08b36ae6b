//! The pure policy of Ares: which task starts where, and why another one still waits.
//!
//! Functions over an immutable view of the state. No clock, no IO, no randomness; floats only while a bandwidth table
//! is built. What is allowed at all (`fit`) is decided once, in `statemachine`, and imported here.

#![forbid(unsafe_code)]

pub mod abroad;
mod allowance;
pub mod bandwidth;
mod bottleneck;
mod cache;
mod changes;
mod choices;
pub mod choose;
mod chosen;
mod clearing;
mod cuts;
mod cycle;
mod detour;
mod domains;
mod earlier;
mod earliest;
mod entitled;
mod exclusion;
pub mod explain;
mod face;
mod fleet;
mod holding;
mod licenses;
pub mod line;
pub mod links;
mod machines;
mod obstacles;
pub mod order;
mod outcome;
pub mod outlook;
mod overtaken;
mod owed;
pub mod plan;
pub mod points;
mod precedence;
pub mod predict;
mod preempt;
mod prospects;
mod quota;
mod racks;
pub mod reason;
mod recall;
mod reprieve;
mod returning;
mod seats;
mod selection;
mod survey;
pub mod tables;
mod turnabout;
mod unplaced;
pub mod why;
mod windows;

pub use bandwidth::BandwidthTable;
pub use explain::{Explainer, reason_for};
pub use holding::ENDLESS_MS;
pub use outlook::{Forecast, Start};
pub use plan::{Cache, Limits, Plan, PlannedStart, plan};
pub use reason::Reason;
pub use recall::{memory_of, recall};
/// The link facts of a machine, for callers that have no state.
pub use statemachine::record::{Class, Nic, PciClass};
pub use why::{Why, why};
