//! The states of jobs, and the reasons why they wait, by Slurm's names.

use std::collections::BTreeSet;

use proto::v1;
use vocabulary::{JobState, Verdict};

use crate::error::SlurmError;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    Pending,
    Configuring,
    Running,
    Completing,
    Completed,
    Cancelled,
    Failed,
    Timeout,
    NodeFail,
    Deadline,
    OutOfMemory,
    Preempted,
    /// Only of an earlier attempt.
    Requeued,
}

/// Each state with its full and its short name.
const STATES: [(State, &str, &str); 13] = [
    (State::Pending, "PENDING", "PD"),
    (State::Configuring, "CONFIGURING", "CF"),
    (State::Running, "RUNNING", "R"),
    (State::Completing, "COMPLETING", "CG"),
    (State::Completed, "COMPLETED", "CD"),
    (State::Cancelled, "CANCELLED", "CA"),
    (State::Failed, "FAILED", "F"),
    (State::Timeout, "TIMEOUT", "TO"),
    (State::NodeFail, "NODE_FAIL", "NF"),
    (State::Deadline, "DEADLINE", "DL"),
    (State::OutOfMemory, "OUT_OF_MEMORY", "OOM"),
    (State::Preempted, "PREEMPTED", "PR"),
    (State::Requeued, "REQUEUED", "RQ"),
];
/// The states of jobs that have not ended.
pub const LIVE: [State; 4] = [State::Pending, State::Configuring, State::Running, State::Completing];
/// Slurm's states that no job has here. Clients name them in lists.
const OTHERS: [(&str, &str); 13] = [
    ("SUSPENDED", "S"),
    ("BOOT_FAIL", "BF"),
    ("LAUNCH_FAILED", "LF"),
    ("RECONFIG_FAIL", "RF"),
    ("REQUEUE_FED", "RF"),
    ("REQUEUE_HOLD", "RH"),
    ("RESIZING", "RS"),
    ("RESV_DEL_HOLD", "RD"),
    ("REVOKED", "RV"),
    ("SIGNALING", "SI"),
    ("SPECIAL_EXIT", "SE"),
    ("STAGE_OUT", "SO"),
    ("STOPPED", "ST"),
];
/// Slurm's pending reasons, each with the codes of Ares that it stands for. QUOTA and [`INFEASIBLE`] are apart.
const REASONS: [(&str, &[&str]); 15] = [
    (
        "Resources",
        &[
            "GPUS_BUSY",
            "DEVICES_BUSY",
            "CORES_BUSY",
            "MEM_BUSY",
            "LEASES_FULL",
            "BANDWIDTH",
            "TOPOLOGY",
            "PREEMPTING",
            "ELSEWHERE",
            "LENT",
        ],
    ),
    ("JobHeldUser", &["HELD"]),
    ("Dependency", &["DEPENDENCY"]),
    ("BeginTime", &["BEGIN_TIME", "BACKOFF"]),
    ("JobArrayTaskLimit", &["ARRAY_LIMIT"]),
    ("Priority", &["RESERVED", "SOON"]),
    ("ReqNodeNotAvail", &["NODES_OUT", "MAINTENANCE"]),
    ("Licenses", &["LICENSES_BUSY"]),
    ("AssocGrpGRESMinutes", &["BUDGET"]),
    ("AssociationResourceLimit", &["FILES_QUOTA"]),
    ("Reservation", &["SET_ASIDE", "RESERVATION_AHEAD"]),
    ("ReservationDeleted", &["RESERVATION_GONE"]),
    ("BadConstraints", &["ACCOUNT", "LACKING"]),
    ("Prolog", &["PULLING"]),
    ("None", &[""]),
];
/// Those of jobs that no node could run.
pub const INFEASIBLE: [&str; 5] = ["NO_NODES", "NO_SUCH_GPU_TYPE", "NEVER", "CONSTRAINT", "NO_CONTAINERS"];

