//! Queueing policies from the literature: FIFO, EASY backfilling and highest response ratio next.

pub mod profile;
pub(crate) mod queue;
mod wait_index;
