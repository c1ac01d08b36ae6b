//! A cluster among others: its own name, and its partners.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::Token;

/// What a cluster has of its own in a federation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Federation {
    /// By which partners know this cluster; empty = it has none yet.
    pub name: String,
    pub region: String,
    pub invitations: Vec<PartnerInvitation>,
    /// Of a GPU hour for partners, in hundredths, by GPU type.
    pub prices: BTreeMap<String, u32>,
    /// Names of the data sets that its machines have.
    pub data: BTreeSet<String>,
    /// The token counter at its last restore from a backup: it grows with each one.
    pub life: Token,
    /// Clusters that have not said since then which of its jobs they have.
    pub asking: BTreeSet<String>,
    /// The longest lease of those jobs.
    pub asking_lease_ms: u64,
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
    pub place: PartnerEndpoints,
    /// How its jobs run here; `None` = none does.
    pub hosting: Option<Hosting>,
    /// Nothing new is lent either way, and it is removed once no loan is open.
    pub is_leaving: bool,
    /// The newest one that was heard.
    pub life: Token,
    /// Its loans up to this one get no guest any more.
    pub refused: Token,
    /// The names of its own partners, kept for the case that it is restored.
    pub partners: Vec<String>,
    /// Its newest token when it told them: an older ledger, which may lack a name, changes nothing.
    pub partners_upto: Token,
}

impl Partner {
    pub fn new(cluster: [u8; 16], key: PairKey, given: Vec<String>, place: PartnerEndpoints) -> Self {
        let (life, refused, partners, partners_upto) = Default::default();
        Self { cluster, key, given, place, hosting: None, is_leaving: false, life, refused, partners, partners_upto }
    }

    /// How a new job of the partner with this name would run here, or what that partner is told.
    pub fn hosting(&self, name: &str) -> Result<&Hosting, String> {
        match &self.hosting {
            _ if self.is_leaving => Err(format!("it ends its partnership with {name}")),
            Some(hosting) => Ok(hosting),
            None => Err(format!("it runs no jobs of {name}: its admin allows that with ares clusters host {name}")),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hosting {
    /// The user of all its guests.
    pub account: String,
    pub tenant: String,
}

/// Where a partner is, as it tells itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartnerEndpoints {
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
