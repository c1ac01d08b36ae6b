//! Chooses the running jobs to preempt, now or at a planned start. `statemachine::jobs::preemption` defines which are
//! eligible.

mod cost;
mod deferred;
pub(crate) mod timing;
pub(crate) mod victims;
