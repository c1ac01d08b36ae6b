//! Commands that manage roles, access tokens, invitations and machine certificates.

mod authorize;
pub(super) mod browser_sessions;
pub(super) mod invitation;
pub(super) mod revoke_machine;
pub(super) mod roles_and_tokens;
