//! The specific cause of a refusal and its values, sent as `ErrorInfo.metadata`. Released names and keys are frozen.

use std::collections::BTreeMap;

pub type Metadata = BTreeMap<String, String>;

/// The metadata key that names the cause. Each field is sent under its own name.
const CAUSE: &str = "cause";

macro_rules! causes {
    ($($(#[$doc:meta])* $name:literal $variant:ident $({ $($field:ident: $type:ty),* })?;)*) => {
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Cause {
            $($(#[$doc])* $variant $({ $($field: $type),* })?),*
        }

        impl Cause {
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$variant { .. } => $name),*
                }
            }

            pub fn metadata(&self) -> Metadata {
                let mut metadata = Metadata::new();
                metadata.insert(CAUSE.to_owned(), self.name().to_owned());
                match self {
                    $(Self::$variant $({ $($field),* })? => {
                        $($(metadata.insert(stringify!($field).to_owned(), $field.to_string());)*)?
                    })*
                }
                metadata
            }

            fn from_values(name: &str, values: &Metadata) -> Option<Self> {
                match name {
                    $($name => Some(Self::$variant $({ $($field: values.get(stringify!($field))?.parse().ok()?),* })?),)*
                    _ => None,
                }
            }
        }
    };
}

causes! {
    /// A tenant, priority class or reservation has this name.
    "ALREADY_EXISTS" AlreadyExists { kind: String, name: String };
    /// The tenant or priority class cannot be removed, since a service uses it.
    "USED_BY_SERVICE" UsedByService { service: String };
    /// Another reservation holds the node.
    "RESERVATION_OVERLAP" ReservationOverlap {
        node: String, other: String, other_start_ms: i64, other_end_ms: i64, start_ms: i64, end_ms: i64
    };
    /// Too few nodes match the reservation.
    "TOO_FEW_NODES" TooFewNodes { matching: usize, needed: usize };
    /// The job cannot finish by its deadline.
    "DEADLINE_TOO_SOON" DeadlineTooSoon { deadline_ms: i64, start_ms: i64, limit_ms: u64 };
    /// No device or license has this name.
    "UNKNOWN_DEVICE" UnknownDevice { name: String };
    /// The command has too many arguments.
    "TOO_MANY_ARGUMENTS" TooManyArguments { count: usize, limit: usize };
    /// The command, environment and script are too large.
    "BODY_TOO_LARGE" BodyTooLarge { bytes: u64, limit: u64 };
    /// The job has already run longer than the new time limit.
    "LIMIT_ELAPSED" LimitElapsed { limit_ms: u64, elapsed_ms: u64 };
    /// The change requires a pending job.
    "JOB_RUNNING" JobRunning;
    /// A resubmission changes what the job computes, and does not say whether to resume from its saved state.
    "WORK_CHANGED" WorkChanged;
    /// The request ID is too old to deduplicate.
    "REQUEST_EXPIRED" RequestExpired { created_ms: i64, horizon_ms: i64 };
    /// The request ID is ahead of the cluster's clock.
    "REQUEST_FROM_FUTURE" RequestFromFuture { ahead_s: i64 };
    /// It is too early to confirm that the node is dead.
    "RECENT_HEARTBEAT" RecentHeartbeat { retry_in_s: u64 };
    /// A restore cannot be confirmed, since nodes of the backup have neither reported nor been named as off.
    "NODES_UNREPORTED" NodesUnreported { count: usize };
    /// A restore cannot be confirmed without the code of the roles and tokens that it would admit again.
    "ACCESS_UNREVIEWED" AccessUnreviewed { review_code: String };
    /// The other cluster already has this one as a partner.
    "REMOTE_ALREADY_PARTNER" RemoteAlreadyPartner;
    /// The other cluster has another partner with this one's name.
    "REMOTE_PARTNER_NAME_TAKEN" RemotePartnerNameTaken;
    /// The addresses do not lead to the other cluster's client port.
    "PARTNER_UNREACHABLE" PartnerUnreachable;
    /// The other cluster is already a partner.
    "ALREADY_PARTNER" AlreadyPartner;
    /// Another partner has the other cluster's name.
    "PARTNER_NAME_TAKEN" PartnerNameTaken;
    /// The cluster has no name, or the same name as the other.
    "CLUSTER_NAME_NEEDED" ClusterNameNeeded;
    /// One cluster is secure and the other open.
    "SECURITY_MISMATCH" SecurityMismatch;
    /// This cluster issued the invitation.
    "OWN_INVITATION" OwnInvitation;
    /// This object of a site file is invalid. `section` is one of [`crate::site`].
    "INVALID_SITE_OBJECT" InvalidSiteObject { section: String, name: String };
    /// The job has no output because it has not started. Only the client raises this.
    "JOB_NOT_STARTED" JobNotStarted;
}

impl Cause {
    /// The cause that a refusal's metadata names, if this release knows it.
    pub fn from_metadata(metadata: &Metadata) -> Option<Self> {
        Self::from_values(metadata.get(CAUSE)?, metadata)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_known_cause_is_read_back_from_its_metadata() {
        let cause = Cause::TooFewNodes { matching: 1, needed: 2 };
        let mut metadata = cause.metadata();
        assert_eq!(Cause::from_metadata(&metadata), Some(cause));
        metadata.insert(CAUSE.into(), "FROM_A_LATER_RELEASE".into());
        assert_eq!(Cause::from_metadata(&metadata), None);
        assert_eq!(Cause::from_metadata(&Metadata::new()), None);
    }
}
