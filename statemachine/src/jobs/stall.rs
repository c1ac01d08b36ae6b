//! Which stall limits apply to a job.

use crate::command::SetPolicy;
use crate::id::JobId;
use crate::record::Body;
use crate::settings::{StallDefaults, UNLIMITED_LEASE_TTL_MS};
use crate::spec::{MAX_LIMIT_MS, StallLimits};
use crate::state::State;

/// Output is sampled only every few seconds.
const MIN_STALL_TIMEOUT_MS: u64 = 5_000;

impl StallLimits {
    /// The timeout of a job that opts out.
    pub const OFF: u64 = UNLIMITED_LEASE_TTL_MS;

    pub fn has_timeout(self) -> bool {
        ![0, Self::OFF].contains(&self.timeout_ms)
    }

    pub fn is_exceeded(self, silent_ms: u64, run_ms: u64) -> bool {
        self.has_timeout() && silent_ms >= self.timeout_ms && run_ms >= self.startup_ms
    }

    pub(crate) fn validation_error(self) -> Option<String> {
        let Self { timeout_ms, startup_ms } = self;
        if self.has_timeout() && !(MIN_STALL_TIMEOUT_MS..=MAX_LIMIT_MS).contains(&timeout_ms) {
            return Some(format!("stall_timeout_ms is {timeout_ms}, must be {MIN_STALL_TIMEOUT_MS} to {MAX_LIMIT_MS}"));
        }
        (startup_ms > MAX_LIMIT_MS).then(|| format!("stall_startup_ms is {startup_ms}, the limit is {MAX_LIMIT_MS}"))
    }
}

impl Body {
    /// Whether the job waits for its user: on a terminal, on a pipe, or as an allocation for steps, like salloc's.
    pub fn is_interactive(&self) -> bool {
        self.terminal || self.input || self.argv == ["sleep", "infinity"]
    }
}

impl State {
    /// The job's limits with the site's defaults filled in. `None` = it is not even flagged.
    pub fn stall_limits(&self, id: JobId) -> Option<StallLimits> {
        let job = &self.jobs.get(&id)?.value;
        let (own, site) = (job.spec.stall(), self.meta.settings.planning.stall);
        // These cannot opt out, since partners may not know the option.
        let is_federated = job.origin().is_some() || job.spec.federation_policy().is_some();
        let timeout_ms = match own.timeout_ms {
            StallLimits::OFF => return None,
            _ if job.service().is_some() => return None,
            0 if self.body(id).is_none_or(Body::is_interactive) => return None,
            0 if is_federated || id < site.first_job => 0,
            0 => site.limits.timeout_ms,
            own_ms => own_ms,
        };
        let startup_ms = if own.startup_ms == 0 { site.limits.startup_ms } else { own.startup_ms };
        Some(StallLimits { timeout_ms, startup_ms })
    }

    pub(crate) fn updated_stall_defaults(&self, set: &SetPolicy) -> StallDefaults {
        let StallDefaults { limits: old, first_job } = self.meta.settings.planning.stall;
        let limits = StallLimits {
            timeout_ms: set.stall_timeout_ms.map_or(old.timeout_ms, |ms| if ms == StallLimits::OFF { 0 } else { ms }),
            startup_ms: set.stall_startup_ms.unwrap_or(old.startup_ms),
        };
        let is_stricter = limits.has_timeout() && (!old.has_timeout() || limits.timeout_ms < old.timeout_ms);
        StallDefaults { limits, first_job: if is_stricter { JobId(self.meta.next_job) } else { first_job } }
    }
}
