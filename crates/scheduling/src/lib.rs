//! The pure policy of Ares: which task starts where, and why another one still waits.
//!
//! Functions over an immutable view of the state. No clock, no IO, no randomness; floats only while a bandwidth table
//! is built. What is allowed at all (`fit`) is decided once, in `statemachine`, and imported here.
//!
//! A cycle takes pending jobs in the order of `queue`. For each, `placement` finds nodes and `topology` picks their
//! GPUs. If the job does not fit, `preemption` looks for victims and `backfill` reserves a later start. `explain`
//! reports why a job is pending, and `spillover` decides when it moves to a partner cluster. `idle` reclaims GPUs
//! that running jobs do not use.

#![forbid(unsafe_code)]

mod backfill;
mod compact;
pub mod explain;
pub mod idle;
mod placement;
pub mod plan;
mod preemption;
pub mod queue;
pub mod spillover;
pub mod topology;

pub use backfill::held_starts::{MAX_HOLD_MS, RecordedStart};
pub use explain::queue_forecast::Forecast;
pub use explain::reason::Reason;
pub use explain::start_estimate::Start;
pub use explain::why::{Why, why};
pub use explain::{Explainer, reason_for};
pub use placement::allocations::ENDLESS_MS;
pub use plan::recover_carryover::{carryover_of, recall, recall_with_starts};
pub use plan::{Cache, Limits, Plan, PlannedStart, plan};
/// A node's link topology, for callers that have no state.
pub use statemachine::record::{Class, Nic, PciClass};
pub use topology::bandwidth::BandwidthTable;
