//! Secure clusters: the cluster's own CA, the certificates of its machines, and connections over TLS 1.3.
//!
//! A certificate names a role, not a host: it is valid for [`Role::name`], so standard TLS libraries can check it too.
//! Replica certificates also list their hosts, for clients that cannot override the server name. Dates are ignored,
//! since a wrong clock must not stop a cluster. Each side sends the CA's certificate after its own, so programs need
//! only the [`Ca`] fingerprint.

#![forbid(unsafe_code)]

mod acceptor;
mod access_token;
mod allowed_accounts;
mod browser_session;
mod certificate_authority;
mod certificate_verifier;
mod error;
mod invitation;
pub mod job_connection;
mod signed_pass;
mod site_certificate;
#[cfg(target_os = "linux")]
mod sock_diag;
pub mod socket_owner;
#[cfg(test)]
mod tests;
mod tls;
mod tls_config;

use std::fmt;
use std::str::FromStr;

pub use acceptor::{Accepted, Account, PeerInfo, Via, is_same_host};
pub use access_token::{AccessToken, SERVICE_TOKEN_PREFIX};
pub use allowed_accounts::AllowedAccounts;
pub use browser_session::BrowserSession;
pub use certificate_authority::{Authority, Certificate, Key, key_of_machine};
pub use certificate_verifier::{is_signed, signer};
pub use error::TlsError;
pub use invitation::{Invitation, generate_secret};
pub use signed_pass::{ACCOUNT_PASS_TTL_MS, Holder, Pass};
pub use site_certificate::SiteCertificate;
pub use tls::{Connection, PLAINTEXT, Tls, is_ca_mismatch, is_permanent_error};

/// The role that a certificate grants its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// A replica, which also holds the CA key.
    Replica,
    Agent,
}

impl Role {
    pub const ALL: [Role; 2] = [Role::Replica, Role::Agent];

    /// The DNS name of all certificates with this role.
    pub fn name(self) -> &'static str {
        match self {
            Role::Replica => "replica.ares.internal",
            Role::Agent => "agent.ares.internal",
        }
    }
}

/// The fingerprint of a cluster's CA: the first half of the SHA-256 of its public key. An attacker who wants to pass for
/// the CA needs another key with this fingerprint, which takes 2^128 tries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Ca([u8; 16]);

impl Ca {
    /// `key`: the value of a certificate's SubjectPublicKeyInfo.
    fn from_public_key(key: &[u8]) -> Self {
        let mut half = [0; 16];
        half.copy_from_slice(&hash(key)[..16]);
        Self(half)
    }
}

impl fmt::Display for Ca {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Ca {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Ca {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bytes = hex::FromHex::from_hex(text);
        bytes.map(Self).map_err(|_| format!("{text:?} is not a CA fingerprint: expected 32 hex digits"))
    }
}

/// The hash that identifies a replica. Other machines are identified by the SHA-256 of their public key, but a replica
/// generates a key at each start, so the name in its certificate is hashed instead.
pub fn key_of_replica(id: u64) -> [u8; 32] {
    hash(name_of_replica(id).as_bytes())
}

fn name_of_replica(id: u64) -> String {
    format!("{id}.{}", Role::Replica.name())
}

/// The SHA-256 of a secret, which the cluster stores in its place.
pub fn hash(secret: &[u8]) -> [u8; 32] {
    let mut whole = [0; 32];
    whole.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, secret).as_ref());
    whole
}
