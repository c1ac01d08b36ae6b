//! One replica of the scheduler. A few replicas form a Raft group; each has the whole state of the cluster in memory.
//!
//! - Every change is a command: `proposer` puts it into the replicated log (`log`; openraft is behind `raft`), and each
//!   replica applies it with the `statemachine` crate. Reads use the local state behind a quorum check
//!   (`linearizable_read`).
//! - The leader alone runs the loops in `leader`: planning, the agents' heartbeats, and the end of silent leases.
//! - `api` serves clients and agents, whom `auth` authenticates. `server` runs a replica as a process, `startup` builds
//!   it from its directory, and `replica` is the handle that the other modules use.

// A test of full disks enters a mount namespace.
#![cfg_attr(not(test), forbid(unsafe_code))]
#![cfg_attr(feature = "simulated", allow(dead_code, reason = "the threads are the simulator's"))]

#[cfg(all(feature = "simulated", not(debug_assertions)))]
compile_error!("simulated sockets and disks are for builds with debug assertions: no release build may hold them");

pub mod api;
pub mod auth;
pub mod backup;
pub mod data_dir;
pub mod feature_level;
pub mod files;
pub mod floor;
pub mod leader;
pub mod leadership;
pub mod linearizable_read;
pub mod log;
pub mod membership;
mod mutex;
pub mod proposer;
pub mod quorum_loss;
pub mod raft;
pub mod replica;
mod runtime;
pub mod server;
#[cfg(feature = "simulated")]
pub mod simulated;
#[cfg(not(feature = "simulated"))]
mod sockets;
mod startup;
mod wall_clock;
pub use api::requests::is_node_name;
pub use data_dir::copy_detection::does_not_last;
#[cfg(feature = "simulated")]
use simulated::sockets;
