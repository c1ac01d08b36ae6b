//! The simulated components: replicas, leader, agents, machines, network and users.

pub mod agent;
pub mod checkpoints;
pub mod leader;
pub mod machine;
pub mod net;
pub mod planner;
pub mod raft;
pub mod security;
pub mod submissions;
pub mod users;
