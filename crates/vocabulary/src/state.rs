//! The states of jobs, attempts, nodes and GPUs. Messages and JSON carry them as words, and a newer server may send one
//! that this release does not know.

use std::fmt;

/// Defines an enum with its words. It can be compared with a message's field, as in `job.state == JobState::Running`.
macro_rules! states {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name<'a> {
            $($(#[$variant_doc])* $variant,)*
            /// Any other word, such as a newer server's.
            Unknown(&'a str),
        }

        impl<'a> $name<'a> {
            pub const ALL: &'static [$name<'static>] = &[$($name::$variant),*];

            pub fn parse(word: &'a str) -> Self {
                match word {
                    $($word => Self::$variant,)*
                    _ => Self::Unknown(word),
                }
            }

            pub const fn name(self) -> &'a str {
                match self {
                    $(Self::$variant => $word,)*
                    Self::Unknown(word) => word,
                }
            }
        }

        impl fmt::Display for $name<'_> {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.pad(self.name())
            }
        }

        impl PartialEq<$name<'_>> for String {
            fn eq(&self, state: &$name<'_>) -> bool {
                self == state.name()
            }
        }
    };
}

states! {
    /// The state of a job, which is also its outcome once it has ended. Schemas and help list them in this order.
    JobState {
        Pending = "PENDING",
        Starting = "STARTING",
        Running = "RUNNING",
        Retrying = "RETRYING",
        /// The attempt is stopping, and then the job is pending.
        Preempted = "PREEMPTED",
        /// The attempt has lost a node. Once its other ranks have stopped, the job is retried.
        Lost = "LOST",
        Succeeded = "SUCCEEDED",
        Failed = "FAILED",
        Cancelled = "CANCELLED",
        TimedOut = "TIMED_OUT",
        Skipped = "SKIPPED",
    }
}

impl JobState<'static> {
    /// Of jobs that wait for their next attempt.
    pub const WAITING: [Self; 4] = [Self::Pending, Self::Retrying, Self::Preempted, Self::Lost];
    pub const STARTED: [Self; 2] = [Self::Starting, Self::Running];
    pub const OUTCOMES: [Self; 5] = [Self::Succeeded, Self::Failed, Self::Cancelled, Self::TimedOut, Self::Skipped];
    /// The outcomes that `resubmit --failed` selects.
    pub const FAILURES: [Self; 3] = [Self::Failed, Self::TimedOut, Self::Skipped];
}

impl JobState<'_> {
    pub fn is_waiting(self) -> bool {
        JobState::WAITING.contains(&self)
    }

    pub fn has_ended(self) -> bool {
        JobState::OUTCOMES.contains(&self)
    }

    /// The words, for a request or a schema.
    pub fn names(states: &[Self]) -> Vec<String> {
        states.iter().map(Self::to_string).collect()
    }
}

states! {
    /// How an attempt ended. A job's `ending` has it while the attempt's processes are stopping.
    Verdict {
        Succeeded = "SUCCEEDED",
        Failed = "FAILED",
        TimedOut = "TIMED_OUT",
        Cancelled = "CANCELLED",
        Lost = "LOST",
        LaunchFailed = "LAUNCH_FAILED",
        LaunchFailedByNode = "LAUNCH_FAILED_BY_NODE",
        GpuFault = "GPU_FAULT",
        Preempted = "PREEMPTED",
    }
}

impl Verdict<'_> {
    pub fn is_launch_failure(self) -> bool {
        matches!(self, Self::LaunchFailed | Self::LaunchFailedByNode)
    }
}

states! {
    NodeState {
        Ready = "READY",
        /// Out of service, whether or not its agent responds.
        Out = "OUT",
        /// In service, but its agent has missed heartbeats.
        Silent = "SILENT",
    }
}

states! {
    GpuHealth {
        Ok = "OK",
        DrainWhenIdle = "DRAIN_WHEN_IDLE",
        Quarantined = "QUARANTINED",
        Dirty = "DIRTY",
        Unresponsive = "UNRESPONSIVE",
        Gone = "GONE",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_servers_word_is_kept_and_is_in_no_group() {
        let state = JobState::parse("SUSPENDED");
        assert_eq!((state, state.name()), (JobState::Unknown("SUSPENDED"), "SUSPENDED"));
        assert!(!state.is_waiting() && !state.has_ended());
    }

    #[test]
    fn each_job_state_is_in_one_group() {
        let grouped = [&JobState::WAITING[..], &JobState::STARTED, &JobState::OUTCOMES].concat();
        for state in JobState::ALL {
            assert_eq!(JobState::parse(state.name()), *state);
            assert_eq!(grouped.iter().filter(|other| *other == state).count(), 1, "{state}");
        }
    }
}
