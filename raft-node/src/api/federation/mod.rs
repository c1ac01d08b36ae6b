//! Other clusters: `user_service` is the service for this cluster's users, `partner_service` the one for other
//! clusters, `links` calls them and keeps what they told, and `summary` is what this cluster tells. `lending` and
//! `settlement` move jobs, and `output` brings what these wrote. Nothing that a job of this cluster alone needs waits
//! for a partner.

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

/// A field of 32 hex digits.
fn sixteen(field: &str, text: &str) -> Result<[u8; 16], Status> {
    let wrong = || error::refusal(reason::INVALID_ARGUMENT, format!("{field}: it must have 32 hex digits"));
    proto::hex::decode_id(text).ok_or_else(wrong)
}

fn pair_key(text: &str) -> Result<PairKey, Status> {
    sixteen("key", text).map(PairKey)
}

/// An open cluster would send the key of the pair in the clear, and lets any caller be any user. `own`, `theirs`: CAs.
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
