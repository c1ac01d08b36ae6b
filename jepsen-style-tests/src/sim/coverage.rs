//! Situations that a set of runs must have reached at least once: without them the runs prove nothing.

use std::collections::BTreeMap;

pub const LEVEL_RAISED: &str = "the feature level was raised during the faults";
pub const ADOPTED: &str = "a restored cluster learnt of a later attempt";
pub const CONTEST_WON: &str = "a large job started in spite of a sweep";
pub const DEVICE_GIVEN: &str = "a job started with a device";
pub const LESS_THAN_ITS_SHARE: &str = "a job started with less than its share of cores or memory";
pub const WHOLE_NODE_GIVEN: &str = "a job took a whole node";
pub const GPU_SHARED: &str = "two jobs ran on one GPU";
pub const GRACE_CUT: &str = "a kill ended a grace period";
pub const OWNED_NODE_USED: &str = "a job started in a partition that only its tenant may use";
pub const RULE_CAP_REACHED: &str = "jobs reached the cap of a rule";
pub const USER_LIMIT_REACHED: &str = "a user reached a limit per user";
pub const PEER_LOST: &str = "a rank lost a peer to a fault";
pub const RESUMED: &str = "an attempt resumed from a checkpoint";
pub const PARTIAL_REPORT: &str = "a node reported the checkpoints of only some jobs";
pub const VERSION_RESTORED: &str = "a node restored a managed checkpoint";
pub const DIRECTORY_RESTORED: &str = "an attempt found its persistent directory as the last one left it";
pub const INPUT_MOVED: &str = "a node was retired after an input had moved off it";
pub const RESULTS_MOVED: &str = "a node was retired after an ended job's last copy had moved off it";
pub const BRIEF_UNRECORDED: &str = "a brief job left files, and got no version";
pub const LONG_RECORDED: &str = "a job got a version because it was not brief";
pub const DEFAULT_RESTORED: &str = "an attempt resumed from a directory that persists by default";
pub const RUNNING_PINNED: &str = "a reader started from a pin of a running job";
pub const ENDED_PINNED: &str = "a reader started from a pin of an ended job";
pub const CHILD_STARTED: &str = "a child started with its parent's files";
pub const INPUT_CAPTURED: &str = "an input got a version on demand";
pub const SECOND_COPY_DELETED: &str = "a low disk deleted a second copy";
pub const UNSAVED_RELEASED: &str = "a job was held for its unsaved files until its release";
pub const RUN_CONTINUED: &str = "a resubmission continued a run";
pub const RUN_REFUSED: &str = "a resubmission was refused, for its run had an unfinished job";
pub const QUOTA_RAISED: &str = "a job waited for the quota for files";
pub const CLIENT_STARTED: &str = "a client started once its server was ready";
pub const COLD_START: &str = "a held request reached an instance";
pub const BUSY_DRAIN: &str = "an instance with requests began to drain";
pub const BROKEN_ROLLOUT: &str = "an old instance served while its successor failed";
pub const FALLBACK_STARTED: &str = "an earlier generation started in place of the newest";
pub const INSTANCE_STOPPED: &str = "a drained instance was stopped";
pub const START_HELD: &str = "a gang's nodes were held while one of them was silent";
pub const PREEMPTED_DURING_HOLD: &str = "a job preempted others while a planned start was held";
pub const CRASHER_HELD: &str = "a job that crashed three nodes was held";
pub const FENCED: &str = "a silent node was fenced";
pub const ROLE_GAINED: &str = "an operator changed another user's job";
pub const ROLE_LOST: &str = "a command was refused, for its author was an operator no more";
pub const NAME_KEPT: &str = "a machine with another key was refused its name";
pub const NAME_FREED: &str = "a machine got its name back with another key";
pub const KEY_REFUSED: &str = "a machine was refused with a key that was shut out";
pub const ROTATED: &str = "a rotation came to its end although a leader died";

/// The conditions that a campaign must reach.
pub const REQUIRED: &[&str] = &[
    "a cancel reached running tasks of an array",
    "a gang started in the rack that it requires",
    "a gang waited for a rack",
    "a gang was planned over several racks",
    "a gang was planned whole into one rack",
    "a job started inside its reservation",
    "a job started on machines that it chose",
    "a job that gave its place for another's turn came to its end",
    "a job that a window sent away came to its end",
    "a job waited for the end of a window",
    "a job was cut over several machines",
    "a job started on slices of GPUs",
    ADOPTED,
    CONTEST_WON,
    DEVICE_GIVEN,
    GPU_SHARED,
    LESS_THAN_ITS_SHARE,
    WHOLE_NODE_GIVEN,
    LEVEL_RAISED,
    OWNED_NODE_USED,
    USER_LIMIT_REACHED,
    RULE_CAP_REACHED,
    PEER_LOST,
    RESUMED,
    VERSION_RESTORED,
    PARTIAL_REPORT,
    DIRECTORY_RESTORED,
    BRIEF_UNRECORDED,
    LONG_RECORDED,
    DEFAULT_RESTORED,
    RUNNING_PINNED,
    ENDED_PINNED,
    CHILD_STARTED,
    INPUT_CAPTURED,
    UNSAVED_RELEASED,
    RUN_CONTINUED,
    RUN_REFUSED,
    CLIENT_STARTED,
    COLD_START,
    BUSY_DRAIN,
    BROKEN_ROLLOUT,
    FALLBACK_STARTED,
    "a drained instance was stopped: replaced",
    "a drained instance was stopped: unneeded",
    "a drained instance was stopped: reclaimed",
    "a drained instance was stopped: silent node",
    START_HELD,
    CRASHER_HELD,
    FENCED,
    ROLE_GAINED,
    ROLE_LOST,
    NAME_KEPT,
    NAME_FREED,
    KEY_REFUSED,
    ROTATED,
    "a leader was lost between a grant and its receipt",
    "a new leader gave running leases their grace",
    "a placement was refused",
    "a preempted job ran to its end",
    "a registration was overtaken by another",
    "a report was refused: EPOCH_STALE",
    "a report was refused: TOKEN_STALE",
    "a process outlived its SIGKILL by more than the margin",
    "a repeated request was answered from the table",
    "a running attempt made room for an urgent job",
    "a replica was restarted and replayed its log",
    "a shim ended its rank after the agent had died",
    "a short cycle started a job between two long ones",
    "a stale leader refused a read",
    "a task started behind the one of its index",
    "a task was skipped, for the one of its index had failed",
    "a younger job stood before an older one by its ratio",
    "an agent re-attached to running ranks",
    "an array came to its end with the last of its tasks",
    "an elastic job had its least",
    "an elastic job had more than its least",
    "an uncommitted entry was adopted by the next leader",
    "an uncommitted entry was lost",
    "heartbeats were not acknowledged for want of a quorum",
    "snapshot installed on a replica that was away",
    "two leaders alive in different terms",
];

/// Counts by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage(pub BTreeMap<String, u64>);

impl Coverage {
    pub fn hit(&mut self, what: &str) {
        match self.0.get_mut(what) {
            Some(hits) => *hits += 1,
            None => {
                self.0.insert(what.to_owned(), 1);
            }
        }
    }

    /// Counts a condition both in total and by kind.
    pub fn hit_code(&mut self, what: &str, code: &str) {
        self.hit(what);
        self.hit(&format!("{what}: {code}"));
    }
}
