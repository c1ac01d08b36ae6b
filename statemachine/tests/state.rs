//! The state, its storage, and stories of jobs. One program, since each links for seconds.

mod documented_limits;
mod keyspace;
mod random_log;
mod random_state;
mod recorded_logs;
mod storage_digest;
mod storage_image;
mod storage_kill;
mod storage_recovery;
mod storage_repair;
mod storage_replay;
mod storage_snapshot;
mod stories;
mod world;
