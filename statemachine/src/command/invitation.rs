//! Commands that create and redeem invitations to a secure cluster.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invite {
    pub secret: [u8; 32],
    pub replica: bool,
    pub lasts_ms: u64,
}

/// A machine shows the secret of an invitation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accept {
    pub secret: [u8; 32],
    pub replica: bool,
    pub machine: [u8; 32],
}
