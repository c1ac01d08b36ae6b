//! Authorization in a secure cluster: roles, redaction of other users' jobs, and machine identities.

pub mod machine_keys;
pub mod rbac;
pub mod redaction;
