//! The payload of a job submission.

use serde::{Deserialize, Serialize};

use crate::encoding::extension::Extension;
use crate::record::spec::{JobSpec, Retry};
use crate::record::{Body, DefaultValue};

/// A submission, with names as the client gave them; `apply` interns tenant, queue and GPU types.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubmitJob {
    pub tenant: String,
    pub queue: String,
    /// GPU types by slug; `apply` fills the spec's own `gpu_types`, which is empty here.
    pub gpu_types: Vec<String>,
    pub spec: JobSpec,
    pub body: Body,
    /// The job waits until it is released.
    pub hold: bool,
    /// A named priority, whose value replaces the spec's; empty = none.
    pub priority_class: String,
    /// If the leader added job defaults: the digest of the submission without them, so that a retry is recognized after
    /// they have changed.
    #[serde(with = "Extension::<164>")]
    pub request_digest: Option<u128>,
    /// Those of the site's job defaults that compete with the defaults of rules, and so are filled in by `apply`.
    #[serde(with = "Extension::<276>")]
    pub job_defaults: Vec<DefaultValue>,
}

/// Retries of `ares submit` by default; `run`, `dev` and the Slurm commands use none.
pub fn default_retry() -> Retry {
    Retry { max: 3, initial_ms: 1_000, mult_milli: 2_000, max_ms: 300_000, on_exit: [].into() }
}