impl State {
    pub fn from_job(job: &v1::Job) -> Self {
        let cause = job.result.as_ref().map_or("", |result| result.cause.as_str());
        let verdict = Verdict::parse(job.attempts.last().map_or("", |last| &last.verdict));
        match JobState::parse(&job.state) {
            _ if job.result.is_none() && !job.ending.is_empty() => Self::Completing,
            state if state.is_waiting() => Self::Pending,
            JobState::Starting => Self::Configuring,
            JobState::Running => Self::Running,
            JobState::Succeeded => Self::Completed,
            JobState::TimedOut => Self::Timeout,
            JobState::Cancelled | JobState::Skipped if cause == "DEADLINE" => Self::Deadline,
            JobState::Cancelled | JobState::Skipped => Self::Cancelled,
            _ if cause == "OUT_OF_MEMORY" || cause == proto::gpu_share::OVERRUN_CAUSE => Self::OutOfMemory,
            _ if matches!(verdict, Verdict::Lost | Verdict::GpuFault) => Self::NodeFail,
            _ if verdict == Verdict::Preempted => Self::Preempted,
            _ => Self::Failed,
        }
    }

    /// The accounting state, which skips transitional states because clients wait for a final one. A requeued job never
    /// appears as failed, and a cancelled job is CANCELLED even during its grace period.
    pub fn recorded(job: &v1::Job) -> Self {
        match Self::from_job(job) {
            Self::Completing if job.ending == Verdict::Preempted || job.ending == Verdict::Lost => Self::Pending,
            Self::Completing if job.ending == Verdict::Cancelled => Self::Cancelled,
            Self::Configuring | Self::Completing => Self::Running,
            state => state,
        }
    }

    fn names(self) -> (&'static str, &'static str) {
        let found = STATES.iter().find(|(state, ..)| *state == self);
        found.map_or(("UNKNOWN", "?"), |(_, name, short)| (name, short))
    }

    pub fn name(self) -> &'static str {
        self.names().0
    }

    pub fn short(self) -> &'static str {
        self.names().1
    }

    pub fn has_ended(self) -> bool {
        self >= Self::Completed
    }
}

/// The states of a list such as `PD,running`; `None` for `all`.
pub fn read(names: &[String]) -> Result<Option<Vec<State>>, SlurmError> {
    let mut states = Vec::new();
    for name in names {
        let is_it = |full: &str, short: &str| [full, short].iter().any(|other| other.eq_ignore_ascii_case(name));
        match STATES.iter().find(|(_, full, short)| is_it(full, short)) {
            Some((state, ..)) => states.push(*state),
            None if name.eq_ignore_ascii_case("all") => return Ok(None),
            None if OTHERS.iter().any(|(full, short)| is_it(full, short)) => {}
            None => {
                let known = STATES.iter().map(|(_, full, _)| *full).chain(OTHERS.iter().map(|(full, _)| *full));
                let known = known.collect::<Vec<_>>().join(",");
                let error = SlurmError::new(format!("Invalid job state specified: {name}"));
                return Err(error.with_line(format!("Valid job states include: {known}")));
            }
        }
    }
    Ok(Some(states))
}

/// The states in which a replica may show the jobs that have these, in `squeue` or in the accounting. Empty = any.
pub fn to_ares(states: &[State]) -> Vec<String> {
    let mut names = BTreeSet::new();
    for state in states {
        names.extend(JobState::names(match state {
            State::Pending => JobState::WAITING.as_slice(),
            State::Configuring | State::Running => &JobState::STARTED,
            State::Completing => &[JobState::Starting, JobState::Running, JobState::Preempted, JobState::Lost],
            State::Completed => &[JobState::Succeeded],
            State::Timeout => &[JobState::TimedOut],
            State::Deadline => &[JobState::Cancelled, JobState::Skipped],
            State::Failed | State::NodeFail | State::OutOfMemory | State::Preempted => &[JobState::Failed],
            // An array in any state may have cancelled tasks, and any job an earlier attempt.
            State::Cancelled | State::Requeued => return Vec::new(),
        }));
    }
    names.into_iter().collect()
}

/// A code that a later release may have added counts as `Resources`.
fn pending_reason(code: &str, limit: v1::QuotaLimit) -> &'static str {
    match code {
        "QUOTA" => match limit {
            v1::QuotaLimit::Unspecified => "AssociationResourceLimit",
            v1::QuotaLimit::Gpus => "AssocGrpGRES",
            v1::QuotaLimit::Cores => "AssocGrpCpuLimit",
            v1::QuotaLimit::Memory => "AssocGrpMemLimit",
            v1::QuotaLimit::GpusPerUser => "QOSMaxGRESPerUser",
            v1::QuotaLimit::JobsPerUser => "AssocMaxJobsLimit",
        },
        code if INFEASIBLE.contains(&code) => "BadConstraints",
        code => REASONS.iter().find(|(_, codes)| codes.contains(&code)).map_or("Resources", |(theirs, _)| theirs),
    }
}

