//! The invitation that `ares invite` prints and `ares join` takes: a secret, and the fingerprint of the only CA whose
//! servers may receive it.

use std::fmt;
use std::str::FromStr;

use ring::rand::{SecureRandom, SystemRandom};

use crate::{Ca, Role, TlsError, hash};

#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    pub ca: Ca,
    /// `None` for a login node, which gets no certificate.
    pub role: Option<Role>,
    secret: String,
}

/// Hex digits of the fingerprint and of the secret.
pub(crate) const HALF: usize = 32;

/// Draws a secret of 128 bits.
pub fn generate_secret() -> Result<String, TlsError> {
    let mut secret = [0; HALF / 2];
    SystemRandom::new().fill(&mut secret).map_err(|_| TlsError::Other("no random numbers".to_owned()))?;
    Ok(hex::encode(secret))
}

impl Invitation {
    /// `secret`: as [`generate_secret`] returns it.
    pub fn new(ca: Ca, role: impl Into<Option<Role>>, secret: String) -> Self {
        Self { ca, role: role.into(), secret }
    }

    /// The hash under which the cluster stores an invitation. An invitation cannot be used for another role.
    pub fn lookup_hash(role: Option<Role>, secret: &str) -> [u8; 32] {
        match role {
            // The cluster's invitation record distinguishes these two roles.
            Some(Role::Replica | Role::Agent) => hash(secret.as_bytes()),
            None => hash(format!("login {secret}").as_bytes()),
        }
    }

    /// The secret, which must be sent only to the cluster, over TLS.
    pub fn secret(&self) -> &str {
        &self.secret
    }

    /// The whole invitation, to be pasted.
    pub fn expose(&self) -> String {
        format!("{}{}{}", prefix(self.role), self.ca, self.secret)
    }
}

const ROLES: [Option<Role>; 3] = [Some(Role::Replica), Some(Role::Agent), None];

fn prefix(role: Option<Role>) -> &'static str {
    match role {
        Some(Role::Replica) => "ares-r-",
        Some(Role::Agent) => "ares-m-",
        None => "ares-l-",
    }
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Invitation({})", self.ca)
    }
}

impl FromStr for Invitation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || "invalid invitation: copy the whole line that ares invite printed".to_owned();
        let marked = ROLES.into_iter().find_map(|role| Some((role, text.trim().strip_prefix(prefix(role))?)));
        let (role, both) = marked.ok_or_else(wrong)?;
        let (ca, secret) = halves(both).ok_or_else(wrong)?;
        Ok(Self { ca, role, secret: secret.to_owned() })
    }
}

/// Splits the text after the prefix into the CA fingerprint and the secret.
pub(crate) fn halves(both: &str) -> Option<(Ca, &str)> {
    let (ca, secret) = both.split_at_checked(HALF).filter(|(_, secret)| secret.len() == HALF)?;
    Some((ca.parse().ok()?, secret))
}
