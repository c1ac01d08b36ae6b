//! Replica groups, their recovery and federation.

mod discovery;
mod federation;
mod recovery;
mod slow_disks;
mod startup;
