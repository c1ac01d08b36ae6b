//! Maps refusals and errors to gRPC statuses with their reasons.

use std::time::Duration;

use proto::error;
use proto::reason::{self, Reason};
use statemachine::Rejection;
use tonic::Status;
use vocabulary::Cause;

use super::Api;
use crate::feature_level::LevelError;
use crate::linearizable_read::ReadError;
use crate::membership::MemberError;
use crate::proposer::ProposeError;

/// After this time a client may try again, when a disk was full or a read found the replica busy.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The status for a command that the state machine refused. A test checks that each code's name is in the wire's frozen
/// list of reasons.
pub fn rejected(rejection: &Rejection) -> Status {
    let reason: Reason = reason::find(rejection.code.name()).copied().unwrap_or(reason::INVALID_ARGUMENT);
    let metadata = rejection.cause.as_deref().map(Cause::metadata).unwrap_or_default();
    error::refusal_with_metadata(reason, &rejection.detail, metadata)
}

/// A refusal that sends its cause as metadata.
pub fn with_cause(reason: Reason, cause: Cause, message: &str) -> Status {
    error::refusal_with_metadata(reason, message, cause.metadata())
}

/// The status for a command without an outcome.
pub fn not_proposed(api: &Api, error: ProposeError) -> Status {
    let text = error.to_string();
    match error {
        ProposeError::NotLeader(_) => error::not_leader(api.leader_addr().as_deref()),
        ProposeError::Busy { retry_ms } => error::retry_later(reason::BUSY, text, Duration::from_millis(retry_ms)),
        ProposeError::ImageBehind { retry_ms } => {
            error::retry_later(reason::IMAGE_BEHIND, text, Duration::from_millis(retry_ms))
        }
        ProposeError::DiskFull => error::retry_later(reason::DISK_FULL, text, RETRY_DELAY),
        ProposeError::TooLarge { .. } => error::refusal(reason::TOO_LARGE, text),
        ProposeError::LevelTooOld { .. } => error::refusal(reason::LEVEL_TOO_OLD, text),
        ProposeError::Unreadable(_) => Status::internal(text),
        ProposeError::Unknown => error::refusal(reason::OUTCOME_UNKNOWN, text),
        ProposeError::Stopped => error::refusal(reason::STOPPING, text),
    }
}

/// The status for a read that this replica can't answer at present.
pub fn not_read(api: &Api, error: ReadError) -> Status {
    let text = error.to_string();
    match error {
        ReadError::NoLeader => error::not_leader(api.leader_addr().as_deref()),
        ReadError::NoQuorum | ReadError::Behind { .. } => error::refusal(reason::NO_QUORUM, text),
        ReadError::Busy => error::retry_later(reason::BUSY, text, RETRY_DELAY),
        ReadError::Stopped => error::refusal(reason::STOPPING, text),
    }
}

/// The status for a feature level that was not reached.
pub fn level(api: &Api, error: LevelError) -> Status {
    match error {
        LevelError::NotLeader => error::not_leader(api.leader_addr().as_deref()),
        LevelError::TooOld(what) => error::refusal(reason::LEVEL_TOO_OLD, what),
        LevelError::NotProposed(error) => not_proposed(api, error),
    }
}

/// The status for a change of members that was not made.
pub fn membership(api: &Api, error: MemberError) -> Status {
    let text = error.to_string();
    match error {
        MemberError::NotLeader(_) => error::not_leader(api.leader_addr().as_deref()),
        MemberError::Refused(_) => error::refusal(reason::MEMBERSHIP_REFUSED, text),
        MemberError::Unknown => error::refusal(reason::OUTCOME_UNKNOWN, text),
        MemberError::Stopped => error::refusal(reason::STOPPING, text),
    }
}

#[cfg(test)]
mod tests {
    use proto::reason;
    use statemachine::{Code, Rejection};
    use vocabulary::Cause;

    #[test]
    fn a_rejections_cause_is_sent_as_error_metadata() {
        let rejection =
            Rejection::new(Code::Conflict, "this cluster has no name yet").with_cause(Cause::ClusterNameNeeded);
        assert_eq!(proto::error::metadata(&super::rejected(&rejection)), Some(Cause::ClusterNameNeeded.metadata()));
    }

    #[test]
    fn every_state_machine_code_has_a_protocol_reason() {
        for code in Code::ALL {
            assert!(reason::find(code.name()).is_some(), "proto/src/reason.rs has no line for {}", code.name());
        }
    }
}
