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
    NOT_LEADER Unavailable "send the request to the leader named in the error; Ares clients do this automatically";
    NO_QUORUM Unavailable "a majority of the replicas must be up and connected: check ares cluster status; --stale reads work \
         without a majority";
    OUTCOME_UNKNOWN Unavailable "retry with the same request id: it takes effect only once";
    BUSY ResourceExhausted "wait for the delay in RetryInfo, then retry with the same request id";
    IMAGE_BEHIND ResourceExhausted "the disk cannot keep up with the load: wait for the delay in RetryInfo";
    DISK_FULL ResourceExhausted "free space on the replica's disk, or inodes if df -i shows none left; it resumes automatically";
    STOPPING Unavailable "ask another replica";
    CLUSTER_MISMATCH FailedPrecondition "--server and --cluster-id (ARES_SERVER, ARES_CLUSTER) do not match: check which cluster the address \
         belongs to";
    JOIN_TOKEN_REFUSED Unauthenticated "pass the cluster's join token, from DIR/env of the first replica";
    MEMBERSHIP_REFUSED FailedPrecondition "check the replicas: ares cluster members, ares cluster status";
    TOO_LARGE InvalidArgument "reduce the request to fit the stated limit";
    INVALID_ARGUMENT InvalidArgument "correct the listed fields";
    NOT_IMPLEMENTED_YET Unimplemented "omit the field";
    // The keyspace.
    COMPACTED OutOfRange "list again and watch from the list's revision";
    REVISION_NOT_LOCAL OutOfRange "ask another replica";
    // Refusals of the state machine, under its own codes.
    REQUEST_MISMATCH InvalidArgument "use a new request id for each distinct request";
    REQUEST_EXPIRED FailedPrecondition "check whether the first try took effect; if not, use a new request id";
    REQUEST_FROM_FUTURE FailedPrecondition "compare this machine's clock with the replicas': one of them is wrong";
    REQUESTS_FULL ResourceExhausted "retry later: the table of recent request ids is full";
    TENANT_UNKNOWN NotFound "choose a tenant from ares tenant list, or create one with ares tenant create";
    QUEUE_UNKNOWN NotFound "omit the queue: each tenant has only one";
    NEVER_FITS InvalidArgument "request less, or other nodes";
    INVALID_SPEC InvalidArgument "correct the field named in the error";
    STATE_FULL ResourceExhausted "wait until jobs end, or raise the stated limit";
    NOT_FOUND NotFound "look it up: ares queue, ares nodes";
    ALREADY_ENDED FailedPrecondition "it has already ended: see ares show, or run it again with ares resubmit";
    NOT_OWNER PermissionDenied "ask its owner or an operator; in an open cluster, an operator can prefix the command with USER=OWNER";
    TASK_GONE FailedPrecondition "the task is no longer pending";
    ATTEMPT_MOVED FailedPrecondition "the task has started another attempt";
    NODE_NOT_READY FailedPrecondition "the node is not accepting jobs";
    EPOCH_MOVED FailedPrecondition "the machine registered again";
    GPU_TAKEN FailedPrecondition "another lease holds the GPU";
    GPU_UNHEALTHY FailedPrecondition "the GPU is out of service";
    NO_FIT FailedPrecondition "the node does not have enough free resources";
    QUOTA ResourceExhausted "a cap is reached: ares rules shows your usage";
    IDENTITY_CONFLICT AlreadyExists "give the agent another --name: this one is in use";
    LIMIT ResourceExhausted "the stated limit is reached";
    EPOCH_STALE FailedPrecondition "the agent was superseded: it registers again";
    TOKEN_STALE FailedPrecondition "the attempt is over: a newer token exists";
    ALREADY_DECIDED FailedPrecondition "the lease already has an outcome";
    NOT_DUE FailedPrecondition "it is not due yet by the cluster's clock";
    NOT_STUCK FailedPrecondition "only processes on an unresponsive node can be confirmed dead";
    SESSION_UNKNOWN NotFound "open a new session: this one ended";
    LOCK_NOT_HELD FailedPrecondition "see its holder: ares get /locks/NAME";
    FUTURE_REVISION OutOfRange "watch from an existing revision, or omit it to watch from now";
    LEVEL_TOO_OLD FailedPrecondition "ares cluster level shows which replica needs an upgrade";
    DEPENDENCY_UNKNOWN NotFound "use existing jobs: ares queue --all lists them";
    DEADLINE_TOO_SOON InvalidArgument "use a later --deadline, an earlier --begin or --reservation, or a shorter --time-limit";
    CONFLICT FailedPrecondition "check its current state with ares show or list, then adjust the request";
    NOT_EMPTY FailedPrecondition "wait until the jobs that use it have ended, or cancel them";
    QUOTA_PENDING ResourceExhausted "wait until some have started, or submit similar jobs as one --array, which counts once; operators \
         change the limits with ares tenant set TENANT --max-pending N or --max-pending-per-user N, or in a rule";
    PRIORITY_UNKNOWN NotFound "choose one from ares priority list";
    PRIORITY_DENIED PermissionDenied "use another one: ares priority list; operators permit more with ares priority set NAME --tenants T, \
                    or ares policy set --max-priority N";
    CLAIMED FailedPrecondition "the free resources are reserved for another task";
    VICTIM_PROTECTED FailedPrecondition "the job cannot be preempted for this one";
    RESERVED FailedPrecondition "the node is reserved during that time";
    RESERVATION_UNKNOWN NotFound "choose one from ares reservation list";
    RESERVATION_DENIED PermissionDenied "submit without --reservation, or ask an operator to allow this tenant or user";
    GENERATION_STALE FailedPrecondition "use a --generation above the backup's, or omit it";
    HISTORY_DAMAGED DataLoss "try another replica with --server, and check this one's disk; the record is repaired automatically if \
         another replica has it";
    INVITATION_REFUSED Unauthenticated "create a new one on a replica's host: ares invite";
    TLS_NEEDED Unavailable "run ares login USER@HOST, where HOST runs a replica; nodes and other programs need the CA from a \
         replica's DIR/env";
    LOGIN_NEEDED Unauthenticated "get a token with ares login USER@HOST, where HOST runs a replica; programs can set ARES_TOKEN";
    RESTORE_UNCONFIRMED Unauthenticated "try again once root has run ares backup confirm on a replica's host. Until then, root puts \
         ARES_TOKEN= before a command, so that it sends no token";
    ROLE_NEEDED PermissionDenied "an admin can grant a role with ares people set NAME ROLE; ares people lists the admins";
    MACHINE_REMOVED Unauthenticated "run ares invite on a replica's host (with --replica for a replica), then run the command that it prints \
         here";
    TENANT_DENIED PermissionDenied "choose another --tenant from ares tenant list; operators add members with ares tenant set TENANT \
         --members +NAME, and open a partition with ares partition set --tenants";
    RULE_REFUSED InvalidArgument "change the request: ares rules lists the rules that bind you";
    HTTP_REFUSED PermissionDenied "use the replica's own address, from a program or its dashboard; from other hosts HTTP is read-only, so \
         use ares";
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
    fn reason_names_are_unique_and_upper_snake_case() {
        let mut seen = std::collections::BTreeSet::new();
        for reason in ALL {
            assert!(seen.insert(reason.name), "{} stands twice", reason.name);
            assert!(reason.name.chars().all(|c| c.is_ascii_uppercase() || c == '_'), "{}", reason.name);
        }
    }
}
