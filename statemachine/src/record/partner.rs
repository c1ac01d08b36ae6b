//! Federation records: this cluster's identity and its partners.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::Token;

/// This cluster's own federation settings and state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Federation {
    /// The name by which partners know this cluster; empty = not set yet.
    pub name: String,
    pub region: String,
    pub invitations: Vec<PartnerInvitation>,
    /// The price that partners pay per GPU hour, in hundredths, by GPU type.
    pub prices: BTreeMap<String, u32>,
    /// Names of the data sets that its nodes have.
    pub data: BTreeSet<String>,
    /// The token counter at its last restore from a backup: it grows with each one.
    pub generation: Token,
    /// Clusters that have not reported, since the restore, which of this cluster's jobs they hold.
    pub asking: BTreeSet<String>,
    /// The longest lease of those jobs.
    pub asking_lease_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartnerInvitation {
    /// SHA-256 of the secret.
    pub secret: [u8; 32],
    /// Cluster time at which the invitation expires.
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
    /// How the partner's jobs run here; `None` = they are not accepted.
    pub hosting: Option<Hosting>,
    /// Nothing new is lent either way, and it is removed once no loan is open.
    pub is_leaving: bool,
    /// The highest `Federation::generation` received from the partner.
    pub generation: Token,
    /// The partner's loans up to this ID can no longer create a guest.
    pub refused: Token,
    /// The names of its own partners, kept for the case that it is restored.
    pub partners: Vec<String>,
    /// The partner's newest token when it reported its partners. An older ledger may lack a name, so it is ignored.
    pub partners_upto: Token,
}

impl Partner {
    pub fn new(cluster: [u8; 16], key: PairKey, given: Vec<String>, place: PartnerEndpoints) -> Self {
        let (generation, refused, partners, partners_upto) = Default::default();
        Self {
            cluster,
            key,
            given,
            place,
            hosting: None,
            is_leaving: false,
            generation,
            refused,
            partners,
            partners_upto,
        }
    }

    /// How a new job of the named partner would run here, or the reason for rejecting it.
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

/// The endpoints that a partner advertises.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartnerEndpoints {
    /// Client addresses of the partner's replicas.
    pub addresses: Vec<String>,
    /// The fingerprint of its CA; empty if it is an open cluster.
    pub ca: String,
}

/// The shared secret that authenticates calls between two partners.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairKey(pub [u8; 16]);

impl fmt::Debug for PairKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PairKey(..)")
    }
}
