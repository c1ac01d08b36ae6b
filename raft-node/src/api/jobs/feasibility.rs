//! Checks at submission whether a job can ever run on the existing nodes. The check costs more than the submission, so
//! results are cached until nodes or tenant limits change.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use scheduling::explain::{feasibility_snapshot, infeasibility};
use scheduling::plan::Cache;
use statemachine::TenantId;
use statemachine::record::{Counts, Job};
use statemachine::spec::Shape;

use crate::raft::state::submitted_jobs::{FeasibilityInputs, SubmittedJob};
use crate::replica::Replica;

/// Most answers that are kept; at the limit all are dropped.
const MAX_CACHE_ENTRIES: usize = 4_096;

/// What the answer depends on: the tenant, the reservation, the shape, how often its GPUs may be doubled, licenses,
/// and the time limit.
type CacheKey = (TenantId, String, Shape, u8, Counts, u64);

#[derive(Clone, Default)]
pub struct FeasibilityCache {
    answers: Arc<RwLock<CachedResults>>,
    /// Locked while a submission looks at the machines.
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
    /// Empty if the job can run, is over, or nothing is known.
    pub fn infeasible_reason(&self, replica: &Replica, made: &SubmittedJob) -> String {
        let asked = asked(made.job());
        if let Some(told) = self.known(&asked, &made.cluster) {
            return told;
        }
        // Another submission looks at the machines: a warning is not worth the wait.
        let Ok(mut cache) = self.cache.try_lock() else { return String::new() };
        let seen =
            replica.with_state(|state| Some((state.jobs.get(&made.id)?.value.clone(), feasibility_snapshot(state))));
        let Some((job, state)) = seen else { return String::new() };
        let told = infeasibility(&state, &mut cache, &job).map_or_else(String::new, |reason| reason.to_string());
        self.keep(FeasibilityInputs::from_state(&state), asked, told.clone());
        told
    }

    fn known(&self, asked: &CacheKey, now: &FeasibilityInputs) -> Option<String> {
        let answers = self.answers.read().unwrap_or_else(PoisonError::into_inner);
        answers.known.get(asked).filter(|_| answers.of.is_same(now)).cloned()
    }

    fn keep(&self, of: Arc<FeasibilityInputs>, asked: CacheKey, told: String) {
        let mut answers = self.answers.write().unwrap_or_else(PoisonError::into_inner);
        if !answers.of.is_same(&of) || answers.known.len() >= MAX_CACHE_ENTRIES {
            *answers = CachedResults { of, known: BTreeMap::new() };
        }
        answers.known.insert(asked, told);
    }
}

fn asked(job: &Job) -> CacheKey {
    let spec = &job.spec;
    let licenses = spec.licenses().cloned().unwrap_or_default();
    (job.tenant, spec.reservation().to_owned(), spec.shape.clone(), spec.doublings(), licenses, spec.limit_ms)
}
