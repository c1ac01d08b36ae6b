//! The users, access tokens and invitations of a secure cluster. An open cluster has none.

use serde::{Deserialize, Serialize};

use crate::encoding::extension::Extension;

/// A user's permissions. Each role includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    #[default]
    None,
    Viewer,
    User,
    Operator,
    Admin,
}

impl Role {
    pub const ALL: [Role; 5] = [Role::None, Role::Viewer, Role::User, Role::Operator, Role::Admin];

    pub fn name(self) -> &'static str {
        match self {
            Role::None => "none",
            Role::Viewer => "viewer",
            Role::User => "user",
            Role::Operator => "operator",
            Role::Admin => "admin",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Person {
    pub role: Role,
}

/// Lets a program authenticate as a user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessToken {
    /// [`ACCOUNTS`](crate::auth::rbac::ACCOUNTS) for a machine that vouches for its accounts.
    pub user: String,
    /// SHA-256 of the token's secret, or of the machine's public key.
    pub secret: [u8; 32],
    /// The token's role, capped by its user's own.
    pub role: Role,
    /// Cluster time at which the token expires.
    pub ends_ms: u64,
    /// SHA-256 of the secret of each browser that is signed in with it, oldest first.
    #[serde(with = "Extension::<259>")]
    pub sessions: Vec<[u8; 32]>,
}

/// A secret with which a machine joins. Invitations are few and short-lived, so they are stored in the meta record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// SHA-256 of the secret.
    pub secret: [u8; 32],
    /// For a replica; otherwise for a machine that runs jobs.
    pub replica: bool,
    /// Cluster time at which the invitation expires.
    pub ends_ms: u64,
    /// SHA-256 of the public key of the machine that used it.
    pub machine: Option<[u8; 32]>,
}
