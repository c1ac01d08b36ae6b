//! Checks at submission whether a job can ever run on the existing nodes. The check costs more than the submission, so
//! results are cached until nodes or tenant limits change.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use scheduling::explain::{feasibility_view, infeasibility};
use scheduling::plan::Cache;
use statemachine::TenantId;
use statemachine::record::{Counts, Job};
use statemachine::spec::Shape;

use crate::raft::state::submitted_jobs::{FeasibilityInputs, SubmittedJob};
use crate::replica::Replica;

/// The cache is cleared when it reaches this size.
const MAX_CACHE_ENTRIES: usize = 4_096;

/// What the answer depends on: the tenant, the reservation, the shape, how often its GPUs may be doubled, licenses,
/// and the time limit.
type CacheKey = (TenantId, String, Shape, u8, Counts, u64);

#[derive(Clone, Default)]
pub struct FeasibilityCache {
    answers: Arc<RwLock<CachedResults>>,
    /// Locked while a submission is checked against the nodes.
    cache: Arc<Mutex<Cache>>,
}

#[derive(Default)]
struct CachedResults {
    of: Arc<FeasibilityInputs>,
    known: BTreeMap<CacheKey, String>,
}

/// Whether two jobs that stay in this cluster get the same answer.
pub fn ask_alike(one: &Job, other: &Job) -> bool {
    let is_plain = |job: &Job| job.spec.terms.is_none();
    is_plain(one)
        && is_plain(other)
        && one.tenant == other.tenant
        && one.spec.shape == other.spec.shape
        && one.spec.limit_ms == other.spec.limit_ms
}

impl FeasibilityCache {
    /// Why the job can never run; empty if it can, has ended, or could not be checked.
    pub fn infeasible_reason(&self, replica: &Replica, made: &SubmittedJob) -> String {
        let key = cache_key(made.job());
        if let Some(reason) = self.known(&key, &made.cluster) {
            return reason;
        }
        // Skip the check if another is running: a warning is not worth the wait.
        let Ok(mut cache) = self.cache.try_lock() else { return String::new() };
        let seen = replica.with_state(|state| Some((state.jobs.get(&made.id)?.value.clone(), feasibility_view(state))));
        let Some((job, state)) = seen else { return String::new() };
        let reason = infeasibility(&state, &mut cache, &job).map_or_else(String::new, |reason| reason.to_string());
        self.keep(FeasibilityInputs::from_state(&state), key, reason.clone());
        reason
    }

    fn known(&self, key: &CacheKey, now: &FeasibilityInputs) -> Option<String> {
        let answers = self.answers.read().unwrap_or_else(PoisonError::into_inner);
        answers.known.get(key).filter(|_| answers.of.is_same(now)).cloned()
    }

    fn keep(&self, of: Arc<FeasibilityInputs>, key: CacheKey, reason: String) {
        let mut answers = self.answers.write().unwrap_or_else(PoisonError::into_inner);
        if !answers.of.is_same(&of) || answers.known.len() >= MAX_CACHE_ENTRIES {
            *answers = CachedResults { of, known: BTreeMap::new() };
        }
        answers.known.insert(key, reason);
    }
}

fn cache_key(job: &Job) -> CacheKey {
    let spec = &job.spec;
    let licenses = spec.licenses().cloned().unwrap_or_default();
    (job.tenant, spec.reservation().to_owned(), spec.shape.clone(), spec.doublings(), licenses, spec.limit_ms)
}
