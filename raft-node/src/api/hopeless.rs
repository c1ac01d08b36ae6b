//! Tells at a submission if the job can't run on the machines that there are. To look at the machines costs more than to
//! submit, so each answer is kept for as long as the machines and the tenants' limits stay as they are.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use scheduling::explain::{facts_of, hopeless};
use scheduling::plan::Cache;
use statemachine::record::{Counts, Job, Node, Versioned};
use statemachine::spec::Shape;
use statemachine::table::Table;
use statemachine::{JobId, NodeId, State, TenantId};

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
    /// The machines, and `Meta::policy`.
    of: Facts,
    known: BTreeMap<Asked, String>,
}

type Facts = (Table<NodeId, Versioned<Node>>, u64);

/// What is read of a job in place. Apply waits for each look, so answers are searched outside.
pub struct Question {
    job: JobId,
    asked: Asked,
    now: Facts,
}

impl Question {
    pub fn of(state: &State, id: JobId, job: &Job) -> Self {
        Self { job: id, asked: asked(job), now: facts(state) }
    }
}

/// Whether two jobs that stay in this cluster get the same answer.
pub fn ask_alike(one: &Job, other: &Job) -> bool {
    let is_plain = |job: &Job| job.spec.terms.is_none();
    is_plain(one) && is_plain(other) && one.tenant == other.tenant && one.spec.shape == other.spec.shape
}

impl Hopeless {
    /// Empty if the job can run, is over, or nothing is known.
    pub fn why(&self, replica: &Replica, Question { job, asked, now }: Question) -> String {
        if let Some(told) = self.known(&asked, &now) {
            return told;
        }
        // Another submission looks at the machines: a warning is not worth the wait.
        let Ok(mut cache) = self.cache.try_lock() else { return String::new() };
        let seen = replica.look(|state| Some((state.jobs.get(&job)?.value.clone(), facts_of(state))));
        let Some((job, state)) = seen else { return String::new() };
        let told = hopeless(&state, &mut cache, &job).map_or_else(String::new, |reason| reason.to_string());
        self.keep(facts(&state), asked, told.clone());
        told
    }

    fn known(&self, asked: &Asked, now: &Facts) -> Option<String> {
        let answers = self.answers.read().unwrap_or_else(PoisonError::into_inner);
        answers.known.get(asked).filter(|_| are_same(&answers.of, now)).cloned()
    }

    fn keep(&self, of: Facts, asked: Asked, told: String) {
        let mut answers = self.answers.write().unwrap_or_else(PoisonError::into_inner);
        if !are_same(&answers.of, &of) || answers.known.len() >= ANSWERS {
            *answers = Answers { of, known: BTreeMap::new() };
        }
        answers.known.insert(asked, told);
    }
}

fn facts(state: &State) -> Facts {
    (state.nodes.clone(), state.meta.policy)
}

fn are_same((nodes, policy): &Facts, (other_nodes, other_policy): &Facts) -> bool {
    nodes.is_same(other_nodes) && policy == other_policy
}

fn asked(job: &Job) -> Asked {
    let spec = &job.spec;
    let licenses = spec.licenses().cloned().unwrap_or_default();
    (job.tenant, spec.reservation().to_owned(), spec.shape.clone(), spec.doublings(), licenses)
}
