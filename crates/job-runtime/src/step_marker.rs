//! Marks a process with its attempt and its srun step. The marker is the soft `RLIMIT_LOCKS`, which Linux does not
//! enforce. Descendants inherit it, and keep it when they lose their parent or overwrite their environment.
//!
//! Its decimal digits are a 1, ten for the attempt, one for the [`Origin`] (0 outside a step), and seven for the step.
//! The script in `client::agents::signal` parses them too.

use std::fmt::Display;

const BASE: u64 = 10u64.pow(18);
const ATTEMPT_UNIT: u64 = 10u64.pow(8);
const ORIGIN_UNIT: u64 = 10u64.pow(7);

/// What started a task. Step numbers are unique only among the tasks that srun starts on its own node.
#[derive(Clone, Copy, Debug)]
pub enum Origin {
    Shim = 1,
    Srun = 2,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepMarker(u64);

impl StepMarker {
    /// The marker of an attempt's processes outside any step.
    pub fn of_attempt(hash: u32) -> Self {
        Self(BASE + u64::from(hash) * ATTEMPT_UNIT)
    }

    /// `pid`: a process ID, or `self`.
    pub fn of_process(pid: impl Display) -> Option<Self> {
        let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
        let line = limits.lines().find_map(|line| line.strip_prefix("Max file locks"))?;
        Self::from_limit(line.split_ascii_whitespace().next()?.parse().ok()?)
    }

    pub fn from_limit(limit: u64) -> Option<Self> {
        (limit / BASE == 1).then_some(Self(limit))
    }

    pub fn limit(self) -> u64 {
        self.0
    }

    pub fn with_step(self, origin: Origin, step: u32) -> Self {
        Self(self.0 - self.0 % ATTEMPT_UNIT + origin as u64 * ORIGIN_UNIT + u64::from(step) % ORIGIN_UNIT)
    }

    /// Marks this process, unless its hard limit is too low. It makes only system calls, so it may run after a fork.
    pub fn apply(self) {
        #[cfg(target_os = "linux")]
        {
            use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
            let _ = setrlimit(Resource::Locks, Rlimit { current: Some(self.0), ..getrlimit(Resource::Locks) });
        }
    }
}
