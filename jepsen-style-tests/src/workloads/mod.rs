//! Clients that load a cluster during a run and record what they observe.

pub mod flood;
pub mod jobs;
pub mod locks;
pub mod submissions;
pub mod uploads;
pub mod watchers;
