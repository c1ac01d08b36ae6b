//! The frozen list of `ErrorInfo.reason`: the same names on the wire, in JSON and in the command line. A reason may be
//! added, but never renamed or reused.

use tonic::Code;

/// One reason: its name, its gRPC status code, and what the user can do about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reason {
    pub name: &'static str,
    pub code: Code,
    pub advice: &'static str,
}

macro_rules! reasons {
    ($($konst:ident $code:ident $advice:literal;)*) => {
        $(pub const $konst: Reason = Reason { name: stringify!($konst), code: Code::$code, advice: $advice };)*
        /// Every reason, in the order in which they were added.
        pub const ALL: &[Reason] = &[$($konst),*];
    };
}

reasons! {
    // Replication and requests.
    NOT_LEADER Unavailable "ask the leader that it names; our clients do so by themselves";
    NO_QUORUM Unavailable "a majority of the replicas must be up and see each other: ares cluster status; reads with --stale work without";
    OUTCOME_UNKNOWN Unavailable "repeat the call with the same request id: it takes effect once";
    BUSY ResourceExhausted "wait as long as RetryInfo says and repeat the call with the same request id";
    IMAGE_BEHIND ResourceExhausted "the disk is slower than the load: wait as long as RetryInfo says";
    DISK_FULL ResourceExhausted "free space on the replica's disk, or inodes if df -i shows none left; it goes on by itself";
    STOPPING Unavailable "ask another replica";
    CLUSTER_MISMATCH FailedPrecondition "look which cluster the address belongs to: --server and --cluster-id (ARES_SERVER, ARES_CLUSTER) don't go together";
    JOIN_TOKEN_REFUSED Unauthenticated "pass the cluster's join token: it stands in DIR/env of the first replica";
    MEMBERSHIP_REFUSED FailedPrecondition "look at the group: ares cluster members, ares cluster status";
    TOO_LARGE InvalidArgument "make the request smaller than the limit it names";
    INVALID_ARGUMENT InvalidArgument "correct the fields it names";
    NOT_IMPLEMENTED_YET Unimplemented "leave the field out";
    // The keyspace.
    COMPACTED OutOfRange "list again and watch from the list's revision";
    REVISION_NOT_LOCAL OutOfRange "ask another replica";
    // Refusals of the state machine, under its own codes.
    REQUEST_MISMATCH InvalidArgument "use a new request id for another request";
    REQUEST_EXPIRED FailedPrecondition "look whether the first try took effect; if not, use a new request id";
    REQUEST_FROM_FUTURE FailedPrecondition "compare this machine's clock with the replicas': one of them is wrong";
    REQUESTS_FULL ResourceExhausted "wait: the window of remembered request ids is at its bound";
    TENANT_UNKNOWN NotFound "name one of ares tenant list; ares tenant create makes one";
    QUEUE_UNKNOWN NotFound "leave the queue out: each tenant has one";
    NEVER_FITS InvalidArgument "ask for less than the limit it names";
    INVALID_SPEC InvalidArgument "correct the field it names";
    STATE_FULL ResourceExhausted "wait until jobs end, or raise the limit it names";
    NOT_FOUND NotFound "look it up: ares queue, ares nodes";
    ALREADY_ENDED FailedPrecondition "it has ended: ares show says how; ares resubmit runs it again";
    NOT_OWNER PermissionDenied "let its owner or an operator do it; in an open cluster an operator writes USER=OWNER before the command";
    TASK_GONE FailedPrecondition "the task is no longer pending";
    ATTEMPT_MOVED FailedPrecondition "the task went on to another attempt";
    NODE_NOT_READY FailedPrecondition "the machine takes no work";
    EPOCH_MOVED FailedPrecondition "the machine registered again";
    GPU_TAKEN FailedPrecondition "another lease holds the GPU";
    GPU_UNHEALTHY FailedPrecondition "the GPU is out of service";
    NO_FIT FailedPrecondition "the machine has not enough left";
    QUOTA ResourceExhausted "the tenant's limit is reached";
    IDENTITY_CONFLICT AlreadyExists "give the agent another --name: another machine has this one";
    LIMIT ResourceExhausted "the limit it names is reached";
    EPOCH_STALE FailedPrecondition "the agent was superseded: it registers again";
    TOKEN_STALE FailedPrecondition "the attempt is over: a newer token exists";
    ALREADY_DECIDED FailedPrecondition "the lease was decided before";
    NOT_DUE FailedPrecondition "cluster time has not come to it";
    NOT_STUCK FailedPrecondition "only parts of a silent machine can be confirmed dead";
    SESSION_UNKNOWN NotFound "open a new session: this one ended";
    LOCK_NOT_HELD FailedPrecondition "see its holder: ares get /locks/NAME";
    FUTURE_REVISION OutOfRange "watch from a revision that exists, or from none: then from now on";
    LEVEL_TOO_OLD FailedPrecondition "ares cluster level tells which program is too old";
    DEPENDENCY_UNKNOWN NotFound "name jobs that exist: ares queue --all lists them";
    DEADLINE_TOO_SOON InvalidArgument "name a later --deadline, an earlier --begin or --reservation, or a shorter --time-limit";
    CONFLICT FailedPrecondition "look at what it names with ares show or list, then ask for what goes with that";
    NOT_EMPTY FailedPrecondition "wait until what it names has ended, or cancel it";
    QUOTA_PENDING ResourceExhausted "wait until some have started, or submit jobs that are alike as one --array, which counts once; \
                  operators change the limits with ares tenant set TENANT --max-pending N or --max-pending-per-user N";
    PRIORITY_UNKNOWN NotFound "name one of ares priority list";
    PRIORITY_DENIED PermissionDenied "use another one: ares priority list; operators permit more with ares priority set NAME --value N --tenants T, \
                    or ares policy set --max-priority N";
    CLAIMED FailedPrecondition "what is free is kept for another task";
    VICTIM_PROTECTED FailedPrecondition "the job may not be ended for this one";
    RESERVED FailedPrecondition "the machine is set aside in that time";
    RESERVATION_UNKNOWN NotFound "name one of ares reservation list";
    RESERVATION_DENIED PermissionDenied "submit without --reservation, or have it made for this tenant or user";
    GENERATION_STALE FailedPrecondition "name a --generation above the backup's, or none";
    HISTORY_DAMAGED DataLoss "ask another replica with --server; look at this one's disk: its row comes back by itself once another replica has it";
    INVITATION_REFUSED Unauthenticated "make a new one on a replica's machine: ares invite";
    TLS_NEEDED Unavailable "users type ares login USER@HOST, where HOST runs a replica; machines and other programs need the CA, which stands in DIR/env of a replica";
    LOGIN_NEEDED Unauthenticated "ares login USER@HOST gets a token, where HOST runs a replica; programs find one in ARES_TOKEN";
    ROLE_NEEDED PermissionDenied "an admin gives roles: ares people set NAME ROLE; ares people lists the admins";
    MACHINE_REMOVED Unauthenticated "type ares invite on a replica's machine (with --replica for a replica), and the command that it prints on this one";
    TENANT_DENIED PermissionDenied "name another --tenant: ares tenant list; operators let people in with ares tenant set TENANT --members +NAME";
    HTTP_REFUSED PermissionDenied "call a replica by its address, from a program or a page of its own; on another machine use ares, or read only";
    ACCOUNT_DENIED PermissionDenied "ask the owner of this cluster, or start your own with ares dev";
}

/// The reason with this name.
pub fn find(name: &str) -> Option<&'static Reason> {
    ALL.iter().find(|reason| reason.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_unique_and_upper_snake() {
        let mut seen = std::collections::BTreeSet::new();
        for reason in ALL {
            assert!(seen.insert(reason.name), "{} stands twice", reason.name);
            assert!(reason.name.chars().all(|c| c.is_ascii_uppercase() || c == '_'), "{}", reason.name);
        }
    }
}
