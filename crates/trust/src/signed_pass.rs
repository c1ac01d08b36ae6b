//! A pass lets a program act for a user of the machine that it runs on. The machine signs it, and the signing key
//! determines which users the cluster accepts it for.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Mutex, PoisonError};

use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};

use crate::access_token::PASS_PREFIX;
use crate::certificate_authority::PUBLIC_KEY_BYTES;
use crate::{AccessToken, Ca, Key, TlsError, hash, key_of_machine};

/// The user for which a pass stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// The user of a job, as long as the attempt with this fencing token runs on the machine.
    Attempt(u64),
    /// The user with this local account, until `ends_unix_ms`.
    Account { name: String, ends_unix_ms: i64 },
}

/// A pass that a machine has signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pass {
    /// Identifies the signing machine: see [`key_of_machine`].
    pub key: [u8; 32],
    pub holder: Holder,
}

/// Lifetime of an account's pass. A command that runs longer gets a new one.
pub const ACCOUNT_PASS_TTL_MS: i64 = 10 * 60_000;

/// Caches the hashes of verified passes, since a client sends the same pass with every request.
static VERIFIED_PASSES: Mutex<BTreeSet<[u8; 32]>> = Mutex::new(BTreeSet::new());
const MAX_VERIFIED_PASSES: usize = 10_000;

impl Pass {
    /// Signs a pass that may be sent only to the cluster with this `ca`.
    pub fn sign(ca: Ca, key: &Key, holder: &Holder) -> Result<AccessToken, TlsError> {
        let terms = holder.to_string();
        let signature = key.sign(&message(ca, &terms))?;
        let length = [u8::try_from(signature.len()).map_err(TlsError::other)?];
        let public = key.public();
        let body = [public.as_slice(), length.as_slice(), signature.as_slice(), terms.as_bytes()].concat();
        Ok(AccessToken::from_pass(ca, hex::encode(&body)))
    }

    /// Parses a pass and verifies its signature. Returns `None` if the text is not a pass.
    pub fn read(text: &str) -> Option<Result<Self, &'static str>> {
        if !text.starts_with(PASS_PREFIX) {
            return None;
        }
        let token: AccessToken = text.parse().ok()?;
        Some(check(&token))
    }
}

fn check(token: &AccessToken) -> Result<Pass, &'static str> {
    const DAMAGED: &str = "the pass is damaged";
    let body = hex::decode(token.secret()).map_err(|_| DAMAGED)?;
    let (public, rest) = body.split_at_checked(PUBLIC_KEY_BYTES).ok_or(DAMAGED)?;
    let (length, rest) = rest.split_first().ok_or(DAMAGED)?;
    let (signature, terms) = rest.split_at_checked(usize::from(*length)).ok_or(DAMAGED)?;
    let terms = std::str::from_utf8(terms).map_err(|_| DAMAGED)?;
    let (key, holder) = key_of_machine(public).zip(Holder::read(terms)).ok_or(DAMAGED)?;
    let whole = hash(token.expose().as_bytes());
    if !VERIFIED_PASSES.lock().unwrap_or_else(PoisonError::into_inner).contains(&whole) {
        let signed = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, public);
        signed.verify(&message(token.ca, terms), signature).map_err(|_| "the pass is forged")?;
        let mut checked = VERIFIED_PASSES.lock().unwrap_or_else(PoisonError::into_inner);
        if checked.len() >= MAX_VERIFIED_PASSES {
            checked.clear();
        }
        checked.insert(whole);
    }
    Ok(Pass { key, holder })
}

/// The message to sign. The prefix separates passes from the key's other uses.
fn message(ca: Ca, terms: &str) -> Vec<u8> {
    format!("ares pass: {ca} {terms}").into_bytes()
}

impl Holder {
    fn read(terms: &str) -> Option<Self> {
        let (kind, rest) = terms.split_once(' ')?;
        match kind {
            "attempt" => Some(Self::Attempt(rest.parse().ok()?)),
            "account" => {
                let (ends, name) = rest.split_once(' ')?;
                Some(Self::Account { name: name.to_owned(), ends_unix_ms: ends.parse().ok()? })
            }
            _ => None,
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Attempt(token) => write!(f, "attempt {token}"),
            Self::Account { name, ends_unix_ms } => write!(f, "account {ends_unix_ms} {name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_round_trips_and_tampering_is_detected() {
        let (ca, key) = ("0123456789abcdef".repeat(2).parse::<Ca>().unwrap(), Key::generate().unwrap());
        let machine = key_of_machine(&key.public()).unwrap();
        for holder in [Holder::Attempt(77), Holder::Account { name: "ares-müller".into(), ends_unix_ms: 9 }] {
            let text = Pass::sign(ca, &key, &holder).unwrap().expose();
            assert!(text.bytes().all(|byte| byte.is_ascii_graphic()) && text.len() < 512, "{text}");
            // The second read hits the cache.
            for _ in 0..2 {
                assert_eq!(Pass::read(&text), Some(Ok(Pass { key: machine, holder: holder.clone() })));
            }
            let forged = |at: usize, digit: &str| format!("{}{digit}{}", &text[..at], &text[at + 1..]);
            let last = if text.ends_with('0') { "1" } else { "0" };
            for wrong in [forged(text.len() - 1, last), forged("ares-p-".len(), "f"), text[..text.len() - 2].to_owned()]
            {
                assert!(matches!(Pass::read(&wrong), Some(Err(_))), "{wrong}");
            }
        }
        assert_eq!(Pass::read(&AccessToken::new(ca, "1".repeat(32)).expose()), None);
        for wrong in ["", "ares-p-", "ares-p-zz"] {
            assert_eq!(Pass::read(wrong), None, "{wrong}");
        }
        assert!(matches!(Pass::read(&format!("ares-p-{ca}")), Some(Err(_))));
    }
}
