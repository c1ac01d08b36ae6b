//! Fault-injection tests of real processes: a harness that starts, kills, freezes and restarts them and cuts their
//! power, workloads that record what was acknowledged, and invariant checkers. Short scenarios are in `tests/`. The
//! `run` script starts the long ones: `powercut`, `corruption`, `duplicate_requests` and `nemesis`. `sim` and
//! `raft_sim` simulate whole clusters and Raft groups in virtual time. `fleet` runs many agents in one process.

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
