//! Job attributes as clients, replicas and agents exchange them. The crate root re-exports these modules.

pub mod filter;
pub mod gpu_share;
pub mod image;
pub mod lease;
mod note;
pub mod partition;
mod requests;
pub mod restore;
pub mod sought;
pub mod trace;
pub mod umask;
