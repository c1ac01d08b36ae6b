//! Real processes under faults: the harness that starts, kills, freezes and restarts them and cuts their power, the load
//! that remembers what was acknowledged, and the checks of what must hold afterwards. Single stories are in `tests/`;
//! the long runs, `powercut`, `corruption`, `duplicate_requests` and `nemesis`, are started by `run`. `sim` and
//! `raft_sim` simulate whole clusters and groups of replicas, in virtual time. `fleet` is many agents in one process.

pub mod checkers;
pub mod cluster;
pub mod faults;
pub mod federation_sim;
pub mod fleet;
pub mod history;
pub mod html_report;
#[cfg(feature = "simulated")]
pub mod raft_sim;
pub mod scenarios;
pub mod seeds;
pub mod shrink;
pub mod sim;
pub mod verdict;
pub mod workloads;
