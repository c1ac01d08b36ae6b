//! Tells at a submission if the job can't run on the machines that there are. To look at the machines costs more than to
//! submit, so each answer is kept for as long as the machines and the tenants' limits stay as they are.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use scheduling::explain::{facts_of, hopeless};
use scheduling::plan::Cache;
use statemachine::TenantId;
use statemachine::record::{Counts, Job};
use statemachine::spec::Shape;

use crate::raft::made::{Cluster, Made};
use crate::replica::Replica;

/// Most answers that are kept; at the limit all are dropped.
const ANSWERS: usize = 4_096;

/// What the answer depends on: the tenant, the reservation, the shape, how often its GPUs may be doubled, and licenses.
type Asked = (TenantId, String, Shape, u8, Counts);

#[derive(Clone, Default)]
pub struct Hopeless {
    answers: Arc<RwLock<Answers>>,
    /// Locked while a submission looks at the machines.
    cache: Arc<Mutex<Cache>>,
}

#[derive(Default)]
struct Answers {
    of: Arc<Cluster>,
    known: BTreeMap<Asked, String>,
}

/// Whether two jobs that stay in this cluster get the same answer.
pub fn ask_alike(one: &Job, other: &Job) -> bool {
    let is_plain = |job: &Job| job.spec.terms.is_none();
    is_plain(one) && is_plain(other) && one.tenant == other.tenant && one.spec.shape == other.spec.shape
}

impl Hopeless {
    /// Empty if the job can run, is over, or nothing is known.
    pub fn why(&self, replica: &Replica, made: &Made) -> String {
        let asked = asked(made.job());
        if let Some(told) = self.known(&asked, &made.cluster) {
            return told;
        }
        // Another submission looks at the machines: a warning is not worth the wait.
        let Ok(mut cache) = self.cache.try_lock() else { return String::new() };
        let seen = replica.look(|state| Some((state.jobs.get(&made.id)?.value.clone(), facts_of(state))));
        let Some((job, state)) = seen else { return String::new() };
        let told = hopeless(&state, &mut cache, &job).map_or_else(String::new, |reason| reason.to_string());
        self.keep(Cluster::of(&state), asked, told.clone());
        told
    }

    fn known(&self, asked: &Asked, now: &Cluster) -> Option<String> {
        let answers = self.answers.read().unwrap_or_else(PoisonError::into_inner);
        answers.known.get(asked).filter(|_| answers.of.is_same(now)).cloned()
    }

    fn keep(&self, of: Arc<Cluster>, asked: Asked, told: String) {
        let mut answers = self.answers.write().unwrap_or_else(PoisonError::into_inner);
        if !answers.of.is_same(&of) || answers.known.len() >= ANSWERS {
            *answers = Answers { of, known: BTreeMap::new() };
        }
        answers.known.insert(asked, told);
    }
}

fn asked(job: &Job) -> Asked {
    let spec = &job.spec;
    let licenses = spec.licenses().cloned().unwrap_or_default();
    (job.tenant, spec.reservation().to_owned(), spec.shape.clone(), spec.doublings(), licenses)
}