/// Why a job in this state waits, or what ended it.
pub fn reason(state: State, job: &v1::Job) -> &'static str {
    match state {
        State::Pending => pending_reason(&job.reason_code, job.quota_limit()),
        State::Failed => "NonZeroExitCode",
        State::Timeout => "TimeLimit",
        State::OutOfMemory => "OutOfMemory",
        State::NodeFail => "NodeDown",
        State::Deadline => "DeadLine",
        _ => "None",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(state: &str, ending: &str) -> v1::Job {
        v1::Job { state: state.into(), ending: ending.into(), ..Default::default() }
    }

    fn ended(state: &str, cause: &str, verdict: &str) -> v1::Job {
        let result = Some(v1::Result { cause: cause.into(), ..Default::default() });
        let attempts = vec![v1::Attempt { verdict: verdict.into(), ..Default::default() }];
        v1::Job { result, attempts, ..job(state, "") }
    }

    #[test]
    fn job_states_map_to_slurm_states() {
        for (job, live, recorded) in [
            (job("PENDING", ""), "PENDING", "PENDING"),
            (job("RETRYING", ""), "PENDING", "PENDING"),
            (job("STARTING", ""), "CONFIGURING", "RUNNING"),
            (job("RUNNING", ""), "RUNNING", "RUNNING"),
            (job("RUNNING", "CANCELLED"), "COMPLETING", "CANCELLED"),
            (job("RUNNING", "FAILED"), "COMPLETING", "RUNNING"),
            (job("PREEMPTED", "PREEMPTED"), "COMPLETING", "PENDING"),
            (ended("SUCCEEDED", "", "SUCCEEDED"), "COMPLETED", "COMPLETED"),
            (ended("CANCELLED", "", "CANCELLED"), "CANCELLED", "CANCELLED"),
            (ended("CANCELLED", "DEADLINE", ""), "DEADLINE", "DEADLINE"),
            (ended("SKIPPED", "PARENT", ""), "CANCELLED", "CANCELLED"),
            (ended("FAILED", "", "FAILED"), "FAILED", "FAILED"),
            (ended("FAILED", "", "LOST"), "NODE_FAIL", "NODE_FAIL"),
            (ended("FAILED", "OUT_OF_MEMORY", "FAILED"), "OUT_OF_MEMORY", "OUT_OF_MEMORY"),
            (ended("TIMED_OUT", "", "TIMED_OUT"), "TIMEOUT", "TIMEOUT"),
        ] {
            assert_eq!((State::from_job(&job).name(), State::recorded(&job).name()), (live, recorded), "{job:?}");
            for state in [State::from_job(&job), State::recorded(&job)] {
                let requested = to_ares(&[state]);
                assert!(requested.is_empty() || requested.contains(&job.state), "{state:?} misses {job:?}");
            }
        }
    }

    #[test]
    fn state_filters_accept_short_and_long_names() {
        let of = |names: &str| read(&names.split(',').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(of("pd,RUNNING,S"), Ok(Some(vec![State::Pending, State::Running])));
        assert_eq!(of("all"), Ok(None));
        assert!(of("x").is_err_and(|fault| fault.lines("squeue").contains("specified: x\n")));
    }

    #[test]
    fn pending_codes_map_to_slurm_reasons() {
        let reasons = ["GPUS_BUSY", "HELD", "NEVER", ""].map(|code| pending_reason(code, v1::QuotaLimit::Unspecified));
        assert_eq!(reasons, ["Resources", "JobHeldUser", "BadConstraints", "None"]);
        let mut mapped: Vec<&str> = REASONS.iter().flat_map(|(_, codes)| *codes).copied().chain(INFEASIBLE).collect();
        mapped.push("QUOTA");
        let mut known: Vec<&str> = vocabulary::pending::CODES.iter().map(|(code, ..)| *code).chain([""]).collect();
        mapped.sort_unstable();
        known.sort_unstable();
        assert_eq!(mapped, known);
    }
}
