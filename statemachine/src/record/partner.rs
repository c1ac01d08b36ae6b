//! A cluster among others: its own name, and its partners.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What a cluster has of its own in a federation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Federation {
    /// By which partners know this cluster; empty = it has none yet.
    pub name: String,
    pub region: String,
    pub invitations: Vec<PartnerInvitation>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartnerInvitation {
    /// SHA-256 of the secret.
    pub secret: [u8; 32],
    /// Cluster time from which on it is refused.
    pub ends_ms: u64,
    /// The id of the cluster that used it. That cluster may use it again until it has been heard.
    pub used_by: Option<[u8; 16]>,
}

/// Another cluster that this one trusts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partner {
    pub cluster: [u8; 16],
    pub key: PairKey,
    /// What the admin typed to join it, such as the address of a load balancer; empty if this cluster invited it.
    pub given: Vec<String>,
    pub place: Whereabouts,
}

/// Where a partner is, as it tells itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Whereabouts {
    /// Of its replicas, for clients.
    pub addresses: Vec<String>,
    /// The fingerprint of its CA; empty if it is an open cluster.
    pub ca: String,
}

/// The secret that two partners show each other in each call.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairKey(pub [u8; 16]);

impl fmt::Debug for PairKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PairKey(..)")
    }
}
