//! The simulated components: replicas, leader, agents, machines, network and users.

pub mod agent;
pub mod checkpoints;
mod deployments;
pub mod follow_ups;
pub mod leader;
mod monitors;
pub mod net;
pub mod node;
mod operator;
pub mod options;
pub mod planner;
pub mod raft;
pub mod removals;
pub mod results;
pub mod security;
pub mod servers;
pub mod services;
pub mod site;
pub mod submissions;
pub mod upgrade;
mod uploads;
pub mod users;
pub mod versions;
