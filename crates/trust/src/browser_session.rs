//! The text of the dashboard's cookie: a secret of one browser, and the hash that names the access token with which it
//! signed in. The token cannot be derived from it.

use crate::{AccessToken, TlsError, generate_secret, hash};

const PREFIX: &str = "ares-b-";

pub struct BrowserSession {
    pub token_hash: [u8; 32],
    secret: String,
}

impl BrowserSession {
    pub fn generate(token: &AccessToken) -> Result<Self, TlsError> {
        Ok(Self { token_hash: hash(token.secret().as_bytes()), secret: generate_secret()? })
    }

    /// `None` if the text is something else, such as an access token.
    pub fn parse(text: &str) -> Option<Self> {
        let (token_hash, secret) = text.strip_prefix(PREFIX)?.split_once('-')?;
        Some(Self { token_hash: hex::FromHex::from_hex(token_hash).ok()?, secret: secret.to_owned() })
    }

    /// What the cluster stores.
    pub fn secret_hash(&self) -> [u8; 32] {
        hash(self.secret.as_bytes())
    }

    /// The full text including the secret.
    pub fn expose(&self) -> String {
        format!("{PREFIX}{}-{}", hex::encode(self.token_hash), self.secret)
    }
}
