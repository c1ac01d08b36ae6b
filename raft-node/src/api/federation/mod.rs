//! Federation with other clusters. `user_service` serves this cluster's users, and `partner_service` its partners.
//! `links` calls partners and caches their summaries, and `summary` builds ours. `lending` and `settlement` move jobs,
//! and `output` relays their output. A purely local job never waits for a partner.

mod estimates;
mod lending;
mod links;
mod output;
mod partner_service;
mod settlement;
mod summary;
mod uploads;
mod user_service;
mod wire;

pub(super) use links::PartnerLinks;
use proto::{error, reason};
use statemachine::record::PairKey;
use tonic::Status;
use vocabulary::Cause;

/// Parses a field of 32 hex digits.
fn sixteen(field: &str, text: &str) -> Result<[u8; 16], Status> {
    let wrong = || error::refusal(reason::INVALID_ARGUMENT, format!("{field}: it must have 32 hex digits"));
    hex::FromHex::from_hex(text).map_err(|_| wrong())
}

fn pair_key(text: &str) -> Result<PairKey, Status> {
    sixteen("key", text).map(PairKey)
}

/// Requires both clusters to be secure or both open, given their CA fingerprints. An open cluster would send the pair's
/// key in plaintext, and lets any caller act as any user.
fn check_alike(own: &str, theirs: &str) -> Result<(), Status> {
    if own.is_empty() == theirs.is_empty() {
        return Ok(());
    }
    Err(super::errors::with_cause(
        reason::CONFLICT,
        Cause::SecurityMismatch,
        "one of the two clusters is secure and the other open; partners must use the same mode",
    ))
}
