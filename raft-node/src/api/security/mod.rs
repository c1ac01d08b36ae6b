//! Services that issue and revoke credentials. `crate::auth` checks them.

mod invitations;
pub(super) mod job_permits;
pub mod key_rotation;
pub(super) mod users;
